//! Read-write locks, in every store that has them. Readers and writers share one queue, and each has its own lease.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI32, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use tokio::{task::JoinSet, time::timeout};

use crate::{
    Error, Handoff, LockClient, LockKey, Mode, OwnerId, Renewal, Sharing, StoreErrorKind,
    conformance::{
        PATIENCE, Subject,
        actor::{Actor, RENEWABLE, SHORT, Stalls, assert_not_early, client, key, until},
        needs::needs,
        spy::Spy,
    },
};

/// A new reader with its own handle.
pub(in crate::conformance) async fn reader(
    subject: &dyn Subject,
    key: &LockKey,
    name: &'static str,
) -> Actor {
    Actor::open(subject, key, name).await.sharing(Mode::READ)
}

/// Readers on different handles share a lock, and exclude writers until the last reader has released it. Clause 1.
pub async fn readers_hold_a_lock_together(subject: &dyn Subject) {
    needs!(subject, Readers);
    let key = key("readers");
    let writer = Actor::open(subject, &key, "writer").await;
    let before = writer.expect_grant().await.token;
    reader(subject, &key, "too early").await.expect_busy().await;
    writer.expect_release().await;
    let readers = join_all((0..4).map(|_| reader(subject, &key, "reader"))).await;
    let mut tokens = Vec::new();
    for reader in &readers {
        tokens.push(reader.expect_grant().await.token);
        assert_eq!(writer.expect_busy().await.queued, 0);
    }
    assert!(tokens.iter().all(|token| *token == tokens[0]), "{tokens:?}");
    assert!(tokens[0] > before);
    let seen = writer.expect_in_use().await.holder.expect("a holder");
    assert_eq!((seen.owner, seen.token), (OwnerId::GROUP, tokens[0]));
    let members = writer.inspect_group().await.members;
    let owners: Vec<_> = members.iter().map(|member| member.owner).collect();
    let expected: Vec<_> = readers.iter().map(|reader| reader.claim.owner).collect();
    assert_eq!(owners, expected, "in the order of their arrival");
    assert!(members.iter().all(|member| member.mode == Mode::READ));
    assert_eq!(members[0].asker.label(), Some("reader"));
    for reader in readers {
        writer.expect_busy().await;
        assert_eq!(reader.expect_release().await, 0);
    }
    assert_eq!(writer.inspect().await, None);
    assert!(writer.expect_grant().await.token > tokens[0]);
}

/// All members of a group share the first member's ticket, even after that member has released the lock. Clause 4.
pub async fn a_group_has_one_ticket(subject: &dyn Subject) {
    needs!(subject, Readers);
    let key = key("ticket");
    let [first, second] = [
        reader(subject, &key, "first").await,
        reader(subject, &key, "second").await,
    ];
    first.expect_grant().await;
    second.expect_grant().await;
    let ticket = first.expect_member().await;
    assert_eq!((ticket.founder, ticket.holds), (Some(first.claim.owner), 1));
    first.expect_release().await;
    let later = second.expect_member().await;
    assert_eq!((later.token, later.founder), (ticket.token, ticket.founder));
    // A retry does not change the hold count.
    assert_eq!(second.expect_grant().await.holds, 1);
    second.expect_release().await;
    // The next group has a new ticket.
    second.expect_grant().await;
    let next = second.expect_member().await;
    assert!(next.token > ticket.token);
    assert_eq!(next.founder, Some(second.claim.owner));
}

/// A queued reader that retries only after others have joined and the first member has released still gets the group's
/// ticket, and keeps it. Clause 4.
pub async fn a_late_reader_gets_the_ticket_of_its_group(subject: &dyn Subject) {
    needs!(subject, Readers, Queue);
    let key = key("late-ticket");
    let founder = reader(subject, &key, "founder").await;
    let writer = Actor::open(subject, &key, "writer").await.queueing();
    let late = reader(subject, &key, "late").await.queueing();
    let quick = reader(subject, &key, "quick").await;
    let expected = (
        founder.expect_grant().await.token,
        Some(founder.claim.owner),
    );
    writer.expect_position(1).await;
    late.expect_position(2).await;
    writer.release().await;
    quick.expect_grant().await;
    founder.expect_release().await;
    assert_eq!(late.wait_for_grant().await.token, expected.0);
    for member in [&quick, &late] {
        let membership = member.expect_member().await;
        assert_eq!((membership.token, membership.founder), expected);
        member.expect_release().await;
    }
}

