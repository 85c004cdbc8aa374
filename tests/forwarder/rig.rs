//! A forwarder in its own thread, with clients and backends to test it.
use kube_vip_balancer::health::CheckedBackendId;
use kube_vip_balancer::{
    BackendHealth, Forwarder, ForwarderConfig, ForwarderHandle, ForwarderLimits, ForwarderOptions,
    HoldDeadline, ListenError, start_forwarder,
};
use kube_vip_config::{BackendTarget, BalancerConfig, BindAddress, HealthCheck};
use kube_vip_status::BalancerStatus;
use kube_vip_sys::epoll::{self, PollInterest};
use kube_vip_sys::{clock, reactor};
use socket2::{Domain, SockFilter, SockRef, Socket, Type};
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::{Arc, Barrier, OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

pub const LONG: Duration = Duration::from_secs(60);

/// The VIP in these tests.
pub const VIP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// A forwarder in its own thread.
pub struct Rig {
    pub control: ForwarderHandle,
    pub ports: Vec<u16>,
}

pub fn balancer(port: u16, bind_to_vip: bool, backends: &[SocketAddr]) -> BalancerConfig {
    let bind = if bind_to_vip { BindAddress::Vips } else { BindAddress::All };
    BalancerConfig::new(
        format!("b{port}"),
        port,
        bind,
        backends.iter().map(|&b| b.into()).collect(),
    )
}

/// Returns a health check whose result the test sets itself, because its target never responds.
pub fn check() -> HealthCheck {
    static SILENT: OnceLock<u16> = OnceLock::new();
    let port = SILENT.get_or_init(|| {
        let listener = TcpListener::bind("0.0.0.0:0").expect("bind");
        let port = listener.local_addr().expect("address").port();
        std::mem::forget(listener);
        port
    });
    let ask = kube_vip_config::HealthCheckKind::Http {
        path: "/".into(),
        host: None,
        uses_tls: false,
        status: (200, 399),
        text: vec![],
    };
    HealthCheck {
        kind: ask,
        port: Some(*port),
        interval: 1000 * LONG,
        timeout: 1000 * LONG,
        rise: 2,
        fall: 3,
        ..Default::default()
    }
}

/// Returns the id of a backend as health checks use it.
pub fn member(balancer: &str, address: SocketAddr) -> CheckedBackendId {
    CheckedBackendId { balancer: balancer.into(), address, target: BackendTarget::Address(address) }
}

/// Returns a configuration with these balancers.
pub fn wanted(balancers: Vec<BalancerConfig>) -> ForwarderConfig {
    ForwarderConfig { balancers, vips: vec![VIP], ..ForwarderConfig::default() }
}

/// Applies a configuration with these balancers, completely or not at all.
pub fn apply(forwarder: &Rc<Forwarder>, balancers: Vec<BalancerConfig>) -> Result<(), ListenError> {
    forwarder.apply_config(wanted(balancers)).map(|()| pass_first_checks(forwarder))
}

pub fn counters(forwarder: &Rc<Forwarder>) -> Vec<BalancerStatus> {
    forwarder.engine().counters()
}

/// Returns the result of a health check, without a reason.
pub fn health(is_up: bool) -> BackendHealth<'static> {
    if is_up { BackendHealth::Up } else { BackendHealth::Down("") }
}

/// Lets all backends that wait for their first check pass it.
pub fn pass_first_checks(forwarder: &Rc<Forwarder>) {
    for balancer in counters(forwarder) {
        for backend in balancer
            .backends
            .iter()
            .filter(|backend| backend.state == kube_vip_status::BackendState::Unknown)
        {
            let id = member(&balancer.name, backend.address.expect("an address"));
            forwarder.engine().on_health_result(&id, BackendHealth::Up);
        }
    }
}

pub fn spec(balancers: Vec<BalancerConfig>) -> ForwarderOptions {
    ForwarderOptions {
        config: wanted(balancers),
        serve_vip_always: false,
        limits: ForwarderLimits::default(),
        cordons: Vec::new(),
    }
}

impl Rig {
    /// Starts a forwarder with one balancer on a free port.
    pub fn new(backends: &[SocketAddr]) -> Self {
        Self::with(spec(vec![balancer(0, false, backends)]))
    }

