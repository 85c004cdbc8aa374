//! Both peers of each connection follow a random plan: sizes, pauses, buffers, and one of eight ways
//! to end. Meanwhile the VIP may move, or the forwarder may stop. [`rules`] says what must hold.
//! [`crowds`] does the same with many clients that wait behind `maxConnections`.
//!
//! `$FIRST_SEED` and `$SEEDS` choose the connections. A seed repeats the plans, but not the timing.
mod crowds;
mod peer;
mod plans;
mod rules;

use super::rig::*;
use kube_vip_sys::reactor;
use peer::{Shared, run_peer};
use plans::{Event, Plan, Plans};
use rules::Outcome;
use socket2::{Domain, Socket, Type};
use std::net::SocketAddr;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

const PARALLEL_SEEDS: usize = 40;

/// A forwarder and its backend.
struct Site {
    rig: Rig,
    /// Locked from a connect until its accept, so that the two sockets belong together.
    listener: Mutex<Socket>,
}

impl Site {
    fn start() -> Self {
        let (backend, listener) = reserved_address();
        listener.listen(1).expect("listen");
        listener.set_read_timeout(Some(lab::patient(LONG))).expect("option");

        let mut options = spec(vec![balancer(0, true, &[backend])]);
        options.config.balancers[0].timeouts.connect = LONG;
        let rig = Rig::with(options);
        rig.hold(true);
        Self { rig, listener: Mutex::new(listener) }
    }

    /// Runs a connection until both peers have ended.
    fn run(&self, plans: Plans, pattern: &Pattern) -> Outcome {
        let shared = Shared { pattern, is_cut: false.into() };
        let run_client = |socket| run_peer(socket, &plans.client, &plans.server, &shared);
        let run_server = |socket| run_peer(socket, &plans.server, &plans.client, &shared);

        let listener = self.listener.lock().expect("no panic");
        listener.set_recv_buffer_size(plans.server.receive_buffer).expect("option");

        if plans.event == Event::LateStart {
            let stopped = self.rig.stop();
            let client = run_client(self.connect(&plans.client));
            drop(stopped);

            let server = run_server(accept(listener));
            return Outcome { plans, client, server, event_time: Duration::ZERO };
        }

        let client = self.connect(&plans.client);
        let server = accept(listener);
        let (client, server, event_time) = thread::scope(|scope| {
            let client = scope.spawn(|| run_client(client));
            let server = scope.spawn(|| run_server(server));
            let event_time = self.cause(plans.event, &shared);
            (client.join().expect("no panic"), server.join().expect("no panic"), event_time)
        });
        Outcome { plans, client, server, event_time }
    }

    fn connect(&self, plan: &Plan) -> Socket {
        let client = Socket::new(Domain::IPV4, Type::STREAM, None).expect("socket");
        client.set_recv_buffer_size(plan.receive_buffer).expect("option");
        let forwarder = SocketAddr::new(VIP, self.rig.ports[0]);
        client.connect(&forwarder.into()).expect("the forwarder listens");
        client
    }

    /// Moves the VIP or stops the forwarder when that is due. Returns how long it has taken.
    fn cause(&self, event: Event, shared: &Shared<'_>) -> Duration {
        let (Event::Move(delay) | Event::Stop(delay)) = event else { return Duration::ZERO };
        self.rig.until("connected", |status| status.backends[0].connected == 1);
        thread::sleep(delay);

        shared.is_cut.store(true, SeqCst);
        let began = Instant::now();
        if matches!(event, Event::Move(_)) {
            self.rig.hold(false);
        } else {
            reactor::block_on(self.rig.control.finish_deliveries()).expect("epoll works");
            self.rig.ask(|forwarder| forwarder.engine().close_all());
        }
        began.elapsed()
    }

    fn wait_until_empty(&self) {
        self.rig.until("no connection is left", |status| status.open == 0);
    }
}

/// Returns the server's socket, and unlocks the listener.
fn accept(listener: MutexGuard<'_, Socket>) -> Socket {
    listener.accept().expect("the forwarder connects").0
}

/// Runs the connection with this seed, and describes what went wrong. Those without an event share
/// the forwarder of `common_site`.
fn run_seed(seed: u64, common_site: &Site, pattern: &Pattern) -> Option<String> {
    let plans = Plans::new(seed);
    let own_site = (plans.event != Event::Nothing).then(Site::start);
    let outcome = own_site.as_ref().unwrap_or(common_site).run(plans, pattern);
    if let Some(site) = own_site {
        site.wait_until_empty();
    }

    let (upload, download) = (outcome.list_upload_faults(), outcome.list_download_faults());
    if upload.is_empty() && download.is_empty() {
        return None;
    }
    Some(format!(
        "FIRST_SEED={seed} SEEDS=1: upload {upload:?}, download {download:?}\n{outcome:#?}"
    ))
}

fn read_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Runs `usual_count` seeds, several at once, and fails if `run` describes a fault for one of them.
fn search(usual_count: u64, run: impl Fn(u64) -> Option<String> + Sync) {
    let first_seed = read_number("FIRST_SEED", 0);
    let seeds = first_seed..first_seed + read_number("SEEDS", usual_count);
    let failures = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for worker in 0..PARALLEL_SEEDS {
            let own_seeds = seeds.clone().skip(worker).step_by(PARALLEL_SEEDS);
            scope.spawn(|| {
                let found: Vec<_> = own_seeds.filter_map(&run).collect();
                failures.lock().expect("no panic").extend(found);
            });
        }
    });

    let failures = failures.into_inner().expect("no panic");
    assert!(failures.is_empty(), "{} have failed, such as {}", failures.len(), failures[0]);
}

#[test]
#[needs(Namespaces, Processor)]
fn no_ending_loses_data_or_hangs() {
    lab::sh("ip link set lo up mtu 1500");
    let (site, pattern) = (Site::start(), Pattern::new(10));
    search(searches::size(400, 800), |seed| run_seed(seed, &site, &pattern));
    site.wait_until_empty();
}

#[test]
#[needs(Namespaces, NoEmulator, Processor)]
fn no_crowd_overruns_a_backend_or_loses_a_job() {
    lab::sh("ip link set lo up mtu 1500");
    search(searches::size(120, 400), crowds::run_seed);
}
