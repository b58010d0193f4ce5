//! distlock's own errors, with their exit codes and messages.

use std::{ffi::OsStr, fmt::Display, io, iter};

use clap::ValueEnum;
use distlock::{Busy, Error, Holder, LockKey, StoreErrorKind};
use serde::Serialize;

use crate::stderr::eprint_line;

/// The kind of a failure. Its exit code is the discriminant plus the base.
///
/// Kinds without `#[value(skip)]` are the values of `--accept`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub(crate) enum Kind {
    Busy = 0,
    Timeout = 1,
    Lost = 2,
    StoreUnavailable = 3,
    #[value(skip)]
    StoreRefused = 4,
    #[value(skip)]
    Usage = 5,
    NotHeld = 6,
    OtherToken = 7,
    #[value(skip)]
    Internal = 8,
    #[value(skip)]
    Unhealthy = 9,
    /// This code and the next follow the shell convention, and ignore the base.
    #[value(skip)]
    NotExecutable = 126,
    #[value(skip)]
    NotFound = 127,
}

impl Kind {
    pub(crate) fn exit_code(self, base: u8) -> i32 {
        match self {
            Self::NotExecutable | Self::NotFound => self as i32,
            _ => i32::from(base) + self as i32,
        }
    }

    /// Whether the wrong store may be the cause, so that naming it helps.
    fn depends_on_store(self) -> bool {
        match self {
            Self::Busy
            | Self::Timeout
            | Self::StoreUnavailable
            | Self::StoreRefused
            | Self::NotHeld
            | Self::OtherToken => true,
            Self::Lost
            | Self::Usage
            | Self::Internal
            | Self::Unhealthy
            | Self::NotExecutable
            | Self::NotFound => false,
        }
    }
}

/// An error that can be reported as text or JSON.
#[derive(Debug)]
pub(crate) struct Failure {
    kind: Kind,
    message: String,
    key: Option<LockKey>,
    holder: Option<Box<Holder>>,
    store: Option<String>,
}

impl Failure {
    pub(crate) fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            key: None,
            holder: None,
            store: None,
        }
    }

    pub(crate) fn with_lock(mut self, key: &LockKey, holder: Option<Holder>) -> Self {
        self.key = Some(key.clone());
        self.holder = holder.map(Box::new);
        self
    }

    /// Adds the name of the store, without secrets, if that can help.
    pub(crate) fn on(mut self, store: String) -> Self {
        self.store = self.kind.depends_on_store().then_some(store);
        self
    }

    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// Writes the error to stderr, as a line of text or a JSON object.
    pub(crate) fn report(&self, json: bool, base: u8) {
        #[derive(Serialize)]
        struct Object<'a> {
            error: Kind,
            message: &'a str,
            exit_code: i32,
            #[serde(skip_serializing_if = "Option::is_none")]
            key: Option<&'a LockKey>,
            #[serde(skip_serializing_if = "Option::is_none")]
            holder: Option<&'a Holder>,
            #[serde(skip_serializing_if = "Option::is_none")]
            store: Option<&'a str>,
        }
        if !json {
            let message = &self.message;
            // The message may name the store already.
            let location = |store: &str| {
                store
                    .split_once(':')
                    .map(|(_, at)| at.trim_start_matches('/').to_owned())
            };
            let unnamed = self.store.as_ref().filter(|store| {
                location(store).is_none_or(|location| !message.contains(&location))
            });
            return match unnamed {
                Some(store) => {
                    eprint_line(format_args!("distlock: {message}; the store is {store}"))
                }
                None => eprint_line(format_args!("distlock: {message}")),
            };
        }
        let object = Object {
            error: self.kind,
            message: &self.message,
            exit_code: self.kind.exit_code(base),
            key: self.key.as_ref(),
            holder: self.holder.as_deref(),
            store: self.store.as_deref(),
        };
        eprint_line(serde_json::json!(object));
    }
}

