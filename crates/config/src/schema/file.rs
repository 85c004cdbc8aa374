//! The keys of the file, except those of load balancers. See [`super::key`].

use super::balancer::{BalancerKeys, PORT_BOUNDS};
use super::check::CheckKeys;
use super::key::{ConfigSection, KeyValues, SchemaKey, define_key, key_info};
use super::section::ConfigEntry;
use super::{hosts, validators};
use crate::InvalidValue;
use crate::types::{Config, Hooks, LeaseTiming, PreferredNodes, RouterChoice};
use kube_vip_common::ip_network::{IpNet};
use kube_vip_common::spread::SpreadPort;
use kube_vip_common::text::find_nearest;
use std::net::IpAddr;

/// The top level of the file.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileKeys {
    /// Keys that the program uses as they are in the file. The checks fill in the rest.
    pub(crate) config: Config,
    pub(crate) peers: Vec<ConfigEntry<NodeKeys>>,
    pub(crate) local: Option<ConfigEntry<NodeKeys>>,
    pub(crate) remotes: Vec<ConfigEntry<NodeKeys>>,
    pub(crate) vip: Vec<ConfigEntry<AddressKeys>>,
    pub(crate) interface: String,
    pub(crate) prefer: PreferredNodes,
    pub(crate) follow: Option<ConfigEntry<CheckKeys>>,
    pub(crate) hooks: Option<ConfigEntry<Hooks>>,
    pub(crate) unit: Option<String>,
    pub(crate) spread: Vec<SpreadPort>,
    pub(crate) redirect: Vec<SpreadPort>,
    pub(crate) router: RouterChoice,
    pub(crate) timing: ConfigEntry<LeaseTiming>,
    pub(crate) election: Election,
    pub(crate) peer_port: u16,
    pub(crate) single_node: bool,
    pub(crate) add_peers: bool,
    pub(crate) balancers: Vec<ConfigEntry<BalancerKeys>>,
}

/// The values of `election`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Election {
    #[default]
    Nodes,
    Lease,
}

