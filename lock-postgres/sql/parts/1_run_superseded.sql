-- Superseded by distlock_run_v2, which documents the arguments and results. This version serves
-- databases in which step 2 has not run.
CREATE OR REPLACE FUNCTION public.distlock_run_v1(
    me uuid, may_notify boolean,
    verbs text[], keys text[], owners uuid[], hold_ids uuid[], ttls bigint[],
    labels text[], hosts text[], pids bigint[], alone boolean[]
) RETURNS TABLE (
    answer text, r_token bigint, r_holds integer,
    r_owner uuid, r_label text, r_host text, r_pid bigint, held_us bigint, remaining_us bigint,
    place integer, queued integer, wake uuid[], r_revocation text
) LANGUAGE plpgsql AS $$
#variable_conflict use_column
DECLARE
    -- How long a free lock is reserved for the first waiter, and how long a process may miss
    -- heartbeats before its waiters count as dead.
    span     CONSTANT interval := '2 s';
    floor    bigint;
    i        integer;
    verb     text;
    k        text COLLATE "C";
    o        uuid;
    h        uuid;
    l        record;
    spots    tid[];
    t        timestamptz;
    lease    timestamptz;
    live     boolean;
    mine     boolean;
    ends     boolean;
    dirty    boolean;
    locked   boolean;
    next     record;
    -- The tokens of the uncontended requests.
    simple   bigint[];
    -- Their release requests; NULL if there is none.
    asked    text[];
