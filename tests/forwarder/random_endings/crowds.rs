//! Clients wait behind `maxConnections`, while the VIP moves and returns, reloads remove the listener
//! or the VIP and bring them back, and the forwarder may stop.
//!
//! The backends keep their first jobs until the last unfinished request is cut. So each of those has
//! certainly waited. No backend is silent, and the stop has no deadline, so no job may be lost.
use super::plans::pick;
use crate::forwarder::rig::*;
use crate::forwarder::slow_transfer::{send_fin, wait_for_ack};
use fastrand::Rng;
use kube_vip_balancer::ForwarderConfig;
use kube_vip_config::BackendConfig;
use kube_vip_sys::reactor;
use lab::ms;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;

const NODE_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
/// The seeds that run at once listen on different ports, below those that the kernel chooses.
const PORTS: std::ops::Range<u64> = 2000..30_000;
/// The largest is more than the kernel can store for a backend.
const ANSWER_BYTES: [usize; 4] = [0, 0, 100, 8 << 20];

/// What a client asks of its backend. It sends these four bytes.
#[derive(Clone, Copy)]
struct Job {
    number: u16,
    work_ms: u8,
    /// An index in [`ANSWER_BYTES`].
    answer: u8,
}

impl Job {
    fn to_bytes(self) -> [u8; 4] {
        let [high, low] = self.number.to_be_bytes();
        [high, low, self.work_ms, self.answer]
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let &[high, low, work_ms, answer] = bytes else { return None };
        Some(Self { number: u16::from_be_bytes([high, low]), work_ms, answer })
    }
}

/// What all backends of one forwarder share.
#[derive(Default)]
struct Workshop {
    may_work: OnceLock<()>,
    arrived: Mutex<Vec<u16>>,
    faults: Mutex<Vec<String>>,
}

impl Workshop {
    fn start_backend(self: &Arc<Self>, limit: u32) -> BackendConfig {
        let (workshop, working) = (self.clone(), AtomicU32::new(0));
        let address = backend(move |mut stream| {
            let count = working.fetch_add(1, SeqCst) + 1;
            if count > limit {
                workshop.report(format!("{count} connections at a limit of {limit}"));
            }
            workshop.serve(&mut stream);
            working.fetch_sub(1, SeqCst);
        });
        BackendConfig { max_connections: Some(limit), ..address.into() }
    }

    fn serve(&self, stream: &mut TcpStream) {
        let (request, end) = read_out(stream);
        let Some(job) = Job::from_bytes(&request).filter(|_| end.is_ok()) else {
            self.report(format!("the unfinished request {request:?} has arrived"));
            return;
        };
        self.arrived.lock().expect("no panic").push(job.number);

        self.may_work.wait();
        // A stop doesn't wait for the last answers.
        let _ = stream.write_all(&vec![0; ANSWER_BYTES[usize::from(job.answer)]]);
        thread::sleep(ms(job.work_ms.into()));
    }

    fn count_arrived(&self) -> usize {
        self.arrived.lock().expect("no panic").len()
    }

    fn report(&self, fault: String) {
        self.faults.lock().expect("no panic").push(fault);
    }
}

/// What a client does when it has sent its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Unfinished,
    Fin,
    Close,
    FinAndReset,
}

/// What cuts the clients that wait at the VIP. The forwarder serves it again afterwards.
#[derive(Clone, Copy, Debug)]
enum Cut {
    Move,
    RemovedListener,
    RemovedVip,
}

struct Crowd {
    rng: Rng,
    rig: Rig,
    config: ForwarderConfig,
    workshop: Arc<Workshop>,
    /// The sockets that stay open until the end.
    clients: Vec<TcpStream>,
    finished_jobs: u16,
    /// What has happened, for the report of a fault.
    story: Vec<String>,
}

impl Crowd {
    /// Starts a forwarder, and takes all places at its backends.
    fn start(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let workshop = Arc::<Workshop>::default();
        let limits: Vec<u32> = (0..rng.u8(1..=2)).map(|_| rng.u32(1..=3)).collect();

        let port = PORTS.start + seed % (PORTS.end - PORTS.start);
        let mut limited = balancer(port as u16, rng.bool(), &[]);
        limited.backends = limits.iter().map(|&limit| workshop.start_backend(limit)).collect();
        limited.timeouts.connect = LONG;
        let story = vec![format!("limits {limits:?} at {:?}", limited.bind)];

        let options = spec(vec![limited]);
        let config = options.config.clone();
        let rig = Rig::with(options);
        rig.hold(true);

        let mut crowd =
            Self { rng, rig, config, workshop, clients: Vec::new(), finished_jobs: 0, story };
        let places: u32 = limits.iter().sum();
        for _ in 0..places {
            crowd.send_job(VIP, Ending::Fin, 0);
        }
        lab::wait_until("all places are taken", LONG, || {
            crowd.workshop.count_arrived() == places as usize
        });
        crowd
    }

