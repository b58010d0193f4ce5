//! Read-write locks and semaphores, with their values and serialized forms.

use std::{num::NonZeroU32, sync::Arc, time::Duration};

use distlock::{
    Acquire, Asker, Attempt, Busy, Error, FencingToken, GroupInfo, GroupWaiter, LockKey, Member,
    Membership, Mode, OwnerId, Result, SharedAttempt, SharedRenewal, Sharing, Ttl, Waiter,
    admitted,
};
use serde_json::json;

use crate::{SECOND, client};

async fn is_busy(acquire: Acquire) -> bool {
    matches!(acquire.try_acquire().await, Err(Error::Busy { .. }))
}

/// In a task, so that the futures must be `Send`.
#[tokio::test]
async fn a_reader_is_upgraded_and_downgraded() {
    let client = client();
    let task = tokio::spawn(async move {
        let mut guard = client.read("k").await?;
        let other = client.lock("k").shared().await?;
        assert_eq!((guard.mode(), guard.token()), (Mode::READ, other.token()));
        assert!(is_busy(client.write("k")).await);
        let refused: Result<()> = guard.try_upgrade().await;
        assert!(matches!(refused, Err(Error::Busy { .. })), "{refused:?}");

        other.release().await?;
        let upgraded: Result<()> = guard.upgrade().await;
        upgraded?;
        assert_eq!(guard.mode(), Mode::Exclusive);
        assert!(is_busy(client.read(String::from("k"))).await);
        let downgraded: Result<()> = guard.downgrade().await;
        downgraded?;
        client.read("k").try_acquire().await?.release().await
    });
    task.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_semaphore_has_a_limit_that_operators_replace() {
    let client = client();
    let task = tokio::spawn(async move {
        let first = client.semaphore("k", 3_u32).permits(2_u32).await?;
        let two_more = || client.lock("k").limit(3_u32).permits(2);
        assert!(is_busy(two_more()).await);
        let set: Result<()> = client.set_limit("k", Some(4_u32)).await;
        set?;
        let _second = two_more().try_acquire().await?;

        let group: GroupInfo = client.inspect_group("k").await?;
        assert_eq!((group.members.len(), group.limit), (2, NonZeroU32::new(4)));
        let holder = client.inspect("k").await?.unwrap().holder.unwrap();
        assert_eq!(holder.owner, OwnerId::GROUP);
        let removed: Result<bool> = client.remove_member("k", first.owner()).await;
        assert!(removed?);
        client.set_limit("k", None).await?;
        assert!(is_busy(two_more()).await);
        Ok::<(), Error>(())
    });
    task.await.unwrap().unwrap();
}

fn number(value: u32) -> NonZeroU32 {
    NonZeroU32::new(value).unwrap()
}

#[test]
fn modes_decide_who_is_admitted() {
    const TWO_OF_TWO: Mode = Mode::shared(
        NonZeroU32::MIN.saturating_add(1),
        NonZeroU32::MIN.saturating_add(1),
    );
    let Mode::Shared { permits, limit, .. } = Mode::READ else {
        panic!("a reader is exclusive");
    };
    assert_eq!((permits, limit), (NonZeroU32::MIN, NonZeroU32::MAX));
    assert!(Mode::default().is_exclusive() && Mode::Exclusive.covers(TWO_OF_TWO));
    assert_eq!(admitted([Mode::READ, Mode::READ, Mode::Exclusive], None), 2);
    assert_eq!(
        distlock::store::admitted([TWO_OF_TWO; 3], Some(number(4))),
        2
    );
    let sharings = [Sharing::None, Sharing::Readers, Sharing::Full];
    assert_eq!(
        sharings.map(|it| it.allows(Mode::READ)),
        [false, true, true]
    );
    assert_eq!(
        sharings.map(|it| it.allows(TWO_OF_TWO)),
        [false, false, true]
    );
    assert_eq!(json!(sharings), json!(["none", "readers", "full"]));
}

#[test]
fn a_group_keeps_its_json() {
    let owner = OwnerId::from_u128(1);
    let asker = Arc::new(Asker::new(Some("shop".to_owned()), "host".to_owned(), 7).unwrap());
    let mode = Mode::shared(number(2), number(5));
    let member = Member::new(owner, asker.clone(), mode, SECOND, 2 * SECOND);
    let _: (OwnerId, &Arc<Asker>, Mode) = (member.owner, &member.asker, member.mode);
    let _: (u32, Duration, Duration) = (member.holds, member.held_for, member.remaining);
    let waiter = Waiter {
        owner,
        asker,
        waiting_for: 3 * SECOND,
    };
    let waiter = GroupWaiter::new(waiter, Mode::Exclusive);
    let _: (&Waiter, Mode) = (&waiter.waiter, waiter.mode);
    let group = GroupInfo::new(vec![member], vec![waiter], Some(number(4)));
    let _: (&Vec<Member>, &Vec<GroupWaiter>) = (&group.members, &group.waiters);
    assert_eq!(GroupInfo::default().limit, None);

    let written = json!({
        "members": [{
            "owner": "00000000000000000000000000000001", "label": "shop", "host": "host", "pid": 7,
            "mode": { "shared": { "permits": 2, "limit": 5 } },
            "holds": 1, "held_for_ms": 1000, "remaining_ms": 2000,
        }],
        "waiters": [{
            "owner": "00000000000000000000000000000001", "label": "shop", "host": "host", "pid": 7,
            "waiting_for_ms": 3000, "mode": "exclusive",
        }],
        "limit": 4,
    });
    assert_eq!(json!(group), written);
    assert_eq!(serde_json::from_value::<GroupInfo>(written).unwrap(), group);
    assert_eq!(OwnerId::GROUP.to_string(), "f".repeat(32));
}

#[test]
fn answers_for_shared_locks_convert() {
    let (ttl, token) = (
        Ttl::from_millis(500).unwrap(),
        FencingToken::new(7).unwrap(),
    );
    let mut member = Membership::new(ttl, 2_u32, token, OwnerId::from_u128(1));
    member.revocation = Some(Arc::<str>::from("deploy"));
    let _: (Ttl, u32, FencingToken, OwnerId) =
        (member.ttl, member.holds, member.token, member.founder);
    let attempt = SharedAttempt::from(Ok::<_, Busy>(member.clone()));
    assert_eq!(attempt, SharedAttempt::Admitted(member.clone()));
    assert!(matches!(attempt.into(), Attempt::Granted(grant) if grant.token == token));
    let busy = SharedAttempt::Busy(Busy::default());
    assert_eq!(Attempt::from(busy), Attempt::Busy(Busy::default()));
    assert_ne!(
        SharedRenewal::Renewed(member),
        SharedRenewal::Gone { taken_over: true }
    );
    let key = LockKey::new("stock").unwrap();
    assert!(Error::Deadlock { key }.to_string().contains("stock"));
}
