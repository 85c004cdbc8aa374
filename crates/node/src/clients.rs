//! Tells the peers which TCP clients this node serves, and has the keeper tickle theirs when it takes
//! over. A client that only waits for data would otherwise never learn that its server is gone.

use crate::context::Context;
use crate::core::vip::Stage;
use kube_vip_cluster::peers::{PeerMessage, Route};
use kube_vip_common::connections::{
    CONNECTIONS_PER_MESSAGE, ClientConnection, ConnectionNews, MAX_CONNECTIONS,
};
use kube_vip_holds::{Instant, NodeId};
use kube_vip_keeper::messages::{
    ClientsOrder, ClientsReport, receive_clients_message, send_message,
};
use kube_vip_spread::SpreadPort;
use kube_vip_sys::reactor::AsyncFd;
use kube_vip_sys::runtime::{self, Notify, now};
use log::{debug, trace};
use smol::future::{FutureExt, yield_now};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

/// A node remembers at most this many connections of all its peers together.
const MAX_KNOWN: usize = 4 * MAX_CONNECTIONS;
/// How long the connections of a lost peer wait for a new holder.
const ORPHAN_LIFETIME: Duration = Duration::from_hours(1);
/// Changes within this time are handled together.
const PAUSE: Duration = Duration::from_millis(50);
/// A long list must not delay the bids and grants on a new connection.
const GREETING_TIME: Duration = Duration::from_millis(500);
/// How long a node that stops waits for its keeper's last list.
const LAST_LIST_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct Clients {
    /// The connection to the keeper's worker.
    link: OnceCell<AsyncFd<OwnedFd>>,
    own: RefCell<BTreeSet<ClientConnection>>,
    of_peers: RefCell<PeerClients>,
    /// The peers that have just connected, each with the time at which it gets `own`.
    newcomers: RefCell<BTreeMap<NodeId, Instant>>,
    has_news: Notify,
    /// A VIP has left this node since the keeper was last asked for a list.
    needs_list: Cell<bool>,
    /// The keeper hasn't answered the last [`ClientsOrder::List`] yet.
    awaits_list: Cell<bool>,
}

impl Clients {
    /// Passes the keeper's reports on to the peers, until the keeper has ended.
    pub(crate) async fn follow_reports(&self, node: &Context, socket: OwnedFd) {
        let Ok(socket) = AsyncFd::new(socket) else { return };
        let link = self.link.get_or_init(|| socket);

        while let Ok(report) = link.read_with(|link| receive_clients_message(link)).await {
            match report {
                ClientsReport::News(news) => {
                    news.apply_to(&mut self.own.borrow_mut());
                    for peer in node.peers() {
                        node.send(&peer.id, PeerMessage::Clients(news.clone()), Route::Connection);
                    }
                }
                ClientsReport::Listed => {
                    self.awaits_list.set(false);
                    node.notify_change();
                }
            }
            yield_now().await;
        }
    }

    /// Has the keeper tickle the clients that this node has taken over. `is_gone` says whether a
    /// peer no longer serves its share of a VIP with `spread`.
    pub(crate) async fn keep_tickling(
        &self,
        node: &Context,
        is_gone: impl Fn(IpAddr, &NodeId) -> bool,
    ) {
        loop {
            let changed = node.next_change();
            self.inform_newcomers(node);
            if self.needs_list.take() {
                self.awaits_list.set(self.order(&ClientsOrder::List));
            }

            let stranded = self.of_peers.borrow_mut().find_stranded(now(), |peer, vip| {
                is_held(node, vip) && (!is_spread(node, vip) || is_gone(vip.ip(), peer))
            });
            let are_all_ordered = self.tickle(&stranded).await;

            let earliest_next_round = now() + PAUSE;
            if are_all_ordered && self.newcomers.borrow().is_empty() {
                changed.or(self.has_news.wait()).await;
            }
            runtime::sleep_until(earliest_next_round).await;
        }
    }

