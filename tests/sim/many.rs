//! Simulates many worlds on all cores, or repeats one of them. See `scripts/simulate`.

#[path = "mod.rs"]
mod sim;

use sim::clock::{MS, SEC, Time};

use sim::run::{self, Totals};
use sim::setup::Setup;
use sim::world::Failure;
use std::process::ExitCode;
use std::time::Instant;

/// The command line.
struct Options {
    hours: f64,
    threads: usize,
    seed: u64,
    nodes: usize,
    replay: bool,
    /// Each world gets addresses of Services until it has this many in all.
    addresses: usize,
    /// Stop after this many failures.
    failures: usize,
}

fn options() -> Result<Options, String> {
    let mut options = Options {
        hours: 1.0,
        threads: std::thread::available_parallelism().map_or(1, |n| n.get()),
        seed: 1,
        nodes: 3,
        replay: false,
        addresses: 0,
        failures: 1,
    };
    let mut args = std::env::args().skip(1);
    while let Some(flag) = args.next() {
        if flag == "--replay" {
            options.replay = true;
            continue;
        }
        let value = args.next().ok_or(format!("{flag} needs a value"))?;
        let bad = |e: &dyn std::fmt::Display| format!("{flag} {value}: {e}");
        match flag.as_str() {
            "--hours" => options.hours = value.parse().map_err(|e| bad(&e))?,
            "--seed" => options.seed = value.parse().map_err(|e| bad(&e))?,
            "--threads" => options.threads = value.parse().map_err(|e| bad(&e))?,
            "--addresses" => options.addresses = value.parse().map_err(|e| bad(&e))?,
            "--failures" => options.failures = value.parse().map_err(|e| bad(&e))?,
            "--nodes" => options.nodes = value.parse().map_err(|e| bad(&e))?,
            _ => return Err(format!("{flag} is not known")),
        }
    }
    Ok(options)
}

impl Options {
    fn world(&self, seed: u64) -> Setup {
        let setup = Setup::new(seed, self.nodes);
        if self.addresses == 0 { setup } else { setup.with_addresses(self.addresses) }
    }
}

fn main() -> ExitCode {
    run::exit_when_output_closes();
    let options = match options() {
        Ok(options) => options,
        Err(why) => {
            eprintln!("{why}");
            return ExitCode::from(64);
        }
    };
    if options.replay { replay(&options) } else { simulate(&options) }
}

fn simulate(options: &Options) -> ExitCode {
    let wanted = (options.hours * 3600.0 * SEC as f64) as Time;
    let begun = Instant::now();
    let enough = |sum: &Totals| sum.simulated >= wanted || sum.failures.len() >= options.failures;
    let sum = run::run_worlds(options.threads, |n| options.world(options.seed + n), enough);
    print(&sum, options, begun.elapsed().as_secs_f64());
    for (setup, failure) in sum.failures.iter().skip(1) {
        println!(
            "seed {} failed too, at {:.6} s: {}",
            setup.seed,
            failure.at as f64 / SEC as f64,
            failure.violation
        );
    }
    match sum.failures.first() {
        None => ExitCode::SUCCESS,
        Some((setup, failure)) => {
            print_failure(setup, failure);
            ExitCode::FAILURE
        }
    }
}

fn print(sum: &Totals, options: &Options, took: f64) {
    let hours = sum.simulated as f64 / SEC as f64 / 3600.0;
    println!(
        "{hours:.2} simulated hours of {} nodes ({} worlds from seed {}), {} events, {:.2} simulated hours per second on {} cores",
        options.nodes,
        sum.worlds,
        options.seed,
        sum.events,
        hours / took,
        options.threads
    );
    for (name, n) in &sum.counts {
        println!("{n:>12} {name}");
    }
    for (name, times) in &sum.outages {
        let mut sorted = times.clone();
        sorted.sort_unstable();
        let at = |part: usize| sorted[(sorted.len() - 1) * part / 100] as f64 / MS as f64;
        println!(
            "{:>12.1} ms: median outage, p90 {:.1}, longest {:.1}; {} times: {name}",
            at(50),
            at(90),
            at(100),
            sorted.len()
        );
    }
    println!(
        "{:>12} ms: longest overlap that the rules allow (no fence, keeper dead, stopped or stalled)",
        sum.allowed_overlap / MS
    );
    println!(
        "{:>12} ms: longest time until a healthy quorum held every address again",
        sum.slowest / MS
    );
    println!(
        "{:>12} ms: longest time until everything was as it should be",
        sum.slowest_peace / MS
    );
    println!("{:>12} violations", sum.failures.len());
}

fn print_failure(setup: &Setup, failure: &Failure) {
    println!(
        "\nFAILURE, seed {}, {:.6} s: {}",
        setup.seed,
        failure.at as f64 / SEC as f64,
        failure.violation
    );
    println!("{setup:?}");
    for line in &failure.nodes {
        println!("  {line}");
    }
    for line in &failure.events {
        println!("  {line}");
    }
    let Setup { nodes, seed, services, .. } = setup;
    let addresses =
        if *services > 0 { format!(" --addresses {}", setup.addresses()) } else { String::new() };
    println!(
        "again, with the product's log: scripts/simulate --replay --nodes {nodes}{addresses} --seed {seed}"
    );
}

/// Runs one world again. Prints nothing until two seconds before the failure, then everything.
fn replay(options: &Options) -> ExitCode {
    let setup = options.world(options.seed);
    if let Some(from) = milliseconds("FROM_MS") {
        run::run_world(setup, Some(from)); // shows a world in which nothing fails
        return ExitCode::SUCCESS;
    }
    let outcome = run::run_world(setup.clone(), None);
    let Some(failure) = outcome.failure else {
        println!("seed {}: nothing fails in {} s", options.seed, outcome.simulated / SEC);
        return ExitCode::SUCCESS;
    };
    run::run_world(setup.clone(), Some(failure.at.saturating_sub(before())));
    print_failure(&setup, &failure);
    ExitCode::FAILURE
}

/// Returns how much time before a failure is printed.
fn before() -> Time {
    milliseconds("BEFORE_MS").unwrap_or(2000 * MS)
}

fn milliseconds(name: &str) -> Option<Time> {
    std::env::var(name).ok().and_then(|ms| ms.parse::<u64>().ok()).map(|ms| ms * MS)
}
