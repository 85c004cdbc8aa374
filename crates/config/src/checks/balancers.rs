//! Checks the load balancers and their backends against the nodes, the shared addresses and each
//! other.

use super::health::build_backend_checks;
use crate::diagnostics::Diagnostics;
use crate::schema::balancer::{BackendKeys, BalancerKeys};
use crate::schema::file::{FileKeys, NodeKeys};
use crate::schema::hosts::ServerHost;
use crate::schema::section::ConfigEntry;
use crate::schema::values::BalancerProtocol;
use crate::types::{BackendConfig, BackendTarget, BalancerConfig, BindAddress, VipConfig};
use kube_vip_common::text::{join_all, printable_value};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Linux itself remembers UDP flows for this time (nf_conntrack_udp_timeout_stream).
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Checks load balancers, and builds their configuration.
pub(crate) struct BalancerChecker<'a> {
    pub(crate) file_keys: &'a ConfigEntry<FileKeys>,
    pub(crate) nodes: &'a [ConfigEntry<NodeKeys>],
    pub(crate) vips: &'a [VipConfig],
    pub(crate) diagnostics: &'a mut Diagnostics,
}

/// A backend, and its entry in the file; `None` if `addPeersAsBackends` added it.
struct ListedBackend<'a> {
    backend: BackendConfig,
    entry: Option<&'a ConfigEntry<BackendKeys>>,
}

