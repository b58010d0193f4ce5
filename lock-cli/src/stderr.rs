//! Writes lines to stderr, which can be a full pipe. Threads that renew a lock or supervise a job leave that to another.

use std::{
    cell::Cell,
    fmt::Display,
    io::{self, Write},
    sync::{OnceLock, mpsc},
    thread,
};

thread_local! {
    /// Whether this thread writes its lines itself.
    static MAY_BLOCK: Cell<bool> = const { Cell::new(false) };
}

/// The queue of the thread that writes for the others; `None` if it could not be started.
static WRITER: OnceLock<Option<mpsc::Sender<Message>>> = OnceLock::new();

enum Message {
    Line(String),
    /// The sender is dropped once all earlier lines are written.
    Flush(#[allow(dead_code)] mpsc::Sender<()>),
}

/// Lets the current thread write its lines itself, and waits until all earlier ones are written.
pub(crate) fn write_directly() {
    MAY_BLOCK.set(true);
    if let Some(Some(writer)) = WRITER.get() {
        let (flushed, done) = mpsc::channel();
        let _ = writer.send(Message::Flush(flushed));
        let _ = done.recv();
    }
}

/// Runs `work`, during which no line blocks the current thread. Then waits until its lines are written.
pub(crate) async fn without_blocking<T>(work: impl Future<Output = T>) -> T {
    MAY_BLOCK.set(false);
    let output = work.await;
    write_directly();
    output
}

/// Writes a line. Unlike `eprintln`, it does not panic on failure, because a full disk or a closed pipe must not
/// terminate a running command.
pub(crate) fn eprint_line(line: impl Display) {
    if MAY_BLOCK.get() {
        let _ = writeln!(io::stderr(), "{line}");
    } else if let Some(writer) = WRITER.get_or_init(start_writer) {
        let _ = writer.send(Message::Line(line.to_string()));
    }
}

fn start_writer() -> Option<mpsc::Sender<Message>> {
    let (sender, messages) = mpsc::channel();
    let write_all = move || {
        for message in messages {
            if let Message::Line(line) = message {
                let _ = writeln!(io::stderr(), "{line}");
            }
        }
    };
    thread::Builder::new().spawn(write_all).ok()?;
    Some(sender)
}
