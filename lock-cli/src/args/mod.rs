//! The command line.

pub(crate) mod commands;
pub(crate) mod global;
pub(crate) mod usage;

use std::{ffi::OsString, num::NonZeroU32, time::Duration};

use clap::{ArgGroup, Parser, Subcommand, ValueEnum};
use distlock::{Acquire, FencingToken, LockClient, LockKey, OwnerId, Wait, parse_duration};

use crate::args::global::Global;

/// Run a command under a distributed lock, and administer locks.
///
/// Without a store URL, distlock uses a per-user SQLite file, which needs no server but only coordinates
/// processes on this machine.
#[derive(Debug, Parser)]
#[command(name = "distlock", version, after_long_help = EXIT_CODES, max_term_width = 100)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a command while holding a lock
    #[command(after_long_help = RUN_DETAILS)]
    Run(Run),
    /// Acquire a lock and leave it held until it expires or is released
    ///
    /// The lock is not renewed. Prints the fencing token and the owner. Release an exclusive lock with
    /// `distlock release --token`, and a shared lock or a permit with `distlock release --member OWNER`.
    /// `distlock run --owner` reenters the lock.
    Try(Try),
    /// Show a lock's holder, fencing token, remaining lease, limit and waiters
    Inspect {
        /// The lock key
        #[arg(value_parser = key)]
        key: LockKey,
        /// Keep running, and print a line whenever the holder changes
        #[arg(short, long)]
        follow: bool,
    },
    /// List locks that have a holder or waiters
    List {
        /// Only show keys with this prefix
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Show a live view of the locks in the terminal
    ///
    /// Polls more than once a second, or less often with more than 2,000 locks.
    #[cfg(feature = "watch")]
    Watch {
        /// Only show keys with this prefix
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Serve a live web view of the locks, with metrics and a health check
    ///
    /// By default, it is read-only and listens on loopback.
    #[cfg(feature = "serve")]
    Serve(commands::Serve),
    /// Override a semaphore's limit for all clients
    ///
    /// Raising the limit admits waiters immediately. Lowering it revokes no permits.
    #[command(group = ArgGroup::new("how").args(["limit", "clear"]).required(true))]
    Limit {
        /// The lock key
        #[arg(value_parser = key)]
        key: LockKey,
        /// The number of permits, at least 1
        #[arg(value_parser = limit_override)]
        limit: Option<NonZeroU32>,
        /// Remove the override, so that each client's own limit applies
        #[arg(long)]
        clear: bool,
    },
    /// Force-release a lock, or ask its holder to release it
    ///
    /// The holder finds out at its next renewal. After a forced release, `distlock run` terminates its
    /// command; after a release request, it follows --on-ask.
    #[command(group = ArgGroup::new("what").args(["token", "force", "ask", "member"]).required(true))]
    Release {
        /// The lock key
        #[arg(value_parser = key)]
        key: LockKey,
        /// Release only the grant with this fencing token; for a shared lock, use --member
        #[arg(long, value_parser = token)]
        token: Option<FencingToken>,
        /// Release the current grant, regardless of its token
        #[arg(long)]
        force: bool,
        /// Send the holder a release request instead
        #[arg(long)]
        ask: bool,
        /// The reason to send with --ask
        #[arg(
            long,
            value_name = "TEXT",
            conflicts_with_all = ["token", "force", "member"],
            default_value = "somebody else needs it"
        )]
        reason: String,
        /// Remove only this owner from a shared lock
        #[arg(long, value_name = "OWNER")]
        member: Option<OwnerId>,
    },
    /// Switch the fencing tokens from the old store (`also`) to the new one
    ///
    /// Run this once every process uses both stores, with their settings. It refuses while a process, a limit
    /// or a shared lock depends on the old store, or if the new store's tokens are too small. Repeating it
    /// repeats these checks.
    Move(commands::Move),
    /// Show the store and its settings, with the source of each
    ///
    /// Does not connect to the store.
    Config,
    /// Check whether the store's configuration upholds the guarantees
    ///
    /// Measures round-trip latency; checks version, persistence, eviction, replication, clock and
    /// permissions where possible; and acquires and releases a lock with a random key. Changes nothing else.
    Doctor(commands::Doctor),
    /// Benchmark stores against a baseline; see `distlock bench --help`
    #[cfg(feature = "bench")]
    #[command(disable_help_flag = true)]
    Bench,
    /// Print a completion script for a shell
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Print the man page for distlock or one of its commands
    Man {
        /// The command
        command: Option<String>,
    },
}

