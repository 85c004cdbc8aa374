//! Renders which node had each address in the last day and the last hour.

use super::{AddressStatus, NodeStatus};
use kube_vip_common::text::join_first;

/// Width of each of the two parts, in characters.
const PART_WIDTH: u64 = 30;
/// The time that each part shows, in seconds, and its label.
const PARTS: [(u64, &str); 2] = [(86400, "1 day ago"), (3600, "1 hour ago")];
/// Longer names are cut.
const MAX_NAME_WIDTH: usize = 16;
/// The name of the line for the time without a holder.
const NOBODY: &str = "nobody";
/// Maximum number of timelines, so that the rest of the status fits on the screen.
const MAX_TIMELINES: usize = 3;

/// Renders the timelines. Addresses that were always on the same node share one.
pub fn render_timelines(s: &NodeStatus) -> String {
    let mut groups: Vec<(Vec<&str>, String)> = Vec::new();
    for a in &s.addresses {
        let timeline = render_timeline(s, a);
        match groups.iter_mut().find(|(_, known)| *known == timeline) {
            Some((addresses, _)) => addresses.push(&a.address),
            None => groups.push((vec![&a.address], timeline)),
        }
    }
    let render = |(addresses, timeline): &(Vec<&str>, String)| {
        format!("{}\n{timeline}", join_first(addresses, ", "))
    };
    groups.iter().take(MAX_TIMELINES).map(render).collect()
}

/// Renders a line for each node, and one for the time without a holder if there was any.
fn render_timeline(s: &NodeStatus, a: &AddressStatus) -> String {
    let mut nodes: Vec<&str> = s.peers.iter().map(|peer| &peer.id[..]).chain([&s.id[..]]).collect();
    nodes.sort_unstable();
    let longest_name = nodes.iter().map(|id| id.len()).max().unwrap_or_default();
    let width = longest_name.clamp(NOBODY.len(), MAX_NAME_WIDTH);
    let render_part = |(span, _): &(u64, &str), wanted: &Holder| {
        let is_wanted = |n| {
            let [from, until] =
                [n, n + 1].map(|n| s.at.saturating_sub(span - span * n / PART_WIDTH));
            holders_between(a, from, until).contains(wanted)
        };
        (0..PART_WIDTH).map(|n| if is_wanted(n) { '━' } else { '·' }).collect::<String>()
    };
    let render_line = |name: &str, wanted: Holder| {
        let parts = PARTS.each_ref().map(|part| render_part(part, &wanted)).join("  ");
        format!("{name:width$.width$}  {parts}\n")
    };
    let mut lines: String = nodes.iter().map(|id| render_line(id, Holder::Node(id))).collect();
    let nobody = render_line(NOBODY, Holder::Nobody);
    if nobody.contains('━') {
        lines.push_str(&nobody);
    }
    let axis = PARTS.map(|(_, label)| format!("{label:<27}now")).join("  ");
    format!("{lines}{:width$}  {axis}\n", "")
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Holder<'a> {
    Node(&'a str),
    Nobody,
}

/// Returns the nodes that had the address between two times, in seconds since 1970.
///
/// An outage of less than a second doesn't count.
fn holders_between(a: &AddressStatus, from: u64, until: u64) -> Vec<Holder<'_>> {
    let first = match a.moves.first() {
        Some(first) => first.from.as_deref().map(|id| (0, Holder::Node(id))),
        None => a.holder.as_deref().map(|id| (a.held_since.unwrap_or(0), Holder::Node(id))),
    };
    let mut changes: Vec<(u64, Holder)> = first.into_iter().collect();
    for to in &a.moves {
        let outage_secs = u64::from(to.outage_ms.unwrap_or_default()) / 1000;
        if outage_secs > 0 {
            changes.push((to.at.saturating_sub(outage_secs), Holder::Nobody));
        }
        changes.push((to.at, Holder::Node(&to.to)));
    }
    changes.extend(a.nobody_since.map(|since| (since, Holder::Nobody)));
    let ends = changes.iter().skip(1).map(|(at, _)| *at).chain([u64::MAX]);
    let is_shown = |((at, _), end): &(&(u64, Holder), u64)| *at < until && *end > from;
    changes.iter().zip(ends).filter(is_shown).map(|((_, holder), _)| *holder).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MoveStatus, PeerStatus};

    const NOW: u64 = 1_000_000;

    /// A move some minutes ago, after some seconds without a holder.
    fn moved(minutes: u64, from: &str, to: &str, outage_secs: u32) -> MoveStatus {
        MoveStatus {
            at: NOW - minutes * 60,
            from: Some(from.into()),
            to: to.into(),
            outage_ms: Some(outage_secs * 1000),
            ..Default::default()
        }
    }

    fn status(addresses: Vec<AddressStatus>) -> NodeStatus {
        let peers = vec![PeerStatus { id: "nas".into(), ..Default::default() }];
        NodeStatus { id: "pi1".into(), at: NOW, peers, addresses, ..Default::default() }
    }

    fn address(address: &str, moves: Vec<MoveStatus>) -> AddressStatus {
        AddressStatus { address: address.into(), moves, ..Default::default() }
    }

    #[test]
    fn shows_the_holder_of_the_last_day_and_hour() {
        let moves = vec![moved(720, "nas", "pi1", 0), moved(30, "pi1", "nas", 0)];
        let text = render_timelines(&status(vec![address("10.0.0.100", moves)]));
        let expected = "\
10.0.0.100
nas     ━━━━━━━━━━━━━━━··············━  ···············━━━━━━━━━━━━━━━
pi1     ···············━━━━━━━━━━━━━━━  ━━━━━━━━━━━━━━━···············
        1 day ago                  now  1 hour ago                 now
";
        assert_eq!(text, expected);
        assert!(text.lines().all(|line| line.chars().count() <= 80) && !text.contains("nobody"));
    }

    #[test]
    fn shows_outages() {
        let power_cut = address("10.0.0.100", vec![moved(10, "pi1", "pi1", 600)]);
        let text = render_timelines(&status(vec![power_cut.clone()]));
        assert!(text.contains(&format!("\nnobody  {}", "·".repeat(29))), "{text}");
        assert!(text.contains("·····━━━━━·····\n"), "{text}");
        let lost = AddressStatus { nobody_since: Some(NOW - 360), ..power_cut };
        assert!(render_timelines(&status(vec![lost])).contains("━━━\n"));
    }

    #[test]
    fn addresses_with_the_same_history_share_a_timeline() {
        let moves = vec![moved(30, "pi1", "nas", 0)];
        let all = vec![
            address("10.0.0.100", moves.clone()),
            address("10.0.0.101", moves),
            address("10.0.0.102", vec![]),
        ];
        let text = render_timelines(&status(all));
        assert!(text.starts_with("10.0.0.100, 10.0.0.101\n") && text.contains("\n10.0.0.102\n"));
    }
}
