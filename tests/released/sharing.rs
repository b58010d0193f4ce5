//! The JSON of shared locks.

use std::{num::NonZeroU32, sync::Arc};

use distlock::{Asker, GroupInfo, GroupWaiter, Member, Mode, OwnerId, Sharing, Waiter};
use serde_json::json;

use crate::SECOND;

fn number(value: u32) -> NonZeroU32 {
    NonZeroU32::new(value).unwrap()
}

#[test]
fn sharing_keeps_its_json() {
    let sharings = [Sharing::None, Sharing::Readers, Sharing::Full];
    assert_eq!(json!(sharings), json!(["none", "readers", "full"]));
}

#[test]
fn a_group_keeps_its_json() {
    let owner = OwnerId::from_u128(1);
    let asker = Arc::new(Asker::new(Some("shop".to_owned()), "host".to_owned(), 7).unwrap());
    let mode = Mode::shared(number(2), number(5));
    let member = Member::new(owner, asker.clone(), mode, SECOND, 2 * SECOND);
    let waiter = Waiter {
        owner,
        asker,
        waiting_for: 3 * SECOND,
    };
    let waiter = GroupWaiter::new(waiter, Mode::Exclusive);
    let group = GroupInfo::new(vec![member], vec![waiter], Some(number(4)));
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