impl ConfigSection for FileKeys {
    #[rustfmt::skip]
    const KEYS: &'static [SchemaKey<Self>] = &[
        define_key(|t| &mut t.peers, key_info("peers: # All nodes that share the address. The list is the same on every node: each one finds itself by its own IP address")),
        define_key(|t| &mut t.local, key_info("localPeer: # This node, if the file differs from node to node. Use it together with remotePeers, instead of peers")
            .legacy_name("vip_localpeer").legacy()),
        define_key(|t| &mut t.remotes, key_info("remotePeers: # The other nodes").legacy_name("vip_peers").legacy()),
        define_key(|t| &mut t.interface, key_info("interface: # The network interface that gets the shared address, e.g. eth0. Default: the one that is in the same network as the address")
            .checked_by(validators::check_interface).legacy_name("vip_interface")),
        define_key(|t| &mut t.vip, key_info("vip: # The shared address, IPv4 or IPv6, or a list of them. Choose unused ones from the nodes' network").legacy_name("vip_address")),
        define_key(|t| &mut t.prefer, key_info("prefer: # The node that should have the address, or several, the best one first, e.g. [pi1, pi2]. The address moves to the first of them that has been ready for 10s, unless you moved it with `kube-vip handover`. If a node fails repeatedly, it has to be ready for longer each time. Default: the address stays where it is")),
        define_key(|t| &mut t.follow, key_info("follow: # A service that must work on the node with the address, e.g. {dns: example.com}. If it fails there, the address moves to a node where it works")),
        define_key(|t| &mut t.hooks, key_info("hooks: # Programs to run when a node gets or loses the address, e.g. {gained: /usr/local/bin/start-it}")),
        define_key(|t| &mut t.unit, key_info("unit: # A systemd unit that runs only on the node with the address, e.g. postgresql. kube-vip starts it when the address has arrived, and stops it before the address leaves").checked_by(validators::check_unit)),
        define_key(|t| &mut t.redirect, key_info("redirect: # Ports that NAT translates from the shared address to the node's own, e.g. [53/udp]. For a UDP service that answers from the wrong address, or a service that listens only on the node's own. firewalld lets everybody reach these ports")),
        define_key(|t| &mut t.spread, key_info("spread: # Ports that all nodes serve at the same time, e.g. [80, 443, 53/udp]. Their services must run on every node. Each client stays with its node when the address moves")),
        define_key(|t| &mut t.config.drain_timeout, key_info("drainTimeout: 30s # With spread: how long a node waits for its open connections when it is stopped, rebooted or cordoned. New clients go to the others at once")
            .within(&["0s", "3600s"])),
        define_key(|t| &mut t.balancers, key_info("loadBalancers: # Load balancers for TCP and UDP")),
        define_key(|t| &mut t.add_peers, key_info("addPeersAsBackends: false # true: every node is also a backend of every load balancer, on its backendPort")
            .legacy_name("vip_addpeerstolb").legacy()),
        define_key(|t| &mut t.timing, key_info("timing: lan # How quickly another node takes over: lan (heartbeat 50ms, lease 250ms), fast (15ms and 60ms, only for quiet wired networks), pod (150ms and 900ms, without real-time priority; the default for Kubernetes Services), wifi (500ms and 3s), or your own {heartbeat: …, lease: …}")),
        define_key(|t| &mut t.router, key_info("router: # With two nodes, who has the third vote: the address of a host in their network, true (the default router), or false (the node that has the address; the other one then never takes over by itself). Default: true, but false for an address with a unit")),
        define_key(|t| &mut t.config.kubeconfig, key_info("kubeconfig: # Path of a kubeconfig file. Without peers, a Lease in that Kubernetes cluster decides who has the address. Not needed in a Pod")
            .checked_by(validators::check_path)),
        define_key(|t| &mut t.election, key_info("election: nodes # Who decides which node has the address of a Kubernetes Service: nodes (the nodes themselves, even while no API server answers), or lease (one Lease for all, as in the Go program kube-vip; not together with peers or singleNode)").one_of("nodes lease")),
        define_key(|t| &mut t.config.kubernetes_lease, key_info("kubernetesLease: 15s # How long a Lease lasts. If its holder fails, nobody has the address for this time. The API server may be slow for half of it")
            .within(&["1s", "3600s"])),
        define_key(|t| &mut t.peer_port, key_info("peerPort: 10000 # The TCP and UDP port of nodes that find each other through Kubernetes").within(&PORT_BOUNDS)),
        define_key(|t| &mut t.config.services, key_info("services: # Addresses for Kubernetes Services of type LoadBalancer, e.g. 10.0.0.200-10.0.0.250. Separate several ranges by commas. `public=203.0.113.8/29` gives one a name, and `requested` after it keeps it for Services that request it. `requested` alone allows any address of the nodes' networks")
            .checked_by(validators::check_ranges)),
        define_key(|t| &mut t.single_node, key_info("singleNode: false # true: this is the only node. It needs no other node to take the address")
            .legacy_name("vip_singlenode")),
        define_key(|t| &mut t.config.state_dir, key_info("stateDir: # Directory in which the node remembers its votes. Default: /var/lib/kube-vip/ID, or systemd's $STATE_DIRECTORY")
            .checked_by(validators::check_path)),
        define_key(|t| &mut t.config.page, key_info("page: # Port, or address:port, of a web page that shows where each address is. It also has /metrics for Prometheus. Nothing can be changed there")),
        define_key(|t| &mut t.config.secret_file, key_info("secretFile: # File with the secret that proves to the other nodes that this one belongs to them. `kube-vip keygen` creates it; copy it to all nodes. Default: /etc/kube-vip/secret, if it exists")
            .checked_by(validators::check_path)),
        define_key(|t| &mut t.config.user, key_info("user: # User (name or number) of the process that talks to other nodes and to clients. Default: the user who starts kube-vip")
            .checked_by(validators::check_account)),
    ];

    fn parse_shorthand(_: &str) -> Result<KeyValues, InvalidValue> {
        Err("is the only text in this file. `kube-vip sample config` prints a configuration to edit".into())
    }
}

