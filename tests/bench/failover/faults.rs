//! Network partitions, link flaps, power cuts and pauses. keepalived and kube-vip get the same faults
//! side by side, and a client that no fault cuts off watches each VIP.

use super::Timers;
use super::keepalived::{self, Tuning};
use super::options::Options;
use lab::figures::{in_seconds, median_and_range};
use lab::process::{anonymous_kib, family, resident_kib, spent};
use lab::{ArpWatch, Backend, Host, Kind, Lab, Node, NodeConfig, Prober, Process};
use lab::{ms, secs, sh, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

const ECHO_PORT: u16 = 7;
/// Far longer than a failover, so that a slow one doesn't look like none.
const LONG: Duration = secs(20);
/// How long the client watches after a fault: a late move still counts.
const RECOVERY_TIME: Duration = secs(5);
const IDLE_TIME: Duration = secs(10);
const PATIENCE: Duration = secs(180);

#[derive(Clone, Copy)]
enum Fault {
    /// The holder and the other nodes can't reach each other.
    Partition(Router),
    /// The holder reaches neither the other nodes nor the router.
    IsolatedHolder,
    /// The holder can send, but receives nothing from the other nodes and the router.
    DeafHolder,
    /// The other nodes receive nothing from the holder.
    UnheardHolder,
    RouterDown,
    /// The program on the holder is stopped in good order.
    Handover,
    PowerCut,
    /// All nodes but the holder lose power.
    LastNode(Router),
    LinkDown,
    /// The links of all nodes go down.
    SwitchOff,
    PacketLoss,
    /// The holder's processes stop and its frames are lost, as during a snapshot. Its clock goes on.
    Pause,
    /// Only the program on the holder stops.
    Stall,
}

/// The state of the router during a fault.
#[derive(Clone, Copy)]
enum Router {
    Healthy,
    Lossy,
    RateLimited,
    Down,
}

struct Row {
    title: &'static str,
    fault: Fault,
    time: Duration,
}

const fn row(title: &'static str, fault: Fault, time: Duration) -> Row {
    Row { title, fault, time }
}

const ROWS: &[Row] = &[
    // This comes first: a node that has lately lost the VIP would claim it too when the switch returns.
    row("switch off", Fault::SwitchOff, LONG),
    row("partition, healthy router", Fault::Partition(Router::Healthy), LONG),
    row("partition, holder isolated", Fault::IsolatedHolder, LONG),
    row("partition, holder deaf", Fault::DeafHolder, LONG),
    row("partition, holder unheard", Fault::UnheardHolder, LONG),
    row("partition, bad router: 30 % loss", Fault::Partition(Router::Lossy), LONG),
    row("partition, bad router: one ping a second", Fault::Partition(Router::RateLimited), LONG),
    row("partition, bad router: down", Fault::Partition(Router::Down), LONG),
    row("only the router down", Fault::RouterDown, LONG),
    row("power cut", Fault::PowerCut, LONG),
    row("last node", Fault::LastNode(Router::Healthy), LONG),
    row("last node, router down", Fault::LastNode(Router::Down), LONG),
    row("link down", Fault::LinkDown, ms(300)),
    row("link down", Fault::LinkDown, secs(1)),
    row("link down", Fault::LinkDown, secs(2)),
    row("link down", Fault::LinkDown, LONG),
    row("5 % packet loss", Fault::PacketLoss, LONG),
    row("machine paused", Fault::Pause, secs(2)),
    row("machine paused", Fault::Pause, LONG),
    row("program stalled", Fault::Stall, secs(2)),
    row("program stalled", Fault::Stall, LONG),
];

const SUB_SECOND_ROWS: &[Row] = &[
    row("sub-second timers: handover", Fault::Handover, secs(2)),
    row("sub-second timers: power cut", Fault::PowerCut, secs(2)),
];

#[derive(Clone, Copy)]
enum Program {
    KubeVip,
    Keepalived(Tuning),
}

enum Running {
    KubeVip(Box<Node>),
    Keepalived(Process),
}

/// A column of the table: some nodes, with a router and a client of their own.
struct Site {
    program: Program,
    timers: Timers,
    vip: Ipv4Addr,
    hosts: Vec<Host>,
    /// One for each host.
    running: Vec<Running>,
    router: Host,
    client: Host,
}

/// What the client saw in one trial.
struct Outcome {
    downtime: Duration,
    split_brain: Duration,
    has_moved: bool,
    has_broken_connection: bool,
}

/// What the processes of an idle holder use.
struct IdleCost {
    percent_of_core: f64,
    wake_ups_per_second: f64,
    resident_mib: f64,
    anonymous_mib: f64,
}

/// Prints the table. Returns false if kube-vip had split brain.
pub fn measure(options: &Options) -> bool {
    println!("Downtime in seconds: median of {} trials (least to greatest).\n", options.trials);
    println!("| | kube-vip, two nodes | kube-vip, three nodes | keepalived | keepalived, tuned |");
    println!("|---|---|---|---|---|");

    let lab = Lab::new();
    let is_safe = measure_rows(&lab, Timers::Default, ROWS, options);
    let is_safe_when_fast = measure_rows(&lab, Timers::SubSecond, SUB_SECOND_ROWS, options);
    is_safe && is_safe_when_fast
}

/// Starts the sites with these timers, and prints the chosen rows. Returns false if kube-vip had
/// split brain.
fn measure_rows(lab: &Lab, timers: Timers, rows: &[Row], options: &Options) -> bool {
    let is_chosen = |title: &str| {
        options.only.is_empty() || options.only.iter().any(|part| title.contains(part))
    };
    let rows = Vec::from_iter(rows.iter().filter(|row| is_chosen(row.title)));
    let measures_idle_cost = timers == Timers::Default && is_chosen("idle");
    if rows.is_empty() && !measures_idle_cost {
        return true;
    }

    let mut sites = [
        Site::start(lab, Program::KubeVip, timers, 2),
        Site::start(lab, Program::KubeVip, timers, 3),
        Site::start(lab, Program::Keepalived(Tuning::Default), timers, 2),
        Site::start(lab, Program::Keepalived(Tuning::Tuned), timers, 2),
    ];
    sleep(secs(20)); // for the announcements of the start, and the test of the router

    if measures_idle_cost {
        print_idle_costs(&repeat(&mut sites, options.trials, |site| site.measure_idle_cost()));
    }

    let mut is_safe = true;
    for row in rows {
        let columns = repeat(&mut sites, options.trials, |site| site.run_trial(row));
        let cells = columns.each_ref().map(|outcomes| describe(outcomes));
        println!("| {}, {:?} | {} |", row.title, row.time, cells.join(" | "));

        let [pair, three, ..] = &columns;
        is_safe &= pair.iter().chain(three).all(|outcome| outcome.split_brain.is_zero());
    }
    is_safe
}

/// Runs the trials of all sites side by side. Returns the results of each site.
fn repeat<T: Send>(
    sites: &mut [Site; 4],
    trials: usize,
    trial: impl Fn(&mut Site) -> T + Sync,
) -> [Vec<T>; 4] {
    let run_all = |site: &mut Site| (0..trials).map(|_| trial(site)).collect();
    thread::scope(|scope| {
        let runs = sites.each_mut().map(|site| scope.spawn(|| run_all(site)));
        runs.map(|run| run.join().expect("all trials work"))
    })
}

fn print_idle_costs(columns: &[Vec<IdleCost>; 4]) {
    let print_row = |title: &str, figure: fn(&IdleCost) -> f64| {
        let cells = columns.each_ref().map(|costs| median_and_range(costs.iter().map(figure), 2));
        println!("| idle holder: {title} | {} |", cells.join(" | "));
    };

    print_row("% of a core", |cost| cost.percent_of_core);
    print_row("wake-ups a second", |cost| cost.wake_ups_per_second);
    print_row("resident MiB", |cost| cost.resident_mib);
    print_row("anonymous MiB", |cost| cost.anonymous_mib);
}

fn describe(outcomes: &[Outcome]) -> String {
    let mut parts = vec![in_seconds(outcomes.iter().map(|outcome| outcome.downtime))];

    let moves = outcomes.iter().filter(|outcome| outcome.has_moved).count();
    if moves > 0 {
        parts.push(format!("moves: {moves}"));
    }

    let broken = outcomes.iter().filter(|outcome| outcome.has_broken_connection).count();
    if broken > 0 {
        parts.push(format!("broken connections: {broken}"));
    }

    let mut splits: Vec<Duration> = outcomes.iter().map(|outcome| outcome.split_brain).collect();
    splits.retain(|time| !time.is_zero());
    if !splits.is_empty() {
        parts.push(format!("split brain: {} for {}", splits.len(), in_seconds(splits)));
    }
    parts.join(", ")
}

impl Running {
    fn is_ready(&self) -> bool {
        let Self::KubeVip(node) = self else { return true };
        let Some(status) = node.status() else { return false };

        // Faults in quick succession are meant to move the VIP.
        let is_steady = status.machine.facts.is_some_and(|facts| facts.is_steady);
        let lacks_router = status.tiebreaker.is_some_and(|vote| vote.router.is_none());
        is_steady && status.quorum && !lacks_router
    }

    fn stop(&self) {
        match self {
            Self::KubeVip(node) => {
                node.stop(Signal::SIGTERM);
            }
            Self::Keepalived(process) => {
                process.signal(Signal::SIGTERM);
                process.wait_exit(PATIENCE);
            }
        }
    }

    fn pids(&self) -> Vec<i32> {
        match self {
            Self::KubeVip(node) => family(node.keeper_pid()),
            Self::Keepalived(process) => family(process.pid()),
        }
    }
}

impl Site {
    fn start(lab: &Lab, program: Program, timers: Timers, nodes: usize) -> Self {
        static NEXT_NUMBER: AtomicU8 = AtomicU8::new(1);
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);

        let mut site = Self {
            program,
            timers,
            vip: Ipv4Addr::new(10, 99, 0, 100 + number),
            hosts: (0..nodes).map(|index| lab.host(&format!("site{number}node{index}"))).collect(),
            running: Vec::new(),
            router: lab.host(&format!("router{number}")),
            client: lab.host(&format!("client{number}")),
        };
        site.running = (0..nodes).map(|index| site.boot(index)).collect();
        site
    }

    fn boot(&self, index: usize) -> Running {
        let host = &self.hosts[index];
        host.sh(&format!("ip route add default via {}", self.router.ip4()));
        Backend::start_on(host, Ipv4Addr::UNSPECIFIED.into(), ECHO_PORT, Kind::Echo);
        self.start_program(index)
    }

    fn start_program(&self, index: usize) -> Running {
        let host = &self.hosts[index];
        if let Program::Keepalived(tuning) = self.program {
            return Running::Keepalived(keepalived::start(
                host,
                index,
                self.vip,
                tuning,
                self.timers,
            ));
        }

        let lease = match self.timers {
            Timers::Default => "",
            Timers::SubSecond => "250ms",
        };
        let config = NodeConfig {
            vip: self.vip.into(),
            lease: lease.to_owned(),
            ..NodeConfig::member(host, &self.hosts, false)
        };
        Running::KubeVip(Node::start(host, &config).into())
    }

    /// Waits until there is exactly one holder, and it could be replaced.
    fn wait_for_holder(&self) -> usize {
        wait_for("one holder", PATIENCE, || {
            // The time of a failover varies with the moment of the fault between two heartbeats.
            sleep(ms(fastrand::u64(..1000)));

            let mut holders = (0..self.hosts.len()).filter(|&n| self.hosts[n].has(self.vip));
            let holder = holders.next()?;
            let is_settled = holders.next().is_none() && self.running.iter().all(Running::is_ready);
            is_settled.then_some(holder)
        })
    }

    fn measure_idle_cost(&self) -> IdleCost {
        let pids = self.running[self.wait_for_holder()].pids();
        let before: Vec<_> = pids.iter().copied().map(spent).collect();
        sleep(IDLE_TIME);

        let mut nanoseconds = 0;
        let mut wake_ups = 0;
        for (after, before) in pids.iter().copied().map(spent).zip(&before) {
            nanoseconds += after.nanoseconds - before.nanoseconds;
            wake_ups += after.sleeps - before.sleeps;
        }

        IdleCost {
            percent_of_core: 100.0 * nanoseconds as f64 / IDLE_TIME.as_nanos() as f64,
            wake_ups_per_second: wake_ups as f64 / IDLE_TIME.as_secs_f64(),
            resident_mib: resident_kib(&pids) as f64 / 1024.0,
            anonymous_mib: anonymous_kib(&pids) as f64 / 1024.0,
        }
    }

    fn run_trial(&mut self, row: &Row) -> Outcome {
        // The time between two pings, and between two ARP requests.
        let tick = match self.timers {
            Timers::Default => ms(20),
            Timers::SubSecond => ms(5),
        };

        let holder = self.wait_for_holder();
        let watch = ArpWatch::start_every(&self.client, self.vip, tick);
        let pings = Prober::start_every(&self.client, self.vip, tick);
        pings.wait_answer(PATIENCE);
        let server = (self.vip, ECHO_PORT);
        let mut connection = self.client.enter(|| TcpStream::connect(server)).expect("an answer");

        self.cause(row.fault, row.time, holder);
        sleep(RECOVERY_TIME);
        pings.wait_answer(PATIENCE);

        connection.set_read_timeout(Some(secs(2))).expect("it is not zero");
        let echo = connection.write_all(b"?").and_then(|()| connection.read_exact(&mut [0]));
        Outcome {
            downtime: pings.outages().iter().map(|outage| outage.length.saturating_sub(tick)).sum(),
            split_brain: tick * watch.doubles().len() as u32,
            has_moved: watch.answers().iter().any(|reply| reply.mac != self.hosts[holder].mac()),
            has_broken_connection: echo.is_err(),
        }
    }

    /// Causes the fault, and repairs it after `time`.
    fn cause(&mut self, fault: Fault, time: Duration, holder: usize) {
        let pids = self.running[holder].pids();
        let table = format!("table bridge {}", self.client.name());
        let rules = self.switch_rules(fault, holder);
        sh(&format!(
            "nft '{table} {{ chain frames {{ type filter hook forward priority 0; {rules} }}; }}'"
        ));

        match fault {
            Fault::Handover => {
                self.running[holder].stop();
                sleep(time);
                self.running[holder] = self.start_program(holder);
            }
            Fault::PowerCut => self.cut_power(&[holder], time),
            Fault::LastNode(_) => self.cut_power(&self.standbys(holder), time),
            Fault::LinkDown => unplug(&self.hosts[holder..=holder], time),
            Fault::SwitchOff => unplug(&self.hosts, time),
            Fault::Pause | Fault::Stall => {
                signal(&pids, Signal::SIGSTOP);
                sleep(time);
            }
            _ => sleep(time),
        }

        // A paused machine has its network back when its processes resume.
        sh(&format!("nft delete {table}"));
        if matches!(fault, Fault::Pause | Fault::Stall) {
            signal(&pids, Signal::SIGCONT);
        }
    }

    fn standbys(&self, holder: usize) -> Vec<usize> {
        (0..self.hosts.len()).filter(|&index| index != holder).collect()
    }

    fn cut_power(&mut self, nodes: &[usize], time: Duration) {
        for &index in nodes {
            self.hosts[index].power_off();
        }
        sleep(time);

        for &index in nodes {
            self.hosts[index].power_on();
            self.running[index] = self.boot(index);
        }
    }

    /// Returns the nftables rules by which the switch drops frames during the fault.
    fn switch_rules(&self, fault: Fault, holder: usize) -> String {
        let ports = self.standbys(holder).into_iter().map(|index| self.hosts[index].port());
        let standbys = Vec::from_iter(ports).join(", ");
        let holder = self.hosts[holder].port();
        let voters = format!("{standbys}, {}", self.router.port());
        let block = |from: &str, to: &str| format!("iifname {{ {from} }} oifname {{ {to} }} drop;");
        let separate = |a: &str, b: &str| block(a, b) + &block(b, a);

        match fault {
            Fault::Partition(router) => separate(&holder, &standbys) + &self.router_rules(router),
            Fault::IsolatedHolder => separate(&holder, &voters),
            Fault::DeafHolder => block(&voters, &holder),
            Fault::UnheardHolder => block(&holder, &standbys),
            Fault::RouterDown => self.router_rules(Router::Down),
            Fault::LastNode(router) => self.router_rules(router),
            Fault::PacketLoss => {
                format!("iifname {{ {holder}, {voters} }} numgen random mod 100 < 5 drop;")
            }
            Fault::Pause => format!("iifname {holder} drop; oifname {holder} drop;"),
            Fault::Handover
            | Fault::PowerCut
            | Fault::LinkDown
            | Fault::SwitchOff
            | Fault::Stall => String::new(),
        }
    }

    fn router_rules(&self, state: Router) -> String {
        let port = self.router.port();
        let both_ways = |action| format!("iifname {port} {action}; oifname {port} {action};");

        match state {
            Router::Healthy => String::new(),
            Router::Lossy => both_ways("numgen random mod 100 < 30 drop"),
            Router::RateLimited => format!(
                "iifname {port} meta l4proto {{ icmp, icmpv6 }} limit rate over 1/second burst 2 packets drop;"
            ),
            Router::Down => both_ways("drop"),
        }
    }
}

fn signal(pids: &[i32], signal: Signal) {
    for &pid in pids {
        kill(Pid::from_raw(pid), signal).expect("the process runs");
    }
}

fn unplug(hosts: &[Host], time: Duration) {
    for host in hosts {
        host.unplug();
    }
    sleep(time);

    for host in hosts {
        host.plug();
    }
}
