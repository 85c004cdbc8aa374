//! A service that runs on every node, and clients that count their broken connections.

use super::{A_WHILE, Host, ms, secs, with_margin};
use kube_vip_sys::netlink::{Netlink, Protocol, Request};
use socket2::{Domain, SockRef, Socket, Type};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// A TCP server that answers each byte with the last letter of its host's name.
#[derive(Clone)]
pub struct NameService {
    listener: Arc<TcpListener>,
    streams: Arc<Mutex<Vec<std::sync::Weak<TcpStream>>>>,
}

/// Returns the letter with which a [`NameService`] on this host answers.
pub fn letter(host: &Host) -> u8 {
    *host.name().as_bytes().last().expect("a name")
}

impl NameService {
    pub fn start(host: &Host, port: u16) -> Self {
        let bind = || TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).expect("a free port");
        let service = Self { listener: Arc::new(host.enter(bind)), streams: Arc::default() };

        let server = service.clone();
        let letter = letter(host);
        thread::spawn(move || server.accept_clients(letter));
        service
    }

    fn accept_clients(&self, letter: u8) {
        while let Ok((stream, _)) = self.listener.accept() {
            let stream = Arc::new(stream);
            let mut streams = self.streams.lock().expect("no panic");
            streams.retain(|stream| stream.strong_count() > 0);
            streams.push(Arc::downgrade(&stream));

            thread::spawn(move || answer_each_byte(&stream, letter));
        }
    }

    /// Stops listening, and resets all connections.
    pub fn stop(&self) {
        let _ = SockRef::from(&*self.listener).shutdown(Shutdown::Both);
        for stream in self.streams.lock().expect("no panic").iter().filter_map(|s| s.upgrade()) {
            let _ = SockRef::from(&*stream).set_linger(Some(Duration::ZERO));
            let _ = stream.shutdown(Shutdown::Read);
        }
    }
}

fn answer_each_byte(mut stream: &TcpStream, letter: u8) -> std::io::Result<()> {
    loop {
        stream.read_exact(&mut [0])?;
        stream.write_all(&[letter])?;
    }
}

/// Makes the kernel of a host forget its rules and connections, as a reboot does. Needs nft(8).
pub fn forget_connections(host: &Host) {
    host.sh("nft flush ruleset");
    // IPCTNL_MSG_CT_DELETE without attributes
    let flush = [Request { kind: 0x102, flags: 0, body: vec![0; 4] }];
    host.enter(|| Netlink::open(Protocol::NetlinkNetFilter, 0)?.send(&flush))
        .expect("root may do that");
}

/// The number of addresses of a crowd.
const CROWD: u8 = 64;

/// Returns one of the addresses of a crowd, in the family of `like`.
pub fn crowd_address(like: IpAddr, number: u8) -> IpAddr {
    let ipv6 = Ipv6Addr::new(0xfd00, 0x97, 0, 0, 0, 0, 1, (number % CROWD).into());
    if like.is_ipv4() { [10, 97, 0, 128 + number % CROWD].into() } else { ipv6.into() }
}

/// Makes a host the router of many clients, for these servers.
pub fn add_crowd<'a>(host: &Host, servers: impl IntoIterator<Item = &'a Host>) {
    let mut lines = String::new();
    for number in 0..CROWD {
        let ipv4 = crowd_address(host.ip4().into(), number);
        let ipv6 = crowd_address(host.ip6().into(), number);
        lines +=
            &format!("addr replace {ipv4} dev lo\naddr replace {ipv6} dev lo preferred_lft 0\n");
    }
    host.sh(&format!("ip -batch - <<E\n{lines}E"));

    for server in servers {
        route_to_crowd(server, host, "");
    }
}

/// Sets the routes to the crowd, with `more` options of ip(8).
pub fn route_to_crowd(from: &Host, via: &Host, more: &str) {
    for (router, prefix) in [(via.ip4().into(), 26), (via.ip6().into(), 112)] {
        from.sh(&format!(
            "ip route replace {}/{prefix} via {router} {more}",
            crowd_address(router, 0)
        ));
    }
}

