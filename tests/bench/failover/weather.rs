//! Disturbances in which no machine fails. A plain address, keepalived, a pair and three nodes meet
//! them at the same time, in one network with a router, and all with their defaults.

use super::keepalived;
use lab::figures::{in_seconds, median_and_range};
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
const IDLE_TRIALS: usize = 5;
const IDLE_TIME: Duration = secs(10);
/// How long the observers go on after a disturbance: a late move still counts.
const REST: Duration = secs(4);
/// The time of a failover varies with the moment of the cut, so fewer say little.
const MIN_POWER_CUTS: usize = 10;
/// Longer than any failover.
const POWER_CUT_TIME: Duration = secs(6);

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
    /// The holder's link goes down.
    Flap,
    /// The links of all nodes do.
    SwitchReboot,
}

const HICCUPS: [(Trouble, u64); 11] = {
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
        (Flap, 300),
        (Flap, 1000),
    ]
};
const LONG_TROUBLES: [(Trouble, u64); 6] = [
    (Trouble::Flap, 2000),
    (Trouble::SwitchReboot, 15_000),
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

/// What a disturbance has done to one contender.
struct Outcome {
    has_moved: bool,
    has_broken_connection: bool,
    has_split_brain: bool,
    silence: Duration,
}

/// What the processes of an idle holder use.
struct IdleCost {
    percent_of_core: f64,
    wake_ups_per_second: f64,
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

    println!("Seconds without an answer: median (least to greatest).\n");
    print_row("", NAMES.map(str::to_owned));
    println!("|---|---|---|---|---|");
    field.print_idle_costs();

    let mut all = Vec::new();
    for (trouble, millis) in HICCUPS {
        all.extend(field.repeat(trouble, ms(millis), trials));
    }
    print_outcomes(&format!("all {} hiccups", all.len()), &all);
    for (trouble, millis) in LONG_TROUBLES {
        all.extend(field.repeat(trouble, ms(millis), trials));
    }
    field.wait_calm();
    field.print_failovers(trials.max(MIN_POWER_CUTS));

    all.iter().all(|[_, _, pair, three]| !pair.has_split_brain && !three.has_split_brain)
}

fn print_outcomes(title: &str, trials: &[[Outcome; 4]]) {
    let cells = std::array::from_fn(|contender| {
        let outcomes: Vec<&Outcome> = trials.iter().map(|trial| &trial[contender]).collect();
        describe_outcomes(&outcomes)
    });
    print_row(title, cells);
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
            Self::Flap => "the holder's link is down",
            Self::SwitchReboot => "the switch is off",
        };
        format!("{what} for {} s", time.as_secs_f64())
    }
}