pub(crate) const DEFAULT_TTL: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(crate) struct Claim {
    /// The lock key: 1 to 255 bytes, no control characters
    #[arg(value_parser = key)]
    pub(crate) key: LockKey,

    /// Lease duration, such as 500ms, 5s or 2m (default: 30s)
    ///
    /// `run` also reads DISTLOCK_TTL, and `try` does if that is longer.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) ttl: Option<Duration>,

    /// A name for the holder, shown by `inspect` and `list`
    #[arg(long, value_name = "TEXT")]
    pub(crate) label: Option<String>,

    /// Acquire as this owner (32 hex digits); reentrant if it already holds the lock
    ///
    /// Defaults to DISTLOCK_OWNER, if set by you or by a `distlock run` on the same key.
    #[arg(long, value_name = "ID")]
    pub(crate) owner: Option<OwnerId>,

    /// Acquire a shared (read) lock
    #[arg(short, long)]
    pub(crate) shared: bool,

    /// The default; accepted for compatibility with flock
    #[arg(short = 'x', short_alias = 'e', long = "exclusive", hide = true, conflicts_with_all = ["shared", "limit"])]
    _exclusive: bool,

    /// Use the lock as a semaphore with this many permits
    #[arg(long, value_name = "NUMBER", conflicts_with = "shared")]
    pub(crate) limit: Option<NonZeroU32>,

    /// Number of permits to acquire (default: 1)
    #[arg(long, value_name = "NUMBER", requires = "limit")]
    pub(crate) permits: Option<NonZeroU32>,
}

impl Claim {
    /// Builds the lock request that these options describe.
    pub(crate) fn acquire(&self, client: &LockClient, owner: OwnerId) -> Acquire {
        let mut acquire = client.lock(&self.key).owner(owner);
        if let Some(label) = &self.label {
            acquire = acquire.label(label);
        }
        if self.shared {
            acquire = acquire.shared();
        }
        if let Some(limit) = self.limit {
            let permits = self.permits.unwrap_or(NonZeroU32::MIN);
            acquire = acquire.limit(limit.get()).permits(permits.get());
        }
        acquire
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Try {
    #[command(flatten)]
    pub(crate) claim: Claim,

    /// How long to wait in the FIFO queue, or `forever`
    #[arg(short, long, alias = "timeout", value_name = "DURATION", value_parser = wait, default_value = "none")]
    pub(crate) wait: Wait,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) claim: Claim,

    /// Acquire any free one of this many locks, KEY/0, KEY/1 and so on, and set DISTLOCK_ITEM to its number
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["shared", "limit", "permits", "owner"])]
    pub(crate) any: Option<NonZeroU32>,

    /// How long to wait in the FIFO queue (default: forever)
    #[arg(short, long, alias = "timeout", value_name = "DURATION", value_parser = wait)]
    pub(crate) wait: Option<Wait>,

    /// Fail immediately if the lock is busy
    #[arg(short, long, aliases = ["nonblock", "nonblocking", "nb"], conflicts_with = "wait")]
    pub(crate) no_wait: bool,

    /// Rejoin the queue whenever the command exits or the lock is lost (leader election)
    ///
    /// Waits indefinitely, also for an unreachable store. Stops on SIGTERM, SIGINT or SIGQUIT, on a permanent
    /// store error, and if the command cannot be executed (exit code 126 or 127).
    #[arg(long, conflicts_with_all = ["wait", "no_wait", "owner"])]
    pub(crate) restart: bool,

    /// Terminate the command after this time
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) max_hold: Option<Duration>,

    /// Minimum hold time, even if the command exits sooner
    ///
    /// `run` exits with the command, and the lock ends when this time has elapsed.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) min_hold: Option<Duration>,

    /// What to do when the lock is lost
    #[arg(long, value_name = "ACTION", value_enum, default_value_t = OnLost::Kill)]
    pub(crate) on_lost: OnLost,

    /// What to do on a release request from `distlock release --ask`
    #[arg(long, value_name = "ACTION", value_enum, default_value_t = OnAsk::Warn)]
    pub(crate) on_ask: OnAsk,

    /// Time between SIGTERM and SIGKILL; at most a third of the TTL (default: a tenth)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) grace: Option<Duration>,

    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OnLost {
    /// Terminate the command and its descendants
    Kill,
    /// Print a warning and let the command continue
    Warn,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OnAsk {
    /// Print a warning and let the command continue
    Warn,
    /// Also send SIGTERM, and hold the lock until the command exits
    End,
}

fn token(text: &str) -> Result<FencingToken, &'static str> {
    text.parse()
        .map_err(|_| "expected the fencing token that `distlock inspect` shows")
}

