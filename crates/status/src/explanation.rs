//! Describes in one sentence where an address is, or why nobody has it and what to do. `status`,
//! the log and the service manager all show the same text.

use super::outlook::Outlook;
use super::{AddressStatus, LeaseStatus, NodeStatus, PeerStatus, pair};
use kube_vip_common::text::{join_all, join_first, join_with};
use log::Level;
use std::collections::BTreeMap;

/// The log reports an address without a holder after this many seconds. A start and a takeover are
/// shorter.
const ALARM_DELAY_SECS: u64 = 5;

/// The log reports that the loss of a machine would be an outage after this many seconds. A restart
/// of another node is shorter.
const OUTLOOK_DELAY_SECS: u64 = 60;

/// What to do if the nodes can't agree on changes any more.
pub const STUCK_ADVICE: &str = "most nodes are connected, but this one hasn't had a leader for a minute, so `handover` and `cordon` don't work. Run `sudo kube-vip recover` \
                         on this node";

/// Describes that the configuration file can't be used. `problem` has one or more lines.
pub fn describe_last_config(problem: &str) -> String {
    let lines: Vec<&str> = problem.lines().collect();
    format!(
        "this node continues with the last configuration that worked, because it can't use the file: {}. Correct that, then run `sudo kube-vip reload`",
        join_first(&lines, "; ")
    )
}

/// Returns e.g. `10.0.0.100 has been on pi1 for 3 d 4 h`.
pub fn describe_address(s: &NodeStatus, a: &AddressStatus) -> String {
    let duration_since = |since: Option<u64>| {
        since.map(|since| format!(" for {}", format_elapsed(s.at.saturating_sub(since) * 1000)))
    };
    let group = match &a.moves_with {
        Some(first) => format!(", and moves together with {first}"),
        None => String::new(),
    };
    match a.holder.as_ref().filter(|_| s.lost_address.is_none()) {
        Some(holder) => match duration_since(a.held_since) {
            Some(duration) => format!("{} has been on {holder}{duration}{group}", a.address),
            None => format!("{} is on {holder}{group}", a.address),
        },
        None if a.lease.is_none() && explain_isolation(s).is_some() => {
            format!("{}: {}", a.address, explain_no_holder(s, a))
        }
        None => {
            format!(
                "{}: NOBODY HOLDS IT{}. {}",
                a.address,
                duration_since(a.nobody_since).unwrap_or_default(),
                explain_no_holder(s, a)
            )
        }
    }
}

/// Describes all addresses without times, so that the text only changes if something happens.
pub fn summarize_addresses(s: &NodeStatus) -> String {
    let (held, lost): (Vec<_>, Vec<_>) = s.addresses.iter().partition(|a| a.holder.is_some());
    let describe_lost =
        |a: &&AddressStatus| match explain_isolation(s).filter(|_| a.lease.is_none()) {
            Some(reason) => format!("{}: {reason}", join_addresses(&lost)),
            None => format!("NOBODY HOLDS {}. {}", join_addresses(&lost), explain_no_holder(s, a)),
        };
    let mut parts: Vec<String> = lost.iter().take(1).map(describe_lost).collect();
    parts.extend(
        held.iter()
            .take(20)
            .map(|a| format!("{} is on {}", a.address, a.holder.as_deref().unwrap_or_default())),
    );
    parts.extend(s.cordoned.then(|| format!("{} is cordoned", s.id)));
    parts.join("; ")
}

fn join_addresses(addresses: &[&AddressStatus]) -> String {
    join_first(&addresses.iter().map(|a| &a.address).collect::<Vec<_>>(), ", ")
}

/// Sets `problem` of each address without a holder.
pub fn fill_problems(s: &mut NodeStatus) {
    let explain = |a: &AddressStatus| a.holder.is_none().then(|| explain_no_holder(s, a));
    let problems: Vec<Option<String>> = s.addresses.iter().map(explain).collect();
    s.addresses.iter_mut().zip(problems).for_each(|(a, problem)| a.problem = problem);
}

