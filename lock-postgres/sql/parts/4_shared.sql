-- Writes a lock's holders if its row still has the version `was`, or is missing if that is NULL. A
-- NULL owner releases the lock. The holds in `entered` leave the queue, and those in `told` are
-- notified. Times are Unix microseconds. Nothing is written if the answer is `changed` (the row has
-- another version or is locked) or `pinned` (a transaction relies on the lock and prevents a grant).
CREATE OR REPLACE FUNCTION public.distlock_share_v4(
    me uuid, may_notify boolean, lock_key text, was text,
    new_token bigint, new_owner uuid, new_holds uuid[], new_members text,
    new_label text, new_host text, new_pid bigint,
    new_since bigint, new_expires bigint, new_revocation text,
    entered uuid[], told uuid[], OUT answer text, OUT wake uuid[]
) LANGUAGE plpgsql AS $$
DECLARE
    epoch  CONSTANT timestamptz := 'epoch';
    l      record;
    next   record;
    entry  uuid;
    queued tid;
BEGIN
    answer := 'changed';
    IF was IS NULL THEN
        INSERT INTO public.distlock_lock (key, token, holds, since, expires)
            VALUES (lock_key, 0, '{}', clock_timestamp(), clock_timestamp()) ON CONFLICT DO NOTHING;
        IF NOT FOUND THEN
            RETURN;
        END IF;
        SELECT *, ctid AS spot INTO l FROM public.distlock_lock
            WHERE key >= lock_key AND key <= lock_key ORDER BY key DESC LIMIT 1 FOR UPDATE;
    ELSE
        -- A version is the row's ctid and xmin. An outdated write does not lock the row, which would
        -- delay the others. The key is compared in a way that no index supports.
        SELECT *, ctid AS spot INTO l FROM public.distlock_lock
            WHERE ctid = (split_part(was, ')', 1) || ')')::tid AND xmin::text = split_part(was, ')', 2)
                AND key IS NOT DISTINCT FROM lock_key
            FOR UPDATE SKIP LOCKED;
    END IF;
    IF l.key IS NULL THEN
        RETURN;
    END IF;

    IF new_owner IS NULL AND l.waiters <= 0 THEN
        UPDATE public.distlock_lock SET
            owner = NULL, holds = '{}', expires = clock_timestamp(),
            label = NULL, host = NULL, pid = NULL, revocation = NULL
            WHERE ctid = l.spot;
        answer := 'done';
        RETURN;
    ELSIF new_owner IS NULL THEN
        -- A force-release reserves the lock for the next waiter.
        SELECT r.wake INTO wake FROM public.distlock_run_v4(me, may_notify,
            ARRAY['force'], ARRAY[lock_key], ARRAY[me], ARRAY[me], ARRAY[l.token],
            ARRAY[NULL::text], ARRAY[''], ARRAY[0::bigint], ARRAY[false]) r;
        answer := 'done';
        RETURN;
    END IF;
    IF new_token <> l.token THEN
        -- The sweeper may have raised the floor.
        IF new_token <= (SELECT f.token FROM public.distlock_floor f WHERE f.id) THEN
            RETURN;
        END IF;
        IF NOT pg_try_advisory_xact_lock(hashtextextended(
            l.key, 'public.distlock_lock'::regclass::oid::bigint))
        THEN
            answer := 'pinned';
            RETURN;
        END IF;
    END IF;
    FOREACH entry IN ARRAY entered LOOP
        EXIT WHEN l.waiters <= 0;
        queued := public.distlock_waiter_v4(lock_key, entry);
        DELETE FROM public.distlock_queue WHERE ctid = queued;
        IF FOUND THEN
            l.waiters := l.waiters - 1;
        END IF;
    END LOOP;
    UPDATE public.distlock_lock SET
        token = new_token, owner = new_owner, holds = new_holds, members = new_members,
        label = new_label, host = new_host, pid = new_pid,
        since = epoch + new_since * interval '1 microsecond',
        expires = epoch + new_expires * interval '1 microsecond',
        revocation = new_revocation, waiters = l.waiters, turn = NULL, turn_until = NULL
        WHERE ctid = l.spot;
    FOREACH entry IN ARRAY told LOOP
        queued := public.distlock_waiter_v4(lock_key, entry);
        SELECT q.hold, q.process INTO next FROM public.distlock_queue q WHERE q.ctid = queued;
        CONTINUE WHEN NOT FOUND;
        IF next.process = me THEN
            wake := array_append(wake, next.hold);
        ELSIF may_notify THEN
            PERFORM public.distlock_tell_v1(next.process, next.hold);
        END IF;
    END LOOP;
    answer := 'done';
END
$$;
