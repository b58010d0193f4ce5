//! Finds and signals the processes of a job, for both `distlock run` and its supervisor.
//!
//! A job starts in the supervisor's process group, the *main group*, but `timeout` and shells with job control
//! create more groups. The command and a group that it leads are known by its PID. On Linux, the job also includes
//! every descendant that is still in the session, or in one that `su` has started for the job.
//!
//! An orphan's ancestry is lost. It belongs to the job if it was seen there before, if `distlock run` has adopted it
//! and can adopt nothing else, or if its environment has the job's ID.

use std::{collections::HashSet, env};

use rustix::{
    io::Errno,
    process::{
        Pid, Signal, getpid, kill_process, kill_process_group, test_kill_process,
        test_kill_process_group,
    },
};

use crate::run::{
    procfs::{self, Process},
    su, supervisor,
};

/// The IDs of all enclosing jobs. The settings loader would warn about an unknown name that starts with `DISTLOCK_`.
const JOB_IDS: &str = "_DISTLOCK_JOBS";

/// Whether a signal is meant to terminate the job. Others go only to the main group and the command's.
pub(crate) fn is_terminating(signal: Signal) -> bool {
    signal == Signal::KILL || crate::signals::is_termination_request(signal.as_raw())
}

/// Which of the job's other process groups receive a terminating signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    AllGroups,
    /// Only those of `timeout`, which leaves its group without its parent's knowledge. A process manager creates groups
    /// to shield its workers from signals, and stops them in its own way.
    TimeoutGroups,
}

/// The PID of a child of `distlock run`, which is also the ID of any group that the child leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leader {
    Unreaped(Pid),
    /// The ID is reserved only while the group has members (POSIX, "Process ID Reuse").
    Reaped(Pid),
    None,
}

impl Leader {
    /// Returns the ID, unless it may have been reused.
    fn id(&mut self) -> Option<Pid> {
        if let Self::Reaped(id) = *self
            && (test_kill_process_group(id) == Err(Errno::SRCH)
                || test_kill_process(id) != Err(Errno::SRCH))
        {
            *self = Self::None;
        }
        match *self {
            Self::Unreaped(id) | Self::Reaped(id) => Some(id),
            Self::None => None,
        }
    }
}

/// The processes of a job.
#[derive(Debug)]
pub(crate) struct ProcessTree {
    supervisor: Leader,
    command: Leader,
    /// The supervisor's identity; `None` without /proc.
    job_id: Option<(i32, u64)>,
    /// Whether every child of this process belongs to the job.
    owns_all_children: bool,
    /// The identities of the members at the last scan.
    known: HashSet<(i32, u64)>,
    /// This process's session, and those that `su` has started.
    pub(crate) sessions: Vec<i32>,
}

impl ProcessTree {
    pub(crate) fn new(supervisor: Pid, owns_all_children: bool) -> Self {
        Self {
            supervisor: Leader::Unreaped(supervisor),
            command: Leader::None,
            job_id: Process::read(supervisor.as_raw_pid()).map(|process| process.identity()),
            owns_all_children,
            known: HashSet::new(),
            sessions: Vec::from_iter(procfs::session_of(0)),
        }
    }

    /// The environment variable that marks the command and its descendants.
    pub(crate) fn marker(&self) -> Option<(&'static str, String)> {
        let (pid, start_time) = self.job_id?;
        let outer = env::var(JOB_IDS).map_or(String::new(), |outer| outer + ",");
        Some((JOB_IDS, format!("{outer}{pid}-{start_time}")))
    }

    fn has_marker(&self, process: &Process) -> bool {
        self.job_id.is_some_and(|(pid, start_time)| {
            let has_id = |ids: String| ids.split(',').any(|id| id == format!("{pid}-{start_time}"));
            process.start_time >= start_time && process.variable(JOB_IDS).is_some_and(has_id)
        })
    }

    pub(crate) fn set_command(&mut self, command: Pid) {
        self.command = Leader::Unreaped(command);
    }

    /// Records that a child of `distlock run` was reaped, and forgets the groups that are empty as a result.
    pub(crate) fn reaped(&mut self, pid: Pid) {
        for leader in [&mut self.supervisor, &mut self.command] {
            if *leader == Leader::Unreaped(pid) {
                *leader = Leader::Reaped(pid);
            }
            leader.id();
        }
    }

    /// Returns `None` once the main group is empty.
    pub(crate) fn main_group(&mut self) -> Option<Pid> {
        self.supervisor.id()
    }

    /// The group that the command has created for itself, if any.
    pub(crate) fn command_group(&mut self) -> Option<Pid> {
        let id = self.command.id()?;
        (test_kill_process_group(id) != Err(Errno::SRCH)).then_some(id)
    }

    /// The running processes of the job without the supervisor; empty without /proc.
    pub(crate) fn members(&mut self) -> Vec<Process> {
        self.scan().0
    }

