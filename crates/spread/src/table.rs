//! The slots in the Raft log. All members apply the same changes.

use super::{ALL_SLOTS, MAX_SPREAD_VIPS, SLOT_COUNT, Slots};
use kube_vip_holds::NodeId;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// Maximum number of nodes that serve one VIP.
pub const MAX_SERVERS: usize = 20;

/// A node that serves a VIP, or wants to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    pub node: NodeId,
    /// Its node address in the network of the shared one.
    pub address: IpAddr,
    /// Its share of the clients, compared with the others. 0 if it takes no new ones.
    pub weight: u8,
    /// The holder can pass packets on to it.
    pub is_reachable: bool,
    pub owned: Slots,
    /// Slots that it gets as soon as all nodes know that.
    pub next: Slots,
    /// Slots of others in which it may still have connections.
    pub former: Slots,
}

impl Server {
    /// Returns true if it should get new clients.
    pub fn is_open(&self) -> bool {
        self.weight > 0 && self.is_reachable
    }

    /// Returns the slots of others whose packets it gets, too.
    pub fn copied(&self) -> Slots {
        self.next | self.former
    }

    fn give_up(&mut self, slots: Slots) {
        self.former |= self.owned & slots;
        self.owned &= !slots;
    }

    fn take(&mut self, slots: Slots) {
        self.owned |= slots;
        self.former &= !slots;
    }
}

/// The nodes that serve one VIP together. The holder serves slots without an owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotTable {
    pub address: IpAddr,
    /// The [`SpreadState::version`] of the last change that all nodes have to know.
    pub version: u64,
    /// All nodes know it, so only the owners get new clients.
    pub is_known: bool,
    pub servers: Vec<Server>,
}

