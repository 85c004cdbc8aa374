//! Runs one program from start to end with all types of load.

use super::contest::{self, Subject};
use super::cost;
use super::cpus;
use super::datagrams::{self, Clients};
use super::figures::{Job, Program, Quantity, Results, quantile};
use super::load::{Load, Outcome, Work};
use super::pattern::{Pattern, RESPONSE};
use super::pin;
use super::scene::{SERVER, Scene, until};
use super::server::Server;
use lab::ms;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Number of connections held open at once. Also the number of UDP sessions, if a process may have
/// 20,000 file descriptors.
const HELD: u64 = 2000;
/// Number of connections in flight if each request has its own. With only a quarter of them,
/// forwarder and load generator spent a fifth of the time waiting for each other. The results then
/// showed how long it takes to wake a process, not what a connection costs.
const IN_FLIGHT: usize = 64;
/// Total bytes of a bulk transfer, over all streams.
const BULK: u64 = 4 << 30;
/// Number of requests and connections under strace.
const CALLS: u64 = 2000;

/// Returns how many seconds this type of load takes on an idle machine.
pub fn seconds(job: Job, quick: bool) -> f64 {
    let whole = match job {
        Job::Idle => 0.3,
        Job::Held => 1.0,
        Job::Bulk(_) => 2.5,
        Job::Connects => 1.2,
        Job::Requests(_) => 2.2,
        Job::Datagrams(_) | Job::Questions => 1.5,
        Job::Sessions => 2.0,
        Job::Calls => 2.5,
    };
    if quick { whole / 5.0 + 0.2 } else { whole }
}

/// The hosts and servers for all measurements.
pub struct Bench {
    scene: Scene,
    server: Server,
    /// The thread of the UDP server.
    udp: i32,
    pattern: Pattern,
    cpus: [Option<usize>; 3],
    /// Fraction of the full amount of work.
    part: u64,
}

/// The result of a run and its cost.
struct Measured {
    outcome: Outcome,
    cpu_ns: u64,
    /// How busy load generator and server were together, in percent of their CPUs.
    harness: f64,
}

impl Bench {
    /// Creates the hosts and starts the server.
    pub fn new(quick: bool) -> Bench {
        let (scene, cpus) = (Scene::new(), cpus());
        let server = Server::start(&scene.server, SERVER, cpus[2]);
        let udp = datagrams::serve(&scene.server, SERVER, cpus[2]);
        Bench {
            scene,
            server,
            udp,
            pattern: Pattern::new(),
            cpus,
            part: if quick { 10 } else { 1 },
        }
    }

    /// Starts a new process of a program, runs `jobs` and stops it.
    pub fn contestant(&self, who: Program, jobs: &[Job], results: &mut Results) {
        let running = match contest::start(who, &self.scene, self.cpus[0], &self.pattern) {
            Ok(running) => running,
            Err(why) => return jobs.iter().for_each(|job| results.fail(who, *job, &why)),
        };
        for job in jobs {
            // For the kernel's own forwarding, only the client's view can be measured.
            let found = self.job(&running.subject, *job).and_then(|found| match self.settled() {
                Ok(()) => Ok(found),
                Err(why) => Err(why),
            });
            match found {
                Ok(found) => found
                    .into_iter()
                    .for_each(|(what, value)| results.add(who, (*job, what), value)),
                Err(why) => {
                    eprintln!("{} / {}: {why}", who.title(), job.title());
                    results.fail(who, *job, &why);
                }
            }
        }
        if let Err(why) = running.end() {
            eprintln!("{why}");
        }
    }

