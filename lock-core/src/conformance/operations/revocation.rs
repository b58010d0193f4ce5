//! Release requests: which holders get them, and which do not.

use std::time::Duration;

use tokio::time::timeout;

use crate::conformance::{
    PATIENCE, Subject,
    actor::{Actor, LONG, SHORT, client, key},
    needs::needs,
};
use crate::{FencingToken, Page, Renewal};

const REASON: &str = "it's 100 % {urgent}, \"ключ\" \\ $1 : /";

/// The holder learns of a release request through renewals, and others through inspection; the lock is unchanged. A
/// free lock has no holder to ask, and the first reason is kept. Clause 2.
pub async fn a_holder_is_asked_to_release(subject: &dyn Subject) {
    needs!(subject, Queue);
    let key = key("asked");
    let holder = Actor::open(subject, &key, "holder").await;
    let waiter = Actor::open(subject, &key, "waiter").await.queueing();
    let asker = Actor::open(subject, &key, "asker").await;
    assert!(
        !asker.request_release(None, REASON).await,
        "nobody holds it"
    );
    assert_eq!(asker.inspect().await, None);

    let grant = holder.expect_grant().await;
    waiter.expect_position(1).await;
    assert_eq!(holder.release_request().await, None);
    assert_eq!(
        asker
            .expect_in_use()
            .await
            .holder
            .expect("a holder")
            .revocation,
        None
    );
    assert!(asker.request_release(None, REASON).await);
    assert!(asker.request_release(None, "another one").await);
    for _ in 0..2 {
        assert_eq!(holder.release_request().await.as_deref(), Some(REASON));
    }
    let claims = [holder.claim.clone(), waiter.claim.clone()];
    match &holder.store.renew_all(&claims).await[..] {
        [
            Ok(Renewal::Renewed { revocation, .. }),
            Ok(Renewal::Gone { .. }),
        ] => assert_eq!(revocation.as_deref(), Some(REASON)),
        answers => panic!("{answers:?}"),
    }

    let listed = asker.store.list(key.as_str(), Page::default()).await;
    let listed = listed.expect("a list").locks.remove(0);
    for info in [asker.expect_in_use().await, listed] {
        let held = info.holder.expect("a holder");
        assert_eq!(held.revocation.as_deref(), Some(REASON));
        assert_eq!(held.asker, holder.claim.asker);
        assert_eq!((held.token, held.holds), (grant.token, 1));
        assert_eq!(info.waiters.len(), 1);
    }
    let busy = asker.expect_busy().await;
    let held = busy.holder.expect("a holder");
    assert_eq!(held.revocation.as_deref(), Some(REASON));
    waiter.expect_position(1).await;
    assert_eq!(holder.expect_grant().await.token, grant.token);
    assert_eq!(holder.expect_release().await, 0);
    waiter.wait_for_grant().await;
    assert_eq!(waiter.release_request().await, None);
}

/// With a token, the holder of that grant is asked and no other. Clause 4.
pub async fn a_request_with_a_token_asks_that_grant_only(subject: &dyn Subject) {
    let key = key("asked-token");
    let holder = Actor::open(subject, &key, "holder").await;
    let asker = Actor::open(subject, &key, "asker").await;
    let old = holder.expect_grant().await.token;
    holder.expect_release().await;
    let token = holder.expect_grant().await.token;
    for wrong in [Some(old), FencingToken::new(u64::MAX)] {
        assert!(!asker.request_release(wrong, REASON).await, "{wrong:?}");
    }
    assert_eq!(holder.release_request().await, None);
    assert!(asker.request_release(Some(token), REASON).await);
    assert_eq!(holder.release_request().await.as_deref(), Some(REASON));
}

/// A new grant starts without a request, however the last one has ended; a request does not change when
/// a lease ends. Clauses 4 and 5.
pub async fn a_request_is_over_with_its_grant(subject: &dyn Subject) {
    let key = key("asked-before");
    let holder = Actor::open(subject, &key, "holder").await;
    let next = Actor::open(subject, &key, "next").await;
    for end in ["release", "force", "expiry"] {
        let length = if end == "expiry" { SHORT } else { LONG };
        is_asked_in_time(&holder.clone().with_ttl(length), &next).await;
        match end {
            "release" => assert_eq!(holder.expect_release().await, 0),
            "force" => assert!(next.force_release(None).await),
            _ => {}
        }
        for _ in 0..2 {
            next.poll_for_grant().await;
            assert_eq!(next.release_request().await, None, "after {end}");
            next.expect_release().await;
        }
    }
    assert!(!next.request_release(None, REASON).await, "it is free");
}

/// The holder enters and is asked before its lease ends, however slow the machine is.
async fn is_asked_in_time(holder: &Actor, asker: &Actor) {
    loop {
        holder.expect_grant().await;
        if asker.request_release(None, REASON).await {
            return;
        }
    }
}

/// A request reaches the holds in other processes as well, even later ones, until the last one has left.
/// Clause 3.
pub async fn a_request_reaches_every_hold_of_the_owner(subject: &dyn Subject) {
    let key = key("asked-owner");
    let first = Actor::open(subject, &key, "first").await;
    let second = first.second_hold("second").on_new_handle(subject).await;
    let third = first.second_hold("third").on_new_handle(subject).await;
    let asker = Actor::open(subject, &key, "asker").await;
    first.expect_grant().await;
    second.expect_grant().await;
    assert!(asker.request_release(None, REASON).await);
    third.expect_grant().await;
    for hold in [&first, &second, &third] {
        assert_eq!(hold.release_request().await.as_deref(), Some(REASON));
    }
    assert_eq!(first.expect_release().await, 2);
    assert_eq!(second.expect_release().await, 1);
    assert_eq!(third.release_request().await.as_deref(), Some(REASON));
    assert_eq!(third.expect_release().await, 0);
    asker.expect_grant().await;
}

/// Every guard of an owner reports a request, in each process, after an automatic renewal or a manual
/// one. The lock is still held and renewed until its holder releases it. Clause 6.
pub async fn a_guard_tells_that_it_is_asked(subject: &dyn Subject) {
    let key = key("asked-guard");
    let (here, there) = (client(subject).await, client(subject).await);
    let owner = here.owner();
    let elsewhere = there.owner_from(owner.id());
    let ttl = Duration::from_secs(6);
    let first = owner.lock(&key).ttl(ttl).acquire().await.expect("it");
    let second = owner.lock(&key).acquire().await.expect("once more");
    let third = elsewhere
        .lock(&key)
        .ttl(ttl)
        .acquire()
        .await
        .expect("there");
    let early = timeout(Duration::from_millis(50), first.release_request()).await;
    assert!(early.is_err() && first.release_requested().is_none());

    let asker = client(subject).await;
    assert!(asker.request_release(&key, REASON).await.expect("asked"));
    for guard in [&first, &second, &third] {
        let reason = timeout(PATIENCE, guard.release_request()).await;
        assert_eq!(reason.expect("it is told"), REASON);
        assert_eq!(guard.release_requested(), Some(REASON));
        assert!(guard.is_held());
    }
    for guard in [first, second, third] {
        guard.release().await.expect("it was held");
    }

    let by_hand = here.lock(&key).ttl(here.long()).manual_renewal();
    let guard = by_hand.acquire().await.expect("the lock");
    assert!(asker.request_release(&key, REASON).await.expect("asked"));
    assert_eq!(guard.release_requested(), None);
    guard.renew(here.long()).await.expect("it is held");
    assert_eq!(guard.release_request().await, REASON);
    guard.release().await.expect("it was held");
    assert!(!asker.request_release(&key, REASON).await.expect("free"));
}
