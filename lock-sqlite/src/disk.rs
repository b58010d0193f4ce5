//! Checks the file and its directory without opening the file.
//!
//! While a connection is open, no other code may open and close the file: if any descriptor of it is closed, the process loses SQLite's
//! locks on it, <https://www.sqlite.org/howtocorrupt.html#_posix_advisory_locks_canceled_by_a_separate_thread_doing_close_>.

use std::{
    io,
    path::{Path, PathBuf},
};

use lock_core::Finding;

/// Reports whether the file is on a local disk.
pub(crate) fn finding(file: &Path) -> Finding {
    let path = file.display();
    if let Some(what) = second_name(file) {
        return Finding::risk(
            "disk",
            format!("the file {path} {what}"),
            "each name has its own side files, and so its own locks; share the file's directory instead",
        );
    }
    // "All processes using a database must be on the same host computer", <https://www.sqlite.org/wal.html>
    match network_fs_name(file) {
        // These also serve local directories, as in gVisor, and then all processes may well share one kernel.
        Some(name @ ("FUSE" | "9P")) => Finding::warning(
            "disk",
            format!("the file {path} may be on a network file system ({name})"),
            "locks do not work across machines, nor between a virtual machine and its host",
        ),
        Some(name) => Finding::risk(
            "disk",
            format!("the file {path} is on a network file system ({name})"),
            "locks do not work across machines and may be unreliable on one; move the file to a local disk",
        ),
        None if !cfg!(target_os = "linux") => Finding::note(
            "disk",
            format!("the file is {path}, on a file system of unknown type"),
            "make sure that it is a local disk",
        ),
        None => Finding::ok("disk", format!("the file is {path}")),
    }
}

/// Describes how the file has a name in another place, apart from symbolic links, which SQLite resolves.
/// <https://www.sqlite.org/howtocorrupt.html#_multiple_links_to_the_same_file>
#[cfg(unix)]
fn second_name(path: &Path) -> Option<&'static str> {
    use std::os::unix::fs::MetadataExt;
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
        // statx(2) reports this since Linux 5.8.
        let found = statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
        if found.is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)) {
            return Some("is mounted without its directory");
        }
    }
    (path.metadata().ok()?.nlink() > 1).then_some("has another hard link")
}

#[cfg(not(unix))]
fn second_name(_path: &Path) -> Option<&'static str> {
    None
}

/// The name of the network file system that the file is on.
#[cfg(target_os = "linux")]
fn network_fs_name(path: &Path) -> Option<&'static str> {
    // The kernel's magic numbers, <https://man7.org/linux/man-pages/man2/statfs.2.html>
    const NETWORKS: [(u32, &str); 11] = [
        (0x6969, "NFS"),
        (0xff53_4d42, "CIFS"),
        (0xfe53_4d42, "SMB2"),
        (0x517b, "SMB"),
        (0x0102_1997, "9P"),
        (0x00c3_6400, "Ceph"),
        (0x5346_414f, "AFS"),
        (0x0bd0_0bd0, "Lustre"),
        (0x6573_5546, "FUSE"),
        (0x6b41_4653, "kAFS"),
        (0x7461_636f, "OCFS2"),
    ];
    let kind = rustix::fs::statfs(path).ok()?.f_type as u32;
    let (_, name) = NETWORKS.iter().find(|(magic, _)| *magic == kind)?;
    Some(name)
}

/// Only Linux reports the kind of a file system.
#[cfg(not(target_os = "linux"))]
fn network_fs_name(_path: &Path) -> Option<&'static str> {
    None
}

/// The device and inode of a file.
pub(crate) type FileId = (u64, u64);

/// Returns the identity of a file, or `None` if it does not exist.
#[cfg(unix)]
pub(crate) fn file_id(path: &Path) -> io::Result<Option<FileId>> {
    use std::os::unix::fs::MetadataExt;
    match path.metadata() {
        Ok(file) => Ok(Some((file.dev(), file.ino()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Windows does not delete a file that SQLite has open (`winOpen` in its source omits `FILE_SHARE_DELETE`).
#[cfg(not(unix))]
pub(crate) fn file_id(_path: &Path) -> io::Result<Option<FileId>> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Resolves the symbolic links in the path of a file that may not exist yet. SQLite keeps the side files beside that path
/// (`unixFullPathname` in its source).
pub(crate) fn resolve(path: &Path) -> PathBuf {
    const MAX_LINKS: usize = 40;
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        let Ok(target) = path.read_link() else { break };
        path.pop();
        path.push(target);
    }
    let directory = path.parent().and_then(|it| it.canonicalize().ok());
    match (directory, path.file_name()) {
        (Some(directory), Some(name)) => directory.join(name),
        _ => path,
    }
}

/// Checks that this user has write permission for `path`.
#[cfg(unix)]
pub(crate) fn check_writable(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::access(path, rustix::fs::Access::WRITE_OK)?)
}

#[cfg(not(unix))]
pub(crate) fn check_writable(path: &Path) -> io::Result<()> {
    if path.metadata()?.permissions().readonly() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(())
}

/// Whether the file exists, and this user has all permissions that SQLite needs to open it.
pub(crate) fn is_usable(path: &Path) -> bool {
    path.is_file()
        && check_writable(path).is_ok()
        && path
            .parent()
            .is_some_and(|directory| check_writable(directory).is_ok())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    #[test]
    fn is_usable_requires_an_existing_file() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let file = directory.path().join("locks.db");
        assert!(!super::is_usable(&file), "the file does not exist");
        std::fs::write(&file, "").expect("create a file");
        assert!(super::is_usable(&file));
        assert!(!super::is_usable(directory.path()));
        assert!(!super::is_usable(
            &directory.path().join("missing/locks.db")
        ));
    }

    #[test]
    fn network_fs_name_is_none_for_local_disk() {
        let file = tempfile::NamedTempFile::new().expect("create a file");
        assert_eq!(super::network_fs_name(file.path()), None);
    }
}
