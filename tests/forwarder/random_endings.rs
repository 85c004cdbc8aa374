//! Both peers of each connection follow a random plan: sizes, pauses, buffers, and one of eight ways
//! to end. [`list_faults`] has the rules, which a direct connection keeps too.
//!
//! `$FIRST_SEED` and `$SEEDS` choose the connections. A seed repeats the plans, but not the timing.
use super::rig::*;
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::reactor::{self, AsyncFd, sleep, sleep_until};
use kube_vip_sys::tcp;
use lab::{ms, secs};
use smol::future::{or, pending};
use smol::io::{AsyncReadExt, AsyncWriteExt};
use socket2::{Domain, SockRef, Socket, Type};
use std::cell::RefCell;
use std::io::ErrorKind;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

const PARALLEL_CONNECTIONS: usize = 40;
/// The forwarder takes a peer for a blocked writer if it has sent so much to a side that is gone,
/// and reads nothing for [`BLOCKED_WRITER_TIMEOUT`]. No plan pauses so long, but a busy machine may.
const BLOCKED_WRITER_BYTES: usize = 32 << 10;
const BLOCKED_WRITER_TIMEOUT: Duration = secs(3);

/// What a peer does when it has sent its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    /// Reads to the end, and then closes.
    Wait,
    /// Sends a FIN, and reads to the end.
    Fin,
    Close,
    CloseAfterAck,
    Reset,
    ResetAfterAck,
    FinAndReset,
    FinAndResetAfterAck,
}

impl Ending {
    const PATIENT: [Self; 2] = [Self::Wait, Self::Fin];
    const ALL: [Self; 8] = [
        Self::Wait,
        Self::Fin,
        Self::Close,
        Self::CloseAfterAck,
        Self::Reset,
        Self::ResetAfterAck,
        Self::FinAndReset,
        Self::FinAndResetAfterAck,
    ];

    fn reads_to_the_end(self) -> bool {
        Self::PATIENT.contains(&self)
    }

    fn sends_fin(self) -> bool {
        matches!(self, Self::Fin | Self::FinAndReset | Self::FinAndResetAfterAck)
    }

    fn waits_for_ack(self) -> bool {
        matches!(self, Self::CloseAfterAck | Self::ResetAfterAck | Self::FinAndResetAfterAck)
    }

    fn resets(self) -> bool {
        !self.reads_to_the_end() && !matches!(self, Self::Close | Self::CloseAfterAck)
    }
}

/// What one peer does. A delay comes before the first step, and a pause after each.
#[derive(Debug)]
struct Plan {
    /// The number of bytes to send.
    len: usize,
    /// Where they begin in the [`Pattern`].
    offset: usize,
    write_len: usize,
    write_delay: Duration,
    write_pause: Duration,
    read_delay: Duration,
    read_pause: Duration,
    receive_buffer: usize,
    ending: Ending,
    /// Before a close or a reset.
    ending_delay: Duration,
}

