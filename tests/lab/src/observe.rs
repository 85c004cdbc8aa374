//! Observers that see what a LAN sees: which host answers ARP for the VIP, for how long pings get
//! no answer, and which frames announce a move. Each observer runs as a thread in a host's
//! namespace until it is dropped.

use super::net::mac_text;
use super::packet::{
    ARP_REPLY, ARP_REQUEST, Arp, BROADCAST, NEIGHBOUR_ADVERTISEMENT, PacketSocket, icmp6_type,
    internet_checksum, solicitation, wait_readable,
};
use super::{Host, ms, wait_for, with_margin};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use std::collections::BTreeSet;
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A thread in a host's namespace that shares a `T` with the test.
struct Watcher<T> {
    shared: Arc<Mutex<T>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl<T: Default + Send + 'static> Watcher<T> {
    /// Starts `body(shared, stop, ready)` and returns when it calls `ready`.
    fn start(
        host: &Host,
        body: impl FnOnce(&Mutex<T>, &AtomicBool, &dyn Fn()) + Send + 'static,
    ) -> Watcher<T> {
        let shared = Arc::new(Mutex::new(T::default()));
        let stop = Arc::new(AtomicBool::new(false));
        let (ready, is_ready) = std::sync::mpsc::channel();

        let thread = std::thread::spawn({
            let host = host.clone();
            let shared = shared.clone();
            let stop = stop.clone();
            move || {
                host.join_namespace();
                body(&shared, &stop, &|| _ = ready.send(()));
            }
        });

        is_ready.recv().expect("the observer opens its sockets");
        Watcher { shared, stop, thread: Some(thread) }
    }

    fn get(&self) -> MutexGuard<'_, T> {
        self.shared.lock().expect("an observer doesn't panic while it writes")
    }
}

impl<T> Drop for Watcher<T> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let result = self.thread.take().map(JoinHandle::join);
        if matches!(result, Some(Err(_))) && !std::thread::panicking() {
            panic!("an observer failed; see above");
        }
    }
}

/// One ARP reply for the VIP.
#[derive(Clone, Copy, Debug)]
pub struct ArpReply {
    pub at: Instant,
    /// Number of the request that this replies to. Starts at 1 and increases every 10 ms.
    pub round: u32,
    pub mac: [u8; 6],
}

/// Sends an ARP request for the VIP every 10 ms and records all replies. Replies from two MAC
/// addresses to the same request mean split brain. For IPv6, the requests are neighbour
/// solicitations.
pub struct ArpWatch {
    watcher: Watcher<ArpLog>,
}

#[derive(Default)]
struct ArpLog {
    asked: Vec<Instant>,
    answers: Vec<ArpReply>,
}

impl ArpLog {
    fn rounds(&self) -> u32 {
        u32::try_from(self.asked.len()).expect("a test is short")
    }
}

impl ArpWatch {
    /// Watches `vip` from `host`.
    pub fn start(host: &Host, vip: impl Into<IpAddr>) -> ArpWatch {
        ArpWatch::start_every(host, vip, ms(10))
    }

    /// Like [`ArpWatch::start`], with a different interval between requests, for slow hosts.
    pub fn start_every(host: &Host, vip: impl Into<IpAddr>, every: Duration) -> ArpWatch {
        let vip = vip.into();
        ArpWatch {
            watcher: Watcher::start(host, move |log, stop, ready| {
                watch_arp(vip, every, log, stop, ready)
            }),
        }
    }

    /// Returns the number of requests sent so far.
    pub fn rounds(&self) -> u32 {
        self.watcher.get().rounds()
    }

    /// Returns when each request was sent, starting with round 1.
    pub fn asked(&self) -> Vec<Instant> {
        self.watcher.get().asked.clone()
    }

    /// Returns all replies so far.
    pub fn answers(&self) -> Vec<ArpReply> {
        self.watcher.get().answers.clone()
    }

    /// Returns the newest reply.
    pub fn last(&self) -> Option<ArpReply> {
        self.watcher.get().answers.last().copied()
    }

    /// Returns the requests that got replies from more than one MAC address.
    pub fn doubles(&self) -> Vec<(u32, BTreeSet<[u8; 6]>)> {
        let log = self.watcher.get();
        let mut by_round = std::collections::BTreeMap::<u32, BTreeSet<[u8; 6]>>::new();
        for answer in &log.answers {
            by_round.entry(answer.round).or_default().insert(answer.mac);
        }
        by_round.retain(|_, macs| macs.len() > 1);
        by_round.into_iter().collect()
    }

