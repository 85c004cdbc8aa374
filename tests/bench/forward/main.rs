//! Measures the cost of forwarding TCP and UDP, and compares kube-vip with HAProxy, nginx and the
//! kernel. `scripts/bench forward` starts it.
//!
//! ```text
//!   options ─▶ main ─▶ contest: one forwarder at a time ──▶ client ═ forwarder ═ server   (scene: three namespaces)
//!                │        └─ measure: load ⇄ server, cost: CPU, memory, calls of the forwarder's processes
//!                └─▶ figures, table (pure)
//! ```
//!
//! CPU time is that of the forwarder's own processes, measured by the scheduler. The kernel charges
//! network work to the process that causes it: sending, up to the receiver's socket, is charged to
//! the sender. So the forwarder pays for what it sends, and load generator and server pay for what
//! they send to it. This is the same for all programs. For the kernel's own forwarding (DNAT), no
//! process remains that could be charged.

mod contest;
mod cost;
mod datagrams;
mod figures;
mod load;
mod measure;
mod options;
mod pattern;
mod scene;
mod server;
mod table;

use figures::{Job, Program, Results, rotated};
use lab::{isolated_program, secs};
use measure::Bench;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::Pid;
use options::Options;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

/// Limit of file descriptors for this process and each program: two for each held connection.
const DESCRIPTORS: u64 = 19_500;

fn main() {
    let words: Vec<String> = std::env::args().skip(1).filter(|a| a != "--bench").collect();
    if words.is_empty() {
        return; // `cargo bench` without arguments or `cargo test --benches`: nothing to do
    }
    let options = Options::parse(words.into_iter()).unwrap_or_else(|why| {
        eprintln!("{why}");
        std::process::exit(64);
    });
    isolated_program(lab::Users::usual(), secs(7200), || std::process::exit(run(&options)));
}

/// Runs the requested measurements. Returns 1 if a program failed in any of them.
fn run(options: &Options) -> i32 {
    if let Err(why) = descriptors() {
        eprintln!("{why}");
        return 1;
    }
    let began = Instant::now();
    let who: Vec<Program> = options.who.iter().copied().filter(|who| is_available(*who)).collect();
    println!("{}\n", header(options, &who));
    let bench = Bench::new(options.quick);
    let mut results = Results::default();
    for round in 0..options.rounds {
        for who in rotated(&who, round) {
            let jobs: Vec<Job> = options
                .jobs
                .iter()
                .copied()
                .filter(|job| round == 0 || *job != Job::Calls)
                .collect();
            let done =
                catch_unwind(AssertUnwindSafe(|| bench.contestant(who, &jobs, &mut results)));
            if done.is_err() {
                for job in jobs.iter() {
                    results.fail(who, *job, "the bench itself failed, see above");
                }
            }
        }
        eprintln!(
            "round {} of {} done after {:.1} min",
            round + 1,
            options.rounds,
            began.elapsed().as_secs_f64() / 60.0
        );
    }
    println!("{}", table::render(&results, &who, &options.jobs));
    println!(
        "took {:.1} min, estimated {:.1} min",
        began.elapsed().as_secs_f64() / 60.0,
        minutes(options, &who)
    );
    i32::from(!results.failures().is_empty())
}

/// Returns true if the program takes part. Otherwise prints why not.
fn is_available(who: Program) -> bool {
    let why = contest::missing(who);
    if let Some(why) = &why {
        println!("{} is skipped: {why}", who.title());
    }
    why.is_none()
}

fn header(options: &Options, who: &[Program]) -> String {
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let [forwarder, client, server] =
        cpus().map(|cpu| cpu.map_or("any".to_owned(), |n| n.to_string()));
    format!(
        "{}, load at the start {}. {}\nForwarder on CPU {forwarder}, load on {client}, server on {server}; client, forwarder and server in namespaces \
         joined by veth pairs.\nOne thread each, no log, no checks; requests of {} bytes, responses of {}. Estimated: {:.1} min.",
        machine(options),
        load.split(' ').next().unwrap_or_default(),
        contest::versions(),
        pattern::REQUEST,
        pattern::RESPONSE,
        minutes(options, who)
    )
}

fn machine(options: &Options) -> String {
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let plural = if options.rounds == 1 { "" } else { "s" };
    format!("{cores} cores, Linux {}, {} round{plural}", kernel.trim(), options.rounds)
}

/// Estimates the duration, based on a run on an idle machine.
fn minutes(options: &Options, who: &[Program]) -> f64 {
    let job = |job: &Job| match job {
        Job::Calls => 0.0,
        job => measure::seconds(*job, options.quick),
    };
    let calls = if options.jobs.contains(&Job::Calls) {
        measure::seconds(Job::Calls, options.quick)
    } else {
        0.0
    };
    let round: f64 = 0.5 + options.jobs.iter().map(job).sum::<f64>();
    who.len() as f64 * (round * options.rounds as f64 + calls) / 60.0
}

fn descriptors() -> Result<(), String> {
    let (soft, hard) =
        getrlimit(Resource::RLIMIT_NOFILE).map_err(|e| format!("limit of open files: {e}"))?;
    if hard < DESCRIPTORS {
        return Err(format!(
            "the limit of open files is {hard}, {DESCRIPTORS} are needed: ulimit -Hn {DESCRIPTORS}, as root"
        ));
    }
    setrlimit(Resource::RLIMIT_NOFILE, soft.max(DESCRIPTORS), hard)
        .map_err(|e| format!("limit of open files: {e}"))
}

/// Returns CPUs for forwarder, load generator and server. If there are at least two, the forwarder
/// has its own.
fn cpus() -> [Option<usize>; 3] {
    let set = sched_getaffinity(Pid::from_raw(0)).unwrap_or_default();
    let all: Vec<usize> =
        (0..CpuSet::count()).filter(|cpu| set.is_set(*cpu).unwrap_or(false)).collect();
    match all[..] {
        [] | [_] => [None; 3],
        [a, b] => [Some(a), Some(b), Some(b)],
        [a, b, c, ..] => [Some(a), Some(b), Some(c)],
    }
}

/// Pins the calling thread to `cpu`.
fn pin(cpu: Option<usize>) {
    let Some(cpu) = cpu else { return };
    let mut set = CpuSet::new();
    if set.set(cpu).and_then(|()| sched_setaffinity(Pid::from_raw(0), &set)).is_err() {
        eprintln!("can't stay on CPU {cpu}");
    }
}
