//! A daemon's ends of its simulated connections, which the product's code reads and writes.

use super::env::EffectSender;
use super::hub::Effect;
use super::net::{Content, Packet};
use kube_vip_cluster::peers::{PeerStream, PeerTransport};
use kube_vip_sys::runtime::Notify;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

/// Returns the address of a node.
pub fn address(node: usize) -> IpAddr {
    IpAddr::from([10, 0, 0, node as u8 + 1])
}

fn node_at(address: IpAddr) -> usize {
    match address {
        IpAddr::V4(v4) => usize::from(v4.octets()[3]) - 1,
        IpAddr::V6(_) => unreachable!("nodes have IPv4 addresses"),
    }
}

/// All sockets of one run of a daemon.
pub struct Sockets {
    effect_sender: EffectSender,
    open: RefCell<BTreeMap<u64, Rc<Socket>>>,
    callers: RefCell<VecDeque<Rc<Socket>>>,
    called: Notify,
    datagrams: RefCell<VecDeque<(Rc<[u8]>, IpAddr)>>,
    has_datagrams: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Dialing,
    Open,
    Ended(ErrorKind),
}

struct Socket {
    line: u64,
    peer: usize,
    /// The run of the daemon at the other end.
    peer_run: Cell<u64>,
    state: Cell<State>,
    /// The next data is the first from the side that opened the connection.
    first: Cell<bool>,
    inbox: RefCell<VecDeque<Rc<[u8]>>>,
    wake: Notify,
}

impl Socket {
    fn new(line: u64, peer: usize, peer_run: u64, state: State) -> Rc<Self> {
        let (peer_run, state, first) =
            (Cell::new(peer_run), Cell::new(state), Cell::new(state == State::Dialing));
        Rc::new(Self {
            line,
            peer,
            peer_run,
            state,
            first,
            inbox: RefCell::default(),
            wake: Notify::default(),
        })
    }

    fn becomes(&self, state: State) {
        self.state.set(state);
        self.wake.notify();
    }
}

impl Sockets {
    pub fn new(effect_sender: EffectSender) -> Rc<Self> {
        Rc::new(Self {
            effect_sender,
            open: RefCell::default(),
            callers: RefCell::default(),
            called: Notify::default(),
            datagrams: RefCell::default(),
            has_datagrams: Notify::default(),
        })
    }

    /// Delivers a packet to its connection. Returns false if there is none.
    pub fn arrive(&self, packet: &Packet) -> bool {
        let socket = self.open.borrow().get(&packet.line).cloned();
        match (&packet.content, socket) {
            (Content::Data { bytes, first: true }, None) => {
                let socket = Socket::new(packet.line, packet.from, packet.runs.0, State::Open);
                socket.inbox.borrow_mut().push_back(bytes.clone());
                self.open.borrow_mut().insert(packet.line, socket.clone());
                self.callers.borrow_mut().push_back(socket);
                self.called.notify();
            }
            (_, None) => return false,
            (Content::SynAck, Some(socket)) => {
                socket.peer_run.set(packet.runs.0);
                socket.becomes(State::Open);
            }
            (Content::Data { bytes, .. }, Some(socket)) => {
                socket.inbox.borrow_mut().push_back(bytes.clone());
                socket.wake.notify();
            }
            (Content::Fin, Some(socket)) => socket.becomes(State::Ended(ErrorKind::UnexpectedEof)),
            (_, Some(socket)) => {
                socket.inbox.borrow_mut().clear();
                socket.becomes(State::Ended(ErrorKind::ConnectionReset));
            }
        }
        true
    }

    pub fn datagram(&self, bytes: Rc<[u8]>, from: usize) {
        self.datagrams.borrow_mut().push_back((bytes, address(from)));
        self.has_datagrams.notify();
    }

