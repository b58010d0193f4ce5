//! The database file and its side files, as all connections of this process have them open.
//!
//! SQLite does not notice when they are deleted, and a process would go on granting locks in files that no other process sees.
//! So each statement first compares them with their paths.
//!
//! The connections of a process share one mapping of the `-shm` file for each database inode (`unixOpenSharedMemory` in SQLite's
//! source). A connection to the new files can therefore be opened only after the last one to the old files has closed.

use std::{
    cmp::Ordering,
    fs,
    path::{Path, PathBuf},
    process,
    sync::{Arc, Weak, atomic::AtomicBool},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use sqlx::sqlite::SqliteConnectOptions;

use super::{State as ConnectionState, marks::UsageMarks};
use crate::disk::{self, FileId};

/// After this long, a writer's mark is ignored and only SQLite's lock counts. A forked child keeps the mark of a parent that
/// was killed during a write.
const STALE_MARK: Duration = Duration::from_secs(2);

/// The identities of the database, its WAL and its `-shm` file.
type FileIds = [Option<FileId>; 3];

/// What all handles of this process share for one path.
#[derive(Debug)]
pub(crate) struct Files {
    /// The database, its WAL and its `-shm` file.
    paths: [PathBuf; 3],
    process: u32,
    /// Whether the tables for shared locks are known to exist. A new file then gets them as well.
    pub(crate) has_sharing: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The number of [`Registration`]s.
    used: usize,
    /// The number of connections that SQLite has not closed yet. sqlx does that on each connection's thread.
    unclosed: usize,
    /// Whether new connections must wait until `unclosed` is zero.
    is_closing: bool,
    /// `None` until a connection has opened the files.
    ids: Option<FileIds>,
    marks: Option<UsageMarks>,
    /// The number of [`Writing`]s, which share one mark.
    writing: usize,
    /// Since when another process has had that mark at every try.
    blocked_since: Option<Instant>,
    connections: Vec<Weak<tokio::sync::Mutex<ConnectionState>>>,
}

/// The right to have one connection open. Drop it before that connection.
#[derive(Debug)]
pub(crate) struct Registration(Arc<Files>);

/// Keeps other processes from writing. SQLite orders the writes of this one without file locks.
pub(super) struct Writing<'a>(&'a Files);

/// Dropped when SQLite has closed a connection.
struct Unclosed(Arc<Files>);

impl Files {
    pub(super) fn of(path: &Path) -> Arc<Self> {
        /// A forked child has a copy of its parent's entries, but none of their connections.
        static ALL: Mutex<Vec<Weak<Files>>> = Mutex::new(Vec::new());
        let (path, process) = (disk::resolve(path), process::id());
        let mut all = ALL.lock();
        all.retain(|files| files.strong_count() > 0);
        let mut open = all.iter().filter_map(Weak::upgrade);
        if let Some(files) = open.find(|it| it.process == process && it.paths[0] == path) {
            return files;
        }
        let files = Arc::new(Self {
            paths: ["", "-wal", "-shm"].map(|suffix| {
                let mut path = path.clone().into_os_string();
                path.push(suffix);
                path.into()
            }),
            process,
            has_sharing: AtomicBool::new(false),
            state: Mutex::default(),
        });
        all.push(Arc::downgrade(&files));
        files
    }

    /// Lets other connections close this one when the files have been deleted.
    pub(super) fn add(&self, connection: &Arc<tokio::sync::Mutex<ConnectionState>>) {
        let connections = &mut self.state.lock().connections;
        connections.retain(|it| it.strong_count() > 0);
        connections.push(Arc::downgrade(connection));
    }

    /// Waits until a connection may be opened, and adds what tracks it to `options`. The caller must have no other.
    pub(super) async fn register(
        self: &Arc<Self>,
        options: SqliteConnectOptions,
    ) -> (Registration, SqliteConnectOptions) {
        while !self.try_register() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // SQLite destroys a collation after it has closed the connection's files (`sqlite3LeaveMutexAndCloseZombie`). sqlx has no
        // other way to tell when a dropped connection is closed.
        let unclosed = Unclosed(self.clone());
        let options = options.collation("distlock", move |_, _| {
            let _ = &unclosed;
            Ordering::Equal
        });
        (Registration(self.clone()), options)
    }