    /// Passes connections on to the keeper, and forgets them. Returns false if its socket is full.
    async fn tickle(&self, connections: &[ClientConnection]) -> bool {
        for part in connections.chunks(CONNECTIONS_PER_MESSAGE) {
            if !self.order(&ClientsOrder::Tickle(part.into())) {
                return false;
            }
            debug!("tickling {} clients of an earlier holder", part.len());
            self.of_peers.borrow_mut().forget(part);
            yield_now().await;
        }
        true
    }

    /// Returns true if the order was sent.
    fn order(&self, order: &ClientsOrder) -> bool {
        self.link.get().is_some_and(|link| send_message(link.get_ref(), order).is_ok())
    }

    /// Has the clients reported at once that have connected in the last moment of a hold.
    pub(crate) fn on_vip_removed(&self) {
        self.needs_list.set(self.link.get().is_some());
        self.has_news.notify();
    }

    /// Waits until the clients of all VIPs that have left are reported.
    pub(crate) async fn wait_for_last_list(&self, node: &Context) {
        let listed = node.wait_until(|| !self.needs_list.get() && !self.awaits_list.get());
        let _ = runtime::timeout(LAST_LIST_TIMEOUT, listed).await;
    }

    pub(crate) fn on_news(&self, node: &Context, peer: &NodeId, mut news: ConnectionNews) {
        // After a lost connection, a peer also names the clients that this node still serves. But
        // `own` also has those of a VIP that has left, which may use their ports again at the peer.
        if let ConnectionNews::Opened(connections) = &mut news {
            connections.retain(|connection| {
                let is_served = is_held(node, connection.vip) || is_spread(node, connection.vip);
                !(is_served && self.own.borrow().contains(connection))
            });
        }

        // A node without a keeper never takes over.
        if self.link.get().is_some() {
            self.of_peers.borrow_mut().record(peer, news);
            trace!("the peers have {} connections of clients", self.of_peers.borrow().0.len());
            self.has_news.notify();
        }
    }

    pub(crate) fn on_connected(&self, peer: &NodeId) {
        self.newcomers.borrow_mut().insert(peer.clone(), now() + GREETING_TIME);
        self.has_news.notify();
    }

    /// Sends all clients to the peers that have connected, as far as that is due.
    fn inform_newcomers(&self, node: &Context) {
        let now = now();
        let mut newcomers = self.newcomers.borrow_mut();
        for (peer, _) in newcomers.iter().filter(|(_, due_at)| **due_at <= now) {
            // The peer may have rebooted, and get its VIP back without knowing its clients.
            let mut connections = self.of_peers.borrow().orphans_of(peer);
            connections.retain(|connection| !is_spread(node, connection.vip));

            connections.extend(self.own.borrow().iter());
            for part in connections.chunks(CONNECTIONS_PER_MESSAGE) {
                let news = ConnectionNews::Opened(part.into());
                node.send(peer, PeerMessage::Clients(news), Route::Connection);
            }
        }
        newcomers.retain(|_, due_at| now < *due_at);
    }

    pub(crate) fn on_disconnected(&self, peer: &NodeId) {
        self.of_peers.borrow_mut().orphan(peer, now());
    }
}

fn is_held(node: &Context, vip: SocketAddr) -> bool {
    node.core().vip(vip.ip()).is_some_and(|local| local.stage == Stage::Held)
}

/// Returns true if connections to this port go on when the VIP moves.
fn is_spread(node: &Context, vip: SocketAddr) -> bool {
    let port = SpreadPort { port: vip.port(), is_udp: false };
    node.inventory().vip(vip.ip()).is_some_and(|vip| vip.config.spread.contains(&port))
}

/// The connections that the peers have reported. Pure.
#[derive(Default)]
struct PeerClients(BTreeMap<ClientConnection, Hint>);

struct Hint {
    peer: NodeId,
    /// Set once the peer can't report the end of the connection any more.
    expires_at: Option<Instant>,
}

