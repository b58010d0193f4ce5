//! The values of shared locks, and their serialized forms.

use std::{fmt::Debug, hash::Hash, num::NonZeroU32, sync::Arc, time::Duration};

use distlock::{
    AcquireAll, Asker, Attempt, Busy, Capabilities, Durability, Error, FencingToken, Finding,
    GroupInfo, GroupWaiter, GuardSet, LockKey, Majority, Member, Membership, Mode, OwnerId,
    SharedAttempt, SharedRenewal, Sharing, TokenSource, Ttl, Waiter, admitted,
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

const SECOND: Duration = Duration::from_secs(1);

fn number(value: u32) -> NonZeroU32 {
    NonZeroU32::new(value).unwrap()
}

#[test]
fn types_keep_their_traits() {
    fn is_sync<T: Debug + Send + Sync + Unpin + 'static>() {}
    fn is_value<T: Clone + Debug + Eq + Send + Sync + 'static>() {}
    fn is_data<T: Clone + Debug + Eq + Serialize + DeserializeOwned>() {}
    fn is_word<T: Copy + Debug + Default + Eq + Serialize>() {}
    fn is_key<T: Hash + DeserializeOwned>() {}
    is_sync::<(AcquireAll, GuardSet, Majority)>();
    is_value::<(Membership, SharedAttempt, SharedRenewal)>();
    is_data::<(GroupInfo, GroupWaiter, Member)>();
    is_word::<(Mode, Sharing)>();
    is_key::<Mode>();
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

#[test]
fn capabilities_describe_sharing_and_warnings() {
    let mut capabilities = Capabilities::new("mine", TokenSource::Revision, Durability::Disk);
    let defaults = (
        capabilities.sharing,
        capabilities.max_ttl,
        capabilities.in_order,
    );
    assert_eq!(defaults, (Sharing::None, Ttl::MAX, false));
    capabilities.warn([Finding::warning("clock", "it drifts", "leases end early")]);
    let findings: Vec<Finding> = capabilities.findings();
    assert_eq!((findings.len(), findings[0].subject), (1, "clock"));
}
