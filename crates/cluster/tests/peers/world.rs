//! Several nodes on one virtual clock. The simulated network behaves like TCP when a connection is
//! interrupted.

use kube_vip_cluster::peers::{PeerStream, PeerTransport};
use kube_vip_sys::clock::Instant;
use kube_vip_sys::runtime::{BlockingJob, LocalFuture, RuntimeEnv, enter_env, sleep, sleep_until};
use smol::LocalExecutor;
use smol::channel::{Receiver, Sender, unbounded};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

const LATENCY: Duration = Duration::from_micros(200);

/// The clock and the network.
#[derive(Default)]
pub struct World {
    now: Cell<Instant>,
    sleepers: RefCell<Vec<(Instant, Sender<()>)>>,
    listeners: RefCell<BTreeMap<IpAddr, Sender<(ConnectionEnd, IpAddr)>>>,
    datagram_sockets: RefCell<BTreeMap<IpAddr, Sender<Datagram>>>,
    /// The only addresses that may connect to a node, while it admits no others.
    admitted: RefCell<BTreeMap<IpAddr, Vec<IpAddr>>>,
    /// Pairs of addresses that can't reach each other.
    pub cut: RefCell<Vec<[IpAddr; 2]>>,
    pub writes: RefCell<Vec<Sent>>,
    /// The last datagram that was sent.
    pub last_datagram: RefCell<Vec<u8>>,
    /// The number of the newest connection.
    pub connections: Cell<u64>,
    /// Connections up to this number lose all their segments.
    pub stalled: Cell<u64>,
    /// An attacker in the middle, which can replace every message.
    pub attacker: RefCell<Option<Attacker>>,
}

/// A message: sender, receiver, bytes, and number of the connection.
pub type Sent = (IpAddr, IpAddr, Vec<u8>, u64);
/// When it arrives, its sender, and its bytes.
type Datagram = (Instant, IpAddr, Vec<u8>);
/// Gets sender, receiver and bytes, and returns the bytes that arrive.
pub type Attacker = Box<dyn FnMut(IpAddr, IpAddr, Vec<u8>) -> Vec<u8>>;

/// The runtime of one node.
pub struct Host {
    world: Rc<World>,
    executor: Rc<LocalExecutor<'static>>,
}

impl RuntimeEnv for Host {
    fn now(&self) -> Instant {
        self.world.now.get()
    }

    fn sleep_between(&self, _: Instant, deadline: Instant) -> LocalFuture<()> {
        let (wake, woken) = unbounded();
        self.world.sleepers.borrow_mut().push((deadline, wake));
        Box::pin(async move {
            let _ = woken.recv().await;
        })
    }

    fn spawn(&self, task: LocalFuture<()>) {
        self.executor.spawn(task).detach();
    }

    fn random_u64(&self) -> u64 {
        self.world.now.get().as_nanos().wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    fn run_blocking(&self, job: BlockingJob) -> LocalFuture<()> {
        job();
        Box::pin(async {})
    }
}

impl World {
    pub fn now(&self) -> Instant {
        self.now.get()
    }

    pub fn host(self: &Rc<Self>) -> Rc<Host> {
        Rc::new(Host { world: self.clone(), executor: Rc::default() })
    }

    /// Runs all nodes until `until` returns true. Panics after a virtual hour.
    pub fn run(&self, hosts: &[&Rc<Host>], mut until: impl FnMut() -> bool) {
        let end = self.now() + Duration::from_secs(3600);
        while !until() {
            while hosts.iter().any(|host| host.inside(|| host.executor.try_tick())) {}
            if until() {
                return;
            }
            let mut sleepers = self.sleepers.borrow_mut();
            sleepers.retain(|(_, wake)| !wake.is_closed());
            let next = sleepers.iter().map(|(at, _)| *at).min().expect("somebody sleeps");
            assert!(next < end, "it never came");
            self.now.set(next.max(self.now()));
            sleepers.retain(|(at, wake)| *at > next || wake.try_send(()).is_err());
        }
    }

    pub fn run_for(&self, hosts: &[&Rc<Host>], time: Duration) {
        let end = self.now() + time;
        let (wake, woken) = unbounded();
        self.sleepers.borrow_mut().push((end, wake));
        self.run(hosts, || self.now() >= end);
        drop(woken);
    }

    pub fn send_datagram(&self, from: IpAddr, to: IpAddr, bytes: &[u8]) {
        self.last_datagram.replace(bytes.to_vec());
        if let Some(socket) = self.datagram_sockets.borrow().get(&to)
            && !self.is_cut(from, to)
        {
            let _ = socket.try_send((self.now() + LATENCY, from, bytes.to_vec()));
        }
    }

