//! Runs a cluster of a release build under traffic for a long time. Every byte is checked while
//! backends die and return, and the configuration is reloaded every minute. `scripts/bench soak` starts
//! it. It exits with 1 if a byte was wrong, a connection was lost without a reason, or memory or
//! file descriptors grew.
//!
//! ```text
//!   client: threads that open, talk, close ──▶ VIP on n1, n2 or n3 ──▶ b0 … b3: killed and revived
//!                     └─ tally (pure) ◀─ samples of the holder's process, its loop's lateness
//! ```

mod backend;
mod client;
mod protocol;
mod tally;

use backend::{STACK, Server};
use client::Clients;
use lab::net::VIP4;
use lab::process::proc_status;
use lab::{Cluster, Lab, isolated_program, secs};
use protocol::Pattern;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};
use tally::{End, Sample, Tally, quantile, verdict};

const PORT: u16 = 80;
const SERVERS: u64 = 4;
/// When in each minute a backend dies, returns, and the configuration changes.
const KILL: Duration = Duration::from_secs(8);
const REVIVE: Duration = Duration::from_secs(24);
const RELOAD: Duration = Duration::from_secs(40);

#[derive(Debug)]
struct Options {
    minutes: u64,
    connections: u64,
    downloads: u64,
    reload: bool,
}

fn main() {
    let words: Vec<String> = std::env::args().skip(1).filter(|a| a != "--bench").collect();
    if words.is_empty() {
        return; // `cargo bench` without arguments or `cargo test --benches`: nothing to do
    }
    let options = parse(words.into_iter()).unwrap_or_else(|why| {
        eprintln!("{why}");
        std::process::exit(64);
    });
    let limit = secs(options.minutes * 60 + 600);
    isolated_program(limit, "soak", || std::process::exit(Soak::start(&options).run(&options)));
}

fn parse(mut words: impl Iterator<Item = String>) -> Result<Options, String> {
    let mut options = Options { minutes: 60, connections: 500, downloads: 0, reload: true };
    while let Some(word) = words.next() {
        let mut number = || {
            let value = words.next().ok_or_else(|| format!("{word} needs a value"))?;
            value
                .parse()
                .ok()
                .filter(|n| *n > 0)
                .ok_or_else(|| format!("{value:?} is not a number of {}", &word[2..]))
        };
        match word.as_str() {
            "--minutes" => options.minutes = number()?,
            "--connections" => options.connections = number()?,
            "--downloads" => options.downloads = number()?,
            "--no-reload" => options.reload = false,
            other => return Err(format!("unknown argument {other:?}")),
        }
    }
    Ok(options)
}

struct Soak {
    cluster: Cluster,
    servers: Vec<Arc<Server>>,
    pattern: Arc<Pattern>,
    holder: usize,
    moves: u64,
    /// Each time when the VIP was seen on another node or nowhere.
    moving: Vec<Instant>,
    total: Tally,
    /// Samples of the current holder under load.
    busy: Vec<Sample>,
    worst_delay: u64,
    /// Delay of the holder's heartbeats in µs, checked twice a second.
    delays: Vec<u64>,
}

impl Soak {
    fn start(options: &Options) -> Soak {
        let (lab, pattern) = (Lab::new(), Arc::new(Pattern::new()));
        let server = |n| Server::new(lab.host(&format!("b{n}")), n, 9000, pattern.clone());
        let servers: Vec<Arc<Server>> = (0..SERVERS).map(server).collect();
        servers.iter().for_each(|s| s.revive().expect("a backend can listen"));
        let cluster = Cluster::start_with(&lab, 3, false, |c| c.balancers = balancers(&servers, 0));
        let holder = cluster.wait_settled();
        println!(
            "{} minutes, {} connections at a time through {} and {} backends; each minute one is killed after {} s, revived after {} s, \
             and{} the configuration reloaded after {} s",
            options.minutes,
            options.connections,
            cluster.nodes[holder].id(),
            servers.len(),
            KILL.as_secs(),
            REVIVE.as_secs(),
            if options.reload { "" } else { " (switched off)" },
            RELOAD.as_secs()
        );
        Soak {
            cluster,
            servers,
            pattern,
            holder,
            moves: 0,
            moving: Vec::new(),
            total: Tally::default(),
            busy: Vec::new(),
            worst_delay: 0,
            delays: Vec::new(),
        }
    }