/// Writes a warning to stderr.
pub(crate) fn warn(json: bool, message: impl Display) {
    labeled_note(json, "warning", message);
}

/// Writes `distlock: WHAT: MESSAGE` to stderr, or a JSON object with the field `what`.
pub(crate) fn labeled_note(json: bool, what: &str, message: impl Display) {
    if json {
        note(json, what, message)
    } else {
        note(json, what, format!("{what}: {message}"))
    }
}

/// Like [`labeled_note`], but the text form omits `what`.
pub(crate) fn note(json: bool, what: &str, message: impl Display) {
    if json {
        eprint_line(serde_json::json!({ what: message.to_string() }));
    } else {
        eprint_line(format_args!("distlock: {message}"));
    }
}

/// Reports that a command cannot be executed. Returns the shell's exit code: 127 if it was not found, otherwise 126.
pub(crate) fn report_exec_error(
    command: &OsStr,
    error: &io::Error,
    json: bool,
    restarts: bool,
) -> i32 {
    let name = command.to_string_lossy();
    let kind = match error.kind() {
        io::ErrorKind::NotFound => Kind::NotFound,
        _ => Kind::NotExecutable,
    };
    Failure::new(kind, format!("cannot execute {name}: {error}")).report(json, 0);
    // A deployment is writing the program. This is `EX_TEMPFAIL` of sysexits.h.
    if restarts && error.kind() == io::ErrorKind::ExecutableFileBusy {
        return 75;
    }
    kind.exit_code(0)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::InvalidKey(_) | Error::InvalidConfig { .. } => Kind::Usage,
            Error::Busy { .. } | Error::Deadlock { .. } => Kind::Busy,
            Error::Timeout { .. } => Kind::Timeout,
            Error::Lost { .. } => Kind::Lost,
            Error::Store { source, .. } => match source.kind() {
                StoreErrorKind::Transient => Kind::StoreUnavailable,
                StoreErrorKind::Permanent | StoreErrorKind::NotSupported => Kind::StoreRefused,
                _ => Kind::Internal,
            },
            Error::TooManyHolds { .. } => Kind::StoreRefused,
            _ => Kind::Internal,
        };
        let mut failure = Self::new(kind, with_causes(&error));
        match error {
            Error::Busy { key, busy } => failure = failure.with_lock(&key, holder(*busy)),
            Error::Timeout { key, busy, .. } => {
                failure = failure.with_lock(&key, busy.and_then(|busy| holder(*busy)));
            }
            Error::Lost { key, .. } | Error::TooManyHolds { key, .. } | Error::Deadlock { key } => {
                failure = failure.with_lock(&key, None);
            }
            Error::Store { key, .. } => failure.key = key,
            _ => {}
        }
        failure
    }
}

fn holder(busy: Busy) -> Option<Holder> {
    busy.holder
}

/// The error's message, with its root cause unless the message already names it.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let message = error.to_string();
    let root = iter::successors(error.source(), |cause| (*cause).source()).last();
    match root.map(ToString::to_string) {
        Some(cause) if !message.contains(&cause) => format!("{message}: {cause}"),
        _ => message,
    }
}

#[cfg(test)]
mod tests {
    use distlock::StoreError;

    use super::*;

    #[test]
    fn with_causes_omits_repeated_cause() {
        for (message, source, expected) in [
            (
                "no server: refused (111)",
                "driver: refused (111)",
                "no server: refused (111)",
            ),
            ("it is full", "it is full at line 2426", "it is full"),
            (
                "x.db (SQLite: no such file)",
                "the database says: (code 14) no such file",
                "x.db (SQLite: no such file)",
            ),
            (
                "cannot open it",
                "no space left",
                "cannot open it: no space left",
            ),
        ] {
            let error = Error::Store {
                operation: "connect",
                key: None,
                source: StoreError::transient(message).with_source(source),
            };
            assert_eq!(with_causes(&error), format!("cannot connect: {expected}"));
        }
    }
}
