//! Maps Redis errors to `StoreError`, and classifies them for retries.

use lock_core::{StoreError, StoreErrorKind, backend::connection::unknown_error};
use redis::{ErrorKind, RedisError};

/// A command's error, with the details that the retry logic needs.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) error: StoreError,
    /// Whether the connection has to be replaced.
    pub(crate) broken: bool,
    /// The server's reason, if the store can do something about it.
    pub(crate) refusal: Option<Refusal>,
}

/// An error reply that the store handles specially.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The server does not know the script.
    NoScript,
    /// The keys are in different slots of a cluster.
    CrossSlot,
    /// The server is a replica now, and has kept its connections.
    Demoted,
    /// Another node of the cluster has the key.
    Moved,
    /// The slot of the key is being moved, and the next node may have the key already (ASK).
    Ask,
    /// The slot is being migrated, and the keys are not all on one node (TRYAGAIN).
    Split,
    /// The server has no such command, or the user may not use it.
    NoCommand,
    /// The user or the password is wrong or missing.
    NoAccess,
    /// The server accepts no more clients, or none from this machine.
    Rejected,
}

impl Failure {
    /// Creates a failure that requires a new connection.
    pub(crate) fn broken(error: StoreError) -> Self {
        Self {
            error,
            broken: true,
            refusal: None,
        }
    }

    pub(crate) fn is(&self, refusal: Refusal) -> bool {
        self.refusal == Some(refusal)
    }
}

impl From<StoreError> for Failure {
    /// Creates a failure that leaves the connection usable.
    fn from(error: StoreError) -> Self {
        Self {
            error,
            broken: false,
            refusal: None,
        }
    }
}

