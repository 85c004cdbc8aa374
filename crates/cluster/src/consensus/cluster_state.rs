//! The result of all log entries: where each address is assigned, which nodes are cordoned, the
//! shared configuration and the last changes. Pure.

use super::types::{
    AssignmentReason, ClusterCommand, ConfigChange, EntryId, HistoryEntry, HistoryEvent,
    HoldReport, LogEntry, LogId, LoggedCommand, NodeId,
};
use kube_vip_common::spread::{SpreadChange, SpreadState};
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

/// Maximum number of changes in the history.
const MAX_HISTORY_ENTRIES: usize = 48;
/// Maximum number of addresses in all these changes together.
const MAX_HISTORY_ADDRESSES: usize = 8192;
/// Maximum number of addresses in the log. Kubernetes supports 10,000 Services, and each can have two.
/// This limit and that of cordoned nodes ensure that a snapshot fits into one frame, however long the
/// names are.
pub const MAX_ASSIGNED_ADDRESSES: usize = 20_480;
const MAX_CORDONED_NODES: usize = 32;
/// Maximum length of a configuration file. The log keeps two of them while a new one is on trial.
pub const MAX_CONFIG_BYTES: usize = 48 << 10;

/// A node that has had an address for this long works again: its earlier failures no longer count.
const STEADY_HOLD_SECS: u64 = 3600;

/// The result of all log entries up to a certain one. It is the same on every member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    pub assignments: BTreeMap<IpAddr, AssignmentRecord>,
    pub cordoned: BTreeSet<NodeId>,
    /// The last changes, the newest one at the end.
    pub history: VecDeque<HistoryEntry>,
    /// The configuration file of all nodes. `None` until somebody has changed it.
    pub config: Option<SharedConfig>,
    /// The nodes that serve an address together.
    pub spread: SpreadState,
}

/// The configuration file that the members agreed on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedConfig {
    /// The log entry that this text comes from.
    pub id: EntryId,
    pub text: String,
    /// The previous configuration, while the new one is on trial.
    pub previous_text: Option<String>,
    /// The last configuration that failed its trial, and why.
    pub last_failed: Option<(EntryId, String)>,
}

/// The node that should have an address, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignmentRecord {
    /// The log entry of the assignment.
    pub id: EntryId,
    pub to: NodeId,
    /// The random number of the daemon's process that should hold the address.
    pub run: u64,
    pub reason: AssignmentReason,
    /// A node has held the address since it was added to the configuration. Before that, another
    /// machine on the network may be using it.
    pub was_held: bool,
}

impl ClusterState {
    /// Returns true if a correct leader could have let the state become this large.
    pub fn is_within_limits(&self) -> bool {
        let texts =
            self.config.iter().flat_map(|config| config.previous_text.iter().chain([&config.text]));
        self.assignments.len() <= MAX_ASSIGNED_ADDRESSES
            && self.cordoned.len() <= MAX_CORDONED_NODES
            && self.history.len() <= MAX_HISTORY_ENTRIES
            && texts.into_iter().all(|text| text.len() <= MAX_CONFIG_BYTES)
            && self.spread.is_within_limits()
    }

    /// Returns true if a failure of any node moved the address recently.
    pub fn has_failed(&self, address: IpAddr) -> bool {
        let is_failure = |entry: &HistoryEntry| {
            entry.event.assignment_of(address).is_some_and(|(_, _, reason)| reason.is_failure())
        };
        self.history.iter().any(is_failure)
    }

    /// Returns how often in a row the node has failed soon after it got the address, and when it
    /// last failed, in seconds since 1970.
    pub fn failures(&self, address: IpAddr, node: &NodeId) -> (u32, u64) {
        let (mut count, mut last_failed, mut got_at) = (0, 0, 0);
        for entry in &self.history {
            let Some((from, to, reason)) = entry.event.assignment_of(address) else { continue };
            if to == node && from != Some(node) {
                got_at = entry.unix_secs;
            } else if from == Some(node) && to != node {
                if entry.unix_secs.saturating_sub(got_at) >= STEADY_HOLD_SECS {
                    count = 0;
                }
                if reason.is_failure() {
                    (count, last_failed) = (count + 1, entry.unix_secs);
                }
            }
        }
        (count, last_failed)
    }

