//! Disturbances in which no machine fails. A plain address, keepalived, a pair and three nodes meet
//! them at the same time, in one network with a router, and all with their defaults.

use super::keepalived;
use lab::process::{children, spent};
use lab::{ArpWatch, Backend, Host, Kind, Lab, Node, NodeConfig, Prober, Process};
use lab::{ms, secs, sh, wait_for, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::thread::sleep;
use std::time::{Duration, Instant};

const NAMES: [&str; 4] = ["a plain address", "keepalived", "a pair", "three nodes"];
const ECHO_PORT: u16 = 7;
/// Time between two pings, and between two ARP requests.
const TICK: Duration = ms(20);
const IDLE_TIME: Duration = secs(40);
/// How long the observers go on after a disturbance: a late move still counts.
const REST: Duration = secs(4);

/// The switch drops all frames of the ports in `lost`, and 5 % of those from the ports in `lossy`.
const SWITCH: &str = "table bridge weather {
    set lost { type ifname; flags timeout; }
    set lossy { type ifname; flags timeout; }
    chain frames { type filter hook forward priority 0
        iifname @lost drop; oifname @lost drop; iifname @lossy numgen random mod 100 < 5 drop; }
}";

#[derive(Clone, Copy, Debug)]
enum Trouble {
    /// The holder's processes stop and its frames are lost, as during a snapshot. Its clock goes on.
    Pause,
    /// The same for all nodes, which share a host.
    PauseOfAll,
    /// Only the program on the holder stops.
    Stall,
    Dropout,
    Loss,
}

const HICCUPS: [(Trouble, u64); 9] = {
    use Trouble::*;
    [
        (Pause, 200),
        (Pause, 400),
        (Pause, 1000),
        (PauseOfAll, 400),
        (Stall, 400),
        (Stall, 1000),
        (Dropout, 300),
        (Dropout, 1000),
        (Loss, 5000),
    ]
};
const LONG_PAUSES: [(Trouble, u64); 4] = [
    (Trouble::Pause, 2000),
    (Trouble::Pause, 4000),
    (Trouble::Stall, 2000),
    (Trouble::Stall, 4000),
];

enum Program {
    Ours(Box<Node>),
    Theirs(Process),
}

struct Contender {
    address: Ipv4Addr,
    hosts: Vec<Host>,
    /// One for each host, but none for the plain address.
    programs: Vec<Program>,
}

/// What the client and the router see of an address.
struct Observers {
    watch: ArpWatch,
    pings: [Prober; 2],
}

/// The sum of several trials.
#[derive(Clone, Copy, Default)]
struct Outcome {
    moves: usize,
    broken_connections: usize,
    doubles: usize,
    silence: Duration,
}

struct Field {
    client: Host,
    router: Host,
    contenders: [Contender; 4],
}

/// Prints the table. Returns false if two nodes of kube-vip have answered.
pub fn measure(trials: usize) -> bool {
    let lab = Lab::new();
    sh(&format!("nft '{SWITCH}'"));
    let (client, router) = (lab.host("client"), lab.host("router"));
    let contenders = [0, 1, 2, 3].map(|number| Contender::start(&lab, &router, number));
    let field = Field { client, router, contenders };
    field.wait_calm();
    print_row("", NAMES.map(str::to_owned));
    println!("|---|---|---|---|---|");
    field.print_idle_costs();
    let mut total = [Outcome::default(); 4];
    let mut has_doubles = false;
    let mut run = |(trouble, millis): (Trouble, u64), total: &mut [Outcome; 4]| {
        let mut sums = [Outcome::default(); 4];
        for trial in 0..trials {
            field.wait_calm();
            // At another time between two heartbeats.
            sleep(ms(1000 * trial as u64 / trials as u64));
            for (n, outcome) in field.meet(trouble, ms(millis)).into_iter().enumerate() {
                [&mut sums[n], &mut total[n]].into_iter().for_each(|sum| sum.add(outcome));
                has_doubles |= n >= 2 && outcome.doubles > 0;
            }
        }
        print_row(&format!("{trials} × {}", trouble.describe(ms(millis))), sums.map(Outcome::cell));
    };
    HICCUPS.into_iter().for_each(|hiccup| run(hiccup, &mut total));
    print_row(&format!("all {} hiccups", trials * HICCUPS.len()), total.map(Outcome::cell));
    LONG_PAUSES.into_iter().for_each(|pause| run(pause, &mut total));
    field.wait_calm();
    field.print_failovers();
    !has_doubles
}

