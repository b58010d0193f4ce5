//! The `distlock` program: runs a command under a distributed lock, and manages locks from a shell.

// The print macros panic if writing fails. Use `output` and `failure` instead.
#![warn(clippy::print_stderr, clippy::print_stdout)]

#[cfg(not(unix))]
compile_error!("the distlock program needs Unix, for process groups and signals");

mod args;
mod commands;
mod failure;
#[cfg(any(feature = "serve", feature = "watch"))]
mod observe;
mod output;
mod probe;
mod run;
mod sharing;
mod signals;
mod stderr;
mod store;
mod warnings;

use std::{
    env,
    io::{self, IsTerminal},
    process,
};

use args::{Args, Command, global::Global};
use failure::{Failure, Kind};
use store::Store;
use warnings::Warnings;

fn main() {
    stderr::write_directly();
    signals::exit_on_termination_as_pid_1();
    let mut args = env::args_os().skip(1);
    let code = match args.next().as_ref().and_then(|arg| arg.to_str()) {
        Some(run::supervisor::NAME) => run::supervisor::main(),
        Some(run::spawn::NAME) => run::spawn::main(args),
        #[cfg(feature = "bench")]
        Some(lock_bench::WORKER) => lock_bench::serve(lock_bench::ours),
        #[cfg(feature = "bench")]
        Some(commands::bench::NAME) => commands::bench::main(),
        _ => run_cli(),
    };
    process::exit(code)
}

/// Returns the exit code.
fn run_cli() -> i32 {
    let args = match args::usage::read() {
        Ok(args) => args,
        Err(error) => return args::usage::report_parse_error(error),
    };
    let (json, base) = (args.global.json, args.global.exit_code_base);
    let accepted = args.global.accept.clone();
    match dispatch(args) {
        Ok(code) => code,
        Err(failure) if accepted.contains(&failure.kind()) => 0,
        Err(failure) => {
            failure.report(json, base);
            failure.kind().exit_code(base)
        }
    }
}

fn dispatch(args: Args) -> Result<i32, Failure> {
    let global = args.global;
    // `doctor` lists the findings itself, and cron would mail the same ones after every run.
    let is_doctor = matches!(args.command, Command::Doctor(_));
    let shows_findings = !is_doctor && (global.verbose || io::stderr().is_terminal());
    Warnings::install(global.json, shows_findings);
    match args.command {
        Command::Completions { shell } => commands::locks::completions(shell),
        Command::Man { command } => commands::locks::man(command.as_deref()),
        Command::Run(run) => {
            run::terminal::block_sigttou();
            let accepts_loss = global.accept.contains(&Kind::Lost);
            on_store(&global, async |store| {
                run::run(run, store, accepts_loss).await
            })
        }
        Command::Try(args) => on_store(&global, async |store| {
            commands::try_lock::try_lock(args, store).await
        }),
        Command::Inspect { key, follow: true } => on_store(&global, async |store| {
            commands::follow::follow(key, store).await
        }),
        Command::Inspect { key, .. } => on_store(&global, async |store| {
            commands::locks::inspect(key, store).await
        }),
        Command::List { prefix } => on_store(&global, async |store| {
            commands::locks::list(&prefix, store).await
        }),
        #[cfg(feature = "watch")]
        Command::Watch { prefix } => on_store(&global, async |store| {
            commands::watch::watch(prefix, store).await
        }),
        #[cfg(feature = "serve")]
        Command::Serve(options) => on_store(&global, async |store| {
            commands::serve::serve(options, store).await
        }),
        Command::Move(options) => on_store(&global, async |store| {
            commands::migration::switch(&options, store).await
        }),
        Command::Config => store::config(&global),
        Command::Doctor(options) => on_store(&global, async |store| {
            let is_healthy = commands::doctor::doctor(&options, store).await?;
            Ok(if is_healthy {
                0
            } else {
                Kind::Unhealthy.exit_code(global.exit_code_base)
            })
        }),
        #[cfg(feature = "bench")]
        Command::Bench => Err(commands::bench::misplaced()),
        Command::Release {
            key,
            ask: true,
            reason,
            ..
        } => on_store(&global, async |store| {
            commands::locks::request_release(key, &reason, store).await
        }),
        Command::Release {
            key,
            member: Some(owner),
            ..
        } => on_store(&global, async |store| {
            commands::locks::remove_member(key, owner, store).await
        }),
        Command::Limit { key, limit, .. } => on_store(&global, async |store| {
            commands::locks::limit(key, limit, store).await
        }),
        Command::Release { key, token, .. } => on_store(&global, async |store| {
            commands::locks::release(key, token, store).await
        }),
    }
}

fn on_store(
    global: &Global,
    work: impl AsyncFnOnce(&Store) -> Result<i32, Failure>,
) -> Result<i32, Failure> {
    let store = Store::from_options(global)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| {
            Failure::new(
                Kind::Internal,
                format!("cannot start the async runtime: {error}"),
            )
        })?;
    let result = runtime.block_on(work(&store));
    runtime.block_on(store.close());
    // Dropping the runtime would wait for a name lookup that hangs.
    runtime.shutdown_background();
    result.map_err(|failure| failure.on(store.name()))
}