    /// Returns the state after these entries.
    pub fn with_entries<'a>(&self, entries: impl Iterator<Item = &'a LogEntry>) -> Self {
        let mut state = self.clone();
        for entry in entries {
            if let EntryPayload::Normal(logged) = &entry.payload {
                state.apply_command(&entry.log_id, logged.clone());
            }
        }
        state
    }

    /// Applies the next log entry.
    pub fn apply_command(&mut self, id: &LogId, logged: LoggedCommand) {
        let LoggedCommand { unix_secs, requested_by, command } = logged;
        let event = match command {
            ClusterCommand::Assign { addresses, to, run, reason } => {
                let record =
                    AssignmentRecord { id: entry_id(id), to, run, reason, was_held: false };
                return self.assign(&addresses, record, unix_secs, requested_by);
            }
            ClusterCommand::RemoveAddresses(addresses) => {
                return self.remove(&addresses, unix_secs, &requested_by);
            }
            ClusterCommand::ChangeSlots(changes) => {
                return changes.iter().for_each(|change| _ = self.spread.apply(change));
            }
            ClusterCommand::SetCordon { node, is_cordoned } => {
                let changed = if is_cordoned {
                    self.cordoned.insert(node.clone())
                } else {
                    self.cordoned.remove(&node)
                };
                if !changed {
                    return;
                }
                HistoryEvent::CordonSet { node, is_cordoned }
            }
            ClusterCommand::ChangeConfig(file) => {
                return self.start_config_trial(entry_id(id), file);
            }
            ClusterCommand::EndTrial { id: of, failed } => {
                return self.end_config_trial(entry_id(id), &of, failed);
            }
            ClusterCommand::ConfirmHolds(reports) => {
                reports.iter().for_each(|r| self.record_holder(&requested_by, r, unix_secs));
                return;
            }
        };
        self.add_history(unix_secs, requested_by, event);
    }

    /// Assigns addresses to a node. `was_held` in `record` doesn't matter.
    fn assign(
        &mut self,
        addresses: &[IpAddr],
        record: AssignmentRecord,
        unix_secs: u64,
        requested_by: NodeId,
    ) {
        let mut moved = BTreeMap::<Option<NodeId>, BTreeSet<IpAddr>>::new();
        for address in addresses {
            let was_held = self.assignments.get(address).is_some_and(|previous| previous.was_held);
            let new = AssignmentRecord { was_held, ..record.clone() };
            let from = self.assignments.insert(*address, new).map(|previous| previous.to);
            moved.entry(from).or_default().insert(*address);
        }
        for (from, mut addresses) in moved {
            let Some(address) = addresses.pop_first() else { continue };
            let (to, others) = (record.to.clone(), addresses.into_iter().collect());
            let event = HistoryEvent::Assigned { address, from, to, reason: record.reason, others };
            self.add_history(unix_secs, requested_by.clone(), event);
        }
    }

    fn remove(&mut self, addresses: &[IpAddr], unix_secs: u64, requested_by: &NodeId) {
        for &address in addresses {
            self.spread.apply(&SpreadChange::Remove(address));
            if let Some(previous) = self.assignments.remove(&address) {
                let event = HistoryEvent::AddressRemoved { address, from: previous.to };
                self.add_history(unix_secs, requested_by.clone(), event);
            }
        }
    }

    fn add_history(&mut self, unix_secs: u64, requested_by: NodeId, event: HistoryEvent) {
        self.history.push_back(HistoryEntry { unix_secs, requested_by, event, outage_ms: None });
        let address_count = |history: &VecDeque<HistoryEntry>| -> usize {
            history.iter().map(|entry| entry.event.address_count()).sum()
        };
        while self.history.len() > MAX_HISTORY_ENTRIES
            || address_count(&self.history) > MAX_HISTORY_ADDRESSES
        {
            self.history.pop_front();
        }
    }

    /// Starts the trial of a new configuration.
    fn start_config_trial(&mut self, id: EntryId, file: ConfigChange) {
        let last_failed = self.config.take().and_then(|config| config.last_failed);
        self.config = Some(SharedConfig {
            id,
            text: file.text,
            previous_text: Some(file.previous_text),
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

    /// Records that `holder` has the address, and for how long no node had it before.
    ///
    /// Only the holder knows these times, because the log gets a takeover late. If it reports
    /// several, the longest counts: its clock may have been set in between. The same applies to
    /// addresses that moved together.
    fn record_holder(&mut self, holder: &NodeId, report: &HoldReport, unix_secs: u64) {
        let Some(record) = self
            .assignments
            .get_mut(&report.address)
            .filter(|record| record.id == report.assignment && record.to == *holder)
        else {
            return;
        };
        record.was_held = true;
        let is_its_assignment =
            |change: &HistoryEntry| change.event.assignment_of(report.address).is_some();
        let Some(index) = self.history.iter().rposition(is_its_assignment) else { return };
        let previous_secs = index.checked_sub(1).map_or(0, |index| self.history[index].unix_secs);
        let change = &mut self.history[index];
        if report.outage_ms > change.outage_ms
            && matches!(change.event, HistoryEvent::Assigned { from: Some(_), .. })
        {
            let since = unix_secs.saturating_sub(report.held_secs);
            (change.outage_ms, change.unix_secs) = (report.outage_ms, since.max(previous_secs));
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
    use kube_vip_common::encoding;

    fn node(id: &str) -> NodeId {
        NodeId::new(id).unwrap()
    }

    fn id(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: 3, node_id: node("a") }, index }
    }

    #[test]
    fn commands_change_assignments_cordons_and_history() {
        let (address, mut state, mut index) =
            ("192.168.0.12".parse().unwrap(), ClusterState::default(), 0);
        let mut apply = |state: &mut ClusterState, command| {
            index += 1;
            state.apply_command(
                &id(index),
                LoggedCommand { unix_secs: index, requested_by: node("c"), command },
            );
        };
        let assign = |to: &str, why| ClusterCommand::Assign {
            addresses: vec![address],
            to: node(to),
            run: 7,
            reason: why,
        };
        apply(&mut state, assign("a", AssignmentReason::First));
        apply(&mut state, assign("b", AssignmentReason::Order));
        apply(&mut state, ClusterCommand::SetCordon { node: node("a"), is_cordoned: true });
        apply(&mut state, ClusterCommand::SetCordon { node: node("a"), is_cordoned: true });
        let placed = AssignmentRecord {
            id: EntryId { term: 3, leader: node("a"), index: 2 },
            to: node("b"),
            run: 7,
            reason: AssignmentReason::Order,
            was_held: false,
        };
        assert_eq!((&state.assignments[&address], &state.cordoned), (&placed, &[node("a")].into()));
        let moved = HistoryEvent::Assigned {
            address,
            from: Some(node("a")),
            to: node("b"),
            reason: AssignmentReason::Order,
            others: Vec::new(),
        };
        assert_eq!(
            state.history[1],
            HistoryEntry { unix_secs: 2, requested_by: node("c"), event: moved, outage_ms: None }
        );
        assert_eq!(state.history.len(), 3, "a command without effect is not in the history");
        apply(&mut state, ClusterCommand::SetCordon { node: node("a"), is_cordoned: false });
        apply(&mut state, ClusterCommand::RemoveAddresses(vec![address]));
        assert!(state.assignments.is_empty() && state.cordoned.is_empty());
        (0..200).for_each(|_| apply(&mut state, assign("a", AssignmentReason::Silent)));
        assert_eq!(
            (state.history.len(), state.history.back().unwrap().unix_secs),
            (MAX_HISTORY_ENTRIES, 206)
        );
    }

    #[test]
    fn addresses_that_move_together_are_one_change() {
        let (mut state, address) =
            (ClusterState::default(), |n: u32| IpAddr::from(n.to_be_bytes()));
        let mut apply = |index, by: &str, command| {
            let logged = LoggedCommand { unix_secs: index, requested_by: node(by), command };
            state.apply_command(&id(index), logged);
        };
        let assign = |addresses: std::ops::Range<u32>, to: &str, reason| ClusterCommand::Assign {
            addresses: addresses.map(address).collect(),
            to: node(to),
            run: 7,
            reason,
        };
        apply(1, "a", assign(0..300, "a", AssignmentReason::First));
        apply(2, "a", assign(300..500, "b", AssignmentReason::First));
        apply(3, "a", assign(100..400, "c", AssignmentReason::TookOver));
        let report = |n, ms| HoldReport {
            address: address(n),
            assignment: entry_id(&id(3)),
            held_secs: 0,
            outage_ms: Some(ms),
        };
        apply(4, "c", ClusterCommand::ConfirmHolds(vec![report(100, 70), report(200, 80)]));
        let counts: Vec<_> = state
            .history
            .iter()
            .map(|change| (change.event.address_count(), change.outage_ms))
            .collect();
        assert_eq!(counts, [(300, None), (200, None), (200, Some(80)), (100, None)]);
        let failures = |n, id: &str| state.failures(address(n), &node(id)).0;
        assert_eq!([failures(150, "a"), failures(350, "b"), failures(50, "a")], [1, 1, 0]);
        assert!(state.assignments[&address(200)].was_held);
    }

    #[test]
    fn only_the_new_holder_reports_the_outage_and_the_longest_counts() {
        let (address, mut state) = ("192.168.0.12".parse().unwrap(), ClusterState::default());
        let assign = |to: &str| ClusterCommand::Assign {
            addresses: vec![address],
            to: node(to),
            run: 7,
            reason: AssignmentReason::Order,
        };
        let outage = |index, ms| {
            ClusterCommand::ConfirmHolds(vec![HoldReport {
                address,
                assignment: entry_id(&id(index)),
                held_secs: 45,
                outage_ms: Some(ms),
            }])
        };
        for (index, by, command, known) in [
            (0, "a", outage(0, 1), vec![]),
            (1, "a", assign("a"), vec![None]),
            (2, "a", outage(1, 2), vec![None]), // there was no earlier holder
            (3, "a", assign("b"), vec![None, None]),
            (4, "a", outage(3, 3), vec![None, None]), // not the holder
            (5, "b", outage(1, 4), vec![None, None]), // an older assignment
            (6, "b", outage(3, 5), vec![None, Some(5)]),
            (7, "b", outage(3, 4), vec![None, Some(5)]),
        ] {
            state.apply_command(
                &id(index),
                LoggedCommand { unix_secs: 100 + index * 10, requested_by: node(by), command },
            );
            assert_eq!(
                state.history.iter().map(|change| change.outage_ms).collect::<Vec<_>>(),
                known,
                "entry {index}"
            );
        }
        assert_eq!(
            state.history[1].unix_secs, 115,
            "the holder had the address before the log recorded it"
        );
        assert!(state.assignments[&address].was_held);
    }

    /// Together with the list of members, it has to fit into a frame.
    #[test]
    fn the_largest_state_can_be_sent() {
        use kube_vip_common::spread::{ALL_SLOTS, MAX_SERVERS, MAX_SPREAD_ADDRESSES, Server, SlotTable};
        let name = |n: usize| node(&format!("{n:0>64}"));
        let mut state = ClusterState {
            cordoned: (0..MAX_CORDONED_NODES).map(name).collect(),
            ..ClusterState::default()
        };
        let addresses: Vec<IpAddr> = (0..MAX_ASSIGNED_ADDRESSES as u128)
            .map(|n| IpAddr::from((n + (1 << 127)).to_be_bytes()))
            .collect();
        for n in 0..MAX_HISTORY_ENTRIES * 2 {
            let id =
                LogId { leader_id: LeaderId { term: 1 << 52, node_id: name(n) }, index: 1 << 52 };
            // The last changes contain all addresses, and fill the history.
            let mut parts = addresses.chunks(MAX_HISTORY_ADDRESSES / 2);
            let some = parts.nth(MAX_HISTORY_ENTRIES * 2 - 1 - n).unwrap_or(&addresses[n..=n]);
            let assign = ClusterCommand::Assign {
                addresses: some.to_vec(),
                to: name(n),
                run: u64::MAX,
                reason: AssignmentReason::TookOver,
            };
            let report = |address: &IpAddr| HoldReport {
                address: *address,
                assignment: entry_id(&id),
                held_secs: 0,
                outage_ms: Some(u32::MAX),
            };
            let confirm = ClusterCommand::ConfirmHolds(some.iter().map(report).collect());
            for command in [assign, confirm] {
                state.apply_command(
                    &id,
                    LoggedCommand { unix_secs: 1 << 34, requested_by: name(n), command },
                );
            }
        }
        let text = "x".repeat(MAX_CONFIG_BYTES);
        let file = ConfigChange { text: text.clone(), previous_text: text };
        state.apply_command(
            &id(1),
            LoggedCommand {
                unix_secs: 0,
                requested_by: name(0),
                command: ClusterCommand::ChangeConfig(file),
            },
        );
        let server = |n| Server {
            node: name(n),
            address: addresses[0],
            weight: 1,
            is_reachable: true,
            owned: ALL_SLOTS,
            next: ALL_SLOTS,
            former: ALL_SLOTS,
        };
        let servers = (0..MAX_SERVERS).map(server).collect();
        let table = SlotTable { address: addresses[0], version: 1 << 52, is_known: true, servers };
        state.spread.tables = vec![table; MAX_SPREAD_ADDRESSES];
        assert!(encoding::encode(&state.spread).unwrap().len() < 90 << 10, "the keeper's limit");
        assert!(state.is_within_limits() && state.assignments.len() == MAX_ASSIGNED_ADDRESSES);
        let bytes = encoding::encode(&state).unwrap().len();
        assert!(bytes < crate::peers::frame::MAX_FRAME_BYTES - (4 << 10), "{bytes}");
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
            state.apply_command(
                &id(index),
                LoggedCommand { unix_secs: 0, requested_by: node("a"), command },
            );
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
    }
}
