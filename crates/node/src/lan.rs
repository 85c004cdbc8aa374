//! Remembers which nodes this one hears in each network, and decides what that means for the
//! addresses there.

use super::hello::LanHello;
use kube_vip_holds::NodeId;
use kube_vip_holds::faults::{HoldFault, has_fault};
use kube_vip_sys::clock::Instant;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How often a node says hello.
pub const HELLO_INTERVAL: Duration = Duration::from_secs(1);

/// How long a hello counts.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(3500);
/// How much longer it counts for a holder, and how long two nodes must have heard each other before
/// one takes an address from the other.
///
/// In this time, both notice a change. Otherwise the address would move because the first one to
/// notice it seems to be better off.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The newest hello of another node.
#[derive(Clone, Copy, Debug)]
struct Contact {
    run: u64,
    hello: LanHello,
    received_at: Instant,
    /// Since when the two nodes have heard each other. `None` if the other one doesn't hear this
    /// one.
    mutual_since: Option<Instant>,
}

/// Another node that could have an address in a network.
#[derive(Clone, Copy, Debug)]
pub struct LanNode<'a> {
    pub id: &'a NodeId,
    /// It reports that it can serve the address, so it hears others in this network.
    pub is_fit: bool,
}

/// Which nodes this one hears, by the index of the interface.
#[derive(Clone, Debug, Default)]
pub struct LanContacts(BTreeMap<(u32, NodeId), Contact>);

impl LanContacts {
    /// Forgets all other networks.
    pub fn keep_only(&mut self, lans: &BTreeSet<u32>) {
        self.0.retain(|(lan, _), _| lans.contains(lan));
    }

    /// Returns this node's next hello for a network.
    pub fn make_hello(&self, now: Instant, lan: u32, me: &NodeId, run: u64) -> LanHello {
        let heard = self
            .0
            .iter()
            .filter(|((of, _), contact)| *of == lan && now < contact.received_at + CONTACT_TIMEOUT);
        LanHello::new(me, run, now, heard.map(|((_, id), c)| (id, c.mutual_since.is_some())))
    }

    /// Handles a hello, which any machine can have sent. `peers` are the nodes that this one is
    /// connected to, and the random numbers of their processes.
    ///
    /// Returns true if the two nodes hear each other from now on.
    pub fn on_hello<'a>(
        &mut self,
        now: Instant,
        lan: u32,
        hello: LanHello,
        me: &NodeId,
        mut peers: impl Iterator<Item = (&'a NodeId, u64)>,
    ) -> bool {
        let Some((id, run)) = peers.find(|(id, run)| hello.is_from(id, *run)) else { return false };
        let known = self.0.get(&(lan, id.clone())).filter(|known| known.run == run);
        if known.is_some_and(|known| hello.sent_at() <= known.hello.sent_at()) {
            return false; // recorded and sent again
        }
        let mutual_since = known
            .filter(|known| now < known.received_at + CONTACT_TIMEOUT)
            .and_then(|known| known.mutual_since)
            .unwrap_or(now);
        let mutual_since = hello.has_heard(me).then_some(mutual_since);
        self.0.insert((lan, id.clone()), Contact { run, hello, received_at: now, mutual_since });
        mutual_since == Some(now)
    }

    /// Forgets what was heard before the link failed.
    pub fn on_link_down(&mut self, lan: u32) {
        for (_, contact) in self.0.iter_mut().filter(|((of, _), _)| *of == lan) {
            // The time of the hello stays, so that it can't be used again.
            contact.received_at = Instant::default();
        }
    }

    /// Returns the contact with a node if both have heard each other.
    fn mutual(&self, now: Instant, lan: u32, id: &NodeId, timeout: Duration) -> Option<&Contact> {
        self.0
            .get(&(lan, id.clone()))
            .filter(|contact| contact.mutual_since.is_some() && now < contact.received_at + timeout)
    }

    /// Returns true if this node hears `id`, and `id` hears this node.
    pub fn hears(&self, now: Instant, lan: u32, id: &NodeId) -> bool {
        self.mutual(now, lan, id, CONTACT_TIMEOUT).is_some()
    }

    /// Returns true if a holder should keep its address: it hears most of the nodes, or no other
    /// node is better off.
    ///
    /// If two nodes don't hear each other, nobody can know which of them has the problem.
    pub fn can_keep(&self, now: Instant, lan: u32, others: &[LanNode]) -> bool {
        let heard = others.iter().filter(|other| {
            self.mutual(now, lan, other.id, CONTACT_TIMEOUT + SETTLE_TIME).is_some()
        });
        is_majority(heard.count(), others)
            || !others.iter().any(|other| other.is_fit)
            || has_fault(HoldFault::StayUnheard)
    }

    /// Returns true if this node could take an address: it hears most of the nodes, and also the
    /// holder, if any of these does.
    pub fn can_take(
        &self,
        now: Instant,
        lan: u32,
        others: &[LanNode],
        holder: Option<&NodeId>,
    ) -> bool {
        let heard: Vec<(&NodeId, &Contact)> = others
            .iter()
            .filter_map(|other| Some((other.id, self.mutual(now, lan, other.id, CONTACT_TIMEOUT)?)))
            .filter(|(_, contact)| {
                contact.mutual_since.is_some_and(|since| now >= since + SETTLE_TIME)
            })
            .collect();
        let hears_holder = |holder: &NodeId| {
            heard.iter().any(|(id, _)| *id == holder)
                || !heard.iter().any(|(_, contact)| contact.hello.has_contact_with(holder))
        };
        is_majority(heard.len(), others) && holder.is_none_or(hears_holder)
    }
}

/// Returns true if this node and those that it hears are more than half of all.
fn is_majority(heard: usize, others: &[LanNode]) -> bool {
    (heard + 1) * 2 > others.len() + 1
}

#[cfg(test)]
mod tests;