    /// Whether the job certainly has no process but the supervisor. This needs no scan, because every other one would
    /// descend from a child of `distlock run`, which adopts orphans.
    pub(crate) fn is_empty(&mut self) -> bool {
        let supervisor = self.supervisor.id().map(Pid::as_raw_pid);
        procfs::children().is_some_and(|all| all.iter().all(|pid| Some(*pid) == supervisor))
    }

    /// The descendants that have left the job, and that `distlock run` has adopted now that the job is over.
    pub(crate) fn survivors(&self) -> Vec<Process> {
        let (this, children) = (getpid().as_raw_pid(), procfs::children());
        let mut found = procfs::scan(|pid| children.as_ref().is_none_or(|it| it.contains(&pid)));
        found.retain(|it| it.parent == this && (self.owns_all_children || self.has_marker(it)));
        found
    }

    /// Splits the processes of the job's sessions into its members and the others.
    fn scan(&mut self) -> (Vec<Process>, Vec<Process>) {
        let leaders = self.leaders();
        loop {
            let is_in_session =
                |pid| procfs::session_of(pid).is_some_and(|it| self.sessions.contains(&it));
            let mut found = procfs::scan(is_in_session);
            found.retain(|process| Some(process.identity()) != self.job_id);
            let is_member = |it: &Process| leaders.contains(&it.group) || self.owns(it, &leaders);
            let (mut members, mut others) = found.into_iter().partition(is_member);
            move_descendants(&mut members, &mut others);
            self.known = members.iter().map(Process::identity).collect();
            if !self.add_sessions_of_su(&members) {
                return (members, others);
            }
        }
    }

    /// Whether a process in one of the job's sessions is a member, whatever its group and ancestors.
    fn owns(&self, process: &Process, leaders: &[i32]) -> bool {
        leaders.contains(&process.pid)
            || self.known.contains(&process.identity())
            || (self.owns_all_children && process.parent == getpid().as_raw_pid())
            || self.has_marker(process)
    }

    /// Returns whether a member has started a session that was not known yet.
    fn add_sessions_of_su(&mut self, members: &[Process]) -> bool {
        let all_su = Vec::from_iter(members.iter().filter(|it| su::is_su(it)));
        if all_su.is_empty() {
            return false;
        }
        let is_new = |pid| procfs::session_of(pid) == Some(pid) && !self.sessions.contains(&pid);
        // After Ctrl-C, `su` terminates its child at once, but reaps it only after two seconds (`su-common.c`).
        let mut started = procfs::scan_with_zombies(is_new);
        started.retain(|leader| {
            let parent = all_su.iter().find(|it| it.pid == leader.parent);
            parent.is_some_and(|parent| su::has_started_session(parent, leader))
        });
        self.sessions.extend(started.iter().map(|it| it.session));
        !started.is_empty()
    }

    fn leaders(&mut self) -> Vec<i32> {
        let ids = [self.supervisor.id(), self.command.id()];
        ids.into_iter().flatten().map(Pid::as_raw_pid).collect()
    }

    /// Signals the main group, the command and its group and, with a terminating signal, the groups in `reach`.
    pub(crate) fn signal(&mut self, signal: Signal, reach: Reach) {
        let main_group = self.main_group();
        self.send(signal, reach, main_group);
    }

    /// Like [`Self::signal`], for a signal that the main group has received already.
    pub(crate) fn relay(&mut self, signal: Signal, reach: Reach) {
        self.send(signal, reach, None);
    }

    fn send(&mut self, signal: Signal, reach: Reach, main_group: Option<Pid>) {
        if signal == Signal::KILL {
            self.stop_groups(main_group);
        }
        // Scanning first finds children before they are orphaned, and spares those that a signal handler starts.
        let (mut members, mut others) = if is_terminating(signal) {
            self.scan()
        } else {
            Default::default()
        };
        if signal != Signal::KILL {
            remove_nested_jobs(&mut members);
            others.extend(remove_children_of_su(&mut members));
        }
        if reach == Reach::TimeoutGroups {
            remove_workers(&mut members, self.leaders());
        }
        for group in [main_group, self.command.id()].into_iter().flatten() {
            let _ = kill_process_group(group, signal);
        }
        let mut signaled_groups = self.leaders();
        let mut signaled_processes = Vec::new();
        for member in members {
            if signaled_groups.contains(&member.group) || !member.is_running() {
                continue;
            }
            // A signal to a group also reaches the children forked since the scan. But a process can join a group
            // of the caller, and `kill(2)` takes group 1 to mean all processes.
            if member.group > 1 && others.iter().all(|other| other.group != member.group) {
                signaled_groups.push(member.group);
                let _ = Pid::from_raw(member.group).map(|id| kill_process_group(id, signal));
            } else {
                signaled_processes.push(member.pid);
                let _ = Pid::from_raw(member.pid).map(|pid| kill_process(pid, signal));
            }
        }
        if let Leader::Unreaped(command) = self.command
            && let Some(group) = procfs::group_of(command.as_raw_pid())
            && !signaled_groups.contains(&group)
            && !signaled_processes.contains(&command.as_raw_pid())
        {
            let _ = kill_process(command, signal);
        }
    }

