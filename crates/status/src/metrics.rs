//! Renders the status as metrics for Prometheus: in its text format, with names that follow the
//! conventions of OpenMetrics.

use crate::picture::{Health, MachineStatus};
use crate::{AddressStatus, BackendState, NodeStatus};
use std::fmt::Write;

/// One metric per line: name and description. [`render_metrics`] lists the values in the same
/// order. Durations are in ms there, and in seconds in the output.
const NODE_METRICS: &str = "\
healthy: Clients get answers, and nothing in the cluster needs an administrator
majority: More than half of the nodes are connected. Without a majority, only a node of a pair can have an address
cordoned: This node gets no address until kube-vip uncordon
disk_writable: The state directory can be written
delay_seconds: How late this node reacted to a deadline at most in the last minute
start_time_seconds: Start of this node in seconds since 1970
survives_failure: Clients get an answer at each address, now and whichever machine fails";
const INFO_METRIC: &str = "info: Id and version of this node";
const PEER_METRICS: &str = "peer_up: The other node is connected";
const ADDRESS_METRICS: &str = "\
address_held: This node has the address
address_served: Its clients get an answer, from whichever node
address_ready_nodes: How many nodes could serve it now
address_services_up: The services that its clients need work on this node
address_fenced: The kernel disables the address if kube-vip crashes
address_gains_total: How often this node got it
address_claims_total: How often a machine outside the cluster claimed it
address_hook_failures_total: How often one of its hooks failed or took too long
address_outage_seconds: How long nobody had it during its last move, if the new holder knows";
const SILENCE_METRIC: &str =
    "address_silent_seconds_total: How long it was silent on this node without a move";
const SERVER_METRICS: &str = "\
server_share_percent: With spread, how many of the new clients of the address this server gets
server_reachable: The holder can pass clients on to it
server_draining: It wants no new clients, but may still have connections";
const BALANCER_METRICS: &str = "\
balancer_connections: Open connections
balancer_accepted_total: Accepted connections
balancer_received_bytes_total: From clients to backends
balancer_sent_bytes_total: From backends to clients
balancer_reset_total: Connections that were reset because no backend was available";
const BACKEND_METRICS: &str = "\
backend_up: The backend may get connections
backend_connections: Open connections
backend_connected_total: Successful connections
backend_failed_total: Failed connections";

/// The labels of an object, and the values of its metrics.
type MetricSeries = (String, Vec<u64>);

/// Renders all metrics. The number of series depends on the number of nodes, addresses and
/// backends, and doesn't grow over time.
pub fn render_metrics(s: &NodeStatus) -> String {
    let id = format_label("node", &s.id) + "," + &format_label("version", &s.version);
    let (late, started) =
        (s.loop_delay_ms.unwrap_or_default(), (s.at * 1000).saturating_sub(s.uptime_ms));
    let is_healthy = s.health == Health::Good;
    let mut node = vec![
        is_healthy.into(),
        s.majority.into(),
        s.cordoned.into(),
        s.disk_ok.into(),
        late,
        started,
    ];
    node.extend(s.outlook.as_ref().map(|outlook| u64::from(outlook.is_safe)));
    let peer = |p: &MachineStatus| (format_label("peer", &p.id), vec![p.is_reachable.into()]);
    let address = |a: &AddressStatus| {
        let outage = a.moves.last().and_then(|newest| newest.outage_ms).map(u64::from);
        let is_ready =
            |it: &&MachineStatus| it.can_hold(&a.address) && it.fault(&a.address).is_none();
        let known = [
            a.held.into(),
            a.problem.is_none().into(),
            s.machines().filter(is_ready).count() as u64,
            a.service_problem.is_none().into(),
            a.fenced.into(),
            a.gains,
            a.claims,
            a.hook_failures,
        ];
        (format_label("address", &a.address), known.into_iter().chain(outage).collect())
    };
    let (mut balancers, mut backends) = (Vec::<MetricSeries>::new(), Vec::<MetricSeries>::new());
    for b in &s.machine.balancers {
        let name = format_label("balancer", &b.name);
        for m in &b.backends {
            let labels = format!("{name},{}", format_label("backend", &m.address));
            if backends.iter().all(|(known, _)| *known != labels) {
                // Without this check, a backend that is listed twice would be two series.
                backends.push((
                    labels,
                    vec![(m.state == BackendState::Up).into(), m.open, m.connected, m.failed],
                ));
            }
        }
        balancers.push((name, vec![b.open, b.accepted, b.bytes_in, b.bytes_out, b.no_backend]));
    }
    let mut servers = Vec::<MetricSeries>::new();
    let mut silences = Vec::<MetricSeries>::new();
    for a in &s.addresses {
        for (cause, ms) in &a.silent_ms {
            let labels = format_label("address", &a.address) + "," + &format_label("cause", cause);
            silences.push((labels, vec![*ms]));
        }
        for m in &a.servers {
            let labels =
                format_label("address", &a.address) + "," + &format_label("server", &m.node);
            servers.push((labels, vec![m.percent.into(), m.reachable.into(), m.draining.into()]));
        }
    }
    let mut out = String::new();
    write_metrics(&mut out, INFO_METRIC, &[(id, vec![1])]);
    write_metrics(&mut out, NODE_METRICS, &[(String::new(), node)]);
    write_metrics(&mut out, PEER_METRICS, &s.peers.iter().map(peer).collect::<Vec<MetricSeries>>());
    write_metrics(
        &mut out,
        ADDRESS_METRICS,
        &s.addresses.iter().map(address).collect::<Vec<MetricSeries>>(),
    );
    write_metrics(&mut out, SILENCE_METRIC, &silences);
    write_metrics(&mut out, SERVER_METRICS, &servers);
    write_metrics(&mut out, BALANCER_METRICS, &balancers);
    write_metrics(&mut out, BACKEND_METRICS, &backends);
    out
}