impl PeerClients {
    fn record(&mut self, peer: &NodeId, news: ConnectionNews) {
        match news {
            ConnectionNews::Opened(connections) => {
                if self.0.len() + connections.len() > MAX_KNOWN {
                    self.0.retain(|_, hint| hint.expires_at.is_none());
                }
                for connection in connections.into_iter().take(MAX_KNOWN - self.0.len()) {
                    self.0.insert(connection, Hint { peer: peer.clone(), expires_at: None });
                }
            }
            ConnectionNews::Closed(mut connections) => {
                // Some clients, such as NFS, use the same port again with the next holder.
                connections
                    .retain(|closed| self.0.get(closed).is_some_and(|hint| hint.peer == *peer));
                self.forget(&connections);
            }
        }
    }

    fn forget(&mut self, connections: &[ClientConnection]) {
        for connection in connections {
            self.0.remove(connection);
        }
    }

    /// Lets the connections of a peer expire, unless it reports them again.
    fn orphan(&mut self, peer: &NodeId, now: Instant) {
        for hint in self.0.values_mut().filter(|hint| hint.peer == *peer) {
            hint.expires_at.get_or_insert(now + ORPHAN_LIFETIME);
        }
    }

    fn orphans_of(&self, peer: &NodeId) -> Vec<ClientConnection> {
        let orphans =
            self.0.iter().filter(|(_, hint)| hint.peer == *peer && hint.expires_at.is_some());
        orphans.map(|(connection, _)| *connection).take(MAX_CONNECTIONS).collect()
    }

    /// Forgets expired connections, and returns those whose port this node has taken over from their
    /// peer.
    fn find_stranded(
        &mut self,
        now: Instant,
        is_taken_over: impl Fn(&NodeId, SocketAddr) -> bool,
    ) -> Vec<ClientConnection> {
        self.0.retain(|_, hint| hint.expires_at.is_none_or(|end| now < end));

        // Thousands of connections share a few ports.
        let mut answers = BTreeMap::new();
        let mut stranded = Vec::new();
        for (connection, Hint { peer, .. }) in &self.0 {
            let answer = answers.entry((connection.vip, peer));
            if *answer.or_insert_with(|| is_taken_over(peer, connection.vip)) {
                stranded.push(*connection);
            }
        }
        stranded
    }
}

#[cfg(test)]
mod tests {
    use super::ConnectionNews::{Closed, Opened};
    use super::*;

    fn connections(ports: std::ops::Range<u16>) -> Vec<ClientConnection> {
        let vip = ([10, 0, 0, 9], 80).into();
        ports.map(|port| ClientConnection { vip, client: ([10, 0, 0, 5], port).into() }).collect()
    }

    #[test]
    fn a_hint_lasts_until_its_peer_ends_it_or_has_long_been_lost() {
        let [one, other] = [1, 2].map(NodeId::from);
        let start = Instant::default();
        let mut known = PeerClients::default();
        known.record(&one, Opened(connections(0..4)));
        known.record(&one, Closed(connections(0..1)));
        known.record(&other, Closed(connections(1..2)));
        known.orphan(&one, start);
        known.record(&one, Opened(connections(3..4)));

        assert_eq!(known.find_stranded(start, |_, _| false), []);
        assert_eq!(known.find_stranded(start, |_, _| true), connections(1..4));
        assert_eq!(known.find_stranded(start + ORPHAN_LIFETIME, |_, _| true), connections(3..4));
    }

    #[test]
    fn hints_are_limited_and_orphans_make_room() {
        let peer = NodeId::from(1);
        let mut known = PeerClients::default();
        known.record(&peer, Opened(connections(1..20_000)));
        assert_eq!(known.0.len(), MAX_KNOWN);

        known.orphan(&peer, Instant::default());
        known.record(&peer, Opened(connections(0..1)));
        assert_eq!(Vec::from_iter(known.0.into_keys()), connections(0..1));
    }
}