/// If this node can't know who has an address, although other nodes may know it, returns the reason
/// and what to do.
pub fn explain_isolation(s: &NodeStatus) -> Option<String> {
    if let Some(address) = s.lost_address.as_ref().filter(|_| !s.majority) {
        return Some(format!(
            "this machine has lost its own address, {address}. If all machines have new addresses (a new router), write them into the configuration on every machine, restart kube-vip on each, and run `sudo kube-vip reload` on one. Otherwise give it back, or run `sudo kube-vip node replace {}:NEW_ADDRESS` on another node, and here `sudo kube-vip join` with that node's address",
            s.id
        ));
    }
    if let Some(peer) =
        s.peers.iter().find(|peer| !s.majority && !peer.is_reachable() && peer.refuses)
    {
        return Some(format!(
            "{} refuses this node: {}",
            peer.id,
            peer.problem.as_deref().unwrap_or_default()
        ));
    }
    (s.role == "joining").then(|| {
        "this node has no vote yet, so it doesn't know who has the address. It gets one when the configurations of most nodes list it: check that with `kube-vip node list` on another node"
            .to_owned()
    })
}

/// Returns why another node shouldn't stop yet, as far as that depends on this one. `None`: it is ready.
pub fn explain_not_ready(s: &NodeStatus) -> Option<String> {
    if s.addresses.iter().any(|a| a.lease == Some(LeaseStatus::NoApiServer)) {
        return Some("it can't read the Lease".to_owned());
    }
    match &s.role[..] {
        "quiet" | "joining" => Some("it has just started".to_owned()),
        // Without that port, the role only says who has the Lease.
        "single" | "leader" | "follower" if !s.majority && s.voters.is_empty() => {
            Some("it has no port for other nodes".to_owned())
        }
        // A cluster that replaces a Lease is only founded when the last old Pod has ended.
        _ if !s.majority && !s.voters.is_empty() => Some(explain_no_majority(s)),
        _ => None,
    }
}

/// Returns why no holder of the address is known, and what to do.
fn explain_no_holder(s: &NodeStatus, a: &AddressStatus) -> String {
    let can_hold = |fit: Option<bool>| fit != Some(false);
    if let Some(reason) = explain_isolation(s).filter(|_| a.lease.is_none()) {
        return reason;
    }
    // The other nodes still count as connected for a moment after the cable was pulled, so check
    // this first.
    if a.link_down {
        return format!("{}. Another node may have the address", explain_no_link(a));
    }
    if a.lease == Some(LeaseStatus::NoApiServer) {
        return "This node can't read its Lease. Check the API servers; the log has their last error".to_owned();
    }
    if a.lease.is_none() && !s.majority {
        return pair::explain_no_holder(s, a).unwrap_or_else(|| explain_no_majority(s));
    }
    if let Some(mac) = &a.last_claim {
        return format!(
            "Another machine ({mac}) uses it, so no node takes it. Give that machine another address, or choose one for kube-vip that your router doesn't assign to anybody"
        );
    }
    if a.lease.is_some() {
        return match &a.obstacle {
            Some(obstacle) => {
                format!("No node has its Lease, and this one can't have it: {obstacle}")
            }
            None => {
                "A node takes it as soon as no earlier holder of its Lease can have it".to_owned()
            }
        };
    }
    match &a.wanted_on {
        _ if s.role == "quiet" => {
            "The nodes have just started. They wait for a few seconds, because another node may still have it from before".to_owned()
        }
        _ if !a.fit && !s.peers.iter().any(|p| p.is_reachable() && can_hold(p.fit)) => {
            // Nodes that have just started, or just got this address, can't have it yet.
            if a.nobody_since.is_some_and(|since| s.at < since + ALARM_DELAY_SECS) {
                return "A node takes it in a few seconds".to_owned();
            }
            if let (true, Some(obstacle)) = (s.peers.is_empty(), &a.obstacle) {
                return format!("This node can't have it: {obstacle}");
            }
            "None of the connected nodes can have it. `kube-vip status` on each of them shows why".to_owned()
        }
        Some(node) => format!("{node} is about to take it"),
        None => "A node is about to take it".to_owned(),
    }
}

/// Returns why this node can't have an address whose interface doesn't work.
pub fn explain_no_link(a: &AddressStatus) -> String {
    match &a.interface[..] {
        name if a.interface_missing => format!(
            "There is no {name} here. If it was renamed, restart kube-vip: `sudo systemctl restart kube-vip`"
        ),
        "" => "No interface here is in its network".to_owned(),
        name => format!("{name} has no link here. Check its cable, and `ip link`"),
    }
}

