//! Properties of the serialized forms of groups and handoffs.

use std::{num::NonZeroU32, sync::Arc};

use lock_core::{
    Asker, Claim, FencingToken, Handoff, HoldId, LockKey, Mode, Moment, OwnerId, Ttl,
    backend::{Group, GroupMember, GroupRecord},
};
use proptest::{collection::vec, option, prelude::*, sample::Index, test_runner::RngSeed};
use serde_json::{Value, json};

fn mode() -> impl Strategy<Value = Mode> {
    let shared =
        any::<(NonZeroU32, NonZeroU32)>().prop_map(|(a, b)| Mode::shared(a.min(b), a.max(b)));
    prop_oneof![Just(Mode::Exclusive), Just(Mode::READ), shared]
}

fn asker() -> impl Strategy<Value = Arc<Asker>> {
    (option::of("\\PC{1,20}"), "\\PC{1,20}", any::<u32>())
        .prop_map(|(label, host, pid)| Arc::new(Asker::new(label, host, pid).unwrap()))
}

/// Stores keep whole milliseconds.
fn moment() -> impl Strategy<Value = Moment> {
    (0..1_u64 << 42).prop_map(|millis| Moment::from_nanos(millis * 1_000_000))
}

fn reason() -> impl Strategy<Value = Option<Arc<str>>> {
    option::of("[ab]".prop_map(Arc::from))
}

prop_compose! {
    fn member()(
        owner in any::<u128>(),
        holds in vec((any::<u128>().prop_map(HoldId::from_u128), mode()), 1..3),
        asker in asker(),
        (since, expires, write_lease) in (moment(), moment(), option::of(moment())),
        revocation in reason(),
    ) -> GroupMember {
        let write_leases = write_lease.map(|end| (holds[0].0, end)).into_iter().collect();
        let owner = OwnerId::from_u128(owner);
        GroupMember { owner, holds, asker, since, expires, write_leases, revocation }
    }
}

prop_compose! {
    fn claim()(
        key in "\\PC{1,20}",
        (owner, hold, queue) in any::<(u128, u128, bool)>(),
        ttl in 1..=Ttl::MAX.as_millis(),
        asker in asker(),
    ) -> Claim {
        Claim {
            key: LockKey::new(key).unwrap(),
            owner: OwnerId::from_u128(owner),
            hold: HoldId::from_u128(hold),
            mode: Mode::Exclusive, ttl: Ttl::from_millis(ttl).unwrap(),
            queue,
            asker,
        }
    }
}

/// A JSON value that is likely to be invalid for a field.
fn junk() -> impl Strategy<Value = Value> {
    let extremes = vec![
        json!(null),
        json!(0),
        json!(-1),
        json!(i64::MAX),
        json!(i64::MIN),
        json!(u64::MAX),
        json!([]),
        json!({}),
    ];
    prop_oneof![
        prop::sample::select(extremes),
        ".{0,40}".prop_map(Value::from)
    ]
}

/// Replaces the value that `path` leads to.
fn corrupt(value: &mut Value, path: &[Index], junk: Value) {
    let mut children: Vec<_> = match value {
        Value::Array(items) => items.iter_mut().collect(),
        Value::Object(fields) => fields.values_mut().collect(),
        _ => Vec::new(),
    };
    match path {
        [step, rest @ ..] if !children.is_empty() => {
            corrupt(children.swap_remove(step.index(children.len())), rest, junk)
        }
        _ => *value = junk,
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn group_record_round_trips_and_corruption_does_not_panic(
        members in vec(member(), 1..4),
        (since, revocation) in (moment(), reason()),
        (path, junk) in (vec(any::<Index>(), 1..7), junk()),
    ) {
        let mut row = Group::new(FencingToken::new(7).unwrap(), OwnerId::GROUP, since);
        row.revocation = revocation;
        let group = Group { founder: members[0].owner, members: members.into(), ..row.clone() };
        let Some(record) = GroupRecord::of(&group) else {
            let mut holds = group.members.iter().flat_map(|member| &member.holds);
            prop_assert!(holds.all(|(_, mode)| mode.is_exclusive()));
            return Ok(());
        };
        let read = |stored: &Value| {
            let mut group = row.clone();
            serde_json::from_str::<GroupRecord>(&stored.to_string()).ok()?.restore(&mut group);
            Some(group)
        };
        let mut stored = json!(record);
        prop_assert_eq!(read(&stored), Some(group));

        corrupt(&mut stored, &path, junk);
        if let Some(group) = read(&stored) {
            drop((group.expires(), GroupRecord::of(&group)));
        }
    }

    #[test]
    fn handoff_round_trips_and_corruption_does_not_panic(
        (claim, token) in (claim(), 1_u64..),
        (mode, downgrade_to) in (mode(), option::of(mode())),
        (path, junk) in (vec(any::<Index>(), 1..4), junk()),
    ) {
        let token = FencingToken::new(token).unwrap();
        let mut sent = json!({ "claim": claim, "token": token });
        if !mode.is_exclusive() {
            sent["mode"] = json!(mode);
        }
        if let Some(mode) = downgrade_to {
            sent["downgrade_to"] = json!(mode);
        }
        let read = |sent: &Value| serde_json::from_str::<Handoff>(&sent.to_string());
        let handoff = read(&sent).unwrap();
        prop_assert_eq!((handoff.key(), handoff.token()), (&claim.key, token));
        prop_assert_eq!(&json!(handoff), &sent);

        // Any handoff that deserializes must also round-trip.
        corrupt(&mut sent, &path, junk);
        if let Ok(handoff) = read(&sent) {
            prop_assert_eq!(read(&json!(handoff)).unwrap(), handoff);
        }
    }
}