    fn send_job(&mut self, address: IpAddr, ending: Ending, answer: u8) {
        let job = Job { number: self.finished_jobs, work_ms: self.rng.u8(..30), answer };
        let mut client = connect_to(address, self.rig.ports[0]);
        client.write_all(&job.to_bytes()).expect("the client is admitted");
        if ending == Ending::Unfinished {
            wait_for_ack(&client);
        } else {
            send_fin(&client);
            self.finished_jobs += 1;
        }

        match ending {
            Ending::Unfinished | Ending::Fin => self.clients.push(client),
            Ending::Close => drop(client),
            Ending::FinAndReset => rst(client),
        }
    }

    /// Adds clients at the VIP. They must be cut before the backends work.
    fn add_doomed_clients(&mut self) {
        use Ending::{Close, Fin, FinAndReset, Unfinished};
        for _ in 0..self.rng.u8(..6) {
            let ending = pick(&mut self.rng, &[Unfinished, Unfinished, Fin, Close, FinAndReset]);
            let answer = self.rng.u8(..ANSWER_BYTES.len() as u8);
            self.story.push(format!("{ending:?} with answer {answer}"));
            self.send_job(VIP, ending, answer);
        }
    }

    /// Adds clients that need no answer, so it doesn't matter whether they are cut.
    fn add_plain_jobs(&mut self) {
        for _ in 0..self.rng.u8(..3) {
            let is_bystander = self.config.balancers[0].bind.is_wildcard() && self.rng.bool();
            let address = if is_bystander { NODE_ADDRESS } else { VIP };
            let ending = pick(&mut self.rng, &[Ending::Fin, Ending::Close, Ending::FinAndReset]);
            self.story.push(format!("{ending:?} at {address}"));
            self.send_job(address, ending, 0);
        }
    }

    fn cut(&mut self) {
        let cut =
            pick(&mut self.rng, &[Cut::Move, Cut::Move, Cut::RemovedListener, Cut::RemovedVip]);
        self.story.push(format!("{cut:?}"));
        match cut {
            Cut::Move => self.rig.hold(false),
            Cut::RemovedListener => self.reload(wanted(Vec::new())),
            Cut::RemovedVip => {
                self.reload(ForwarderConfig { vips: Vec::new(), ..self.config.clone() });
                self.rig.hold(false);
            }
        }

        thread::sleep(ms(pick(&mut self.rng, &[0, 0, 5, 60])));
        self.reload(self.config.clone());
        self.rig.hold(true);
    }

    fn reload(&self, config: ForwarderConfig) {
        self.rig.ask(|forwarder| forwarder.apply_config(config)).expect("the port is free");
    }

    fn let_backends_work(&self) {
        self.workshop.may_work.set(()).expect("only once");
    }

    fn finish_by_stop(&mut self) {
        self.add_doomed_clients();
        self.story.push("Stop".to_owned());
        thread::scope(|scope| {
            scope.spawn(|| reactor::block_on(self.rig.control.finish_deliveries()));
            self.rig.until("it stops", |status| !status.serving);
            self.let_backends_work();
        });
        self.rig.ask(|forwarder| forwarder.engine().close_all());
    }

    fn finish_with_more_cuts(&mut self) {
        self.let_backends_work();
        for _ in 0..self.rng.u8(..3) {
            self.add_plain_jobs();
            self.cut();
        }
        self.add_plain_jobs();
    }

    /// Waits for the jobs, and returns what has gone wrong.
    fn judge(&self) -> Vec<String> {
        let deadline = std::time::Instant::now() + lab::patient(LONG);
        let is_done = || {
            self.workshop.count_arrived() >= self.finished_jobs.into()
                && self.rig.counters().open == 0
        };
        while !is_done() && std::time::Instant::now() < deadline {
            thread::sleep(ms(5));
        }

        let mut arrived = self.workshop.arrived.lock().expect("no panic").clone();
        arrived.sort_unstable();
        if !arrived.iter().copied().eq(0..self.finished_jobs) {
            self.workshop.report(format!("of {} jobs, {arrived:?} arrived", self.finished_jobs));
        }
        if self.rig.counters().open > 0 {
            self.workshop.report("a connection is left".to_owned());
        }
        self.workshop.faults.lock().expect("no panic").clone()
    }
}

/// Runs the crowd with this seed, and describes what went wrong.
pub fn run_seed(seed: u64) -> Option<String> {
    let mut crowd = Crowd::start(seed);
    for _ in 0..crowd.rng.u8(..4) {
        crowd.add_doomed_clients();
        crowd.add_plain_jobs();
        crowd.cut();
    }

    if crowd.rng.u8(..3) == 0 {
        crowd.finish_by_stop();
    } else {
        crowd.finish_with_more_cuts();
    }

    let faults = crowd.judge();
    (!faults.is_empty())
        .then(|| format!("FIRST_SEED={seed} SEEDS=1: {faults:?}\n{:#?}", crowd.story))
}