/// Returns e.g. `pi1 doesn't hear the other nodes on eth1. Check the switch there`.
pub fn explain_unheard(s: &NodeStatus, a: &AddressStatus) -> Option<String> {
    let others = match &a.unheard_nodes[..] {
        [] => return None,
        [id] if *id == s.id => "the other nodes".to_owned(),
        ids => join_first(ids, " and "),
    };
    Some(format!("{} doesn't hear {others} on {}. Check the switch there", s.id, a.interface))
}

/// Plans a drill: returns the address, its holder and the other nodes that can have it, separated
/// by spaces.
///
/// # Errors
/// Why it isn't a good time to move the address.
pub fn plan_drill(s: &NodeStatus, a: &AddressStatus) -> Result<String, String> {
    let lacks_address = |peer: &&PeerStatus| {
        peer.file.iter().flat_map(|file| &file.lacks).any(|lacked| lacked.to_string() == a.address)
    };
    if let Some(peer) = s.peers.iter().filter(|peer| peer.fit == Some(true)).find(lacks_address) {
        return Err(format!(
            "{} has no {} in its file. Add it there, then run `kube-vip reload`",
            peer.id, a.address
        ));
    }
    let Some(holder) = &a.holder else { return Err(describe_address(s, a)) };
    if a.lease.is_some() {
        return Err(format!(
            "a Lease chooses who gets {}. Try `kube-vip handover` on {holder}",
            a.address
        ));
    }
    if let Some(lost) = s.peers.iter().find(|peer| !peer.is_reachable()) {
        return Err(format!("{} doesn't answer. Wait until all nodes are connected", lost.id));
    }
    let peers = s.peers.iter().filter(|peer| peer.fit == Some(true)).map(|peer| &peer.id);
    let others: Vec<&str> = peers
        .chain(a.fit.then_some(&s.id))
        .filter(|id| *id != holder)
        .map(String::as_str)
        .collect();
    if others.is_empty() {
        return Err(format!("no other node can have {} at the moment", a.address));
    }
    Ok(format!("{} {holder} {}", a.address, others.join(" ")))
}

/// Returns e.g. `1 of 3 nodes is available, but 2 are needed. pi1 and pi3 don't answer: start one
/// of them`.
pub fn explain_no_majority(s: &NodeStatus) -> String {
    if let Some(reason) = explain_isolation(s) {
        return reason;
    }
    if let Some(partner) = pair::partner(s).filter(|it| !it.is_reachable()) {
        return format!(
            "that needs both machines, and {} doesn't answer. {}",
            partner.id,
            pair::RECOVER_ADVICE
        );
    }
    // Until the nodes have agreed on the members, the configured ones count.
    let configured: Vec<&str> =
        s.peers.iter().map(|peer| &peer.id[..]).chain([&s.id[..]]).collect();
    let voters: Vec<&str> = s.voters.iter().map(String::as_str).collect();
    let members = if voters.is_empty() { &configured } else { &voters };
    let is_available =
        |id: &str| id == s.id || s.peers.iter().any(|peer| peer.id == id && peer.is_reachable());
    let silent: Vec<&str> = members.iter().copied().filter(|id| !is_available(id)).collect();
    let (available, needed) = (members.len() - silent.len(), members.len() / 2 + 1);
    let advice = match &silent[..] {
        [] if s.peers.is_empty() => return "This node hasn't found its cluster yet".to_owned(),
        [] => return "The nodes have just connected to each other".to_owned(),
        [id] => format!("{id} doesn't answer: start it"),
        silent => {
            let count = match needed.saturating_sub(available) {
                0 | 1 => "one".to_owned(),
                count => count.to_string(),
            };
            format!("{} don't answer: start {count} of them", join_with(silent, "and"))
        }
    };
    let removed: Vec<&&str> = silent.iter().filter(|id| !configured.contains(id)).collect();
    let removed = match removed.is_empty() {
        true => String::new(),
        false => format!(
            ". {} left the configuration, but can only lose the vote when {needed} nodes run",
            join_with(removed, "and")
        ),
    };
    format!(
        "{available} of {} nodes {} available, but {needed} are needed. {advice}{removed}",
        members.len(),
        if available == 1 { "is" } else { "are" }
    )
}