    pub fn with(spec: ForwarderOptions) -> Self {
        let mut rig = Rig {
            control: start_forwarder(spec).expect("the listeners can be opened"),
            ports: Vec::new(),
        };
        let port = |b: &BalancerStatus| {
            b.listen.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("an address")
        };
        rig.ask(pass_first_checks);
        rig.ports = rig.ask(counters).iter().map(port).collect();
        rig
    }

    /// Runs `ask` on the forwarder's thread and returns its result.
    pub fn ask<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&Rc<Forwarder>) -> T + Send + 'static,
    ) -> T {
        reactor::block_on(self.control.call(async |forwarder| ask(&forwarder)))
            .expect("epoll works")
            .expect("the forwarder answers")
    }

    /// Runs `work` on the forwarder's thread without waiting for it.
    pub fn tell(&self, work: impl FnOnce(&Rc<Forwarder>) + Send + 'static) {
        // Dropping it would cancel the work.
        std::mem::forget(self.control.call(async |forwarder| work(&forwarder)));
    }

    /// Reports that `vip` is held, without a deadline.
    pub fn serve(&self, vip: IpAddr) {
        self.control.start_serving(vip, HoldDeadline::new(clock::Instant::NEVER));
    }

    /// Reports that the VIP is held from now on, or was lost.
    pub fn hold(&self, yes: bool) {
        if yes {
            self.serve(VIP);
        } else {
            reactor::block_on(self.control.stop_serving(VIP)).expect("epoll works");
        }
    }

    pub fn counters(&self) -> BalancerStatus {
        self.ask(counters).remove(0)
    }

    pub fn connect(&self) -> TcpStream {
        connect_to(VIP, self.ports[0])
    }

    /// Blocks the forwarder's thread until the returned guard is dropped, like SIGSTOP.
    pub fn stop(&self) -> impl Drop + use<> {
        struct Go(Arc<Barrier>);
        impl Drop for Go {
            fn drop(&mut self) {
                self.0.wait();
            }
        }
        let (stopped, go) = (Arc::new(Barrier::new(2)), Arc::new(Barrier::new(2)));
        let theirs = (stopped.clone(), go.clone());
        self.tell(move |_| {
            theirs.0.wait();
            theirs.1.wait();
        });
        stopped.wait();
        Go(go)
    }

    /// Waits until the counters fulfil the condition `holds`.
    pub fn until(&self, what: &str, holds: impl Fn(&BalancerStatus) -> bool) {
        let end = Instant::now() + LONG;
        while !holds(&self.counters()) {
            assert!(Instant::now() < end, "{what}: never came: {:?}", self.counters());
            thread::sleep(Duration::from_millis(2));
        }
    }
}

/// Opens a connection. If it is reset at once, the first read or write says so, never this function.
pub fn connect_to(ip: IpAddr, port: u16) -> TcpStream {
    let to = SocketAddr::new(ip, port);
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, None).expect("a socket");
    socket.set_nonblocking(true).expect("option");
    let pending = socket.connect(&to.into()).expect_err("it doesn't wait");
    assert_eq!(pending.raw_os_error(), Some(nix::libc::EINPROGRESS), "{pending}");
    epoll::wait_ready([Some((socket.as_fd(), PollInterest::Write))]).expect("poll works");
    socket.set_nonblocking(false).expect("option");
    with_timeouts(socket.into())
}

/// Sets timeouts, so that no test hangs forever in a read or write.
pub fn with_timeouts(s: TcpStream) -> TcpStream {
    s.set_read_timeout(Some(LONG)).expect("option");
    s.set_write_timeout(Some(LONG)).expect("option");
    s
}

/// Starts a backend that runs `serve` for each connection in a separate thread.
pub fn backend(serve: impl Fn(TcpStream) + Send + Sync + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = listener.local_addr().expect("address");
    let serve = Arc::new(serve);
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let serve = serve.clone();
            thread::spawn(move || serve(with_timeouts(stream)));
        }
    });
    address
}

/// Starts a backend that passes its connections to the test.
pub fn manual_backend() -> (SocketAddr, mpsc::Receiver<TcpStream>) {
    let (tell, told) = mpsc::channel();
    (backend(move |s| drop(tell.send(s))), told)
}

