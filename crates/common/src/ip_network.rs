//! Networks in CIDR notation (RFC 4632, RFC 4291 §2.3).

pub use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};

/// The TCP and UDP port on which nodes talk to each other, unless the file names another one.
pub const DEFAULT_NODE_PORT: u16 = 10000;

/// Returns true for a prefix length of 32 (IPv4) or 128 (IPv6).
pub fn is_single_address(network: IpNet) -> bool {
    network.prefix_len() == network.max_prefix_len()
}

/// Returns true for an address in fe80::/10, which each link can have for itself.
pub const fn is_ipv6_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

/// Formats a node address as `join` and `--nodes` take it.
pub fn format_node_address(address: SocketAddr) -> String {
    if address.port() == DEFAULT_NODE_PORT { address.ip().to_string() } else { address.to_string() }
}