/// Maximum number of log lines at once. Thousands of addresses can lose their holder together.
const MAX_ALARM_LINES: usize = 20;

/// Decides when to log that an address has no holder, that it has one again, and that the nodes
/// can't agree on changes. Each is logged once.
#[derive(Debug, Default)]
pub struct HolderAlarm {
    /// Addresses that were reported without a holder, and since when they had none.
    without_holder: BTreeMap<String, u64>,
    stuck: bool,
    /// What would happen if a machine failed, and since when that is so.
    outlook: Option<(Outlook, u64)>,
    /// The last outlook in the log. Initially, nothing is wrong.
    logged_outlook: Option<Outlook>,
}

impl HolderAlarm {
    /// Returns the new messages for the log.
    pub fn update(&mut self, s: &NodeStatus) -> Vec<(Level, String)> {
        let mut messages = Vec::new();
        if s.stuck && !self.stuck {
            messages.push((Level::Warn, STUCK_ADVICE.to_owned()));
        }
        self.stuck = s.stuck;
        messages.extend(self.update_outlook(s));
        for a in &s.addresses {
            match (&a.holder, a.nobody_since) {
                (Some(holder), _) => {
                    if let Some(since) = self.without_holder.remove(&a.address) {
                        let duration = format_elapsed(s.at.saturating_sub(since) * 1000);
                        // Other nodes may have known the holder the whole time.
                        messages.push((
                            Level::Info,
                            format!(
                                "{} is on {holder}. For {duration}, this node didn't know who had it",
                                a.address
                            ),
                        ));
                    }
                }
                (None, Some(since))
                    if s.at >= since + ALARM_DELAY_SECS
                        && !self.without_holder.contains_key(&a.address) =>
                {
                    self.without_holder.insert(a.address.clone(), since);
                    messages.push((Level::Warn, describe_address(s, a)));
                }
                _ => {}
            }
        }
        if messages.len() > MAX_ALARM_LINES {
            let more = messages.len() - MAX_ALARM_LINES;
            messages.truncate(MAX_ALARM_LINES);
            let text = format!("and {more} more lines like these: see `kube-vip status`");
            messages.push((Level::Info, text));
        }
        messages
    }

    /// Returns the outlook if it has changed for good. A node that restarts is no news.
    fn update_outlook(&mut self, s: &NodeStatus) -> Option<(Level, String)> {
        let outlook = s.outlook.as_ref()?;
        let since = match &self.outlook {
            Some((known, since)) if known == outlook => *since,
            _ => s.at,
        };
        self.outlook = Some((outlook.clone(), since));
        let was_safe = self.logged_outlook.as_ref().is_none_or(|logged| logged.is_safe);
        if s.at < since + OUTLOOK_DELAY_SECS
            || self.logged_outlook.as_ref() == Some(outlook)
            || was_safe && outlook.is_safe
        {
            return None;
        }
        self.logged_outlook = Some(outlook.clone());
        let level = if outlook.is_safe { Level::Info } else { Level::Warn };
        Some((level, outlook.text.clone()))
    }
}

/// Formats a duration, e.g. `3 d 4 h`.
pub fn format_elapsed(ms: u64) -> String {
    let s = ms / 1000;
    match (s / 86400, s / 3600 % 24, s / 60 % 60, s % 60) {
        (0, 0, 0, s) => format!("{s} s"),
        (0, 0, m, s) => format!("{m} min {s} s"),
        (0, h, m, _) => format!("{h} h {m} min"),
        (d, h, _, _) => format!("{d} d {h} h"),
    }
}

/// Formats the length of an outage, e.g. `243 ms` or `3 h 2 min`.
pub fn format_outage(ms: u64) -> String {
    if ms < 10_000 { format!("{ms} ms") } else { format_elapsed(ms) }
}

/// What to check if the holder can't reach a node that wants to serve.
pub const UNREACHABLE_SERVER: &str = "it is down, or not in the same layer-2 network, or a switch or \
    hypervisor doesn't let it send packets from the shared address";

