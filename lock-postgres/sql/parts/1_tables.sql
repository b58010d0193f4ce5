-- Step 1 (frozen): leases and waiters.

-- One row per recently used key. A release frees the row in place. No index covers a column that
-- changes, and the pages keep free space, so every update is a HOT update.
CREATE TABLE IF NOT EXISTS public.distlock_lock (
    -- Compared by bytes, whatever the database's collation.
    -- A backward scan would return deduplicated entries oldest first; see distlock_run_v2.
    key        text COLLATE "C" PRIMARY KEY WITH (deduplicate_items = off),
    -- The fencing token of the last grant.
    token      bigint NOT NULL,
    -- NULL if the lock is free.
    owner      uuid,
    holds      uuid[] NOT NULL,
    since      timestamptz NOT NULL,
    -- When the lease expires, or when the lock was released.
    expires    timestamptz NOT NULL,
    label      text,
    host       text,
    pid        bigint,
    -- The reason of a release request, or NULL.
    revocation text,
    -- The number of rows in distlock_queue with this key.
    waiters    integer NOT NULL DEFAULT 0,
    -- For a free lock with waiters: the hold that it is reserved for, and until when.
    turn       uuid,
    turn_until timestamptz
) WITH (
    fillfactor = 30,
    autovacuum_vacuum_scale_factor = 0.0, autovacuum_vacuum_threshold = 5000,
    autovacuum_vacuum_cost_delay = 0
);

-- The waiters, ordered by `place`. They are inserted and deleted only with the lock's row locked.
CREATE TABLE IF NOT EXISTS public.distlock_queue (
    key     text COLLATE "C" NOT NULL,
    hold    uuid NOT NULL,
    place   bigint NOT NULL GENERATED ALWAYS AS IDENTITY,
    owner   uuid NOT NULL,
    process uuid NOT NULL,
    since   timestamptz NOT NULL,
    label   text,
    host    text NOT NULL,
    pid     bigint NOT NULL,
    PRIMARY KEY (key, hold)
) WITH (autovacuum_vacuum_scale_factor = 0.0, autovacuum_vacuum_threshold = 5000);
CREATE INDEX IF NOT EXISTS distlock_queue_order ON public.distlock_queue (key, place);
CREATE INDEX IF NOT EXISTS distlock_queue_process ON public.distlock_queue (process);

-- The last heartbeat of each process that has waiters.
CREATE TABLE IF NOT EXISTS public.distlock_process (
    id    uuid PRIMARY KEY,
    alive timestamptz NOT NULL
) WITH (fillfactor = 30);

-- The largest token of any swept row. Every later grant has a larger one.
CREATE TABLE IF NOT EXISTS public.distlock_floor (
    id    boolean PRIMARY KEY DEFAULT true CHECK (id),
    token bigint NOT NULL
);
INSERT INTO public.distlock_floor (token) VALUES (0) ON CONFLICT DO NOTHING;

-- Notifies a process that its waiter is next. This is only a hint, so errors are ignored.
CREATE OR REPLACE FUNCTION public.distlock_tell_v1(process uuid, hold uuid) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_notify('distlock_' || replace(process::text, '-', ''), hold::text);
EXCEPTION WHEN OTHERS THEN
    RAISE LOG 'distlock cannot notify: %', SQLERRM;
END
$$;
