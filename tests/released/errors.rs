//! The errors, which programs build and match.

use std::{convert::Infallible, error::Error as StdError};

use distlock::{
    Busy, Error, Fenced, FencingToken, InvalidId, InvalidKey, InvalidTtl, LockKey, LostReason,
    OwnerId, RunError, StoreError, StoreErrorKind, Ticket,
};

use crate::SECOND;

fn ticket() -> Ticket {
    Ticket {
        key: LockKey::new("orders/42").unwrap(),
        token: FencingToken::new(7).unwrap(),
        owner: OwnerId::from_u128(1),
    }
}

/// Building a variant fixes the types of its fields.
#[test]
fn errors_are_built_and_classified() {
    let (key, busy) = (|| ticket().key, Box::<Busy>::default);
    let fenced = Fenced::new(&ticket(), ticket().token);
    assert_eq!((&fenced.key, fenced.token), (&key(), fenced.newest));
    assert_eq!("".parse::<LockKey>(), Err(InvalidKey::Empty));
    let retryable = [
        Error::Busy {
            key: key(),
            busy: busy(),
        },
        Error::Timeout {
            key: key(),
            waited: SECOND,
            busy: Some(busy()),
        },
        Error::Store {
            operation: "acquire",
            key: Some(key()),
            source: StoreError::transient("no answer"),
        },
    ];
    let others = [
        Error::InvalidKey(InvalidKey::Empty),
        Error::InvalidConfig {
            what: String::from("a setting"),
        },
        Error::Lost {
            key: key(),
            reason: LostReason::Expired,
        },
        Error::Fenced(fenced.clone()),
        Error::TooManyHolds {
            key: key(),
            limit: 1000_u32,
        },
        Error::Closed,
    ];
    assert!(retryable.iter().all(Error::is_retryable) && !others.iter().any(Error::is_retryable));
    for error in retryable.iter().chain(&others) {
        let is_of_store = matches!(error, Error::Store { .. });
        assert_eq!(error.store_error().is_some(), is_of_store);
    }

    let lost = RunError::Lost {
        key: key(),
        reason: LostReason::Expired,
        finished: Some(5),
    };
    assert!(matches!(Error::from(lost), Error::Lost { .. }));
    let _: [Error; 6] = [
        InvalidKey::Empty.into(),
        InvalidKey::TooLong { len: 256 }.into(),
        InvalidKey::ControlCharacter { at: 0 }.into(),
        InvalidTtl.into(),
        fenced.into(),
        RunError::<u8>::NotAcquired(Error::Closed).into(),
    ];
    let _: fn(Infallible) -> Error = Error::from;
    let _: fn(Infallible) -> InvalidKey = InvalidKey::from;
}

#[test]
fn errors_of_a_store_have_a_kind() {
    let kinds = [
        (StoreError::transient("t"), StoreErrorKind::Transient),
        (
            StoreError::permanent(String::from("p")),
            StoreErrorKind::Permanent,
        ),
        (StoreError::closed(), StoreErrorKind::Closed),
        (
            StoreError::new(StoreErrorKind::NotSupported, "n").with_source("because"),
            StoreErrorKind::NotSupported,
        ),
    ];
    for (error, kind) in kinds {
        assert_eq!(error.kind(), kind);
        assert_eq!(error.is_transient(), kind == StoreErrorKind::Transient);
        assert_eq!(
            error.source().is_some(),
            kind == StoreErrorKind::NotSupported
        );
    }
}

#[test]
fn errors_implement_the_standard_trait() {
    fn is_error<T: StdError + Send + Sync + 'static>() {}
    is_error::<Error>();
    is_error::<RunError<u8>>();
    is_error::<StoreError>();
    is_error::<Fenced>();
    is_error::<InvalidId>();
    is_error::<InvalidKey>();
    is_error::<InvalidTtl>();
}