/// Returns each node's share of the clients, e.g. `a (50 %), b (50 %), c (0 %, draining)`.
pub fn describe_servers(servers: &[super::ServerStatus]) -> String {
    let describe = |server: &super::ServerStatus| {
        let state = match (server.reachable, server.draining) {
            (false, _) => ", unreachable",
            (true, true) if server.percent > 0 => ", not ready", // and no other node is
            (true, true) => ", draining",
            (true, false) => "",
        };
        format!("{} ({} %{state})", server.node, server.percent)
    };
    join_all(servers.iter().map(describe))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of pi2. Each peer has its id and true if it is connected.
    fn snapshot(peers: &[(&str, bool)], holder: Option<&str>) -> NodeStatus {
        let peer = |(id, here): &(&str, bool)| PeerStatus {
            id: (*id).into(),
            last_contact_ms: here.then_some(10),
            fit: Some(true),
            ..PeerStatus::default()
        };
        let address = AddressStatus {
            address: "10.0.0.100".into(),
            holder: holder.map(str::to_owned),
            held_since: holder.map(|_| 1000),
            nobody_since: holder.is_none().then_some(1000),
            fit: true,
            ..AddressStatus::default()
        };
        let peers: Vec<PeerStatus> = peers.iter().map(peer).collect();
        let here = peers.iter().filter(|peer| peer.is_reachable()).count() + 1;
        let majority = here * 2 > peers.len() + 1;
        NodeStatus {
            id: "pi2".into(),
            at: 1020,
            majority,
            peers,
            addresses: vec![address],
            ..NodeStatus::default()
        }
    }

    #[test]
    fn describes_where_an_address_is_or_what_to_do() {
        let lost = "10.0.0.100: NOBODY HOLDS IT for 20 s. ";
        for (peers, expected) in [
            (
                &[("pi1", false), ("pi3", false)][..],
                "1 of 3 nodes is available, but 2 are needed. pi1 and pi3 don't answer: start one of them",
            ),
            (
                &[("pi1", false)],
                "1 of 2 nodes is available, but 2 are needed. pi1 doesn't answer: start it",
            ),
            (
                &[("a", true), ("b", false), ("c", false), ("d", false)],
                "2 of 5 nodes are available, but 3 are needed. b, c and d don't answer: start one of them",
            ),
            (
                &[("a", false), ("b", false), ("c", false), ("d", false)],
                "1 of 5 nodes is available, but 3 are needed. a, b, c and d don't answer: start 2 of them",
            ),
            (&[("pi1", true), ("pi3", false)], "A node is about to take it"),
        ] {
            let s = snapshot(peers, None);
            assert_eq!(describe_address(&s, &s.addresses[0]), format!("{lost}{expected}"));
        }
        let mut s = snapshot(&[("pi1", false), ("pi3", false)], None);
        (s.addresses[0].link_down, s.addresses[0].interface) = (true, "eth0".into());
        for majority in [false, true] {
            s.majority = majority;
            assert!(
                describe_address(&s, &s.addresses[0])
                    .starts_with(&format!("{lost}eth0 has no link here. Check its cable"))
            );
        }
        let s = snapshot(&[("pi1", true), ("pi3", true)], Some("pi1"));
        assert_eq!(describe_address(&s, &s.addresses[0]), "10.0.0.100 has been on pi1 for 20 s");
        assert_eq!(summarize_addresses(&s), "10.0.0.100 is on pi1");
    }

    #[test]
    fn nodes_without_a_vote_or_connection_raise_no_alarm() {
        let mut s = snapshot(&[("pi1", false), ("pi3", false)], None);
        (s.peers[1].refuses, s.peers[1].problem) = (true, Some("it has another secret".into()));
        let expected = "10.0.0.100: pi3 refuses this node: it has another secret";
        assert_eq!(
            (describe_address(&s, &s.addresses[0]), summarize_addresses(&s)),
            (expected.to_owned(), expected.to_owned())
        );
        s.majority = true;
        assert!(
            describe_address(&s, &s.addresses[0]).contains("NOBODY HOLDS IT"),
            "the other nodes are a majority"
        );

        let mut s = snapshot(&[("pi1", true), ("pi3", true)], None);
        s.role = "joining".into();
        s.addresses[0].last_claim = Some("02:99:00:00:00:07".into());
        assert!(
            describe_address(&s, &s.addresses[0])
                .starts_with("10.0.0.100: this node has no vote yet")
        );
        assert!(summarize_addresses(&s).starts_with("10.0.0.100: this node has no vote yet"));
    }

    #[test]
    fn explains_what_to_do_after_changes_of_the_machine() {
        let mut s = snapshot(&[("pi1", false), ("pi3", false)], None);
        s.addresses[0].interface = "eth0".into();
        (s.addresses[0].link_down, s.addresses[0].interface_missing) = (true, true);
        let text = describe_address(&s, &s.addresses[0]);
        assert!(text.contains("There is no eth0 here. If it was renamed, restart"), "{text}");
        s.lost_address = Some("10.0.0.2".into());
        let text = describe_address(&s, &s.addresses[0]);
        assert!(
            text.starts_with("10.0.0.100: this machine has lost its own address, 10.0.0.2")
                && text.contains("kube-vip node replace pi2:"),
            "{text}"
        );
    }

    #[test]
    fn explains_if_no_connected_node_can_have_the_address() {
        let mut s = snapshot(&[("pi1", true)], None);
        s.addresses[0].fit = false;
        s.peers[0].fit = Some(false);
        assert!(
            describe_address(&s, &s.addresses[0])
                .contains("None of the connected nodes can have it")
        );
        s.at = 1004;
        assert!(
            describe_address(&s, &s.addresses[0]).ends_with("A node takes it in a few seconds")
        );
    }

    #[test]
    fn a_drill_needs_all_nodes() {
        let plan = |peers: &[(&str, bool)], holder| {
            let s = snapshot(peers, holder);
            plan_drill(&s, &s.addresses[0])
        };
        assert_eq!(
            plan(&[("pi1", true), ("pi3", true)], Some("pi1")).as_deref(),
            Ok("10.0.0.100 pi1 pi3 pi2")
        );
        assert!(
            plan(&[("pi1", true), ("pi3", false)], Some("pi1"))
                .is_err_and(|reason| reason.starts_with("pi3 doesn't answer"))
        );
        assert!(
            plan(&[("pi1", true), ("pi3", true)], None)
                .is_err_and(|reason| reason.contains("NOBODY HOLDS IT"))
        );
        assert_eq!(
            plan(&[], Some("pi2")),
            Err("no other node can have 10.0.0.100 at the moment".to_owned())
        );
    }

    #[test]
    fn a_weakness_is_logged_once_it_lasts_and_so_is_its_end() {
        let mut alarm = HolderAlarm::default();
        let mut update = |at, is_safe| {
            let text = if is_safe { "survives" } else { "if pi1 fails" };
            let outlook = Some(Outlook { is_safe, text: text.into() });
            let s = NodeStatus { at, outlook, ..snapshot(&[], Some("pi1")) };
            alarm.update(&s).into_iter().map(|(_, text)| text).collect::<String>()
        };
        let expected = [
            (0, true, ""),
            (100, true, ""),
            (101, false, ""),
            (130, true, ""), // a restart
            (131, false, ""),
            (190, false, ""),
            (191, false, "if pi1 fails"),
            (900, false, ""),
            (901, true, ""),
            (961, true, "survives"),
            (999, true, ""),
        ];
        for (at, is_safe, logged) in expected {
            assert_eq!(update(at, is_safe), logged, "at {at}");
        }
    }

    #[test]
    fn a_missing_holder_is_logged_once_and_so_is_its_end() {
        let mut alarm = HolderAlarm::default();
        let held = snapshot(&[("pi1", true), ("pi3", true)], Some("pi1"));
        let mut lost = snapshot(&[("pi1", false), ("pi3", false)], None);
        lost.at = 1004;
        assert_eq!(
            (alarm.update(&held), alarm.update(&lost)),
            (vec![], vec![]),
            "this may be a start or a takeover"
        );
        lost.at = 1005;
        let messages = alarm.update(&lost);
        assert!(
            messages.len() == 1
                && messages[0].0 == Level::Warn
                && messages[0].1.contains("NOBODY HOLDS IT for 5 s"),
            "{messages:?}"
        );
        lost.at = 2000;
        assert_eq!(alarm.update(&lost), []);
        assert_eq!(
            alarm.update(&held),
            [(
                Level::Info,
                "10.0.0.100 is on pi1. For 20 s, this node didn't know who had it".to_owned()
            )]
        );
        assert_eq!(alarm.update(&held), []);
    }
}
