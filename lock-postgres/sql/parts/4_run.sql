-- Executes a batch. Each array has one element per request, and the result has one row per request,
-- in the same order. `verbs` has the operations:
--
--   try, queue      acquire; `queue` also joins the queue
--   renew, release  extend or release a hold; `release` also cancels a queued request
--   force           force-release the grant with the token in `ttls`, or any grant if that is NULL
--   ask             record a release request for that grant, with the reason in `labels`
--   beat            a heartbeat; it comes last
--
-- `alone` is true if no other request in the batch has the same key. The caller sorts requests by
-- key, so that all batches insert rows in the same order, and resends a batch that still deadlocks
-- on distlock_process. If another session has locked a row, its request is answered with `locked`
-- and has no effect, so that it does not delay the others.
--
-- Every decision is made with the lock's row locked, on a clock that is read afterward. This needs
-- READ COMMITTED, where each inner statement sees what was committed before it.
--
-- An old open transaction keeps all later versions of a row, and `key = k` would visit them oldest
-- first. So a row is looked up from its newest version backward, with a range and ORDER BY … DESC
-- (for `=`, the planner drops the order). Once locked, it is addressed by its ctid.
CREATE OR REPLACE FUNCTION public.distlock_run_v4(
    me uuid, may_notify boolean,
    verbs text[], keys text[], owners uuid[], hold_ids uuid[], ttls bigint[],
    labels text[], hosts text[], pids bigint[], alone boolean[]
) RETURNS TABLE (
    answer text, r_token bigint, r_holds integer,
    r_owner uuid, r_label text, r_host text, r_pid bigint, held_us bigint, remaining_us bigint,
    place integer, queued integer, wake uuid[], r_revocation text
) LANGUAGE plpgsql SET enable_sort = off AS $$
#variable_conflict use_column
DECLARE
    span      CONSTANT interval := '2 s';
    -- A new token must exceed this; NULL if the table of the floor is empty.
    floor     bigint;
    verb      text;
    this_key  text COLLATE "C";
    this_hold uuid;
    owner_id  uuid;
    -- The lock's row, with the changes so far.
    l         record;
    t         timestamptz;
    lease_end timestamptz;
    is_locked boolean;
    is_held   boolean;
    is_mine   boolean;
    changed   boolean;
    next      record;
    -- The ctid and the place of the request's row in the queue.
    own_spot  tid;
    own_place bigint;
    -- For uncontended requests: the ctids of their rows, their tokens and their release requests.
    spots     tid[];
    tokens    bigint[];
    asked     text[];
