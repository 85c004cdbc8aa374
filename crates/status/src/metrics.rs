//! Renders the status as metrics for Prometheus: in its text format, with names that follow the
//! conventions of OpenMetrics.

use crate::{
    BackendState, BalancerStatus, ConnectionEnds, Health, NodeStatus, Obstacle, VipState, VipStatus,
};
use std::collections::BTreeMap;
use std::fmt::Write;

/// All metrics, by their names without the prefix `kube_vip_`.
#[derive(Default)]
struct Metrics {
    by_name: BTreeMap<&'static str, Metric>,
}

struct Metric {
    help: &'static str,
    /// The value of each series, by its rendered labels.
    values: BTreeMap<String, u64>,
}

/// Adds values that have the same labels.
struct Labeled<'a> {
    metrics: &'a mut Metrics,
    labels: String,
}

impl Labeled<'_> {
    /// Adds a value, unless its series has one already. Durations are in ms.
    fn add(&mut self, name: &'static str, value: impl Into<u64>, help: &'static str) {
        let metric =
            self.metrics.by_name.entry(name).or_insert(Metric { help, values: BTreeMap::new() });
        metric.values.entry(self.labels.clone()).or_insert(value.into());
    }
}

impl Metrics {
    /// Selects the series with these names and values of labels.
    fn labeled(&mut self, labels: &[(&str, &str)]) -> Labeled<'_> {
        let labels: Vec<String> =
            labels.iter().map(|(name, value)| format_label(name, value)).collect();
        Labeled { metrics: self, labels: labels.join(",") }
    }

    fn add_node(&mut self, status: &NodeStatus) {
        let mut series = self.labeled(&[("node", &status.id), ("version", status.version())]);
        series.add("info", 1_u64, "Id and version of this node");

        for peer in &status.peers {
            let mut series = self.labeled(&[("peer", &peer.id)]);
            series.add("peer_up", peer.is_reachable, "The other node is connected");
        }

        let start_ms = (status.at * 1000).saturating_sub(status.uptime_ms);
        let mut series = self.labeled(&[]);
        series.add(
            "healthy",
            status.health == Health::Healthy,
            "Clients get answers, and nothing needs an administrator",
        );
        series.add("quorum", status.quorum, "More than half of the nodes are connected");
        series.add("cordoned", status.cordoned, "This node gets no VIP until kube-vip uncordon");
        series.add("disk_writable", status.is_disk_ok(), "The state directory can be written");
        series.add(
            "delay_seconds",
            status.loop_delay_ms,
            "The longest delay of a timer in the last minute",
        );
        series.add("start_time_seconds", start_ms, "Start of this node, since 1970");
        if let Some(redundancy) = &status.redundancy {
            series.add(
                "survives_failure",
                redundancy.is_safe,
                "Clients get an answer at each VIP, whichever node fails",
            );
        }
    }

    fn add_vip(&mut self, status: &NodeStatus, vip: &VipStatus) {
        let address = vip.address.to_string();
        let label = ("vip", address.as_str());

        for (cause, ms) in &vip.silent_ms {
            let mut series = self.labeled(&[label, ("cause", cause.label())]);
            series.add(
                "vip_silent_seconds_total",
                *ms,
                "How long the VIP was silent without a move",
            );
        }

        for server in &vip.servers {
            let mut series = self.labeled(&[label, ("server", &server.node)]);
            series.add(
                "server_share_percent",
                server.percent,
                "With spread, this node's share of the new clients",
            );
            series.add(
                "server_reachable",
                server.reachable,
                "The holder can pass clients on to it",
            );
            series.add(
                "server_draining",
                server.draining,
                "It wants no new clients, but may still have connections",
            );
        }

        let ready_nodes = status
            .machines()
            .filter(|machine| machine.can_hold(vip.address) && machine.fault(vip).is_none());
        let fails_check = status.machine.obstacle(vip.address).is_some_and(Obstacle::is_behind_vip);

        let mut series = self.labeled(&[label]);
        // A Service that is scaled to zero should raise no alert.
        if vip.state != VipState::NoPods {
            series.add("vip_held", vip.held, "This node holds the VIP");
            series.add(
                "vip_served",
                vip.state == VipState::Served,
                "Clients of all its ports get an answer, from whichever node",
            );
        }
        series.add(
            "vip_ready_nodes",
            ready_nodes.count() as u64,
            "How many nodes could serve it now",
        );
        series.add("vip_checks_pass", !fails_check, "Its health checks pass on this node");
        series.add(
            "vip_fence_armed",
            vip.fence_armed,
            "The kernel silences the VIP if kube-vip crashes",
        );
        series.add("vip_gains_total", vip.gains, "How often this node got it");
        series.add(
            "vip_conflicts_total",
            vip.conflicts,
            "Address conflicts with machines outside the cluster",
        );
        series.add(
            "vip_hook_failures_total",
            vip.hook_failures,
            "How often one of its hooks failed or took too long",
        );
        if let Some(ms) = find_last_outage(status, vip) {
            series.add(
                "vip_outage_seconds",
                ms,
                "How long clients got no answer in its last move or outage",
            );
        }
    }

    fn add_balancer(&mut self, balancer: &BalancerStatus) {
        let label = ("balancer", balancer.name.as_str());
        for backend in &balancer.backends {
            let name = match backend.address {
                Some(address) => address.to_string(),
                None => backend.to_string(),
            };
            let mut series = self.labeled(&[label, ("backend", &name)]);
            series.add(
                "backend_up",
                backend.state == BackendState::Up,
                "The backend may get connections",
            );
            series.add(
                "backend_failing",
                backend.is_failing(),
                "The backend is down, and that is not intended",
            );
            series.add(
                "backend_cordoned",
                !backend.cordons.is_empty(),
                "The backend gets no clients until kube-vip uncordon",
            );
            series.add("backend_connections", backend.open, "Open connections");
            series.add("backend_connected_total", backend.connected, "Successful connections");
            series.add("backend_failed_total", backend.failed, "Failed connections");

            let ConnectionEnds { resets, timeouts, ended, duration_us } = backend.ends;
            series.add("backend_resets_total", resets, "Connections that the backend has reset");
            series.add("backend_timeouts_total", timeouts, "Connections that have timed out");
            series.add("backend_ended_total", ended, "Connections that have ended");
            series.add(
                "backend_connection_seconds_total",
                duration_us / 1000,
                "How long the ended connections have lasted",
            );
        }

        let mut series = self.labeled(&[label]);
        series.add("balancer_connections", balancer.open, "Open connections");
        series.add("balancer_waiting_clients", balancer.waiting, "Clients that wait for a place");
        series.add("balancer_accepted_total", balancer.accepted, "Accepted connections");
        series.add("balancer_received_bytes_total", balancer.bytes_in, "From clients to backends");
        series.add("balancer_sent_bytes_total", balancer.bytes_out, "From backends to clients");
        series.add(
            "balancer_reset_total",
            balancer.no_backend,
            "Connections that were reset because no backend was available",
        );
    }
}