/// One node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeKeys {
    pub(crate) id: String,
    pub(crate) address: Option<IpAddr>,
    pub(crate) port: u16,
    pub(crate) witness: bool,
    pub(crate) weight: u16,
    pub(crate) interface: String,
}

impl ConfigSection for NodeKeys {
    #[rustfmt::skip]
    const KEYS: &'static [SchemaKey<Self>] = &[
        define_key(|n| &mut n.id, key_info("id: # A unique name for the node, e.g. server1").checked_by(validators::check_id)),
        define_key(|n| &mut n.address, key_info("address: # The node's own IP address. The other nodes connect to it")
            .checked_by(|text| hosts::parse_host_address(text).map(drop))),
        define_key(|n| &mut n.port, key_info("port: 10000 # The TCP and UDP port that the other nodes connect to").within(&PORT_BOUNDS)),
        define_key(|n| &mut n.witness, key_info("witness: false # true: the node only votes and never gets the address. Any machine can be the third node this way, without root")),
        define_key(|n| &mut n.weight, key_info("weight: 1 # With spread: a node with weight 2 gets twice as many clients as one with weight 1")
            .within(&["1 `kube-vip cordon` keeps clients away from a node", "100 only the ratio between the weights matters"])),
        define_key(|n| &mut n.interface, key_info("interface: # The network interface that gets the shared address on this node, if its name differs from the other nodes")
            .checked_by(validators::check_interface)),
    ];

    /// Parses `id`, `address` and optionally `port`, separated by colons, with `:witness` at the
    /// end of a witness.
    fn parse_shorthand(text: &str) -> Result<KeyValues, InvalidValue> {
        let not_a_node = || {
            "is not a node. Write id:address, e.g. server1:192.168.0.1, or the keys id and address, each on its own line".to_owned()
        };
        if let Some(node) = text.strip_suffix(":witness") {
            return Ok(
                [Self::parse_shorthand(node)?, vec![("witness", "true".to_owned())]].concat()
            );
        }
        let (id, rest) = text.split_once(':').ok_or_else(not_a_node)?;
        let without_brackets =
            |text: &str| text.trim_start_matches('[').trim_end_matches(']').to_owned();
        if rest.parse::<IpAddr>().is_ok() || rest.ends_with(']') || !rest.contains(':') {
            return Ok(vec![("id", id.to_owned()), ("address", without_brackets(rest))]);
        }
        let (address, port) = rest.rsplit_once(':').ok_or_else(not_a_node)?;
        Ok(vec![
            ("id", id.to_owned()),
            ("address", without_brackets(address)),
            ("port", port.to_owned()),
        ])
    }
}

/// One shared address.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressKeys {
    pub(crate) network: Option<IpNet>,
    pub(crate) interface: String,
    pub(crate) prefer: PreferredNodes,
    pub(crate) group: String,
    pub(crate) follow: Option<ConfigEntry<CheckKeys>>,
    pub(crate) hooks: Option<ConfigEntry<Hooks>>,
    pub(crate) unit: Option<String>,
    pub(crate) spread: Vec<SpreadPort>,
    pub(crate) redirect: Vec<SpreadPort>,
}

impl AddressKeys {
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.network.map(|network| network.addr())
    }
}

