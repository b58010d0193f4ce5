//! The rules that the connections of all stores follow; see "Connections" in ARCHITECTURE.md.
//!
//! Read `idle.rs` first, which detects dead connections. `attempts.rs` and `pacer.rs` open new ones.
//! `socket.rs` notices a closed connection while it is idle.

mod addresses;
mod attempts;
pub mod certificates;
mod idle;
mod pacer;
mod rotation;
mod socket;
pub mod tls;

pub use self::{
    addresses::{Addresses, LOOKUP_TIMEOUT},
    attempts::Attempts,
    idle::{IdleCheck, MAX_SILENCE, NextRequest, check_idle},
    pacer::{Pacer, listener_pause},
    socket::SocketWatch,
};
use crate::{StoreError, StoreErrorKind, host::contain};
pub use crate::{
    store::exemption::{PendingRenewals, is_renewal, reply_timeout},
    timing::SUSPECT_AFTER,
};
pub use rotation::Rotation;

/// Creates the error for a server that did not answer in time. The client prefers to report any other error.
pub fn timed_out(message: impl Into<String>) -> StoreError {
    StoreError::timeout(message)
}

/// Whether the error is one of [`timed_out`].
pub fn is_timeout(error: &StoreError) -> bool {
    error.is_timeout()
}

/// Creates the error for a reply that the store does not recognize. It is transient, because a proxy may send such a
/// reply while its server is down, or after the server has applied the request.
pub fn unknown_error(message: impl Into<String>) -> StoreError {
    StoreError::unknown(message)
}

/// Whether the request itself may have caused an error, so that another kind of request is worth a try.
pub fn may_be_refusal(error: &StoreError) -> bool {
    !error.is_transient() || error.is_unknown()
}

/// Logs that a connection is known to have reached a different server process than before.
pub fn warn_of_failover() {
    contain(|| tracing::warn!("the store failed over or restarted; renewing all locks"));
}

/// Combines the errors of all members that were tried, each with the member's name or an empty string. The result is
/// permanent only if every error is. A single error is returned as it is.
pub fn none_usable(mut failures: Vec<(String, StoreError)>) -> StoreError {
    if failures.len() == 1
        && let Some((_, error)) = failures.pop()
    {
        return error;
    }
    let kind = match failures.first() {
        Some((_, first)) if failures.iter().all(|(_, it)| !it.is_transient()) => first.kind(),
        _ => StoreErrorKind::Transient,
    };
    // Each reason appears once, after the members that it concerns.
    let mut reasons: Vec<(String, Vec<String>)> = Vec::new();
    for (member, error) in failures {
        let reason = error.to_string();
        let member = (!member.is_empty()).then_some(member);
        match reasons.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, members)) => members.extend(member),
            None => reasons.push((reason, Vec::from_iter(member))),
        }
    }
    let mut message = "no host can be used".to_owned();
    for (reason, members) in reasons {
        message += "; ";
        if !members.is_empty() {
            message += &format!("{}: ", members.join(", "));
        }
        message += &reason;
    }
    StoreError::new(kind, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn none_usable_groups_members_by_reason() {
        let failures = [
            ("a", "down"),
            ("b", "standby"),
            ("c", "down"),
            ("", "d is busy"),
        ];
        let failures = failures.map(|(host, error)| (host.into(), StoreError::permanent(error)));
        assert_eq!(
            none_usable(failures.into()).to_string(),
            "no host can be used; a, c: down; b: standby; d is busy"
        );
    }

    #[test]
    fn none_usable_is_permanent_only_if_all_errors_are() {
        use StoreErrorKind::{Permanent, Transient};
        for (kinds, expected) in [
            ([Permanent, Permanent], Permanent),
            ([Permanent, Transient], Transient),
            ([Transient, Permanent], Transient),
        ] {
            let failures = kinds.map(|kind| (String::new(), StoreError::new(kind, "no")));
            assert_eq!(none_usable(failures.into()).kind(), expected, "{kinds:?}");
        }
    }
}
