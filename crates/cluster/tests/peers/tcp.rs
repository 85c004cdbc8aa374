//! Real sockets on loopback addresses. Each node has its own thread.

use crate::recorder::{Recorder, answer, id, question, spec};
use kube_vip_cluster::consensus::{ClusterCommand, ConsensusRequest, ConsensusTransport};
use kube_vip_cluster::peers::frame::{self, FrameBody, PREAMBLE};
use kube_vip_cluster::peers::{PeerHello, PeerNetwork};
use kube_vip_holds::release_proof::ReleaseKey;
use kube_vip_holds::{HoldId, HoldMessage, SenderInfo};
use kube_vip_sys::reactor;
use kube_vip_sys::runtime::{enter_env, real_env};
use smol::LocalExecutor;
use socket2::{Domain, Socket, Type};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::rc::Rc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc;
use std::sync::{Mutex, Once};
use std::thread::JoinHandle;
use std::time::Duration;

const LEASE: Duration = Duration::from_millis(250);
const LONG: Duration = Duration::from_secs(20);

type Job = Box<dyn FnOnce(&Rc<PeerNetwork>) + Send>;

/// A node with its sockets. It stops when dropped.
struct Node {
    jobs: Option<smol::channel::Sender<Job>>,
    heard: mpsc::Receiver<String>,
    thread: Option<JoinHandle<()>>,
}

impl Node {
    fn start(me: &'static str, members: &[(&'static str, IpAddr)]) -> Self {
        let (jobs, todo) = smol::channel::unbounded::<Job>();
        let (events, heard) = mpsc::channel();
        let members = members.to_vec();
        let thread = std::thread::spawn(move || {
            let executor = Rc::new(LocalExecutor::new());
            let _entered = enter_env(real_env(executor.clone()));
            let sender =
                SenderInfo { run: kube_vip_sys::runtime::random_u64(), ..SenderInfo::default() };
            let listens = events.clone();
            let recorder = Recorder { sender, on_event: move |what| drop(events.send(what)) };
            let work = async {
                let links = PeerNetwork::start(spec(me, &members, LEASE), Rc::new(recorder))
                    .expect("the address is free");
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

    fn send(&self, to: &'static str, message: fn(u64) -> HoldMessage, number: u64) {
        self.run(move |links| links.send(&id(to), message(number)));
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
    socket.bind(&SocketAddr::new(from, 0).into()).expect("an own address");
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

fn greeting(me: &'static str, to: &str, members: &[(&'static str, IpAddr)]) -> Vec<u8> {
    let spec = spec(me, members, LEASE);
    let mut bytes = [&PREAMBLE[..], &[0; 32]].concat();
    assert!(frame::append_frame(
        &mut bytes,
        None,
        &SenderInfo::default(),
        &FrameBody::Hello(PeerHello::new(&spec, &spec.members, &id(to)))
    ));
    bytes
}

/// Everything logged by this process.
static LINES: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Lines;

impl log::Log for Lines {
    fn enabled(&self, _: &log::Metadata) -> bool {
        true
    }
    fn log(&self, record: &log::Record) {
        if record.level() <= log::Level::Info {
            LINES.lock().expect("no panic").push(record.args().to_string());
        }
    }
    fn flush(&self) {}
}

fn log_lines() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        log::set_logger(&Lines).expect("the only one");
        log::set_max_level(log::LevelFilter::Debug);
    });
}

fn logged(part: &str) -> usize {
    LINES.lock().expect("no panic").iter().filter(|line| line.contains(part)).count()
}

#[test]
fn messages_requests_and_notices_arrive() {
    let [a, b, c] = addresses();
    let members = [("a", a), ("b", b), ("c", c)];
    let one = Node::start("a", &members);
    let other = Node::start("b", &members);
    one.wait_for_event("b run");
    one.send("b", question, 1);
    other.wait_for_event("a question 1");
    other.send("a", answer, 1);
    one.wait_for_event("b answer 1");

    let (events, told) = mpsc::channel();
    for (to, answers) in [("b", false), ("b", true), ("c", true)] {
        let events = events.clone();
        one.run(move |links| {
            let request = if answers {
                ConsensusRequest::GetMemberInfo
            } else {
                ConsensusRequest::Write(ClusterCommand::SetCordon {
                    node: id("a"),
                    is_cordoned: true,
                })
            };
            let asked = links.send_request(&id(to), request, Duration::from_secs(2));
            kube_vip_sys::runtime::spawn(
                async move { events.send(format!("{to} {:?}", asked.await)) },
            );
        });
    }
    let told: Vec<String> = (0..3).map(|_| told.recv_timeout(LONG).expect("an answer")).collect();
    assert_eq!(
        told,
        [
            "c Err(\"not connected\")",
            "b Ok(DifferentMembers)",
            "b Err(\"no answer within 2000 ms\")"
        ]
    );

    let hold = HoldId { node: 1, run: 2, number: 3 };
    let notice = ReleaseKey::from_bytes([1; 32]).prove_release(a, hold).encode();
    for (from, bytes) in [(a, &notice[..]), (b, &notice[1..]), (b, &notice)] {
        let socket = UdpSocket::bind((from, 0)).expect("an own address");
        socket.send_to(bytes, (a, 10000)).expect("sent");
    }
    one.wait_for_event("release 3");
}

