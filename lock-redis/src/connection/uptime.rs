//! Whether the votes of a Redlock's server count: after a restart, it may have forgotten locks.
//!
//! They count once it has run for the longest TTL. A server that flushes every change counts at once, but only if
//! a marker key shows that it still has its data. It may also have forgotten tokens, so its new grants get none from
//! before the restart.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use lock_core::StoreError;
use redis::{Cmd, RedisError, Script, Value, aio::MultiplexedConnection};

use crate::record::{entry, text};

/// The marker of the servers that a set began with: none of them has ever lacked a lock.
const FOUNDER: &str = "0";

/// The settings of a Redlock's server.
#[derive(Clone, Debug)]
pub(crate) struct Voter {
    pub(crate) max_ttl: Duration,
    /// The key with the time, in Unix seconds, since which the server's data is complete.
    data_key: String,
    /// The key with the time at which a client first saw the server's process, for those that cannot rely on its uptime.
    seen_key: String,
}

/// From when on a server's votes count, for each of the two reasons.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Standing {
    by_uptime: Instant,
    /// `None` if the server does not flush every change.
    by_data: Option<Instant>,
    /// The Unix second since which the server's data is complete.
    complete_since: u64,
    /// The Unix second at which clients first found this process in the place of another, if this client knew the other.
    replaced_at: Option<u64>,
}

/// How the process behind a new connection relates to that of the last one, by its `run_id`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Process {
    Unknown,
    Same(Standing),
    /// It may have been started long before it took over the address, so its uptime proves nothing.
    Other,
}

impl Standing {
    /// Whether the server flushes every change, but had no data a short time ago.
    pub(crate) fn has_new_data(&self) -> bool {
        self.by_data.is_some_and(|from| from > Instant::now())
    }

    /// Whether the server is known to have kept its data for the longest TTL.
    pub(crate) fn has_old_data(&self) -> bool {
        self.by_data.is_some() && !self.has_new_data()
    }

    /// A token above all that the server may have forgotten. Tokens are Unix times in µs.
    pub(crate) fn smallest_new_token(&self) -> u64 {
        match self.complete_since {
            0 => 0,
            second => second.saturating_add(1).saturating_mul(1_000_000),
        }
    }

    /// Applies the reply to [`Voter::read_marker`].
    pub(crate) fn update(&mut self, marker: &Value) {
        if text(marker) == Some(FOUNDER) && self.by_data.is_some() {
            self.by_data = Some(Instant::now());
            self.complete_since = 0;
        }
    }
}

impl Voter {
    pub(crate) fn new(prefix: &str, max_ttl: Duration) -> Self {
        Self {
            max_ttl,
            data_key: format!("{prefix}:redlock:data"),
            seen_key: format!("{prefix}:redlock:seen"),
        }
    }

    /// Checks that the grants of a server count.
    ///
    /// # Errors
    ///
    /// When they do not count yet, with the time until they do.
    pub(crate) fn check(
        &self,
        server: &dyn Display,
        standing: Option<Standing>,
    ) -> Result<(), StoreError> {
        let from = standing.map(|it| {
            it.by_data
                .map_or(it.by_uptime, |data| data.min(it.by_uptime))
        });
        let left = from.map_or(self.max_ttl, |from| {
            from.saturating_duration_since(Instant::now())
        });
        if left.is_zero() {
            return Ok(());
        }
        let reason = if standing.is_some_and(|it| it.by_data.is_some()) {
            "has started without its data"
        } else {
            "has just started, or was just seen for the first time, and may have forgotten locks"
        };
        Err(StoreError::transient(format!(
            "the server at {server} {reason}: its grants count after {left:.0?}"
        )))
    }

    /// Reads the marker, which another client may have changed by [`found`](Self::found).
    pub(crate) fn read_marker(&self) -> Cmd {
        redis::cmd("GET").arg(&self.data_key).take()
    }

    /// Marks a server as part of a new set.
    pub(crate) fn found(&self) -> Cmd {
        redis::cmd("SET").arg(&self.data_key).arg(FOUNDER).take()
    }