/// The slots of all VIPs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpreadState {
    pub version: u64,
    pub tables: Vec<SlotTable>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpreadChange {
    /// Concerns a VIP and one of its servers.
    Server(IpAddr, NodeId, SlotChange),
    /// The kernels of all running nodes have this version, or a newer one. From the leader.
    Known(u64),
    /// No node wants to serve this VIP any more. From the leader.
    Remove(IpAddr),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SlotChange {
    /// The server's node address and weight. From itself, or from the leader if it is silent.
    Offer(IpAddr, u8),
    /// Whether this holder can reach the server. From the holder.
    Reach(NodeId, bool),
    /// The server had no connections in these slots, when the table had this version and was known.
    /// From itself, or from the holder if it is gone.
    Finish(u64, Slots),
}

impl SpreadState {
    pub fn table(&self, address: IpAddr) -> Option<&SlotTable> {
        self.tables.iter().find(|table| table.address == address)
    }

    pub fn is_within_limits(&self) -> bool {
        let is_valid = |server: &Server| server.owned | server.copied() <= ALL_SLOTS;
        self.tables.len() <= MAX_SPREAD_VIPS
            && self.version < u64::MAX / 2
            && (self.tables.iter())
                .all(|t| t.servers.len() <= MAX_SERVERS && t.servers.iter().all(is_valid))
    }

    /// Applies a change. Returns false if it makes no difference.
    pub fn apply(&mut self, change: &SpreadChange) -> bool {
        if let SpreadChange::Server(address, _, SlotChange::Offer(_, 1..)) = *change
            && self.table(address).is_none()
            && self.tables.len() < MAX_SPREAD_VIPS
        {
            self.tables.push(SlotTable { address, version: 0, is_known: false, servers: vec![] });
        }
        let mut has_changed = false;
        for table in &mut self.tables {
            let before = match change {
                SpreadChange::Server(address, node, change) if *address == table.address => {
                    let before = table.clone();
                    table.change_server(node, change);
                    before
                }
                SpreadChange::Known(version) if table.version <= *version => {
                    let before = table.clone();
                    table.is_known = true;
                    table.change_owners();
                    before
                }
                SpreadChange::Remove(address) if *address == table.address => {
                    table.servers.clear();
                    table.clone()
                }
                _ => continue,
            };
            if *table == before && !table.servers.is_empty() {
                continue;
            }
            table.choose_next_owners();
            table.servers.retain(|server| server.weight > 0 || server.owned | server.former != 0);
            let has_moved = |server: &Server| {
                let old = before.server(&server.node).map(|old| (old.address, old.owned, old.next));
                old != Some((server.address, server.owned, server.next))
            };
            if table.servers.iter().any(has_moved) {
                self.version += 1;
                (table.version, table.is_known) = (self.version, false);
            }
            has_changed |= *table != before || table.servers.is_empty();
        }
        self.tables.retain(|table| !table.servers.is_empty());
        has_changed
    }
}

impl SlotTable {
    pub fn server(&self, node: &NodeId) -> Option<&Server> {
        self.servers.iter().find(|server| server.node == *node)
    }

    fn server_mut(&mut self, node: &NodeId) -> Option<&mut Server> {
        self.servers.iter_mut().find(|server| server.node == *node)
    }

    /// Returns the slots whose packets go to several nodes.
    pub fn shared_slots(&self) -> Slots {
        self.servers.iter().fold(0, |slots, server| slots | server.copied())
    }

    /// Returns true if the node takes no new clients, and may still have some, while others serve.
    pub fn is_draining(&self, node: &NodeId) -> bool {
        self.server(node).is_some_and(|server| server.weight == 0)
            && self.servers.iter().any(Server::is_open)
    }

    fn change_server(&mut self, node: &NodeId, change: &SlotChange) {
        if let SlotChange::Offer(address, weight) = *change
            && self.server(node).is_none()
            && self.servers.len() < MAX_SERVERS
        {
            let (node, is_reachable, owned, next, former) = (node.clone(), false, 0, 0, 0);
            self.servers.push(Server { node, address, weight, is_reachable, owned, next, former });
        }
        let version = self.version;
        let Some(server) = self.server_mut(node) else { return };
        match change {
            SlotChange::Offer(address, weight) => {
                (server.address, server.weight) = (*address, *weight)
            }
            SlotChange::Finish(of, slots) => {
                if *of == version {
                    server.former &= !slots;
                }
            }
            SlotChange::Reach(holder, is_reachable) => {
                server.is_reachable = *is_reachable;
                // The holder has served them since it noticed the loss, whoever owns them by now.
                let served = if *is_reachable { 0 } else { server.owned | server.former };
                server.give_up(served);
                let owned = self.servers.iter().fold(0, |slots, server| slots | server.owned);
                if let Some(holder) = self.server_mut(holder) {
                    holder.take(ALL_SLOTS & !owned);
                    holder.former |= served & !holder.owned;
                }
            }
        }
    }

    /// Takes the second step for all slots that have a next owner.
    fn change_owners(&mut self) {
        let moving = self.servers.iter().fold(0, |slots, server| slots | server.next);
        for server in &mut self.servers {
            let next = std::mem::take(&mut server.next);
            server.give_up(moving);
            server.take(next);
        }
    }

    /// Takes the first step for as few slots as possible, so that shares will follow the weights.
    fn choose_next_owners(&mut self) {
        self.servers.iter_mut().for_each(|server| server.next = 0);
        let mut shares = vec![0; self.servers.len()];
        for _ in 0..SLOT_COUNT {
            // The Sainte-Laguë method. Of equal servers, one that already has the slot wins.
            let rank = |(server, share): &(&Server, &mut u32)| {
                let claim = (u32::from(server.weight) << 16) / (2 * **share + 1);
                (claim, server.owned.count_ones() > **share)
            };
            let open = self.servers.iter().zip(&mut shares).filter(|(server, _)| server.is_open());
            let Some((_, share)) = open.max_by_key(rank) else { return };
            *share += 1;
        }
        for slot in (0..SLOT_COUNT).map(|n| 1 << n) {
            let owner = self.servers.iter().position(|server| server.owned & slot != 0);
            if let Some(owner) = owner {
                // It keeps its lowest slots.
                let lower = self.servers[owner].owned & (slot - 1);
                if lower.count_ones() < shares[owner] {
                    continue;
                }
            }
            let lacks = |(server, share): &(&mut Server, &u32)| {
                (server.owned | server.next).count_ones() < **share
            };
            let lacking = self.servers.iter_mut().zip(&shares).filter(lacks);
            if let Some((server, _)) = lacking.max_by_key(|(server, _)| server.former & slot) {
                server.next |= slot;
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9));

    fn node(n: u8) -> NodeId {
        NodeId::new(&format!("n{n}")).unwrap()
    }

    fn change(state: &mut SpreadState, n: u8, change: SlotChange) -> bool {
        state.apply(&SpreadChange::Server(ADDRESS, node(n), change))
    }

    /// n1 is the holder.
    fn offer(state: &mut SpreadState, n: u8, weight: u8) {
        change(state, n, SlotChange::Offer([10, 0, 0, n].into(), weight));
        change(state, n, SlotChange::Reach(node(1), true));
    }

    fn settle(state: &mut SpreadState) {
        let steps = (0..3).take_while(|_| state.apply(&SpreadChange::Known(state.version)));
        assert!(steps.count() <= 2);
    }

    /// Returns how many slots of each server are owned, next and former.
    fn counts(state: &SpreadState) -> Vec<[u32; 3]> {
        let count = |s: &Server| [s.owned, s.next, s.former].map(u64::count_ones);
        state.tables.iter().flat_map(|table| &table.servers).map(count).collect()
    }

    #[test]
    fn slots_move_in_two_steps() {
        let state = &mut SpreadState::default();
        offer(state, 1, 1);
        assert_eq!(counts(state), [[60, 0, 0]], "the holder has served alone until now");
        offer(state, 2, 2);
        assert_eq!(counts(state), [[60, 0, 0], [0, 40, 0]]);
        assert!(!state.apply(&SpreadChange::Known(state.version - 1)));
        assert!(state.apply(&SpreadChange::Known(state.version)));
        assert_eq!(counts(state), [[20, 0, 40], [40, 0, 0]]);
        assert!(!state.tables[0].is_known);
        settle(state);
        let version = state.version;
        assert!(!change(state, 1, SlotChange::Finish(version - 1, ALL_SLOTS)));
        assert!(change(state, 1, SlotChange::Finish(version, ALL_SLOTS)));
        assert_eq!((counts(state), state.version), (vec![[20, 0, 0], [40, 0, 0]], version));
    }

    #[test]
    fn a_drained_node_leaves_the_table_but_the_last_one_keeps_its_clients() {
        let state = &mut SpreadState::default();
        (1..3).for_each(|n| offer(state, n, 1));
        settle(state);
        offer(state, 2, 0);
        settle(state);
        assert!(state.tables[0].is_draining(&node(2)));
        change(state, 2, SlotChange::Finish(state.version, ALL_SLOTS));
        offer(state, 1, 0);
        settle(state);
        assert_eq!(counts(state), [[60, 0, 0]]);
        assert!(!state.tables[0].is_draining(&node(1)));
    }

    #[test]
    fn shares_follow_the_weights_whatever_happens() {
        let state = &mut SpreadState::default();
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..1000 {
            let [n, weight, kind, _] = random.u32(..).to_le_bytes();
            let n = n % 25 + 1;
            match kind % 8 {
                0 => _ = change(state, n, SlotChange::Reach(node(1), false)),
                1..4 => _ = change(state, n, SlotChange::Finish(state.version, ALL_SLOTS)),
                _ => offer(state, n, weight % 4),
            }
            settle(state);
            assert!(state.is_within_limits());
            let open = || state.tables.iter().flat_map(|t| &t.servers).filter(|s| s.is_open());
            let total: f64 = open().map(|server| f64::from(server.weight)).sum();
            for server in open() {
                let exact = 60.0 * f64::from(server.weight) / total;
                assert!((f64::from(server.owned.count_ones()) - exact).abs() < 2.0, "{state:?}");
            }
            let owned = open().map(|server| server.owned).sum::<u64>();
            assert!(total == 0.0 || owned == ALL_SLOTS, "{state:?}");
        }
    }
}
