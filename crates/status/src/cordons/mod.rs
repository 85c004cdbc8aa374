//! The backends that an administrator has taken out with `cordon --backend`. Pure.
//!
//! Cordons aren't in the Raft log, because they have to work without a quorum. Each node keeps the last
//! order for each backend, and passes its list on. All nodes merge these lists in the same way, so
//! they end with the same orders.

pub mod survey; // what the commands ask the nodes, and conclude from their answers
#[cfg(test)]
mod tests;

use kube_vip_common::backend_name::BackendName;
use kube_vip_holds::NodeId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// No command adds a cordon beyond this number.
pub const MAX_CORDONS: usize = 256;
/// Lifted cordons are remembered too, so that a node that returns doesn't bring them back.
pub const MAX_ORDERS: usize = 1024;

/// A `cordon --backend` or an `uncordon --backend`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CordonOrder {
    /// What the order is about.
    pub backend: BackendName,
    /// Of two orders for a backend, the one with the higher counter wins.
    pub counter: u64,
    /// False if the order lifts the cordon.
    pub is_cordoned: bool,
    /// The node that has got the command.
    pub node: NodeId,
    /// When it has got it, in seconds since 1970.
    pub at: u64,
}

impl CordonOrder {
    /// The higher rank wins. Only equal orders for a backend have the same.
    fn rank(&self) -> (u64, bool, &NodeId, u64) {
        (self.counter, self.is_cordoned, &self.node, self.at)
    }
}

/// The last order for each backend, sorted by the backend.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cordons {
    orders: Vec<CordonOrder>,
}

impl Cordons {
    /// Returns true if no order was ever given.
    pub fn is_empty(&self) -> bool {
        self.orders.is_empty()
    }

    /// Returns the cordons that nobody has lifted.
    pub fn in_force(&self) -> impl Iterator<Item = &CordonOrder> {
        self.orders.iter().filter(|order| order.is_cordoned)
    }

    /// Returns the backends of the cordons [in force](Self::in_force).
    pub fn backends(&self) -> Vec<BackendName> {
        self.in_force().map(|order| order.backend.clone()).collect()
    }

    /// Makes an order that outranks all known ones, and returns it as a list to [merge](Self::merge).
    ///
    /// The counter is at least the time of day. So an order also outranks earlier ones that its node
    /// has missed, unless the clocks are wrong.
    pub fn make_order(
        &self,
        backend: BackendName,
        is_cordoned: bool,
        node: NodeId,
        wall_time: Duration,
    ) -> Self {
        let highest = self.orders.iter().map(|order| order.counter).max().unwrap_or(0);
        let counter = highest.saturating_add(1).max(wall_time.as_millis() as u64);
        let at = wall_time.as_secs();
        Self { orders: vec![CordonOrder { backend, counter, is_cordoned, node, at }] }
    }

    /// Takes over each order of `other` that outranks the known one. Returns true if that has changed
    /// anything.
    pub fn merge(&mut self, other: Self) -> bool {
        let before = self.orders.clone();
        for order in other.orders.into_iter().take(MAX_ORDERS) {
            match self.orders.binary_search_by(|known| known.backend.cmp(&order.backend)) {
                Ok(index) if order.rank() > self.orders[index].rank() => self.orders[index] = order,
                Ok(_) => {}
                Err(index) => self.orders.insert(index, order),
            }
        }

        while self.orders.len() > MAX_ORDERS {
            self.forget_least_important();
        }
        self.orders != before
    }

    /// Forgets the cordon that was lifted longest ago, or else the oldest one.
    fn forget_least_important(&mut self) {
        let orders = self.orders.iter().enumerate();
        if let Some((index, _)) = orders.min_by_key(|(_, order)| (order.is_cordoned, order.counter))
        {
            self.orders.remove(index);
        }
    }
}
