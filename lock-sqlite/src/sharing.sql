-- For shared locks; the first of them adds this. Version 0.1.0 does not need it.
BEGIN IMMEDIATE;

-- How a waiter wants to share the lock; NULL: it wants the lock exclusively.
ALTER TABLE waiters ADD COLUMN permits INTEGER;
ALTER TABLE waiters ADD COLUMN permit_limit INTEGER;

-- The limits that replace those of the claims.
CREATE TABLE limits (
    key     TEXT    NOT NULL PRIMARY KEY,
    permits INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

COMMIT;
