//! Renders the status as metrics for Prometheus: in its text format, with names that follow the
//! conventions of OpenMetrics.

use crate::{
    BackendState, BalancerStatus, Health, MachineStatus, NodeStatus, Obstacle, VipState, VipStatus,
};
use std::collections::BTreeMap;
use std::fmt::Write;

/// The help text of each metric, and its values by their labels.
#[derive(Default)]
struct Metrics(BTreeMap<&'static str, (&'static str, BTreeMap<String, u64>)>);

impl Metrics {
    /// Returns a function that adds a value with these labels. Durations are in ms.
    fn of<'a>(
        &'a mut self,
        labels: &[(&str, &str)],
    ) -> impl FnMut(&'static str, u64, &'static str) + use<'a> {
        let labels =
            Vec::from_iter(labels.iter().map(|(name, value)| format_label(name, value))).join(",");
        move |name, value, help| {
            self.0
                .entry(name)
                .or_insert((help, BTreeMap::new()))
                .1
                .entry(labels.clone())
                .or_insert(value);
        }
    }

    #[rustfmt::skip]
    fn add_node(&mut self, status: &NodeStatus) {
        self.of(&[("node", &status.id), ("version", &status.version)])("info", 1, "Id and version of this node");
        for peer in &status.peers {
            self.of(&[("peer", &peer.id)])("peer_up", peer.is_reachable.into(), "The other node is connected");
        }
        let mut add = self.of(&[]);
        add("healthy", (status.health == Health::Healthy).into(), "Clients get answers, and nothing needs an administrator");
        add("quorum", status.quorum.into(), "More than half of the nodes are connected");
        add("cordoned", status.cordoned.into(), "This node gets no VIP until kube-vip uncordon");
        add("disk_writable", status.disk_ok.into(), "The state directory can be written");
        add("delay_seconds", status.loop_delay_ms, "The longest delay of a timer in the last minute");
        add("start_time_seconds", (status.at * 1000).saturating_sub(status.uptime_ms), "Start of this node, since 1970");
        if let Some(redundancy) = &status.redundancy {
            add("survives_failure", redundancy.is_safe.into(), "Clients get an answer at each VIP, whichever node fails");
        }
    }

    #[rustfmt::skip]
    fn add_vip(&mut self, status: &NodeStatus, vip: &VipStatus) {
        let address = vip.address.to_string();
        let label = ("vip", address.as_str());
        for (cause, ms) in &vip.silent_ms {
            self.of(&[label, ("cause", cause.label())])("vip_silent_seconds_total", *ms, "How long the VIP was silent without a move");
        }
        for server in &vip.servers {
            let mut add = self.of(&[label, ("server", &server.node)]);
            add("server_share_percent", server.percent.into(), "With spread, this node's share of the new clients");
            add("server_reachable", server.reachable.into(), "The holder can pass clients on to it");
            add("server_draining", server.draining.into(), "It wants no new clients, but may still have connections");
        }
        let is_ready = |machine: &&MachineStatus| machine.can_hold(vip.address) && machine.fault(vip).is_none();
        let mut add = self.of(&[label]);
        add("vip_held", vip.held.into(), "This node holds the VIP");
        add("vip_served", (vip.state == VipState::Served).into(), "Its clients get an answer, from whichever node");
        add("vip_ready_nodes", status.machines().filter(is_ready).count() as u64, "How many nodes could serve it now");
        add("vip_checks_pass", (!status.machine.obstacle(vip.address).is_some_and(Obstacle::is_service)).into(), "Its health checks pass on this node");
        add("vip_fence_armed", vip.fence_armed.into(), "The kernel silences the VIP if kube-vip crashes");
        add("vip_gains_total", vip.gains, "How often this node got it");
        add("vip_conflicts_total", vip.conflicts, "Address conflicts with machines outside the cluster");
        add("vip_hook_failures_total", vip.hook_failures, "How often one of its hooks failed or took too long");
        if let Some(ms) = find_last_outage(status, vip) {
            add("vip_outage_seconds", ms.into(), "How long clients got no answer in its last move or outage");
        }
    }

    #[rustfmt::skip]
    fn add_balancer(&mut self, b: &BalancerStatus) {
        let balancer = ("balancer", b.name.as_str());
        for backend in &b.backends {
            let name = backend.address.map_or_else(|| backend.to_string(), |address| address.to_string());
            let mut add = self.of(&[balancer, ("backend", &name)]);
            add("backend_up", (backend.state == BackendState::Up).into(), "The backend may get connections");
            add("backend_connections", backend.open, "Open connections");
            add("backend_connected_total", backend.connected, "Successful connections");
            add("backend_failed_total", backend.failed, "Failed connections");
        }
        let mut add = self.of(&[balancer]);
        add("balancer_connections", b.open, "Open connections");
        add("balancer_accepted_total", b.accepted, "Accepted connections");
        add("balancer_received_bytes_total", b.bytes_in, "From clients to backends");
        add("balancer_sent_bytes_total", b.bytes_out, "From backends to clients");
        add("balancer_reset_total", b.no_backend, "Connections that were reset because no backend was available");
    }
}