BEGIN
    SELECT token INTO floor FROM public.distlock_floor WHERE id;
    IF cardinality(keys) > 1 AND true = ANY (alone) THEN
        -- Uncontended requests take three statements in all: insert the missing rows, ...
        INSERT INTO public.distlock_lock (key, token, holds, since, expires)
            SELECT r.key, 0, '{}', clock_timestamp(), clock_timestamp()
            FROM unnest(verbs, keys) r (verb, key)
            WHERE r.verb IN ('try', 'queue')
                AND (SELECT true FROM public.distlock_lock l
                    WHERE l.key >= r.key AND l.key <= r.key ORDER BY l.key DESC LIMIT 1) IS NULL
            ORDER BY r.key COLLATE "C"
            ON CONFLICT DO NOTHING;
        IF FOUND THEN
            SELECT token INTO floor FROM public.distlock_floor WHERE id;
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
        -- ... and update them.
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
            FROM unnest(spots, verbs, keys, owners, hold_ids, ttls, labels, hosts, pids, alone)
                WITH ORDINALITY r (spot, verb, key, owner, hold, ttl, label, host, pid, alone, n)
            WHERE l.ctid = r.spot AND l.key = r.key AND r.alone AND CASE r.verb
                WHEN 'renew' THEN
                    l.owner = r.owner AND l.expires > t AND r.hold = ANY (l.holds)
                WHEN 'release' THEN
                    l.owner = r.owner AND l.expires > t AND l.holds = ARRAY[r.hold]
                        AND l.waiters = 0
                ELSE CASE WHEN r.verb IN ('try', 'queue') AND l.waiters = 0
                        AND (l.owner IS NULL OR l.expires <= t)
                    THEN pg_try_advisory_xact_lock(
                        hashtextextended(l.key, 'public.distlock_lock'::regclass::oid::bigint))
                    ELSE false END
                END
            RETURNING r.n, l.token, l.revocation
        LOOP
            simple[next.n] := next.token;
            IF next.revocation IS NOT NULL THEN
                asked[next.n] := next.revocation;
            END IF;
        END LOOP;
    END IF;
    FOR i IN 1 .. cardinality(keys) LOOP
        verb := verbs[i];
        IF simple[i] IS NOT NULL THEN
            answer := CASE verb WHEN 'release' THEN 'released' WHEN 'renew' THEN 'renewed'
                ELSE 'granted' END;
            r_token := simple[i];
            r_holds := CASE verb WHEN 'release' THEN 0 ELSE 1 END;
            wake := NULL;
            r_revocation := asked[i];
            RETURN NEXT;
            CONTINUE;
        END IF;
        k := keys[i];
        o := owners[i];
        h := hold_ids[i];
        ends := false;
        dirty := false;
        r_token := NULL; r_holds := NULL; r_owner := NULL; r_label := NULL; r_host := NULL;
        r_pid := NULL; held_us := NULL; remaining_us := NULL; place := NULL; queued := NULL;
        wake := NULL; r_revocation := NULL;

        IF verb = 'beat' THEN
            -- A heartbeat. Wakes the first waiter for each free lock, or all waiters if the process
            -- may have been counted as dead.
            SELECT alive > clock_timestamp() - span INTO live
                FROM public.distlock_process WHERE id = me FOR UPDATE;
            t := clock_timestamp();
            INSERT INTO public.distlock_process (id, alive) VALUES (me, t)
                ON CONFLICT (id) DO UPDATE SET alive = t;
            SELECT count(*), array_agg(hold) FILTER (WHERE NOT coalesce(live, false) OR looks)
                INTO queued, wake
                FROM (
                    SELECT q.hold,
                           (k.owner IS NULL OR k.expires <= t)
                               AND (k.turn IS NULL OR k.turn_until <= t OR k.turn = q.hold)
                               AND (k.turn = q.hold
                                    OR row_number() OVER (PARTITION BY q.key ORDER BY q.place) = 1)
                               AS looks
                        FROM public.distlock_queue q
                        JOIN public.distlock_lock k ON k.key = q.key
                        WHERE q.process = me
                ) own;
            answer := 'alive';
            RETURN NEXT;
            CONTINUE;
        END IF;

        -- Lock the row. An attempt inserts it if it is missing.
        LOOP
            SELECT *, ctid AS spot INTO l FROM public.distlock_lock
                WHERE key >= k AND key <= k ORDER BY key DESC LIMIT 1 FOR UPDATE SKIP LOCKED;
            EXIT WHEN FOUND;
            locked := EXISTS (SELECT FROM public.distlock_lock WHERE key = k);
            EXIT WHEN locked OR verb NOT IN ('try', 'queue');
            INSERT INTO public.distlock_lock (key, token, holds, since, expires)
                VALUES (k, 0, '{}', clock_timestamp(), clock_timestamp()) ON CONFLICT DO NOTHING;
            -- The sweeper may have raised the floor when it deleted this row.
            SELECT token INTO floor FROM public.distlock_floor WHERE id;
        END LOOP;
        IF l.key IS NULL AND locked THEN
            answer := 'locked';
            RETURN NEXT;
            CONTINUE;
        END IF;
        t := clock_timestamp();
        live := l.owner IS NOT NULL AND l.expires > t;
        mine := live AND l.owner = o;

        IF verb = 'release' THEN
            IF mine AND h = ANY (l.holds) THEN
                l.holds := array_remove(l.holds, h);
                r_holds := cardinality(l.holds);
                ends := r_holds = 0;
                dirty := true;
                answer := 'released';
            ELSE
                answer := 'not held';
                IF l.waiters > 0 THEN
                    DELETE FROM public.distlock_queue WHERE key = k AND hold = h AND owner = o;
                    IF FOUND THEN
                        answer := 'withdrawn';
                        l.waiters := l.waiters - 1;
                        dirty := true;
                        IF l.turn = h THEN
                            l.turn := NULL;
                            l.turn_until := NULL;
                            l.expires := t;
                        END IF;
                    END IF;
                END IF;
            END IF;
        ELSIF verb = 'renew' THEN
            IF mine AND h = ANY (l.holds) THEN
                l.expires := greatest(l.expires, t + ttls[i] * interval '1 ms');
                dirty := true;
                answer := 'renewed';
                r_revocation := l.revocation;
            ELSE
                answer := CASE WHEN live AND NOT mine THEN 'taken over' ELSE 'gone' END;
            END IF;
        ELSIF verb = 'force' THEN
            ends := live AND coalesce(l.token = ttls[i], true);
            answer := CASE WHEN ends THEN 'released' ELSE 'not held' END;
        ELSIF verb = 'ask' THEN
            answer := 'not held';
            IF live AND coalesce(l.token = ttls[i], true) THEN
                l.revocation := coalesce(l.revocation, labels[i]);
                dirty := true;
                answer := 'asked';
            END IF;
        END IF;
        IF ends THEN
            live := false;
            l.owner := NULL;
            l.holds := '{}';
            l.label := NULL;
            l.host := NULL;
            l.pid := NULL;
            l.revocation := NULL;
            l.expires := t;
            dirty := true;
        END IF;

        -- Reserve a free lock for its first live waiter.
        IF NOT live AND l.waiters > 0 THEN
            IF l.turn IS NULL THEN
                l.turn_until := greatest(l.expires, pg_postmaster_start_time()) + span;
            END IF;
            LOOP
                SELECT q.hold, q.process,
                       coalesce(p.alive > t - span, false)
                           OR pg_postmaster_start_time() > t - 2 * span AS alive
                    INTO next
                    FROM public.distlock_queue q
                    LEFT JOIN public.distlock_process p ON p.id = q.process
                    WHERE q.key = k ORDER BY q.place LIMIT 1;
                IF NOT FOUND THEN
                    l.waiters := 0;
                    l.turn := NULL;
                    l.turn_until := NULL;
                    dirty := true;
                    EXIT;
                END IF;
                EXIT WHEN next.alive AND l.turn_until > t;
                DELETE FROM public.distlock_queue WHERE key = k AND hold = next.hold;
                l.waiters := l.waiters - 1;
                l.turn_until := CASE WHEN next.alive THEN l.turn_until ELSE t END + span;
                dirty := true;
            END LOOP;
            IF l.waiters > 0 AND next.hold IS DISTINCT FROM l.turn THEN
                l.turn := next.hold;
                dirty := true;
                IF next.process = me THEN
                    wake := array_append(wake, next.hold);
                ELSIF may_notify THEN
                    PERFORM public.distlock_tell_v1(next.process, next.hold);
                END IF;
            END IF;
        END IF;

        IF verb IN ('try', 'queue') THEN
            -- A transaction that relies on this lock holds its advisory lock (see verify_in and
            -- lock_in_transaction), which prevents a new grant.
            IF mine OR NOT live AND (l.waiters = 0 OR l.turn = h) AND pg_try_advisory_xact_lock(
                hashtextextended(k, 'public.distlock_lock'::regclass::oid::bigint))
            THEN
                lease := t + ttls[i] * interval '1 ms';
                IF mine THEN
                    IF NOT h = ANY (l.holds) THEN
                        l.holds := array_append(l.holds, h);
                    END IF;
                    l.expires := greatest(l.expires, lease);
                ELSE
                    l.token := greatest(
                        l.token + 1, floor + 1, (extract(epoch FROM t) * 1000000)::bigint);
                    l.owner := o;
                    l.holds := ARRAY[h];
                    l.since := t;
                    l.expires := lease;
                    l.label := labels[i];
                    l.host := hosts[i];
                    l.pid := pids[i];
                    l.revocation := NULL;
                    l.turn := NULL;
                    l.turn_until := NULL;
                END IF;
                dirty := true;
                IF l.waiters > 0 THEN
                    DELETE FROM public.distlock_queue WHERE key = k AND hold = h;
                    IF FOUND THEN
                        l.waiters := l.waiters - 1;
                        -- The owner's other queued requests are now reentrant.
                        FOR next IN
                            SELECT hold, process FROM public.distlock_queue
                                WHERE key = k AND owner = o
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
                        VALUES (k, h, o, me, t, labels[i], hosts[i], pids[i])
                        ON CONFLICT DO NOTHING;
                    IF FOUND THEN
                        l.waiters := l.waiters + 1;
                        place := l.waiters;
                        dirty := true;
                        INSERT INTO public.distlock_process AS p (id, alive) VALUES (me, t)
                            ON CONFLICT (id) DO UPDATE SET alive = excluded.alive
                            WHERE p.alive < excluded.alive - interval '500 ms';
                    END IF;
                END IF;
                IF place IS NULL AND l.waiters > 0 THEN
                    SELECT count(*) INTO place FROM public.distlock_queue q
                        JOIN public.distlock_queue own ON own.key = q.key AND q.place <= own.place
                        WHERE own.key = k AND own.hold = h;
                    place := nullif(place, 0);
                END IF;
                queued := l.waiters;
                IF live THEN
                    r_token := l.token;
                    r_holds := cardinality(l.holds);
                    r_owner := l.owner;
                    r_label := l.label;
                    r_host := l.host;
                    r_pid := l.pid;
                    r_revocation := l.revocation;
                    held_us := (extract(epoch FROM t - l.since) * 1000000)::bigint;
                    remaining_us := (extract(epoch FROM l.expires - t) * 1000000)::bigint;
                ELSIF l.waiters = 0 OR l.turn IS NULL OR l.turn = h THEN
                    -- Only a transaction blocks the lock. Its end sends no notification.
                    remaining_us := 100000;
                    IF l.waiters > 0 AND place = 1 THEN
                        l.turn := h;
                        l.turn_until := t + span;
                        dirty := true;
                    END IF;
                ELSE
                    remaining_us := (extract(epoch FROM l.turn_until - t) * 1000000)::bigint;
                END IF;
            END IF;
        END IF;

        IF dirty THEN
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
