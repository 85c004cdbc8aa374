//! The result of all log entries: what administrators have decided, and the slots of `spread`. Pure.

use super::types::{ClusterCommand, ConfigChange, EntryId, LogEntry, LogId, NodeId};
use kube_vip_common::spread::SpreadState;
use kube_vip_holds::{RunId, fingerprint};
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Maximum number of handovers. Older ones are forgotten, so `prefer` counts again there.
const MAX_HANDOVERS: usize = 512;
const MAX_CORDONED_NODES: usize = 32;
/// Maximum number of configurations that are remembered. An older file counts as edited.
const MAX_KNOWN_TEXTS: usize = 64;
/// Maximum length of a configuration file. The log keeps two of them while a new one is on trial.
pub const MAX_CONFIG_BYTES: usize = 48 << 10;

/// The result of all log entries up to a certain one. It is the same on every member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    /// The term of the first leader, which comes from the clock. 0 until it has written an entry.
    pub first_term: u64,
    pub cordoned: BTreeSet<NodeId>,
    /// The last handover of each address, or of the first one of each group.
    pub handovers: BTreeMap<IpAddr, Handover>,
    /// The configuration file of all nodes. `None` until most of them have the same one.
    pub config: Option<SharedConfig>,
    /// The nodes that serve an address together.
    pub spread: SpreadState,
    /// Fingerprints of the configurations that the nodes have had, the oldest first.
    #[serde(default)]
    pub known_texts: Vec<u64>,
}

/// A user wants a process to have an address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The index of its log entry.
    pub number: u64,
    pub to: RunId,
    /// The node of that process.
    pub node: NodeId,
    /// The node on which the user has typed the command.
    pub ordered_by: NodeId,
}

/// The configuration file that the members agreed on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedConfig {
    /// The log entry that this text comes from.
    pub id: EntryId,
    pub text: String,
    /// It comes from `kube-vip reload`. Otherwise it replaces no file.
    pub is_ordered: bool,
    /// The previous configuration, while the new one is on trial.
    pub previous_text: Option<String>,
    /// The last configuration that failed its trial, and why.
    pub last_failed: Option<(EntryId, String)>,
}

impl ClusterState {
    /// Returns true if a correct leader could have let the state become this large.
    pub fn is_within_limits(&self) -> bool {
        let texts =
            self.config.iter().flat_map(|config| config.previous_text.iter().chain([&config.text]));
        self.handovers.len() <= MAX_HANDOVERS
            && self.cordoned.len() <= MAX_CORDONED_NODES
            && self.known_texts.len() <= MAX_KNOWN_TEXTS
            && texts.into_iter().all(|text| text.len() <= MAX_CONFIG_BYTES)
            && self.spread.is_within_limits()
    }

    /// Returns true if the nodes have had this configuration, now or earlier.
    pub fn has_had_text(&self, text: &str) -> bool {
        self.known_texts.contains(&fingerprint(text.bytes()))
    }

    fn remember_text(&mut self, text: &str) {
        let newest = fingerprint(text.bytes());
        self.known_texts.retain(|known| *known != newest);
        self.known_texts.push(newest);
        self.known_texts.drain(..self.known_texts.len().saturating_sub(MAX_KNOWN_TEXTS));
    }

    /// Applies the next log entry.
    pub fn apply_entry(&mut self, entry: &LogEntry) {
        if self.first_term == 0 {
            self.first_term = entry.log_id.leader_id.term;
        }
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(command) => self.apply_command(&entry.log_id, command.clone()),
            // A new node with the same name has nothing to do with a removed one.
            EntryPayload::Membership(list) => {
                self.cordoned.retain(|id| list.get_node(id).is_some())
            }
        }
    }

    pub fn apply_command(&mut self, id: &LogId, command: ClusterCommand) {
        match command {
            ClusterCommand::HandOver { address, to, node, ordered_by } => {
                self.handovers.insert(address, Handover { number: id.index, to, node, ordered_by });
                if self.handovers.len() > MAX_HANDOVERS {
                    let oldest = self.handovers.values().map(|handover| handover.number).min();
                    self.handovers.retain(|_, handover| Some(handover.number) != oldest);
                }
            }
            ClusterCommand::SetCordon { node, is_cordoned: true } => {
                self.handovers.retain(|_, handover| handover.node != node);
                self.cordoned.insert(node);
            }
            ClusterCommand::SetCordon { node, is_cordoned: false } => {
                _ = self.cordoned.remove(&node)
            }
            ClusterCommand::CommonConfig { text, replaces } => {
                if self.config.as_ref().map(|config| &config.id) == replaces.as_ref() {
                    self.remember_text(&text);
                    let (id, previous_text, last_failed) = (entry_id(id), None, None);
                    self.config = Some(SharedConfig {
                        id,
                        text,
                        is_ordered: false,
                        previous_text,
                        last_failed,
                    });
                }
            }
            ClusterCommand::ChangeConfig(file) => self.start_config_trial(entry_id(id), file),
            ClusterCommand::EndTrial { id: of, failed } => {
                self.end_config_trial(entry_id(id), &of, failed)
            }
            ClusterCommand::ChangeSlots(changes) => {
                changes.iter().for_each(|change| _ = self.spread.apply(change));
            }
        }
    }

    /// Starts the trial of a new configuration. If it fails, the nodes return to the last one that
    /// they have kept. The node that asks may not have known that one.
    fn start_config_trial(&mut self, id: EntryId, file: ConfigChange) {
        self.remember_text(&file.previous_text);
        self.remember_text(&file.text);
        let (kept_text, last_failed) = match self.config.take() {
            Some(config) => (config.previous_text.unwrap_or(config.text), config.last_failed),
            None => (file.previous_text, None),
        };
        self.config = Some(SharedConfig {
            id,
            text: file.text,
            is_ordered: true,
            previous_text: Some(kept_text),
            last_failed,
        });
    }

    fn end_config_trial(&mut self, id: EntryId, trial: &EntryId, failed: Option<String>) {
        let Some(config) = self.config.as_mut().filter(|config| config.id == *trial) else {
            return;
        };
        let Some(previous_text) = config.previous_text.take() else { return };
        if let Some(why) = failed {
            (config.last_failed, config.text, config.id) =
                (Some((trial.clone(), why)), previous_text, id);
        }
    }
}