    fn job(&self, subject: &Subject, job: Job) -> Result<Vec<(Quantity, f64)>, String> {
        let kernel = subject.pids.is_empty();
        match job {
            Job::Idle | Job::Held | Job::Sessions | Job::Calls if kernel => Ok(Vec::new()),
            job if job.is_udp() && subject.who.is_haproxy() => Ok(Vec::new()),
            Job::Idle => {
                std::thread::sleep(ms(200)); // finish what a start leaves to do
                let memory = cost::memory(&subject.pids)?;
                Ok(vec![(Quantity::Rss, memory.rss), (Quantity::Pss, memory.pss)])
            }
            Job::Held => self.held(subject, |count| {
                let mut load = Load::new(subject.target, count, &self.pattern);
                load.run(Work { requests: count as u64, length: RESPONSE, fresh: false })?;
                Ok(load)
            }),
            Job::Sessions => {
                self.held(subject, |count| Clients::of_sessions(subject.target, count))
            }
            Job::Datagrams(size) => {
                let count = 400_000 / self.part;
                self.datagrams(subject, count, || {
                    let mut clients = Clients::of_flows(subject.target)?;
                    clients.echo(size as usize, 1000)?;
                    Ok(move || clients.echo(size as usize, count))
                })
            }
            Job::Questions => {
                let (count, target) =
                    (100_000 / self.part, SocketAddr::new(subject.target.ip(), contest::DNS_PORT));
                self.datagrams(subject, count, || {
                    let mut clients = Clients::of_questions(target)?;
                    clients.ask(1000)?;
                    Ok(move || clients.ask(count))
                })
            }
            Job::Calls => self.calls(subject),
            Job::Bulk(streams) => {
                let length = BULK / self.part / u64::from(streams);
                let work = Work { requests: u64::from(streams), length, fresh: false };
                let run = self.measured(subject, streams as usize, work)?;
                let gb = run.outcome.bytes as f64 / 1e9;
                Ok(figures_of(kernel, &run, gb * 1e9, gb * 8.0))
            }
            Job::Connects => {
                let work = Work { requests: 12_000 / self.part, length: RESPONSE, fresh: true };
                let run = self.measured(subject, IN_FLIGHT, work)?;
                Ok(figures_of(kernel, &run, work.requests as f64 * 1e3, work.requests as f64))
            }
            Job::Requests(connections) => {
                let requests = if connections == 1 { 30_000 } else { 100_000 } / self.part;
                let work = Work { requests, length: RESPONSE, fresh: false };
                let mut run = self.measured(subject, connections as usize, work)?;
                let mut found = figures_of(kernel, &run, requests as f64 * 1e3, requests as f64);
                run.outcome.latencies.sort_unstable();
                for (what, part) in
                    [(Quantity::P50, 0.5), (Quantity::P99, 0.99), (Quantity::P999, 0.999)]
                {
                    let ns = quantile(&run.outcome.latencies, part).ok_or("no response")?;
                    found.push((what, f64::from(ns) / 1e3));
                }
                Ok(found)
            }
        }
    }

    /// Runs `work` after a short warm-up that isn't counted.
    fn measured(&self, subject: &Subject, width: usize, work: Work) -> Result<Measured, String> {
        let warm = Work { requests: width as u64 * 4, length: RESPONSE, fresh: work.fresh };
        self.scene.client.enter(|| {
            pin(self.cpus[1]);
            let mut load = Load::new(subject.target, width, &self.pattern);
            load.run(warm)?;
            let own = nix::unistd::gettid().as_raw();
            let harness = || cost::own_thread_ns(own) + cost::own_thread_ns(self.server.thread());
            let (cpu, busy) = (cost::cpu_ns(&subject.pids)?, harness());
            let outcome = load.run(work)?;
            let busy = (harness() - busy) as f64 / outcome.elapsed.as_nanos() as f64;
            if work.fresh {
                drop(load);
                self.settled()?; // closing the last connections is part of the work
            }
            let places = if self.cpus[1] == self.cpus[2] { 1.0 } else { 2.0 };
            Ok(Measured {
                outcome,
                cpu_ns: cost::cpu_ns(&subject.pids)? - cpu,
                harness: busy * 100.0 / places,
            })
        })
    }