    /// Fails the test if two hosts ever replied to the same request, or if nobody ever replied:
    /// then this observer may be deaf.
    #[track_caller]
    pub fn assert_one_holder(&self) {
        assert!(self.last().is_some(), "nobody answered any of {} questions", self.rounds());
        let doubles = self.doubles();
        if !doubles.is_empty() {
            panic!(
                "split brain: {} of {} questions answered twice, the first {:?}\n{}",
                doubles.len(),
                self.rounds(),
                doubles.first(),
                self.story()
            );
        }
    }

    /// Waits until `host` replies to a request sent after this call.
    #[track_caller]
    pub fn wait_answer_by(&self, host: &Host, limit: Duration) {
        let since = self.rounds();
        wait_for(&format!("{} answers ARP for the VIP", host.name()), limit, || {
            self.last().filter(|reply| reply.round > since && reply.mac == host.mac())
        });
    }

    /// Waits until any host replies to a request sent after this call, and returns its MAC address.
    #[track_caller]
    pub fn wait_answer(&self, limit: Duration) -> [u8; 6] {
        let since = self.rounds();
        wait_for("somebody answers ARP for the VIP", limit, || {
            self.last().filter(|reply| reply.round > since).map(|reply| reply.mac)
        })
    }

    /// Waits until the last `questions` requests got no reply.
    #[track_caller]
    pub fn wait_silence(&self, questions: u32, limit: Duration) {
        let since = self.rounds();
        wait_for("nobody answers ARP for the VIP", limit, || {
            let log = self.watcher.get();
            let last = log.answers.last().map_or(0, |reply| reply.round);
            (log.rounds() >= since + questions && log.rounds() - last > questions).then_some(())
        });
    }

    /// Describes which MAC address held the VIP when, with one line per period.
    pub fn story(&self) -> String {
        let answers = self.answers();
        let Some(first) = answers.first() else { return "nobody ever answered".to_owned() };

        // One lost reply doesn't end a period.
        let mut lines = Vec::new();
        for stretch in answers.chunk_by(|a, b| a.mac == b.mac && b.round <= a.round + 2) {
            let from_ms = (stretch[0].at - first.at).as_millis();
            let to_ms = (stretch[stretch.len() - 1].at - first.at).as_millis();
            lines.push(format!("{from_ms:>7} … {to_ms:>7} ms  {}", mac_text(stretch[0].mac)));
        }
        lines.join("\n")
    }
}

/// Where an Ethernet frame has the IP address of an ARP packet's sender (RFC 826).
const ARP_SENDER_OFFSET: u32 = 28;
/// Where it has the target address of a neighbour advertisement (RFC 4861 section 4.4).
const NDP_TARGET_OFFSET: u32 = 62;
/// Begins the MAC addresses from which requests come. The rest is the number of the request.
const ASKER_PREFIX: [u8; 2] = [0x0a, 0x51];

/// Sends the requests as ARP probes (RFC 5227: sender IP 0), with the request's number as the
/// sender MAC. A late reply can therefore still be matched to its request, and hosts don't add us
/// to their neighbour tables.
fn watch_arp(
    vip: IpAddr,
    every: Duration,
    log: &Mutex<ArpLog>,
    stop: &AtomicBool,
    ready: &dyn Fn(),
) {
    // Otherwise each observer would wake up for the questions and answers of all others.
    let socket = PacketSocket::open();
    match vip {
        IpAddr::V4(vip) => socket.only_receive(ARP_SENDER_OFFSET, vip.octets()),
        IpAddr::V6(vip) => {
            let [.., a, b, c, d] = vip.octets();
            socket.only_receive(NDP_TARGET_OFFSET + 12, [a, b, c, d]);
        }
    }
    ready();

    let mut next = Instant::now();
    let mut buffer = [0u8; 2048];
    while !stop.load(Ordering::Relaxed) {
        let round = {
            let mut log = log.lock().expect("not poisoned");
            log.asked.push(Instant::now());
            log.rounds()
        };
        socket.send(&question(vip, socket.mac, asker_of(round)));

        next = (next + every).max(Instant::now());
        while let Some(length) = socket.receive(&mut buffer, next) {
            if let Some(reply) = parse_reply(vip, &buffer[..length]) {
                log.lock().expect("not poisoned").answers.push(reply);
            }
        }
    }
}