/// When a queued writer cancels, the store notifies the readers behind it. Clause 9.
pub async fn readers_behind_a_canceled_writer_are_notified(subject: &dyn Subject) {
    needs!(subject, Readers, Queue);
    let key = key("canceled-writer");
    let holder = reader(subject, &key, "holder").await;
    let writer = Actor::open(subject, &key, "writer").await.queueing();
    let behind = reader(subject, &key, "behind").await.queueing();
    let token = holder.expect_grant().await.token;
    writer.expect_position(1).await;
    behind.expect_position(2).await;
    // Drain the spurious notifications that a store sends while it subscribes. A polling store never stops sending
    // them.
    let mut busy = behind.expect_busy().await;
    for _ in 0..3 {
        let hint = behind.store.wait(&behind.claim, &busy);
        if timeout(Duration::from_secs(1), hint).await.is_err() {
            break;
        }
        busy = behind.expect_busy().await;
    }
    writer.release().await;
    let hint = behind.store.wait(&behind.claim, &busy);
    timeout(PATIENCE, hint)
        .await
        .expect("the waiter is notified");
    assert_eq!(behind.wait_for_grant().await.token, token);
}

/// An abandoned write hold expires with its own lease, even if its owner renews a read hold. Clause 5.
pub async fn an_abandoned_write_hold_of_a_reader_expires(subject: &dyn Subject) {
    needs!(subject, Readers);
    let key = key("abandoned-write");
    let read = reader(subject, &key, "read").await;
    let write = read.second_hold("write").on_new_handle(subject).await;
    let write = write.with_ttl(SHORT);
    let other = reader(subject, &key, "other").await.queueing();
    read.expect_grant().await;
    let sent = Instant::now();
    let ttl = write.expect_grant().await.ttl;
    read.expect_renewal().await;
    other.wait_for_grant().await;
    assert_not_early(sent, ttl);
    assert!(matches!(write.renew().await, Renewal::Gone { .. }));
    assert_eq!(read.expect_member().await.holds, 1);
}

/// A write hold can still be renewed and released after its owner has acquired a read hold on another handle. Clause 3.
pub async fn a_writer_keeps_its_hold_beside_its_own_reader(subject: &dyn Subject) {
    needs!(subject, Readers);
    // An owner that the client has made up can be reused too, through `LockGuard::owner`.
    for is_made_up in [false, true] {
        let key = key("read-in-write");
        let mut write = Actor::open(subject, &key, "write").await;
        if is_made_up {
            write.claim.owner = OwnerId::from_u128(write.claim.hold.as_u128());
        }
        let [here, there] = [
            write.on_new_handle(subject).await,
            write.on_new_handle(subject).await,
        ];
        let read = write.second_hold("read").on_new_handle(subject).await;
        write.expect_grant().await;
        read.sharing(Mode::READ).expect_grant().await;
        here.expect_renewal().await;
        assert_eq!(there.expect_release().await, 1);
        reader(subject, &key, "other").await.expect_grant().await;
    }
}

/// A renewal extends the lease of a write hold whose owner also reads, and never shortens it. Clause 5.
pub async fn a_renewed_write_hold_of_a_reader_stays(subject: &dyn Subject) {
    needs!(subject, Readers);
    let key = key("renewed-write");
    let read = reader(subject, &key, "read").await;
    let write = read.second_hold("write");
    let other = reader(subject, &key, "other").await;
    read.expect_grant().await;
    write.clone().with_ttl(RENEWABLE).expect_grant().await;
    write.expect_renewal().await;
    write.clone().with_ttl(SHORT).expect_renewal().await;
    // A lease on another key shows when the shorter leases have expired.
    let clock = Actor::open(subject, &self::key("clock"), "clock").await;
    clock.clone().with_ttl(RENEWABLE).expect_grant().await;
    until("the shorter leases expire", async || {
        clock.inspect().await.is_none()
    })
    .await;
    other.expect_busy().await;
    assert_eq!(write.expect_release().await, 1);
    other.expect_grant().await;
}

