//! UDP sessions: each forwards the datagrams between one client and a backend.
//!
//! Nothing in UDP marks the end of a session. It ends after `idleTimeout` without datagrams, or
//! together with its VIP or balancer. In a load balancer for DNS, a session ends as soon as all its
//! queries are answered. If a backend goes down, its sessions end too, because their clients would
//! continue to use it.

use super::engine::{ForwardingEngine, event_token};
use super::listener::{ListenSocket, ListenerState};
use super::pool::{NO_BACKEND_SLOT, PickRequest, PoolBackend, TriedBackends, hash_client};
use super::slab::{Slab, SlabKey};
use kube_vip_sys::clock::Instant;
use kube_vip_sys::udp::Endpoints;
use kube_vip_sys::{tcp, udp};
use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// Maximum number of bytes that a session stores of its client's first datagrams. If the backend
/// can't be reached, another one gets them.
const MAX_REPLAY_BYTES: usize = 4 << 10;
/// After this time without an error, a backend counts as reachable even if it hasn't answered.
/// The kernel looks for its hardware address three times, for 1 s each, before it reports an error.
const UNREACHABLE_DELAY: Duration = Duration::from_secs(4);

/// Marks the epoll tokens of sessions. See [`event_token`].
pub(crate) const SESSION_TOKEN_KIND: u32 = 2;

/// Returns the maximum number of session sockets for a process with `max_fds` file descriptors.
///
/// 14,000 is half of the ports that Linux assigns automatically. The rest is for other programs.
pub(crate) fn max_sessions(max_fds: usize) -> usize {
    (max_fds / 8).min(14_000)
}

/// Identifies a session by the addresses of its datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FlowKey {
    pub endpoints: Endpoints,
    /// Index of the listening socket.
    pub socket: usize,
}

/// What a session knows about its backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BackendContact {
    /// It isn't known yet whether the backend can be reached.
    Unconfirmed,
    /// There was no error for [`UNREACHABLE_DELAY`]. Some services never answer.
    Silent,
    Answered,
}

#[derive(Debug)]
pub(crate) struct UdpSession {
    pub fd: Option<OwnedFd>,
    pub flow: FlowKey,
    /// The client's datagrams so far, until the backend is known to be reachable. The length of
    /// each comes first.
    unanswered: Vec<u8>,
    /// `None` unless the load balancer is for DNS.
    dns_queries: Option<PendingDnsQueries>,
    tried: TriedBackends,
    /// Time of the last datagram.
    last_active: Instant,
    /// When the session was connected to its backend.
    connected_at: Instant,
    /// Index of the listener.
    pub listener: usize,
    /// The address that the client sends to. If that is a VIP, the session ends when this node
    /// loses it.
    pub local_address: IpAddr,
    pub backend_slot: u16,
    contact: BackendContact,
    /// The session is in the queue for its next turn.
    is_queued: bool,
    /// Number of datagrams that the client has sent, up to 255.
    client_datagrams: u8,
}

impl UdpSession {
    /// Returns true if the client expects nothing more.
    pub(crate) fn is_finished(&self) -> bool {
        self.dns_queries.is_some_and(PendingDnsQueries::is_all_answered)
    }

    /// Returns true if the backend has answered, and the client has sent more than one datagram.
    fn is_dialogue(&self) -> bool {
        self.client_datagrams > 1 && self.contact == BackendContact::Answered
    }

    /// Records a datagram from the backend.
    pub(crate) fn record_answer(&mut self, datagram: &[u8], now: Instant) {
        self.last_active = now;
        if let Some(queries) = &mut self.dns_queries {
            queries.record_message(datagram, true);
        }
    }

    /// Records a datagram from the client.
    pub(crate) fn record_client_datagram(&mut self, datagram: &[u8], now: Instant) {
        self.last_active = now;
        self.client_datagrams = self.client_datagrams.saturating_add(1);
        if let Some(queries) = &mut self.dns_queries {
            queries.record_message(datagram, false);
        }
        if self.contact == BackendContact::Unconfirmed
            && self.unanswered.len() + datagram.len() <= MAX_REPLAY_BYTES
        {
            self.unanswered.reserve_exact(2 + datagram.len());
            self.unanswered.extend_from_slice(&(datagram.len() as u16).to_ne_bytes());
            self.unanswered.extend_from_slice(datagram);
        }
    }
}

