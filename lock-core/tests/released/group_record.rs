//! The bytes that SQLite and Postgres store for a shared lock, since commit 67e6226. Released
//! processes read and write them beside later ones.

use std::{num::NonZeroU32, sync::Arc, time::Duration};

use lock_core::{
    Asker, Claim, FencingToken, HoldId, LockKey, Mode, Moment, OwnerId, Ttl,
    backend::{Group, GroupRecord},
};

/// A member with permits, and one with an exclusive hold and a read hold.
const STORED: &str = concat!(
    r#"{"founder":"000000000000000000000000000000a1","members":["#,
    r#"{"owner":"000000000000000000000000000000a1","#,
    r#""holds":[["00000000000000000000000000000001",[2,5]]],"#,
    r#""label":"shop","host":"h","pid":7,"since":1700000000000,"expires":1700000030000},"#,
    r#"{"owner":"000000000000000000000000000000b2","#,
    r#""holds":[["00000000000000000000000000000002",null],"#,
    r#"["00000000000000000000000000000003",[1,4294967295]]],"#,
    r#""label":null,"host":"h","pid":7,"since":1700000001000,"expires":1700000032000}]}"#,
);

fn at(seconds: u64) -> Moment {
    Moment::from_nanos(0) + Duration::from_secs(1_700_000_000 + seconds)
}

fn token() -> FencingToken {
    FencingToken::new(7).unwrap()
}

/// The group that [`STORED`] describes. It has every form of a hold, whether or not a store would
/// admit them together.
fn group() -> Group {
    let permits = Mode::shared(NonZeroU32::new(2).unwrap(), NonZeroU32::new(5).unwrap());
    let ttl = Ttl::from_millis(30_000).unwrap();
    let mut group = Group::new(token(), OwnerId::from_u128(0xa1), at(0));
    for (second, owner, label, mode) in [
        (0, 0xa1, Some("shop"), permits),
        (1, 0xb2, None, Mode::Exclusive),
        (2, 0xb2, None, Mode::READ),
    ] {
        let asker = Asker::new(label.map(str::to_owned), "h".to_owned(), 7);
        let claim = Claim {
            key: LockKey::new("k").unwrap(),
            owner: OwnerId::from_u128(owner),
            hold: HoldId::from_u128(u128::from(second) + 1),
            mode,
            ttl,
            queue: false,
            asker: Arc::new(asker.unwrap()),
        };
        group.enter(&claim, ttl, token(), at(second));
    }
    group
}

#[test]
fn a_group_is_written_as_released() {
    let record = GroupRecord::of(&group()).unwrap();
    assert_eq!(serde_json::to_string(&record).unwrap(), STORED);
}

#[test]
fn a_released_record_is_read() {
    let record: GroupRecord = serde_json::from_str(STORED).unwrap();
    let mut restored = Group::new(token(), OwnerId::GROUP, at(0));
    record.restore(&mut restored);
    assert_eq!(restored, group());
}
