//! Long runs of the simulator. `scripts/simulate --holds` starts this, and describes it.

use kube_vip_holds::Offer;
use kube_vip_holds_simulator::chaos::{Chaos, FAULTS, Plan};
use kube_vip_holds_simulator::explore::explore;
use kube_vip_holds_simulator::pair::run_pair;
use kube_vip_holds_simulator::trials::{FAILOVERS, MOVES, Outcome, Size, cluster};
use kube_vip_holds_simulator::{FIT, MS, SECOND, Time};
use std::collections::BTreeMap;
use std::process::{ExitCode, exit};
use std::str::FromStr;

const OPTIONS: [&str; 8] =
    ["--hours", "--seed", "--nodes", "--addresses", "--only", "--find", "--ticks", "--faults"];

struct Options(BTreeMap<String, String>);

impl Options {
    fn parse(words: &[String]) -> Self {
        let option = |pair: &[String]| match pair {
            [name, value] if OPTIONS.contains(&name.as_str()) => (name.clone(), value.clone()),
            _ => refuse(&pair[0]),
        };
        Self(words.chunks(2).map(option).collect())
    }

    fn get<T: FromStr>(&self, name: &str) -> Option<T> {
        self.0.get(name).map(|value| value.parse().unwrap_or_else(|_| refuse(value)))
    }
}

fn refuse(word: &str) -> ! {
    eprintln!("can't use '{word}'; see the beginning of scripts/simulate");
    exit(2)
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some((command, options)) = words.split_first() else { refuse("") };
    let options = Options::parse(options);
    let result = match command.as_str() {
        "chaos" => run_chaos(&options),
        "pair" => run_pairs(&options),
        "explore" => {
            explore(options.get("--ticks").unwrap_or(1), options.get("--faults").unwrap_or(2)).map(
                |explored| {
                    println!("{} states, {} after a move", explored.states, explored.after_a_move)
                },
            )
        }
        "measure" => {
            measure();
            Ok(())
        }
        _ => refuse(command),
    };
    result
        .inspect_err(|failure| println!("{failure}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn run_chaos(options: &Options) -> Result<(), String> {
    let wanted: String = options.get("--find").unwrap_or_default();
    let fault = |name| {
        FAULTS
            .into_iter()
            .find(|fault| format!("{fault:?}") == name)
            .unwrap_or_else(|| refuse(name))
    };
    let plan = Plan {
        nodes: options.get("--nodes"),
        vips: options.get("--addresses"),
        faults: options
            .0
            .get("--only")
            .iter()
            .flat_map(|names| names.split(','))
            .map(fault)
            .collect(),
        skips_liveness: wanted == "split brain",
    };
    let hours = |time: Time| time as f64 / (3600 * SECOND) as f64;
    let (mut time, mut holds, mut recoveries) = (0, 0, Vec::new());
    for seed in options.get("--seed").unwrap_or(0u64).. {
        let Chaos { world, recovery, .. } = Chaos::run(seed, &plan);
        if let Some(failure) = world.failure.filter(|failure| failure.contains(&wanted)) {
            return Err(format!("seed {seed} {failure}"));
        }
        time += world.now;
        holds += world.tally.acquired;
        recoveries.push(recovery);
        if hours(time) >= options.get("--hours").unwrap_or(1.0) || world.is_tracing {
            break;
        }
    }
    println!("{} worlds, {:.2} hours, {holds} holds", recoveries.len(), hours(time));
    println!(
        "ms from the last fault until all are held (least, median, most): {}",
        spread(recoveries)
    );
    Ok(())
}

fn run_pairs(options: &Options) -> Result<(), String> {
    let wanted: String = options.get("--find").unwrap_or_default();
    let end = (options.get("--hours").unwrap_or(1.0) * 3600e6_f64) as Time;
    let (mut time, mut holds) = (0, 0);
    for seed in options.get("--seed").unwrap_or(0u64).. {
        let world = run_pair(seed);
        if let Some(failure) = world.failure.filter(|failure| failure.contains(&wanted)) {
            return Err(format!("seed {seed} {failure}"));
        }
        time += world.now;
        holds += world.tally.acquired;
        if time >= end || world.is_tracing {
            break;
        }
    }
    println!("{} hours, {holds} holds", time / (3600 * SECOND));
    Ok(())
}

/// Returns the least, the median and the greatest time, in milliseconds.
fn spread(mut times: Vec<Time>) -> String {
    times.sort_unstable();
    let at = |index: usize| times[index] as f64 / MS as f64;
    format!("{:.1} {:.1} {:.1}", at(0), at(times.len() / 2), at(times.len() - 1))
}

fn measure() {
    println!("Lease 250 ms, delay 0.25 ms. Least, median and most of 200 trials, in ms.");
    println!("{:36} {:20} without a holder", "", "until the next hold");
    for (trials, is_planned) in [(&FAILOVERS[..], false), (&MOVES[..], true)] {
        for trial in trials {
            let outcomes: Vec<Outcome> = (0..200).map(|seed| trial.run(seed)).collect();
            let of = |time: fn(&Outcome) -> Time| spread(outcomes.iter().map(time).collect());
            let gap = if is_planned { of(|outcome| outcome.gap) } else { "-".into() };
            println!("{:36} {:20} {gap}", trial.name, of(|outcome| outcome.took));
        }
    }
    for (size, vips) in [((3, 3), 1), ((3, 3), 20_480), ((55, 5), 1), ((55, 5), 5000)] {
        measure_size(size, vips);
    }
}

/// The first node holds all VIPs, and loses its power.
fn measure_size(size: Size, vips: u32) {
    let offer = |node, _| Some(Offer { handover: u64::from(node == 0), ..FIT });
    let mut world = cluster(1, size, vips, offer);
    world.tally = Default::default();
    world.run_for(10 * SECOND);
    let (idle, cut_at, began) = (world.tally.datagrams / 10, world.now, std::time::Instant::now());
    world.cut_power(0);
    world.run_for(SECOND);
    assert_eq!(world.tally.acquired, u64::from(vips));
    println!(
        "{} nodes, {vips} addresses: {idle} datagrams/s; failover in {} ms with {} messages, \
         simulated in {:.0?}",
        size.0,
        world.acquired.last().map_or(0, |acquired| (acquired.at - cut_at) / MS),
        world.tally.messages,
        began.elapsed(),
    );
}