fn print_row(title: &str, cells: [String; 4]) {
    println!("| {title} | {} |", cells.join(" | "));
}

impl Trouble {
    fn describe(self, time: Duration) -> String {
        let what = match self {
            Self::Pause => "the holder is paused",
            Self::PauseOfAll => "all nodes are paused",
            Self::Stall => "only the program stalls",
            Self::Dropout => "the holder's frames are lost",
            Self::Loss => "5 % of all frames are lost",
        };
        format!("{what} for {} s", time.as_secs_f64())
    }
}

impl Outcome {
    fn add(&mut self, other: Self) {
        self.moves += other.moves;
        self.broken_connections += other.broken_connections;
        self.doubles += other.doubles;
        self.silence += other.silence;
    }

    fn cell(self) -> String {
        let counts = [
            (self.moves, "moves"),
            (self.broken_connections, "broken connections"),
            (self.doubles, "with split brain"),
        ];
        let counts = counts.iter().filter(|(count, _)| *count > 0);
        let counts: String = counts.map(|(count, what)| format!(", {count} {what}")).collect();
        format!("{:.1} s{counts}", self.silence.as_secs_f64())
    }
}

impl Contender {
    fn start(lab: &Lab, router: &Host, number: u8) -> Self {
        let address = Ipv4Addr::new(10, 99, 0, 101 + number);
        let count = [1, 2, 2, 3][usize::from(number)];
        let hosts: Vec<Host> = (1..=count).map(|n| lab.host(&format!("c{number}n{n}"))).collect();
        let mut programs = Vec::new();
        for (host, priority) in hosts.iter().zip([101, 100, 99]) {
            host.sh(&format!("ip route add default via {}", router.ip4()));
            Backend::start_on(host, Ipv4Addr::UNSPECIFIED.into(), ECHO_PORT, Kind::Echo);
            if number == 0 {
                host.sh(&format!("ip address add {address}/32 dev eth0"));
            } else if number == 1 {
                let text = format!(
                    "vrrp_instance vip {{\n interface eth0\n virtual_router_id 51\n priority {priority}\n \
                     virtual_ipaddress {{\n {address}\n }}\n}}\n"
                );
                let process = keepalived::launch(host, &text).unwrap_or_else(|why| panic!("{why}"));
                programs.push(Program::Theirs(process));
            } else {
                let config =
                    NodeConfig { vip: address.into(), ..NodeConfig::member(host, &hosts, false) };
                programs.push(Program::Ours(Node::start(host, &config).into()));
            }
        }
        Self { address, hosts, programs }
    }

    /// Returns the holder, if there is exactly one and it could be replaced.
    fn calm_holder(&self) -> Option<usize> {
        let is_ready = |program: &Program| match program {
            Program::Ours(node) => node.status().is_some_and(|status| {
                status.quorum && status.tiebreaker.is_none_or(|it| it.router.is_some())
            }),
            Program::Theirs(_) => true,
        };
        let mut holders = (0..self.hosts.len()).filter(|n| self.hosts[*n].has(self.address));
        holders.next().filter(|_| holders.next().is_none() && self.programs.iter().all(is_ready))
    }

    fn processes(&self, index: usize) -> Vec<i32> {
        let parent = self.programs.get(index).map(|program| match program {
            Program::Ours(node) => node.keeper_pid(),
            Program::Theirs(process) => process.pid(),
        });
        parent.into_iter().flat_map(|pid| children(pid).into_iter().chain([pid])).collect()
    }
}

impl Observers {
    fn start(field: &Field, address: Ipv4Addr) -> Self {
        let pings = [&field.client, &field.router].map(|it| Prober::start_every(it, address, TICK));
        Self { watch: ArpWatch::start_every(&field.client, address, TICK), pings }
    }

    /// Returns for how long the client or the router got no answer.
    fn silence(&self) -> Duration {
        let lost = |pings: &Prober| pings.outages().iter().map(|it| it.length - TICK).sum();
        self.pings.iter().map(lost).max().unwrap_or_default()
    }
}

fn signal(pids: &[i32], signal: Signal) {
    pids.iter().for_each(|pid| _ = kill(Pid::from_raw(*pid), signal));
}

/// The kernel takes the ports out of the set in time.
fn drop_frames<'a>(set: &str, hosts: impl IntoIterator<Item = &'a Host>, time: Duration) {
    let element = |host: &Host| format!("\"{}\" timeout {}ms", host.port(), time.as_millis());
    let elements: Vec<String> = hosts.into_iter().map(element).collect();
    sh(&format!("nft 'add element bridge weather {set} {{ {} }}'", elements.join(", ")));
}

