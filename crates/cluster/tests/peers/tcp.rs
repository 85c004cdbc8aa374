//! Real sockets on loopback addresses. Each node has its own thread.

use crate::peers::log_lines::{logged, record_log};
use crate::peers::recorder::{Recorder, ack, greeting, id, note, spec};
use kube_vip_cluster::peers::{
    PeerMessage, PeerNetwork, PeerNetworkSettings, PeerSockets, PeerTransport, Route,
};
use kube_vip_cluster::requests::PeerRequest;
use kube_vip_common::exit_notice::ExitSecret;
use kube_vip_holds::RunId;
use kube_vip_sys::reactor;
use kube_vip_sys::runtime::{enter_env, real_env};
use smol::LocalExecutor;
use socket2::{Domain, Socket, Type};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::rc::Rc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

/// For something that must happen.
const LONG: Duration = Duration::from_secs(60);
/// Longer than any wait, so that no timeout of a node disturbs a test, or helps it.
const LEASE: Duration = Duration::from_secs(120);
/// The timeout of something that must time out.
const SHORT: Duration = Duration::from_millis(30);

type Job = Box<dyn FnOnce(&Rc<PeerNetwork>) + Send>;

/// A node with its sockets. It stops when dropped.
struct Node {
    jobs: Option<smol::channel::Sender<Job>>,
    heard: mpsc::Receiver<String>,
    thread: Option<JoinHandle<()>>,
}

impl Node {
    fn start(me: &'static str, members: &[(&'static str, IpAddr)]) -> Self {
        Self::with_lease(me, members, LEASE)
    }

    fn with_lease(me: &'static str, members: &[(&'static str, IpAddr)], lease: Duration) -> Self {
        let (jobs, todo) = smol::channel::unbounded::<Job>();
        let (events, heard) = mpsc::channel();
        let members = members.to_vec();
        let thread = std::thread::spawn(move || {
            let executor = Rc::new(LocalExecutor::new());
            let _entered = enter_env(real_env(executor.clone()));
            let run = RunId([kube_vip_sys::runtime::random_u64(), 0]);
            let settings = PeerNetworkSettings { run, ..spec(me, &members, lease) };
            let own = members.iter().find(|(name, _)| *name == me).expect("it is a member");
            let listens = events.clone();
            let recorder = Recorder::new(false, move |what| drop(events.send(what)));
            let work = async {
                let sockets =
                    PeerSockets::open((own.1, 10000).into()).expect("the address is free");
                let links = PeerNetwork::start(sockets, settings, Rc::new(recorder));
                let _ = listens.send("listens".to_owned());
                while let Ok(job) = todo.recv().await {
                    job(&links);
                }
            };
            reactor::block_on(executor.run(work)).expect("epoll");
        });
        let node = Self { jobs: Some(jobs), heard, thread: Some(thread) };
        node.wait_for_event("listens");
        node
    }

    fn run(&self, job: impl FnOnce(&Rc<PeerNetwork>) + Send + 'static) {
        self.jobs.as_ref().expect("it runs").send_blocking(Box::new(job)).expect("it runs");
    }

    fn send_note(&self, to: &'static str, number: u64) {
        self.run(move |links| links.send(&id(to), note(number), Route::Connection));
    }

    /// Waits until it receives something that begins with `what`.
    fn wait_for_event(&self, what: &str) {
        let end = std::time::Instant::now() + LONG;
        loop {
            let left = end.saturating_duration_since(std::time::Instant::now());
            let heard = self
                .heard
                .recv_timeout(left)
                .unwrap_or_else(|_| panic!("{what:?} was never heard"));
            if heard.starts_with(what) {
                return;
            }
        }
    }
}