fn pick<T: Copy>(rng: &mut fastrand::Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

impl Plan {
    fn new(rng: &mut fastrand::Rng) -> Self {
        let len = match rng.u8(..7) {
            0 => 0,
            1 => rng.usize(1..=200),
            2 => rng.usize(1..=20_000),
            3 => pick(rng, &[16 << 10, 32 << 10, 64 << 10, 128 << 10]),
            4 | 5 => rng.usize(1..=300_000),
            _ => rng.usize(1..=1_200_000),
        };

        Self {
            len,
            offset: rng.usize(..10_000),
            write_len: pick(rng, &[len, len, 64 << 10, len / 7, len / 30]).max(1),
            write_delay: ms(pick(rng, &[0, 0, 0, 10, 80, 260])),
            write_pause: ms(pick(rng, &[0, 0, 1, 6])),
            // The longest delay includes a sweep of the forwarder.
            read_delay: ms(pick(rng, &[0, 0, 20, 120, 300, 1100])),
            read_pause: ms(pick(rng, &[0, 0, 1, 4])),
            receive_buffer: pick(rng, &[200_000, 200_000, 8 << 10, 32 << 10]),
            ending: pick(rng, &Ending::ALL),
            ending_delay: ms(pick(rng, &[0, 0, 2, 16, 100])),
        }
    }
}

/// The plans of one connection.
#[derive(Debug)]
struct Plans {
    client: Plan,
    server: Plan,
}

impl Plans {
    fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut client = Plan::new(&mut rng);
        let mut server = Plan::new(&mut rng);

        // Only a peer that reads to the end can tell whether data is lost.
        if rng.f32() < 0.7 {
            let reader = if rng.bool() { &mut client } else { &mut server };
            reader.ending = pick(&mut rng, &Ending::PATIENT);
        }
        if client.ending == Ending::Wait && server.ending == Ending::Wait {
            client.ending = Ending::Fin;
        }
        Self { client, server }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamEnd {
    Fin,
    Reset,
}

/// What one peer has done and seen.
#[derive(Debug, Default)]
struct Report {
    sent: usize,
    acknowledged: usize,
    write_error: Option<ErrorKind>,
    received: usize,
    has_wrong_bytes: bool,
    /// `None` if the peer has left before the end of the other one's stream.
    end: Option<StreamEnd>,
    has_hung: bool,
    took: Duration,
}

/// A client or a server, which follows its plan.
struct Peer<'a> {
    stream: AsyncFd<TcpStream>,
    plan: &'a Plan,
    other_plan: &'a Plan,
    pattern: &'a Pattern,
    began: Instant,
    report: RefCell<Report>,
}

impl Peer<'_> {
    async fn run(self) -> Report {
        or(self.follow_plan(), self.give_up()).await;

        // A FIN counts as one byte, so `acknowledged` may be one too low.
        let undelivered = tcp::count_undelivered(self.stream.as_fd()) as usize;
        let mut report = self.report.take();
        report.acknowledged = report.sent.saturating_sub(undelivered);
        report.took = clock::now() - self.began;

        if self.plan.ending.resets() {
            SockRef::from(&self.stream).set_linger(Some(Duration::ZERO)).expect("option");
        }
        report
    }

    async fn give_up(&self) {
        sleep(lab::patient(LONG)).await;
        self.report.borrow_mut().has_hung = true;
    }

    async fn follow_plan(&self) {
        let sending = async {
            self.send().await;
            self.end_stream().await;
        };
        let receiving = async {
            self.receive().await;
            pending().await
        };
        or(sending, receiving).await;

        // A peer whose connection was reset has nothing to close, and reads what has arrived.
        if self.plan.ending.reads_to_the_end() || tcp::is_closed(&self.stream) {
            self.receive().await;
        }
    }

    async fn send(&self) {
        let plan = self.plan;
        sleep(plan.write_delay).await;

        let mut sent = 0;
        while sent < plan.len {
            let len = plan.write_len.min(plan.len - sent);
            match (&self.stream).write(self.pattern.at((plan.offset + sent) as u64, len)).await {
                Ok(written) => sent += written,
                Err(error) => {
                    self.report.borrow_mut().write_error = Some(error.kind());
                    return;
                }
            }
            self.report.borrow_mut().sent = sent;
            sleep(plan.write_pause).await;
        }
    }

    /// Returns when the peer is ready to close, or only has to read.
    async fn end_stream(&self) {
        let ending = self.plan.ending;
        if ending.sends_fin() {
            // This fails after a reset.
            let _ = self.stream.get_ref().shutdown(Shutdown::Write);
        }

        // The kernel has no event for an ACK.
        while ending.waits_for_ack() && tcp::count_unacknowledged(self.stream.as_fd()) > 0 {
            sleep(ms(4)).await;
        }
        sleep(self.plan.ending_delay).await;
    }

    /// Reads to the end. If this is cancelled, the next call goes on.
    async fn receive(&self) {
        let plan = self.plan;
        sleep_until(self.began + plan.read_delay).await;

        let mut buffer = vec![0; if plan.read_pause.is_zero() { 256 << 10 } else { 16 << 10 }];
        while self.report.borrow().end.is_none() {
            match (&self.stream).read(&mut buffer).await {
                Ok(0) => self.record_end_of_file(),
                Ok(len) => self.record_data(&buffer[..len]),
                Err(_) => self.report.borrow_mut().end = Some(StreamEnd::Reset),
            }
            sleep(plan.read_pause).await;
        }
    }

    /// The kernel reports a reset only once. If a write got that error, a read returns 0.
    fn record_end_of_file(&self) {
        let mut report = self.report.borrow_mut();
        let was_reset = report.write_error == Some(ErrorKind::ConnectionReset);
        report.end = Some(if was_reset { StreamEnd::Reset } else { StreamEnd::Fin });
    }

    fn record_data(&self, data: &[u8]) {
        let mut report = self.report.borrow_mut();
        let offset = self.other_plan.offset + report.received;
        report.has_wrong_bytes |= data != self.pattern.at(offset as u64, data.len());
        report.received += data.len();
    }
}

