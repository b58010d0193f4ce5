//! Reads processes from Linux's /proc. Finds none on other systems.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    process,
};

use nix::unistd::{Pid, getpgid, getsid};

/// A process. An ID from outside this PID namespace is 0.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub(crate) pid: i32,
    pub(crate) name: String,
    pub(crate) parent: i32,
    pub(crate) group: i32,
    pub(crate) session: i32,
    /// In clock ticks since boot.
    pub(crate) start_time: u64,
    is_zombie: bool,
}

impl Process {
    /// Returns `None` if the process has exited.
    pub(crate) fn read(pid: i32) -> Option<Self> {
        Self::read_unreaped(pid).filter(|it| !it.is_zombie)
    }

    fn read_unreaped(pid: i32) -> Option<Self> {
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The name may contain any byte. The fields are numbered as in `proc_pid_stat(5)`.
        let (name, rest) = stat.split_once('(')?.1.rsplit_once(") ")?;
        let field = |number: usize| rest.split(' ').nth(number - 3);
        // A process also shows as a zombie if only its main thread has exited.
        let threads: u32 = field(20)?.parse().ok()?;
        Some(Self {
            is_zombie: matches!(field(3)?, "Z" | "X") && threads <= 1,
            pid,
            name: name.to_owned(),
            parent: field(4)?.parse().ok()?,
            group: field(5)?.parse().ok()?,
            session: field(6)?.parse().ok()?,
            start_time: field(22)?.parse().ok()?,
        })
    }

    /// Distinguishes the process from a later one with the same PID.
    pub(crate) fn identity(&self) -> (i32, u64) {
        (self.pid, self.start_time)
    }

    pub(crate) fn is_running(&self) -> bool {
        Self::read(self.pid).is_some_and(|now| now.identity() == self.identity())
    }

    /// The arguments after the program's name.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let line = self.file("cmdline").unwrap_or_default();
        line.split_terminator('\0')
            .skip(1)
            .map(Into::into)
            .collect()
    }

    /// Whether its real user ID is 0.
    pub(crate) fn is_root(&self) -> bool {
        self.file("status")
            .is_some_and(|it| it.contains("\nUid:\t0\t"))
    }

    /// Returns a variable of the environment that the process was started with.
    pub(crate) fn variable(&self, name: &str) -> Option<String> {
        self.file("environ")?
            .split('\0')
            .find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
            .map(Into::into)
    }

    fn file(&self, name: &str) -> Option<String> {
        let bytes = fs::read(format!("/proc/{}/{name}", self.pid)).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// Returns the session of a process, or of this one for 0. That takes one system call, and no read from /proc.
pub(crate) fn session_of(pid: i32) -> Option<i32> {
    getsid(Some(Pid::from_raw(pid))).ok().map(Pid::as_raw)
}

/// Like [`session_of`], for the process group.
pub(crate) fn group_of(pid: i32) -> Option<i32> {
    getpgid(Some(Pid::from_raw(pid))).ok().map(Pid::as_raw)
}

/// Reads the running processes whose PIDs pass `filter`, oldest first.
pub(crate) fn scan(filter: impl Fn(i32) -> bool) -> Vec<Process> {
    let mut processes = scan_with_zombies(filter);
    processes.retain(|it| !it.is_zombie);
    processes
}

pub(crate) fn scan_with_zombies(filter: impl Fn(i32) -> bool) -> Vec<Process> {
    if !has_own_pids() {
        return Vec::new();
    }
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut processes: Vec<_> = entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid| filter(*pid))
        .filter_map(Process::read_unreaped)
        .collect();
    processes.sort_by_key(|process| process.start_time);
    processes
}

/// Returns the children of this process, if the kernel lists them (`proc_tid_children(5)`). The list can miss a child
/// only while another one is being reaped.
pub(crate) fn children() -> Option<Vec<i32>> {
    let mut children = Vec::new();
    for thread in fs::read_dir("/proc/self/task").ok()? {
        let listed = fs::read_to_string(thread.ok()?.path().join("children")).ok()?;
        children.extend(listed.split(' ').filter_map(|pid| pid.parse::<i32>().ok()));
    }
    has_own_pids().then_some(children)
}

/// After `unshare --pid` without a new mount, /proc has the PIDs of another namespace (`pid_namespaces(7)`).
fn has_own_pids() -> bool {
    let own_pid = process::id().to_string();
    fs::read_link("/proc/self").is_ok_and(|pid| pid == Path::new(&own_pid))
}

/// The running program, even if its file was replaced in the meantime.
pub(crate) fn this_program() -> io::Result<PathBuf> {
    if cfg!(target_os = "linux") {
        Ok("/proc/self/exe".into())
    } else {
        env::current_exe()
    }
}
