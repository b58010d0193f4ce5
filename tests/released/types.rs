//! The values that calls take and return.

use std::{
    collections::BTreeMap,
    fmt::{Debug, Display},
    hash::Hash,
    sync::Arc,
    time::{Duration, SystemTime},
};

use distlock::{
    Acquire, AcquireAll, Asker, Attempt, Busy, Capabilities, Claim, DistributedLock, Durability,
    Fairness, FenceGate, Fenced, FencingToken, Finding, Grant, GroupInfo, GroupWaiter, GuardSet,
    Handoff, HoldId, Holder, InvalidId, InvalidTtl, LockClient, LockGuard, LockInfo, LockKey,
    LockPage, LostReason, Majority, ManualClock, Member, MemoryLock, Mode, Moment, Observer,
    Outcome, Owner, OwnerId, Page, Passage, Release, Renewal, Result, Severity, Sharing,
    ShutdownReport, SystemClock, Ticket, TokenSource, Ttl, Wait, Waiter, testing::TestStore,
};
use serde::{Serialize, de::DeserializeOwned};

use crate::SECOND;

fn key() -> LockKey {
    LockKey::new("orders/42").unwrap()
}

fn token() -> FencingToken {
    FencingToken::new(7).unwrap()
}

/// Building a value fixes the types of its fields.
#[test]
fn structs_and_enums_are_built_in_full() {
    let (owner, token, ttl) = (OwnerId::from_u128(1), token(), Ttl::MAX);
    let asker = Arc::new(Asker::new(Some("shop".to_owned()), "host".to_owned(), 1).unwrap());
    let revocation = Some(Arc::<str>::from("a new version"));
    let holder = Some(Holder {
        owner,
        asker: asker.clone(),
        token,
        holds: 1_u32,
        held_for: SECOND,
        remaining: SECOND,
        revocation: revocation.clone(),
    });
    let busy = Busy {
        holder: holder.clone(),
        remaining: SECOND,
        position: Some(1),
        queued: 1,
    };
    let _ = Claim {
        key: key(),
        owner,
        hold: HoldId::from_u128(2),
        ttl,
        queue: true,
        asker: asker.clone(),
    };
    let waiters = vec![Waiter {
        owner,
        asker,
        waiting_for: SECOND,
    }];
    let locks = vec![LockInfo {
        key: key(),
        holder,
        waiters,
    }];
    let (limit, next) = (locks.len(), Some(String::from("cursor")));
    let cursor = LockPage { locks, next }.next;
    assert_ne!(Page { limit, cursor }, Page::default());
    assert_eq!((Page::default().limit, Page::default().cursor), (100, None));

    let holds = 1_u32;
    let _ = [
        Attempt::Granted(Grant { token, ttl, holds }),
        Attempt::Busy(busy.clone()),
    ];
    let _ = [
        Renewal::Renewed { ttl, revocation },
        Renewal::Gone { taken_over: true },
    ];
    let _ = [
        Release::Released { holds },
        Release::Withdrawn,
        Release::NotHeld,
    ];
    let _ = [Outcome::Done(5), Outcome::Skipped(Box::new(busy))];
    assert_eq!(
        [SECOND, Duration::ZERO].map(Wait::from),
        [Wait::AtMost(SECOND), Wait::No]
    );
}

#[tokio::test]
async fn claim_new_makes_a_request_that_does_not_queue() {
    let claim = Claim::new(key(), OwnerId::random(), Ttl::from_millis(30_000).unwrap());
    assert!(!claim.queue);
    let attempt = MemoryLock::new().try_acquire(&claim).await.unwrap();
    assert!(matches!(attempt, Attempt::Granted(_)));
}

#[test]
fn names_numbers_and_ids_convert() {
    let text = String::from("orders/42");
    let keys: [LockKey; 6] = [
        LockKey::new("orders/42").unwrap(),
        LockKey::new(&text).unwrap(),
        "orders/42".parse().unwrap(),
        LockKey::try_from("orders/42").unwrap(),
        LockKey::try_from(&text).unwrap(),
        LockKey::try_from(text.clone()).unwrap(),
    ];
    let again: Vec<LockKey> = keys.iter().map(LockKey::from).collect();
    assert_eq!(again, keys);
    assert_eq!(
        (keys[0].as_ref() as &str, String::from(keys[1].clone())),
        ("orders/42", text)
    );
    assert_eq!((key().as_str(), LockKey::MAX_LEN), ("orders/42", 255));

    const TOKEN: Option<FencingToken> = FencingToken::new(7);
    let token: FencingToken = "7".parse().unwrap();
    assert_eq!(
        (TOKEN, token.as_u64(), u64::from(token)),
        (Some(token), 7, 7)
    );

    const TTL: Result<Ttl, InvalidTtl> = Ttl::from_millis(30_000);
    let ttl = Ttl::new(Duration::from_secs(30)).unwrap();
    assert_eq!((TTL, Ttl::try_from(30_000_u64)), (Ok(ttl), Ok(ttl)));
    assert_eq!(
        (u64::from(ttl), Duration::from(ttl)),
        (ttl.as_millis(), ttl.as_duration())
    );

    let (owner, hold) = (OwnerId::random(), HoldId::random());
    assert_eq!(OwnerId::from_u128(1).as_u128(), 1);
    assert_eq!(OwnerId::from_u128(owner.as_u128()), owner);
    assert_eq!(HoldId::from_u128(hold.as_u128()), hold);
    assert_eq!(OwnerId::try_from(String::from(owner)), Ok(owner));
    assert_eq!(HoldId::try_from(String::from(hold)), Ok(hold));
    assert_eq!(
        (owner.to_string().parse(), "x".parse::<HoldId>()),
        (Ok(owner), Err(InvalidId))
    );

    let asker = Asker::this_process(Some("shop")).unwrap();
    let _: (Option<&str>, &str, u32) = (asker.label(), asker.host(), asker.pid());
}

