//! Simulates many worlds for many hours, or repeats one of them. See `scripts/simulate`.
#![allow(clippy::unwrap_used)]

mod clock;
mod daemon;
mod faults;
mod keeper;
mod members;
mod node;
mod queue;
mod raft;
mod rules;
mod run;
mod scenario;
mod setup;
mod world;

use clock::{MS, SEC, Time};
use kube_vip::hold::faults::HoldFault;
use rules::Rule;
use setup::{Event, Setup, WorldFault};
use std::process::ExitCode;
use std::time::Instant;
use world::Statistics;

/// The rules that `--planted` breaks, one after the other.
const RULES: [Rule; 27] = [
    Rule::InHold(HoldFault::PromiseToAnyone),
    Rule::InHold(HoldFault::CountWithoutVote),
    Rule::InHold(HoldFault::CountFromReply),
    Rule::InHold(HoldFault::AckForNewHold),
    Rule::InHold(HoldFault::UnknownBase),
    Rule::InHold(HoldFault::PartAsBase),
    Rule::InHold(HoldFault::ShortUnfencedPromise),
    Rule::InHold(HoldFault::IgnoreFenceLoss),
    Rule::InHold(HoldFault::IgnoreLeaseChange),
    Rule::InHold(HoldFault::UnprovenRelease),
    Rule::InHold(HoldFault::ReusedSecret),
    Rule::InHold(HoldFault::NoQuietStart),
    Rule::InHold(HoldFault::OneQuietRound),
    Rule::InHold(HoldFault::BlankVotersOnly),
    Rule::InHold(HoldFault::NoTakeOver),
    Rule::InHold(HoldFault::OutdatedRank),
    Rule::InHold(HoldFault::YieldToAnyone),
    Rule::InHold(HoldFault::OutdatedMemberList),
    Rule::InHold(HoldFault::UseConfiguredMembers),
    Rule::InWorld(WorldFault::EarlyProof),
    Rule::InWorld(WorldFault::KeepsOldPromises),
    Rule::InWorld(WorldFault::SpentHold),
    Rule::InWorld(WorldFault::NotSwept),
    Rule::InWorld(WorldFault::JoinsEarly),
    Rule::InWorld(WorldFault::NoPause),
    Rule::InWorld(WorldFault::TwoChanges),
    Rule::InWorld(WorldFault::LostMembers),
];

/// The events that `--measure` measures.
const EVENTS: [Event; 16] = [
    Event::Move,
    Event::MoveToDead,
    Event::Daemon,
    Event::Both,
    Event::Machine,
    Event::Leader,
    Event::Stop,
    Event::Cut,
    Event::AllMachines,
    Event::UnluckyStart,
    Event::Fence,
    Event::Others,
    Event::Deaf,
    Event::Voters,
    Event::EmptyTwo,
    Event::Behind,
];

/// The command line.
struct Options {
    hours: f64,
    seed: u64,
    replay: bool,
    planted: bool,
    measure: bool,
    plant: Option<Rule>,
    event: Option<Event>,
}

impl Options {
    fn world(&self, seed: u64) -> Setup {
        match (self.plant, self.event) {
            (Some(rule), _) => rule.world(seed),
            (None, Some(event)) => Setup::scenario(seed, event),
            (None, None) => Setup::faults(seed),
        }
    }
}

fn options() -> Result<Options, String> {
    let mut options = Options {
        hours: 1.0,
        seed: 1,
        replay: false,
        planted: false,
        measure: false,
        plant: None,
        event: None,
    };
    let mut args = std::env::args().skip(1);
    while let Some(flag) = args.next() {
        match flag.as_str() {
            "--replay" => options.replay = true,
            "--planted" => options.planted = true,
            "--measure" => options.measure = true,
            "--hours" => options.hours = value(&flag, args.next())?,
            "--seed" => options.seed = value(&flag, args.next())?,
            "--plant" => {
                let name = args.next().unwrap_or_default();
                let found = RULES.into_iter().find(|rule| format!("{rule:?}") == name);
                options.plant =
                    Some(found.ok_or(format!("--plant {name}: there are {:?}", RULES))?);
            }
            "--event" => {
                let name = args.next().unwrap_or_default();
                let found = EVENTS.into_iter().find(|event| format!("{event:?}") == name);
                options.event =
                    Some(found.ok_or(format!("--event {name}: there are {:?}", EVENTS))?);
            }
            _ => return Err(format!("{flag} is not known")),
        }
    }
    Ok(options)
}

fn value<T: std::str::FromStr>(flag: &str, value: Option<String>) -> Result<T, String> {
    let value = value.ok_or(format!("{flag} needs a value"))?;
    value.parse().map_err(|_| format!("{flag} {value}: not a number"))
}