fn describe_outcomes(outcomes: &[&Outcome]) -> String {
    let moves = outcomes.iter().filter(|outcome| outcome.has_moved).count();
    let broken = outcomes.iter().filter(|outcome| outcome.has_broken_connection).count();
    let split = outcomes.iter().filter(|outcome| outcome.has_split_brain).count();

    let mut parts = vec![in_seconds(outcomes.iter().map(|outcome| outcome.silence))];
    for (count, what) in [(moves, "moves"), (broken, "broken connections"), (split, "split brain")]
    {
        if count > 0 {
            parts.push(format!("{what}: {count}"));
        }
    }
    parts.join(", ")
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
                let config = NodeConfig {
                    vip: address.into(),
                    lease: String::new(),
                    ..NodeConfig::member(host, &hosts, false)
                };
                programs.push(Program::Ours(Node::start(host, &config).into()));
            }
        }
        Self { address, hosts, programs }
    }

    /// Returns the holder, if there is exactly one and it could be replaced.
    fn calm_holder(&self) -> Option<usize> {
        let is_ready = |program: &Program| match program {
            Program::Ours(node) => node.status().is_some_and(|status| {
                // Hiccups in quick succession are meant to move the VIP.
                let is_steady = status.machine.facts.is_some_and(|facts| facts.is_steady);
                is_steady
                    && status.quorum
                    && status.tiebreaker.is_none_or(|vote| vote.router.is_some())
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
        let pings =
            [&field.client, &field.router].map(|host| Prober::start_every(host, address, TICK));
        Self { watch: ArpWatch::start_every(&field.client, address, TICK), pings }
    }

    /// Returns for how long the client or the router got no answer.
    fn silence(&self) -> Duration {
        let lost = |pings: &Prober| pings.outages().iter().map(|host| host.length - TICK).sum();
        self.pings.iter().map(lost).max().unwrap_or_default()
    }
}

fn signal(pids: &[i32], signal: Signal) {
    for pid in pids.iter() {
        _ = kill(Pid::from_raw(*pid), signal)
    }
}

fn stall(pids: &[i32], time: Duration) {
    signal(pids, Signal::SIGSTOP);
    sleep(time);
    signal(pids, Signal::SIGCONT);
}

fn set_links(hosts: &[&Host], state: &str) {
    let lines: String =
        hosts.iter().map(|host| format!("link set {} {state}\n", host.port())).collect();
    sh(&format!("ip -batch - <<END\n{lines}END"));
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
        self.contenders
            .each_ref()
            .map(|contender| wait_for("one holder", secs(90), || contender.calm_holder()))
    }

    fn print_idle_costs(&self) {
        sleep(secs(20)); // for the announcements of the start, and the trial of the router
        let trials: [_; IDLE_TRIALS] = std::array::from_fn(|_| self.measure_idle_costs());

        let cpu = std::array::from_fn(|n| {
            median_and_range(trials.iter().map(|costs| costs[n].percent_of_core), 2)
        });
        print_row(&format!("{IDLE_TRIALS} × an idle holder: % of a core"), cpu);
        let wake_ups = std::array::from_fn(|n| {
            median_and_range(trials.iter().map(|costs| costs[n].wake_ups_per_second), 0)
        });
        print_row(&format!("{IDLE_TRIALS} × an idle holder: wake-ups a second"), wake_ups);
    }

    fn measure_idle_costs(&self) -> [IdleCost; 4] {
        let holders = self.wait_calm();
        let pids = [0, 1, 2, 3].map(|n| self.contenders[n].processes(holders[n]));
        let before: [Vec<_>; 4] =
            pids.each_ref().map(|pids| pids.iter().copied().map(spent).collect());
        sleep(IDLE_TIME);

        std::array::from_fn(|n| {
            let mut nanoseconds = 0;
            let mut wake_ups = 0;
            for (pid, before) in pids[n].iter().zip(&before[n]) {
                let after = spent(*pid);
                nanoseconds += after.nanoseconds - before.nanoseconds;
                wake_ups += after.sleeps - before.sleeps;
            }
            IdleCost {
                percent_of_core: 100.0 * nanoseconds as f64 / IDLE_TIME.as_nanos() as f64,
                wake_ups_per_second: wake_ups as f64 / IDLE_TIME.as_secs_f64(),
            }
        })
    }

    /// Causes a disturbance several times, and prints its row. Returns the outcomes of each trial.
    fn repeat(&self, trouble: Trouble, time: Duration, trials: usize) -> Vec<[Outcome; 4]> {
        let mut outcomes = Vec::new();
        for trial in 0..trials {
            self.wait_calm();
            // At another time between two heartbeats.
            sleep(ms(1000 * trial as u64 / trials as u64));
            outcomes.push(self.meet(trouble, time));
        }

        print_outcomes(&format!("{trials} × {}", trouble.describe(time)), &outcomes);
        outcomes
    }

    fn observe(&self) -> [Observers; 4] {
        let all =
            self.contenders.each_ref().map(|contender| Observers::start(self, contender.address));
        all.iter()
            .flat_map(|observers| &observers.pings)
            .for_each(|pings| pings.wait_answer(secs(10)));
        all
    }

    fn meet(&self, trouble: Trouble, time: Duration) -> [Outcome; 4] {
        let (holders, observers) = (self.wait_calm(), self.observe());
        let connections = self.contenders.each_ref().map(|contender| {
            let to = (contender.address, ECHO_PORT);
            self.client.enter(move || TcpStream::connect(to)).expect("it answers")
        });
        let (mut hosts, mut pids) = (Vec::new(), Vec::new());
        for (contender, holder) in self.contenders.iter().zip(holders) {
            let is_hit = |n: &usize| {
                *n == holder
                    || matches!(
                        trouble,
                        Trouble::PauseOfAll | Trouble::Loss | Trouble::SwitchReboot
                    )
            };
            for index in (0..contender.hosts.len()).filter(is_hit) {
                hosts.push(&contender.hosts[index]);
                pids.extend(contender.processes(index));
            }
        }
        match trouble {
            Trouble::Pause | Trouble::PauseOfAll => {
                drop_frames("lost", hosts, time);
                stall(&pids, time);
            }
            Trouble::Stall => stall(&pids, time),
            Trouble::Dropout => {
                drop_frames("lost", hosts, time);
                sleep(time);
            }
            Trouble::Loss => {
                drop_frames("lossy", hosts.into_iter().chain([&self.client, &self.router]), time);
                sleep(time);
            }
            Trouble::Flap | Trouble::SwitchReboot => {
                set_links(&hosts, "down");
                sleep(time);
                set_links(&hosts, "up");
            }
        }
        sleep(REST);
        [0, 1, 2, 3].map(|n| {
            let (Observers { watch, pings }, mut connection) = (&observers[n], &connections[n]);
            for pings in pings.iter() {
                pings.wait_answer(secs(20));
            }
            let first = self.contenders[n].hosts[holders[n]].mac();
            connection.set_read_timeout(Some(secs(2))).expect("it is not zero");
            let echo = connection.write_all(b"?").and_then(|()| connection.read_exact(&mut [0]));
            Outcome {
                has_moved: watch.answers().iter().any(|reply| reply.mac != first),
                has_broken_connection: echo.is_err(),
                has_split_brain: !watch.doubles().is_empty(),
                silence: observers[n].silence(),
            }
        })
    }

    fn print_failovers(&self, trials: usize) {
        let mut rows = Vec::new();
        for trial in 0..trials {
            self.wait_calm();
            sleep(ms(1000 * trial as u64 / trials as u64));
            rows.push(self.cut_power());
        }

        let [keepalived, pair, three] =
            std::array::from_fn(|n| in_seconds(rows.iter().map(|row| row[n])));
        print_row(
            &format!("{trials} × a power cut"),
            ["never".to_owned(), keepalived, pair, three],
        );
    }

    /// Returns how long each program's address was silent. To the others, a holder that is frozen and
    /// cut off has lost power, and it can return for the next trial.
    fn cut_power(&self) -> [Duration; 3] {
        let holders = self.wait_calm();
        let observers = self.observe();
        let pids: Vec<i32> =
            (1..4).flat_map(|n| self.contenders[n].processes(holders[n])).collect();

        drop_frames("lost", (1..4).map(|n| &self.contenders[n].hosts[holders[n]]), POWER_CUT_TIME);
        let cut_at = Instant::now();
        signal(&pids, Signal::SIGSTOP);
        let silences = [1, 2, 3].map(|n| {
            let is_back = |pings: &Prober| pings.first_answer_after(cut_at).is_some();
            wait_until("another node answers", secs(30), || observers[n].pings.iter().all(is_back));
            observers[n].silence()
        });

        signal(&pids, Signal::SIGCONT);
        sleep(POWER_CUT_TIME + REST);
        silences
    }
}
