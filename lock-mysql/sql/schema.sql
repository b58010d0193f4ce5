-- The tables of distlock's MySQL store. For another prefix, replace `distlock` in their names.
-- Times are milliseconds since 1970 in UTC. Names are binary, because collations ignore case or trailing blanks.

CREATE TABLE IF NOT EXISTS `distlock_lock` (
    name VARBINARY(255) NOT NULL PRIMARY KEY,
    version BIGINT NOT NULL,
    token BIGINT NOT NULL,
    since BIGINT NOT NULL,
    expires BIGINT NOT NULL,
    permit_limit BIGINT NOT NULL,
    holder VARBINARY(40) NOT NULL,
    state MEDIUMBLOB NOT NULL
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS `distlock_waiter` (
    name VARBINARY(255) NOT NULL,
    id BINARY(32) NOT NULL,
    mode VARBINARY(8) NOT NULL,
    place BIGINT NOT NULL,
    since BIGINT NOT NULL,
    alive_until BIGINT NOT NULL,
    asker BLOB NOT NULL,
    PRIMARY KEY (name, id)
) ENGINE = InnoDB;