pub(crate) fn key(name: &str) -> Result<LockKey, distlock::InvalidKey> {
    LockKey::new(name)
}

/// Parses the argument of `distlock limit`. Users who pass zero want to pause the semaphore.
fn limit_override(text: &str) -> Result<NonZeroU32, String> {
    let limit = text.parse().map_err(|error| format!("{error}"))?;
    NonZeroU32::new(limit).ok_or_else(|| {
        "a limit must be at least 1; to pause a semaphore, lock its key exclusively, as with `distlock run KEY -- sleep 600`"
            .into()
    })
}

/// Parses a duration, `forever` or `none`, like the setting `wait`.
fn wait(text: &str) -> Result<Wait, String> {
    Ok(match text {
        "forever" => Wait::Forever,
        "none" => Wait::No,
        _ => parse_duration(text)?.into(),
    })
}

const EXIT_CODES: &str = "\
Exit codes (--exit-code-base moves those from 200 up):
    0  success
  200  the lock is busy and the command did not wait
  201  --wait elapsed
  202  the lock was lost; the command was terminated
  203  the store is unreachable or timed out
  204  the store refused: missing permissions, or corrupt or foreign data
  205  invalid usage or configuration
  206  release: the lock is not held
  207  release: the lock is held with another token
  208  distlock itself failed
  209  doctor: locks do not work or, with --strict, a guarantee is weakened; move: it is unsafe";

const RUN_DETAILS: &str = "\
Exit code:
  The command's own code; 128 + N if signal N killed it; 127 if it was not found; 126 if it could
  not be executed. `distlock help` lists distlock's own codes.

Command environment:
  The command inherits the caller's environment, plus DISTLOCK_KEY, DISTLOCK_TOKEN (the fencing
  token; send it with every write) and DISTLOCK_OWNER, which makes a nested `distlock run` on the
  same key reentrant. DISTLOCK_OUTER does the same for enclosing locks with other keys.
  With --any, DISTLOCK_ITEM is the number of the item, and DISTLOCK_KEY is the key of its lock.
  DISTLOCK_URL is inherited, with a relative SQLite path made absolute. --store is not passed on.

Signals and job control:
  The command runs in a new process group. HUP, INT, QUIT, TERM, USR1, USR2 and WINCH are forwarded
  to it, and the lock is renewed until the group exits. On a terminal, the group runs in the
  foreground and receives Ctrl-C and Ctrl-Z directly. After the release, Ctrl-C also reaches the
  calling script. A stopped job's lock is not renewed: if the lease expires before `fg`, the command
  is killed.

Lock loss:
  The job gets SIGTERM, then SIGKILL after --grace. If renewals fail, both are sent before the
  lease expires. If distlock itself is killed or paused past the lease, a supervisor process kills
  the job. The job is the command and its process group and, on Linux, every descendant that has
  not called setsid. After HUP, INT, QUIT or TERM, the whole job exits with the command.

Release requests:
  By default, `distlock release --ask` only prints a warning. With --on-ask end, the job gets one
  SIGTERM, and the lock is renewed until it exits. distlock then returns the command's exit code.

When the command exits:
  Remaining processes in its group get --grace to exit, then SIGTERM and SIGKILL. The lock is
  released afterward.";
