//! Command lines with their exit codes. Those of a table run in their order on one store.

use crate::support::{Place, output};

/// Nobody has `free`, and `held` has a long lease.
const EXCLUSIVE: &[(&str, i32)] = &[
    ("try held --ttl 10m --label painter", 0),
    // The code of the command.
    ("run free -- true", 0),
    ("run free -- false", 1),
    ("run free -- sh -c exit\t77", 77),
    ("run free -- sh -c kill\t-KILL\t$$", 137),
    ("run free -- no-such-command", 127),
    ("run free -- /etc/passwd", 126),
    // Each option.
    ("run --ttl 5s --label me --wait 1m free -- true", 0),
    ("run free --ttl 1h30m --grace 100ms --no-wait -- true", 0),
    ("run free --on-lost kill --on-ask warn -- true", 0),
    ("run free --on-lost warn --on-ask end -- true", 0),
    ("run free --max-hold=1h --min-hold=1ms -- true", 0),
    (
        "run free --owner 0123456789abcdef0123456789abcdef -- true",
        0,
    ),
    ("--json --exit-code-base 100 run free -- true", 0),
    ("run --json free --exit-code-base=100 -- true", 0),
    ("run free --wait 0s -- true", 0),
    // The lock is busy or lost, or the store is unusable.
    ("run held --no-wait -- true", 200),
    ("run held --wait 0s -- true", 200),
    ("try held", 200),
    ("run held --wait 10ms -- true", 201),
    ("run free --max-hold 300ms -- sleep 60", 202),
    ("--store unix:///no/such/socket list", 203),
    ("--store sqlite:/no/such/folder/x.db list", 204),
    // What cannot be understood.
    ("", 205),
    ("run", 205),
    ("run free", 205),
    ("run free --nonsense -- true", 205),
    ("run free --wait 1s --no-wait -- true", 205),
    ("run free --ttl soon -- true", 205),
    ("run free --ttl 0s -- true", 205),
    ("run free --owner me -- true", 205),
    ("--exit-code-base 0 list", 205),
    ("--store mongodb://h list", 205),
    ("man nonsense", 205),
    // Codes that are moved.
    ("--exit-code-base 90 run held --no-wait -- true", 90),
    ("run held --exit-code-base 246 --no-wait -- true", 246),
    ("--exit-code-base 90 run held --nonsense -- true", 95),
    // To look and to release.
    ("inspect held", 0),
    ("inspect free", 0),
    ("list", 0),
    ("list he", 0),
    ("list nothing", 0),
    ("doctor", 0),
    ("doctor --strict", 0),
    ("release free --force", 206),
    ("release free --token 1", 206),
    ("release free --ask", 206),
    ("release held --token 1", 207),
    ("release held", 205),
    ("release held --token 1 --force", 205),
    ("release held --ask", 0),
    ("release held --ask --reason please", 0),
    ("release held --force", 0),
    ("release held --force", 206),
    (
        "try held --ttl 1h --owner 0123456789abcdef0123456789abcdef",
        0,
    ),
    ("try held --owner 0123456789abcdef0123456789abcdef", 0),
    // To read.
    ("help", 0),
    ("help run", 0),
    ("--help", 0),
    ("-h", 0),
    ("run --help", 0),
    ("--version", 0),
    ("-V", 0),
    ("man", 0),
    ("man run", 0),
    ("completions bash", 0),
    ("completions zsh", 0),
    ("completions fish", 0),
    ("completions elvish", 0),
    ("completions powershell", 0),
];

const SHARED_AND_ACCEPTED: &[(&str, i32)] = &[
    // Readers and writers.
    (
        "try prices --shared --ttl 10m --owner 0123456789abcdef0123456789abcdef",
        0,
    ),
    ("run prices --shared -n -- true", 0),
    ("run prices -n -- true", 200),
    ("run prices -w none -- true", 200),
    ("run prices -w 10ms -- true", 201),
    (
        "release prices --member 0123456789abcdef0123456789abcdef",
        0,
    ),
    (
        "release prices --member 0123456789abcdef0123456789abcdef",
        206,
    ),
    ("run prices --wait forever -- true", 0),
    // Semaphores.
    ("try workers --limit 3 --permits 2 --ttl 10m", 0),
    ("run workers --limit 3 -n -- true", 0),
    ("run workers --limit 3 --permits 2 -n -- true", 200),
    ("limit workers 4", 0),
    ("run workers --limit 3 --permits 2 -n -- true", 0),
    ("limit workers --clear", 0),
    ("try workers --limit 3 --permits 2", 200),
    // Accepted outcomes.
    ("run workers -n --accept busy -- true", 0),
    ("--accept busy,timeout run workers -w 10ms -- true", 0),
    ("run workers -n --accept timeout --accept lost -- true", 200),
    (
        "--store unix:///no/such/socket --accept store_unavailable list",
        0,
    ),
    ("release free --force --accept not_held", 0),
    ("release workers --token 1 --accept other_token", 0),
    // Other options and commands.
    ("run -- -x -- true", 0),
    ("config", 0),
    ("-v list", 0),
    ("list --verbose", 0),
    ("doctor --strict --allow persistence,clock", 0),
    ("man limit", 0),
    // Usage errors.
    ("try k --limit 0", 205),
    ("try k --permits 2", 205),
    ("try k --shared --limit 2", 205),
    ("limit k", 205),
    ("limit k 2 --clear", 205),
    ("release k --member me", 205),
    ("list --accept usage", 205),
    ("--config no-such-file.toml list", 205),
    ("--store memory: list", 205),
];

const FLOCK_AND_ELECTIONS: &[(&str, i32)] = &[
    // The flags of flock.
    ("try prices -s --ttl 10m", 0),
    ("run prices -s --nonblock -- true", 0),
    ("run prices -x --nb -- true", 200),
    ("run prices -e --nonblocking -- true", 200),
    ("run prices --exclusive --timeout 10ms -- true", 201),
    // Elections and moves.
    ("run k --restart -- no-such-command", 127),
    ("run k --restart --no-wait -- true", 205),
    ("move", 205),
    ("move --check", 205),
    ("man move", 0),
];

const TRY_WAITS: &[(&str, i32)] = &[
    ("try --wait 60s --ttl 10m k", 0),
    ("try --wait 10ms k", 201),
    ("try --wait 0s k", 200),
];

#[test]
fn command_lines_keep_their_exit_codes() {
    for commands in [
        EXCLUSIVE,
        SHARED_AND_ACCEPTED,
        FLOCK_AND_ELECTIONS,
        TRY_WAITS,
    ] {
        assert_exit_codes(commands);
    }
}

fn assert_exit_codes(commands: &[(&str, i32)]) {
    let place = Place::new();
    for (line, expected) in commands {
        let mut command = place.distlock("");
        // A tab is a space within an argument.
        command.args(
            line.split(' ')
                .filter(|arg| !arg.is_empty())
                .map(|arg| arg.replace('\t', " ")),
        );
        let ended = output(&mut command);
        assert_eq!(
            ended.status.code(),
            Some(*expected),
            "distlock {line}: {ended:?}"
        );
    }
}