    /// Examines the server behind a new connection. `info` is empty if the user may not read it.
    pub(crate) async fn examine(
        &self,
        info: &str,
        process: Process,
        connection: &mut MultiplexedConnection,
    ) -> Result<Standing, RedisError> {
        let mut questions = redis::pipe();
        questions
            .cmd("CONFIG")
            .arg("GET")
            .arg("*append*")
            .cmd("TIME");
        let replies = connection.send_packed_commands(&questions, 0, 2).await?;
        let is = |name, value| entry(replies.first(), name) == Some(value);
        let is_durable = is("appendonly", "yes")
            && is("appendfsync", "always")
            && is("no-appendfsync-on-rewrite", "no");
        let now = replies
            .get(1)
            .and_then(|time| number(time.as_sequence()?.first()?));

        let uptime = info
            .lines()
            .find_map(|line| line.strip_prefix("uptime_in_seconds:"));
        let mut uptime = uptime.and_then(|seconds| seconds.trim().parse().ok());
        let (mut age, mut replaced_at) = (None, None);
        if let Some(now) = now {
            if uptime.is_none() {
                uptime = Some(self.seen_for(now, connection).await?);
            }
            replaced_at = match process {
                Process::Unknown => None,
                Process::Same(standing) => standing.replaced_at,
                Process::Other => Some(now - self.seen_for(now, connection).await?),
            };
            if let Some(since) = replaced_at {
                uptime = uptime.min(Some(now.saturating_sub(since)));
            }
            if is_durable {
                age = self.data_age(now, connection).await?;
            }
        }
        // Whole seconds can overstate an age by up to one.
        let from = |seconds: u64| {
            let age = Duration::from_secs(seconds.saturating_sub(1));
            Instant::now() + self.max_ttl.saturating_sub(age)
        };
        let complete_for = uptime.max(age).unwrap_or(0);
        Ok(Standing {
            complete_since: now.unwrap_or(0).saturating_sub(complete_for),
            by_uptime: from(uptime.unwrap_or(0)),
            by_data: age.map(from),
            replaced_at,
        })
    }

    /// For how many seconds the server has had its marker; `None` if the user may not write one.
    async fn data_age(
        &self,
        now: u64,
        connection: &mut MultiplexedConnection,
    ) -> Result<Option<u64>, RedisError> {
        let mut commands = redis::pipe();
        commands.cmd("SET").arg(&self.data_key).arg(now).arg("NX");
        commands.add_command(self.read_marker());
        let replies = connection.send_packed_commands(&commands, 0, 2).await?;
        let since = replies.get(1).and_then(number);
        Ok(since.map(|since| now.saturating_sub(since)))
    }

    /// For how many seconds clients have known the server's process. A key alone could come from a snapshot, so
    /// a script with the same time must be in the script cache, which a restart empties (the manual's
    /// "Scripting with Lua", "Cache volatility").
    async fn seen_for(
        &self,
        now: u64,
        connection: &mut MultiplexedConnection,
    ) -> Result<u64, RedisError> {
        let witness = |time: u64| format!("return '{time}' -- distlock");
        let read = redis::cmd("GET").arg(&self.seen_key).take();
        if let Some(since) = number(&connection.send_packed_command(&read).await?) {
            let hash = Script::new(&witness(since)).get_hash().to_owned();
            let run = redis::cmd("EVALSHA").arg(hash).arg(0).take();
            if number(&connection.send_packed_command(&run).await?) == Some(since) {
                return Ok(now.saturating_sub(since));
            }
        }
        let mut commands = redis::pipe();
        commands.cmd("EVAL").arg(witness(now)).arg(0);
        commands.cmd("SET").arg(&self.seen_key).arg(now);
        connection.send_packed_commands(&commands, 0, 2).await?;
        Ok(0)
    }
}

fn number(value: &Value) -> Option<u64> {
    text(value)?.parse().ok()
}
