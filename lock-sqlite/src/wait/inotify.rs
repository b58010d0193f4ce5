//! Cross-process notifications through [inotify(7)].
//!
//! The kernel reports every write to the WAL, but too early: a commit becomes visible
//! through the WAL index, which changes later, in shared memory and without an event. A release therefore also writes
//! the next waiter's `seq` to an extended attribute of the file. That event follows the commit, and only that waiter's
//! process has to act on it.
//!
//! The file itself is not opened, see [`disk`](crate::disk).
//!
//! [inotify(7)]: https://man7.org/linux/man-pages/man7/inotify.7.html

use std::{
    io,
    mem::MaybeUninit,
    path::{Path, PathBuf},
    process,
    sync::Arc,
    thread,
};

use rustix::{
    fd::OwnedFd,
    fs::{
        XattrFlags, getxattr,
        inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags},
        setxattr,
    },
    io::Errno,
};

use crate::wait::waiters::FileEvent;

/// The attribute with the queue number of the waiter that was notified last.
const NEXT_WAITER_XATTR: &str = "user.distlock.next";

/// A watch on one file, with a thread that reads its events until this is dropped.
#[derive(Debug)]
pub(crate) struct FileWatch {
    inotify: Arc<OwnedFd>,
    file: i32,
    log: PathBuf,
    process: u32,
}

impl FileWatch {
    /// Calls `on_event` with every event, until it returns `false`.
    ///
    /// # Errors
    ///
    /// Fails if this user has reached an inotify limit (`max_user_instances`, `max_user_watches`).
    pub(crate) fn start(
        path: &Path,
        on_event: impl Fn(FileEvent) -> bool + Send + 'static,
    ) -> io::Result<Self> {
        let inotify = Arc::new(inotify::init(CreateFlags::CLOEXEC)?);
        let file = inotify::add_watch(&inotify, path, WatchFlags::ATTRIB)?;
        let mut log = path.as_os_str().to_owned();
        log.push("-wal");
        let (queue, path) = (inotify.clone(), path.to_owned());
        thread::Builder::new()
            .name("distlock-inotify".into())
            .spawn(move || listen(&queue, file, &path, on_event))?;
        Ok(Self {
            inotify,
            file,
            log: log.into(),
            process: process::id(),
        })
    }

    /// Requests an event for the next WAL write only, and returns whether that succeeded. The WAL may have been
    /// recreated since the last call.
    pub(crate) fn watch_next_write(&self) -> bool {
        let once = WatchFlags::MODIFY | WatchFlags::ONESHOT;
        inotify::add_watch(&self.inotify, &self.log, once).is_ok()
    }
}

impl Drop for FileWatch {
    fn drop(&mut self) {
        // A forked child must not remove its parent's watch.
        if self.process == process::id() {
            // The resulting event stops the thread. If the file was deleted, the thread has already exited.
            let _ = inotify::remove_watch(&self.inotify, self.file);
        }
    }
}

fn listen(queue: &OwnedFd, file: i32, path: &Path, on_event: impl Fn(FileEvent) -> bool) {
    let mut buffer = [MaybeUninit::uninit(); 1024];
    let mut events = Reader::new(queue, &mut buffer);
    loop {
        let event = match events.next() {
            Ok(event) if event.events().contains(ReadFlags::ATTRIB) => {
                read_turn(path).map(FileEvent::Turn)
            }
            Ok(event) if event.events().contains(ReadFlags::MODIFY) => Some(FileEvent::Write),
            Ok(event) if event.wd() == file => return,
            Ok(_) | Err(Errno::INTR) => None,
            Err(error) => return tracing::warn!(%error, "cannot read the events of the lock file"),
        };
        if let Some(event) = event
            && !on_event(event)
        {
            return;
        }
    }
}

/// Announces to all processes that waiter `seq` is next. Without extended attributes, they only see the WAL write.
pub(crate) fn notify(path: &Path, seq: i64) {
    let seq = seq.to_string();
    if let Err(error) = setxattr(path, NEXT_WAITER_XATTR, seq.as_bytes(), XattrFlags::empty()) {
        tracing::debug!(%error, "cannot notify the next waiter");
    }
}

fn read_turn(path: &Path) -> Option<i64> {
    let mut seq = [0; 20];
    let len = getxattr(path, NEXT_WAITER_XATTR, &mut seq).ok()?;
    str::from_utf8(&seq[..len]).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::{fs, sync::mpsc, time::Duration};

    use super::*;

    /// Requires a file system with extended attributes.
    #[test]
    fn file_watch_reports_events_until_dropped() {
        const TIMEOUT: Duration = Duration::from_secs(60);
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let (file, log) = (
            directory.path().join("a.db"),
            directory.path().join("a.db-wal"),
        );
        fs::write(&file, "").expect("create a file");
        let (sender, events) = mpsc::channel();
        let watch = FileWatch::start(&file, move |event| sender.send(event).is_ok())
            .expect("start the watch");
        assert!(!watch.watch_next_write(), "the WAL does not exist");
        for _ in 0..2 {
            fs::write(&log, "").expect("create the WAL");
            assert!(watch.watch_next_write());
            fs::write(&log, "one").expect("write to the WAL");
            fs::write(&log, "another").expect("write to the WAL");
            assert_eq!(events.recv_timeout(TIMEOUT), Ok(FileEvent::Write));
            fs::remove_file(&log).expect("delete the WAL");
        }
        notify(&file, 7);
        assert_eq!(events.recv_timeout(TIMEOUT), Ok(FileEvent::Turn(7)));
        drop(watch);
        let end = events.recv_timeout(TIMEOUT);
        assert_eq!(end, Err(mpsc::RecvTimeoutError::Disconnected));
    }
}