    fn is_cut(&self, one: IpAddr, other: IpAddr) -> bool {
        self.cut.borrow().iter().any(|pair| *pair == [one, other] || *pair == [other, one])
    }
}

impl Host {
    /// Runs `work` as this node.
    pub fn inside<T>(self: &Rc<Self>, work: impl FnOnce() -> T) -> T {
        let _entered = enter_env(self.clone());
        work()
    }
}

/// Connects a node to the simulated network.
pub struct Port {
    world: Rc<World>,
    address: IpAddr,
    callers: Receiver<(ConnectionEnd, IpAddr)>,
    datagrams: Receiver<Datagram>,
}

impl Port {
    pub fn open(world: &Rc<World>, address: IpAddr) -> Self {
        let (caller, callers) = unbounded();
        world.listeners.borrow_mut().insert(address, caller);
        let (socket, datagrams) = unbounded();
        world.datagram_sockets.borrow_mut().insert(address, socket);
        Self { world: world.clone(), address, callers, datagrams }
    }

    /// Lets another program connect from a node's address.
    pub fn stolen(world: &Rc<World>, address: IpAddr) -> Self {
        Self { world: world.clone(), address, callers: unbounded().1, datagrams: unbounded().1 }
    }
}

/// One end of a connection.
pub struct ConnectionEnd {
    world: Rc<World>,
    from: IpAddr,
    to: IpAddr,
    connection: u64,
    out: Sender<(Instant, Vec<u8>)>,
    into: Receiver<(Instant, Vec<u8>)>,
}

impl PeerTransport for Port {
    type Stream = ConnectionEnd;

    async fn connect(&self, to: SocketAddr) -> io::Result<ConnectionEnd> {
        let (world, from, to) = (self.world.clone(), self.address, to.ip());
        sleep(LATENCY).await;
        while world.is_cut(from, to) {
            sleep(Duration::from_secs(1)).await; // until TCP retransmits the SYN
        }
        if world.admitted.borrow().get(&to).is_some_and(|senders| !senders.contains(&from)) {
            return Err(ErrorKind::TimedOut.into());
        }

        let ((out, theirs), (back, into)) = (unbounded(), unbounded());
        let connection = world.connections.get() + 1;
        world.connections.set(connection);
        let other = ConnectionEnd {
            world: world.clone(),
            from: to,
            to: from,
            connection,
            out: back,
            into: theirs,
        };
        let listener = world.listeners.borrow().get(&to).cloned();
        let called = listener.is_some_and(|listener| listener.try_send((other, from)).is_ok());
        if called {
            Ok(ConnectionEnd { world, from, to, connection, out, into })
        } else {
            Err(ErrorKind::ConnectionRefused.into())
        }
    }

    async fn accept(&self) -> io::Result<(ConnectionEnd, IpAddr)> {
        self.callers.recv().await.map_err(io::Error::other)
    }

    fn admit_only(&self, senders: &[IpAddr]) {
        self.world.admitted.borrow_mut().insert(self.address, senders.to_vec());
    }

    fn admit_all(&self) {
        self.world.admitted.borrow_mut().remove(&self.address);
    }

    fn send_datagram(&self, to: SocketAddr, datagram: &[u8]) {
        self.world.send_datagram(self.address, to.ip(), datagram);
    }

    async fn receive_datagram(&self, buffer: &mut [u8]) -> io::Result<(usize, IpAddr)> {
        let (at, from, bytes) = self.datagrams.recv().await.map_err(io::Error::other)?;
        sleep_until(at).await;
        Ok((io::Read::read(&mut &bytes[..], buffer)?, from))
    }
}

impl PeerStream for ConnectionEnd {
    async fn read(&self, into: &mut Vec<u8>) -> io::Result<()> {
        let Ok((at, bytes)) = self.into.recv().await else {
            return Err(ErrorKind::UnexpectedEof.into());
        };
        sleep_until(at).await;
        // TCP's first retransmission timeout, which doubles each time
        let mut again = Duration::from_millis(200);
        while self.world.is_cut(self.from, self.to) || self.connection <= self.world.stalled.get() {
            sleep(again).await;
            again *= 2;
        }
        into.extend(bytes);
        Ok(())
    }

    async fn write(&self, frames: &[u8]) -> io::Result<()> {
        self.world.writes.borrow_mut().push((self.from, self.to, frames.to_vec(), self.connection));
        let mut attacker = self.world.attacker.borrow_mut();
        let arrives = attacker
            .as_mut()
            .map_or_else(|| frames.to_vec(), |meddle| meddle(self.from, self.to, frames.to_vec()));
        let sent = self.out.try_send((self.world.now() + LATENCY, arrives));
        sent.map_err(|_| ErrorKind::BrokenPipe.into())
    }
}
