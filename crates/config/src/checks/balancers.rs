//! Checks the load balancers and their backends against the nodes, the shared addresses and each
//! other.

use super::health::build_backend_checks;
use crate::diagnostics::Diagnostics;
use crate::schema::balancer::{BalancerKeys, Listen};
use crate::schema::file::FileKeys;
use crate::schema::section::Section;
use crate::tree::Place;
use crate::types::{BackendConfig, BackendTarget, BalancerConfig, BindAddress};
use kube_vip_common::spread::SpreadPort;
use kube_vip_common::text::{join_all, printable_value};
use std::net::IpAddr;
use std::time::Duration;

/// Linux itself remembers UDP flows for this time (nf_conntrack_udp_timeout_stream).
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Checks load balancers, and builds their configuration.
pub(crate) struct BalancerChecker<'a> {
    pub(crate) file: &'a Section<FileKeys>,
    pub(crate) diagnostics: &'a mut Diagnostics,
}

impl<'a> BalancerChecker<'a> {
    /// Checks all load balancers. The returned list is only complete if there is no problem.
    pub(crate) fn check_all(mut self) -> Vec<BalancerConfig> {
        let entries = &self.file.balancers;
        self.check_page_port();
        let mut balancers: Vec<BalancerConfig> = Vec::new();
        for (n, entry) in entries.iter().enumerate() {
            if let Some(text) = entry.listen.and_then(|it| self.find_conflict(it, &entries[..n])) {
                self.diagnostics.add_problem(&entry.location, "listen", text);
            }
            let mut balancer = self.build_balancer(entry);
            self.assign_name(&mut balancer, &balancers, entry);
            balancers.push(balancer);
        }
        balancers
    }

    /// Gives the balancer a unique name of one line, for the log and for status. The file may use a
    /// name twice, or none.
    fn assign_name(
        &mut self,
        balancer: &mut BalancerConfig,
        earlier: &[BalancerConfig],
        entry: &Section<BalancerKeys>,
    ) {
        let configured: String = entry
            .config
            .name
            .chars()
            .map(|c| if c.is_control() { ' ' } else { c })
            .take(64)
            .collect();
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
            self.diagnostics.add_warning(&entry.location, "name", text);
        }
    }

    fn vips(&self) -> impl Iterator<Item = IpAddr> {
        self.file.vip.iter().filter_map(|vip| vip.address())
    }

    /// Returns the node that listens for the others on this port.
    fn find_node_with(&self, port: u16) -> Option<&'a Place> {
        let mut nodes = self.file.nodes.iter();
        let node = nodes.find(|node| node.address.is_some_and(|address| address.port() == port));
        node.map(|node| &node.location.place)
    }

    /// Returns why a balancer can't listen there.
    fn find_conflict(&self, listen: Listen, earlier: &[Section<BalancerKeys>]) -> Option<String> {
        let Listen { bind, port } = listen;
        let overlaps = |other: Listen| match (bind, other.bind) {
            (BindAddress::Vip(own), BindAddress::Vip(others)) if own != others => false,
            _ => other.port == port,
        };
        if let Some(other) = earlier.iter().find(|other| other.listen.is_some_and(overlaps)) {
            let other = &other.location.place;
            return Some(format!("port {port} is already used by {other}. Choose another port"));
        }
        match bind {
            BindAddress::All => self.find_node_with(port.port).map(|node| format!(
                "port {port} is already used by {node} to talk to the other nodes. Choose another port, or write `listen: vip:{port}`"
            )),
            BindAddress::Vip(vip) if self.vips().next().is_some() && self.vips().all(|it| it != vip) => {
                Some(format!("{vip} is not a shared address. Choose one of {}", join_all(self.vips())))
            }
            BindAddress::Vip(_) | BindAddress::Vips => None,
        }
    }

    /// The status page needs a port that no node and no TCP balancer uses.
    fn check_page_port(&mut self) {
        let Some(port) = self.file.config.page.map(|address| address.port()) else { return };
        let uses_it = |listen: Listen| listen.port == SpreadPort { port, is_udp: false };
        let balancer = self.file.balancers.iter().find(|it| it.listen.is_some_and(uses_it));
        if let Some(other) = self.find_node_with(port).or(balancer.map(|it| &it.location.place)) {
            let text = format!("{port} is already used by {other}. Choose another port");
            self.diagnostics.add_problem(&self.file.location, "page", text);
        }
    }

    fn build_balancer(&mut self, entry: &Section<BalancerKeys>) -> BalancerConfig {
        let (location, mut balancer) = (&entry.location, entry.config.clone());
        let advice = "write the port that clients connect to, e.g. `listen: vip:80`";
        self.diagnostics.require_key(location, "listen", advice);
        if let Some(Listen { bind, port }) = entry.listen {
            (balancer.bind, balancer.port, balancer.udp) = (bind, port.port, port.is_udp);
        }
        if balancer.udp && location.has("sendProxy") {
            self.diagnostics.add_problem(location, "sendProxy", "works with TCP only. Remove it");
        }
        if balancer.udp && !location.has("idleTimeout") {
            balancer.timeouts.idle = UDP_IDLE_TIMEOUT;
        }
        if let Some(keys) = &entry.health_check {
            balancer.health_checks = build_backend_checks(keys, self.diagnostics);
        }
        if balancer.close_when_down && !location.has("healthCheck") {
            let text = "has no effect without `healthCheck`. Add that, or remove this key";
            self.diagnostics.add_problem(location, "closeWhenDown", text);
        }
        balancer.backends = self.build_backends(entry, balancer.port);
        balancer
    }

    /// Returns the valid backends of a balancer.
    fn build_backends(&mut self, entry: &Section<BalancerKeys>, port: u16) -> Vec<BackendConfig> {
        let advice = "list at least one server, e.g. `backends: [192.168.0.70:8080]`";
        self.diagnostics.require_items(&entry.backends, &entry.location, "backends", advice);
        let mut backends = Vec::new();
        for keys in &entry.backends {
            let advice = "write the backend's IP address or host name";
            self.diagnostics.require_key(&keys.location, "address", advice);
            let Some(target) = keys.address.as_ref().map(|it| it.target(port)) else { continue };
            if entry.listen.is_some_and(|listen| self.is_itself(listen, &target)) {
                let text = format!(
                    "{target} is the load balancer itself, so connections would go in circles. Write the address and port of the server behind it"
                );
                self.diagnostics.add_problem_at(&keys.location.place, text);
            }
            let (weight, backup, max_connections) =
                (keys.weight, keys.backup, keys.max_connections);
            backends.push(BackendConfig { target, weight, backup, max_connections });
        }
        backends
    }

    /// Returns true if the balancer itself listens at the address of this backend.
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