/// Returns what is wrong with one direction of a connection.
fn list_faults(plans: &Plans, sender: &Report, reader: &Report) -> Vec<&'static str> {
    let has_fin = reader.end == Some(StreamEnd::Fin);
    let has_all = reader.received == sender.sent;
    let is_prefix = !reader.has_wrong_bytes && reader.received <= sender.sent;

    let seemed_blocked =
        reader.sent >= BLOCKED_WRITER_BYTES && reader.took >= BLOCKED_WRITER_TIMEOUT;
    let has_lost_data = reader.end.is_some() && reader.received < sender.acknowledged;

    let nobody_cuts =
        plans.client.ending.reads_to_the_end() && plans.server.ending.reads_to_the_end();
    let is_whole = has_fin && has_all && sender.write_error.is_none();

    let rules = [
        (!is_prefix, "what has arrived was never sent"),
        (reader.has_hung, "a peer hangs"),
        (has_fin && !has_all, "a cut stream ends with a FIN"),
        (has_lost_data && !seemed_blocked, "acknowledged data is lost"),
        (nobody_cuts && !is_whole, "a stream that nobody has cut is broken"),
    ];
    rules.into_iter().filter(|(is_broken, _)| *is_broken).map(|(_, fault)| fault).collect()
}

/// A forwarder and its backend.
struct Site {
    forwarder: SocketAddr,
    /// Locked from a connect until its accept, so that the two sockets belong together.
    listener: Mutex<Socket>,
    pattern: Pattern,
}

impl Site {
    /// Runs the connection with this seed, and describes what went wrong.
    fn run_connection(&self, seed: u64) -> Option<String> {
        let plans = Plans::new(seed);

        let client = Socket::new(Domain::IPV4, Type::STREAM, None).expect("socket");
        client.set_recv_buffer_size(plans.client.receive_buffer).expect("option");
        let server = self.connect(&client, plans.server.receive_buffer);

        let (client, server) = thread::scope(|scope| {
            let server = scope.spawn(|| self.run_peer(server, &plans.server, &plans.client));
            let client = self.run_peer(client, &plans.client, &plans.server);
            (client, server.join().expect("no panic"))
        });

        let upload = list_faults(&plans, &client, &server);
        let download = list_faults(&plans, &server, &client);
        if upload.is_empty() && download.is_empty() {
            return None;
        }
        Some(format!(
            "FIRST_SEED={seed} SEEDS=1: upload {upload:?}, download {download:?}\n\
             {plans:?}\nclient: {client:?}\nserver: {server:?}"
        ))
    }

    /// Connects a client through the forwarder, and returns the server's socket.
    fn connect(&self, client: &Socket, server_buffer: usize) -> Socket {
        let listener = self.listener.lock().expect("no panic");
        listener.set_recv_buffer_size(server_buffer).expect("option");
        client.connect(&self.forwarder.into()).expect("the forwarder listens");
        listener.accept().expect("the forwarder connects").0
    }

    fn run_peer(&self, socket: Socket, plan: &Plan, other_plan: &Plan) -> Report {
        let run = async {
            let stream = AsyncFd::new(TcpStream::from(socket)).expect("epoll works");
            let pattern = &self.pattern;
            let report = RefCell::default();
            Peer { stream, plan, other_plan, pattern, began: clock::now(), report }.run().await
        };
        reactor::block_on(run).expect("epoll works")
    }
}

fn read_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

#[test]
#[needs(Namespaces, Processor)]
fn no_ending_loses_data_or_hangs() {
    lab::sh("ip link set lo up mtu 1500");
    let (backend, listener) = reserved_address();
    listener.listen(1).expect("listen");

    let mut options = spec(vec![balancer(0, false, &[backend])]);
    options.config.balancers[0].timeouts.connect = LONG;
    let rig = Rig::with(options);
    let site = Site {
        forwarder: SocketAddr::new(VIP, rig.ports[0]),
        listener: Mutex::new(listener),
        pattern: Pattern::new(10),
    };

    let first_seed = read_number("FIRST_SEED", 0);
    let seeds = first_seed..first_seed + read_number("SEEDS", searches::size(200, 400));
    let failures = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for worker in 0..PARALLEL_CONNECTIONS {
            let own_seeds = seeds.clone().skip(worker).step_by(PARALLEL_CONNECTIONS);
            scope.spawn(|| {
                let found: Vec<_> =
                    own_seeds.filter_map(|seed| site.run_connection(seed)).collect();
                failures.lock().expect("no panic").extend(found);
            });
        }
    });

    let failures = failures.into_inner().expect("no panic");
    assert!(failures.is_empty(), "{} have failed, such as {}", failures.len(), failures[0]);
    rig.until("no connection is left", |status| status.open == 0);
}
