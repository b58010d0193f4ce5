//! Starts the command. If the child process needs setup, it first runs this program, which then executes the command.

use std::{
    convert::Infallible,
    env,
    ffi::{CString, OsStr, OsString},
    fs::File,
    io::{self, Read},
    iter,
    os::unix::{
        ffi::OsStrExt,
        process::{CommandExt, parent_id},
    },
    path::{Path, PathBuf},
    process::{self, Command},
    sync::Arc,
};

use nix::unistd::execve;
use rustix::{
    fs::{Access, access},
    io::Errno,
    process::Pid,
};
use signal_hook::consts::SIGPIPE;

use crate::{
    failure::report_exec_error,
    run::{process_group::Group, procfs::this_program, terminal},
};

/// With this first argument, the program replaces itself with the command that follows.
pub(crate) const NAME: &str = "__start";

/// Makes the child put its group in the terminal's foreground. Doing that in the child ensures that Ctrl-C always
/// reaches either `distlock run` or the command, and that the command is never stopped for reading.
const TAKES_TERMINAL: &str = "--take-terminal";
/// Makes the child report errors as JSON.
const JSON: &str = "--json";
/// Tells the child that the command is restarted after a transient failure.
const RESTARTS: &str = "--restart";

/// systemd sets these to the PID of the process that it started, for socket activation and its watchdog
/// (`sd_listen_fds(3)`, `sd_watchdog_enabled(3)`).
const SYSTEMD_PID_VARIABLES: [&str; 2] = ["LISTEN_PID", "WATCHDOG_PID"];
/// Identifies the same process by its pidfd inode. It may be unset.
const LISTEN_PIDFDID: &str = "LISTEN_PIDFDID";

/// A command to start.
#[derive(Debug)]
pub(crate) struct CommandSpec<'a> {
    /// The program and its arguments.
    pub(crate) command: &'a [OsString],
    /// Variables to add to the caller's environment.
    pub(crate) environment: Vec<(&'static str, String)>,
    /// Whether the command starts in the terminal's foreground.
    pub(crate) takes_terminal: bool,
    /// Whether to report errors as JSON.
    pub(crate) json: bool,
    /// Whether the command is restarted after a transient failure.
    pub(crate) restarts: bool,
}

impl CommandSpec<'_> {
    pub(crate) fn spawn_in(self, group: &mut Group) -> io::Result<Pid> {
        if !self.takes_terminal
            && !SYSTEMD_PID_VARIABLES
                .iter()
                .any(|name| env_is_pid(name, process::id()))
        {
            let mut command = Command::new(&self.command[0]);
            command.args(&self.command[1..]);
            match group.spawn(command.envs(self.environment.clone())) {
                // A script without a `#!` line: `main` runs it with a shell.
                Err(error) if error.raw_os_error() == Some(Errno::NOEXEC.raw_os_error()) => {}
                started => return started,
            }
        }
        let mut command = Command::new(this_program()?);
        command.arg(NAME);
        command.args(self.takes_terminal.then_some(TAKES_TERMINAL));
        command.args(self.json.then_some(JSON));
        command.args(self.restarts.then_some(RESTARTS));
        command.arg("--").args(self.command);
        group.spawn(command.envs(self.environment))
    }
}

fn env_is_pid(variable: &str, process: u32) -> bool {
    env::var(variable).is_ok_and(|pid| pid == process.to_string())
}

/// Returns an exit code if the command cannot be executed.
pub(crate) fn main(mut args: impl Iterator<Item = OsString>) -> i32 {
    let options: Vec<_> = args.by_ref().take_while(|arg| arg != "--").collect();
    let has = |option: &str| options.iter().any(|arg| arg == option);
    let name = args.next().unwrap_or_default();
    let args: Vec<_> = args.collect();
    if has(TAKES_TERMINAL) {
        terminal::take();
    }
    let is_wrong_format =
        |error: &io::Error| error.raw_os_error() == Some(Errno::NOEXEC.raw_os_error());
    let binary = find_program(&name).filter(|path| is_binary(path));
    if let Some(Err(error)) = binary.map(|path| exec_binary(&path, &name, &args))
        && is_wrong_format(&error)
    {
        return report_exec_error(&name, &error, has(JSON), has(RESTARTS));
    }
    let error = exec(Command::new(&name).args(&args));
    if is_wrong_format(&error) {
        // The `execvp` of glibc runs a script without `#!` with a shell, but that of musl does not. The shell repeats
        // the search in PATH, and then interprets the file (POSIX, "Command Search and Execution").
        let mut shell = Command::new("/bin/sh");
        exec(
            shell
                .args(["-c", r#"exec "$0" "$@""#])
                .arg(&name)
                .args(&args),
        );
    }
    report_exec_error(&name, &error, has(JSON), has(RESTARTS))
}

/// Whether `name` leads to a file that this user may execute.
pub(crate) fn is_executable(name: &OsStr) -> bool {
    // Without the variable, `execvp` has a default.
    env::var_os("PATH").is_none()
        || find_program(name).is_some_and(|it| it.is_file() && access(it, Access::EXEC_OK).is_ok())
}

/// Returns the file that `execvp` would try first.
fn find_program(name: &OsStr) -> Option<PathBuf> {
    if name.as_bytes().contains(&b'/') {
        return Some(name.into());
    }
    let directories = env::var_os("PATH")?;
    let mut paths = env::split_paths(&directories).map(|directory| directory.join(name));
    paths.find(|path| path.is_file() && access(path, Access::EXEC_OK).is_ok())
}

/// Whether a file has a NUL byte in its first line, as shells check. A script may have binary data further down.
fn is_binary(path: &Path) -> bool {
    let mut start = [0; 80];
    let read = path.is_file().then(|| File::open(path)?.read(&mut start));
    let start = &start[..read.and_then(Result::ok).unwrap_or(0)];
    start
        .iter()
        .take_while(|it| **it != b'\n')
        .any(|it| *it == 0)
}

/// Like [`exec`], but never passes the file to a shell, as the `execvp` of glibc does.
fn exec_binary(path: &Path, name: &OsStr, args: &[OsString]) -> io::Result<Infallible> {
    let c_string = |text: &OsStr| CString::new(text.as_bytes());
    let args = iter::once(name).chain(args.iter().map(OsString::as_os_str));
    let args: Vec<_> = args.map(c_string).collect::<Result<_, _>>()?;
    let variables =
        environment().map(|(name, value)| c_string(&[name, value].join(OsStr::new("="))));
    let variables: Vec<_> = variables.collect::<Result<_, _>>()?;
    let path = c_string(path.as_os_str())?;
    // Rust ignores SIGPIPE, which the command would inherit. A handler is reset to the default instead.
    signal_hook::flag::register(SIGPIPE, Arc::default())?;
    terminal::with_callers_mask(|| execve(&path, &args, &variables)).map_err(io::Error::from)
}

/// This process's environment, with systemd's variables passed on from its parent.
fn environment() -> impl Iterator<Item = (OsString, OsString)> {
    let passed = SYSTEMD_PID_VARIABLES
        .into_iter()
        .filter(|it| env_is_pid(it, parent_id()));
    let passed = Vec::from_iter(passed);
    env::vars_os().filter_map(move |(name, value)| {
        if passed.iter().any(|it| name == *it) {
            return Some((name, process::id().to_string().into()));
        }
        (passed.is_empty() || name != LISTEN_PIDFDID).then_some((name, value))
    })
}

/// Replaces this process with `command`.
fn exec(command: &mut Command) -> io::Error {
    command.env_clear().envs(environment());
    terminal::with_callers_mask(|| command.exec())
}