    /// Stops whole groups with one system call each, because a scan of a large job can outlast the lease. Unlike
    /// SIGKILL, that keeps the ancestry that the scan needs. Only group leaders are read from /proc.
    fn stop_groups(&mut self, main_group: Option<Pid>) {
        for group in [main_group, self.command.id()].into_iter().flatten() {
            let _ = kill_process_group(group, Signal::STOP);
        }
        if let Leader::Unreaped(supervisor) = self.supervisor {
            // It must still act if this process is paused now.
            let _ = kill_process(supervisor, Signal::CONT);
        }
        let mut groups = self.leaders();
        for leader in procfs::scan(|pid| pid > 1 && procfs::group_of(pid) == Some(pid)) {
            let is_child = leader.parent > 0
                && procfs::group_of(leader.parent).is_some_and(|it| groups.contains(&it));
            let is_member = if self.sessions.contains(&leader.session) {
                is_child || self.owns(&leader, &[])
            } else {
                let is_step = |it: Process| su::is_su(&it) && su::has_started_session(&it, &leader);
                is_child && Process::read(leader.parent).is_some_and(is_step)
            };
            if is_member && !groups.contains(&leader.pid) {
                groups.push(leader.pid);
                // If its parent exits before the scan, it must not stay stopped.
                self.known.insert(leader.identity());
                let _ = Pid::from_raw(leader.pid).map(|id| kill_process_group(id, Signal::STOP));
            }
        }
    }

    /// Stops every member, so that none can fork, or react to the death of another. The supervisor gives `main_group`
    /// only if it has left that group.
    pub(crate) fn freeze(&mut self, main_group: Option<Pid>) {
        self.stop_groups(main_group);
        let mut seen = HashSet::new();
        // A member that may not be signaled could fork forever, so the number of scans is limited.
        for _ in 0..8 {
            let mut members = self.members();
            members.retain(|member| seen.insert(member.identity()));
            if members.is_empty() {
                return;
            }
            for member in members.iter().filter(|member| member.is_running()) {
                let _ = Pid::from_raw(member.pid).map(|pid| kill_process(pid, Signal::STOP));
            }
        }
    }
}

/// Moves the descendants of `family` from `others` to `family`.
fn move_descendants(family: &mut Vec<Process>, others: &mut Vec<Process>) {
    let mut next = 0;
    while let Some((pid, start_time)) = family.get(next).map(Process::identity) {
        let is_child = |it: &mut Process| it.parent == pid && it.start_time >= start_time;
        family.extend(others.extract_if(.., is_child));
        next += 1;
    }
}

/// Removes the members that are neither in `groups` nor in a group of `timeout`, and their descendants.
fn remove_workers(members: &mut Vec<Process>, mut groups: Vec<i32>) {
    // `timeout` may be installed with a prefix, as in `gtimeout`.
    let timeouts = members.iter().filter(|it| it.name.ends_with("timeout"));
    groups.extend(timeouts.map(|it| it.pid));
    let workers = members.extract_if(.., |it| !groups.contains(&it.group));
    move_descendants(&mut workers.collect(), members);
}

/// Removes the descendants of each nested `distlock run`, which forwards signals itself. Many programs skip their
/// cleanup after a second signal.
fn remove_nested_jobs(members: &mut Vec<Process>) {
    let runs: Vec<_> = members
        .iter()
        .filter(|it| it.pid == it.group && it.arguments() == [supervisor::NAME])
        .map(|supervisor| supervisor.parent)
        .collect();
    let runs = members.iter().filter(|member| runs.contains(&member.pid));
    move_descendants(&mut runs.cloned().collect(), members);
}

/// Removes and returns the session leaders to which `su` forwards the signal.
fn remove_children_of_su(members: &mut Vec<Process>) -> Vec<Process> {
    let all_su = Vec::from_iter(members.iter().filter(|it| su::is_su(it)).map(|it| it.pid));
    let is_child = |it: &mut Process| it.pid == it.session && all_su.contains(&it.parent);
    members.extract_if(.., is_child).collect()
}

#[cfg(test)]
mod tests {
    use std::{os::unix::process::CommandExt, process::Command};

    use super::*;

    #[test]
    fn reused_pid_is_not_a_group_of_the_job() -> std::io::Result<()> {
        let mut stranger = Command::new("sleep").arg("600").process_group(0).spawn()?;
        let id = Leader::Reaped(Pid::from_child(&stranger)).id();
        stranger.kill()?;
        stranger.wait()?;
        assert_eq!(id, None);
        Ok(())
    }
}
