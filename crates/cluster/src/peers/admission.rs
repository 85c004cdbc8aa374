//! Limits what callers can cost before they have proved who they are. A flood must neither take this
//! node's memory, nor the place of a peer: here, or in the kernel's queue of connections.

use super::network::PeerNetwork;
use super::transport::PeerTransport;
use kube_vip_sys::clock::Instant;
use kube_vip_sys::runtime::{now, sleep, spawn};
use log::warn;
use smol::channel::{self, Receiver, Sender};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// Unfinished handshakes, in addition to one for each peer. Each has at most 10 KiB.
const MAX_HANDSHAKES: usize = 64;
/// After this many connections of strangers within [`FLOOD_TIME`], only peers are admitted for as
/// long.
const MAX_STRANGERS: u32 = 256;
const FLOOD_TIME: Duration = Duration::from_secs(1);

/// Where a connection comes from. All strangers count as one, because addresses cost them nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Caller {
    PeerAddress(IpAddr),
    Stranger,
}

struct Handshake {
    caller: Caller,
    /// Dropping this ends the handshake. It is closed when the handshake has ended by itself.
    place: Sender<()>,
}

/// The right to go on with a handshake. Drop it when that has ended.
pub(super) struct Ticket(Receiver<()>);

impl Ticket {
    /// Waits until this handshake has to end, to make room for a newer one.
    pub(super) async fn wait_until_displaced(self) {
        let _ = self.0.recv().await; // Nothing is ever sent: this ends when the sender is dropped.
    }
}

pub(super) struct Admission<T> {
    network: Rc<PeerNetwork>,
    transport: Rc<T>,
    /// The oldest comes first.
    handshakes: Vec<Handshake>,
    /// Connections of strangers since the last time that `count_until` has passed.
    stranger_count: u32,
    count_until: Instant,
}

impl<T: PeerTransport> Admission<T> {
    pub(super) fn new(network: Rc<PeerNetwork>, transport: Rc<T>) -> Self {
        Self { network, transport, handshakes: Vec::new(), stranger_count: 0, count_until: now() }
    }

    /// Registers the handshake of a new connection. If too many are in progress, ends an older one.
    pub(super) fn admit(&mut self, from: IpAddr) -> Ticket {
        let is_peer = self.network.find_peer_by(|member| member.is_at(from)).is_some();
        let caller = if is_peer { Caller::PeerAddress(from) } else { Caller::Stranger };
        if !is_peer {
            self.count_stranger(from);
        }

        // Forget the finished handshakes: dropping a `Ticket` has closed its channel, `place`.
        self.handshakes.retain(|handshake| !handshake.place.is_closed());
        if self.handshakes.len() >= MAX_HANDSHAKES + self.network.peers.borrow().len() {
            self.displace_one();
        }

        let (place, ticket) = channel::bounded(1);
        self.handshakes.push(Handshake { caller, place });
        Ticket(ticket)
    }

    /// Ends the oldest handshake of the caller that has the most.
    fn displace_one(&mut self) {
        let mut counts: BTreeMap<Caller, usize> = BTreeMap::new();
        for handshake in &self.handshakes {
            *counts.entry(handshake.caller).or_default() += 1;
        }

        let most = counts.values().max();
        let oldest =
            self.handshakes.iter().position(|handshake| counts.get(&handshake.caller) == most);
        if let Some(oldest) = oldest {
            // Dropping the entry closes its channel, which tells the handshake's task to give up.
            self.handshakes.remove(oldest);
        }
    }

    fn count_stranger(&mut self, from: IpAddr) {
        if now() >= self.count_until {
            self.stranger_count = 0;
            self.count_until = now() + FLOOD_TIME;
        }

        self.stranger_count += 1;
        if self.stranger_count == MAX_STRANGERS {
            self.shut_out_strangers(from);
        }
    }

    /// Admits only peers for [`FLOOD_TIME`]. Otherwise, strangers would fill the kernel's queue,
    /// which then drops the peers' attempts.
    fn shut_out_strangers(&mut self, last_stranger: IpAddr) {
        if self.network.own_error_log.should_log(now(), "flood") {
            warn!(
                "too many connections from hosts outside the cluster, most recently from {last_stranger}; dropping most of them"
            );
        }

        let peers = self.network.peers.borrow();
        let addresses: Vec<IpAddr> = peers.iter().map(|peer| peer.member.address.ip()).collect();
        self.transport.admit_only(&addresses);
        self.count_until = now() + FLOOD_TIME;

        let transport = self.transport.clone();
        spawn(async move {
            sleep(FLOOD_TIME).await;
            transport.admit_all();
        });
    }
}