    /// The process has ended, so the kernel closes its connections. Returns the packets that this
    /// sends.
    pub fn close_all(&self) -> Vec<Packet> {
        let open = std::mem::take(&mut *self.open.borrow_mut());
        open.values()
            .filter(|socket| socket.state.get() == State::Open)
            .map(|s| self.packet(s, Content::Fin))
            .collect()
    }

    fn packet(&self, socket: &Socket, content: Content) -> Packet {
        let runs = (self.effect_sender.run, socket.peer_run.get());
        Packet { from: self.effect_sender.node, to: socket.peer, line: socket.line, runs, content }
    }

    fn send(&self, socket: &Socket, content: Content) {
        self.effect_sender.effect(Effect::Send(self.packet(socket, content)));
    }
}

/// Connects the product's peer code to the simulated network.
pub struct SimulatedPort(pub Rc<Sockets>);

/// One end of a connection.
pub struct ConnectionEnd {
    sockets: Rc<Sockets>,
    socket: Rc<Socket>,
}

impl Drop for ConnectionEnd {
    fn drop(&mut self) {
        if self.sockets.open.borrow_mut().remove(&self.socket.line).is_some()
            && self.socket.state.get() == State::Open
        {
            self.sockets.send(&self.socket, Content::Fin);
        }
    }
}

impl PeerTransport for SimulatedPort {
    type Stream = ConnectionEnd;

    async fn connect(&self, to: SocketAddr) -> io::Result<ConnectionEnd> {
        let sockets = self.0.clone();
        let socket =
            Socket::new(sockets.effect_sender.hub.new_line(), node_at(to.ip()), 0, State::Dialing);
        sockets.open.borrow_mut().insert(socket.line, socket.clone());
        sockets.send(&socket, Content::Syn);
        let end = ConnectionEnd { sockets, socket };
        loop {
            match end.socket.state.get() {
                State::Open => return Ok(end),
                State::Ended(_) => return Err(ErrorKind::ConnectionRefused.into()),
                State::Dialing => end.socket.wake.wait().await,
            }
        }
    }

    async fn accept(&self) -> io::Result<(ConnectionEnd, IpAddr)> {
        loop {
            let caller = self.0.callers.borrow_mut().pop_front();
            if let Some(socket) = caller {
                let from = address(socket.peer);
                return Ok((ConnectionEnd { sockets: self.0.clone(), socket }, from));
            }
            self.0.called.wait().await;
        }
    }

    fn send_datagram(&self, to: SocketAddr, datagram: &[u8]) {
        let sender = &self.0.effect_sender;
        sender.effect(Effect::Send(Packet::datagram(sender.node, node_at(to.ip()), datagram)));
    }

    async fn receive_datagram(&self, into: &mut [u8]) -> io::Result<(usize, IpAddr)> {
        loop {
            let next = self.0.datagrams.borrow_mut().pop_front();
            if let Some((bytes, from)) = next {
                let length = bytes.len().min(into.len());
                into[..length].copy_from_slice(&bytes[..length]);
                return Ok((length, from));
            }
            self.0.has_datagrams.wait().await;
        }
    }
}

impl PeerStream for ConnectionEnd {
    async fn read(&self, into: &mut Vec<u8>) -> io::Result<()> {
        loop {
            let all = std::mem::take(&mut *self.socket.inbox.borrow_mut());
            if !all.is_empty() {
                for bytes in all.iter() {
                    into.extend_from_slice(bytes);
                }
                return Ok(());
            }
            if let State::Ended(kind) = self.socket.state.get() {
                return Err(kind.into());
            }
            self.socket.wake.wait().await;
        }
    }

    async fn write(&self, frames: &[u8]) -> io::Result<()> {
        if let State::Ended(_) = self.socket.state.get() {
            return Err(ErrorKind::BrokenPipe.into());
        }
        let first = self.socket.first.replace(false);
        self.sockets.send(&self.socket, Content::Data { bytes: frames.into(), first });
        Ok(())
    }
}