#[test]
fn time_is_counted_in_moments() {
    const START: Moment = Moment::from_nanos(5);
    let later: Moment = START + Duration::from_nanos(2);
    assert_eq!(
        (later.since(START), later.as_nanos()),
        (Duration::from_nanos(2), 7)
    );
    assert_eq!(later - Duration::from_nanos(2), START);
    assert!(Moment::NEVER > later && Moment::default() < START);
}

#[test]
fn a_store_is_described() {
    let mut capabilities: Capabilities =
        Capabilities::new("mine", TokenSource::Revision, Durability::Disk);
    capabilities.warnings.push("one: two".to_owned());
    capabilities.fairness = Fairness::None;
    let (store, min_ttl): (&'static str, Ttl) = (capabilities.store, capabilities.min_ttl);
    assert_eq!((store, min_ttl), ("mine", Ttl::from_millis(10).unwrap()));
    let _ = [TokenSource::ServerClock, capabilities.tokens];
    let _ = [
        Durability::Volatile,
        Durability::Replicated,
        capabilities.durability,
    ];
    assert_ne!(capabilities.fairness, Fairness::Fifo);

    let now = SystemTime::now();
    let mut findings = Finding::of_capabilities(&capabilities);
    findings.extend([
        Finding::ok("s", "w"),
        Finding::note("s", "w", String::from("m")),
        Finding::warning("s", "w", "m"),
        Finding::failure("s", "w", "m"),
        Finding::clock(now, now, now),
    ]);
    let worst = findings.iter().max_by_key(|finding| finding.severity);
    let worst = worst.unwrap();
    let (subject, what, meaning): (&'static str, &String, &String) =
        (worst.subject, &worst.what, &worst.meaning);
    assert_eq!((subject, &**what, &**meaning), ("s", "w", "m"));
    assert!(Severity::Ok < Severity::Note && Severity::Note < Severity::Warning);
    assert_eq!(worst.severity, Severity::Failure);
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
    let _: Finding = Finding::failover(SECOND, "a setting");
    let _: [Option<&'static str>; 2] = [capabilities.also, capabilities.max_ttl_setting];
    assert_eq!((findings.len(), findings[0].subject), (1, "clock"));
}

#[tokio::test]
async fn a_resource_lets_the_newest_token_pass() {
    let ticket = |token| Ticket {
        key: key(),
        token: FencingToken::new(token).unwrap(),
        owner: OwnerId::from_u128(1),
    };
    let checked: Result<(), Fenced> = ticket(7).check(token(), OwnerId::from_u128(1));
    assert!(checked.is_ok());
    let gate = FenceGate::default();
    gate.remember(&ticket(7)).await;
    let refused: Result<Passage, Fenced> = gate.pass(&ticket(6)).await;
    assert!(refused.is_err());
    gate.forget(&key());
    assert!(gate.pass(&ticket(6)).await.is_ok());
}

/// cargo-semver-checks notices only the loss of an auto trait or a derived standard one.
#[test]
fn types_keep_their_traits() {
    fn is_name<T: Eq + Hash + Ord + Debug + Display + Serialize + DeserializeOwned>() {}
    fn is_stored<T: Serialize + DeserializeOwned>() {}
    fn is_shown<T: Serialize>() {}
    fn is_printed<T: Debug>() {}
    fn has_default<T: Default>() {}

    is_name::<FencingToken>();
    is_name::<HoldId>();
    is_name::<OwnerId>();
    is_name::<Ttl>();
    is_stored::<BTreeMap<LockKey, LostReason>>();
    is_stored::<(Asker, Claim, Handoff, Busy, Holder, LockInfo, LockPage)>();
    is_stored::<(Waiter, Ticket, GroupInfo, GroupWaiter, Member, Mode)>();
    is_shown::<(Capabilities, Finding, Severity, Sharing)>();
    is_shown::<(Fairness, TokenSource, Durability)>();
    is_printed::<(Owner, Passage, ShutdownReport, FenceGate, Observer)>();
    is_printed::<(ManualClock, SystemClock, MemoryLock, Majority, TestStore)>();
    is_printed::<(LockClient, LockGuard, GuardSet, Acquire, AcquireAll)>();
    has_default::<(ShutdownReport, ManualClock, SystemClock, MemoryLock)>();
    has_default::<Sharing>();
}