impl Field {
    /// Returns the holder of each contender.
    fn wait_calm(&self) -> [usize; 4] {
        self.contenders.each_ref().map(|it| wait_for("one holder", secs(90), || it.calm_holder()))
    }

    fn print_idle_costs(&self) {
        let holders = self.wait_calm();
        let pids = [0, 1, 2, 3].map(|n| self.contenders[n].processes(holders[n]));
        let read = |n: usize| {
            let all = || pids[n].iter().map(|pid| spent(*pid));
            [all().map(|it| it.nanoseconds).sum::<u64>(), all().map(|it| it.sleeps).sum()]
        };
        sleep(secs(20)); // for the announcements of the start, and the trial of the router
        let before = [0, 1, 2, 3].map(read);
        sleep(IDLE_TIME);
        let cell = |n: usize| {
            let [nanoseconds, wake_ups] =
                [0, 1].map(|at| (read(n)[at] - before[n][at]) as f64 / IDLE_TIME.as_secs_f64());
            format!("{:.2} %, {wake_ups:.0}", nanoseconds / 1e7)
        };
        print_row("an idle holder: share of a core, wake-ups a second", [0, 1, 2, 3].map(cell));
    }

    fn observe(&self) -> [Observers; 4] {
        let all = self.contenders.each_ref().map(|it| Observers::start(self, it.address));
        all.iter().flat_map(|it| &it.pings).for_each(|pings| pings.wait_answer(secs(10)));
        all
    }

    fn meet(&self, trouble: Trouble, time: Duration) -> [Outcome; 4] {
        let (holders, observers) = (self.wait_calm(), self.observe());
        let connections = self.contenders.each_ref().map(|it| {
            let to = (it.address, ECHO_PORT);
            self.client.enter(move || TcpStream::connect(to)).expect("it answers")
        });
        let (mut hosts, mut pids) = (Vec::new(), Vec::new());
        for (contender, holder) in self.contenders.iter().zip(holders) {
            let is_hit =
                |n: &usize| *n == holder || matches!(trouble, Trouble::PauseOfAll | Trouble::Loss);
            for index in (0..contender.hosts.len()).filter(is_hit) {
                hosts.push(&contender.hosts[index]);
                pids.extend(contender.processes(index));
            }
        }
        match trouble {
            Trouble::Pause | Trouble::PauseOfAll | Trouble::Dropout => {
                drop_frames("lost", hosts, time)
            }
            Trouble::Loss => {
                drop_frames("lossy", hosts.into_iter().chain([&self.client, &self.router]), time)
            }
            Trouble::Stall => {}
        }
        if !matches!(trouble, Trouble::Dropout | Trouble::Loss) {
            signal(&pids, Signal::SIGSTOP);
        }
        sleep(time);
        signal(&pids, Signal::SIGCONT);
        sleep(REST);
        [0, 1, 2, 3].map(|n| {
            let (Observers { watch, pings }, mut connection) = (&observers[n], &connections[n]);
            pings.iter().for_each(|pings| pings.wait_answer(secs(20)));
            let first = self.contenders[n].hosts[holders[n]].mac();
            connection.set_read_timeout(Some(secs(2))).expect("it is not zero");
            let echo = connection.write_all(b"?").and_then(|()| connection.read_exact(&mut [0]));
            Outcome {
                moves: watch.answers().iter().any(|reply| reply.mac != first).into(),
                broken_connections: echo.is_err().into(),
                doubles: (!watch.doubles().is_empty()).into(),
                silence: observers[n].silence(),
            }
        })
    }

    fn print_failovers(&self) {
        let (holders, observers) = (self.wait_calm(), self.observe());
        let hosts = (1..4).map(|n| &self.contenders[n].hosts[holders[n]]);
        drop_frames("lost", hosts, secs(60));
        let cut_at = Instant::now();
        (1..4).for_each(|n| signal(&self.contenders[n].processes(holders[n]), Signal::SIGKILL));
        let cell = |n: usize| {
            let is_back = |pings: &Prober| pings.first_answer_after(cut_at).is_some();
            wait_until("another node answers", secs(30), || observers[n].pings.iter().all(is_back));
            format!("{:.1} s", observers[n].silence().as_secs_f64())
        };
        print_row("one power cut", ["never".to_owned(), cell(1), cell(2), cell(3)]);
    }
}
