//! Recognizes signals that systemd sends to the whole group.
//!
//! systemd signals every process of a unit, both `distlock run` and the command (`KillMode=` in
//! `systemd.kill(5)`). `distlock run` must not forward such a signal: the command would get it twice, and for
//! many programs a second SIGTERM means "exit now". A signal from systemd to the supervisor also reaches the
//! command, so the supervisor reports it to `distlock run`. Signals from other senders prove nothing:
//! `pkill -f distlock` finds the supervisor, but not the command.

use std::{env, time::Duration};

use distlock::{Clock, SystemClock};
use tokio::{net::unix::pipe::Receiver, time::timeout};

use crate::run::note::Note;

/// The maximum time between systemd's signals to the processes of a unit. They are less than a millisecond apart, but
/// on a busy machine the supervisor needs time to run.
const MAX_SIGNAL_GAP: Duration = Duration::from_millis(200);

/// systemd sets this variable for every process of a unit (`systemd.exec(5)`).
const INVOCATION_ID: &str = "INVOCATION_ID";

/// Returns whether systemd is sending `signal` to the whole group, according to the supervisor's reports.
pub(crate) async fn is_sent_to_all(notes: &mut Receiver, signal: i32) -> bool {
    if env::var_os(INVOCATION_ID).is_none() {
        return false;
    }
    let begin = SystemClock.now() - MAX_SIGNAL_GAP;
    let noted = async {
        while let Some(note) = Note::read(notes).await {
            if matches!(note, Note::FromSystemd(number, at) if i32::from(number) == signal && at >= begin)
            {
                return true;
            }
        }
        false
    };
    timeout(MAX_SIGNAL_GAP, noted).await.unwrap_or(false)
}
