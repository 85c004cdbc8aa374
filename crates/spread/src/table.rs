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
    /// The server's name.
    pub node: NodeId,
    /// The server's node address in the VIP's network.
    pub address: IpAddr,
    /// The server's share of the clients, compared with the others. 0 if it takes no new ones.
    pub weight: u8,
    /// The holder can pass packets on to the server.
    pub is_reachable: bool,
    /// The slots in which the server accepts new connections.
    pub owned: Slots,
    /// The slots that the server gets as soon as all nodes know this table.
    pub next: Slots,
    /// The slots of others in which the server may still have connections.
    pub former: Slots,
}

/// Orders the servers that could get one more slot. The first field that differs decides.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    /// The quotient of the Sainte-Laguë method, times [`Self::SCALE`].
    quotient: u32,
    /// The server owns that many slots already.
    avoids_move: bool,
}

impl Claim {
    /// Keeps the fraction in a division of integers.
    const SCALE: u32 = 1 << 16;
}

impl Server {
    /// Creates a server without slots. It gets none before the holder has reached it.
    fn new(node: NodeId, address: IpAddr, weight: u8) -> Self {
        Self { node, address, weight, is_reachable: false, owned: 0, next: 0, former: 0 }
    }

    /// Returns true if the server should get new clients.
    pub fn is_open(&self) -> bool {
        self.weight > 0 && self.is_reachable
    }

    /// Returns the slots of others whose packets the server gets, too.
    pub fn copied(&self) -> Slots {
        self.next | self.former
    }

    /// Returns true if the server wants clients, or may still have some.
    fn is_in_use(&self) -> bool {
        self.weight > 0 || self.owned != 0 || self.former != 0
    }

    /// Returns true if the server's sets contain only slots that exist.
    fn has_valid_slots(&self) -> bool {
        (self.owned | self.copied()) & !ALL_SLOTS == 0
    }

    /// Returns true if the server keeps a `slot` that it owns, when it should have `share` slots.
    fn keeps(&self, slot: Slots, share: u32) -> bool {
        // A server that owns too many slots keeps its lowest ones. `slot` has a single bit set, so
        // `slot - 1` is the set of all lower slots.
        let lower_slots = self.owned & (slot - 1);
        lower_slots.count_ones() < share
    }

    /// Returns how much the server deserves another slot when it has been allotted `share` slots.
    /// By the Sainte-Laguë method, its weight is divided by 1, 3, 5 and so on.
    fn claim(&self, share: u32) -> Claim {
        Claim {
            quotient: u32::from(self.weight) * Claim::SCALE / (2 * share + 1),
            avoids_move: self.owned.count_ones() > share,
        }
    }

    /// Makes the server a former owner of those `slots` that it owns.
    fn give_up(&mut self, slots: Slots) {
        self.former |= self.owned & slots;
        self.owned &= !slots;
    }

    /// Makes the server the owner of these slots.
    fn take(&mut self, slots: Slots) {
        self.owned |= slots;
        self.former &= !slots;
    }
}

/// The nodes that serve one VIP together. The holder serves slots without an owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotTable {
    /// The VIP.
    pub vip: IpAddr,
    /// The [`SpreadState::version`] of the last change that all nodes have to know.
    pub version: u64,
    /// All nodes know this version, so only the owners get new clients.
    pub is_known: bool,
    /// At most [`MAX_SERVERS`], in the order in which they have joined.
    pub servers: Vec<Server>,
}

/// The slots of all VIPs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpreadState {
    /// Counts the changes, of any table, that all nodes have to know.
    pub version: u64,
    /// One for each VIP that has servers.
    pub tables: Vec<SlotTable>,
}

/// A change of the [`SpreadState`], as it is written to the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpreadChange {
    /// Concerns a VIP and one of its servers.
    Server(IpAddr, NodeId, SlotChange),
    /// The kernels of all running nodes have this version, or a newer one. From the leader.
    Known(u64),
    /// No node wants to serve this VIP any more. From the leader.
    Remove(IpAddr),
}