fn main() -> ExitCode {
    match options() {
        Err(why) => {
            eprintln!("{why}");
            ExitCode::from(64)
        }
        Ok(options) if options.replay => replay(&options),
        Ok(options) if options.planted => planted(&options),
        Ok(options) if options.measure => measure(options.seed),
        Ok(options) => simulate(&options),
    }
}

fn hours(time: Time) -> f64 {
    time as f64 / SEC as f64 / 3600.0
}

fn simulate(options: &Options) -> ExitCode {
    let begun = Instant::now();
    let (mut sum, mut failures) = (Statistics::default(), 0);
    let mut seed = options.seed;
    while hours(sum.simulated) < options.hours && failures < 5 {
        let world = run::run_world(options.world(seed), None);
        if let Some(why) = world.failure {
            failures += 1;
            println!("seed {seed}: {why}\n  {:?}", world.setup);
        }
        sum.add(world.sum);
        seed += 1;
    }
    println!(
        "{:.1} simulated hours, {} worlds, {} faults, {} events in {:.0} s: {failures} failures",
        hours(sum.simulated),
        seed - options.seed,
        sum.faults,
        sum.events,
        begun.elapsed().as_secs_f64()
    );
    println!("{} worlds ended early: most members had lost their disks", sum.lost);
    println!("from the end of all faults to a holder of each address: {}", spread(sum.recovered));
    ExitCode::from(u8::from(failures > 0))
}

/// Breaks each rule on purpose until the checks notice it.
fn planted(options: &Options) -> ExitCode {
    let mut missed = 0;
    for rule in RULES {
        let begun = Instant::now();
        let found = rule.find(options.seed, (options.hours * 3600.0) as u64 * SEC);
        let took = begun.elapsed().as_secs_f64();
        missed += u8::from(found.failure.is_none());
        let why = found.failure.unwrap_or("NOT FOUND".into());
        let (all, last) = (found.simulated / SEC, found.at / SEC);
        println!(
            "{rule:?}: {all} simulated s in {took:.1} s, the last {last} of them with seed {}: {why}",
            found.seed
        );
    }
    ExitCode::from(missed)
}

fn measure(seed: u64) -> ExitCode {
    for event in EVENTS {
        let sum = scenario(seed, event);
        println!("{event:?}: {}; other addresses: {}", spread(sum.outages), spread(sum.others));
    }
    for (nodes, addresses) in [(3, 1), (3, 8), (5, 1)] {
        let world = run::run_world(Setup::calm(seed, nodes, addresses), None);
        let (per_second, first) = (world.setup.length / SEC, spread(world.sum.first));
        let (frames, raft) = (world.sum.frames / per_second, world.sum.raft / per_second);
        println!(
            "{nodes} nodes, {addresses} addresses: {frames} frames a second, {raft} of them raft's; first holders after {first}"
        );
    }
    ExitCode::SUCCESS
}

/// Runs one world again. Prints nothing until two seconds before the failure, then every event.
fn replay(options: &Options) -> ExitCode {
    let setup = options.world(options.seed);
    let from =
        std::env::var("FROM_MS").ok().and_then(|ms| ms.parse::<Time>().ok()).map(|ms| ms * MS);
    let failed = from.is_none().then(|| run::run_world(setup.clone(), None));
    if failed.as_ref().is_some_and(|world| world.failure.is_none()) {
        println!("nothing fails");
        return ExitCode::SUCCESS;
    }
    let from = from.unwrap_or_else(|| failed.map_or(0, |world| world.now.saturating_sub(2 * SEC)));
    println!("{:?}", run::run_world(setup, Some(from)).failure);
    ExitCode::FAILURE
}

/// Repeats the same event a hundred times, in fault-free worlds of three nodes with different
/// seeds.
fn scenario(seed: u64, event: Event) -> Statistics {
    let mut sum = Statistics::default();
    for seed in seed..seed + 5 {
        let world = run::run_world(Setup::scenario(seed, event), None);
        assert_eq!(world.failure, None, "{event:?}, seed {seed}");
        sum.add(world.sum);
    }
    sum
}

impl Statistics {
    fn add(&mut self, other: Self) {
        self.simulated += other.simulated;
        self.events += other.events;
        self.frames += other.frames;
        self.raft += other.raft;
        self.faults += other.faults;
        self.lost += other.lost;
        self.outages.extend(other.outages);
        self.others.extend(other.others);
        self.recovered.extend(other.recovered);
        self.first.extend(other.first);
    }
}

/// Summarizes times for people.
fn spread(mut times: Vec<Time>) -> String {
    times.sort_unstable();
    let Some(last) = times.len().checked_sub(1) else { return "never".into() };
    let part = |percent: usize| times[last * percent / 100] as f64 / MS as f64;
    format!(
        "{} times, median {:.1}, 90 % {:.1}, longest {:.1} ms",
        times.len(),
        part(50),
        part(90),
        part(100)
    )
}