/// Returns the made-up MAC address from which the request with this number comes.
fn asker_of(round: u32) -> [u8; 6] {
    let [a, b, c, d] = round.to_be_bytes();
    [ASKER_PREFIX[0], ASKER_PREFIX[1], a, b, c, d]
}

/// Asks once by ARP for each VIP, and returns how many of them answer.
pub fn count_answering(host: &Host, vips: &[Ipv4Addr]) -> usize {
    let socket = host.enter(PacketSocket::open);
    let mut buffer = [0u8; 2048];
    let mut answered = BTreeSet::new();

    // More answers at once might not fit into the socket's buffer.
    for batch in vips.chunks(50) {
        for &vip in batch {
            socket.send(&question(vip.into(), socket.mac, socket.mac));
        }

        let end = Instant::now() + ms(5);
        while let Some(length) = socket.receive(&mut buffer, end) {
            if let Some(Arp { op: ARP_REPLY, spa, .. }) = Arp::parse(&buffer[..length]) {
                answered.insert(spa);
            }
        }
    }
    vips.iter().filter(|vip| answered.contains(*vip)).count()
}

/// Builds the frame that asks who has `vip`. The answer goes to the MAC address `asker`.
fn question(vip: IpAddr, src: [u8; 6], asker: [u8; 6]) -> Vec<u8> {
    match vip {
        IpAddr::V4(tpa) => {
            Arp { op: ARP_REQUEST, sha: asker, spa: Ipv4Addr::UNSPECIFIED, tha: [0; 6], tpa }
                .frame(BROADCAST, src)
        }
        IpAddr::V6(target) => {
            // The holder remembers the last asker for each source, so each VIP has its own source.
            let [.., a, b] = target.segments();
            solicitation(src, asker, Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0xa51, a, b), target)
        }
    }
}

/// Returns `None` unless the frame answers one of our requests for `vip`.
fn parse_reply(vip: IpAddr, frame: &[u8]) -> Option<ArpReply> {
    let (holder, asker) = match vip {
        IpAddr::V4(vip) => {
            let arp = Arp::parse(frame).filter(|arp| arp.op == ARP_REPLY && arp.spa == vip)?;
            (arp.sha, arp.tha)
        }
        IpAddr::V6(vip) => {
            let target = frame.get(NDP_TARGET_OFFSET as usize..)?;
            if icmp6_type(frame)? != NEIGHBOUR_ADVERTISEMENT || !target.starts_with(&vip.octets()) {
                return None;
            }

            let (destination, rest) = frame.split_first_chunk()?;
            (*rest.first_chunk()?, *destination)
        }
    };

    let round = u32::from_be_bytes(asker.strip_prefix(&ASKER_PREFIX)?.try_into().ok()?);
    Some(ArpReply { at: Instant::now(), round, mac: holder })
}

/// Pings an address every 2 ms and records which pings were answered.
pub struct Prober {
    watcher: Watcher<Vec<Probe>>,
}

/// An echo request.
#[derive(Clone, Copy, Debug)]
pub struct Probe {
    pub sent: Instant,
    pub answered: Option<Instant>,
}

/// A period without replies, between two answered probes.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    /// When the last answered probe before the outage was sent.
    pub from: Instant,
    /// Time from `from` until the first answered probe after the outage was sent.
    pub length: Duration,
}

impl Prober {
    /// Default interval between two probes.
    pub const EVERY: Duration = Duration::from_millis(2);

    /// Probes `target` (IPv4 or IPv6) from `host`.
    pub fn start(host: &Host, target: impl Into<IpAddr>) -> Prober {
        Prober::start_every(host, target, Prober::EVERY)
    }

    /// Like [`Prober::start`], with a different interval between probes, for slow hosts.
    pub fn start_every(host: &Host, target: impl Into<IpAddr>, every: Duration) -> Prober {
        let target = target.into();
        Prober {
            watcher: Watcher::start(host, move |log, stop, ready| {
                probe(target, every, log, stop, ready)
            }),
        }
    }

    /// Opens a TCP connection every 5 ms instead of pinging. A connection counts as answered if the
    /// server's first byte arrives within 50 ms.
    pub fn tcp(host: &Host, to: SocketAddr) -> Prober {
        Prober { watcher: Watcher::start(host, move |log, stop, ready| call(to, log, stop, ready)) }
    }

