//! Runs seeded scenarios; `make simulate` calls this.

use std::{collections::BTreeMap, fs, ops::Range, path::PathBuf, process::ExitCode};

use clap::{Parser, ValueEnum};
use simulation::{
    Batch, Scenario, Topology,
    load::{Load, RegressionKind},
};

#[derive(Parser)]
struct Arguments {
    /// The topology to simulate; all by default.
    #[arg(long)]
    topology: Option<Topology>,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    first: u64,
    /// The number of seeds for each topology.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// Print every event.
    #[arg(long)]
    trace: bool,
    /// Compare admission control with strict FIFO instead, on one generated workload for each seed.
    #[arg(long)]
    admission: bool,
    /// Also write the totals to this file, as JSON.
    #[arg(long, requires = "topology", conflicts_with_all = ["trace", "admission"])]
    report: Option<PathBuf>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let seeds = arguments.first..arguments.first.saturating_add(arguments.seeds);
    if arguments.admission {
        return compare_admission(seeds);
    }
    let mut has_failed = false;
    for &topology in Topology::value_variants() {
        if arguments.topology.is_some_and(|only| only != topology) {
            continue;
        }
        println!("== {topology:?}");
        if !arguments.trace {
            let batch = Batch::run(topology, seeds.clone());
            println!("{batch}");
            if let Some(path) = &arguments.report {
                fs::write(path, batch.to_json().to_string()).expect("the report is written");
            }
            has_failed |= !batch.failures.is_empty();
            continue;
        }
        for seed in seeds.clone() {
            let (result, record) = Scenario { topology, seed }.run(true);
            print!("{}", record.trace.unwrap_or_default());
            println!("seed {seed}: digest {:016x}", record.digest);
            has_failed |= result.inspect_err(|failure| println!("{failure}")).is_err();
        }
    }
    ExitCode::from(u8::from(has_failed))
}

/// Prints the workloads that the default serves worse than strict FIFO. Fails on a wrong order or on timeouts.
fn compare_admission(seeds: Range<u64>) -> ExitCode {
    let mut counts = BTreeMap::<_, u32>::new();
    let mut has_failed = false;
    for seed in seeds.clone() {
        let load = Load::generate(seed);
        if let Some(regression) = load.compare(seed) {
            let (kind, default, strict) =
                (regression.kind, &regression.default, &regression.strict);
            println!("seed {seed}: {kind:?}: default {default}; strict {strict}\n  {load:?}");
            if kind >= RegressionKind::Share {
                println!("  default {:?}; strict {:?}", default.grants, strict.grants);
            }
            has_failed |= kind <= RegressionKind::Order;
            *counts.entry(kind).or_default() += 1;
        }
    }
    println!(
        "{} workloads, worse than strict FIFO: {counts:?}",
        seeds.count()
    );
    ExitCode::from(u8::from(has_failed))
}