/// Renders all metrics. The number of series depends on the number of nodes, VIPs and backends, and
/// doesn't grow over time.
pub fn render_metrics(status: &NodeStatus) -> String {
    let (mut metrics, mut out) = (Metrics::default(), String::new());
    metrics.add_node(status);
    status.vips.iter().for_each(|vip| metrics.add_vip(status, vip));
    status.machine.balancers.iter().for_each(|balancer| metrics.add_balancer(balancer));
    for (name, (help, values)) in metrics.0 {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        // Writing to a String can't fail.
        let _ = writeln!(out, "# HELP kube_vip_{name} {help}.\n# TYPE kube_vip_{name} {kind}");
        let unit = if name.contains("_seconds") { "e-3" } else { "" };
        for (labels, value) in values {
            let _ = writeln!(out, "kube_vip_{name}{{{labels}}} {value}{unit}");
        }
    }
    out
}

fn find_last_outage(status: &NodeStatus, vip: &VipStatus) -> Option<u32> {
    let mut events = status.history.iter().map(|entry| &entry.change.event);
    events.rfind(|event| event.vips().binary_search(&vip.address).is_ok())?.outage_ms()
}

fn format_label(name: &str, value: &str) -> String {
    format!("{name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BackendStatus;
    use crate::history::{OutageCause, Silence};
    use crate::redundancy::Redundancy;
    use crate::tests::{id, outage};
    use std::collections::BTreeSet;

    fn all() -> String {
        let backend = |address: &str| BackendStatus {
            address: address.parse().ok(),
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
        let address = |address: &str| VipStatus {
            held: true,
            gains: 2,
            ..VipStatus::new(address.parse().expect("an address"))
        };
        render_metrics(&NodeStatus {
            id: id("pi1"),
            version: "0.1.0".into(),
            at: 1_000,
            history: vec![outage(900, OutageCause::Silence(Silence::NoLink), 238)],
            uptime_ms: 1_500,
            loop_delay_ms: 7,
            redundancy: Some(Redundancy { is_safe: true, text: String::new() }),
            peers: vec![MachineStatus { id: id("pi2"), ..Default::default() }],
            vips: vec![address("10.0.0.100"), address("fd00::100")],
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
            "# TYPE kube_vip_vip_gains_total counter",
            "kube_vip_vip_outage_seconds{vip=\"10.0.0.100\"} 238e-3",
            "kube_vip_vip_held{vip=\"fd00::100\"} 1",
            "kube_vip_balancer_reset_total{balancer=\"an \\\"API\\\"\\\\\"} 3",
            "kube_vip_backend_up{balancer=\"web\",backend=\"10.0.0.8:80\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "no {line} in\n{text}");
        }
    }
}