/// Opens a socket in the calling thread's namespace. If that has a crowd, it uses the next one of its
/// addresses.
pub fn crowd_socket(to: SocketAddr, kind: Type) -> std::io::Result<Socket> {
    static NEXT: [AtomicU8; 2] = [const { AtomicU8::new(0) }; 2];
    let from = crowd_address(to.ip(), NEXT[usize::from(to.is_ipv6())].fetch_add(1, SeqCst));
    let socket = Socket::new(Domain::for_address(to), kind, None)?;
    let _ = socket.bind(&SocketAddr::new(from, 0).into()); // fails without a crowd
    Ok(socket)
}

/// A connection to a [`NameService`], and the letter of the host that serves it.
#[derive(Debug)]
pub struct Session {
    pub stream: TcpStream,
    pub node: u8,
}

impl Session {
    /// Connects from the calling thread's namespace, and waits up to `limit` for that.
    fn open_here(to: SocketAddr, limit: Duration) -> std::io::Result<Self> {
        let socket = crowd_socket(to, Type::STREAM)?;
        socket.connect_timeout(&to.into(), limit)?;
        let stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(secs(20)))?;
        let mut session = Self { stream, node: 0 };
        session.node = session.ask()?;
        Ok(session)
    }

    pub fn open(host: &Host, to: impl Into<SocketAddr>) -> Option<Self> {
        let to = to.into();
        host.enter(|| Self::open_here(to, secs(5))).ok()
    }

    pub fn ask(&mut self) -> std::io::Result<u8> {
        let mut answer = [0];
        self.stream.write_all(b"?")?;
        self.stream.read_exact(&mut answer)?;
        Ok(answer[0])
    }
}

/// What has happened to the connections of a [`SessionLoad`].
#[derive(Clone, Debug, Default)]
pub struct SessionCounts {
    pub opened: u64,
    /// Attempts that failed before the first answer.
    pub refused: Vec<String>,
    /// The node that had served each broken connection, and the error.
    pub broken: Vec<(u8, String)>,
}

/// Clients that ask on their connection again and again, and open a new one when that has ended.
#[derive(Default)]
pub struct SessionLoad {
    counts: Arc<Mutex<SessionCounts>>,
    is_over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl SessionLoad {
    /// Adds clients whose connections last for `length` each.
    pub fn add(&mut self, host: &Host, to: impl Into<SocketAddr>, count: usize, length: Duration) {
        let to = to.into();
        for _ in 0..count {
            let host = host.clone();
            let client =
                Client { to, length, counts: self.counts.clone(), is_over: self.is_over.clone() };
            self.threads.push(thread::spawn(move || {
                host.join_namespace();
                client.run();
            }));
        }
    }

    pub fn counts(&self) -> SessionCounts {
        self.counts.lock().expect("no panic").clone()
    }

    /// Lets each client ask once more, and returns the result.
    pub fn finish(mut self) -> SessionCounts {
        self.is_over.store(true, SeqCst);
        for thread in self.threads.drain(..) {
            thread.join().expect("no panic");
        }
        self.counts()
    }
}

/// One client of a [`SessionLoad`].
struct Client {
    to: SocketAddr,
    /// How long each of its connections lasts.
    length: Duration,
    counts: Arc<Mutex<SessionCounts>>,
    is_over: Arc<AtomicBool>,
}

impl Client {
    fn counts(&self) -> MutexGuard<'_, SessionCounts> {
        self.counts.lock().expect("no panic")
    }

    fn run(&self) {
        while !self.is_over.load(SeqCst) {
            // A connection may have to wait for a failover.
            match Session::open_here(self.to, with_margin(A_WHILE)) {
                Ok(session) => {
                    self.counts().opened += 1;
                    self.keep_asking(session);
                }
                Err(error) => {
                    self.counts().refused.push(format!("{}: {error}", self.to));
                    thread::sleep(ms(50));
                }
            }
        }
    }

    fn keep_asking(&self, mut session: Session) {
        let opened_at = Instant::now();
        loop {
            thread::sleep(ms(20));
            let is_last = opened_at.elapsed() >= self.length || self.is_over.load(SeqCst);

            if let Err(error) = session.ask() {
                let from = session.stream.local_addr().expect("a socket");
                self.counts()
                    .broken
                    .push((session.node, format!("{from} to {}: {error}", self.to)));
                return;
            }
            if is_last {
                return;
            }
        }
    }
}
