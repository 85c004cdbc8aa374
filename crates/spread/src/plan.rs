//! What a node has to write to the log: about itself, as the holder, and as the leader.

use super::{ALL_SLOTS, SlotChange, Slots, SpreadChange, SpreadState};
use kube_vip_holds::NodeId;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// After this many probes in a row with the same result, the holder believes it.
const CERTAIN_PROBES: i16 = 3;

/// What the holder's probes say about a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contact {
    Answers,
    Silent,
    /// It has been silent for so long that its clients should get a reset.
    Gone,
}

/// How many of the last probes a server has answered in a row, or has missed if it is negative.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProbeHistory(i16);

impl ProbeHistory {
    pub fn record(&mut self, has_answered: bool) {
        let step = if has_answered { 1 } else { -1 };
        self.0 = if self.0.signum() == step { self.0.saturating_add(step) } else { step };
    }

    /// Returns `None` if it is too early to tell. A server is gone after `gone_after` probes.
    pub fn contact(self, gone_after: i16) -> Option<Contact> {
        match self.0 {
            CERTAIN_PROBES.. => Some(Contact::Answers),
            count if count > -CERTAIN_PROBES => None,
            count if count > -gone_after => Some(Contact::Silent),
            _ => Some(Contact::Gone),
        }
    }
}

/// The slots in which this node had TCP connections, when the table had a version and was known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusySlots {
    pub version: u64,
    pub slots: Slots,
    /// How many those were.
    pub connections: u32,
}

/// What a node knows about a VIP.
#[derive(Clone, Debug)]
pub struct VipFacts<'a> {
    pub address: IpAddr,
    /// Its node address in that network. `None` if its kernel has no rules for the shared one.
    pub node_address: Option<IpAddr>,
    /// 0 if it can't serve now.
    pub weight: u8,
    /// Its service works, even if it wants no clients.
    pub has_service: bool,
    pub is_holder: bool,
    /// By the servers' node addresses.
    pub contacts: &'a [(IpAddr, Contact)],
    pub busy: Option<BusySlots>,
}

impl SpreadState {
    /// Returns true if this node has to look for connections in its former slots.
    pub fn needs_busy_slots(&self, me: &NodeId, address: IpAddr) -> bool {
        self.table(address).is_some_and(|table| {
            table.is_known && table.server(me).is_some_and(|server| server.former != 0)
        })
    }

    /// Adds what the log doesn't know yet to `changes`, and applies it.
    pub fn plan_vip(&mut self, me: &NodeId, facts: &VipFacts, changes: &mut Vec<SpreadChange>) {
        let before = self.table(facts.address).map(|table| (table.version, table.servers.clone()));
        let (version, servers) = before.unwrap_or_default();
        let mut plan = |node: &NodeId, change| {
            let change = SpreadChange::Server(facts.address, node.clone(), change);
            if self.apply(&change) {
                changes.push(change);
            }
        };
        if let Some(busy) = facts.busy {
            plan(me, SlotChange::Finish(busy.version, !busy.slots));
        }
        let listed = servers.iter().find(|server| server.node == *me).map(|own| own.address);
        if let Some(own) = facts.node_address.or(listed) {
            let is_needed = facts.is_holder
                && facts.has_service
                && !servers.iter().any(|server| server.node != *me && server.is_open());
            let weight = facts.weight.max(is_needed.into());
            plan(me, SlotChange::Offer(own, facts.node_address.map_or(0, |_| weight)));
        }
        if !facts.is_holder || facts.node_address.is_none() {
            return;
        }
        plan(me, SlotChange::Reach(me.clone(), true));
        for server in servers.iter().filter(|server| server.node != *me) {
            let contact = facts.contacts.iter().find(|(address, _)| *address == server.address);
            let Some((_, contact)) = contact else { continue };
            let answers = *contact == Contact::Answers;
            if answers != server.is_reachable || !answers && server.owned != 0 {
                plan(&server.node, SlotChange::Reach(me.clone(), answers));
            } else if *contact == Contact::Gone && server.weight == 0 {
                plan(&server.node, SlotChange::Finish(version, ALL_SLOTS));
            }
        }
    }

    /// For the leader: adds that nodes whose daemon is silent take no new clients, that removed nodes get
    /// no packets, and that tables are no longer needed. `is_spread` says what the leader's
    /// configuration has.
    pub fn plan_as_leader(
        &self,
        is_silent: &dyn Fn(&NodeId) -> bool,
        is_removed: &dyn Fn(&NodeId) -> bool,
        is_spread: &dyn Fn(IpAddr) -> bool,
        changes: &mut Vec<SpreadChange>,
    ) {
        for table in &self.tables {
            if table.servers.iter().all(|server| server.weight == 0) && !is_spread(table.address) {
                changes.push(SpreadChange::Remove(table.address));
            }
            for server in table.servers.iter().filter(|server| is_silent(&server.node)) {
                let change = if server.weight > 0 {
                    SlotChange::Offer(server.address, 0)
                } else if server.former != 0 && is_removed(&server.node) {
                    SlotChange::Finish(table.version, ALL_SLOTS)
                } else {
                    continue;
                };
                changes.push(SpreadChange::Server(table.address, server.node.clone(), change));
            }
        }
    }

    /// Returns the slots for this node's kernel. A holder serves the clients of a lost node at once,
    /// because the leader may be lost, too.
    ///
    /// `losses` are those that it has planned and not written yet. This adds the ones in `planned`.
    pub fn with_losses(&self, losses: &mut Vec<SpreadChange>, planned: &[SpreadChange]) -> Self {
        for change in planned {
            if matches!(change, SpreadChange::Server(_, _, SlotChange::Reach(_, false)))
                && !losses.contains(change)
            {
                losses.push(change.clone());
            }
        }
        let mut state = self.clone();
        losses.retain(|loss| {
            let SpreadChange::Server(address, node, _) = loss else { return false };
            let server = self.table(*address).and_then(|table| table.server(node));
            server.is_some_and(|server| server.is_reachable) && state.apply(loss)
        });
        // The versions of the log count, and nobody else knows these tables.
        for table in state.tables.iter_mut().filter(|table| table.version > self.version) {
            table.version = 0;
        }
        Self { version: self.version, ..state }
    }
}
