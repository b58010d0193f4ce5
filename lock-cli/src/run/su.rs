//! Tells a session that `su` has started for its command from one that a process has started to leave the job.

use crate::run::procfs::Process;

/// Whether this is `su`, or its variant `runuser`. It waits for its child, and forwards SIGTERM to that alone.
pub(crate) fn is_su(process: &Process) -> bool {
    ["su", "runuser"].contains(&process.name.as_str())
}

/// Whether `su` has called `setsid` for its child. It does with `--pty`, and with `--command` for a user other than root
/// (`same_session` in util-linux's `su-common.c`).
pub(crate) fn has_started_session(su: &Process, child: &Process) -> bool {
    let arguments = su.arguments();
    let has = |short, long| has_option(&arguments, short, long);
    has('P', "--pty") || has('c', "--command") && !child.is_root()
}

fn has_option(arguments: &[String], short: char, long: &str) -> bool {
    /// The short options without a value, which can precede another one in the same argument.
    const FLAGS: &str = "flmpP";
    let mut options = arguments.iter().take_while(|it| *it != "--");
    options.any(|option| {
        let letters = option.strip_prefix('-').unwrap_or_default();
        let rest = letters.trim_start_matches(|it| it != short && FLAGS.contains(it));
        option.starts_with(long) || rest.starts_with(short)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn has_option_reads_short_and_long_forms() {
        for (line, expected) in [
            ("app -c job", true),
            ("-lc job app", true),
            ("- app --command=job", true),
            ("app --session-command job", false),
            ("-s/bin/csh app script", false),
            ("-u app -- sh -c job", false),
        ] {
            let arguments = Vec::from_iter(line.split(' ').map(String::from));
            assert_eq!(has_option(&arguments, 'c', "--command"), expected, "{line}");
        }
    }
}