/// All sessions.
#[derive(Default)]
pub(crate) struct UdpSessionTable {
    pub slab: Slab<UdpSession>,
    by_flow: HashMap<FlowKey, SlabKey>,
    /// Sessions that wait for their turn.
    pub queue: VecDeque<SlabKey>,
    /// Room for one datagram. None until the first one arrives.
    pub buffer: Option<Vec<u8>>,
}

impl UdpSessionTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.slab.is_empty()
    }

    /// Queues a session that may have answers, unless it is queued already.
    pub(crate) fn enqueue(&mut self, key: SlabKey) {
        if let Some(session) = self.slab.get_mut(key).filter(|session| !session.is_queued) {
            session.is_queued = true;
            self.queue.push_back(key);
        }
    }

    /// Returns the session whose turn it is. It may have ended since it was queued.
    pub(crate) fn dequeue(&mut self) -> Option<SlabKey> {
        let key = self.queue.pop_front()?;
        if let Some(session) = self.slab.get_mut(key) {
            session.is_queued = false;
        }
        Some(key)
    }
}

impl ForwardingEngine {
    /// Returns the session for `flow`, after starting it if necessary. Returns None if the client
    /// can't be served.
    pub(super) fn find_or_start_session(&mut self, flow: FlowKey) -> Option<SlabKey> {
        if let Some(&key) = self.sessions.by_flow.get(&flow) {
            let session = self.sessions.slab.get_mut(key)?;
            let listener = &self.listeners[session.listener];
            let backend = listener.pool.get(session.backend_slot);
            // Another session may have found out that the backend can't be reached any more.
            let is_trying = session.contact == BackendContact::Unconfirmed;
            let works =
                |b: &PoolBackend| b.is_usable() && (is_trying || !b.is_backing_off(self.now));
            if backend.is_some_and(works) && listener.state == ListenerState::Open {
                return Some(key);
            }
            self.end_session(key);
        }
        self.start_session(flow)
    }

    fn start_session(&mut self, flow: FlowKey) -> Option<SlabKey> {
        let &ListenSocket { listener: i, vip, .. } = self.sockets[flow.socket].as_ref()?;
        if self.sessions.slab.len() >= max_sessions(self.max_fds).min(self.limits.max_connections) {
            self.evict_sessions();
        }
        let listener = &mut self.listeners[i];
        listener.counters.accepted += 1;
        listener.counters.open += 1;
        let dns_queries = listener.config.is_for_dns().then(PendingDnsQueries::default);
        let session = UdpSession {
            fd: None,
            flow,
            unanswered: Vec::new(),
            dns_queries,
            tried: TriedBackends::default(),
            last_active: self.now,
            connected_at: self.now,
            listener: i,
            local_address: vip.unwrap_or(flow.endpoints.local_address),
            backend_slot: NO_BACKEND_SLOT,
            contact: BackendContact::Unconfirmed,
            is_queued: false,
            client_datagrams: 0,
        };
        let key = self.sessions.slab.insert(session);
        self.sessions.by_flow.insert(flow, key);
        self.connect_session_backend(key);
        self.sessions.by_flow.get(&flow).copied()
    }

    /// Makes room in the full table, so that junk can't keep new clients out.
    ///
    /// Ends a 32nd of the sessions: first those of addresses that have more than an eighth of all,
    /// then those without a dialogue, then the others. Among equals, the longest idle go first.
    fn evict_sessions(&mut self) {
        let total = self.sessions.slab.len();
        if self.log_once.should_log(self.now, "all sessions") {
            log::warn!(
                "reached the limit of {total} UDP sessions; ending the least used ones (logged once a minute)"
            );
        }
        let mut counts = vec![0; 1 << 14];
        let bucket =
            |session: &UdpSession| (hash_client(session.flow.endpoints.peer.ip()) >> 50) as usize;
        self.sessions.slab.iter_mut().for_each(|(_, session)| counts[bucket(session)] += 1);
        let rank = |session: &UdpSession| {
            (counts[bucket(session)] <= total / 8, session.is_dialogue(), session.last_active)
        };
        let mut ranks: Vec<_> = self.sessions.slab.iter_mut().map(|(_, s)| rank(s)).collect();
        ranks.sort_unstable();
        let last = ranks.get(total / 32).copied().unwrap_or_default();
        self.end_sessions_where(|session| rank(session) <= last);
    }

