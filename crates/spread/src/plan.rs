//! What a node has to write to the Raft log: about itself, as the holder, and as the leader.

use super::{ALL_SLOTS, Server, SlotChange, SlotTable, Slots, SpreadChange, SpreadState};
use kube_vip_holds::NodeId;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// After this many probes in a row with the same result, the holder believes that result.
const CERTAIN_PROBES: i16 = 3;

/// What the holder's probes say about a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contact {
    /// The server has answered several probes in a row.
    Answers,
    /// The server has missed several probes in a row.
    Silent,
    /// The server has been silent for so long that its clients should get a reset.
    Gone,
}

/// The results of the last probes of a server.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProbeHistory {
    /// The result of the last probe.
    has_answered: bool,
    /// How many probes in a row have had that result.
    streak: i16,
    /// How many probes have had any result.
    total: i16,
}

impl ProbeHistory {
    /// Adds the result of the newest probe.
    pub fn record(&mut self, has_answered: bool) {
        self.total = self.total.saturating_add(1);
        if has_answered == self.has_answered {
            self.streak = self.streak.saturating_add(1);
        } else {
            self.has_answered = has_answered;
            self.streak = 1;
        }
    }

    /// Returns true if the server has had too few probes for a first [`Contact`].
    pub fn is_new(self) -> bool {
        self.total < CERTAIN_PROBES
    }

    /// Returns what the probes say about the server, or `None` if too few in a row have had the
    /// same result. A server counts as gone after `gone_after` missed probes.
    pub fn contact(self, gone_after: i16) -> Option<Contact> {
        if self.streak < CERTAIN_PROBES {
            None
        } else if self.has_answered {
            Some(Contact::Answers)
        } else if self.streak < gone_after {
            Some(Contact::Silent)
        } else {
            Some(Contact::Gone)
        }
    }
}

/// The slots in which this node had TCP connections, at a time when all nodes knew the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusySlots {
    /// The [`SlotTable::version`] at that time.
    pub version: u64,
    /// The slots with at least one connection.
    pub slots: Slots,
    /// The number of connections in these slots.
    pub connections: u32,
}

/// What a node knows about a VIP.
#[derive(Clone, Debug)]
pub struct VipFacts<'a> {
    /// The VIP.
    pub address: IpAddr,
    /// The node's own address in the VIP's network. `None` if its kernel has no rules for the VIP.
    pub node_address: Option<IpAddr>,
    /// The share of the clients that the node asks for. 0 if it can't serve now.
    pub weight: u8,
    /// The application behind the VIP works on this node, even if the node wants no clients.
    pub has_service: bool,
    /// The node holds the VIP, and so passes packets on to the servers.
    pub is_holder: bool,
    /// What the probes say, by the servers' node addresses.
    pub contacts: &'a [(IpAddr, Contact)],
    /// The result of the last search for connections: see [`SpreadState::needs_busy_slots`].
    pub busy: Option<BusySlots>,
}

impl VipFacts<'_> {
    /// Returns the offer that this node (`me`) should make: its node address, and its weight, which
    /// is its share of new clients. Returns `None` if it can't serve and isn't in the table.
    fn offer(&self, me: &NodeId, table: &SlotTable) -> Option<SlotChange> {
        let Some(node_address) = self.node_address else {
            // A missing node address means that the kernel isn't set up to serve the VIP. If this
            // node is in the table, withdraw its offer by setting the weight to 0.
            let listed = table.server(me)?;
            return Some(SlotChange::Offer(listed.address, 0));
        };

        // If no other server is open for new clients, a holder whose service works offers a weight
        // of at least 1, even if it wants no clients.
        let is_other_open =
            table.servers.iter().any(|server| server.node != *me && server.is_open());
        let is_needed = self.is_holder && self.has_service && !is_other_open;
        let weight = if is_needed { self.weight.max(1) } else { self.weight };
        Some(SlotChange::Offer(node_address, weight))
    }

    /// Returns the change that the holder's probes call for in the entry of another server, if any.
    /// `version` is the version of the table that contains the entry.
    fn probe_result(&self, holder: &NodeId, server: &Server, version: u64) -> Option<SlotChange> {
        let (_, contact) = self.contacts.iter().find(|(address, _)| *address == server.address)?;

        // Report the result if it differs from the table. Also repeat the report if a silent server
        // still owns slots, because applying the report gives these slots to the holder.
        let answers = *contact == Contact::Answers;
        let has_stranded_slots = !answers && server.owned != 0;
        if answers != server.is_reachable || has_stranded_slots {
            return Some(SlotChange::Reach(holder.clone(), answers));
        }

        // If a server is gone and takes no new clients (weight 0), declare its connections in all
        // slots finished. The server can't report that itself.
        if *contact == Contact::Gone && server.weight == 0 {
            return Some(SlotChange::Finish(version, ALL_SLOTS));
        }
        None
    }
}

impl SpreadState {
    /// Returns true if this node has to look for connections in its former slots.
    pub fn needs_busy_slots(&self, me: &NodeId, vip: IpAddr) -> bool {
        let Some(table) = self.table(vip) else { return false };
        // Until all nodes know the table, a former owner may still get new connections.
        table.is_known && table.server(me).is_some_and(|server| server.former != 0)
    }

