//! Measures how fast kube-vip, HAProxy and nginx forward, and their CPU time for the same work.
//! `scripts/bench forward` starts it, and docs/benchmarks.md explains the figures.
//!
//! ```text
//!   this process:  clients ──▶ ┌ veth ┐ ──▶ a proxy, in a network
//!                  backend ◀── └ pair ┘ ◀── namespace of its own
//! ```
//!
//! The speed of a machine changes from second to second. So for the CPU time, all proxies run at once
//! on one core, take turns of a few milliseconds, and are compared within each round. Only their own
//! time counts, so this program needs no optimization.

mod proxy;
mod report;
mod speed;
mod work;

use lab::{Users, secs, sh};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::{Pid, getpid};
use proxy::{Logging, Program, Proxy};
use report::Samples;
use speed::Chain;
use work::{Load, Work};

/// Rounds that don't count, because buffers and TCP windows still grow.
const WARM_UP_ROUNDS: usize = 3;
/// How often each program is started to measure its memory.
const MEMORY_TRIALS: usize = 3;

fn main() {
    let words: Vec<String> = std::env::args().skip(1).filter(|word| word != "--bench").collect();
    let rounds = match words.as_slice() {
        [] => return eprintln!("`scripts/bench forward` starts this"),
        [option, number] if option == "--rounds" => number.parse().ok(),
        _ => None,
    };
    let Some(rounds @ 1..) = rounds else {
        eprintln!("usage: scripts/bench forward [--rounds N]");
        std::process::exit(64);
    };

    lab::isolated_program(Users::of_machine_if_root(), secs(7200), || run(rounds));
}

fn run(rounds: usize) {
    report::print_versions();
    sh(proxy::TCP_SETTINGS);
    let [proxy_core, client_core, ..] = list_cores()[..] else { panic!("this needs two cores") };
    stay_on_core(proxy_core);

    let memory = measure_idle_memory();

    let start_chain = |program, logging| Chain::start(program, logging, proxy_core, client_core);
    let chains = Program::ALL.map(|program| start_chain(program, Logging::Default));
    let logging_chains = [Program::KubeVip, Program::HaProxy]
        .map(|program| start_chain(program, Logging::EachConnection));
    stay_on_core(client_core);
    let mut rows = speed::measure(&chains);
    rows.extend(speed::measure_logging(&logging_chains));
    report::print_speeds(&rows);
    drop((chains, logging_chains));

    stay_on_core(proxy_core);
    let proxies = Program::ALL.map(|program| Proxy::start(program, None, Logging::Default));
    for proxy in &proxies {
        for pid in proxy.pids() {
            disable_preemption(*pid);
        }
    }
    disable_preemption(getpid());
    let cpu = Work::ALL.map(|work| (work, measure_cpu(work, &proxies, rounds)));

    report::print_ratios(&cpu, rounds);
    report::print_memory(&memory);
}

fn list_cores() -> Vec<usize> {
    let allowed = sched_getaffinity(Pid::from_raw(0)).expect("Linux names the cores");
    (0..CpuSet::count()).filter(|core| allowed.is_set(*core) == Ok(true)).collect()
}

/// Also applies to all processes that this thread starts later.
fn stay_on_core(core: usize) {
    let mut cores = CpuSet::new();
    cores.set(core).expect("the core fits into a set");
    sched_setaffinity(Pid::from_raw(0), &cores).expect("the core is allowed");
}

/// With SCHED_BATCH, a thread that wakes up doesn't interrupt the running one. So the clients send a
/// whole batch before the proxy runs, and every proxy finds the same work.
fn disable_preemption(pid: Pid) {
    sh(&format!("chrt --batch --all-tasks --pid 0 {pid}"));
}

/// Returns MiB. Each program runs alone, because PSS divides shared pages among their users.
fn measure_idle_memory() -> Samples {
    eprintln!("measuring idle memory");
    let mut samples = Samples::new();
    for _ in 0..MEMORY_TRIALS {
        for program in [Program::KubeVipAlone, Program::HaProxy, Program::Nginx] {
            let proxy = Proxy::start(program, None, Logging::Default);
            Load::new(Work::Connections { at_once: 1 }, &proxy).run(1);
            proxy.wait_idle();
            samples.entry(program).or_default().push(proxy.pss_mib());
        }
    }
    samples
}

/// Returns µs per unit of work, in the order of the rounds.
fn measure_cpu(work: Work, proxies: &[Proxy], rounds: usize) -> Samples {
    eprintln!("measuring {work}");
    let capable = proxies.iter().filter(|proxy| work.is_supported_by(proxy.program));
    let mut loads: Vec<Load> = capable.map(|proxy| Load::new(work, proxy)).collect();

    let mut samples = Samples::new();
    for round in 0..WARM_UP_ROUNDS + rounds {
        fastrand::shuffle(&mut loads);
        for load in &mut loads {
            let cost = measure_turn(load);
            if round >= WARM_UP_ROUNDS {
                samples.entry(load.proxy.program).or_default().push(cost);
            }
        }
    }
    samples
}

/// Returns µs per unit of work.
fn measure_turn(load: &mut Load) -> f64 {
    let batches = load.work.batches_per_turn();

    // Another proxy has just filled the processor's caches.
    load.run(batches.div_ceil(8));
    load.proxy.wait_idle();

    let before = load.proxy.cpu_time();
    load.run(batches);
    load.proxy.wait_idle();
    let used = load.proxy.cpu_time() - before;

    used.as_secs_f64() * 1e6 / (batches as f64 * load.work.units_per_batch())
}
