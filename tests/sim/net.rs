//! The network. Connections behave like TCP: lost data arrives later, and so does everything sent
//! after it. Datagrams are lost, delayed and duplicated independently of each other.

use super::clock::{MS, SEC, Time, US};
use super::hub::{Hub, SimEvent};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// TCP's minimum retransmission timeout. It doubles with each retransmission.
const RETRANSMIT_TIMEOUT: Time = 200 * MS;
/// A connection is closed after this many unsuccessful retransmissions.
const MAX_RETRANSMITS: u32 = 12;

/// A packet.
#[derive(Clone, Debug)]
pub struct Packet {
    pub from: usize,
    pub to: usize,
    /// Number of the connection, or 0 for datagrams.
    pub line: u64,
    /// The runs of both daemons, as far as the sender knows them.
    pub runs: (u64, u64),
    pub content: Content,
}

impl Packet {
    pub fn datagram(from: usize, to: usize, bytes: &[u8]) -> Self {
        Self { from, to, line: 0, runs: (0, 0), content: Content::Datagram { bytes: bytes.into() } }
    }
}

#[derive(Clone, Debug)]
pub enum Content {
    /// Requests a connection.
    Syn,
    /// Accepts it.
    SynAck,
    /// Whole frames. `first` is true for the first ones from the side that opened the connection,
    /// with which it is accepted.
    Data { bytes: Rc<[u8]>, first: bool },
    /// One end has closed the connection.
    Fin,
    /// The receiver doesn't know this connection.
    Reset,
    /// A heartbeat, its acknowledgement, or an exit notice.
    Datagram { bytes: Rc<[u8]> },
}

/// Problems that the network can have.
#[derive(Clone, Debug)]
pub enum NetworkFault {
    /// Nothing arrives from one node at another.
    Cut { from: usize, to: usize },
    /// Nothing arrives between nodes on different sides.
    Partition { sides: Vec<bool> },
    /// Nothing arrives from or at this node.
    Alone { node: usize },
    /// A share of all packets is lost.
    Loss { part: f64 },
    /// Packets from one node, or from all, take up to this long.
    Delay { from: Option<usize>, upto: Time },
    /// Datagrams arrive late and repeatedly.
    LateDatagrams { part: f64, upto: Time },
}

/// One direction of a connection.
#[derive(Default)]
struct Flow {
    /// Packets that haven't arrived yet.
    waiting: VecDeque<Packet>,
    tries: u32,
    /// When the last packet arrives. Packets can't overtake each other.
    arrives: Time,
}

/// The network between all nodes.
pub struct Net {
    hub: Rc<Hub>,
    network_faults: BTreeMap<u64, NetworkFault>,
    flows: BTreeMap<(u64, usize), Flow>,
    pub sent: u64,
    pub lost: u64,
}

impl Net {
    pub fn new(hub: Rc<Hub>) -> Self {
        Self { hub, network_faults: BTreeMap::new(), flows: BTreeMap::new(), sent: 0, lost: 0 }
    }

    pub fn begin(&mut self, id: u64, network_fault: NetworkFault) {
        self.network_faults.insert(id, network_fault);
    }

    pub fn end(&mut self, id: u64) {
        self.network_faults.remove(&id);
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        !self.network_faults.values().any(|t| match t {
            NetworkFault::Cut { from: f, to: t } => (*f, *t) == (from, to),
            NetworkFault::Partition { sides } => sides[from] != sides[to],
            NetworkFault::Alone { node } => *node == from || *node == to,
            _ => false,
        })
    }

    /// Sends a packet under the current network conditions.
    pub fn send(&mut self, packet: Packet) {
        match packet.content {
            Content::Data { .. } | Content::Fin => {
                self.sent += u64::from(!matches!(packet.content, Content::Fin));
                let (line, from) = (packet.line, packet.from);
                let flow = self.flows.entry((line, from)).or_default();
                flow.waiting.push_back(packet);
                if flow.waiting.len() == 1 {
                    self.send_waiting(line, from);
                }
            }
            Content::Datagram { .. } => {
                self.sent += 1;
                for delay in self.datagram(&packet) {
                    self.hub.after(delay, SimEvent::Arrive(packet.clone()));
                }
            }
            Content::Reset => {
                self.forget(packet.line);
                self.once(packet);
            }
            Content::Syn | Content::SynAck => self.once(packet),
        }
    }

    fn once(&mut self, packet: Packet) {
        if let Some(delay) = self.fate(&packet) {
            self.hub.after(delay, SimEvent::Arrive(packet));
        }
    }

    /// Sends waiting packets until one is lost.
    pub fn send_waiting(&mut self, line: u64, from: usize) {
        while let Some(packet) =
            self.flows.get(&(line, from)).and_then(|flow| flow.waiting.front().cloned())
        {
            let fate = self.fate(&packet);
            let Some(flow) = self.flows.get_mut(&(line, from)) else { return };
            let Some(delay) = fate else {
                let pause = RETRANSMIT_TIMEOUT << flow.tries;
                flow.tries += 1;
                if flow.tries > MAX_RETRANSMITS {
                    self.flows.remove(&(line, from));
                } else {
                    self.hub.after(pause, SimEvent::Again { line, from });
                }
                return;
            };
            flow.waiting.pop_front();
            (flow.tries, flow.arrives) = (0, flow.arrives.max(self.hub.now() + delay));
            self.hub.at(flow.arrives, SimEvent::Arrive(packet.clone()));
            if matches!(packet.content, Content::Fin) {
                self.flows.remove(&(line, from));
            }
        }
    }

    fn forget(&mut self, line: u64) {
        self.flows.retain(|(of, _), _| *of != line);
    }

    /// The node lost power, so it doesn't retransmit anything.
    pub fn dies(&mut self, node: usize) {
        self.flows.retain(|(_, from), _| *from != node);
    }

    /// Returns when the packet arrives, or `None` if it is lost.
    fn fate(&mut self, packet: &Packet) -> Option<Time> {
        let mut rng = self.hub.rng();
        let mut takes = rng.spread(50 * US, 400 * US)
            + if rng.chance(0.01) { rng.within(0, 3 * MS) } else { 0 };
        if self.network_faults.is_empty() {
            return Some(takes);
        }
        let mut lost = !self.reaches(packet.from, packet.to);
        for network_fault in self.network_faults.values() {
            match network_fault {
                NetworkFault::Loss { part } => lost |= rng.chance(*part),
                NetworkFault::Delay { from, upto }
                    if from.is_none_or(|from| from == packet.from) =>
                {
                    takes += rng.within(0, *upto)
                }
                _ => {}
            }
        }
        drop(rng);
        self.lost += u64::from(lost);
        (!lost).then_some(takes)
    }

    /// Returns when each copy of the packet arrives.
    fn datagram(&mut self, packet: &Packet) -> Vec<Time> {
        let Some(takes) = self.fate(packet) else { return Vec::new() };
        let mut fates = vec![takes];
        let mut rng = self.hub.rng();
        for network_fault in self.network_faults.values() {
            if let NetworkFault::LateDatagrams { part, upto } = network_fault
                && rng.chance(*part)
            {
                let late = rng.spread(10 * MS, (*upto).max(SEC));
                if rng.chance(0.5) { fates[0] += late } else { fates.push(takes + late) }
            }
        }
        fates
    }
}
