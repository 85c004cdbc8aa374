//! Renders the status as a table for people.

use crate::cluster_status::{DrainStatus, Health, Impact, MachineStatus, ObstacleStatus, Severity};
use crate::explanation::{self, format_elapsed};
use crate::{BackendState, BackendStatus, BalancerStatus, NodeStatus, VipStatus, redundancy};
use kube_vip_common::text::{join_first, to_printable, wrap_line};
use std::fmt::{Display, Write};

/// Width of the smallest common terminal.
const TABLE_WIDTH: usize = 80;
/// Width of the first column, which has labels like `node`.
const TABLE_INDENT: usize = 10;
/// Connected peers send something every second. After this many milliseconds without contact, a
/// peer may be lost.
const SILENT_PEER_MS: u64 = 1500;
/// Number of different obstacles to show for each machine.
const MAX_OBSTACLES_SHOWN: usize = 20;
/// Number of recent changes to show.
const MAX_CHANGES_SHOWN: usize = 3;

/// Renders the most important parts of the status. Its JSON form has more.
pub fn render_table(s: &NodeStatus) -> String {
    let mut out = TableText::default();
    s.vips.iter().for_each(|a| out.add_sentence(explanation::describe_address(s, a)));
    out.add_machine(s, &s.machine);
    s.peers.iter().for_each(|peer| out.add_machine(s, peer));
    s.vips.iter().for_each(|a| out.add_address_details(a));
    if let Some(router) = s.tiebreaker.as_ref().and_then(|it| it.router.as_ref()) {
        out.add_line("votes", format!("the router {router} is the tiebreaker"));
    }
    let is_explained = |link: &String| {
        s.redundancy.iter().any(|redundancy| redundancy.text.ends_with(link.as_str()))
    };
    for link in redundancy::broken_links(s).iter().filter(|link| !is_explained(link)) {
        out.add_line("link", link);
    }
    for change in s.history.iter().rev().take(MAX_CHANGES_SHOWN) {
        out.add_line(
            "change",
            format!(
                "{} ago: {}",
                format_elapsed(s.at.saturating_sub(change.at) * 1000),
                change.text
            ),
        );
    }
    out.add_balancers(s);
    out.add_sentence(conclude(s));
    out.text
}

/// Returns the last line. It is a warning unless the exit code is 0.
fn conclude(s: &NodeStatus) -> String {
    match (&s.redundancy, s.health) {
        (Some(redundancy), health) if !redundancy.is_safe || health == Health::Healthy => {
            redundancy.to_sentence()
        }
        (_, Health::Healthy) => "Nothing needs attention".to_owned(),
        (_, Health::Degraded) => {
            "WARNING: each VIP has a holder, but something above needs attention".to_owned()
        }
        (_, Health::Down) => {
            "WARNING: clients get no answer, or this node can't know. See above".to_owned()
        }
    }
}

/// Breaks long lines between words, to the width of a terminal.
pub fn wrap_text(text: &str) -> String {
    text.lines().map(|line| wrap_line(line, TABLE_WIDTH, TABLE_INDENT) + "\n").collect()
}

/// Returns each obstacle of a machine once, with the VIPs that have it.
fn group_obstacles(machine: &MachineStatus) -> Vec<(&ObstacleStatus, String)> {
    let mut groups: Vec<(&ObstacleStatus, Vec<&String>)> = Vec::new();
    for (address, obstacle) in &machine.obstacles {
        match groups.iter().position(|(known, _)| known.reason == obstacle.reason) {
            Some(index) => groups[index].1.push(address),
            None if groups.len() < MAX_OBSTACLES_SHOWN => groups.push((obstacle, vec![address])),
            None => {}
        }
    }
    groups.into_iter().map(|(obstacle, all)| (obstacle, join_first(&all, ", "))).collect()
}

/// If an interface has no link, the peer may already be lost, so its last contact is shown.
fn describe_contact(s: &NodeStatus, peer: &MachineStatus) -> String {
    let is_doubtful = !peer.is_running || s.vips.iter().any(|a| a.link_down);
    let contact = match peer.last_contact_ms {
        Some(ms) if !peer.is_reachable => format!("not seen for {}", format_elapsed(ms)),
        Some(ms) if is_doubtful || ms > SILENT_PEER_MS || peer.problem.is_some() => {
            format!("last seen {} ago", format_elapsed(ms))
        }
        Some(_) => "connected".to_owned(),
        None => "never seen".to_owned(),
    };
    let problem = peer.problem.as_ref().map(|reason| format!(" [{reason}]")).unwrap_or_default();
    format!("{}  {contact}{problem}", peer.id)
}

