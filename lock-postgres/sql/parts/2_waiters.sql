-- Step 2 (frozen): waiters keep their positions when a standby is promoted.

-- The WAL timeline, which a promotion changes. NULL on Postgres-compatible services that do not
-- expose one.
CREATE OR REPLACE FUNCTION public.distlock_timeline_v2() RETURNS uuid
LANGUAGE plpgsql AS $$
BEGIN
    RETURN lpad(left(pg_walfile_name(pg_current_wal_insert_lsn()), 8), 32, '0');
EXCEPTION WHEN OTHERS THEN
    RETURN NULL;
END
$$;

-- When this server began to accept writes; heartbeats missed before then do not count. Postgres
-- does not record the time of a promotion, so the first call on a new timeline does. Each known
-- timeline is a row of distlock_process that never expires, and the row with ID 0 has that time.
CREATE OR REPLACE FUNCTION public.distlock_up_since_v2() RETURNS timestamptz
LANGUAGE plpgsql AS $$
DECLARE
    promoted CONSTANT uuid := '00000000-0000-0000-0000-000000000000';
    timeline CONSTANT uuid := public.distlock_timeline_v2();
BEGIN
    IF timeline IS NOT NULL THEN
        INSERT INTO public.distlock_process (id, alive) VALUES (timeline, 'infinity')
            ON CONFLICT DO NOTHING;
        IF FOUND THEN
            INSERT INTO public.distlock_process (id, alive) VALUES (promoted, clock_timestamp())
                ON CONFLICT (id) DO UPDATE SET alive = excluded.alive;
        END IF;
    END IF;
    RETURN greatest(pg_postmaster_start_time(),
        (SELECT alive FROM public.distlock_process WHERE id = promoted));
END
$$;
INSERT INTO public.distlock_process (id, alive)
    SELECT timeline, 'infinity' FROM public.distlock_timeline_v2() AS timeline
    WHERE timeline IS NOT NULL ON CONFLICT DO NOTHING;

-- Records a heartbeat of the process `me`. Returns its number of waiters, and those that should
-- retry: the first for each free lock, or all if the process may have been counted as dead.
CREATE OR REPLACE FUNCTION public.distlock_beat_v2(me uuid, OUT queued integer, OUT wake uuid[])
LANGUAGE plpgsql AS $$
DECLARE
    t         timestamptz;
    was_alive boolean;
BEGIN
    SELECT p.alive > clock_timestamp() - interval '2 s' INTO was_alive
        FROM public.distlock_process p WHERE p.id = me FOR UPDATE;
    t := clock_timestamp();
    INSERT INTO public.distlock_process (id, alive) VALUES (me, t)
        ON CONFLICT (id) DO UPDATE SET alive = excluded.alive;
    SELECT count(*), array_agg(own.hold) FILTER (WHERE own.looks OR was_alive IS NOT TRUE)
        INTO queued, wake
        FROM (
            SELECT q.hold, (l.owner IS NULL OR l.expires <= t)
                    AND (l.turn IS NULL OR l.turn_until <= t OR l.turn = q.hold)
                    AND (l.turn = q.hold
                        OR row_number() OVER (PARTITION BY q.key ORDER BY q.place) = 1) AS looks
                FROM public.distlock_queue q
                JOIN public.distlock_lock l ON l.key = q.key
                WHERE q.process = me
        ) own;
END
$$;

-- Chooses the waiter that a free lock is reserved for, and until when. Removes waiters that are dead
-- or have missed their claim window. Without a reservation, the window starts at `free_since`.
CREATE OR REPLACE FUNCTION public.distlock_turn_v2(
    lock_key text, free_since timestamptz, t timestamptz,
    INOUT waiters integer, INOUT turn uuid, INOUT turn_until timestamptz, OUT process uuid
) LANGUAGE plpgsql AS $$
DECLARE
    span     CONSTANT interval := '2 s';
    up_since timestamptz;
    head     record;
BEGIN
    IF turn IS NULL THEN
        turn_until := free_since + span;
    END IF;
    LOOP
        SELECT q.hold, q.process, coalesce(p.alive > t - span, false) AS is_alive INTO head
            FROM public.distlock_queue q
            LEFT JOIN public.distlock_process p ON p.id = q.process
            WHERE q.key = lock_key ORDER BY q.place LIMIT 1;
        IF NOT FOUND THEN
            waiters := 0;
            turn := NULL;
            turn_until := NULL;
            RETURN;
        END IF;
        EXIT WHEN head.is_alive AND turn_until > t;
        -- The waiter is late, but the server may have been down.
        IF up_since IS NULL THEN
            up_since := public.distlock_up_since_v2();
            turn_until := greatest(turn_until, up_since + span);
        END IF;
        head.is_alive := head.is_alive OR up_since > t - 2 * span;
        EXIT WHEN head.is_alive AND turn_until > t;
        DELETE FROM public.distlock_queue q WHERE q.key = lock_key AND q.hold = head.hold;
        waiters := waiters - 1;
        turn_until := CASE WHEN head.is_alive THEN turn_until ELSE t END + span;
    END LOOP;
    turn := head.hold;
    process := head.process;
END
$$;
