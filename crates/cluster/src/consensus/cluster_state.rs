//! The result of all log entries: what administrators have decided, and the slots of `spread`. Pure.

use super::types::{ClusterCommand, EntryId, LogEntry, LogId, NodeId};
use kube_vip_holds::RunId;
use kube_vip_spread::SpreadState;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Maximum number of handovers. Older ones are forgotten, so `prefer` counts again there.
const MAX_HANDOVERS: usize = 512;
const MAX_CORDONED_NODES: usize = 32;

/// The result of all log entries up to a certain one. It is the same on every member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    /// The nodes that `kube-vip cordon` keeps all VIPs away from.
    pub cordoned: BTreeSet<NodeId>,
    /// The last handover of each VIP, or of the first one of each group.
    pub handovers: BTreeMap<IpAddr, Handover>,
    /// The nodes that serve a VIP together.
    pub spread: SpreadState,
}

/// A user wants a process to have a VIP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The index of the handover in the Raft log.
    pub number: u64,
    /// The process that should hold the VIP.
    pub to: RunId,
    /// The node that runs the process `to`.
    pub node: NodeId,
    /// The node on which the user has typed the command.
    pub ordered_by: NodeId,
}

impl ClusterState {
    /// Returns true if a correct leader could have let the state become this large.
    pub fn is_within_limits(&self) -> bool {
        self.handovers.len() <= MAX_HANDOVERS
            && self.cordoned.len() <= MAX_CORDONED_NODES
            && self.spread.is_within_limits()
    }

    /// Applies the next log entry.
    pub(crate) fn apply_entry(&mut self, entry: &LogEntry) {
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(command) => self.apply_command(&entry.log_id, command.clone()),
            // Forget the cordons of removed nodes, so that a later node with the same name doesn't
            // inherit one.
            EntryPayload::Membership(list) => {
                self.cordoned.retain(|id| list.get_node(id).is_some())
            }
        }
    }

    pub(crate) fn apply_command(&mut self, id: &LogId, command: ClusterCommand) {
        match command {
            ClusterCommand::Handover { vip, to, node, ordered_by } => {
                self.handovers.insert(vip, Handover { number: id.index, to, node, ordered_by });
                if self.handovers.len() > MAX_HANDOVERS {
                    self.forget_oldest_handover();
                }
            }
            ClusterCommand::SetCordon { node, is_cordoned: true } => {
                self.handovers.retain(|_, handover| handover.node != node);
                self.cordoned.insert(node);
            }
            ClusterCommand::SetCordon { node, is_cordoned: false } => {
                self.cordoned.remove(&node);
            }
            ClusterCommand::ChangeSlots(changes) => {
                for change in &changes {
                    self.spread.apply(change);
                }
            }
        }
    }

    fn forget_oldest_handover(&mut self) {
        if let Some(oldest) = self.handovers.values().map(|handover| handover.number).min() {
            self.handovers.retain(|_, handover| handover.number != oldest);
        }
    }
}

/// Converts openraft's id of a Raft log entry to the one that the rest of the program uses.
pub(crate) fn entry_id(id: &LogId) -> EntryId {
    EntryId { term: id.leader_id.term, leader: id.leader_id.node_id.clone(), index: id.index }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::consensus::types::LeaderId;

    fn node(id: &str) -> NodeId {
        NodeId::new(id).unwrap()
    }

    fn id(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: 3, node_id: node("a") }, index }
    }

    #[test]
    fn a_cordon_ends_handovers_and_ends_with_its_node() {
        let (address, mut state) = ("192.168.0.12".parse().unwrap(), ClusterState::default());
        let (to, ordered_by) = (RunId([7, 7]), node("c"));
        state.apply_command(
            &id(1),
            ClusterCommand::Handover { vip: address, to, node: node("b"), ordered_by },
        );
        assert_eq!(state.handovers[&address].number, 1);
        state.apply_command(
            &id(2),
            ClusterCommand::SetCordon { node: node("b"), is_cordoned: true },
        );
        assert_eq!((state.handovers.len(), &state.cordoned), (0, &[node("b")].into()));
        let list = BTreeMap::from([(node("a"), ())]).into();
        state.apply_entry(&LogEntry { log_id: id(3), payload: EntryPayload::Membership(list) });
        assert_eq!(state.cordoned.len(), 0);
    }
}
