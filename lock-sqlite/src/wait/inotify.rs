//! Events of the file, which the kernel reports when any process changes it: [inotify(7)].
//!
//! It reports every write to SQLite's log, also by version 0.1, but too early: a commit becomes visible by the
//! log's index, which changes later, in shared memory and so without an event. Therefore a release also writes
//! the number of the next waiter into an extended attribute of the file. That event comes after the commit, and
//! only the process of this waiter has to act.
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
const NEXT: &str = "user.distlock.next";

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
    /// When the kernel allows this user no more watches (`max_user_instances`, `max_user_watches`).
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

    /// Requests an event for the next write only; returns whether that is possible. The log may be another file
    /// than last time.
    pub(crate) fn await_write(&self) -> bool {
        let once = WatchFlags::MODIFY | WatchFlags::ONESHOT;
        inotify::add_watch(&self.inotify, &self.log, once).is_ok()
    }
}

impl Drop for FileWatch {
    fn drop(&mut self) {
        // A child process has a copy, but the watch is its parent's.
        if self.process == process::id() {
            // This causes an event, which ends the thread. If the file was deleted, it has ended before.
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

/// Notifies all processes that it is the turn of the waiter with the number `seq`. Where the file system has no
/// extended attributes, they only get the event of the write.
pub(crate) fn notify(path: &Path, seq: i64) {
    let seq = seq.to_string();
    if let Err(error) = setxattr(path, NEXT, seq.as_bytes(), XattrFlags::empty()) {
        tracing::debug!(%error, "cannot notify the next waiter");
    }
}

fn read_turn(path: &Path) -> Option<i64> {
    let mut seq = [0; 20];
    let len = getxattr(path, NEXT, &mut seq).ok()?;
    str::from_utf8(&seq[..len]).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::{fs, sync::mpsc, time::Duration};

    use super::*;

    /// On a file system without extended attributes the last part fails.
    #[test]
    fn events_arrive_until_the_watch_is_dropped() {
        const TIMEOUT: Duration = Duration::from_secs(60);
        let folder = tempfile::tempdir().expect("a folder");
        let (file, log) = (folder.path().join("a.db"), folder.path().join("a.db-wal"));
        fs::write(&file, "").expect("a file");
        let (tell, told) = mpsc::channel();
        let watch =
            FileWatch::start(&file, move |event| tell.send(event).is_ok()).expect("a watch");
        assert!(!watch.await_write(), "there is no log");
        for _ in 0..2 {
            fs::write(&log, "").expect("a new log");
            assert!(watch.await_write());
            fs::write(&log, "one").expect("a write");
            fs::write(&log, "another").expect("a write");
            assert_eq!(told.recv_timeout(TIMEOUT), Ok(FileEvent::Write));
            fs::remove_file(&log).expect("there was a log");
        }
        notify(&file, 7);
        assert_eq!(told.recv_timeout(TIMEOUT), Ok(FileEvent::Turn(7)));
        drop(watch);
        let end = told.recv_timeout(TIMEOUT);
        assert_eq!(end, Err(mpsc::RecvTimeoutError::Disconnected));
    }
}
