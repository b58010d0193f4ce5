-- Step 4 (frozen): a request's cost does not depend on dead rows or statistics. It locks no table.
--
-- While any snapshot is open, the queue's indexes keep the entries of all waiters that have left
-- since, and these precede the live ones. So no statement scans a queue from its start. It reads
-- from the end, and stops after as many waiters as the lock's row counts.
--
-- Two indexes of the queue begin with `key`, and statistics of a small table cannot tell them apart.
-- Each lookup therefore has the ORDER BY of its index, and sorting is disabled.

-- The waiters of a lock, last first. `waiters` is their number from the lock's row.
CREATE OR REPLACE FUNCTION public.distlock_waiters_v4(lock_key text, waiters integer)
RETURNS TABLE (
    hold uuid, place bigint, owner uuid, process uuid, since timestamptz,
    label text, host text, pid bigint, permits bigint, permit_limit bigint
) LANGUAGE plpgsql STABLE SET enable_sort = off AS $$
BEGIN
    RETURN QUERY
        SELECT q.hold, q.place, q.owner, q.process, q.since,
            q.label, q.host, q.pid, q.permits, q.permit_limit
        FROM public.distlock_queue q
        WHERE q.key = lock_key ORDER BY q.place DESC LIMIT greatest(waiters, 0);
END
$$;

-- The ctid of a waiter's row; NULL if it is not in the queue.
CREATE OR REPLACE FUNCTION public.distlock_waiter_v4(lock_key text, its_hold uuid) RETURNS tid
LANGUAGE plpgsql STABLE SET enable_sort = off AS $$
BEGIN
    RETURN (SELECT q.ctid FROM public.distlock_queue q
        WHERE q.key = lock_key AND q.hold >= its_hold AND q.hold <= its_hold
        ORDER BY q.hold LIMIT 1);
END
$$;

-- Records that the process `me` is alive; with `min_age`, only if its last heartbeat is that old.
-- Returns the time of that heartbeat.
CREATE OR REPLACE FUNCTION public.distlock_touch_v4(me uuid, min_age interval) RETURNS timestamptz
LANGUAGE plpgsql AS $$
DECLARE
    previous record;
BEGIN
    SELECT p.alive, p.ctid AS spot INTO previous FROM public.distlock_process p
        WHERE p.id >= me AND p.id <= me ORDER BY p.id DESC LIMIT 1 FOR UPDATE;
    IF NOT FOUND THEN
        INSERT INTO public.distlock_process (id, alive) VALUES (me, clock_timestamp())
            ON CONFLICT (id) DO UPDATE SET alive = excluded.alive;
    ELSIF min_age IS NULL OR previous.alive < clock_timestamp() - min_age THEN
        UPDATE public.distlock_process SET alive = clock_timestamp() WHERE ctid = previous.spot;
    END IF;
    RETURN previous.alive;
END
$$;

-- Records a heartbeat of the process `me`. Returns its number of waiters, and those that should
-- retry: the first for each free lock, or all if the process may have been counted as dead.
CREATE OR REPLACE FUNCTION public.distlock_beat_v4(me uuid, OUT queued integer, OUT wake uuid[])
LANGUAGE plpgsql AS $$
DECLARE
    previous CONSTANT timestamptz := public.distlock_touch_v4(me, NULL);
    t        CONSTANT timestamptz := clock_timestamp();
    own      record;
    l        record;
BEGIN
    queued := 0;
    FOR own IN
        SELECT q.key, array_agg(q.hold ORDER BY q.place) AS holds
        FROM (SELECT key, hold, place FROM public.distlock_queue WHERE process = me OFFSET 0) q
        GROUP BY q.key
    LOOP
        SELECT owner, expires, turn, turn_until INTO l FROM public.distlock_lock
            WHERE key >= own.key AND key <= own.key ORDER BY key DESC LIMIT 1;
        CONTINUE WHEN NOT FOUND;
        queued := queued + cardinality(own.holds);
        IF previous IS NULL OR previous <= t - interval '2 s' THEN
            wake := wake || own.holds;
        ELSIF l.owner IS NULL OR l.expires <= t THEN
            IF l.turn = ANY (own.holds) THEN
                wake := array_append(wake, l.turn);
            END IF;
            IF l.turn IS NULL OR l.turn_until <= t AND l.turn <> own.holds[1] THEN
                wake := array_append(wake, own.holds[1]);
            END IF;
        END IF;
    END LOOP;
END
$$;

-- Chooses the waiter that a free lock is reserved for, and until when. Removes waiters that are dead
-- or have missed their claim window. Without a reservation, the window starts at `free_since`.
CREATE OR REPLACE FUNCTION public.distlock_turn_v4(
    lock_key text, free_since timestamptz, t timestamptz,
    INOUT waiters integer, INOUT turn uuid, INOUT turn_until timestamptz, OUT process uuid
) LANGUAGE plpgsql SET enable_sort = off AS $$
DECLARE
    span     CONSTANT interval := '2 s';
    up_since timestamptz;
    -- No waiter has an earlier place.
    front    bigint;
    spot     tid;
    head     record;
BEGIN
    IF turn IS NULL THEN
        turn_until := free_since + span;
    ELSE
        spot := public.distlock_waiter_v4(lock_key, turn);
        SELECT q.place INTO front FROM public.distlock_queue q WHERE q.ctid = spot;
    END IF;
    IF front IS NULL THEN
        SELECT q.place INTO front FROM public.distlock_queue q
            WHERE q.key = lock_key ORDER BY q.place DESC OFFSET greatest(waiters - 1, 0) LIMIT 1;
    END IF;
    IF front IS NULL THEN
        -- An operator has deleted waiters.
        SELECT min(q.place), count(*) INTO front, waiters
            FROM public.distlock_queue q WHERE q.key = lock_key;
    END IF;
    LOOP
        SELECT q.ctid AS spot, q.place, q.hold, q.process,
                coalesce((SELECT p.alive > t - span FROM public.distlock_process p
                    WHERE p.id >= q.process AND p.id <= q.process ORDER BY p.id DESC LIMIT 1),
                    false) AS is_alive
            INTO head FROM public.distlock_queue q
            WHERE q.key = lock_key AND q.place >= front ORDER BY q.place LIMIT 1;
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
        DELETE FROM public.distlock_queue q WHERE q.ctid = head.spot;
        front := head.place;
        waiters := waiters - 1;
        turn_until := CASE WHEN head.is_alive THEN turn_until ELSE t END + span;
    END LOOP;
    turn := head.hold;
    process := head.process;
END
$$;