/// A change that concerns one server of a VIP.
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
    /// Returns `None` if the VIP has no servers. Its holder then serves all clients.
    pub fn table(&self, vip: IpAddr) -> Option<&SlotTable> {
        self.tables.iter().find(|table| table.vip == vip)
    }

    /// Returns false if a state from a file or a peer is too large, or has slots that don't exist.
    pub fn is_within_limits(&self) -> bool {
        let is_far_from_overflow = self.version < u64::MAX / 2;
        is_far_from_overflow
            && self.tables.len() <= MAX_SPREAD_VIPS
            && self.tables.iter().all(SlotTable::is_within_limits)
    }

    /// Applies a change. Returns false if it makes no difference.
    pub fn apply(&mut self, change: &SpreadChange) -> bool {
        self.add_table_for(change);

        let mut has_changed = false;
        for table in self.tables.iter_mut().filter(|table| table.is_affected_by(change)) {
            let before = table.clone();
            table.apply(change);
            // Skip a table that stays as it was. A table without servers doesn't stay: it is
            // removed after the loop. A table that was just added has got its first server by now.
            if *table == before && !table.servers.is_empty() {
                continue;
            }

            // Rebalance the slots. If packets now have to go to other servers, the table gets a new
            // version, which the nodes don't know yet.
            table.choose_next_owners();
            table.servers.retain(Server::is_in_use);
            if table.has_new_routes(&before) {
                self.version += 1;
                table.version = self.version;
                table.is_known = false;
            }

            // A table without servers is removed below, which is a change too.
            has_changed |= *table != before || table.servers.is_empty();
        }

        self.tables.retain(|table| !table.servers.is_empty());
        has_changed
    }

    /// Adds an empty table if a change is the first offer to serve its VIP, and there is room.
    fn add_table_for(&mut self, change: &SpreadChange) {
        let SpreadChange::Server(vip, _, SlotChange::Offer(_, weight)) = *change else { return };
        if weight > 0 && self.table(vip).is_none() && self.tables.len() < MAX_SPREAD_VIPS {
            self.tables.push(SlotTable::new(vip));
        }
    }
}

impl SlotTable {
    pub(crate) fn new(vip: IpAddr) -> Self {
        Self { vip, version: 0, is_known: false, servers: Vec::new() }
    }

    /// Returns `None` unless the node wants clients, or may still have some.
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

    fn is_within_limits(&self) -> bool {
        self.servers.len() <= MAX_SERVERS && self.servers.iter().all(Server::has_valid_slots)
    }

    fn is_affected_by(&self, change: &SpreadChange) -> bool {
        match change {
            SpreadChange::Server(vip, ..) | SpreadChange::Remove(vip) => *vip == self.vip,
            SpreadChange::Known(version) => self.version <= *version,
        }
    }

    /// Returns true if packets have to go to other places than `before`, which all nodes must learn.
    fn has_new_routes(&self, before: &Self) -> bool {
        self.servers.iter().any(|server| {
            let Some(old) = before.server(&server.node) else { return true };
            old.address != server.address || old.owned != server.owned || old.next != server.next
        })
    }

    fn apply(&mut self, change: &SpreadChange) {
        match change {
            SpreadChange::Server(_, node, change) => self.change_server(node, change),
            SpreadChange::Known(_) => {
                // All nodes have this table now, so the planned moves of slots can be completed.
                self.is_known = true;
                self.change_owners();
            }
            SpreadChange::Remove(_) => self.servers.clear(),
        }
    }

    /// Applies a change to the entry of the server `node`.
    fn change_server(&mut self, node: &NodeId, change: &SlotChange) {
        match change {
            SlotChange::Offer(address, weight) => self.record_offer(node, *address, *weight),
            SlotChange::Reach(holder, is_reachable) => {
                self.record_reach(node, holder, *is_reachable)
            }
            SlotChange::Finish(version, slots) => {
                // The server has no connections left in `slots`, so it stops being their former
                // owner. Ignore a report about another version of the table: the server may have
                // got new connections in these slots since.
                if *version == self.version
                    && let Some(server) = self.server_mut(node)
                {
                    server.former &= !slots;
                }
            }
        }
    }