#[test]
fn a_node_that_returns_is_connected_again() {
    let [a, b] = addresses();
    let members = [("a", a), ("b", b)];
    let one = Node::start("a", &members);
    for round in 0..5 {
        let started = std::time::Instant::now();
        let other = Node::start("b", &members);
        other.wait_for_event("a run");
        other.send("a", question, round);
        one.wait_for_event(&format!("b question {round}"));
        one.send("b", question, round);
        other.wait_for_event(&format!("a question {round}"));
        println!("talking after {:?}", started.elapsed());
    }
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
    let other = Node::start("b", &members);
    other.wait_for_event("a run"); // a replied to b's own connection, or connected to b
    other.send("a", question, 1);
    one.wait_for_event("b question 1");
    for stream in held {
        assert_eq!(read_all(stream), b"", "who says nothing is told nothing");
    }
}

#[test]
fn refused_connections_get_a_reason_that_is_logged_once() {
    log_lines();
    let [a, b, stranger] = addresses();
    let members = [("a", a), ("b", b)];
    let _one = Node::start("a", &members);
    let why = format!("\"x\" at {stranger} is not in the configuration");
    for _ in 0..3 {
        let mut stranger = dial(stranger, a);
        stranger.write_all(&greeting("x", "a", &members)).expect("sent");
        // The first message of a node without a secret.
        let offer = [&[0, 0, 0, 32][..], &[0; 32]].concat();
        let answer = read_all(stranger);
        assert!(
            answer.starts_with(&offer) && String::from_utf8_lossy(&answer).contains(&why),
            "{answer:?}"
        );
        let mut other_program = dial(b, a);
        other_program.write_all(b"SSH-2.0-").expect("sent");
        assert_eq!(read_all(other_program), b"");
    }
    assert_eq!(
        logged(&format!("from {stranger}: \"x\" at {stranger} is not in the configuration")),
        1
    );
    assert_eq!(logged(&format!("from {b} (the address of b): it is not kube-vip")), 1);
}

#[test]
fn many_strangers_do_not_hide_the_errors_of_a_peer() {
    log_lines();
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
    assert_eq!(logged(&format!("from {b} (the address of b): it is not kube-vip")), 1);
}

#[test]
fn a_peer_with_ever_new_errors_is_logged_only_a_few_times() {
    log_lines();
    let [a, b] = addresses();
    let peer = TcpListener::bind((b, 10000)).expect("an own address");
    let _one = Node::start("a", &[("a", a), ("b", b)]);
    for n in 0..20 {
        let (mut stream, _) = peer.accept().expect("it calls again");
        stream.write_all(&[0, 0xff, 0, n]).expect("sent");
        read_all(stream);
    }
    let told = logged(&format!("can't connect to {b}:10000"));
    assert!((1..=8).contains(&told), "{told}");
}

#[test]
fn a_peer_that_does_not_read_is_disconnected_and_blocks_nobody() {
    let [a, b, c] = addresses();
    let members = [("a", a), ("b", b), ("c", c)];
    let one = Node::start("a", &members);
    let third = Node::start("c", &members);
    one.wait_for_event("c run"); // it is connected to a peer that it has heard from
    let mut deaf = dial(b, a);
    deaf.write_all(&greeting("b", "a", &members)).expect("sent");
    one.wait_for_event("b run");
    one.run(|links| {
        let release =
            ReleaseKey::from_bytes([1; 32]).prove_release([10, 0, 0, 1].into(), HoldId::default());
        for _ in 0..10_000 {
            links.send(&id("b"), HoldMessage::ReleaseProofs(vec![release; 500]));
        }
    });
    one.send("c", question, 1);
    third.wait_for_event("a question 1");
    let left = read_all(deaf);
    assert!(left.len() < 8 << 20, "{} bytes were queued", left.len());
    let other = Node::start("b", &members);
    one.wait_for_event("b run");
    one.send("b", question, 2);
    other.wait_for_event("a question 2");
}