impl BalancerChecker<'_> {
    /// Checks all load balancers. The returned list is only complete if there is no problem.
    pub(crate) fn check_all(mut self) -> Vec<BalancerConfig> {
        let file_keys = self.file_keys;
        if file_keys.add_peers && file_keys.balancers.is_empty() {
            self.diagnostics.add_warning(
                &file_keys.location,
                "addPeersAsBackends",
                "has no effect, because there are no loadBalancers",
            );
        }
        self.check_page_port();
        let mut balancers: Vec<BalancerConfig> = Vec::new();
        for (n, entry) in file_keys.balancers.iter().enumerate() {
            self.check_duplicate_port(entry, &file_keys.balancers[..n]);
            let mut balancer = self.build_balancer(entry);
            self.assign_name(&mut balancer, &balancers, entry);
            balancers.push(balancer);
        }
        balancers
    }

    /// Gives the balancer a unique name of one line, for the log and for status. Files from 2020
    /// may use a name twice, or none.
    fn assign_name(
        &mut self,
        balancer: &mut BalancerConfig,
        earlier: &[BalancerConfig],
        entry: &ConfigEntry<BalancerKeys>,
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

    /// Two balancers can only use the same port on different addresses, or if one is for TCP and
    /// the other for UDP.
    fn check_duplicate_port(
        &mut self,
        entry: &ConfigEntry<BalancerKeys>,
        earlier: &[ConfigEntry<BalancerKeys>],
    ) {
        let port = entry.config.port;
        let can_share_port = |other: &BalancerKeys| {
            entry.vip.is_some() && other.vip.is_some() && entry.vip != other.vip
                || is_udp(entry) != is_udp(other)
        };
        if let Some(other) = earlier
            .iter()
            .find(|other| port != 0 && other.config.port == port && !can_share_port(other))
        {
            let line = other.location.key_line("port").unwrap_or(other.location.line);
            let text = format!(
                "{port} is already used by {} (line {line}). Choose another port",
                other.location.path
            );
            self.diagnostics.add_problem(&entry.location, "port", text);
        }
    }

    fn build_balancer(&mut self, entry: &ConfigEntry<BalancerKeys>) -> BalancerConfig {
        self.diagnostics.require_key(
            &entry.location,
            "port",
            "write the port that clients connect to",
        );
        let mut balancer = entry.config.clone();
        balancer.bind = self.resolve_bind(entry);
        balancer.udp = is_udp(entry);
        if balancer.udp {
            if entry.location.key_line("sendProxy").is_some() {
                self.diagnostics.add_problem(
                    &entry.location,
                    "sendProxy",
                    "works with TCP only. Remove it",
                );
            }
            if entry.location.valid_key_line("idleTimeout").is_none() {
                balancer.timeouts.idle = UDP_IDLE_TIMEOUT;
            }
        }
        let backends = self.list_backends(entry);
        if let Some(keys) = &entry.health_check {
            balancer.health_checks = build_backend_checks(keys, self.diagnostics);
        }
        if balancer.close_when_down && entry.location.key_line("healthCheck").is_none() {
            let text = "has no effect without `healthCheck`. Add that, or remove this key";
            self.diagnostics.add_problem(&entry.location, "closeWhenDown", text);
        }
        if balancer.port != 0 {
            self.check_node_ports(entry, balancer.bind);
            self.check_loops(entry, balancer.bind, &backends);
        }
        balancer.backends = backends.into_iter().map(|listed| listed.backend).collect();
        balancer
    }

    fn resolve_bind(&mut self, entry: &ConfigEntry<BalancerKeys>) -> BindAddress {
        let Some(vip) = entry.vip else {
            return if entry.bind_to_vip { BindAddress::Vips } else { BindAddress::All };
        };
        if !self.vips.is_empty() && !self.vips.iter().any(|shared| shared.address == vip) {
            let all = join_all(self.vips.iter().map(|vip| vip.address));
            self.diagnostics.add_problem(
                &entry.location,
                "vip",
                format!("{vip} is not a shared address. Choose one of {all}"),
            );
        }
        BindAddress::Vip(vip)
    }

    /// The status page needs a port that no node and no TCP balancer uses.
    fn check_page_port(&mut self) {
        let file_keys = self.file_keys;
        let mut others = self.nodes.iter().map(|node| (node.port, &node.location)).chain(
            file_keys
                .balancers
                .iter()
                .filter(|entry| !is_udp(entry))
                .map(|entry| (entry.config.port, &entry.location)),
        );
        let page = file_keys.config.page.map(|address| address.port());
        if let Some((port, location)) = others.find(|(port, _)| Some(*port) == page) {
            let text = format!(
                "{port} is already used by {} (line {}). Choose another port",
                location.path, location.line
            );
            self.diagnostics.add_problem(&file_keys.location, "page", text);
        }
    }

    /// A balancer on all addresses can't use the port on which a node listens for the others.
    fn check_node_ports(&mut self, entry: &ConfigEntry<BalancerKeys>, bind: BindAddress) {
        let Some(node) =
            self.nodes.iter().find(|node| node.port == entry.config.port && node.address.is_some())
        else {
            return;
        };
        if bind == BindAddress::All {
            let text = format!(
                "{} is already used by {} (line {}) to talk to the other nodes. Choose another port, or set bindToVip: true",
                node.port, node.location.path, node.location.line
            );
            self.diagnostics.add_problem(&entry.location, "port", text);
        }
    }

    /// A balancer can't be its own backend.
    fn check_loops(
        &mut self,
        entry: &ConfigEntry<BalancerKeys>,
        bind: BindAddress,
        backends: &[ListedBackend<'_>],
    ) {
        let listens_on = |ip: IpAddr| match bind {
            BindAddress::Vip(vip) => ip == vip,
            BindAddress::Vips => self.vips.iter().any(|vip| vip.address == ip),
            BindAddress::All => {
                ip.is_loopback()
                    || self.nodes.iter().any(|node| node.address == Some(ip))
                    || self.vips.iter().any(|vip| vip.address == ip)
            }
        };
        let mut has_reported_nodes = false;
        for ListedBackend { backend, entry: backend_entry } in
            backends.iter().filter(|listed| listed.backend.target.port() == entry.config.port)
        {
            let target = &backend.target;
            let is_self = match target {
                BackendTarget::Address(address) => listens_on(address.ip()),
                // Other names can't be resolved here.
                BackendTarget::Name { host, .. } => {
                    bind == BindAddress::All
                        && host.trim_end_matches('.').split('.').next_back() == Some("localhost")
                }
            };
            match backend_entry {
                _ if !is_self => {}
                Some(backend_entry) => {
                    let text = format!(
                        "{target} is the load balancer itself, so connections would go in circles. Write the address of the server behind it"
                    );
                    let location = &backend_entry.location;
                    self.diagnostics.add_problem_on_line(location.line, &*location.path, text);
                }
                None if has_reported_nodes => {}
                None => {
                    has_reported_nodes = true;
                    let text = format!(
                        "addPeersAsBackends adds the backend {target}, which is the load balancer itself, so connections would go in circles. Set backendPort to the port of the servers on the nodes"
                    );
                    self.diagnostics.add_problem(&entry.location, "backendPort", text);
                }
            }
        }
    }

    /// Returns the valid backends of a balancer.
    fn list_backends<'e>(
        &mut self,
        entry: &'e ConfigEntry<BalancerKeys>,
    ) -> Vec<ListedBackend<'e>> {
        let default_port =
            if entry.backend_port == 0 { entry.config.port } else { entry.backend_port };
        let mut backends: Vec<ListedBackend<'_>> = entry
            .backends
            .iter()
            .filter_map(|keys| {
                let backend = build_backend(keys, default_port, self.diagnostics)?;
                Some(ListedBackend { backend, entry: Some(keys) })
            })
            .collect();
        if self.file_keys.add_peers {
            self.add_node_backends(&mut backends, default_port);
        }
        let has_invalid_backends = entry.location.key_line("backends")
            != entry.location.valid_key_line("backends")
            || !entry.backends.is_empty();
        if backends.is_empty() && !has_invalid_backends {
            self.diagnostics.add_problem(
                &entry.location,
                "backends",
                "missing; list at least one server, e.g. `backends: [192.168.0.70:8080]`",
            );
        }
        backends
    }

    /// `addPeersAsBackends`: adds each node that has an address and isn't listed yet.
    fn add_node_backends(&self, backends: &mut Vec<ListedBackend<'_>>, port: u16) {
        for ip in self.nodes.iter().filter_map(|node| node.address) {
            let address = SocketAddr::new(ip, port);
            if !backends.iter().any(|listed| listed.backend.target.address() == Some(address)) {
                backends.push(ListedBackend { backend: address.into(), entry: None });
            }
        }
    }
}

