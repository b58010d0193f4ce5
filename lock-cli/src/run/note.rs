//! What the supervisor reports to `distlock run`, on its stdout.

use distlock::Moment;
use tokio::{io::AsyncReadExt, net::unix::pipe::Receiver};

pub(crate) enum Note {
    /// systemd sent the signal with this number at this moment.
    FromSystemd(u8, Moment),
    /// The job has processes in this session. After Ctrl-C, only the supervisor may have seen `su` start it.
    Session(i32),
}

impl Note {
    pub(crate) fn encode(self) -> Vec<u8> {
        let (signal, value) = match self {
            Self::FromSystemd(signal, at) => (signal, at.as_nanos()),
            Self::Session(id) => (0, id as u64),
        };
        [&[signal][..], &value.to_ne_bytes()].concat()
    }

    /// Returns `None` if the pipe is closed. Notes are written atomically, so there are no partial reads.
    pub(crate) async fn read(pipe: &mut Receiver) -> Option<Self> {
        let mut bytes = [0; 1 + size_of::<u64>()];
        pipe.read_exact(&mut bytes).await.ok()?;
        let [signal, value @ ..] = bytes;
        Some(match (signal, u64::from_ne_bytes(value)) {
            (0, id) => Self::Session(id as i32),
            (signal, at) => Self::FromSystemd(signal, Moment::from_nanos(at)),
        })
    }
}