    /// Updates a server, or adds it if there is room.
    fn record_offer(&mut self, node: &NodeId, address: IpAddr, weight: u8) {
        if let Some(server) = self.server_mut(node) {
            server.address = address;
            server.weight = weight;
        } else if self.servers.len() < MAX_SERVERS {
            self.servers.push(Server::new(node.clone(), address, weight));
        }
    }

    /// Records whether the VIP's `holder` reaches the server `node`. An unreachable server loses
    /// its slots. In either case, the holder takes all slots that have no owner.
    fn record_reach(&mut self, node: &NodeId, holder: &NodeId, is_reachable: bool) {
        let Some(server) = self.server_mut(node) else { return };
        server.is_reachable = is_reachable;
        // Slots are sets of bits. The lost slots are all those in which an unreachable server may
        // have had connections, as their owner or as a former owner.
        let lost_slots = if is_reachable { 0 } else { server.owned | server.former };
        server.give_up(lost_slots);

        let owned = self.servers.iter().fold(0, |slots, server| slots | server.owned);
        let without_owner = ALL_SLOTS & !owned;
        if let Some(holder) = self.server_mut(holder) {
            holder.take(without_owner);
            // Make the holder a former owner of the lost slots that it doesn't own, so that it
            // still gets their packets. The holder has stood in for the unreachable server since
            // the probes failed, and may have accepted connections in these slots.
            holder.former |= lost_slots & !holder.owned;
        }
    }

    /// Gives each slot that has a next owner to that server: the second step of a move.
    fn change_owners(&mut self) {
        let moving = self.servers.iter().fold(0, |slots, server| slots | server.next);
        for server in &mut self.servers {
            let next = std::mem::take(&mut server.next);
            server.give_up(moving);
            server.take(next);
        }
    }

    /// Plans which slots move to which server, so that each server's number of slots matches its
    /// weight. As few slots as possible move. The plan is stored in each server's `next`, and
    /// `change_owners` carries it out later.
    fn choose_next_owners(&mut self) {
        for server in &mut self.servers {
            server.next = 0;
        }
        // If no server takes new clients, there are no shares, and all slots stay where they are.
        let Some(shares) = self.fair_shares() else { return };

        for number in 0..SLOT_COUNT {
            let slot: Slots = 1 << number;
            let owner = self.servers.iter().position(|server| server.owned & slot != 0);
            let stays = owner.is_some_and(|owner| self.servers[owner].keeps(slot, shares[owner]));
            if !stays && let Some(server) = self.find_next_owner(slot, &shares) {
                server.next |= slot;
            }
        }
    }

    /// Returns how many slots each server should have, in the order of `servers`. Returns `None` if
    /// no server is open for new clients.
    fn fair_shares(&self) -> Option<Vec<u32>> {
        // Hand out one slot at a time, to the open server with the greatest claim.
        let mut shares = vec![0; self.servers.len()];
        for _ in 0..SLOT_COUNT {
            let open = self.servers.iter().enumerate().filter(|(_, server)| server.is_open());
            let (winner, _) = open.max_by_key(|(index, server)| server.claim(shares[*index]))?;
            shares[winner] += 1;
        }
        Some(shares)
    }

    /// Chooses the server that should get `slot`, among those whose owned and planned slots are
    /// fewer than their share. `shares` has the number of slots that each server should have.
    fn find_next_owner(&mut self, slot: Slots, shares: &[u32]) -> Option<&mut Server> {
        debug_assert_eq!(shares.len(), self.servers.len());
        let below_share = self.servers.iter_mut().zip(shares).filter_map(|(server, share)| {
            let slot_count = (server.owned | server.next).count_ones();
            (slot_count < *share).then_some(server)
        });

        // Prefer a former owner of the slot (`true` is the greater key), because it still gets the
        // slot's packets anyway.
        below_share.max_by_key(|server| server.former & slot != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9));

    fn node(n: u8) -> NodeId {
        NodeId::new(&format!("n{n}")).unwrap()
    }

    fn change(state: &mut SpreadState, n: u8, change: SlotChange) -> bool {
        state.apply(&SpreadChange::Server(VIP, node(n), change))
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
        for n in 1..3 {
            offer(state, n, 1);
        }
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
