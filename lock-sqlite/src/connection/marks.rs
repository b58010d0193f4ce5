//! Keeps the files marked as in use, even if the application opens and closes them, as a backup does.
//!
//! SQLite marks them with POSIX read locks, and a process loses those when it closes any descriptor of the file. Another process
//! then takes itself for the only user: it truncates the `-shm` file when it opens the database (`unixLockSharedMemory` in
//! SQLite's source), and deletes the WAL when it closes it (`sqlite3WalClose`).
//!
//! An open file description lock conflicts with POSIX locks, but lasts until its own descriptor is closed. So the same bytes are
//! locked again in that way. <https://man7.org/linux/man-pages/man2/fcntl_locking.2.html>
//!
//! The process also loses the write lock of a statement in progress. SQLite takes that lock anew for each write, and would conflict
//! with a copy of it. So writers also lock a byte that SQLite does not use.

pub(super) use imp::UsageMarks;

// On 32-bit systems, these locks need `flock64`, which nix does not pass.
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
mod imp {
    use std::{fs::File, ops::Range, path::Path};

    use nix::{
        errno::Errno,
        fcntl::{FcntlArg, fcntl},
        libc,
    };

    /// The bytes of the database that its readers lock: `SHARED_FIRST` and `SHARED_SIZE` in SQLite's source.
    const SHARED: Range<i64> = 0x4000_0002..0x4000_0200;
    /// The byte of the `-shm` file that its users lock: `UNIX_SHM_DMS`.
    const DEAD_MAN_SWITCH: Range<i64> = 128..129;
    /// The byte of the `-shm` file that writers lock. SQLite's locks end with the switch.
    const WRITER: Range<i64> = 1024..1025;

    /// The descriptors that have the locks. They must stay open for as long as any connection of this process is.
    #[derive(Debug)]
    pub(crate) struct UsageMarks {
        database: Option<File>,
        index: Option<File>,
    }

    impl UsageMarks {
        /// Locks the files, which a connection must have open. A failure leaves only SQLite's own locks.
        pub(crate) fn set(database: &Path, index: &Path) -> Self {
            let open = |path: &Path, bytes| {
                let file = File::options()
                    .read(true)
                    .write(true)
                    .open(path)
                    .or_else(|_| File::open(path))
                    .inspect_err(|error| tracing::debug!(%error, "cannot open the lock file"))
                    .ok()?;
                lock(&file, libc::F_RDLCK, bytes);
                Some(file)
            };
            Self {
                database: open(database, SHARED),
                index: open(index, DEAD_MAN_SWITCH),
            }
        }

        /// Returns `false` if another process is writing.
        pub(crate) fn begin_writing(&self) -> bool {
            self.index
                .iter()
                .all(|file| lock(file, libc::F_WRLCK, WRITER))
        }

        pub(crate) fn end_writing(&self) {
            if let Some(file) = &self.index {
                lock(file, libc::F_UNLCK, WRITER);
            }
        }

        /// Lets the last connection of all processes delete the side files. Either lock prevents that (`unixIsSharingShmNode`).
        pub(crate) fn allow_cleanup(&self) {
            for (file, bytes) in [(&self.database, SHARED), (&self.index, DEAD_MAN_SWITCH)] {
                if let Some(file) = file {
                    lock(file, libc::F_UNLCK, bytes);
                }
            }
        }
    }

    /// Returns `false` after a conflict.
    fn lock(file: &File, kind: libc::c_int, bytes: Range<i64>) -> bool {
        let lock = libc::flock {
            l_type: kind as libc::c_short,
            l_whence: libc::SEEK_SET as libc::c_short,
            l_start: bytes.start,
            l_len: bytes.end - bytes.start,
            l_pid: 0,
        };
        match fcntl(file, FcntlArg::F_OFD_SETLK(&lock)) {
            Ok(_) => {}
            Err(Errno::EAGAIN) => return false,
            Err(error) => tracing::debug!(%error, "cannot mark the lock file as in use"),
        }
        true
    }
}

#[cfg(not(all(target_os = "linux", target_pointer_width = "64")))]
mod imp {
    use std::path::Path;

    /// Nothing, since this system has no such locks.
    #[derive(Debug)]
    pub(crate) struct UsageMarks;

    impl UsageMarks {
        pub(crate) fn set(_database: &Path, _index: &Path) -> Self {
            Self
        }

        pub(crate) fn begin_writing(&self) -> bool {
            true
        }

        pub(crate) fn end_writing(&self) {}

        pub(crate) fn allow_cleanup(&self) {}
    }
}
