//! Prints the warnings that the library logs.

use std::fmt::{self, Write};

use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    span::{Attributes, Id, Record},
};

use crate::failure::warn;

/// A `tracing` subscriber that writes warnings like the program's own.
pub(crate) struct Warnings {
    json: bool,
    shows_findings: bool,
}

impl Warnings {
    /// Installs the subscriber for the process.
    ///
    /// `shows_findings` selects the warnings about the server's settings, which are the same for every connection.
    pub(crate) fn install(json: bool, shows_findings: bool) {
        let warnings = Self {
            json,
            shows_findings,
        };
        // This fails only if there is a subscriber already.
        let _ = tracing::subscriber::set_global_default(warnings);
    }
}

impl Subscriber for Warnings {
    /// The drivers' logs are left out, because they may quote statements and logins.
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
            && *metadata.level() <= Level::WARN
            && metadata.target().starts_with("lock_")
            // The commands that wait for a store report its outage themselves.
 && metadata.target() != "lock_core::client::outage"
            && (self.shows_findings || !is_finding(metadata))
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        // `run` reports a loss itself, together with its consequences.
        if line.message == "lock lost" {
            return;
        }
        if is_finding(event.metadata()) {
            line.fields.clear();
        }
        warn(self.json, line);
    }

    // No span is enabled.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Whether an event is about the server's settings. Its other fields only name the store.
fn is_finding(metadata: &Metadata<'_>) -> bool {
    metadata.fields().field("finding").is_some()
}

/// The text of one event.
#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a string cannot fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, "; {name}: {value:?}"),
        };
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.message, self.fields)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omits_client_outage_warning() {
        let warnings = Warnings {
            json: false,
            shows_findings: true,
        };
        tracing::subscriber::with_default(warnings, || {
            assert!(tracing::event_enabled!(target: "lock_core::client", Level::WARN));
            assert!(!tracing::event_enabled!(target: "lock_core::client::outage", Level::WARN));
        });
    }
}
