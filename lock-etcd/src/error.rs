//! Maps the errors of etcd to those of lock-core, and to what the store does about them.

use std::error::Error as _;

use etcd_client::Error;
use lock_core::{
    StoreError,
    StoreErrorKind::{self, NotSupported, Permanent, Transient},
    backend::connection::{may_be_refusal, unknown_error},
};

/// Why a request failed, for the code that may repeat it.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) error: StoreError,
    pub(crate) recovery: Recovery,
}

/// What to try next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recovery {
    /// The same request at the next member. The connection is discarded, because behind a proxy only a new one
    /// leads elsewhere.
    NextMember,
    /// The same: this member belongs to another cluster.
    WrongCluster,
    /// The same request with a new token.
    Authenticate,
    /// The same request with another lease: this one has ended.
    NewLease,
    /// Several smaller requests: this one has more operations than the server accepts.
    Split,
    /// Only requests that write nothing, until an operator has freed space.
    FreeSpace,
    /// Nothing.
    GiveUp,
}

impl Failure {
    /// A stream has ended, or does not answer.
    pub(crate) fn silent() -> Self {
        Self {
            error: StoreError::transient("the stream ended or stopped responding"),
            recovery: Recovery::NextMember,
        }
    }

    /// Whether the connection or the member failed, whatever the request was.
    pub(crate) fn is_connection_error(&self) -> bool {
        !may_be_refusal(&self.error)
            && !matches!(self.recovery, Recovery::NewLease | Recovery::FreeSpace)
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self {
            error,
            recovery: Recovery::GiveUp,
        }
    }
}

impl From<Failure> for StoreError {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let text = text(&error);
        let (kind, recovery, meaning) = match &error {
            Error::GRpcStatus(status) => match meaning(i32::from(status.code()), &text) {
                Some(meaning) => meaning,
                None => {
                    return unknown_error(format!("the server refused the request: {text}")).into();
                }
            },
            Error::IoError(_)
            | Error::WatchError(_)
            | Error::LeaseKeepAliveError(_)
            | Error::EndpointError(_)
            | Error::Internal(_) => (Transient, Recovery::NextMember, "the connection broke"),
            // Only wrong settings lead here: a connection that breaks later gives a status.
            Error::TransportError(_) => {
                let what = "the certificates or the key for TLS cannot be used";
                (Permanent, Recovery::GiveUp, what)
            }
            _ => (
                Permanent,
                Recovery::GiveUp,
                "the connection is misconfigured",
            ),
        };
        Self {
            error: StoreError::new(kind, format!("{meaning}: {text}")),
            recovery,
        }
    }
}