    /// Like [`Prober::tcp`], for servers that wait for the client to speak first. A connection counts
    /// as answered if it is accepted within 50 ms.
    pub fn connect(host: &Host, to: SocketAddr) -> Prober {
        let body = move |log: &Mutex<Vec<Probe>>, stop: &AtomicBool, ready: &dyn Fn()| {
            ready();
            while !stop.load(Ordering::Relaxed) {
                let sent = Instant::now();
                let accepted = TcpStream::connect_timeout(&to, ms(50)).is_ok();
                let answered = accepted.then(Instant::now);
                log.lock().expect("not poisoned").push(Probe { sent, answered });
                std::thread::sleep(ms(5)); // paces the connections
            }
        };
        Prober { watcher: Watcher::start(host, body) }
    }

    /// Returns all probes sent so far.
    pub fn probes(&self) -> Vec<Probe> {
        self.watcher.get().clone()
    }

    /// Waits until a probe sent after this call is answered.
    #[track_caller]
    pub fn wait_answer(&self, limit: Duration) {
        let since = Instant::now();
        wait_for("a ping of the VIP is answered", limit, || self.first_answer_after(since));
    }

    /// Returns when the first answered probe at or after `since` was sent.
    pub fn first_answer_after(&self, since: Instant) -> Option<Instant> {
        let log = self.watcher.get();
        let tail = &log[log.partition_point(|probe| probe.sent < since)..];
        tail.iter().find(|probe| probe.answered.is_some()).map(|probe| probe.sent)
    }

    /// Returns all periods in which at least one probe was lost, between two answered ones.
    pub fn outages(&self) -> Vec<Outage> {
        let log = self.watcher.get();
        let answered: Vec<usize> = (0..log.len()).filter(|&i| log[i].answered.is_some()).collect();

        let mut outages = Vec::new();
        for (&before, &after) in answered.iter().zip(answered.iter().skip(1)) {
            if after > before + 1 {
                let from = log[before].sent;
                outages.push(Outage { from, length: log[after].sent - from });
            }
        }
        outages
    }

    /// Returns the length of the longest outage, or zero if every probe was answered.
    pub fn longest_outage(&self) -> Duration {
        self.outages().iter().map(|outage| outage.length).max().unwrap_or_default()
    }
}

fn probe(
    target: IpAddr,
    every: Duration,
    log: &Mutex<Vec<Probe>>,
    stop: &AtomicBool,
    ready: &dyn Fn(),
) {
    let (domain, protocol) = match target {
        IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
        IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
    };
    let mut socket =
        Socket::new(domain, Type::RAW, Some(protocol)).expect("root opens raw sockets");
    socket.set_nonblocking(true).expect("a socket can be non-blocking");
    ready();

    let to = SockAddr::from(SocketAddr::new(target, 0));
    // A raw socket also receives the replies to all other probers of its host.
    static PROBERS: AtomicU32 = AtomicU32::new(0);
    let mark = (std::process::id() << 10 ^ PROBERS.fetch_add(1, Ordering::Relaxed)).to_be_bytes();

    let mut next = Instant::now();
    let mut buffer = [0u8; 2048];
    while !stop.load(Ordering::Relaxed) {
        let number = {
            let mut log = log.lock().expect("not poisoned");
            log.push(Probe { sent: Instant::now(), answered: None });
            u32::try_from(log.len() - 1).expect("a test is short")
        };
        // Unreachable, queue full or link down: the probe counts as lost, which is what we measure.
        let _ = socket.send_to(&echo_request(target, mark, number), &to);

        next = (next + every).max(Instant::now());
        loop {
            // Read all replies even if the next probe is due, or a late thread would lose some.
            let length = match socket.read(&mut buffer) {
                Ok(length) => length,
                Err(_) if wait_readable(&socket, next) => continue,
                Err(_) => break,
            };
            let Some(number) = echo_reply(target, mark, &buffer[..length]) else { continue };
            if let Some(probe) = log.lock().expect("not poisoned").get_mut(number as usize) {
                probe.answered.get_or_insert_with(Instant::now);
            }
        }
    }
}