impl ConfigSection for AddressKeys {
    #[rustfmt::skip]
    const KEYS: &'static [SchemaKey<Self>] = &[
        define_key(|a| &mut a.network, key_info("address: # An unused address from the nodes' network, IPv4 or IPv6. If the interface has no other address in its network, add the prefix length, like 203.0.113.10/29: the holder then gets a route to it")),
        define_key(|a| &mut a.interface, key_info("interface: # The network interface that gets this address. Default: interface of the node, or of the file").checked_by(validators::check_interface)),
        define_key(|a| &mut a.prefer, key_info("prefer: # The node that should have this address, or several, the best one first. Default: prefer of the file")),
        define_key(|a| &mut a.group, key_info("group: # Any name. Addresses with the same one stay on the same node, e.g. the two addresses of a router. If a node can't have one of them, all move")),
        define_key(|a| &mut a.follow, key_info("follow: # A service that must work on the node with this address. Default: follow of the file")),
        define_key(|a| &mut a.hooks, key_info("hooks: # Programs to run when a node gets or loses this address. Default: hooks of the file")),
        define_key(|a| &mut a.unit, key_info("unit: # A systemd unit that runs only on the node with this address. Default: unit of the file").checked_by(validators::check_unit)),
        define_key(|a| &mut a.redirect, key_info("redirect: # Ports of this address that NAT translates to the node's own; [] for none. Default: redirect of the file")),
        define_key(|a| &mut a.spread, key_info("spread: # Ports of this address that all nodes serve at the same time; [] for none. Default: spread of the file")),
    ];

    fn parse_shorthand(text: &str) -> Result<KeyValues, InvalidValue> {
        Ok(vec![("address", text.to_owned())])
    }
}

impl ConfigSection for LeaseTiming {
    #[rustfmt::skip]
    const KEYS: &'static [SchemaKey<Self>] = &[
        define_key(|t| &mut t.heartbeat, key_info("heartbeat: # How often the node with the address confirms that it is alive, e.g. 50ms")
            .within(&["5ms timers aren't that precise", "20s a lease is at least three heartbeats and at most 60s"])),
        define_key(|t| &mut t.lease, key_info("lease: # How long after its last heartbeat another node takes over, e.g. 250ms")
            .within(&["15ms", "60s if a node failed, nobody would have the address for that long"])),
    ];

    fn parse_shorthand(text: &str) -> Result<KeyValues, InvalidValue> {
        const TIMING_PRESETS: [(&str, &str, &str); 4] = [
            ("fast", "15ms", "60ms"),
            ("lan", "50ms", "250ms"),
            ("pod", "150ms", "900ms"),
            ("wifi", "500ms", "3s"),
        ];
        match TIMING_PRESETS.iter().find(|(name, ..)| name.eq_ignore_ascii_case(text)) {
            Some((_, heartbeat, lease)) => {
                Ok(vec![("heartbeat", (*heartbeat).to_owned()), ("lease", (*lease).to_owned())])
            }
            None => Err(match find_nearest(text, TIMING_PRESETS.map(|(name, ..)| name)) {
                Some(name) => format!("is unknown; did you mean {name}?").into(),
                None => "is unknown. Write fast, lan, pod, wifi or {heartbeat: 50ms, lease: 250ms}"
                    .to_owned()
                    .into(),
            }),
        }
    }
}

impl ConfigSection for Hooks {
    #[rustfmt::skip]
    const KEYS: &'static [SchemaKey<Self>] = &[
        define_key(|h| &mut h.gaining, key_info("gaining: # Runs before the node gets the address. The address works only after this program has ended")),
        define_key(|h| &mut h.gained, key_info("gained: # Runs when the node has got the address")),
        define_key(|h| &mut h.losing, key_info("losing: # Runs before the address moves away or the node stops. The address stays until this program has ended. Doesn't run if the node fails")),
        define_key(|h| &mut h.lost, key_info("lost: # Runs when the address is gone from the node")),
        define_key(|h| &mut h.unable, key_info("unable: # Runs when a fault prevents the node from having the address, for example a broken link or a failed service. `KUBE_VIP_REASON` names it")),
        define_key(|h| &mut h.user, key_info("user: # Run the programs as this user (name or number), with all its permissions. Works only if root starts kube-vip").checked_by(validators::check_account)),
        define_key(|h| &mut h.timeout, key_info("timeout: 2s # A program that takes longer is stopped. While the node shuts down, the limit is 3s at most").within(&["10ms no program is that fast", "1m a move of the address could take that long"])),
    ];

    fn parse_shorthand(_: &str) -> Result<KeyValues, InvalidValue> {
        Err("doesn't say when to run. Write e.g. {gained: /usr/local/bin/start-it}; the others are gaining, losing, lost and unable"
            .to_owned().into())
    }
}