type Meaning = (StoreErrorKind, Recovery, &'static str);

/// What the error texts of etcd (`api/v3rpc/rpctypes/error.go`), gRPC and rustls mean; the first row
/// that matches counts. They take precedence over the codes, since several errors share a code.
#[rustfmt::skip]
const TEXTS: &[(&[&str], Meaning)] = &[
    (&["database space exceeded"],
        (Transient, Recovery::FreeSpace, "the server is out of space (NOSPACE) and takes nothing new")),
    (&["no leader", "leader changed", "not leader"],
        (Transient, Recovery::NextMember, "the member knows no leader; an election may be in progress")),
    (&["not supported for learner"],
        (Transient, Recovery::NextMember, "the member has no vote yet, and serves no locks")),
    (&["request timed out", "too many requests", "stopped"],
        (Transient, Recovery::NextMember, "the member could not answer in time")),
    (&["requested lease not found"],
        (Transient, Recovery::NewLease, "the lease is gone")),
    (&["invalid auth token", "revision of auth store is old"],
        (Transient, Recovery::Authenticate, "the token of the connection has expired")),
    (&["authentication failed"],
        (Permanent, Recovery::GiveUp, "the server refused the user or the password")),
    (&["user name is empty"],
        (Permanent, Recovery::Authenticate, "the server requires a user")),
    (&["request is too large", "larger than max"],
        (Permanent, Recovery::GiveUp, "the request is larger than the server accepts")),
    (&["too many operations in txn"],
        (Permanent, Recovery::Split, "the request has more operations than the server's --max-txn-ops")),
    (&["fatal alert: Certificate", "fatal alert: BadCertificate", "fatal alert: UnsupportedCertificate",
        "fatal alert: UnknownCA"],
        (Permanent, Recovery::NextMember, "the server requires a client certificate that it trusts")),
    (&["corrupt cluster"],
        (Permanent, Recovery::NextMember, "the member's data is damaged; replace the member")),
    (&["certificate"],
        (Permanent, Recovery::NextMember, "the server's certificate is not trusted")),
];

/// gRPC's codes as numbers, so that this crate does not depend on tonic.
#[rustfmt::skip]
const CODES: &[(&[i32], Meaning)] = &[
    (&[14], (Transient, Recovery::NextMember, "the server cannot be reached")),
    // Cancelled, unknown, internal.
    (&[1, 2, 13], (Transient, Recovery::NextMember, "the connection broke")),
    // Deadline exceeded, resource exhausted.
    (&[4, 8], (Transient, Recovery::NextMember, "the member could not answer in time")),
    (&[16], (Permanent, Recovery::Authenticate, "the server refused the user")),
    (&[7], (Permanent, Recovery::GiveUp, "the user lacks a permission on the keys of the prefix")),
    (&[12], (NotSupported, Recovery::GiveUp, "the server does not support the request")),
    (&[5], (Permanent, Recovery::GiveUp, "the server did not find it")),
    // Invalid argument, out of range.
    (&[3, 11], (Permanent, Recovery::GiveUp, "the server refused the request")),
];

/// What a gRPC status means.
fn meaning(code: i32, message: &str) -> Option<Meaning> {
    let matches = |texts: &&[&str]| texts.iter().any(|text| message.contains(text));
    let by_text = TEXTS.iter().find(|(texts, _)| matches(texts));
    let by_code = || CODES.iter().find(|(codes, _)| codes.contains(&code));
    let meaning = by_text.map(|(_, meaning)| meaning);
    let meaning = meaning.or_else(|| by_code().map(|(_, meaning)| meaning));
    meaning.copied()
}

/// The text of an error and its sources in one line.
fn text(error: &Error) -> String {
    // A transport error has its reason only in its sources.
    let (mut text, mut source) = match error {
        Error::GRpcStatus(status) => (status.message().to_owned(), status.source()),
        Error::TransportError(cause) => (cause.to_string(), cause.source()),
        other => (other.to_string(), None),
    };
    while let Some(cause) = source {
        let why_text = cause.to_string();
        if !text.contains(&why_text) {
            text = format!("{text}: {why_text}");
        }
        source = cause.source();
    }
    text
}

/// A key of a lock has a value that distlock cannot have written.
pub(crate) fn foreign_value(key: &[u8]) -> StoreError {
    StoreError::permanent(format!(
        "the key {} was not written by distlock, and is left alone",
        String::from_utf8_lossy(key)
    ))
}

/// The reply does not fit the request.
pub(crate) fn unexpected_reply() -> StoreError {
    StoreError::permanent("the server's answer does not fit the request")
}

/// Other clients kept changing the lock first.
pub(crate) fn contended() -> StoreError {
    StoreError::transient("others changed the lock during every attempt to change it")
}

#[cfg(test)]
mod tests {
    use super::{
        Recovery::{Authenticate, FreeSpace, GiveUp, NewLease, NextMember, Split},
        *,
    };

    #[test]
    fn every_text_has_its_kind_and_its_recovery() {
        let cases = [
            (Transient, FreeSpace, "mvcc: database space exceeded"),
            (Transient, NextMember, "no leader"),
            (Transient, NextMember, "leader changed"),
            (Transient, NextMember, "not leader"),
            (Transient, NextMember, "rpc not supported for learner"),
            (Transient, NextMember, "request timed out"),
            (Transient, NextMember, "too many requests"),
            (Transient, NextMember, "server stopped"),
            (Transient, NewLease, "requested lease not found"),
            (Transient, Authenticate, "invalid auth token"),
            (Transient, Authenticate, "revision of auth store is old"),
            (Permanent, GiveUp, "authentication failed, invalid user ID"),
            (Permanent, Authenticate, "user name is empty"),
            (Permanent, Split, "too many operations in txn request"),
            (Permanent, GiveUp, "request is too large"),
            (Permanent, GiveUp, "message larger than max (5 vs. 4)"),
            (Permanent, NextMember, "invalid peer certificate"),
            (
                Permanent,
                NextMember,
                "received fatal alert: CertificateRequired",
            ),
            (Permanent, NextMember, "corrupt cluster"),
        ];
        // An unknown code.
        const OTHER: i32 = 99;
        assert_eq!(meaning(OTHER, ""), None);
        for (kind, recovery, text) in cases {
            let found = meaning(OTHER, &format!("etcdserver: {text}")).unwrap();
            assert_eq!((found.0, found.1), (kind, recovery), "{text}");
        }
    }

    #[test]
    fn every_code_has_its_kind_and_its_recovery() {
        let cases = [
            (14, Transient, NextMember),
            (1, Transient, NextMember),
            (2, Transient, NextMember),
            (13, Transient, NextMember),
            (4, Transient, NextMember),
            (8, Transient, NextMember),
            (16, Permanent, Authenticate),
            (7, Permanent, GiveUp),
            (12, NotSupported, GiveUp),
            (5, Permanent, GiveUp),
            (3, Permanent, GiveUp),
        ];
        for (code, kind, recovery) in cases {
            let found = meaning(code, "something else").unwrap();
            assert_eq!((found.0, found.1), (kind, recovery), "{code}");
        }
        let words = cases.map(|(code, ..)| meaning(code, "").unwrap().2);
        let different = std::collections::BTreeSet::from(words);
        assert_eq!(
            different.len(),
            8,
            "three mean a broken connection, and two a late answer"
        );
    }

    #[test]
    fn errors_without_a_status_have_their_kind_too() {
        let broken = Failure::from(Error::IoError(std::io::Error::other("reset")));
        assert!(broken.error.is_transient() && broken.recovery == NextMember);
        let wrong = Failure::from(Error::InvalidArgs("no host".to_owned()));
        assert!(!wrong.error.is_transient() && wrong.recovery == GiveUp);
    }
}