    /// Measures the cost of `count` datagrams, which are sent when everything is ready.
    fn datagrams<Run: FnMut() -> Result<Duration, String>>(
        &self,
        subject: &Subject,
        count: u64,
        prepare: impl FnOnce() -> Result<Run, String> + Send,
    ) -> Result<Vec<(Quantity, f64)>, String> {
        self.scene.client.enter(|| {
            pin(self.cpus[1]);
            let (mut run, own) = (prepare()?, nix::unistd::gettid().as_raw());
            let harness = || cost::own_thread_ns(own) + cost::own_thread_ns(self.udp);
            let (cpu, busy) = (cost::cpu_ns(&subject.pids)?, harness());
            let elapsed = run()?;
            let (cpu, busy) = (cost::cpu_ns(&subject.pids)? - cpu, harness() - busy);
            let places = if self.cpus[1] == self.cpus[2] { 1.0 } else { 2.0 };
            let each = |ns: u64| ns as f64 / count as f64 / 1e3;
            let mut found = vec![
                (Quantity::AllCpu, each(cpu + busy)),
                (Quantity::Rate, count as f64 / elapsed.as_secs_f64()),
                (Quantity::Harness, busy as f64 / elapsed.as_nanos() as f64 * 100.0 / places),
            ];
            found.extend((!subject.pids.is_empty()).then_some((Quantity::Cpu, each(cpu))));
            Ok(found)
        })
    }

    /// Measures the cost of `count` clients that `open` connects and that then stay idle.
    fn held<T>(
        &self,
        subject: &Subject,
        open: impl FnOnce(usize) -> Result<T, String> + Send,
    ) -> Result<Vec<(Quantity, f64)>, String> {
        let count = HELD / self.part;
        let before = (cost::memory(&subject.pids)?, cost::descriptors(&subject.pids)?);
        let after = self.scene.client.enter(|| {
            pin(self.cpus[1]);
            let _open = open(count as usize)?;
            // Longer than any work done once per second.
            std::thread::sleep(Duration::from_millis(1500));
            Ok::<_, String>((cost::memory(&subject.pids)?, cost::descriptors(&subject.pids)?))
        })?;
        let each = |now: f64, then: f64| (now - then).max(0.0) / count as f64;
        Ok(vec![
            (Quantity::MemoryEach, each(after.0.pss, before.0.pss)),
            (Quantity::DescriptorsEach, each(after.1 as f64, before.1 as f64)),
        ])
    }

    fn calls(&self, subject: &Subject) -> Result<Vec<(Quantity, f64)>, String> {
        let work = |fresh| Work { requests: CALLS, length: RESPONSE, fresh };
        self.scene.client.enter(|| {
            pin(self.cpus[1]);
            let mut load = Load::new(subject.target, 8, &self.pattern);
            load.run(Work { requests: 8, ..work(false) })?;
            let requests = cost::calls(&subject.pids, || load.run(work(false)).map(drop))?;
            drop(load);
            self.settled()?;
            let mut load = Load::new(subject.target, 8, &self.pattern);
            let connections = cost::calls(&subject.pids, || {
                load.run(work(true))?;
                self.settled()
            })?;
            let each = |calls: u64| calls as f64 / CALLS as f64;
            Ok(vec![
                (Quantity::CallsPerRequest, each(requests)),
                (Quantity::CallsPerConnection, each(connections)),
            ])
        })
    }

    /// Waits until the server has no connections left, which means that the forwarder has none
    /// either.
    fn settled(&self) -> Result<(), String> {
        until("all connections have ended", Duration::from_secs(20), || {
            (self.server.open() == 0).then_some(())
        })?;
        let since = Instant::now();
        while since.elapsed() < ms(20) {
            // the forwarder receives the last FIN after the server has sent it
            std::thread::yield_now();
        }
        match self.server.wrong() {
            0 => Ok(()),
            n => Err(format!("{n} requests reached the server that were none")),
        }
    }
}

/// Returns CPU time per unit (in ns for `units`), the rate of `things`, and how busy load generator
/// and server were.
fn figures_of(kernel: bool, run: &Measured, units: f64, things: f64) -> Vec<(Quantity, f64)> {
    let mut found = vec![
        (Quantity::Rate, things / run.outcome.elapsed.as_secs_f64()),
        (Quantity::Harness, run.harness),
    ];
    if !kernel {
        found.push((Quantity::Cpu, run.cpu_ns as f64 / units));
    }
    found
}