/// Waits until messages arrive in both directions. If both nodes connect at once, one connection is
/// replaced and loses what was sent.
fn talk(one: (&'static str, &Node), other: (&'static str, &Node)) {
    static NUMBERS: AtomicU64 = AtomicU64::new(0);
    for ((name, from), (to_name, to)) in [(one, other), (other, one), (one, other)] {
        let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
        let (end, wanted) = (std::time::Instant::now() + LONG, format!("{name} note {number}"));
        loop {
            from.send_note(to_name, number);
            if std::iter::from_fn(|| to.heard.recv_timeout(SHORT).ok()).any(|event| event == wanted)
            {
                break;
            }
            assert!(std::time::Instant::now() < end, "{name} never reaches {to_name}");
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.jobs = None;
        let ended = self.thread.take().expect("it runs").join();
        assert!(ended.is_ok() || std::thread::panicking());
    }
}

/// Returns loopback addresses that no other test uses.
fn addresses<const N: usize>() -> [IpAddr; N] {
    static TESTS: AtomicU8 = AtomicU8::new(0);
    let test = TESTS.fetch_add(1, Ordering::Relaxed);
    let [.., a, b] = std::process::id().to_be_bytes();
    std::array::from_fn(|n| [127, a, b, test * 8 + n as u8 + 1].into())
}

fn dial(from: IpAddr, to: IpAddr) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    socket.bind(&SocketAddr::new(from, 0).into()).expect("a node address");
    socket.connect_timeout(&SocketAddr::new(to, 10000).into(), LONG).expect("it listens");
    let stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(LONG)).expect("a timeout");
    stream
}

/// Reads until the other end closes the connection.
fn read_all(mut stream: TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    match stream.read_to_end(&mut bytes) {
        Err(e) if e.kind() != std::io::ErrorKind::ConnectionReset => {
            panic!("it never hung up: {e}")
        }
        _ => bytes,
    }
}

#[test]
fn messages_requests_and_notices_arrive() {
    let [a, b, c] = addresses();
    let members = [("a", a), ("b", b), ("c", c)];
    let one = Node::start("a", &members);
    let other = Node::start("b", &members);
    talk(("a", &one), ("b", &other));
    other.run(|links| links.send(&id("a"), ack(1), Route::Datagram));
    one.wait_for_event("b ack 1 by Datagram");

    let (events, told) = mpsc::channel();
    // `GetReport` gets no answer. The first one is still open when the other requests have ended.
    for (to, request, timeout) in [
        ("b", PeerRequest::GetReport, LEASE),
        ("b", PeerRequest::GetReport, SHORT),
        ("b", PeerRequest::AwaitSlots(1), LEASE),
        ("c", PeerRequest::AwaitSlots(1), LEASE),
    ] {
        let events = events.clone();
        one.run(move |links| {
            let asked = links.ask(&id(to), request, timeout);
            kube_vip_sys::runtime::spawn(
                async move { events.send(format!("{to} {:?}", asked.await)) },
            );
        });
    }
    let mut told: Vec<String> =
        (0..3).map(|_| told.recv_timeout(LONG).expect("an answer")).collect();
    told.sort();
    assert_eq!(told, ["b Err(TimedOut(30ms))", "b Ok(Done)", "c Err(NotConnected)"]);

    let secret = ExitSecret([1; 32]);
    let socket = UdpSocket::bind((b, 0)).expect("a node address");
    for bytes in [&secret.notice()[1..], &secret.notice()] {
        socket.send_to(bytes, (a, 10000)).expect("sent");
    }
    one.wait_for_event(&format!("exit of {:?}", secret.run()));
}

#[test]
fn a_node_that_returns_is_connected_again() {
    let [a, b] = addresses();
    let members = [("a", a), ("b", b)];
    let one = Node::start("a", &members);
    for _ in 0..5 {
        talk(("a", &one), ("b", &Node::start("b", &members)));
    }
}

/// Returns what a node without a secret sends first on each connection.
fn start_without_secret() -> Vec<u8> {
    [&kube_vip_cluster::peers::frame::PREAMBLE[..], &[0; 32]].concat()
}

#[test]
fn idle_connections_of_strangers_do_not_block_peers() {
    let [a, b, stranger] = addresses();
    let members = [("a", a), ("b", b)];
    let one = Node::start("a", &members);
    let mut held = Vec::new();
    for from in [b, stranger].repeat(100) {
        held.push(dial(from, a));
    }

    // Call by hand. A real node would also be reached by the connection that `a` opens itself.
    let mut peer = dial(b, a);
    peer.write_all(&greeting(&spec("b", &members, LEASE), "a")).expect("sent");
    one.wait_for_event("b connected");
    drop(peer);

    let other = Node::start("b", &members);
    talk(("a", &one), ("b", &other));

    drop(one);
    for stream in held {
        assert!(start_without_secret().starts_with(&read_all(stream)), "it gets nothing else");
    }
}

#[test]
fn a_connection_without_a_greeting_is_closed() {
    let [a, b, stranger] = addresses();
    let _one = Node::with_lease("a", &[("a", a), ("b", b)], Duration::from_millis(250));
    for stream in [dial(b, a), dial(stranger, a)] {
        assert!(start_without_secret().starts_with(&read_all(stream)), "it gets nothing else");
    }
}

