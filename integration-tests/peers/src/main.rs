//! Benchmarks every store on private servers, and compares distlock with alternative libraries, its *peers*.
//!
//! `cargo run --release -- --help` in this directory lists the options, which are those of `distlock bench`. Each peer
//! is used as its documentation shows, with its own settings, and with distlock's TTL if it has leases.

mod peers;
mod servers;
mod versions;

use std::process::ExitCode;

use clap::Parser;
use lock_bench::{Args, Bench, Error, WORKER, serve};

use servers::Servers;

/// Benchmark every store against a baseline and other lock libraries.
///
/// Without `--store`, this starts private servers on loopback, in temporary directories: Redis, Postgres, MariaDB,
/// etcd, ZooKeeper, and three servers for Redlock. `--kind` selects among them.
#[derive(Debug, Parser)]
#[command(name = "peers", max_term_width = 100)]
struct Options {
    #[command(flatten)]
    bench: Args,
}

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some(WORKER) {
        return ExitCode::from(serve(peers::roster) as u8);
    }
    let options = Options::parse();
    match run(&options.bench) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("peers: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<(), Error> {
    let mut servers = None;
    let bench = Bench::new(args, peers::roster, || {
        servers.insert(Servers::start(args)).urls()
    })?;
    let mut bench = bench.with_versions(versions::peer_versions());
    if servers.is_some() {
        let sync =
            servers::sync_time().map_err(|error| Error::failed("cannot time the disk", error))?;
        bench = bench.with_versions([format!(
            "a disk that syncs a write in {} µs",
            sync.as_micros()
        )]);
    }
    let outcome = bench.run()?;
    if outcome.is_written {
        println!("{}", outcome.report.summary());
    } else {
        println!("{}", outcome.report.markdown());
    }
    Ok(())
}