    /// Returns `None` if another process is writing.
    pub(super) fn try_write(&self) -> Option<Writing<'_>> {
        let mut state = self.state.lock();
        if state.marks.iter().all(UsageMarks::begin_writing) {
            state.blocked_since = None;
        } else if state
            .blocked_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            < STALE_MARK
        {
            return None;
        }
        state.writing += 1;
        Some(Writing(self))
    }

    fn try_register(&self) -> bool {
        let mut state = self.state.lock();
        self.give_up_if_moved(&mut state);
        if !state.is_closing {
            if state.unclosed == 0 {
                self.remove_index_without_database();
            }
            state.used += 1;
            state.unclosed += 1;
            return true;
        }
        // A connection that is in use is closed by its next statement, or by a later call of this function.
        let connections = state.connections.iter().filter_map(Weak::upgrade);
        let connections = Vec::from_iter(connections);
        let idle = connections
            .iter()
            .filter_map(|it| it.try_lock().ok()?.take());
        let idle = Vec::from_iter(idle);
        // Dropping a connection locks the state.
        drop(state);
        drop(idle);
        false
    }

    /// Starts closing the connections if their files are no longer in place.
    fn give_up_if_moved(&self, state: &mut State) {
        if state.is_closing || self.are_in_place(state.ids) {
            return;
        }
        let path = self.paths[0].display();
        tracing::warn!(
            "the lock file {path} or a side file was deleted or replaced; locks may be lost"
        );
        self.remove_orphans(state.ids.unwrap_or_default());
        state.is_closing = true;
    }

    /// Whether the paths still lead to these files. A path that cannot be examined counts as unchanged.
    fn are_in_place(&self, ids: Option<FileIds>) -> bool {
        let mut files = self.paths.iter().zip(ids.into_iter().flatten());
        files.all(|(path, id)| disk::file_id(path).ok().is_none_or(|now| now == id))
    }

    /// Deletes the side files that describe a file that is gone, because SQLite would apply them to its successor.
    /// <https://www.sqlite.org/howtocorrupt.html#_mispairing_database_files_and_hot_journals>
    fn remove_orphans(&self, ids: FileIds) {
        let is_in_place =
            |(path, id): &(&PathBuf, _)| disk::file_id(path).is_ok_and(|now| now == *id);
        let rest = self.paths.iter().zip(ids).skip_while(is_in_place);
        for (path, _) in rest.filter(is_in_place) {
            let _ = fs::remove_file(path);
        }
    }

    /// Does the same for a process that finds only the side files. SQLite deletes such a WAL (`pagerOpenWalIfPresent`), but keeps
    /// the `-shm` file if a process has it open. A new database is created before its `-shm` file, so the order of the checks
    /// leaves that alone.
    fn remove_index_without_database(&self) {
        let [database, _, index] = &self.paths;
        if let Ok(id @ Some(_)) = disk::file_id(index)
            && matches!(disk::file_id(database), Ok(None))
            && disk::file_id(index).is_ok_and(|now| now == id)
        {
            let _ = fs::remove_file(index);
        }
    }
}

impl Registration {
    /// Records that the connection has read the database, and so has all files open.
    pub(super) fn record_open(&self) {
        let (paths, mut state) = (&self.0.paths, self.0.state.lock());
        if state.ids.is_none() {
            state.ids = Some(paths.each_ref().map(|it| disk::file_id(it).ok().flatten()));
            state.marks = Some(UsageMarks::set(&paths[0], &paths[2]));
        }
    }

    /// Whether other processes would open the same files as this connection has.
    pub(super) fn is_current(&self) -> bool {
        let state = self.0.state.lock();
        let (is_closing, ids) = (state.is_closing, state.ids);
        drop(state);
        !is_closing && self.0.are_in_place(ids)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // A forked child shares its parent's marks.
        if self.0.process != process::id() {
            return;
        }
        let mut state = self.0.state.lock();
        state.used -= 1;
        self.0.give_up_if_moved(&mut state);
        // The last connection to close copies the WAL into the database and deletes the side files by name. The marks prevent
        // that, which is right only if those names now belong to other files.
        if state.used == 0 && state.unclosed > 0 && !state.is_closing {
            state.marks.iter().for_each(UsageMarks::allow_cleanup);
            state.is_closing = true;
        }
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.writing -= 1;
        if state.writing == 0 {
            state.marks.iter().for_each(UsageMarks::end_writing);
        }
    }
}

impl Drop for Unclosed {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.unclosed -= 1;
        if state.unclosed == 0 {
            // Closing the marks' descriptors would drop the POSIX locks of any connection that was open.
            (state.marks, state.ids, state.is_closing) = (None, None, false);
        }
    }
}
