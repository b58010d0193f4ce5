//! The paths of items that the root of the crate and a module both export.

use std::any::TypeId;

#[test]
fn modules_export_the_same_types_as_the_root() {
    macro_rules! assert_exports {
        ($($module:ident: $($name:ident),+;)+) => {$($(
            assert_eq!(TypeId::of::<distlock::$module::$name>(), TypeId::of::<distlock::$name>());
        )+)+};
    }
    assert_exports! {
        clocks: ManualClock, Moment, SystemClock;
        config_types: LockConfigLoader, SettingInForce, StoreSettings, StoreUrl, TlsConfig;
        error_types: Busy, InvalidId, InvalidKey, InvalidTtl, LostReason, StoreError, StoreErrorKind;
        fencing: Fenced, FencingToken, Ticket;
        inspection: Asker, Finding, GroupInfo, GroupWaiter, Holder, LockInfo, LockPage, Member, Page, Severity, Waiter;
        store: Attempt, Capabilities, Claim, Durability, Fairness, Majority, MemoryLock, Sharing, TokenSource, Ttl;
        switching: Both, SwitchError, TokenOffset;
    }
    #[expect(unused_imports, reason = "the paths must exist")]
    use {
        distlock::{
            DistributedLock, Grant, HoldId, Release, Renewal, admitted,
            clocks::Clock,
            error_types::RunError,
            fencing::{FenceGate, Passage},
        },
        lock_core::{StoreUrl, TlsConfig},
    };
}
