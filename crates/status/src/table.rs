//! Renders the status as a table for people.

use super::{
    AddressStatus, BackendStatus, BalancerStatus, NodeStatus, PeerStatus, explanation, outlook,
    pair,
};
use explanation::format_elapsed;
use kube_vip_common::text::{join_first, wrap_line};
use std::collections::BTreeMap;
use std::fmt::{Display, Write};

/// Width of the smallest common terminal.
const TABLE_WIDTH: usize = 80;
/// Width of the first column, which has labels like `node`.
const TABLE_INDENT: usize = 10;
/// If the daemon reacts later than this, the machine is too busy. In milliseconds.
const LATE_LOOP_MS: u64 = 20;
/// Connected peers send something every second. After this many milliseconds without contact, a
/// peer may be lost.
const SILENT_PEER_MS: u64 = 1500;
/// Number of recent changes to show.
const MAX_CHANGES_SHOWN: usize = 3;

/// Renders the most important parts of the status. Its JSON form has more.
pub fn render_table(s: &NodeStatus) -> String {
    let mut out = TableText::default();
    s.addresses.iter().for_each(|a| out.add_sentence(explanation::describe_address(s, a)));
    out.add_node(s);
    out.add_hold_problems(s);
    let has_link_down = s.addresses.iter().any(|a| a.link_down);
    s.peers.iter().for_each(|peer| out.add_peer(peer, has_link_down));
    pair::describe_votes(s).iter().for_each(|votes| out.add_line("votes", votes));
    let is_explained =
        |link: &String| s.outlook.iter().any(|outlook| outlook.text.ends_with(link.as_str()));
    for link in outlook::broken_links(s).iter().filter(|link| !is_explained(link)) {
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
    s.balancers.iter().for_each(|balancer| out.add_balancer(balancer));
    s.outlook.iter().for_each(|outlook| out.add_sentence(outlook.to_sentence()));
    out.text
}

/// Breaks long lines between words, to the width of a terminal.
pub fn wrap_text(text: &str) -> String {
    text.lines().map(|line| wrap_line(line, TABLE_WIDTH, TABLE_INDENT) + "\n").collect()
}

/// Returns which addresses the peer can't have, and why.
fn describe_obstacles(p: &PeerStatus) -> String {
    let mut by_reason = BTreeMap::<&str, Vec<&str>>::new();
    for (address, reason) in &p.obstacles {
        by_reason.entry(reason).or_default().push(address);
    }
    let describe = |(reason, addresses): (&&str, &Vec<&str>)| {
        format!(", can't have {}: {reason}", join_first(addresses, ", "))
    };
    match p.fit {
        Some(false) if by_reason.is_empty() => ", can't have an address".to_owned(),
        _ => by_reason.iter().map(describe).collect(),
    }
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
        self.text.push_str(&text);
        self.text.push('\n');
    }

    fn add_node(&mut self, s: &NodeStatus) {
        self.add_line("node", &s.id);
        if !s.disk_ok {
            self.add_line(
                "disk",
                "ERROR: can't write to the state directory. The log has details; the disk may be full or defective",
            );
        }
        if let Some(problem) = &s.config_problem {
            self.add_line("config", format!("ERROR: {problem}"));
        }
        for part in &s.off_parts {
            self.add_line("off", format!("ERROR: {part}"));
        }
        if let Some(mac) = &s.copy {
            self.add_line(
                "copy",
                format!("ERROR: another machine ({mac}) has the same address as {}. Give that machine another one", s.id),
            );
        }
        if s.stuck {
            self.add_line("log", format!("ERROR: {}", explanation::STUCK_ADVICE));
        }
        if let Some(ms) =
            s.loop_delay_ms.filter(|ms| *ms >= LATE_LOOP_MS && s.addresses.iter().any(|a| a.held))
        {
            self.add_line(
                "delay",
                format!(
                    "the daemon reacted up to {ms} ms late in the last minute, because this machine is busy"
                ),
            );
        }
    }

    /// Adds what prevents this node from having an address, and problems with addresses that it
    /// has.
    fn add_hold_problems(&mut self, s: &NodeStatus) {
        if s.cordoned {
            self.add_line("cordoned", "votes, but gets no address until `kube-vip uncordon`");
        }
        if s.witness {
            self.add_line("witness", "votes, but never gets an address");
        }
        for a in &s.addresses {
            // If nobody has it, its own line explains that.
            if a.link_down && a.holder.is_some() {
                let reason = explanation::explain_no_link(a);
                self.add_line(
                    "link",
                    format!("ERROR: this node can't have {}. {reason}", a.address),
                );
            }
            // One line for all addresses of an interface.
            let is_first = |a: &AddressStatus| {
                s.addresses.iter().find(|other| other.interface == a.interface) == Some(a)
            };
            if let Some(reason) = explanation::explain_unheard(s, a).filter(|_| is_first(a)) {
                self.add_line("network", reason);
            }
            if !a.servers.is_empty() {
                let servers = explanation::describe_servers(&a.servers);
                self.add_line("clients", format!("{} is served by {servers}", a.address));
            }
            for server in a.servers.iter().filter(|server| !server.reachable && !server.draining) {
                let (node, reason) = (&server.node, explanation::UNREACHABLE_SERVER);
                self.add_line(
                    "clients",
                    format!("WARNING: the holder can't pass any on to {node}: {reason}"),
                );
            }
            if let Some(reason) = &a.spread_problem {
                let text = format!(
                    "WARNING: this node only serves {} while it has it: {reason}",
                    a.address
                );
                self.add_line("clients", text);
            }
            if let Some(delay) = &a.return_delay {
                self.add_line("prefer", delay);
            }
            if let Some(reason) = &a.service_problem {
                let stays =
                    if a.held { ". The address stays until another node is better" } else { "" };
                self.add_line(
                    "service",
                    format!("ERROR: a service at {} fails here: {reason}{stays}", a.address),
                );
            }
            if a.foreign {
                self.add_line(
                    "address",
                    format!(
                        "ERROR: another program has {} on this machine. Remove it, or stop a second kube-vip (`pgrep -a kube-vip`)",
                        a.address
                    ),
                );
            }
            if let Some(reason) = &a.fence_problem {
                self.add_line(
                    "fence",
                    format!("the kernel can't disable {} if kube-vip crashes: {reason}", a.address),
                );
            }
            if let Some(mac) = a.last_claim.as_ref().filter(|_| a.held) {
                let text = format!(
                    "ERROR: another machine ({mac}) uses {}, too (seen {} times). Give that machine another address",
                    a.address, a.claims
                );
                self.add_line("claims", text);
            }
        }
    }

    /// Adds a peer. If an interface has no link, it may already be lost, so its last contact is
    /// shown.
    fn add_peer(&mut self, p: &PeerStatus, has_link_down: bool) {
        let contact = match p.last_contact_ms {
            Some(ms) if !p.is_reachable() => format!("not seen for {}", format_elapsed(ms)),
            Some(ms) if has_link_down || ms > SILENT_PEER_MS || p.problem.is_some() => {
                format!("last seen {} ago", format_elapsed(ms))
            }
            Some(_) => "connected".to_owned(),
            None => "never seen".to_owned(),
        };
        let obstacles = if p.is_reachable() { describe_obstacles(p) } else { String::new() };
        let problem = p.problem.as_ref().map(|reason| format!(" [{reason}]")).unwrap_or_default();
        let file = p.file.as_ref().map(|file| format!("; {file}")).unwrap_or_default();
        self.add_line("peer", format!("{}  {contact}{obstacles}{problem}{file}", p.id));
    }

    fn add_balancer(&mut self, b: &BalancerStatus) {
        let serving = if b.serving { "" } else { ", waiting for the address" };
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
        if !b.state.is_empty() {
            let reason = b.why.as_ref().map(|reason| format!(" [{reason}]")).unwrap_or_default();
            let weight =
                if b.weight == 1 { String::new() } else { format!(", weight {}", b.weight) };
            let backup = if b.backup { ", backup" } else { "" };
            let _ = write!(text, "{}{reason}{weight}{backup}: ", b.state);
        }
        let _ = write!(text, "{} open, {} connected, {} failed", b.open, b.connected, b.failed);
        self.add_line("  backend", text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AddressStatus, ChangeStatus};
    use outlook::Outlook;

    fn address(address: &str) -> AddressStatus {
        AddressStatus {
            address: address.into(),
            holder: Some("server1".into()),
            held_since: Some(1000),
            ..Default::default()
        }
    }

    fn backend(address: &str) -> BackendStatus {
        BackendStatus {
            address: address.into(),
            state: "up".into(),
            weight: 1,
            open: 2,
            ..Default::default()
        }
    }

    fn node() -> NodeStatus {
        let peer = |id: &str, last_contact_ms, problem: Option<&str>| PeerStatus {
            id: id.into(),
            address: "10.0.0.2:10000".into(),
            last_contact_ms,
            problem: problem.map(Into::into),
            ..Default::default()
        };
        let failing = BackendStatus {
            state: "down".into(),
            why: Some("status 500".into()),
            ..backend("10.0.0.8:80")
        };
        let web = BalancerStatus {
            name: "web".into(),
            listen: "10.0.0.100:80".into(),
            serving: true,
            open: 2,
            accepted: 9,
            bytes_out: 3 << 20,
            policy: "roundRobin".into(),
            backends: vec![
                backend("10.0.0.9:80"),
                BackendStatus { host: Some("b.lan".into()), weight: 3, ..failing },
            ],
            ..Default::default()
        };
        NodeStatus {
            version: "0.1.0".into(),
            id: "server1".into(),
            at: 1061,
            role: "leader".into(),
            term: 3,
            leader: Some("server1".into()),
            majority: true,
            addresses: vec![address("10.0.0.100")],
            history: vec![ChangeStatus {
                at: 1000,
                text: "10.0.0.100: b → server1, ordered with a command".into(),
            }],
            uptime_ms: 3_725_000,
            disk_ok: true,
            loop_delay_ms: Some(2),
            peers: vec![peer("b", Some(12), None), peer("c", Some(12_000), Some("refused"))],
            balancers: vec![web],
            ..NodeStatus::default()
        }
    }

    #[test]
    fn renders_a_node() {
        let expected = "\
10.0.0.100 has been on server1 for 1 min 1 s
node      server1
peer      b  connected
peer      c  not seen for 12 s [refused]
change    1 min 1 s ago: 10.0.0.100: b → server1, ordered with a command
balancer  web  10.0.0.100:80  2 open, 9 accepted
  backend 10.0.0.9:80  up: 2 open, 0 connected, 0 failed
  backend 10.0.0.8:80 (b.lan)  down [status 500], weight 3: 2 open, 0 connected,
          0 failed
";
        assert_eq!(wrap_text(&render_table(&node())), expected);
    }

    #[test]
    fn peers_that_may_be_lost_are_not_shown_as_connected() {
        let shown = |last_contact_ms, problem: Option<&str>| {
            let mut s = node();
            (s.peers[0].last_contact_ms, s.peers[0].problem) =
                (Some(last_contact_ms), problem.map(Into::into));
            render_table(&s).lines().nth(2).map(str::to_owned).unwrap_or_default()
        };
        assert_eq!(shown(1400, None), "peer      b  connected");
        assert_eq!(shown(1600, None), "peer      b  last seen 1 s ago");
        assert_eq!(shown(20, Some("refused")), "peer      b  last seen 0 s ago [refused]");
        assert_eq!(shown(3000, None), "peer      b  not seen for 3 s");
    }

    #[test]
    fn ends_with_what_happens_if_a_machine_fails() {
        let outlook = |is_safe, text: &str| Some(Outlook { is_safe, text: text.into() });
        let last_line = |outlook| {
            let table = render_table(&NodeStatus { outlook, ..node() });
            table.lines().last().map(str::to_owned).unwrap_or_default()
        };
        assert_eq!(
            last_line(outlook(true, "survives the loss of any one machine")),
            "This cluster survives the loss of any one machine"
        );
        assert_eq!(
            last_line(outlook(false, "if b fails, nobody has it")),
            "WARNING: if b fails, nobody has it"
        );
    }

    #[test]
    fn peers_show_why_they_cannot_have_an_address() {
        let mut s = node();
        let reason = "there is no interface eth0".to_owned();
        s.peers[0].obstacles =
            ["10.0.0.100", "10.0.0.101"].map(|a| (a.into(), reason.clone())).into();
        let line = "peer      b  connected, can't have 10.0.0.100, 10.0.0.101: there is no interface eth0\n";
        assert!(render_table(&s).contains(line), "{}", render_table(&s));
    }

    #[test]
    fn no_line_is_wider_than_a_terminal() {
        let mut s = node();
        (s.majority, s.addresses[0].holder) = (false, None);
        s.peers.iter_mut().for_each(|peer| peer.last_contact_ms = None);
        s.addresses[0].fence_problem = Some("a long word ".repeat(20));
        let text = wrap_text(&render_table(&s));
        assert!(text.lines().all(|line| line.chars().count() <= TABLE_WIDTH), "{text}");
        assert!(
            text.starts_with(
                "10.0.0.100: NOBODY HOLDS IT. 1 of 3 nodes is available, but 2 are needed. b and\n          c don't answer:"
            )
        );
    }

    #[test]
    fn shows_why_a_node_has_no_address() {
        let claimed = AddressStatus {
            claims: 3,
            last_claim: Some("02:99:00:00:00:07".into()),
            ..address("10.0.0.100")
        };
        let s = NodeStatus {
            cordoned: true,
            witness: true,
            addresses: vec![AddressStatus {
                service_problem: Some("dns: SERVFAIL".into()),
                held: true,
                fence_problem: Some("Operation not supported".into()),
                ..claimed
            }],
            loop_delay_ms: Some(30),
            ..NodeStatus::default()
        };
        let text = wrap_text(&render_table(&s));
        let expected = "\
disk      ERROR: can't write to the state directory. The log has details; the
          disk may be full or defective
delay     the daemon reacted up to 30 ms late in the last minute, because this
          machine is busy
cordoned  votes, but gets no address until `kube-vip uncordon`
witness   votes, but never gets an address
service   ERROR: a service at 10.0.0.100 fails here: dns: SERVFAIL. The address
          stays until another node is better
fence     the kernel can't disable 10.0.0.100 if kube-vip crashes: Operation not
          supported
claims    ERROR: another machine (02:99:00:00:00:07) uses 10.0.0.100, too (seen
          3 times). Give that machine another address
";
        assert!(text.ends_with(expected), "{text}");
    }
}