BEGIN
    SELECT f.token INTO floor FROM public.distlock_floor f WHERE f.id;

    -- In a large batch, the uncontended requests take three statements in all: insert the missing
    -- rows, ...
    IF cardinality(keys) > 7 AND true = ANY (alone) THEN
        INSERT INTO public.distlock_lock (key, token, holds, since, expires)
            SELECT r.key, 0, '{}', clock_timestamp(), clock_timestamp()
            FROM unnest(verbs, keys) r (verb, key)
            WHERE r.verb IN ('try', 'queue')
                AND (SELECT true FROM public.distlock_lock l
                    WHERE l.key >= r.key AND l.key <= r.key ORDER BY l.key DESC LIMIT 1) IS NULL
            ORDER BY r.key COLLATE "C"
            ON CONFLICT DO NOTHING;
        IF FOUND THEN
            SELECT f.token INTO floor FROM public.distlock_floor f WHERE f.id;
        END IF;
        -- ... lock those that no other session has locked, ...
        SELECT array_agg(l.spot ORDER BY r.n) INTO spots
            FROM unnest(keys) WITH ORDINALITY r (key, n)
            LEFT JOIN LATERAL (
                SELECT l.ctid AS spot FROM public.distlock_lock l
                WHERE l.key >= r.key AND l.key <= r.key ORDER BY l.key DESC LIMIT 1
                FOR UPDATE SKIP LOCKED
            ) l ON true;
        t := clock_timestamp();
        -- ... and update them. A condition on `key` would let the planner read the whole index.
        FOR next IN
            UPDATE public.distlock_lock l SET
                token = CASE WHEN r.verb IN ('try', 'queue')
                    THEN greatest(l.token + 1, floor + 1, (extract(epoch FROM t) * 1000000)::bigint)
                    ELSE l.token END,
                owner = CASE r.verb WHEN 'release' THEN NULL ELSE r.owner END,
                holds = CASE r.verb WHEN 'release' THEN '{}' WHEN 'renew' THEN l.holds
                    ELSE ARRAY[r.hold] END,
                since = CASE WHEN r.verb IN ('try', 'queue') THEN t ELSE l.since END,
                expires = CASE r.verb WHEN 'release' THEN t
                    WHEN 'renew' THEN greatest(l.expires, t + r.ttl * interval '1 ms')
                    ELSE t + r.ttl * interval '1 ms' END,
                label = CASE r.verb WHEN 'release' THEN NULL WHEN 'renew' THEN l.label
                    ELSE r.label END,
                host = CASE r.verb WHEN 'release' THEN NULL WHEN 'renew' THEN l.host
                    ELSE r.host END,
                pid = CASE r.verb WHEN 'release' THEN NULL WHEN 'renew' THEN l.pid
                    ELSE r.pid END,
                revocation = CASE r.verb WHEN 'renew' THEN l.revocation END
            FROM unnest(spots, verbs, owners, hold_ids, ttls, labels, hosts, pids, alone)
                WITH ORDINALITY r (spot, verb, owner, hold, ttl, label, host, pid, alone, n)
            WHERE l.ctid = r.spot AND r.alone AND CASE r.verb
                WHEN 'renew' THEN
                    l.owner = r.owner AND l.expires > t AND r.hold = ANY (l.holds)
                WHEN 'release' THEN
                    l.owner = r.owner AND l.expires > t AND l.holds = ARRAY[r.hold]
                        AND l.waiters = 0
                ELSE CASE WHEN r.verb IN ('try', 'queue') AND l.waiters = 0
                        AND (l.owner IS NULL OR l.expires <= t)
                    THEN pg_try_advisory_xact_lock(hashtextextended(
                        l.key, 'public.distlock_lock'::regclass::oid::bigint))
                    ELSE false END
                END
            RETURNING r.n, l.token, l.revocation
        LOOP
            tokens[next.n] := next.token;
            IF next.revocation IS NOT NULL THEN
                asked[next.n] := next.revocation;
            END IF;
        END LOOP;
    END IF;

    FOR n IN 1 .. cardinality(keys) LOOP
        verb := verbs[n];
        this_key := keys[n];
        this_hold := hold_ids[n];
        owner_id := owners[n];
        r_token := NULL; r_holds := NULL; r_owner := NULL; r_label := NULL; r_host := NULL;
        r_pid := NULL; held_us := NULL; remaining_us := NULL; place := NULL; queued := NULL;
        wake := NULL; r_revocation := NULL;

        IF tokens[n] IS NOT NULL THEN
            answer := CASE verb WHEN 'release' THEN 'released' WHEN 'renew' THEN 'renewed'
                ELSE 'granted' END;
            r_token := tokens[n];
            r_holds := CASE verb WHEN 'release' THEN 0 ELSE 1 END;
            r_revocation := asked[n];
            RETURN NEXT;
            CONTINUE;
        ELSIF verb = 'beat' THEN
            SELECT b.queued, b.wake INTO queued, wake FROM public.distlock_beat_v4(me) b;
            answer := 'alive';
            RETURN NEXT;
            CONTINUE;
        END IF;

        -- Lock the row. An attempt inserts it if it is missing.
        LOOP
            SELECT *, ctid AS spot INTO l FROM public.distlock_lock
                WHERE key >= this_key AND key <= this_key ORDER BY key DESC LIMIT 1
                FOR UPDATE SKIP LOCKED;
            EXIT WHEN FOUND;
            is_locked := EXISTS (SELECT FROM public.distlock_lock WHERE key = this_key);
            EXIT WHEN is_locked OR verb NOT IN ('try', 'queue');
            INSERT INTO public.distlock_lock (key, token, holds, since, expires)
                VALUES (this_key, 0, '{}', clock_timestamp(), clock_timestamp())
                ON CONFLICT DO NOTHING;
            -- The sweeper may have raised the floor when it deleted this row.
            SELECT f.token INTO floor FROM public.distlock_floor f WHERE f.id;
        END LOOP;
        IF l.key IS NULL THEN
            answer := CASE WHEN is_locked THEN 'locked' WHEN verb = 'renew' THEN 'gone'
                ELSE 'not held' END;
            RETURN NEXT;
            CONTINUE;
        END IF;
        t := clock_timestamp();
        is_held := l.owner IS NOT NULL AND l.expires > t;
        is_mine := is_held AND l.owner = owner_id;
        changed := false;
        l.waiters := greatest(l.waiters, 0);

        -- Operations on an existing lease.
        IF verb = 'renew' THEN
            IF is_mine AND this_hold = ANY (l.holds) THEN
                l.expires := greatest(l.expires, t + ttls[n] * interval '1 ms');
                changed := true;
                answer := 'renewed';
                r_revocation := l.revocation;
            ELSE
                answer := CASE WHEN is_held AND NOT is_mine THEN 'taken over' ELSE 'gone' END;
            END IF;
        ELSIF verb = 'release' THEN
            answer := 'not held';
            IF is_mine AND this_hold = ANY (l.holds) THEN
                l.holds := array_remove(l.holds, this_hold);
                r_holds := cardinality(l.holds);
                changed := true;
                answer := 'released';
            ELSIF l.waiters > 0 THEN
                own_spot := public.distlock_waiter_v4(this_key, this_hold);
                DELETE FROM public.distlock_queue WHERE ctid = own_spot AND owner = owner_id;
                IF FOUND THEN
                    l.waiters := l.waiters - 1;
                    IF l.turn = this_hold THEN
                        l.turn := NULL;
                        l.turn_until := NULL;
                        l.expires := t;
                    END IF;
                    changed := true;
                    answer := 'withdrawn';
                END IF;
            END IF;
        ELSIF verb IN ('force', 'ask') THEN
            answer := 'not held';
            IF is_held AND coalesce(l.token = ttls[n], true) THEN
                IF verb = 'force' THEN
                    l.holds := '{}';
                    answer := 'released';
                ELSE
                    l.revocation := coalesce(l.revocation, labels[n]);
                    answer := 'asked';
                END IF;
                changed := true;
            END IF;
        END IF;
        IF is_held AND l.holds = '{}' THEN
            is_held := false;
            l.owner := NULL;
            l.label := NULL;
            l.host := NULL;
            l.pid := NULL;
            l.revocation := NULL;
            l.expires := t;
        END IF;

        IF NOT is_held AND l.waiters > 0 THEN
            SELECT * INTO next FROM public.distlock_turn_v4(
                l.key, l.expires, t, l.waiters, l.turn, l.turn_until);
            IF next.turn IS DISTINCT FROM l.turn OR next.waiters <> l.waiters THEN
                changed := true;
            END IF;
            IF next.turn IS DISTINCT FROM l.turn THEN
                IF next.process = me THEN
                    wake := array_append(wake, next.turn);
                ELSIF may_notify AND next.turn IS NOT NULL THEN
                    PERFORM public.distlock_tell_v1(next.process, next.turn);
                END IF;
            END IF;
            l.waiters := next.waiters;
            l.turn := next.turn;
            l.turn_until := next.turn_until;
        END IF;

        IF verb IN ('try', 'queue') THEN
            -- A transaction that relies on this lock holds its advisory lock (see verify_in and
            -- lock_in_transaction), which prevents a new grant.
            IF is_mine OR NOT is_held AND (l.waiters = 0 OR l.turn = this_hold)
                AND pg_try_advisory_xact_lock(hashtextextended(
                        l.key, 'public.distlock_lock'::regclass::oid::bigint))
            THEN
                lease_end := t + ttls[n] * interval '1 ms';
                IF is_mine THEN
                    IF NOT this_hold = ANY (l.holds) THEN
                        l.holds := array_append(l.holds, this_hold);
                    END IF;
                    l.expires := greatest(l.expires, lease_end);
                ELSE
                    l.token := greatest(
                        l.token + 1, floor + 1, (extract(epoch FROM t) * 1000000)::bigint);
                    l.owner := owner_id;
                    l.holds := ARRAY[this_hold];
                    l.since := t;
                    l.expires := lease_end;
                    l.label := labels[n];
                    l.host := hosts[n];
                    l.pid := pids[n];
                    l.revocation := NULL;
                    l.turn := NULL;
                    l.turn_until := NULL;
                END IF;
                changed := true;
                IF l.waiters > 0 THEN
                    own_spot := public.distlock_waiter_v4(this_key, this_hold);
                    DELETE FROM public.distlock_queue WHERE ctid = own_spot;
                    IF FOUND THEN
                        l.waiters := l.waiters - 1;
                        -- The owner's other queued requests are now reentrant.
                        FOR next IN
                            SELECT q.hold, q.process FROM (
                                SELECT hold, process, owner FROM public.distlock_queue
                                WHERE key = this_key ORDER BY place DESC LIMIT l.waiters
                            ) q WHERE q.owner = owner_id
                        LOOP
                            IF next.process = me THEN
                                wake := array_append(wake, next.hold);
                            ELSIF may_notify THEN
                                PERFORM public.distlock_tell_v1(next.process, next.hold);
                            END IF;
                        END LOOP;
                    END IF;
                END IF;
                answer := 'granted';
                r_token := l.token;
                r_holds := cardinality(l.holds);
            ELSE
                answer := 'busy';
                IF verb = 'queue' THEN
                    INSERT INTO public.distlock_queue
                            (key, hold, owner, process, since, label, host, pid)
                        VALUES (this_key, this_hold, owner_id, me, t, labels[n],
                            hosts[n], pids[n])
                        ON CONFLICT DO NOTHING;
                    IF FOUND THEN
                        l.waiters := l.waiters + 1;
                        place := l.waiters;
                        changed := true;
                        PERFORM public.distlock_touch_v4(me, '500 ms');
                    END IF;
                END IF;
                IF place IS NULL AND (l.waiters > 0 OR verb = 'queue') THEN
                    own_spot := public.distlock_waiter_v4(this_key, this_hold);
                    SELECT q.place INTO own_place FROM public.distlock_queue q
                        WHERE q.ctid = own_spot;
                    IF FOUND THEN
                        SELECT l.waiters - count(*) INTO place FROM (
                            SELECT FROM public.distlock_queue q
                            WHERE q.key = this_key AND q.place > own_place ORDER BY q.place
                        ) behind;
                    END IF;
                    IF place < 1 THEN
                        -- An operator has deleted the lock's row, which counted this waiter.
                        l.waiters := l.waiters + 1 - place;
                        place := 1;
                        changed := true;
                    END IF;
                END IF;
                queued := l.waiters;
                IF is_held THEN
                    r_token := l.token;
                    r_holds := cardinality(l.holds);
                    r_owner := l.owner;
                    r_label := l.label;
                    r_host := l.host;
                    r_pid := l.pid;
                    r_revocation := l.revocation;
                    held_us := (extract(epoch FROM t - l.since) * 1000000)::bigint;
                    remaining_us := (extract(epoch FROM l.expires - t) * 1000000)::bigint;
                ELSIF l.waiters = 0 OR l.turn IS NULL OR l.turn = this_hold THEN
                    -- Only a transaction blocks the lock. Its end sends no notification.
                    remaining_us := 100000;
                    IF l.waiters > 0 AND place = 1 THEN
                        l.turn := this_hold;
                        l.turn_until := t + span;
                        changed := true;
                    END IF;
                ELSE
                    remaining_us := (extract(epoch FROM l.turn_until - t) * 1000000)::bigint;
                END IF;
            END IF;
        END IF;

        IF changed THEN
            UPDATE public.distlock_lock SET
                token = l.token, owner = l.owner, holds = l.holds, since = l.since,
                expires = l.expires, label = l.label, host = l.host, pid = l.pid,
                revocation = l.revocation,
                waiters = l.waiters, turn = l.turn, turn_until = l.turn_until
                WHERE ctid = l.spot;
        END IF;
        RETURN NEXT;
    END LOOP;
END
$$;