/// Converts openraft's id of a log entry to the one that the rest of the program uses.
pub fn entry_id(id: &LogId) -> EntryId {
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
            ClusterCommand::HandOver { address, to, node: node("b"), ordered_by },
        );
        assert_eq!(state.handovers[&address].number, 1);
        state.apply_command(
            &id(2),
            ClusterCommand::SetCordon { node: node("b"), is_cordoned: true },
        );
        assert_eq!((state.handovers.len(), &state.cordoned), (0, &[node("b")].into()));
        let list = BTreeMap::from([(node("a"), ())]).into();
        state.apply_entry(&LogEntry { log_id: id(3), payload: EntryPayload::Membership(list) });
        assert_eq!((state.cordoned.len(), state.first_term), (0, 3));
    }

    #[test]
    fn only_the_first_of_the_first_configurations_counts() {
        let mut state = ClusterState::default();
        state.apply_command(
            &id(1),
            ClusterCommand::CommonConfig { text: "one".to_owned(), replaces: None },
        );
        state.apply_command(
            &id(2),
            ClusterCommand::CommonConfig { text: "two".to_owned(), replaces: None },
        );
        assert_eq!(state.config.unwrap().text, "one");
    }

    #[test]
    fn the_newest_texts_are_remembered() {
        let mut state = ClusterState::default();
        for n in 1..=MAX_KNOWN_TEXTS as u64 {
            let change = ConfigChange { text: n.to_string(), previous_text: (n - 1).to_string() };
            assert_eq!(state.has_had_text("0"), n > 1);
            state.apply_command(&id(n), ClusterCommand::ChangeConfig(change));
        }
        assert!(state.has_had_text("1") && !state.has_had_text("0") && state.is_within_limits());
    }

    #[test]
    fn a_configuration_is_kept_after_its_trial_or_reverted() {
        let file = |text: &str, before: &str| {
            ClusterCommand::ChangeConfig(ConfigChange {
                text: text.to_owned(),
                previous_text: before.to_owned(),
            })
        };
        let end = |index, failed: Option<&str>| ClusterCommand::EndTrial {
            id: entry_id(&id(index)),
            failed: failed.map(str::to_owned),
        };
        let mut state = ClusterState::default();
        let mut apply = |index, command| {
            state.apply_command(&id(index), command);
            let config = state.config.clone().unwrap();
            (
                config.id.index,
                config.text,
                config.previous_text,
                config.last_failed.map(|(id, _)| id.index),
            )
        };
        let shown = |id, text: &str, before: Option<&str>, failed| {
            (id, text.to_owned(), before.map(str::to_owned), failed)
        };
        assert_eq!(apply(1, file("new", "old")), shown(1, "new", Some("old"), None));
        assert_eq!(
            apply(2, end(0, None)),
            shown(1, "new", Some("old"), None),
            "the trial of another configuration"
        );
        assert_eq!(apply(3, end(1, None)), shown(1, "new", None, None));
        assert_eq!(
            apply(4, end(1, Some("late"))),
            shown(1, "new", None, None),
            "the trial has ended"
        );
        assert_eq!(apply(5, file("bad", "new")), shown(5, "bad", Some("new"), None));
        assert_eq!(apply(6, end(5, Some("b can't"))), shown(6, "new", None, Some(5)));
        assert_eq!(apply(7, file("good", "new")), shown(7, "good", Some("new"), Some(5)));
        apply(8, end(7, None));
        assert_eq!(
            apply(9, file("late", "new")),
            shown(9, "late", Some("good"), Some(5)),
            "a change that had to wait must not undo the one before it if it fails"
        );
    }
}
