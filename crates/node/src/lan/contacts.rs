//! Remembers which nodes this one hears in each network, and decides what that means for the
//! addresses there.

use kube_vip_holds::{Instant, NodeId, RunId};
use kube_vip_keeper::LanHello;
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
    run: RunId,
    hello: LanHello,
    received_at: Instant,
    /// Since when the two nodes have heard each other. `None` if the other one doesn't hear this
    /// one.
    mutual_since: Option<Instant>,
}

/// Another node that could have an address in a network.
#[derive(Clone, Debug)]
pub struct LanNode {
    pub id: NodeId,
    /// Since when this node has been in contact with it over their own network.
    pub present_since: Instant,
}

/// Which nodes this one hears, by the index of the interface.
#[derive(Clone, Debug, Default)]
pub struct LanContacts(BTreeMap<(u32, NodeId), Contact>);

impl LanContacts {
    /// Forgets what was heard in all other networks, for example before a link failed.
    pub fn keep_only(&mut self, lans: &BTreeSet<u32>) {
        for (_, contact) in self.0.iter_mut().filter(|((lan, _), _)| !lans.contains(lan)) {
            // The time of the hello stays, so that it can't be used again.
            (contact.received_at, contact.mutual_since) = (Instant::default(), None);
        }
    }

    /// Returns this node's next hello for a network.
    pub fn make_hello(&self, now: Instant, lan: u32, me: &NodeId, run: RunId) -> LanHello {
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
        mut peers: impl Iterator<Item = (&'a NodeId, RunId)>,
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

    /// Silence proves nothing while hellos get lost in this host. So all that are heard now stay so.
    pub fn on_hellos_lost(&mut self, now: Instant) {
        let heard = self.0.values_mut().filter(|it| now < it.received_at + CONTACT_TIMEOUT);
        heard.for_each(|contact| contact.received_at = now);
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

    /// Returns true if a holder is heard by most of the nodes. One that has just returned counts as
    /// hearing it.
    ///
    /// If two nodes don't hear each other, both are unheard, and the address stays where it is.
    pub fn can_keep(&self, now: Instant, lan: u32, others: &[LanNode]) -> bool {
        let timeout = CONTACT_TIMEOUT + SETTLE_TIME;
        let heard = others.iter().filter(|other| {
            now < other.present_since + timeout
                || self.mutual(now, lan, &other.id, timeout).is_some()
        });
        is_majority(heard.count(), others)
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
            .filter_map(|other| {
                Some((&other.id, self.mutual(now, lan, &other.id, CONTACT_TIMEOUT)?))
            })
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
