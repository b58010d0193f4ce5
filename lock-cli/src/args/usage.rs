//! Parses the command line, and improves clap's errors.

use std::{env, ffi::OsString};

use clap::{
    CommandFactory, Error, Parser,
    error::{ContextKind, ContextValue, ErrorKind},
};

use crate::{
    args::{
        self, Args, Command,
        global::{self, DEFAULT_EXIT_CODE_BASE, EXIT_CODE_BASE},
    },
    failure::{Failure, Kind},
    output,
    stderr::eprint_line,
};

pub(crate) fn read() -> Result<Args, Error> {
    let args: Vec<_> = env::args_os().collect();
    Args::try_parse_from(&args).or_else(|error| match error.kind() {
        ErrorKind::MissingRequiredArgument => parse_key_after_dashes(args).ok_or(error),
        _ => Err(error),
    })
}

/// Parses `run -- -x -- COMMAND` with the key `-x`, as `-- -x` works for other subcommands. clap would treat everything
/// after the first `--` as the command.
fn parse_key_after_dashes(mut args: Vec<OsString>) -> Option<Args> {
    let dashes = args.iter().position(|arg| arg == "--")?;
    let name = args.get(dashes + 1)?.to_str()?;
    let key = args::key(name).ok().filter(|_| name.starts_with('-'))?;
    args.splice(dashes..dashes + 2, ["KEY".into()]);
    let mut args = Args::try_parse_from(args).ok()?;
    let Command::Run(run) = &mut args.command else {
        return None;
    };
    run.claim.key = key;
    Some(args)
}

/// Reports a clap error with an improved hint. Returns the exit code.
pub(crate) fn report_parse_error(mut error: Error) -> i32 {
    let args: Vec<_> = env::args_os()
        .skip(1)
        .take_while(|arg| arg != "--")
        .collect();
    improve(&mut error, &args);
    let json = args.iter().any(|arg| arg == "--json");
    print_clap_error(&error, json, base_from_raw_args(&args))
}

/// Prints a clap error, the help or the version. Returns the exit code.
pub(crate) fn print_clap_error(error: &Error, json: bool, base: u8) -> i32 {
    if !error.use_stderr() {
        // The user wants the help or the version.
        return match output::written(error.print()) {
            Ok(()) => 0,
            Err(failure) => {
                failure.report(false, base);
                failure.kind().exit_code(base)
            }
        };
    }
    let text = error.render().to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text);
    if json {
        let lines = text.lines().take_while(|line| !line.starts_with("Usage:"));
        let words: Vec<_> = lines.flat_map(str::split_whitespace).collect();
        Failure::new(Kind::Usage, words.join(" ")).report(true, base);
    } else {
        eprint_line(format_args!("distlock: {}", text.trim_end()));
    }
    Kind::Usage.exit_code(base)
}

/// Replaces suggestions that would lead to another error.
fn improve(error: &mut Error, args: &[OsString]) {
    const OPTIONAL: [&str; 3] = ["bench", "serve", "watch"];
    if let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand)
        && OPTIONAL.contains(&name.as_str())
    {
        let tip = tip(format!("build distlock with `--features {name}` to get it"));
        error.insert(ContextKind::Suggested, tip);
        return;
    }
    let is_url = error.kind() == ErrorKind::UnknownArgument
        && matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(arg)) if arg == "--url");
    if is_url {
        error.remove(ContextKind::SuggestedArg);
        let tip = tip("select the store with `--store URL` or DISTLOCK_URL".into());
        error.insert(ContextKind::Suggested, tip);
    }
    let mut program = Args::command();
    program.build();
    let names = args.iter().filter_map(|arg| arg.to_str());
    let command = names
        .filter_map(|name| program.find_subcommand(name))
        .next();
    let Some(mut command) = command.cloned() else {
        return;
    };
    // clap's own usage line shows an option as required if an environment variable has set it.
    let usage = ContextValue::StyledStr(command.render_usage());
    error.insert(ContextKind::Usage, usage);

    if command.get_name() == "run" && !is_url {
        improve_run(error);
    }
}

fn tip(text: String) -> ContextValue {
    ContextValue::StyledStrs(vec![text.into()])
}

fn improve_run(error: &mut Error) {
    let after_dashes = |command: &str| {
        tip(format!(
            "the command comes after `--`, as in `distlock run KEY -- {command}`"
        ))
    };
    let tip = match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::MissingRequiredArgument, _) => after_dashes("COMMAND"),
        (ErrorKind::UnknownArgument, Some(ContextValue::String(arg))) => {
            if let Some(hint) = flock_hint(arg) {
                error.remove(ContextKind::SuggestedArg);
                tip(hint.to_owned())
            } else if !arg.starts_with('-') {
                after_dashes(arg)
            } else if error.get(ContextKind::SuggestedArg).is_some() {
                ContextValue::None
            } else {
                // clap suggests `-- ARG`, which would make the argument the command.
                tip(format!(
                    "to use this as the lock key, write `distlock run -- {arg} -- COMMAND`"
                ))
            }
        }
        _ => return,
    };
    error.insert(ContextKind::Suggested, tip);
}

/// Returns a hint for a flock option that distlock does not have.
fn flock_hint(option: &str) -> Option<&'static str> {
    Some(match option {
        "-c" | "--command" => "to run a shell command, write `distlock run KEY -- sh -c 'COMMAND'`",
        "-E" | "--conflict-exit-code" => {
            "`--accept busy` exits with 0 if the lock is busy, and `--exit-code-base N` with N"
        }
        "-u" | "--unlock" => {
            "`distlock try KEY` leaves a lock held, and `distlock release KEY --token TOKEN` releases it"
        }
        "-o" | "--close" | "-F" | "--no-fork" => {
            "omit it: distlock itself holds and renews the lock while the command runs"
        }
        _ => return None,
    })
}

/// Returns the exit code base from the environment, or the default.
#[cfg(feature = "bench")]
pub(crate) fn exit_code_base() -> u8 {
    base_from_raw_args(&[])
}

/// Finds the exit code base in a command line that clap could not parse.
fn base_from_raw_args(args: &[OsString]) -> u8 {
    let args = args.iter().map(|arg| arg.to_string_lossy());
    let mut after_option = args.skip_while(|arg| !arg.starts_with("--exit-code-base"));
    let option = after_option
        .next()
        .and_then(|arg| match arg.split_once('=') {
            Some((_, value)) => Some(value.to_owned()),
            None => after_option.next().map(Into::into),
        });
    option
        .or_else(|| std::env::var(EXIT_CODE_BASE).ok())
        .and_then(|text| global::exit_code_base(&text).ok())
        .unwrap_or(DEFAULT_EXIT_CODE_BASE)
}