#[derive(Default)]
struct TableText {
    text: String,
}

impl TableText {
    fn add_line(&mut self, label: &str, text: impl Display) {
        self.add_sentence(format!("{label:<9} {text}"));
    }

    fn add_sentence(&mut self, text: String) {
        self.text.push_str(&to_printable(&text));
        self.text.push('\n');
    }

    fn add_machine(&mut self, s: &NodeStatus, machine: &MachineStatus) {
        let id = &machine.id;
        match *id == s.id {
            true => self.add_line("node", id),
            false => self.add_line("peer", describe_contact(s, machine)),
        }
        for (ObstacleStatus { impact, reason, .. }, addresses) in group_obstacles(machine) {
            let text = match impact {
                Impact::Excluded => format!("{id} doesn't take {addresses}"),
                Impact::Waiting => format!("{id} takes {addresses} when its check passes"),
                Impact::Unable => format!("ERROR: {id} can't have {addresses}"),
                Impact::Failing => format!("ERROR: {addresses} fails on {id}"),
                Impact::LastChoice => format!("{id} is the last choice for {addresses}"),
            };
            self.add_line("  address", format!("{text}: {reason}"));
        }
        for problem in &machine.problems {
            let severity = match problem.severity {
                Severity::Note => "",
                Severity::Warning => "WARNING: ",
                Severity::Error => "ERROR: ",
            };
            let place = if *id == s.id { String::new() } else { format!("on {id}: ") };
            self.add_line(
                &format!("  {}", problem.topic),
                format!("{severity}{place}{}", problem.text),
            );
        }
        if let Some(DrainStatus { open, left_secs }) = machine.drain {
            let open = open.map_or("its".to_owned(), |count| count.to_string());
            let left = format_elapsed(left_secs.saturating_mul(1000));
            self.add_line("  drain", format!("{id} finishes {open} connections, {left} left"));
        }
    }

    fn add_address_details(&mut self, a: &VipStatus) {
        if !a.servers.is_empty() {
            let servers = explanation::describe_servers(&a.servers);
            self.add_line("clients", format!("{} is served by {servers}", a.address));
        }
        for server in a.servers.iter().filter(|server| server.is_cut_off()) {
            let (node, reason) = (&server.node, explanation::UNREACHABLE_SERVER);
            self.add_line(
                "clients",
                format!("WARNING: the holder can't pass any on to {node}: {reason}"),
            );
        }
        if let Some(delay) = &a.return_delay {
            self.add_line("prefer", delay);
        }
    }

    /// Adds each load balancer once: as it runs here if it has clients here, or else on the holder.
    fn add_balancers(&mut self, s: &NodeStatus) {
        let machines = || [&s.machine].into_iter().chain(&s.peers);
        let all = || machines().flat_map(|it| it.balancers.iter().map(|b| (&it.id, b)));
        let configured = machines().map(|it| &it.balancers).find(|all| !all.is_empty());
        for own in configured.into_iter().flatten() {
            match all().find(|(_, it)| it.name == own.name && it.serving) {
                Some((id, serving)) => self.add_balancer(serving, &format!(" on {id}")),
                None => self.add_balancer(own, ", waiting for the VIP: no holder runs it"),
            }
        }
    }

    fn add_balancer(&mut self, b: &BalancerStatus, serving: &str) {
        let lost = if b.no_backend > 0 {
            format!(", {} without a backend", b.no_backend)
        } else {
            String::new()
        };
        self.add_line(
            "balancer",
            format!(
                "{}  {}  {} open, {} accepted{lost}{serving}",
                b.name, b.listen, b.open, b.accepted
            ),
        );
        b.backends.iter().for_each(|backend| self.add_backend(backend));
    }

