//! The `Display` and `Debug` output of errors, findings and values.

use std::{collections::BTreeSet, error::Error as _, io, process::Command, sync::Arc};

use lock_core::{
    Asker, Error, FencingToken, Finding, LockClient, LockKey, LostReason, MemoryLock, OwnerId,
    StoreError, Ttl,
};

#[test]
fn error_display_has_key_and_reason() {
    use LostReason::*;
    let key = LockKey::new("k").unwrap();
    let reasons = [
        Expired,
        TakenOver,
        ForceReleased,
        Unreachable,
        MaxHold,
        Closed,
    ];
    let texts: BTreeSet<_> = reasons
        .map(|reason| {
            let key = key.clone();
            Error::Lost { key, reason }.to_string()
        })
        .into();
    assert_eq!(texts.len(), reasons.len());
    assert!(texts.contains("lock k is lost: its lease expired"));

    let error = StoreError::transient("no answer").with_source(io::Error::other("reset by peer"));
    assert_eq!(error.source().unwrap().to_string(), "reset by peer");
    let debug = format!("{error:?}");
    for part in ["Transient", "no answer", "reset by peer"] {
        assert!(debug.contains(part), "{debug}");
    }
    let failed = Error::Store {
        operation: "renew",
        key: Some(key),
        source: error,
    };
    assert_eq!(failed.to_string(), "cannot renew lock k: no answer");
}

#[test]
fn error_chain_has_each_cause_once() {
    let chain = |message: &str, driver: &str| {
        let driver = StoreError::transient(driver).with_source(io::Error::other("refused"));
        let error = Error::Store {
            operation: "connect",
            key: None,
            source: StoreError::transient(message).with_source(driver),
        };
        let layers =
            std::iter::successors(Some(&error as &dyn std::error::Error), |it| (*it).source());
        Vec::from_iter(layers.map(ToString::to_string)).join(" / ")
    };
    assert_eq!(
        chain("no server: refused", "I/O: refused"),
        "cannot connect: no server: refused"
    );
    assert_eq!(
        chain("no server: I/O", "I/O"),
        "cannot connect: no server: I/O / refused"
    );
    assert_eq!(
        chain("no server", "I/O"),
        "cannot connect: no server / I/O / refused"
    );
}

#[test]
fn finding_display_includes_consequence() {
    let weak = Finding::warning("clock", "it is late", "leases are long");
    assert_eq!(weak.to_string(), "it is late: leases are long");
    assert_eq!(
        Finding::ok("clock", "it is right").to_string(),
        "it is right"
    );
}

#[test]
fn token_key_ttl_and_owner_format_as_plain_values() {
    let token = FencingToken::new(42).unwrap();
    assert_eq!(format!("{token} {token:?}"), "42 42");
    let key = LockKey::new("a \"b\"").unwrap();
    assert_eq!(format!("{key} {key:?}"), r#"a "b" "a \"b\"""#);
    assert_eq!(Ttl::from_millis(1500).unwrap().to_string(), "1.5s");
    let owner = OwnerId::random();
    assert_eq!(format!("{owner:?}"), owner.to_string());
}

/// An operator can find the process that holds a lock.
#[test]
fn asker_this_process_has_host_and_pid() {
    let asker = Asker::this_process(Some("shop")).unwrap();
    assert_eq!(asker.pid(), std::process::id());
    let text = asker.to_string();
    assert_eq!(
        text,
        format!("shop ({}, pid {})", asker.host(), asker.pid())
    );
    if cfg!(unix) {
        let name = Command::new("uname").arg("-n").output().unwrap().stdout;
        assert_eq!(asker.host(), String::from_utf8(name).unwrap().trim());
    }
}

#[tokio::test]
async fn guard_debug_has_key_and_token() {
    let client = LockClient::new(Arc::new(MemoryLock::new()));
    let guard = client.acquire("orders/42").await.unwrap();
    let debug = format!("{guard:?}");
    assert!(debug.contains("orders/42"), "{debug}");
    assert!(debug.contains(&guard.token().to_string()), "{debug}");
}
