//! The message that nodes broadcast in the networks of shared addresses.

use hmac::{Hmac, Mac};
use kube_vip_common::secret::{hmac, shorten};
use kube_vip_holds::{NodeId, RunId};
use kube_vip_sys::clock::Instant;
use serde::{Deserialize, Serialize};
use sha2::Sha256;

/// Maximum number of nodes that a hello can list. A full list stands for all nodes: its sender is
/// certainly in the network.
const MAX_LISTED_NODES: usize = 16;

/// Says that its sender is there, and which nodes it has heard.
///
/// It is signed with the random number of the sender's process ([`RunId`]).
/// Only the other nodes know that, because it is sent over their authenticated connections and never
/// in this network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LanHello {
    content: Content,
    tag: [u8; 16],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    sender: ShortId,
    /// Time on the sender's clock. Later hellos have a later time, so recorded ones are useless.
    sent_at: Instant,
    /// The nodes that the sender has heard recently, followed by zeros.
    heard: [ShortId; MAX_LISTED_NODES],
    /// One bit for each of these nodes: it has also heard the sender.
    mutual: u16,
}

/// Half of [`NodeId::fingerprint`].
type ShortId = u32;

fn short_id(node: &NodeId) -> ShortId {
    node.fingerprint() as ShortId
}

impl LanHello {
    /// `run` is the random number of this process. `heard` are the nodes that this one has heard, each
    /// with true if it has also heard this one.
    pub fn new<'a>(
        me: &NodeId,
        run: RunId,
        sent_at: Instant,
        heard: impl Iterator<Item = (&'a NodeId, bool)>,
    ) -> Self {
        let sender = short_id(me);
        let mut content = Content { sender, sent_at, heard: [0; MAX_LISTED_NODES], mutual: 0 };
        for (n, (node, is_mutual)) in heard.take(MAX_LISTED_NODES).enumerate() {
            content.heard[n] = short_id(node);
            content.mutual |= u16::from(is_mutual) << n;
        }
        Self { content, tag: shorten(content.hmac(run)) }
    }

    /// Returns true if this process of the node has sent the hello.
    pub fn is_from(&self, node: &NodeId, run: RunId) -> bool {
        self.content.sender == short_id(node)
            && self.content.hmac(run).verify_truncated_left(&self.tag).is_ok()
    }

    pub const fn sent_at(&self) -> Instant {
        self.content.sent_at
    }

    /// Returns true if the sender has heard this node.
    pub fn has_heard(&self, node: &NodeId) -> bool {
        self.is_full() || self.content.heard.contains(&short_id(node))
    }

    /// Returns true if the sender and this node have heard each other.
    pub fn has_contact_with(&self, node: &NodeId) -> bool {
        let position = self.content.heard.iter().position(|heard| *heard == short_id(node));
        self.is_full() || position.is_some_and(|n| self.content.mutual >> n & 1 == 1)
    }

    fn is_full(&self) -> bool {
        self.content.heard[MAX_LISTED_NODES - 1] != 0
    }
}

impl Content {
    fn hmac(&self, run: RunId) -> Hmac<Sha256> {
        let mut key = [0; 32];
        key[..16].copy_from_slice(run.0.map(u64::to_be_bytes).as_flattened());
        let sent_at = self.sent_at.as_nanos().to_be_bytes();
        let heard = self.heard.map(ShortId::to_be_bytes);
        let sender = self.sender.to_be_bytes();
        let mutual = self.mutual.to_be_bytes();
        hmac(&key, &[b"kube-vip lan", &sender, &sent_at, heard.as_flattened(), &mutual])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: RunId = RunId([1, 2]);

    fn hello_with(heard: u64) -> LanHello {
        let nodes: Vec<_> = (1..=heard).map(NodeId::from).collect();
        LanHello::new(&0.into(), RUN, Instant::default(), nodes.iter().map(|node| (node, false)))
    }

    #[test]
    fn a_full_list_stands_for_all_nodes() {
        let unlisted = NodeId::from(40);
        for (heard, expected) in [(15, false), (16, true), (40, true)] {
            let hello = hello_with(heard);
            assert_eq!(hello.has_heard(&unlisted), expected, "{heard} nodes");
            assert_eq!(hello.has_contact_with(&unlisted), expected, "{heard} nodes");
        }
    }

    #[test]
    fn only_the_whole_run_of_the_sender_verifies_a_hello() {
        let is_from = |run| hello_with(1).is_from(&0.into(), run);
        assert_eq!([RUN, RunId([1, 3]), RunId([0, 2])].map(is_from), [true, false, false]);
    }
}