impl From<Failure> for StoreError {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

impl From<RedisError> for Failure {
    fn from(error: RedisError) -> Self {
        let code = code(&error);
        Self {
            broken: match error.kind() {
                ErrorKind::Io | ErrorKind::Parse => true,
                // Another server has taken over, or will; a new connection finds it.
                _ => matches!(
                    code,
                    "READONLY" | "MASTERDOWN" | "LOADING" | "CLUSTERDOWN" | "NOAUTH"
                ),
            },
            refusal: match (error.kind(), code) {
                (ErrorKind::AuthenticationFailed, _) | (_, "NOAUTH" | "WRONGPASS") => {
                    Some(Refusal::NoAccess)
                }
                (_, "NOSCRIPT") => Some(Refusal::NoScript),
                (_, "CROSSSLOT") => Some(Refusal::CrossSlot),
                (_, "READONLY") => Some(Refusal::Demoted),
                (_, "MOVED") => Some(Refusal::Moved),
                (_, "ASK") => Some(Refusal::Ask),
                (_, "TRYAGAIN") => Some(Refusal::Split),
                (_, "UNKNOWN" | "NOPERM") => Some(Refusal::NoCommand),
                (_, "MAXCLIENTS" | "DENIED") => Some(Refusal::Rejected),
                _ => None,
            },
            error: store_error(&error),
        }
    }
}

/// Converts a driver error, and adds an explanation. The message contains no secrets.
pub(crate) fn store_error(error: &RedisError) -> StoreError {
    let (kind, meaning) = match error.kind() {
        ErrorKind::Io => return StoreError::transient(format!("the connection broke: {error}")),
        ErrorKind::Parse | ErrorKind::UnexpectedReturnType => (
            StoreErrorKind::Transient,
            "the server sent an invalid Redis reply",
        ),
        ErrorKind::AuthenticationFailed => (
            StoreErrorKind::Permanent,
            "the server refused the password, or has none",
        ),
        ErrorKind::RESP3NotSupported => (
            StoreErrorKind::NotSupported,
            "the server does not support RESP3 (HELLO 3)",
        ),
        ErrorKind::InvalidClientConfig => {
            (StoreErrorKind::Permanent, "invalid connection settings")
        }
        _ => return explain(code(error), &server_message(error)),
    };
    StoreError::new(kind, format!("{meaning}: {}", server_message(error)))
}

/// Builds the error for a reply with this code and message.
fn explain(code: &str, message: &str) -> StoreError {
    match meaning(code) {
        Some((kind, meaning)) => StoreError::new(kind, format!("{meaning}: {message}")),
        None => unknown_error(format!("the server refused the command: {message}")),
    }
}

/// Returns the error kind and explanation for an error code.
fn meaning(code: &str) -> Option<(StoreErrorKind, &'static str)> {
    use StoreErrorKind::{NotSupported, Permanent, Transient};
    Some(match code {
        "LOADING" => (Transient, "the server is still loading its data"),
        "READONLY" => (
            Transient,
            "the server is a read-only replica; a failover may be in progress",
        ),
        "MASTERDOWN" => (Transient, "the replica has lost its master"),
        "BUSY" | "UNKILLABLE" => (Transient, "the server is busy running a script"),
        "CLUSTERDOWN" => (Transient, "the cluster is down"),
        "TRYAGAIN" | "ASK" => (Transient, "the cluster is moving the key"),
        "PARTLY" => (
            Transient,
            "the cluster has moved a key while it was being changed; the change may be incomplete",
        ),
        "MOVED" => (
            NotSupported,
            "this lock belongs to another node of the cluster; use the URL redis-cluster://HOST, \
             which follows redirects",
        ),
        "NOCLUSTER" => (
            NotSupported,
            "the server is not part of a cluster; use the URL redis://HOST",
        ),
        "CROSSSLOT" => (Permanent, "the keys are in different slots of a cluster"),
        "OOM" => (Transient, "the server is out of memory"),
        "MISCONF" => (
            Transient,
            "the server cannot write to its disk and refuses changes",
        ),
        "NOREPLICAS" => (Transient, "the server has too few replicas"),
        "MAXCLIENTS" => (Transient, "the server has too many clients"),
        "DENIED" => (
            Permanent,
            "the server accepts only clients on its own machine (protected mode)",
        ),
        "NOEFFECTS" => (
            NotSupported,
            "the server cannot run the scripts while lua-replicate-commands is no",
        ),
        "NOSCRIPT" => (Transient, "the script is not in the server's cache"),
        "NOAUTH" => (
            Permanent,
            "the server requires a password; in a URL, write `:PASSWORD@` or `USER:PASSWORD@` before the host",
        ),
        "WRONGPASS" => (Permanent, "the server refused the user or the password"),
        "NOPERM" => (
            Permanent,
            "the user lacks a permission on the server (docs/stores/redis.md has the ACL rule, and `distlock doctor` \
             names missing commands)",
        ),
        "WRONGTYPE" => (
            Permanent,
            "a key of the lock has another type, and is left alone",
        ),
        "DISTLOCK" => (
            Permanent,
            "a key of the lock was not written by distlock, and is left alone",
        ),
        "UNKNOWN" => (NotSupported, "the server lacks a command"),
        "NOPROTO" => (NotSupported, "the server does not support RESP3 (HELLO 3)"),
        "NODB" => (Permanent, "the server does not have this database"),
        "LUA" => (Permanent, "a script failed"),
        _ => return None,
    })
}

fn code(error: &RedisError) -> &str {
    let text = error.detail().unwrap_or_default();
    specific_code(error.code().unwrap_or_default(), text)
}

/// Message fragments that identify a generic `ERR` reply, each with the code that this module assigns.
const ERR_MESSAGES: [(&str, &str); 16] = [
    ("WAIT cannot be used with replica", "READONLY"),
    // While its slot is being moved, a key that the script has just deleted counts as moved.
    ("access a non local key", "PARTLY"),
    ("unknown command", "UNKNOWN"),
    ("unsupported command", "UNKNOWN"),
    ("Unknown Redis command", "UNKNOWN"),
    ("max number of clients", "MAXCLIENTS"),
    ("cluster support disabled", "NOCLUSTER"),
    ("non deterministic commands", "NOEFFECTS"),
    ("ACL failure in script", "NOPERM"),
    ("can't run this command or subcommand", "NOPERM"),
    ("can't access at least one of the keys", "NOPERM"),
    ("CROSSSLOT", "CROSSSLOT"),
    ("DB index is out of range", "NODB"),
    ("SELECT is not allowed", "NODB"),
    // Lua's own errors.
    (": attempt to ", "LUA"),
    (": bad argument ", "LUA"),
];

/// Returns the most specific code of an error reply. Older servers report a failed command in a script as `ERR`, with
/// the real code in the message.
fn specific_code<'a>(code: &'a str, text: &str) -> &'a str {
    // The server was demoted during a WAIT for replicas.
    if code == "UNBLOCKED" {
        return "READONLY";
    }
    if code != "ERR" {
        return code;
    }
    if let Some((_, code)) = ERR_MESSAGES
        .iter()
        .find(|(message, _)| text.contains(message))
    {
        return code;
    }
    const WRAPPED: [&str; 8] = [
        "WRONGTYPE",
        "READONLY",
        "OOM",
        "MISCONF",
        "NOREPLICAS",
        "NOPERM",
        "DISTLOCK",
        "LOADING",
    ];
    if text.contains("@user_script") || text.contains("Error running script") {
        let found = WRAPPED.into_iter().find(|code| text.contains(code));
        return found.unwrap_or(code);
    }
    code
}