    /// Ends the sessions of listener `i` with the backend in `slot`. If that is down, another one
    /// gets the sessions that it hasn't answered.
    pub(super) fn take_sessions_from(&mut self, i: usize, slot: u16, is_down: bool) {
        let is_there = |s: &UdpSession| (s.listener, s.backend_slot) == (i, slot);
        for key in self.find_sessions(is_there) {
            let Some(session) = self.sessions.slab.get_mut(key).filter(|s| is_there(s)) else {
                continue;
            };
            if is_down && session.contact == BackendContact::Unconfirmed {
                (session.fd, session.backend_slot) = (None, NO_BACKEND_SLOT);
                self.listeners[i].pool.on_connection_closed(slot);
                self.connect_session_backend(key);
            } else {
                self.end_session(key);
            }
        }
    }

    /// Connects a session to the next backend that it hasn't tried. Ends it if there is none.
    fn connect_session_backend(&mut self, key: SlabKey) {
        while let Some(session) = self.sessions.slab.get_mut(key) {
            let i = session.listener;
            let listener = &mut self.listeners[i];
            if listener.pool.choose_tier(self.now) {
                self.close_lost_clients(i);
                continue;
            }
            let mut request = PickRequest {
                now: self.now,
                client: session.flow.endpoints.peer.ip(),
                tried: &mut session.tried,
            };
            let Some(slot) = listener.pool.pick_backend(&mut request) else {
                listener.counters.no_backend += 1;
                return self.end_session(key);
            };
            let Some(address) = listener.pool.get(slot).map(|backend| backend.address) else {
                continue;
            };
            match self.open_session_socket(key, address) {
                Ok(fd) => return self.on_session_connected(key, slot, fd),
                Err(e) => self.on_session_connect_failed(key, slot, &e),
            }
        }
    }

    fn open_session_socket(&mut self, key: SlabKey, backend: SocketAddr) -> io::Result<OwnedFd> {
        let fd = udp::connect(backend)?;
        self.reactor.add_source(&fd, event_token(key, SESSION_TOKEN_KIND))?;
        Ok(fd)
    }

    /// Assigns a backend to a session, and sends it the datagrams that the last one didn't answer.
    fn on_session_connected(&mut self, key: SlabKey, slot: u16, fd: OwnedFd) {
        let Some(session) = self.sessions.slab.get_mut(key) else { return };
        let mut unanswered = &session.unanswered[..];
        while let Some((len, rest)) = unanswered.split_first_chunk() {
            let (datagram, rest) = rest.split_at(u16::from_ne_bytes(*len).into());
            let _ = tcp::send(fd.as_fd(), datagram, false);
            unanswered = rest;
        }
        (session.fd, session.backend_slot, session.connected_at) = (Some(fd), slot, self.now);
        session.contact = BackendContact::Unconfirmed;
    }

    fn on_session_connect_failed(&mut self, key: SlabKey, slot: u16, e: &io::Error) {
        let Some(session) = self.sessions.slab.get_mut(key) else { return };
        let listener = &mut self.listeners[session.listener];
        // connect(2) returns EAGAIN if there is no free local port.
        let no_port = e.kind() == ErrorKind::WouldBlock;
        if !no_port && !tcp::is_local_shortage(e) {
            return listener.on_backend_failed(slot, self.now, e);
        }
        let address = listener.pool.get(slot).map(|backend| backend.address);
        listener.pool.on_connection_closed(slot);
        self.end_session(key);
        match address.filter(|_| no_port) {
            Some(address) => self.log_ports_exhausted(address, e),
            None => self.pause_accepting(&format!("can't connect to backends: {e}")),
        }
    }

    /// Connects a session to another backend after the network has reported an error for this one.
    pub(super) fn switch_session_backend(&mut self, key: SlabKey, e: &io::Error) {
        let Some(session) = self.sessions.slab.get_mut(key) else { return };
        session.fd = None;
        let slot = std::mem::replace(&mut session.backend_slot, NO_BACKEND_SLOT);
        self.listeners[session.listener].on_backend_failed(slot, self.now, e);
        self.connect_session_backend(key);
    }