/// Renders all metrics. The number of series depends on the number of nodes, VIPs and backends, and
/// doesn't grow over time.
pub fn render_metrics(status: &NodeStatus) -> String {
    let mut metrics = Metrics::default();
    metrics.add_node(status);
    for vip in &status.vips {
        metrics.add_vip(status, vip);
    }
    for balancer in &status.machine.balancers {
        metrics.add_balancer(balancer);
    }

    let mut out = String::new();
    for (name, Metric { help, values }) in metrics.by_name {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        // Writing to a String can't fail.
        let _ = writeln!(out, "# HELP kube_vip_{name} {help}.\n# TYPE kube_vip_{name} {kind}");

        // Durations are kept in ms. The exponent turns them into seconds.
        let exponent = if name.contains("_seconds") { "e-3" } else { "" };
        for (labels, value) in values {
            let _ = writeln!(out, "kube_vip_{name}{{{labels}}} {value}{exponent}");
        }
    }
    out
}

/// Returns for how many ms clients got no answer in the VIP's last event, if that is known.
fn find_last_outage(status: &NodeStatus, vip: &VipStatus) -> Option<u32> {
    let mut events = status.history.iter().map(|entry| &entry.change.event);
    let last = events.rfind(|event| event.vips().binary_search(&vip.address).is_ok())?;
    last.outage_ms()
}

fn format_label(name: &str, value: &str) -> String {
    format!("{name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{OutageCause, Silence};
    use crate::redundancy::Redundancy;
    use crate::tests::{healthy, id, outage};
    use crate::{BackendStatus, MachineStatus};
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
        let vip = |address: &str| VipStatus {
            held: true,
            gains: 2,
            ..VipStatus::new(address.parse().expect("an address"))
        };
        render_metrics(&NodeStatus {
            id: id("pi1"),
            at: 1_000,
            history: vec![outage(900, OutageCause::Silence(Silence::NoLink), 238)],
            uptime_ms: 1_500,
            loop_delay_ms: 7,
            redundancy: Some(Redundancy { is_safe: true, text: String::new() }),
            peers: vec![MachineStatus { id: id("pi2"), ..Default::default() }],
            vips: vec![vip("10.0.0.100"), vip("fd00::100")],
            machine: MachineStatus {
                balancers: vec![balancer("web"), balancer("an \"API\"\\")],
                ..healthy("a").machine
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
            (8 + 1 + 9 + 6 + 10, 8 + 1 + 2 * 8 + 1 + 2 * 6 + 2 * 2 * 10),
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