/// Returns the error message as the server sent it.
fn server_message(error: &RedisError) -> String {
    match (error.code(), error.detail()) {
        (Some(code), Some(detail)) => format!("{code} {detail}"),
        (Some(code), None) => code.to_owned(),
        // Without the error kind, which redis-rs appends.
        _ => {
            let kind = format!(" - {:?}", error.kind());
            error.to_string().replacen(&kind, "", 1)
        }
    }
}

/// Converts an error embedded in a reply, such as that for one lock of a batch.
pub(crate) fn reply_error(text: &str) -> StoreError {
    let text = text.trim_start_matches('-');
    let code = text.split(' ').next().unwrap_or_default();
    explain(specific_code(code, text), text)
}

/// The error for a lock key whose value distlock did not write.
pub(crate) fn foreign_value() -> StoreError {
    reply_error("DISTLOCK the key holds a value that is not a lock")
}

pub(crate) fn unexpected_reply(reply: &redis::Value) -> StoreError {
    StoreError::permanent(format!("unexpected reply from the server: {reply:?}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn reply_error_maps_codes_to_kinds_and_distinct_messages() {
        let transient = "LOADING READONLY MASTERDOWN BUSY CLUSTERDOWN TRYAGAIN OOM MISCONF \
                         NOREPLICAS PARTLY ERR";
        let permanent = "NOAUTH WRONGPASS NOPERM WRONGTYPE CROSSSLOT DENIED DISTLOCK NODB LUA";
        let mut texts = BTreeSet::from(
            [
                "MAXCLIENTS",
                "MOVED",
                "NOCLUSTER",
                "NOEFFECTS",
                "NOSCRIPT",
                "UNKNOWN",
            ]
            .map(explanation),
        );
        let mut count = texts.len();
        for (codes, kind) in [
            (transient, StoreErrorKind::Transient),
            (permanent, StoreErrorKind::Permanent),
        ] {
            for code in codes.split_whitespace() {
                assert_eq!(reply_error(code).kind(), kind, "{code}");
                texts.insert(explanation(code));
                count += 1;
            }
        }
        assert_eq!(texts.len(), count);
    }

    fn explanation(code: &str) -> &'static str {
        meaning(code).map_or("", |(_, text)| text)
    }

    /// An error reply as redis-rs returns it.
    fn reply(text: &str) -> RedisError {
        match redis::parse_redis_value(format!("-{text}\r\n").as_bytes()) {
            Ok(redis::Value::ServerError(error)) => error.into(),
            other => panic!("{other:?}"),
        }
    }

    /// Server versions word the same error differently.
    #[test]
    fn specific_code_is_derived_from_message() {
        for (text, found) in [
            ("ERR unknown command 'EVALSHA'", "UNKNOWN"),
            ("ERR Unknown Redis command called from script", "UNKNOWN"),
            ("ERR max number of clients reached", "MAXCLIENTS"),
            (
                "ERR This instance has cluster support disabled",
                "NOCLUSTER",
            ),
            ("ERR ACL failure in script: No permissions", "NOPERM"),
            (
                "ERR The user can't run this command or subcommand",
                "NOPERM",
            ),
            ("ERR @user_script: 7: -OOM command not allowed", "OOM"),
            (
                "ERR Error running script: Write commands are not allowed after non deterministic \
                 commands.",
                "NOEFFECTS",
            ),
            ("ERR Error running script: READONLY no writes", "READONLY"),
            ("ERR Error running script: 1 + nil", "ERR"),
            ("ERR no such thing as READONLY", "ERR"),
            (
                "ERR WAIT cannot be used with replica instances.",
                "READONLY",
            ),
            (
                "UNBLOCKED force unblock from blocking operation",
                "READONLY",
            ),
            ("ERR Script attempted to access a non local key", "PARTLY"),
            ("NOSCRIPT No matching script", "NOSCRIPT"),
        ] {
            let error = reply(text);
            assert_eq!(code(&error), found, "{text}");
            assert!(store_error(&error).to_string().ends_with(text));
        }
        let short = store_error(&reply("BUSY")).to_string();
        assert_eq!(short, "the server is busy running a script: BUSY");
    }

    #[test]
    fn store_error_classifies_client_side_errors() {
        let broken = store_error(&std::io::Error::other("reset").into());
        assert!(broken.is_transient(), "{broken}");
        let garbage = store_error(&(ErrorKind::Parse, "garbage").into());
        assert!(garbage.is_transient(), "{garbage}");
        let wrong = store_error(&(ErrorKind::InvalidClientConfig, "no host").into());
        assert!(wrong.to_string().contains("settings"), "{wrong}");
    }
}