    /// Runs the test and returns the exit code.
    fn run(mut self, options: &Options) -> i32 {
        let before = self.sample();
        let clients = Arc::new(Clients {
            target: SocketAddr::new(VIP4.into(), PORT),
            servers: self.servers.clone(),
            pattern: self.pattern.clone(),
            tally: Default::default(),
            moved: Default::default(),
            broken: Default::default(),
            stop: false.into(),
            next: 1.into(),
        });
        let all = options.connections + options.downloads;
        let threads: Vec<_> =
            (0..all).map(|n| self.client(&clients, n + 1, n >= options.connections)).collect();
        println!(
            "minute | whole | killed | moved | lost | wrong | MB | open | descriptors | RSS, PSS KiB | loop delay ms | VIP moves"
        );
        for minute in 0..options.minutes {
            self.minute(minute, options, &clients);
        }
        clients.stop.store(true, SeqCst);
        while threads.iter().any(|thread| !thread.is_finished()) {
            self.watch(Instant::now() + secs(1), &clients);
        }
        self.collect(&clients);
        self.quiet(before);
        self.check_broken_connections(&clients);
        let after = self.sample();
        println!("before: {before:?}\nafter:  {after:?}");
        self.judge([before, after])
    }

    fn client(
        &self,
        clients: &Arc<Clients>,
        seed: u64,
        greedy: bool,
    ) -> std::thread::JoinHandle<()> {
        let (host, clients) = (self.cluster.client.clone(), clients.clone());
        let life = move || {
            host.join_namespace();
            clients.live(seed, greedy);
        };
        std::thread::Builder::new().stack_size(STACK).spawn(life).expect("a thread can be started")
    }

    fn minute(&mut self, minute: u64, options: &Options, clients: &Clients) {
        let began = Instant::now();
        let victim = &self.servers[(minute % SERVERS) as usize].clone();
        self.watch(began + KILL, clients);
        victim.kill();
        self.watch(began + REVIVE, clients);
        if let Err(why) = victim.revive() {
            println!("a backend can't be revived: {why}");
        }
        self.watch(began + RELOAD, clients);
        if options.reload {
            self.reload(minute + 1);
        }
        self.watch(began + secs(60), clients);
        self.report(minute, clients);
    }

    /// Until `end`, checks twice a second where the VIP is and how late its holder's heartbeat was.
    fn watch(&mut self, end: Instant, clients: &Clients) {
        while Instant::now() < end {
            std::thread::sleep(Duration::from_millis(500).min(end - Instant::now().min(end)));
            let holders = self.cluster.holders();
            if holders != [self.holder] {
                self.moving.push(Instant::now());
                *clients.moved.lock().expect("not poisoned") = Some(Instant::now());
            }
            if let [holder] = holders[..]
                && holder != self.holder
            {
                self.print_reason();
                (self.holder, self.moves) = (holder, self.moves + 1);
                self.busy.clear(); // another process
            }
            if !clients.stop.load(SeqCst) {
                self.delays
                    .extend(self.cluster.nodes[self.holder].status().and_then(|s| s.last_delay_us));
            }
        }
    }

    /// Prints why the previous holder lost the VIP, according to its log.
    fn print_reason(&self) {
        let node = &self.cluster.nodes[self.holder];
        let log = node.log();
        let lines: Vec<&str> = log.lines().filter(|line| !line.contains("balancer")).collect();
        println!("the VIP left {}, which said last:", node.id());
        lines[lines.len().saturating_sub(6)..].iter().for_each(|line| println!("  {line}"));
    }

    /// Changes backends, weights and balancers on all nodes.
    fn reload(&self, number: u64) {
        for node in &self.cluster.nodes {
            let config = lab::NodeConfig {
                balancers: balancers(&self.servers, number),
                ..node.config.clone()
            };
            if let Err(e) = std::fs::write(node.file(), config.yaml()) {
                println!("{}: {e}", node.file().display());
            }
            let (well, out, err) = node.run_command(&["reload"]);
            if !well {
                println!("reload of {} failed: {}{}", node.id(), out.trim(), err.trim());
            }
        }
    }

    fn collect(&mut self, clients: &Clients) -> Tally {
        let mut tally = std::mem::take(&mut *clients.tally.lock().expect("not poisoned"));
        for server in &self.servers {
            for why in server.wrong.lock().expect("not poisoned").drain(..) {
                tally.add(End::Wrong, why);
            }
        }
        self.total.merge(tally.clone());
        tally
    }

    /// At the end, checks that every connection that broke for a running backend also broke for its
    /// client. The exception is data that a client sent last before the VIP moved, because it can't
    /// know that nobody received it.
    fn check_broken_connections(&mut self, clients: &Clients) {
        let broken = clients.broken.lock().expect("not poisoned");
        for server in &self.servers {
            for (number, at, why) in server.cut.lock().expect("not poisoned").drain(..) {
                let near =
                    |moved: &Instant| moved.max(&at).duration_since(*moved.min(&at)) < secs(3);
                if !broken.contains(&number) && !self.moving.iter().any(near) {
                    self.total.add(
                        End::Wrong,
                        format!("{number} was whole for its client, but for its backend: {why}"),
                    );
                }
            }
        }
    }

