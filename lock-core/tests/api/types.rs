//! Properties of the serialized types: valid values round-trip, and deserialization rejects invalid ones.
use std::{sync::Arc, time::Duration};

use lock_core::{
    Asker, Claim, FencingToken, HoldId, Holder, LockInfo, LockKey, Mode, OwnerId, Ttl, Waiter,
};
use proptest::prelude::*;
use serde_json::{Value, json};

/// An independent implementation of the rule for names.
fn is_valid_name(name: &str) -> bool {
    (1..=255).contains(&name.len())
        && !name
            .chars()
            .any(|c| c < ' ' || ('\u{7f}'..='\u{9f}').contains(&c))
}

/// Arbitrary strings, many of them near the length limit.
fn text() -> impl Strategy<Value = String> {
    prop_oneof![
        ".{0,40}",
        proptest::collection::vec(any::<char>(), 0..70).prop_map(String::from_iter),
        (250..260_usize, prop_oneof!["x", "\u{e9}", "\u{1f512}"])
            .prop_map(|(len, unit)| unit.repeat(len / unit.len())),
    ]
}

fn name() -> impl Strategy<Value = String> {
    text().prop_filter("a valid name", |name| is_valid_name(name))
}

fn claim() -> impl Strategy<Value = Claim> {
    let asker = (proptest::option::of(name()), name(), any::<u32>())
        .prop_map(|(label, host, pid)| Arc::new(Asker::new(label, host, pid).unwrap()));
    let ttl = 1..=Ttl::MAX.as_millis();
    (
        name(),
        any::<u128>(),
        any::<u128>(),
        ttl,
        any::<bool>(),
        any::<Option<(std::num::NonZeroU32, std::num::NonZeroU32)>>(),
        asker,
    )
        .prop_map(|(key, owner, hold, ttl, queue, shared, asker)| Claim {
            key: LockKey::new(key).unwrap(),
            owner: OwnerId::from_u128(owner),
            hold: HoldId::from_u128(hold),
            mode: shared.map_or(Mode::Exclusive, |(permits, limit)| {
                Mode::shared(permits, limit)
            }),
            ttl: Ttl::from_millis(ttl).unwrap(),
            queue,
            asker,
        })
}