/// Later readers do not overtake a queued writer. Clause 8.
pub async fn no_reader_overtakes_a_writer(subject: &dyn Subject) {
    needs!(subject, Readers, Queue);
    let key = key("writer-first");
    let early = reader(subject, &key, "early").await;
    let writer = Actor::open(subject, &key, "writer").await.queueing();
    let passer_by = reader(subject, &key, "passer-by").await;
    let late = reader(subject, &key, "late").await.queueing();
    early.expect_grant().await;
    writer.expect_position(1).await;
    assert_eq!(passer_by.expect_busy().await.queued, 1);
    late.expect_position(2).await;
    let waiting = tokio::spawn({
        let (writer, late) = (writer.clone(), late.clone());
        async move { tokio::join!(writer.wait_and_release(), late.wait_for_grant()) }
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(writer.expect_in_use().await.waiters.len(), 2);
    passer_by.expect_busy().await;
    early.expect_release().await;
    let (write, read) = waiting.await.expect("both get the lock");
    assert!(read.token > write.token);
    late.expect_release().await;
}

/// When a writer releases, all queued readers up to the next writer are notified and share the lock. Clauses 8 and 9.
pub async fn readers_behind_a_writer_enter_together(subject: &dyn Subject) {
    needs!(subject, Readers, Queue);
    let key = key("together");
    let writer = Actor::open(subject, &key, "writer").await;
    writer.expect_grant().await;
    let mut waiting = JoinSet::new();
    for position in 1..=5 {
        let reader = reader(subject, &key, "reader").await.queueing();
        reader.expect_position(position).await;
        // Only a notification can wake the readers in time.
        waiting.spawn(async move { reader.wait_for_grant_with(PATIENCE * 10).await });
    }
    let next = Actor::open(subject, &key, "next").await.queueing();
    next.expect_position(6).await;
    writer.expect_release().await;
    // No reader releases, so they all hold the lock at the same time.
    let tokens = timeout(PATIENCE, waiting.join_all()).await;
    let tokens = tokens.expect("the store wakes all readers");
    assert!(tokens.iter().all(|grant| grant.token == tokens[0].token));
    assert_eq!(next.inspect_group().await.members.len(), 5);
    next.expect_position(1).await;
}

/// A crashed reader's lease expires even while other readers renew theirs. Clauses 5 and 7.
pub async fn each_reader_has_its_own_lease(subject: &dyn Subject) {
    needs!(subject, Readers);
    let key = key("own-lease");
    let stays = reader(subject, &key, "stays").await;
    let crashes = reader(subject, &key, "crashes").await.with_ttl(SHORT);
    stays.expect_grant().await;
    let sent = Instant::now();
    let ttl = crashes.expect_grant().await.ttl;
    until("the crashed reader's lease expires", async || {
        stays.expect_renewal().await;
        stays.inspect_group().await.members.len() == 1
    })
    .await;
    assert_not_early(sent, ttl);
    assert!(matches!(crashes.renew().await, Renewal::Gone { .. }));
    stays.expect_renewal().await;
    assert_eq!(stays.expect_release().await, 0);
    assert_eq!(stays.inspect().await, None);
}

/// A reader's reentrant acquisition bypasses a queued writer, because the two would otherwise deadlock. Clause 3.
pub async fn a_member_enters_again_while_a_writer_waits(subject: &dyn Subject) {
    needs!(subject, Readers, Queue);
    let key = key("member-again");
    let first = reader(subject, &key, "first").await;
    let second = first.second_hold("second").sharing(Mode::READ);
    let writer = Actor::open(subject, &key, "writer").await.queueing();
    first.expect_grant().await;
    writer.expect_position(1).await;
    assert_eq!(second.expect_grant().await.holds, 2);
    assert_eq!(first.expect_release().await, 1);
    writer.expect_position(1).await;
    assert_eq!(second.expect_release().await, 0);
    writer.wait_for_grant().await;
}

/// A queued writer that has died blocks new readers only temporarily, even if the lock never becomes free. Clause 8.
pub async fn a_dead_writer_does_not_keep_readers_out(subject: &dyn Subject) {
    needs!(subject, Readers);
    let key = key("dead-writer");
    let first = reader(subject, &key, "first").await;
    let dead = Actor::open(subject, &key, "dead").await.queueing();
    let second = reader(subject, &key, "second").await.queueing();
    first.expect_grant().await;
    dead.with_ttl(SHORT).queue_and_crash().await;
    let grant = second.wait_for_grant().await;
    assert_eq!(grant.token, first.expect_member().await.token);
}

/// `remove_member` removes one member of a group, and `force_release` releases the whole group.
pub async fn a_group_ends_as_a_whole_or_one_by_one(subject: &dyn Subject) {
    needs!(subject, Readers);
    let key = key("operator");
    let [first, second] = [
        reader(subject, &key, "first").await,
        reader(subject, &key, "second").await,
    ];
    first.expect_grant().await;
    let token = second.expect_grant().await.token;
    let remove = first.store.remove_member(&key, first.claim.owner);
    assert!(remove.await.expect("a reply"));
    let again = first.store.remove_member(&key, first.claim.owner);
    assert!(!again.await.expect("a reply"), "already removed");
    assert!(matches!(first.renew().await, Renewal::Gone { .. }));
    second.expect_renewal().await;
    assert!(second.force_release(Some(token)).await);
    assert!(matches!(second.renew().await, Renewal::Gone { .. }));
    assert_eq!(second.inspect().await, None);
}

/// A release request reaches every member of a group, and does not carry over to the next group.
pub async fn a_group_is_asked_to_release(subject: &dyn Subject) {
    needs!(subject, Readers);
    let key = key("asked-group");
    let [first, second] = [
        reader(subject, &key, "first").await,
        reader(subject, &key, "second").await,
    ];
    first.expect_grant().await;
    second.expect_grant().await;
    assert_eq!(first.release_request().await, None);
    assert!(first.request_release(None, "a new price list").await);
    for member in [&first, &second] {
        assert_eq!(
            member.release_request().await.as_deref(),
            Some("a new price list")
        );
        member.expect_release().await;
    }
    first.expect_grant().await;
    assert_eq!(first.release_request().await, None);
}

/// A release request applies to the current members, including their later holds. Owners that join afterward see only
/// later requests.
pub async fn later_members_are_not_asked(subject: &dyn Subject) {
    needs!(subject, Readers);
    let key = key("asked-members");
    let first = reader(subject, &key, "first").await;
    let again = first.second_hold("again").sharing(Mode::READ);
    let second = reader(subject, &key, "second").await;
    let third = reader(subject, &key, "third").await;
    let shown = async || {
        third
            .expect_in_use()
            .await
            .holder
            .expect("a holder")
            .revocation
    };
    first.expect_grant().await;
    assert!(third.request_release(None, "one").await);
    second.expect_grant().await;
    again.expect_grant().await;
    assert_eq!(second.release_request().await, None);
    assert_eq!(again.release_request().await.as_deref(), Some("one"));
    assert_eq!(shown().await.as_deref(), Some("one"));

    assert!(third.request_release(None, "two").await);
    third.expect_grant().await;
    assert_eq!(first.release_request().await.as_deref(), Some("one"));
    assert_eq!(second.release_request().await.as_deref(), Some("two"));
    assert_eq!(third.release_request().await, None);
    first.expect_release().await;
    again.expect_release().await;
    assert_eq!(second.release_request().await.as_deref(), Some("two"));
    assert_eq!(shown().await.as_deref(), Some("two"));

    second.expect_release().await;
    assert_eq!(shown().await, None);
    first.expect_grant().await;
    for member in [&first, &third] {
        assert_eq!(member.release_request().await, None);
    }
    assert!(third.request_release(None, "three").await);
    for member in [&first, &third] {
        assert_eq!(member.release_request().await.as_deref(), Some("three"));
    }
}

/// Under a random mix of reads and writes, a writer never overlaps with another holder. Clauses 1 and 8.
pub async fn readers_and_writers_never_meet(subject: &dyn Subject) {
    needs!(subject, Readers);
    let key = key("never-meet");
    let inside = Arc::new(AtomicI32::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..3 {
        let client = client(subject).await;
        for _ in 0..4 {
            let (client, key, inside) = (client.clone(), key.clone(), inside.clone());
            tasks.spawn(async move {
                for _ in 0..10 {
                    let writes = fastrand::u8(..4) == 0;
                    // A writer counts for more than all readers together.
                    let (weight, max_weight) = if writes { (100, 100) } else { (1, 99) };
                    let acquire = if writes {
                        client.write(&key)
                    } else {
                        client.read(&key)
                    };
                    let guard = acquire.wait(PATIENCE).acquire().await.expect("the lock");
                    let now = inside.fetch_add(weight, Ordering::SeqCst) + weight;
                    assert!(now <= max_weight, "{now} with a writer: {writes}");
                    tokio::task::yield_now().await;
                    inside.fetch_sub(weight, Ordering::SeqCst);
                    guard.release().await.expect("the lock was held");
                }
            });
        }
    }
    tasks.join_all().await;
}

/// The watchdog renews a reader's lease, which excludes writers until the reader releases. Clauses 5 and 6.
pub async fn a_reader_is_renewed(subject: &dyn Subject) {
    needs!(subject, Readers);
    let key = key("renewed-reader");
    let mut stalls = Stalls::watch();
    let client = client(subject).await;
    let writer = Actor::open(subject, &key, "writer").await;
    let guard = loop {
        let guard = client.read(&key).ttl(RENEWABLE).acquire().await;
        let guard = guard.expect("the lock");
        tokio::time::sleep(guard.ttl() * 3 / 2).await;
        if guard.is_held() {
            break guard;
        }
        stalls.allow_repeat(guard.ttl());
    };
    writer.expect_busy().await;
    guard.release().await.expect("the lock was held");
    writer.poll_for_grant().await;
}

/// `renew_all` takes holds in different modes, and returns the grant of each shared one. Clause 11.
pub async fn a_batch_renews_readers_and_writers(subject: &dyn Subject) {
    needs!(subject, Readers);
    let handle = subject.open().await;
    let (mut actors, mut expected) = (Vec::new(), Vec::new());
    for mode in [Mode::READ, Mode::Exclusive, Mode::Exclusive, Mode::READ] {
        let actor = Actor::on(&handle, &key("mixed-batch"), "holder").sharing(mode);
        let grant = actor.expect_grant().await;
        let founder = (!mode.is_exclusive()).then_some(actor.claim.owner);
        assert_eq!(grant.founder, founder, "the founder of a grant in {mode:?}");
        expected.push(Some(founder.map(|founder| (grant.token, Some(founder)))));
        actors.push(actor);
    }
    actors[2].expect_release().await;
    expected[2] = None;
    let claims = Vec::from_iter(actors.iter().map(|actor| actor.claim.clone()));
    let ticket = |renewal: Result<_, _>| match renewal.expect("a renewal") {
        Renewal::Renewed { grant, .. } => Some(grant.map(|grant| (grant.token, grant.founder))),
        Renewal::Gone { .. } => None,
    };
    let renewals = handle.renew_all(&claims).await;
    assert_eq!(Vec::from_iter(renewals.into_iter().map(ticket)), expected);
}

/// `detach` and `attach` transfer a read lock to another client with the same mode and ticket. Clause 7.
pub async fn a_reader_is_handed_over(subject: &dyn Subject) {
    needs!(subject, Readers);
    let key = key("reader-moves");
    let [here, there] = [client(subject).await, client(subject).await];
    let [other, guard] =
        [here.read(&key), here.read(&key)].map(|read| read.ttl(here.long()).acquire());
    let other = other.await.expect("the lock");
    let guard = guard.await.expect("the lock");
    let ticket = guard.ticket();
    assert_eq!(ticket, other.ticket());
    let handoff: Handoff = guard.detach().expect("a single hold");
    let taken = there
        .attach(&handoff, None)
        .await
        .expect("the lock is held");
    assert_eq!((taken.mode(), taken.ticket()), (Mode::READ, ticket));
    other.release().await.expect("the lock was held");
    let writer = Actor::open(subject, &key, "writer").await;
    writer.expect_busy().await;
    taken.release().await.expect("the lock was held");
    writer.expect_grant().await;
}

/// The client rejects an unsupported lock mode with `NotSupported`, without sending a request. Clause 13.
pub async fn what_a_store_cannot_share_is_not_sent(subject: &dyn Subject) {
    let key = key("not-shared");
    let spy = Spy::on(subject.open().await);
    let sharing = spy.store().capabilities().sharing;
    let client = LockClient::new(spy.store());
    let attempts = [client.read(&key), client.semaphore(&key, 3)];
    for (attempt, is_supported) in attempts
        .into_iter()
        .zip([sharing != Sharing::None, sharing == Sharing::Full])
    {
        let before = spy.state.requests();
        match attempt.try_acquire().await {
            Ok(guard) => {
                assert!(is_supported, "{guard:?}");
                guard.release().await.expect("the lock was held");
            }
            Err(Error::Store { source, .. }) => {
                assert!(!is_supported, "{source}");
                assert_eq!(source.kind(), StoreErrorKind::NotSupported);
                assert_eq!(spy.state.requests(), before);
            }
            Err(other) => panic!("{other}"),
        }
    }
}