    fn report(&mut self, minute: u64, clients: &Clients) {
        let tally = self.collect(clients);
        let (sample, status) = (self.sample(), self.cluster.nodes[self.holder].status());
        self.busy.push(sample);
        let delay = status.as_ref().and_then(|s| s.loop_delay_ms);
        self.worst_delay = self.worst_delay.max(delay.unwrap_or(0));
        let open: u64 = status.iter().flat_map(|s| &s.machine.balancers).map(|b| b.open).sum();
        let ends = [End::Whole, End::Killed, End::Moved, End::Lost, End::Wrong]
            .map(|end| tally.count(end).to_string());
        println!(
            "{} | {} | {} | {open} | {} | {}, {} | {} | {}",
            minute + 1,
            ends.join(" | "),
            tally.bytes / 1_000_000,
            sample.descriptors,
            sample.rss_kib,
            sample.pss_kib,
            delay.map_or("–".to_owned(), |ms| ms.to_string()),
            self.moves
        );
        tally.words.iter().for_each(|words| println!("  {words}"));
    }

    /// Measures the holder's daemon.
    fn sample(&self) -> Sample {
        let pid = self.cluster.nodes[self.holder].daemon_pid();
        let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
        let of = |key: &str| {
            text.lines()
                .find_map(|l| l.strip_prefix(key)?.trim_end_matches("kB").trim().parse().ok())
        };
        Sample {
            descriptors: std::fs::read_dir(format!("/proc/{pid}/fd"))
                .map_or(0, |all| all.count() as u64),
            rss_kib: of("Rss:").unwrap_or(0),
            pss_kib: of("Pss:").unwrap_or(0),
        }
    }

    /// Waits until all connections are closed and the pool of pipes has shrunk, which takes a
    /// second per pipe.
    fn quiet(&self, before: Sample) {
        let end = Instant::now() + secs(90);
        while Instant::now() < end && self.sample().descriptors > before.descriptors {
            std::thread::sleep(Duration::from_millis(500)); // poll interval
        }
    }

    fn judge(&self, quiet: [Sample; 2]) -> i32 {
        let total = &self.total;
        println!(
            "in all: {} whole, {} broken with their backend, {} with a move of the VIP; {:.1} GB; {} moves; {} peak RSS",
            total.count(End::Whole),
            total.count(End::Killed),
            total.count(End::Moved),
            total.bytes as f64 / 1e9,
            self.moves,
            proc_status(self.cluster.nodes[self.holder].daemon_pid(), "VmHWM")
        );
        let [half, most] = [0.5, 0.99].map(|part| quantile(&self.delays, part).unwrap_or(0));
        println!(
            "heartbeats of the holder were late by {half} µs (median), {most} µs (p99 of {}), {} ms (the worst of all)",
            self.delays.len(),
            self.worst_delay
        );
        let against = if self.moves == 0 {
            verdict(total, quiet, &self.busy)
        } else {
            verdict(total, [quiet[0]; 2], &self.busy)
        };
        against.iter().for_each(|why| println!("FAILED: {why}"));
        total.words.iter().for_each(|words| println!("  {words}"));
        if against.is_empty() {
            println!("passed");
        }
        i32::from(!against.is_empty())
    }
}

/// Returns variant `number` of the balancers: different backends, weights and policies, with or
/// without a second balancer.
fn balancers(servers: &[Arc<Server>], number: u64) -> Vec<String> {
    let backend = |(i, server): (usize, &Arc<Server>)| {
        let weight = 1 + (i as u64 + number) % 4;
        format!(
            "{{address: \"{}\", port: {}, weight: {weight}}}",
            server.address().ip(),
            server.address().port()
        )
    };
    let absent = (number % (SERVERS + 1)) as usize; // the last variant has all of them
    let backends: Vec<String> = servers
        .iter()
        .enumerate()
        .filter(|(i, _)| *i != absent || number == 0)
        .map(backend)
        .collect();
    let policy = ["roundRobin", "leastConnections", "sourceHash"][(number % 3) as usize];
    let entry = |name: &str, port: u16| {
        format!(
            "{{name: {name}, listen: vip:{port}, balance: {policy}, backends: [{}]}}",
            backends.join(", ")
        )
    };
    let mut all = vec![entry("soak", PORT)];
    if number % 2 == 1 {
        all.push(entry("second", PORT + 1));
    }
    all
}