fn call(to: SocketAddr, log: &Mutex<Vec<Probe>>, stop: &AtomicBool, ready: &dyn Fn()) {
    const EVERY: Duration = Duration::from_millis(5);
    const ANSWER_TIMEOUT: Duration = Duration::from_millis(50);
    ready();
    let mut calls: Vec<(usize, Socket)> = Vec::new();
    let mut next = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let sent = Instant::now();
        let number = {
            let mut log = log.lock().expect("not poisoned");
            log.push(Probe { sent, answered: None });
            log.len() - 1
        };

        let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)
            .expect("a socket can be opened");
        socket.set_nonblocking(true).expect("a socket can be non-blocking");
        let _ = socket.connect(&to.into()); // in progress or failed
        calls.push((number, socket));

        next = (next + EVERY).max(sent);
        std::thread::sleep(next.saturating_duration_since(Instant::now())); // paces connections

        // Keep the connections that still wait for their first byte.
        let mut log = log.lock().expect("not poisoned");
        calls.retain_mut(|(number, socket)| match socket.read(&mut [0]) {
            Ok(0) => false,
            Ok(_) => {
                log[*number].answered = Some(Instant::now());
                false
            }
            Err(_) => log[*number].sent.elapsed() < ANSWER_TIMEOUT,
        });
    }
}

/// Builds an ICMP echo request with the probe's number in its payload. The kernel fills in the
/// ICMPv6 checksum.
fn echo_request(target: IpAddr, mark: [u8; 4], number: u32) -> Vec<u8> {
    let kind = if target.is_ipv4() { 8 } else { 128 };
    let [_, _, hi, lo] = number.to_be_bytes();
    let mut message =
        [&[kind, 0, 0, 0, 0x4b, 0x56, hi, lo][..], &mark, &number.to_be_bytes()].concat();
    if target.is_ipv4() {
        let sum = internet_checksum(&message);
        message[2..4].copy_from_slice(&sum.to_be_bytes());
    }
    message
}

/// Returns the number of the probe if this packet is a reply to one of ours. Raw IPv4 sockets
/// include the IP header, IPv6 ones don't.
fn echo_reply(target: IpAddr, mark: [u8; 4], packet: &[u8]) -> Option<u32> {
    let (icmp, kind) = match target {
        IpAddr::V4(_) => (packet.get(usize::from(packet.first()? & 15) * 4..)?, 0),
        IpAddr::V6(_) => (packet, 129),
    };
    if *icmp.first()? != kind || icmp.get(8..12)? != mark {
        return None;
    }
    Some(u32::from_be_bytes(icmp.get(12..16)?.try_into().ok()?))
}

/// Captures every ARP and neighbour advertisement frame that a host receives or sends.
pub struct Capture {
    watcher: Watcher<Vec<Frame>>,
}

/// A captured frame.
#[derive(Clone, Debug)]
pub struct Frame {
    pub at: Instant,
    pub bytes: Vec<u8>,
}

impl Capture {
    /// Captures on eth0 of `host`.
    pub fn start(host: &Host) -> Capture {
        Capture {
            watcher: Watcher::start(host, |log: &Mutex<Vec<Frame>>, stop, ready| {
                let socket = PacketSocket::open();
                ready();
                let mut buffer = [0u8; 2048];
                while !stop.load(Ordering::Relaxed) {
                    let Some(length) =
                        socket.receive(&mut buffer, Instant::now() + Duration::from_millis(20))
                    else {
                        continue;
                    };
                    let bytes = &buffer[..length];
                    if Arp::parse(bytes).is_some()
                        || icmp6_type(bytes) == Some(NEIGHBOUR_ADVERTISEMENT)
                    {
                        log.lock()
                            .expect("not poisoned")
                            .push(Frame { at: Instant::now(), bytes: bytes.to_vec() });
                    }
                }
            }),
        }
    }

    /// Returns all frames captured so far.
    pub fn frames(&self) -> Vec<Frame> {
        self.watcher.get().clone()
    }

    /// Waits until a frame with exactly these bytes has been captured.
    #[track_caller]
    pub fn wait_frame(&self, what: &str, bytes: &[u8], limit: Duration) -> Frame {
        let limit = with_margin(limit);
        let end = Instant::now() + limit;
        loop {
            if let Some(frame) = self.frames().into_iter().find(|frame| frame.bytes == bytes) {
                return frame;
            }
            if Instant::now() > end {
                let near: Vec<String> = self
                    .frames()
                    .iter()
                    .filter(|frame| frame.bytes.len() == bytes.len())
                    .map(|frame| hex(&frame.bytes))
                    .collect();
                panic!(
                    "no {what} within {limit:?}; wanted\n  {}\nseen of that length:\n  {}",
                    hex(bytes),
                    near.join("\n  ")
                );
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Formats bytes as hex, for failure messages.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect::<Vec<_>>().join(" ")
}
