//! The keys of the file, except those of load balancers and checks.

use super::balancer::BalancerKeys;
use super::check::CheckKeys;
use super::key::{
    Key, any_text, choice, command, duration, key, list, number, parsed, section, sections, switch,
    text,
};
use super::limits::{self};
use super::section::{KeyValues, Keys, Section};
use super::{hosts, validators};
use crate::InvalidValue;
use crate::types::{Config, DEFAULT_NODE_PORT, Hooks, PreferredNodes, RouterChoice};
use kube_vip_common::ip_network::IpNet;
use kube_vip_common::spread::SpreadPort;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The top level of the file.
#[derive(Clone, Debug)]
pub(crate) struct FileKeys {
    /// Keys that the program uses as they are in the file. The checks fill in the rest.
    pub(crate) config: Config,
    pub(crate) nodes: Vec<Section<NodeKeys>>,
    pub(crate) vip: Vec<Section<AddressKeys>>,
    /// For addresses without their own.
    pub(crate) settings: AddressSettings,
    pub(crate) balancers: Vec<Section<BalancerKeys>>,
    pub(crate) router: RouterChoice,
    pub(crate) election: Election,
    pub(crate) cluster_port: u16,
    pub(crate) services: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Election {
    Nodes,
    Lease,
}

impl Default for FileKeys {
    fn default() -> Self {
        let config = Config {
            lease: Duration::from_secs(2),
            drain_timeout: Duration::from_secs(30),
            kubernetes_lease: Duration::from_secs(15),
            ..Config::default()
        };
        Self {
            config,
            nodes: Vec::new(),
            vip: Vec::new(),
            settings: AddressSettings::default(),
            balancers: Vec::new(),
            router: RouterChoice::Unset,
            election: Election::Nodes,
            cluster_port: DEFAULT_NODE_PORT,
            services: Vec::new(),
        }
    }
}

impl Keys for FileKeys {
    #[rustfmt::skip]
    fn keys(&mut self) -> Vec<Key<'_>> {
        let config = &mut self.config;
        let mut keys = vec![
            key("nodes", sections(&mut self.nodes), "All nodes. Each one finds itself in the list by its own IP address. With only one entry, the node takes the shared address without asking anybody"),
            key("vip", sections(&mut self.vip), "The shared address, IPv4 or IPv6, or a list of them. Choose unused ones from the nodes' network"),
        ];
        keys.extend(self.settings.keys());
        keys.extend([
            key("loadBalancers", sections(&mut self.balancers), "Load balancers for TCP and UDP"),
            key("drainTimeout", duration(&mut config.drain_timeout, &limits::DRAIN_TIMEOUT), "With spread: how long a node that is stopped or cordoned waits for its open connections"),
            key("lease", duration(&mut config.lease, &limits::LEASE), "If the node with the address fails, another one takes over after this time. Pauses and lost packets of up to half of it move nothing"),
            key("router", parsed(&mut self.router, validators::parse_router), "With two nodes, who has the third vote: true (the default router), the address of a host in their network, or false (the node with the address; the other one then never takes over by itself). Default: true, but false for an address with `runs`"),
            key("page", parsed(&mut config.page, hosts::parse_page), "Port, or address:port, of a read-only status page. It has /metrics for Prometheus"),
            key("secretFile", parsed(&mut config.secret_file, validators::parse_path), "File with the secret by which the nodes recognize each other. Default: /etc/kube-vip/secret, if it exists"),
            key("stateDir", parsed(&mut config.state_dir, validators::parse_path), "Where the node remembers its votes. Default: /var/lib/kube-vip/ID, or systemd's $STATE_DIRECTORY"),
            key("user", text(&mut config.user, validators::check_account), "User of the process that talks to nodes and clients. Default: the one who starts kube-vip"),
            key("kubeconfig", parsed(&mut config.kubeconfig, validators::parse_path), "Path of a kubeconfig file; not needed in a Pod. Without `nodes`, a Lease in that cluster decides who has the address"),
            key("kubernetesLease", duration(&mut config.kubernetes_lease, &limits::KUBERNETES_LEASE), "How long a Lease lasts: if its holder fails, nobody has the address for this time. The API server may be slow for half of it"),
            key("services", list(&mut self.services, validators::parse_pool), "Addresses for Kubernetes Services of type LoadBalancer, e.g. [10.0.0.200-10.0.0.250]. `public=203.0.113.8/29` names a range; `requested` after it keeps it for Services that request it. `requested` alone allows any address of the nodes' networks"),
            key("election", choice(&mut self.election, &[("nodes", Election::Nodes), ("lease", Election::Lease)]), "Who chooses the node for a Service: nodes (they themselves, even while no API server answers), or lease (one Lease for all, as in the Go program)"),
            key("clusterPort", number(&mut self.cluster_port, &limits::PORT), "The TCP and UDP port of nodes that find each other through Kubernetes"),
        ]);
        keys
    }

    fn expand(_: &str) -> Result<KeyValues, InvalidValue> {
        Err("is the only text in this file. `kube-vip sample config` prints a configuration to edit".into())
    }
}

/// One entry of `nodes`.
#[derive(Clone, Debug)]
pub(crate) struct NodeKeys {
    pub(crate) id: String,
    pub(crate) address: Option<SocketAddr>,
    pub(crate) witness: bool,
    pub(crate) weight: u16,
    pub(crate) interface: String,
}

impl NodeKeys {
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        self.address.map(|address| address.ip())
    }
}