    /// Adds a backend. Leaves out defaults, like weight 1.
    fn add_backend(&mut self, b: &BackendStatus) {
        let mut text = b.address.clone();
        // Writing to a String can't fail.
        let _ = b.host.iter().try_for_each(|host| write!(text, " ({host})"));
        text.push_str("  ");
        if b.state != BackendState::Unknown {
            let reason = b.why.as_ref().map(|reason| format!(" [{reason}]")).unwrap_or_default();
            let weight =
                if b.weight == 1 { String::new() } else { format!(", weight {}", b.weight) };
            let backup = if b.backup { ", backup" } else { "" };
            let _ = write!(text, "{}{reason}{weight}{backup}: ", b.state.name());
        }
        let _ = write!(text, "{} open, {} connected, {} failed", b.open, b.connected, b.failed);
        self.add_line("  backend", text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ChangeStatus;
    use crate::cluster_status::Problem;
    use crate::cluster_status::tests::{healthy, judged, obstruct, row, stop};

    fn backend(address: &str) -> BackendStatus {
        BackendStatus {
            address: address.into(),
            state: BackendState::Up,
            weight: 1,
            open: 2,
            ..Default::default()
        }
    }

    fn render(s: &NodeStatus) -> String {
        wrap_text(&render_table(&judged(s)))
    }

    #[test]
    fn renders_a_cluster() {
        let mut s = healthy("abc");
        let failing = BackendStatus {
            state: BackendState::Down,
            why: Some("status 500".into()),
            host: Some("b.lan".into()),
            weight: 3,
            ..backend("10.0.0.8:80")
        };
        let web = BalancerStatus {
            name: "web".into(),
            listen: "10.0.0.100:80".into(),
            backends: vec![backend("10.0.0.9:80"), failing],
            ..Default::default()
        };
        s.vips[0].holder = Some("b".into());
        s.machine.balancers = vec![web.clone()];
        row(&mut s, "b").balancers =
            vec![BalancerStatus { serving: true, open: 2, accepted: 9, ..web }];
        s.history =
            vec![ChangeStatus { at: 1000, text: "10.0.0.100: a → b".into(), is_failure: false }];
        let expected = "\
10.0.0.100 has been on b for 20 s
node      a
peer      b  connected
peer      c  connected
change    20 s ago: 10.0.0.100: a → b
balancer  web  10.0.0.100:80  2 open, 9 accepted on b
  backend 10.0.0.9:80  up: 2 open, 0 connected, 0 failed
  backend 10.0.0.8:80 (b.lan)  down [status 500], weight 3: 2 open, 0 connected,
          0 failed
WARNING: each VIP has a holder, but something above needs attention
";
        assert_eq!(render(&s), expected);
    }

    #[test]
    fn shows_what_is_wrong_on_each_machine() {
        let mut s = healthy("abc");
        obstruct(&mut s, "b", Impact::Failing, "dns: SERVFAIL");
        obstruct(&mut s, "c", Impact::Excluded, "it only votes");
        let text = "it is full\nThis cluster survives\x1b[0m".into();
        row(&mut s, "c").problems =
            vec![Problem { severity: Severity::Error, topic: "disk".into(), text }];
        s.machine.drain = Some(DrainStatus { open: Some(7), left_secs: 70 });
        let expected = "\
10.0.0.100 has been on a for 20 s
node      a
  drain   a finishes 7 connections, 1 min 10 s left
peer      b  connected
  address ERROR: 10.0.0.100 fails on b: dns: SERVFAIL
peer      c  connected
  address c doesn't take 10.0.0.100: it only votes
  disk    ERROR: on c: it is fullThis cluster survives[0m
WARNING: if a fails, clients of 10.0.0.100 get no answer: it fails on b (dns:
          SERVFAIL)
";
        assert_eq!(render(&s), expected);
    }

    #[test]
    fn peers_that_may_be_lost_are_not_shown_as_connected() {
        let shown = |last_contact_ms, problem: Option<&str>| {
            let mut s = healthy("abc");
            (s.peers[0].last_contact_ms, s.peers[0].problem) =
                (Some(last_contact_ms), problem.map(Into::into));
            s.peers[0].is_reachable = last_contact_ms < 3000;
            render(&s).lines().nth(2).map(str::to_owned).unwrap_or_default()
        };
        assert_eq!(shown(1400, None), "peer      b  connected");
        assert_eq!(shown(1600, None), "peer      b  last seen 1 s ago");
        assert_eq!(shown(20, Some("refused")), "peer      b  last seen 0 s ago [refused]");
        assert_eq!(shown(3000, None), "peer      b  not seen for 3 s");
    }

    #[test]
    fn no_line_is_wider_than_a_terminal() {
        let mut s = healthy("abc");
        (s.quorum, s.vips[0].holder) = (false, None);
        ["b", "c"].into_iter().for_each(|id| stop(&mut s, id));
        obstruct(&mut s, "a", Impact::Failing, &"a long word ".repeat(20));
        let text = render(&s);
        assert!(text.lines().all(|line| line.chars().count() <= TABLE_WIDTH), "{text}");
        assert!(
            text.starts_with(
                "10.0.0.100: this node has no quorum, so it doesn't know the holder. 1 of 3 nodes\n          is available,"
            )
        );
    }
}
