//! Two machines and their router under 14 faults. An observer that no fault affects asks who has
//! the address.

use super::contest::Setting;
use super::keepalived::{self, Keepalived};
use super::options::Options;
use super::plan::FOREIGN_TRIALS;
use super::scene::until;
use kube_vip_status::RaftRole;
use lab::figures::in_seconds;
use lab::net::VIP4;
use lab::process::children;
use lab::{ArpWatch, Host, Lab, Node, NodeConfig, Process, ms, secs, sh};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

const FAULT_TIME: Duration = secs(6);
/// How long the observer goes on after the fault.
const REST: Duration = secs(2);
const QUESTIONS: Duration = ms(5);

/// What happens besides the loss of frames.
#[derive(Clone, Copy, PartialEq)]
enum Also {
    Nothing,
    KillHolder,
    KillStandby,
    Freeze,
    Forget,
    LimitPings,
    Flood,
}

/// The name, the frames that the switch drops, and the rest. `hr` are those from the holder to the
/// router, `s` is the standby, and a number is a percentage.
const FAULTS: [(&str, &str, Also); 14] = [
    ("the holder is cut off", "hs sh hr rh", Also::Nothing),
    ("the holder loses power", "", Also::KillHolder),
    ("the holder is frozen", "", Also::Freeze),
    ("the holder is deaf", "sh rh", Also::Nothing),
    ("the holder is mute", "hs hr", Also::Nothing),
    ("the standby loses power, and returns", "", Also::KillStandby),
    ("the router is down", "hr rh sr rs", Also::Nothing),
    ("split", "hs sh", Also::Nothing),
    ("the standby doesn't hear the holder", "hs", Also::Nothing),
    ("split, and the router forgets", "hs sh", Also::Forget),
    ("split, and 30 % loss to the router", "hs sh hr30 rh30 sr30 rs30", Also::Nothing),
    ("split, and the router limits pings", "hs sh", Also::LimitPings),
    ("split, and the switch floods", "hs sh", Also::Flood),
    ("all three are cut off", "hs sh hr rh sr rs", Also::Nothing),
];

enum Program {
    Ours(Box<Node>),
    Theirs(Process),
}

struct Stage {
    hosts: [Host; 2],
    router: Host,
    observer: Host,
    programs: Vec<Program>,
}

/// What the observer has seen during a fault and after it.
struct Seen {
    is_double: bool,
    /// From the fault until the standby answered.
    failover: Option<Duration>,
    longest_gap: Duration,
}

/// Prints the table. Returns false if kube-vip had split brain.
pub fn measure(options: &Options) -> bool {
    let trials = options.trials;
    let is_chosen =
        |name: &str| options.only.is_empty() || options.only.iter().any(|word| name.contains(word));
    let lab = Lab::new();
    let (router, observer) = (lab.host("router"), lab.host("observer"));
    let mut stage = Stage {
        hosts: ["n1", "n2"].map(|name| lab.host(name)),
        router,
        observer,
        programs: Vec::new(),
    };
    for host in &stage.hosts {
        host.sh(&format!("ip route add default via {}", stage.router.ip4()));
    }
    println!(
        "| fault | program | split brain | moved | failover, s: median (range) | longest gap, s |"
    );
    println!("|---|---|---:|---:|---:|---:|");
    let mut doubles = 0;
    let locks =
        [("kube-vip, link-local lock", ""), ("kube-vip, IPv4 lock", "lockAddress: 10.99.0.99")];
    for (name, key) in locks.into_iter().filter(|(name, _)| is_chosen(name)) {
        let start = |host| {
            let mut config = NodeConfig::member(host, &stage.hosts, false);
            config.lease.clear(); // for the default
            config.extra.push(key.to_owned());
            Program::Ours(Node::start(host, &config).into())
        };
        stage.programs = stage.hosts.iter().map(start).collect();
        doubles += stage.run(name, trials);
        (0..2).for_each(|index| stage.kill(index));
    }
    match keepalived::version() {
        Ok(_) if is_chosen("keepalived") => {
            stage.programs = (0..2).map(|index| stage.start_keepalived(index)).collect();
            stage.run("keepalived", trials.min(FOREIGN_TRIALS));
        }
        Ok(_) => {}
        Err(why) => println!("{why}"),
    }
    doubles == 0
}

impl Stage {
    /// Returns the number of trials with split brain.
    fn run(&mut self, program: &str, trials: usize) -> usize {
        let mut all_doubles = 0;
        for (name, lost, also) in FAULTS {
            let seen: Vec<Seen> = (0..trials).map(|_| self.trial(lost, also)).collect();
            let doubles = seen.iter().filter(|trial| trial.is_double).count();
            let failovers: Vec<Duration> = seen.iter().filter_map(|trial| trial.failover).collect();
            let moved = failovers.len();
            let failovers = in_seconds(failovers);
            let gaps = in_seconds(seen.iter().map(|trial| trial.longest_gap));
            println!(
                "| {name} | {program} | {doubles} of {trials} | {moved} | {failovers} | {gaps} |"
            );
            all_doubles += doubles;
        }
        println!("| all | {program} | {all_doubles} of {} | | | |", trials * FAULTS.len());
        all_doubles
    }