fn is_udp(keys: &BalancerKeys) -> bool {
    keys.protocol == BalancerProtocol::Udp
}

fn build_backend(
    entry: &ConfigEntry<BackendKeys>,
    default_port: u16,
    diagnostics: &mut Diagnostics,
) -> Option<BackendConfig> {
    if entry.location.key_line("url").is_none()
        || entry.location.valid_key_line("address").is_some()
    {
        diagnostics.add_missing_if(
            entry.address.is_none() && entry.url.is_none(),
            &entry.location,
            "address",
            "write the backend's IP address or host name",
        );
    }
    let server = entry.address.as_ref().or(entry.url.as_ref())?;
    let port = match (entry.port, server.port) {
        (0, port) => port.filter(|port| *port > 0).unwrap_or(default_port),
        (own, Some(other)) if own != other && server.path.is_none() => {
            diagnostics.add_problem(
                &entry.location,
                "port",
                format!("{own} contradicts port {other} in the address. Remove one of them"),
            );
            own
        }
        (own, _) => own,
    };
    let target = match &server.host {
        ServerHost::Address(ip) => BackendTarget::Address(SocketAddr::new(*ip, port)),
        ServerHost::Name(host) => BackendTarget::Name { host: host.clone(), port },
    };
    Some(BackendConfig {
        target,
        weight: entry.weight,
        backup: entry.backup,
        max_connections: entry.max_connections,
    })
}