impl Default for NodeKeys {
    fn default() -> Self {
        Self {
            id: String::new(),
            address: None,
            witness: false,
            weight: 1,
            interface: String::new(),
        }
    }
}

impl Keys for NodeKeys {
    #[rustfmt::skip]
    fn keys(&mut self) -> Vec<Key<'_>> {
        vec![
            key("id", text(&mut self.id, validators::check_id), "A unique name"),
            key("address", parsed(&mut self.address, hosts::parse_node_address), "The node's own IP address, optionally with the TCP and UDP port that the others connect to (default: 10000). A single node has none"),
            key("witness", switch(&mut self.witness), "true: the node only votes and never gets the address. It needs no root"),
            key("weight", number(&mut self.weight, &limits::NODE_WEIGHT), "With spread: the node's share of the clients"),
            key("interface", text(&mut self.interface, validators::check_interface), "Replaces `interface` of the file on this node"),
        ]
    }

    /// Parses `id`, `id:address` or `id:address:port`, with `:witness` at the end of a witness.
    fn expand(text: &str) -> Result<KeyValues, InvalidValue> {
        let witness = text.strip_suffix(":witness");
        let node = witness.unwrap_or(text);
        let mut keys = match node.split_once(':') {
            Some((id, address)) => vec![("id", id.to_owned()), ("address", address.to_owned())],
            None => vec![("id", node.to_owned())],
        };
        keys.extend(witness.map(|_| ("witness", "true".to_owned())));
        Ok(keys)
    }
}

/// One entry of `vip`.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressKeys {
    pub(crate) network: Option<IpNet>,
    pub(crate) group: String,
    pub(crate) settings: AddressSettings,
}

impl AddressKeys {
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.network.map(|network| network.addr())
    }
}

impl Keys for AddressKeys {
    #[rustfmt::skip]
    fn keys(&mut self) -> Vec<Key<'_>> {
        let mut keys = vec![
            key("address", parsed(&mut self.network, hosts::parse_vip), "The shared address. If the interface has no other one in its network, add the prefix length, like 203.0.113.10/29"),
            key("group", any_text(&mut self.group), "Any name. Addresses with the same one stay on the same node, e.g. the two of a router"),
        ];
        keys.extend(self.settings.keys());
        keys
    }

    fn expand(text: &str) -> Result<KeyValues, InvalidValue> {
        Ok(vec![("address", text.to_owned())])
    }
}

/// The keys that the file sets for all addresses, and that each address can set for itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressSettings {
    pub(crate) interface: String,
    pub(crate) prefer: PreferredNodes,
    pub(crate) follow: Option<Section<CheckKeys>>,
    pub(crate) hooks: Option<Section<Hooks>>,
    pub(crate) runs: Option<String>,
    pub(crate) redirect: Vec<SpreadPort>,
    pub(crate) spread: Vec<SpreadPort>,
}

impl AddressSettings {
    #[rustfmt::skip]
    pub(crate) fn keys(&mut self) -> Vec<Key<'_>> {
        vec![
            key("interface", text(&mut self.interface, validators::check_interface), "The network interface that gets the address. Default: the one in the same network"),
            key("prefer", list(&mut self.prefer.0, |id| Ok(crate::parse_node_id(id)?)), "Nodes that should have the address, the best one first, e.g. [pi1, pi2]. It moves to the first that has been ready for 10s (longer after repeated failures), unless you moved it with `kube-vip handover`. Default: it stays where it is"),
            key("follow", section(&mut self.follow), "A service that must work on the node with the address, e.g. dns or {tcp: 443}. If it fails there, the address moves"),
            key("hooks", section(&mut self.hooks), "Programs to run when the address moves, e.g. {gained: /usr/local/bin/start-it}"),
            key("runs", text(&mut self.runs, validators::check_unit), "A systemd unit that runs only on the node with the address, e.g. postgresql. kube-vip starts it after the address has arrived, and stops it before the address leaves"),
            key("redirect", list(&mut self.redirect, hosts::parse_port), "Ports that NAT translates to the node's own address, e.g. [53/udp], for a service that answers or listens only there. firewalld lets everybody reach them"),
            key("spread", list(&mut self.spread, hosts::parse_port), "Ports that all nodes serve at the same time, e.g. [80, 443, 53/udp]. Their services must run on every node. Clients stay with their nodes when the address moves"),
        ]
    }
}

impl Keys for Hooks {
    #[rustfmt::skip]
    fn keys(&mut self) -> Vec<Key<'_>> {
        vec![
            key("gaining", command(&mut self.gaining), "Runs before the node gets the address, which waits for it"),
            key("gained", command(&mut self.gained), "Runs when the node has got the address"),
            key("losing", command(&mut self.losing), "Runs before the address leaves, which waits for it. Doesn't run if the node fails"),
            key("lost", command(&mut self.lost), "Runs when the address is gone from the node"),
            key("unable", command(&mut self.unable), "Runs when a fault, such as a broken link, keeps the address from the node"),
            key("user", text(&mut self.user, validators::check_account), "Run the programs as this user. Works only if root starts kube-vip"),
            key("timeout", duration(&mut self.timeout, &limits::HOOK_TIMEOUT), "A program that takes longer is stopped; after 3s at most while the node shuts down"),
        ]
    }

    fn expand(_: &str) -> Result<KeyValues, InvalidValue> {
        Err("doesn't say when to run. Write e.g. {gained: /usr/local/bin/start-it}; the others are gaining, losing, lost and unable".into())
    }
}