    fn trial(&mut self, lost: &str, also: Also) -> Seen {
        let watch = ArpWatch::start_every(&self.observer, VIP4, QUESTIONS);
        let holder = self.settle();
        let (first_round, victim) =
            (watch.rounds(), if also == Also::KillStandby { 1 - holder } else { holder });
        self.drop_frames(lost, also, holder);
        let began = Instant::now();
        match also {
            Also::KillHolder | Also::KillStandby => self.kill(victim),
            Also::Freeze => self.signal(holder, Signal::SIGSTOP),
            _ => {}
        }
        while began.elapsed() < FAULT_TIME {
            sleep(ms(150));
            if also == Also::Forget {
                self.router.sh("ip neigh flush all");
            }
        }
        sh("nft flush ruleset");
        self.router.sh("nft flush ruleset");
        match (also, &self.programs[victim]) {
            (Also::KillHolder | Also::KillStandby, Program::Ours(node)) => node.restart(),
            (Also::KillHolder | Also::KillStandby, _) => {
                self.programs[victim] = self.start_keepalived(victim)
            }
            (Also::Freeze, _) => self.signal(holder, Signal::SIGCONT),
            _ => {}
        }
        sleep(REST);
        let (asked, mut answers) = (watch.asked(), watch.answers());
        answers.retain(|reply| reply.round >= first_round);
        let time = |round: u32| asked[(round as usize - 1).min(asked.len() - 1)];
        let by_standby = answers.iter().find(|reply| reply.mac == self.hosts[1 - holder].mac());
        let rounds: BTreeSet<u32> =
            answers.iter().map(|reply| reply.round).chain([watch.rounds()]).collect();
        let gaps = rounds.iter().zip(rounds.iter().skip(1)).map(|(a, b)| QUESTIONS * (b - a - 1));
        Seen {
            is_double: watch.doubles().iter().any(|(round, _)| *round >= first_round),
            failover: by_standby.map(|reply| time(reply.round).saturating_duration_since(began)),
            longest_gap: gaps.max().unwrap_or_default(),
        }
    }

    /// Waits until one machine has the VIP, and kube-vip's router votes. Returns the holder.
    fn settle(&self) -> usize {
        let is_ready = |program: &Program| match program {
            Program::Ours(node) => node.status().is_some_and(|s| {
                s.tiebreaker.is_some_and(|vote| vote.router.is_some())
                    && s.quorum
                    && s.raft_role != RaftRole::Quiet
                    && s.vips[0].holder.is_some()
            }),
            Program::Theirs(_) => true,
        };
        let find_holder = || {
            let holder = self.hosts.iter().position(|host| host.has(VIP4))?;
            (!self.hosts[1 - holder].has(VIP4) && self.programs.iter().all(is_ready))
                .then_some(holder)
        };
        let holder =
            until("the pair is calm", secs(90), find_holder).unwrap_or_else(|why| panic!("{why}"));
        sleep(ms(100)); // for the observer's first answers
        holder
    }

    fn drop_frames(&self, lost: &str, also: Also, holder: usize) {
        let [h, s] = [&self.hosts[holder], &self.hosts[1 - holder]];
        let at_router = match also {
            Also::LimitPings => {
                "meta l4proto { icmp, icmpv6 } limit rate over 1/second burst 2 packets drop"
            }
            _ => "accept",
        };
        sh(&format!(
            "ip link set br0 type bridge ageing_time {}",
            if also == Also::Flood { 0 } else { 30000 }
        ));
        self.router.sh(&format!("nft 'table inet t {{ chain c {{ type filter hook input priority 0; {at_router}; }}; }}'"));
        let port = |letter: &str| match letter {
            "h" => h.port(),
            "s" => s.port(),
            _ => self.router.port(),
        };
        let rule = |way: &str| {
            let (from, to, percent) =
                (port(&way[..1]), port(&way[1..2]), way[2..].parse().unwrap_or(100));
            format!("iifname {from} oifname {to} numgen random mod 101 <= {percent} drop; ")
        };
        let rules: String = lost.split_whitespace().map(rule).collect();
        sh(&format!(
            "nft 'table bridge t {{ chain c {{ type filter hook forward priority 0; {rules} }}; }}'"
        ));
    }

    fn signal(&self, index: usize, signal: Signal) {
        let parent = match &self.programs[index] {
            Program::Ours(node) => node.keeper_pid(),
            Program::Theirs(process) => process.pid(),
        };
        for pid in children(parent).into_iter().chain([parent]) {
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    /// The other machine learns nothing of it, as after a power cut.
    fn kill(&self, index: usize) {
        self.signal(index, Signal::SIGSTOP);
        self.hosts[index].detach();
        self.signal(index, Signal::SIGKILL);
        self.hosts[index].sh(&format!("ip addr del {VIP4}/32 dev eth0 || true; nft flush ruleset"));
        self.hosts[index].attach();
    }

    fn start_keepalived(&self, index: usize) -> Program {
        let process =
            Keepalived::new(Setting::keepalived(secs(1))).launch(index, &self.hosts[index]);
        Program::Theirs(process.unwrap_or_else(|why| panic!("{why}")))
    }
}