pub fn echo(mut s: TcpStream) {
    let mut buf = vec![0; 32 << 10];
    while let Ok(n) = s.read(&mut buf) {
        if n == 0 || s.write_all(&buf[..n]).is_err() {
            return;
        }
    }
}

/// Returns an address at which nothing listens until the returned socket does. The port is reserved
/// for this test.
pub fn reserved_address() -> (SocketAddr, socket2::Socket) {
    let socket =
        socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).expect("socket");
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).expect("bind");
    (socket.local_addr().expect("address").as_socket().expect("inet"), socket)
}

/// Returns an address at which nothing ever listens.
pub fn unused_address() -> SocketAddr {
    let (address, socket) = reserved_address();
    std::mem::forget(socket);
    address
}

/// Returns an address that doesn't answer connection attempts, because its queue is full. It works
/// until the second value is dropped.
pub fn silent_address() -> (SocketAddr, impl Sized) {
    let (address, socket) = reserved_address();
    socket.listen(0).expect("listen");
    let filler = TcpStream::connect(address).expect("the one place in its queue");
    (address, (socket, filler))
}

pub fn rst(s: TcpStream) {
    SockRef::from(&s).set_linger(Some(Duration::ZERO)).expect("option");
}

/// Makes the kernel drop all packets for this socket, as in an outage of its network, or ends that.
pub fn set_outage(stream: &TcpStream, is_out: bool) {
    let kept_bytes = if is_out { 0 } else { u32::MAX };
    let verdict = SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, kept_bytes);
    SockRef::from(stream).attach_filter(&[verdict]).expect("option");
}

/// Reads to the end. Returns the bytes, and an error if the stream ended with a reset instead of a
/// FIN.
pub fn read_out(s: &mut TcpStream) -> (Vec<u8>, Result<(), ErrorKind>) {
    let (mut all, mut buf) = (Vec::new(), vec![0; 64 << 10]);
    loop {
        match s.read(&mut buf) {
            Ok(0) => return (all, Ok(())),
            Ok(n) => all.extend_from_slice(&buf[..n]),
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => return (all, Err(e.kind())),
        }
    }
}

/// Test data that repeats only after a prime length, so that lost, duplicated or moved blocks of
/// any common size are noticed.
pub struct Pattern(pub Vec<u8>);

impl Pattern {
    pub fn new(seed: u64) -> Self {
        let mut bytes = vec![0; 1_000_003];
        fastrand::Rng::with_seed(seed).fill(&mut bytes);
        bytes.extend_from_within(..1 << 18);
        Pattern(bytes)
    }

    pub fn at(&self, offset: u64, len: usize) -> &[u8] {
        let start = (offset % 1_000_003) as usize;
        &self.0[start..start + len.min(1 << 18)]
    }

    pub fn write(&self, s: &mut TcpStream, from: u64, to: u64) -> std::io::Result<()> {
        let mut at = from;
        while at < to {
            let piece = self.at(at, (to - at).min(200_000) as usize);
            s.write_all(piece)?;
            at += piece.len() as u64;
        }
        Ok(())
    }

    /// Reads and compares until `to` or the end of the stream. Returns the position reached.
    pub fn check(&self, s: &mut TcpStream, from: u64, to: u64) -> u64 {
        let (mut at, mut buf) = (from, vec![0; 1 << 18]);
        while at < to {
            let want = (to - at).min(buf.len() as u64) as usize;
            let n = s.read(&mut buf[..want]).expect("the stream goes on");
            if n == 0 {
                break;
            }
            assert!(buf[..n] == *self.at(at, n), "bytes differ after offset {at}");
            at += n as u64;
        }
        at
    }
}

pub fn big() -> u64 {
    if cfg!(debug_assertions) { 256 << 20 } else { 1 << 30 }
}

pub fn check_echo(pattern: &Pattern, mut c: TcpStream, from: u64, len: u64) {
    let mut w = c.try_clone().expect("clone");
    thread::scope(|scope| {
        scope.spawn(move || {
            pattern.write(&mut w, from, from + len).expect("write");
            w.shutdown(Shutdown::Write).expect("shutdown");
        });
        assert_eq!(pattern.check(&mut c, from, u64::MAX), from + len);
    });
}