    /// Works out what this node (`me`) has to write to the Raft log so that a VIP's table matches
    /// the `facts`. Each change is applied to `self` and appended to `changes`.
    pub fn plan_vip(&mut self, me: &NodeId, facts: &VipFacts, changes: &mut Vec<SpreadChange>) {
        let vip = facts.address;
        let before = self.table(vip).cloned().unwrap_or_else(|| SlotTable::new(vip));

        // Every node reports in which slots its connections have finished, and which share of the
        // clients it offers to serve.
        if let Some(busy) = facts.busy {
            let idle_slots = !busy.slots;
            self.plan(vip, me, SlotChange::Finish(busy.version, idle_slots), changes);
        }
        if let Some(offer) = facts.offer(me, &before) {
            self.plan(vip, me, offer, changes);
        }

        // The rest is only for a holder that is set up to serve the VIP, and so has a node address.
        // It reports which servers it reaches. It always reaches itself.
        if !facts.is_holder || facts.node_address.is_none() {
            return;
        }
        self.plan(vip, me, SlotChange::Reach(me.clone(), true), changes);
        for server in before.servers.iter().filter(|server| server.node != *me) {
            if let Some(change) = facts.probe_result(me, server, before.version) {
                self.plan(vip, &server.node, change, changes);
            }
        }
    }

    /// Applies a change of one server, and adds it to `changes` if it makes a difference.
    fn plan(
        &mut self,
        vip: IpAddr,
        node: &NodeId,
        change: SlotChange,
        changes: &mut Vec<SpreadChange>,
    ) {
        let change = SpreadChange::Server(vip, node.clone(), change);
        let has_changed = self.apply(&change);
        if has_changed {
            changes.push(change);
        }
    }

    /// Adds the leader's changes: it removes unused tables, and withdraws the offers of silent
    /// nodes.
    ///
    /// `is_spread` says whether the leader's configuration lets all nodes serve a VIP.
    pub fn plan_as_leader(
        &self,
        is_silent: &dyn Fn(&NodeId) -> bool,
        is_removed: &dyn Fn(&NodeId) -> bool,
        is_spread: &dyn Fn(IpAddr) -> bool,
        changes: &mut Vec<SpreadChange>,
    ) {
        for table in &self.tables {
            let is_unwanted = table.servers.iter().all(|server| server.weight == 0);
            if is_unwanted && !is_spread(table.vip) {
                changes.push(SpreadChange::Remove(table.vip));
            }

            for server in table.servers.iter().filter(|server| is_silent(&server.node)) {
                let change = if server.weight > 0 {
                    // Set the silent node's weight to 0, so that it gets no new clients.
                    SlotChange::Offer(server.address, 0)
                } else if server.former != 0 && is_removed(&server.node) {
                    // The node has left the cluster, but still gets packets for slots that it
                    // formerly owned. Declare its connections finished, which stops these packets.
                    SlotChange::Finish(table.version, ALL_SLOTS)
                } else {
                    continue;
                };
                changes.push(SpreadChange::Server(table.vip, server.node.clone(), change));
            }
        }
    }

    /// Returns a copy of the state for this node's kernel, with the `losses` applied. A holder
    /// takes over the clients of an unreachable server without waiting for the Raft log, because
    /// the leader may be unreachable, too.
    ///
    /// The caller keeps `losses` between calls: the reports of unreachable servers that aren't in
    /// the Raft log yet. New ones are taken from `planned`.
    pub fn with_losses(&self, losses: &mut Vec<SpreadChange>, planned: &[SpreadChange]) -> Self {
        for change in planned {
            if change.is_loss() && !losses.contains(change) {
                losses.push(change.clone());
            }
        }
        // Keep only the losses whose server the Raft log still lists as reachable. Once the log has
        // recorded a loss, applying the loss again could move slots a second time.
        losses.retain(|loss| self.is_listed_as_reachable(loss));

        // Apply the remaining losses to a copy. `apply` returns false for a loss that changes
        // nothing, for example because an earlier loss names the same server. Such a loss is
        // dropped.
        let mut state = self.clone();
        losses.retain(|loss| state.apply(loss));

        // `apply` has given new versions to the changed tables, but the Raft log may use the same
        // numbers for other contents. Set these versions to 0, so that this node's reports about
        // the local tables are never mistaken for reports about the tables in the log.
        for table in &mut state.tables {
            if table.version > self.version {
                table.version = 0;
            }
        }
        state.version = self.version;
        state
    }

    /// For the copy in the holder's kernel: ends the connections of the servers that are gone, so
    /// that their clients get a reset. Half a pair can't write that to the Raft log.
    pub fn forget_gone_servers(&mut self, contacts: &[(IpAddr, Contact)]) {
        for server in self.tables.iter_mut().flat_map(|table| &mut table.servers) {
            if contacts.contains(&(server.address, Contact::Gone)) {
                server.former = 0;
            }
        }
    }

    /// Returns true if the server that a `loss` names is still listed as reachable.
    fn is_listed_as_reachable(&self, loss: &SpreadChange) -> bool {
        let SpreadChange::Server(vip, node, _) = loss else { return false };
        let server = self.table(*vip).and_then(|table| table.server(node));
        server.is_some_and(|server| server.is_reachable)
    }
}

impl SpreadChange {
    /// Returns true if the holder reports that it can't reach a server.
    fn is_loss(&self) -> bool {
        matches!(self, Self::Server(_, _, SlotChange::Reach(_, false)))
    }
}