    /// Records that the backend can be reached.
    pub(super) fn confirm_session_backend(&mut self, key: SlabKey, contact: BackendContact) {
        let Some(session) = self.sessions.slab.get_mut(key) else { return };
        if session.contact == BackendContact::Unconfirmed {
            session.unanswered = Vec::new();
            self.listeners[session.listener].on_backend_connected(session.backend_slot);
        }
        session.contact = contact;
    }

    pub(super) fn end_session(&mut self, key: SlabKey) {
        let Some(session) = self.sessions.slab.remove(key) else { return };
        self.sessions.by_flow.remove(&session.flow);
        self.on_client_ended(session.listener, session.backend_slot);
    }

    pub(super) fn end_sessions_where(&mut self, condition: impl Fn(&UdpSession) -> bool) {
        self.find_sessions(condition).into_iter().for_each(|key| self.end_session(key));
    }

    fn find_sessions(&mut self, condition: impl Fn(&UdpSession) -> bool) -> Vec<SlabKey> {
        let sessions = self.sessions.slab.iter_mut();
        sessions.filter(|(_, session)| condition(session)).map(|(key, _)| key).collect()
    }

    /// Runs once a second: confirms backends and ends idle sessions.
    pub(super) fn sweep_sessions(&mut self) {
        let now = self.now;
        let is_reachable = |session: &UdpSession| {
            session.contact == BackendContact::Unconfirmed
                && now >= session.connected_at + UNREACHABLE_DELAY
        };
        for key in self.find_sessions(is_reachable) {
            self.confirm_session_backend(key, BackendContact::Silent);
        }
        let idle: Vec<_> = self.listeners.iter().map(|it| it.config.timeouts.idle).collect();
        self.end_sessions_where(|session| now >= session.last_active + idle[session.listener]);
    }
}

/// Detects when all DNS queries of a session are answered.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PendingDnsQueries {
    /// Number of unanswered queries, or [`PendingDnsQueries::NOT_DNS`].
    count: u8,
    /// XOR of their IDs (RFC 1035 §4.1.1). An answer has the ID of its query, which removes it.
    id_xor: u16,
}

impl PendingDnsQueries {
    /// The session has other messages too, or too many queries.
    const NOT_DNS: u8 = u8::MAX;

    fn record_message(&mut self, datagram: &[u8], is_answer: bool) {
        self.count = match *datagram {
            [a, b, flags, _, _, _, _, _, _, _, _, _, ..]
                if (flags & 0x80 != 0) == is_answer && self.count != Self::NOT_DNS =>
            {
                self.id_xor ^= u16::from_be_bytes([a, b]);
                if is_answer { self.count.wrapping_sub(1) } else { self.count + 1 }
            }
            _ => Self::NOT_DNS,
        }
    }

    const fn is_all_answered(self) -> bool {
        self.count == 0 && self.id_xor == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_finished_when_all_its_dns_queries_are_answered() {
        const QUERY: u8 = 1;
        const ANSWER: u8 = 0x81;
        let dns = |id: u16, flags: u8| {
            [&id.to_be_bytes()[..], &[flags, 0, 0, 1, 0, 0, 0, 0, 0, 0]].concat()
        };
        let is_finished_after = |messages: &[(u16, u8, bool)]| {
            let mut queries = PendingDnsQueries::default();
            for &(id, flags, from_backend) in messages {
                queries.record_message(&dns(id, flags), from_backend);
            }
            queries.is_all_answered()
        };
        let (query, answer) = (|id| (id, QUERY, false), |id| (id, ANSWER, true));
        assert!(is_finished_after(&[query(7), answer(7)]));
        assert!(is_finished_after(&[query(7), query(8), answer(8), answer(7)]), "in any order");
        assert!(!is_finished_after(&[query(7), query(8), answer(8)]));
        assert!(!is_finished_after(&[query(7), answer(9)]), "the answer to another query");
        assert!(!is_finished_after(&[query(7), (7, QUERY, true)]), "the backend sends a query");
        assert!(!is_finished_after(&[(7, ANSWER, false), answer(7)]), "the client sends an answer");
        assert!(!is_finished_after(&[query(7), answer(7), answer(7), query(7)]), "answered twice");
        let mut queries = PendingDnsQueries::default();
        queries.record_message(b"ping", false);
        assert!(!queries.is_all_answered(), "not a DNS message");
    }
}