/// The kernel's queue of connections is short, and drops whatever comes while it is full.
/// `virtual_time` tests when a node shuts strangers out. In its namespaces, this test has the
/// capability that recent kernels ask for; see `packet::admit_only`.
#[test]
#[needs(Namespaces, NoEmulator)]
fn strangers_that_are_shut_out_do_not_reach_the_queue_of_connections() {
    lab::sh("ip link set lo up");
    let [own, peer, stranger] = addresses();
    let can_connect = |from: IpAddr, patience: Duration| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        socket.bind(&SocketAddr::new(from, 0).into()).expect("a loopback address");
        socket.connect_timeout(&SocketAddr::new(own, 10000).into(), patience).is_ok()
    };

    let test = async {
        let sockets = PeerSockets::open((own, 10000).into()).expect("the address is free");
        sockets.admit_only(&[peer]);
        assert!(can_connect(peer, LONG));
        assert!(!can_connect(stranger, Duration::from_millis(500)));

        sockets.admit_all();
        assert!(can_connect(stranger, LONG));
    };
    reactor::block_on(test).expect("epoll");
}

#[test]
fn refused_connections_get_a_reason_that_is_logged_once() {
    record_log();
    let [a, b, stranger] = addresses();
    let members = [("a", a), ("b", b)];
    let _one = Node::start("a", &members);
    let why = format!("\"x\" at {stranger} is not in the configuration");
    for _ in 0..3 {
        let mut stranger = dial(stranger, a);
        stranger.write_all(&greeting(&spec("x", &members, LEASE), "a")).expect("sent");
        let answer = read_all(stranger);
        assert!(
            answer.starts_with(&start_without_secret())
                && String::from_utf8_lossy(&answer).contains(&why.replace('"', "\\\"")),
            "{answer:?}"
        );
        let mut other_program = dial(b, a);
        other_program.write_all(b"SSH-2.0-").expect("sent");
        assert_eq!(read_all(other_program), start_without_secret());
    }
    assert_eq!(
        logged(&format!("from {stranger}: \"x\" at {stranger} is not in the configuration")),
        1
    );
    let line = format!("from {b} (the address of b): the peer is not kube-vip");
    lab::wait_until("the log names it", LONG, || logged(&line) == 1);
}

#[test]
fn many_strangers_do_not_hide_the_errors_of_a_peer() {
    record_log();
    let [a, b, ..] = addresses::<2>();
    let _one = Node::start("a", &[("a", a), ("b", b)]);
    let IpAddr::V4(own) = a else { panic!("it is one of 127.0.0.0/8") };
    for n in 100..200 {
        let [_, second, third, _] = own.octets();
        let mut stranger = dial([127, second, third, n].into(), a);
        stranger.write_all(b"GET / HTTP/1.0").expect("sent");
        read_all(stranger);
    }
    let told =
        logged(&format!("refused a connection from 127.{}.{}.1", own.octets()[1], own.octets()[2]));
    assert!((10..=64).contains(&told), "{told}");
    let mut other_program = dial(b, a);
    other_program.write_all(b"SSH-2.0-").expect("sent");
    read_all(other_program);
    let line = format!("from {b} (the address of b): the peer is not kube-vip");
    lab::wait_until("the log names it", LONG, || logged(&line) == 1);
}

#[test]
fn a_peer_that_does_not_read_is_disconnected_and_blocks_nobody() {
    let [a, b, c] = addresses();
    let members = [("a", a), ("b", b), ("c", c)];
    let one = Node::start("a", &members);
    let third = Node::start("c", &members);
    talk(("a", &one), ("c", &third));
    let mut deaf = dial(b, a);
    deaf.write_all(&greeting(&spec("b", &members, LEASE), "a")).expect("sent");
    one.wait_for_event("b connected");
    one.run(|links| {
        (0..200_000).for_each(|_| {
            links.send(&id("b"), PeerMessage::History(Vec::new()), Route::Connection)
        });
    });
    one.wait_for_event("b disconnected");
    let received = String::from_utf8_lossy(&read_all(deaf)).into_owned();
    assert!(!received.contains("History"), "the queue was sent");
    talk(("a", &one), ("c", &third));
    talk(("a", &one), ("b", &Node::start("b", &members)));
}