fn format_label(name: &str, value: &str) -> String {
    format!("{name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
}

/// Writes the metrics of a group, with one series per object.
fn write_metrics(out: &mut String, metrics: &str, objects: &[MetricSeries]) {
    for (n, line) in metrics.lines().enumerate().filter(|_| !objects.is_empty()) {
        let (name, help) = line.split_once(": ").unwrap_or((line, ""));
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        // Writing to a String can't fail.
        let _ = writeln!(out, "# HELP kube_vip_{name} {help}.\n# TYPE kube_vip_{name} {kind}");
        let unit = if name.contains("_seconds") { "e-3" } else { "" };
        for (labels, value) in
            objects.iter().filter_map(|(labels, values)| Some((labels, values.get(n)?)))
        {
            let _ = writeln!(out, "kube_vip_{name}{{{labels}}} {value}{unit}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outlook::Outlook;
    use crate::{BackendStatus, BalancerStatus, MoveStatus};
    use std::collections::BTreeSet;

    fn all() -> String {
        let backend = |address: &str| BackendStatus {
            address: address.into(),
            state: BackendState::Up,
            ..Default::default()
        };
        let backends = ["10.0.0.7:80", "10.0.0.8:80", "10.0.0.7:80"].map(backend).to_vec();
        let balancer = |name: &str| BalancerStatus {
            name: name.into(),
            no_backend: 3,
            backends: backends.clone(),
            ..Default::default()
        };
        let moves = vec![MoveStatus { outage_ms: Some(238), ..Default::default() }];
        let address = |address: &str| AddressStatus {
            address: address.into(),
            held: true,
            gains: 2,
            ..Default::default()
        };
        let moved = AddressStatus { moves, ..address("10.0.0.100") };
        render_metrics(&NodeStatus {
            id: "pi1".into(),
            version: "0.1.0".into(),
            at: 1_000,
            uptime_ms: 1_500,
            loop_delay_ms: Some(7),
            outlook: Some(Outlook { is_safe: true, text: String::new() }),
            peers: vec![MachineStatus { id: "pi2".into(), ..Default::default() }],
            addresses: vec![moved, address("fd00::100")],
            machine: MachineStatus {
                balancers: vec![balancer("web"), balancer("an \"API\"\\")],
                ..Default::default()
            },
            ..NodeStatus::default()
        })
    }

    #[test]
    fn metrics_and_series_are_unique() {
        let (text, mut known, mut seen) = (all(), BTreeSet::new(), BTreeSet::new());
        let mut current = String::new();
        for line in text.lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["#", "HELP", name, ..] => {
                    assert!(known.insert(name.to_owned()), "{name} is described twice")
                }
                ["#", "TYPE", name, kind] => {
                    assert_eq!(kind == "counter", name.ends_with("_total"));
                    name.clone_into(&mut current);
                }
                _ => {
                    let (series, number) = line.rsplit_once(' ').expect("a number");
                    assert!(
                        series.starts_with(&format!("{current}{{"))
                            && number.parse::<f64>().is_ok(),
                        "{line}"
                    );
                    assert!(seen.insert(series.to_owned()), "{series} appears twice");
                }
            }
        }
        assert_eq!(
            (known.len(), seen.len()),
            (8 + 1 + 9 + 5 + 4, 8 + 1 + 2 * 8 + 1 + 2 * 5 + 2 * 2 * 4),
            "{text}"
        );
    }

    #[test]
    fn names_labels_and_units() {
        let text = all();
        for line in [
            "kube_vip_info{node=\"pi1\",version=\"0.1.0\"} 1",
            "kube_vip_delay_seconds{} 7e-3",
            "kube_vip_survives_failure{} 1",
            "kube_vip_start_time_seconds{} 998500e-3",
            "kube_vip_peer_up{peer=\"pi2\"} 0",
            "# TYPE kube_vip_address_gains_total counter",
            "kube_vip_address_outage_seconds{address=\"10.0.0.100\"} 238e-3",
            "kube_vip_address_held{address=\"fd00::100\"} 1",
            "kube_vip_balancer_reset_total{balancer=\"an \\\"API\\\"\\\\\"} 3",
            "kube_vip_backend_up{balancer=\"web\",backend=\"10.0.0.8:80\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "no {line} in\n{text}");
        }
    }
}
