//! Checks the load balancers and their backends against the nodes, the VIPs and each
//! other.

use super::health::build_backend_checks;
use crate::diagnostics::{Diagnostics, item_path, key_path};
use crate::schema::hosts::Listen;
use crate::schema::keys::{BackendKeys, BalancerKeys, FileKeys};
use crate::types::{BackendConfig, BackendTarget, BalancerConfig, BalancerTimeouts, BindAddress};
use kube_vip_common::text::{join_all, printable_value};
use kube_vip_spread::SpreadPort;
use std::net::IpAddr;
use std::time::Duration;

/// Linux itself remembers UDP flows for this time (nf_conntrack_udp_timeout_stream).
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Checks load balancers, and builds their configuration.
pub(crate) struct BalancerChecker<'a> {
    pub file: &'a FileKeys,
    pub diagnostics: &'a mut Diagnostics,
}

impl BalancerChecker<'_> {
    /// Checks all load balancers. The returned list is only complete if there is no problem.
    pub(crate) fn check_all(mut self) -> Vec<BalancerConfig> {
        let entries = &self.file.load_balancers;
        self.check_page_port();
        let mut balancers: Vec<BalancerConfig> = Vec::new();
        for (n, entry) in entries.iter().enumerate() {
            let path = item_path("loadBalancers", n);
            if let Some(text) = self.find_conflict(entry.listen, &entries[..n]) {
                self.diagnostics.add_problem(&key_path(&path, "listen"), text);
            }
            let mut balancer = self.build_balancer(entry, &path);
            self.assign_name(&mut balancer, &balancers, &path);
            balancers.push(balancer);
        }
        balancers
    }

    /// Gives the load balancer a unique name of one line, for the log and for status. The file may use a
    /// name twice, or none.
    fn assign_name(
        &mut self,
        balancer: &mut BalancerConfig,
        earlier: &[BalancerConfig],
        path: &str,
    ) {
        let one_line = balancer.name.chars().map(|c| if c.is_control() { ' ' } else { c });
        let configured: String = one_line.take(64).collect();
        let prefix = if balancer.udp { "udp" } else { "port" };
        balancer.name = if configured.is_empty() {
            format!("{prefix}-{}", balancer.port)
        } else {
            configured.clone()
        };
        while earlier.iter().any(|other| other.name == balancer.name) {
            balancer.name = format!("{}-{}", balancer.name, balancer.port);
        }
        if balancer.name != configured && !configured.is_empty() {
            let text = format!(
                "{} is the name of two load balancers. The log and `kube-vip status` call this one {}",
                printable_value(&configured),
                printable_value(&balancer.name)
            );
            self.diagnostics.add_warning(&key_path(path, "name"), text);
        }
    }

    fn vips(&self) -> impl Iterator<Item = IpAddr> {
        self.file.vip.iter().map(|vip| vip.address.addr())
    }

    /// Returns the node that listens for the others on this port.
    fn find_node_with(&self, port: u16) -> Option<String> {
        let mut addresses = self.file.nodes.iter().map(|node| node.address);
        let n = addresses.position(|address| address.is_some_and(|it| it.port() == port))?;
        Some(self.diagnostics.places.describe(&item_path("nodes", n)))
    }

    /// Returns why a load balancer can't listen there.
    fn find_conflict(&self, listen: Listen, earlier: &[BalancerKeys]) -> Option<String> {
        let Listen { bind, port } = listen;
        let overlaps = |other: Listen| match (bind, other.bind) {
            (BindAddress::Vip(own), BindAddress::Vip(others)) if own != others => false,
            _ => other.port == port,
        };
        if let Some(n) = earlier.iter().position(|other| overlaps(other.listen)) {
            let other = self.diagnostics.places.describe(&item_path("loadBalancers", n));
            return Some(format!("port {port} is already used by {other}. Choose another port"));
        }
        match bind {
            BindAddress::All => self.find_node_with(port.port).map(|node| format!(
                "port {port} is already used by {node} to talk to the other nodes. Choose another port, or write `listen: vip:{port}`"
            )),
            BindAddress::Vip(vip) if self.vips().next().is_some() && self.vips().all(|it| it != vip) => {
                Some(format!("{vip} is not a VIP. Choose one of {}", join_all(self.vips())))
            }
            BindAddress::Vip(_) | BindAddress::Vips => None,
        }
    }

    /// The status page needs a port that no node and no TCP balancer uses.
    fn check_page_port(&mut self) {
        let Some(port) = self.file.status_page.map(|address| address.port()) else { return };
        let uses_it = |it: &BalancerKeys| it.listen.port == SpreadPort { port, is_udp: false };
        let balancer = self.file.load_balancers.iter().position(uses_it);
        let balancer =
            balancer.map(|n| self.diagnostics.places.describe(&item_path("loadBalancers", n)));
        if let Some(other) = self.find_node_with(port).or(balancer) {
            let text = format!("{port} is already used by {other}. Choose another port");
            self.diagnostics.add_problem("statusPage", text);
        }
    }

    fn build_balancer(&mut self, entry: &BalancerKeys, path: &str) -> BalancerConfig {
        let Listen { bind, port: SpreadPort { port, is_udp } } = entry.listen;
        if is_udp && entry.send_proxy.is_some() {
            let text = "works with TCP only. Remove it";
            self.diagnostics.add_problem(&key_path(path, "sendProxy"), text);
        }
        if entry.close_when_down && entry.health_check.is_none() {
            let text = "has no effect without `healthCheck`. Add that, or remove this key";
            self.diagnostics.add_problem(&key_path(path, "closeWhenDown"), text);
        }
        let checks = entry.health_check.as_ref().map(|keys| {
            build_backend_checks(keys, &key_path(path, "healthCheck"), self.diagnostics)
        });
        let usual = BalancerTimeouts::default();
        let usual_idle = if is_udp { UDP_IDLE_TIMEOUT } else { usual.idle };
        BalancerConfig {
            name: entry.name.clone(),
            udp: is_udp,
            port,
            bind,
            backends: self.build_backends(entry, &key_path(path, "backends")),
            balance: entry.balance,
            health_checks: checks.unwrap_or_default(),
            close_when_down: entry.close_when_down,
            send_proxy: entry.send_proxy,
            timeouts: BalancerTimeouts {
                connect: entry.connect_timeout.unwrap_or(usual.connect),
                idle: entry.idle_timeout.unwrap_or(usual_idle),
            },
        }
    }

    fn build_backends(&mut self, entry: &BalancerKeys, path: &str) -> Vec<BackendConfig> {
        let mut backends = Vec::new();
        for (n, keys) in entry.backends.iter().enumerate() {
            let target = keys.address.target(entry.listen.port.port);
            if self.is_itself(entry.listen, &target) {
                let text = format!(
                    "{target} is the load balancer itself, so connections would go in circles. Write the address and port of the server behind it"
                );
                self.diagnostics.add_problem(&item_path(path, n), text);
            }
            let BackendKeys { weight, backup, max_connections, .. } = *keys;
            backends.push(BackendConfig { target, weight, backup, max_connections });
        }
        backends
    }

    /// Returns true if the load balancer itself listens at the address of this backend.
    fn is_itself(&self, listen: Listen, target: &BackendTarget) -> bool {
        let is_on_all = listen.bind == BindAddress::All;
        let is_own =
            |ip: IpAddr| ip.is_loopback() || self.file.nodes.iter().any(|it| it.ip() == Some(ip));
        let is_shared = |ip: IpAddr| listen.bind.includes(ip) && self.vips().any(|vip| vip == ip);
        let is_here = match target {
            BackendTarget::Address(address) => {
                is_shared(address.ip()) || is_on_all && is_own(address.ip())
            }
            // Other names can't be resolved here.
            BackendTarget::Name { host, .. } => {
                is_on_all && host.trim_end_matches('.').split('.').next_back() == Some("localhost")
            }
        };
        is_here && target.port() == listen.port.port
    }
}