proptest! {
    #[test]
    fn lock_key_conversions_validate_and_preserve_string(text in text()) {
        let valid = is_valid_name(&text);
        let read: Result<LockKey, _> = serde_json::from_value(json!(text));
        prop_assert_eq!(read.is_ok(), valid);
        prop_assert_eq!(text.parse::<LockKey>().is_ok(), valid);
        prop_assert_eq!(LockKey::try_from(text.clone()).is_ok(), valid);
        if let Ok(key) = read {
            prop_assert_eq!(key.as_str(), text.as_str());
            prop_assert_eq!(key.as_ref() as &str, text.as_str());
            prop_assert_eq!(key.to_string(), text.as_str());
            prop_assert_eq!(serde_json::to_value(&key).unwrap(), json!(text));
        }
    }

    #[test]
    fn asker_deserialization_validates_label_and_host(label in proptest::option::of(text()), host in text(), pid: u32) {
        let valid = label.as_deref().is_none_or(is_valid_name) && is_valid_name(&host);
        let form = json!({ "label": label, "host": host, "pid": pid });
        let read: Result<Asker, _> = serde_json::from_value(form.clone());
        prop_assert_eq!(read.is_ok(), valid);
        if let Ok(asker) = read {
            prop_assert_eq!(serde_json::to_value(&asker).unwrap(), form);
            prop_assert_eq!((asker.host(), asker.pid()), (&*host, pid));
            prop_assert_eq!(asker, Asker::new(label, host, pid).unwrap());
        }
    }

    #[test]
    fn ttl_rejects_millis_out_of_range(millis in prop_oneof![any::<u64>(), 0..100_u64, Ttl::MAX.as_millis() - 5..Ttl::MAX.as_millis() + 5]) {
        let valid = (1..=366 * 24 * 3600 * 1000).contains(&millis);
        let read: Result<Ttl, _> = serde_json::from_value(json!(millis));
        prop_assert_eq!(read.is_ok(), valid);
        prop_assert_eq!(Ttl::from_millis(millis).is_ok(), valid);
        prop_assert_eq!(Ttl::new(Duration::from_millis(millis)).is_ok(), valid);
        if let Ok(ttl) = read {
            prop_assert_eq!(ttl.as_millis(), millis);
            prop_assert_eq!(ttl.as_duration(), Duration::from_millis(millis));
            prop_assert_eq!(Duration::from(ttl), Duration::from_millis(millis));
            prop_assert_eq!(serde_json::to_value(ttl).unwrap(), json!(millis));
        }
    }

    #[test]
    fn ttl_rounds_up_to_whole_millis(seconds in prop_oneof![any::<u64>(), 0..40_000_000_u64], nanos in 0..1_000_000_000_u32) {
        let asked = Duration::new(seconds, nanos);
        match Ttl::new(asked) {
            Ok(ttl) => {
                prop_assert!(ttl.as_duration() >= asked);
                prop_assert!(ttl.as_duration() - asked < Duration::from_millis(1));
            }
            Err(_) => prop_assert!(asked.is_zero() || asked > Ttl::MAX.as_duration() - Duration::from_millis(1)),
        }
    }

    #[test]
    fn ttl_deserialization_rejects_negatives_and_non_integers(negative in i64::MIN..0, fraction in 0.001..0.999_f64) {
        for form in [json!(negative), json!(fraction), json!(negative.to_string()), Value::Null] {
            prop_assert!(serde_json::from_value::<Ttl>(form).is_err());
        }
    }

    #[test]
    fn claim_round_trips(claim in claim()) {
        let form = serde_json::to_string(&claim).unwrap();
        prop_assert_eq!(&serde_json::from_str::<Claim>(&form).unwrap(), &claim);
        let value: Value = serde_json::from_str(&form).unwrap();
        prop_assert_eq!(serde_json::from_value::<Claim>(value).unwrap(), claim);
    }

    #[test]
    fn lock_info_round_trips(claim in claim(), token in 1..u64::MAX, times: [u32; 3]) {
        let [held_for, remaining, waiting_for] = times.map(|ms| Duration::from_millis(ms.into()));
        let (owner, asker) = (claim.owner, claim.asker);
        let holder = Holder {
            owner,
            asker: asker.clone(),
            token: FencingToken::new(token).unwrap(),
            holds: 1,
            held_for,
            remaining,
            revocation: asker.label().map(Into::into),
        };
        let info = LockInfo {
            key: claim.key,
            holder: Some(holder),
            waiters: vec![Waiter { owner, asker, waiting_for }],
        };
        let form = serde_json::to_value(&info).unwrap();
        prop_assert_eq!(&form["holder"]["remaining_ms"], &json!(times[1]));
        prop_assert_eq!(serde_json::from_value::<LockInfo>(form).unwrap(), info);
    }

    #[test]
    fn claim_deserialization_rejects_invalid_field(claim in claim(), bad in text(), part in 0..7_usize) {
        let mut form = serde_json::to_value(&claim).unwrap();
        prop_assume!(!is_valid_name(&bad));
        match part {
            0 => form["key"] = json!(bad),
            1 => form["owner"] = json!("0123"),
            2 => form["hold"] = json!(format!("{}g", &claim.hold.to_string()[1..])),
            3 => form["ttl"] = json!(0),
            4 => form["ttl"] = json!(Ttl::MAX.as_millis() + 1),
            5 => form["asker"]["host"] = json!(bad),
            _ => form["asker"]["label"] = json!(bad),
        }
        prop_assert!(serde_json::from_value::<Claim>(form).is_err());
    }

    #[test]
    fn owner_id_and_hold_id_round_trip_as_hex(number: u128) {
        let (owner, hold) = (OwnerId::from_u128(number), HoldId::from_u128(number));
        prop_assert_eq!(owner.to_string(), format!("{number:032x}"));
        prop_assert_eq!(owner.to_string().parse::<OwnerId>().unwrap().as_u128(), number);
        prop_assert_eq!(hold.to_string().parse::<HoldId>().unwrap(), hold);
    }

    #[test]
    fn fencing_token_converts_and_orders_like_nonzero_u64(a: u64, b: u64) {
        for number in [a, b] {
            let token = FencingToken::new(number);
            prop_assert_eq!(token.is_none(), number == 0);
            let read: Option<FencingToken> = serde_json::from_str(&number.to_string()).ok();
            prop_assert_eq!(read, token);
            prop_assert_eq!(number.to_string().parse().ok(), token);
            prop_assert_eq!(token.map_or(0, FencingToken::as_u64), number);
            prop_assert_eq!(token.map_or(0, u64::from), number);
        }
        if let (Some(x), Some(y)) = (FencingToken::new(a), FencingToken::new(b)) {
            prop_assert_eq!(x.cmp(&y), a.cmp(&b));
        }
    }
}
