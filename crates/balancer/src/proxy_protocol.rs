//! The PROXY protocol: a header in front of a connection's data that contains the client's address.
//! HAProxy's `doc/proxy-protocol.txt` specifies it.

use kube_vip_config::ProxyVersion;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2, for a connection that the proxy makes on its own behalf.
const V2_LOCAL: u8 = 0x20;
/// Version 2, for a connection on behalf of a client.
const V2_PROXY: u8 = 0x21;
const UNSPECIFIED_TRANSPORT: u8 = 0;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;
/// The length of two IPv4 addresses with their ports.
const IPV4_BLOCK_BYTES: u8 = 12;
/// The length of two IPv6 addresses with their ports.
const IPV6_BLOCK_BYTES: u8 = 36;

/// The two ends of a client's connection to the load balancer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProxiedAddresses {
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

/// Returns the header for a connection with these source and destination addresses.
///
/// None stands for a connection without a client. If one address is IPv6 and the other IPv4, the
/// IPv4 address is written in its mapped form (`::ffff:192.0.2.1`).
pub(crate) fn proxy_header(version: ProxyVersion, addresses: Option<ProxiedAddresses>) -> Vec<u8> {
    match version {
        ProxyVersion::V1 => text_header(addresses).into_bytes(),
        ProxyVersion::V2 => binary_header(addresses),
    }
}

/// Returns an IPv6 address as it is, and an IPv4 address as `::ffff:a.b.c.d`.
pub(crate) const fn to_ipv6(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    }
}

fn text_header(addresses: Option<ProxiedAddresses>) -> String {
    let Some(ProxiedAddresses { source, destination }) = addresses else {
        return "PROXY UNKNOWN\r\n".to_owned();
    };
    let ports = format!("{} {}\r\n", source.port(), destination.port());

    match (source.ip().to_canonical(), destination.ip().to_canonical()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            format!("PROXY TCP4 {source} {destination} {ports}")
        }
        (source, destination) => {
            format!("PROXY TCP6 {} {} {ports}", to_ipv6(source), to_ipv6(destination))
        }
    }
}

/// Returns a header of version 2: a signature, version and command, address family and transport,
/// the length of the rest in two bytes, and the addresses.
fn binary_header(addresses: Option<ProxiedAddresses>) -> Vec<u8> {
    let mut header = V2_SIGNATURE.to_vec();
    let Some(ProxiedAddresses { source, destination }) = addresses else {
        header.extend([V2_LOCAL, UNSPECIFIED_TRANSPORT, 0, 0]);
        return header;
    };

    match (source.ip().to_canonical(), destination.ip().to_canonical()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            header.extend([V2_PROXY, TCP_OVER_IPV4, 0, IPV4_BLOCK_BYTES]);
            header.extend(source.octets());
            header.extend(destination.octets());
        }
        (source, destination) => {
            header.extend([V2_PROXY, TCP_OVER_IPV6, 0, IPV6_BLOCK_BYTES]);
            header.extend(to_ipv6(source).octets());
            header.extend(to_ipv6(destination).octets());
        }
    }

    header.extend(source.port().to_be_bytes());
    header.extend(destination.port().to_be_bytes());
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(addresses: [&str; 2]) -> ProxiedAddresses {
        let [source, destination] = addresses.map(|address| address.parse().expect("an address"));
        ProxiedAddresses { source, destination }
    }

    #[test]
    fn headers_are_as_specified() {
        let longest = "ffff:ffff:ffff:ffff:ffff:ffff:ffff:fffe";
        for (both, line, family, block) in [
            (
                ["192.168.0.1:56324", "192.168.0.11:443"],
                "TCP4 192.168.0.1 192.168.0.11 56324 443".to_owned(),
                0x11,
                12,
            ),
            (
                ["[::ffff:192.0.2.1]:7", "198.51.100.2:8"],
                "TCP4 192.0.2.1 198.51.100.2 7 8".to_owned(),
                0x11,
                12,
            ),
            (
                ["192.0.2.1:1", "[2001:db8::1]:443"],
                "TCP6 ::ffff:192.0.2.1 2001:db8::1 1 443".to_owned(),
                0x21,
                36,
            ),
            (
                [&*format!("[{longest}]:65535"), &*format!("[{longest}]:65535")],
                format!("TCP6 {longest} {longest} 65535 65535"),
                0x21,
                36,
            ),
        ] {
            let addresses = Some(parse(both));
            assert_eq!(
                String::from_utf8(proxy_header(ProxyVersion::V1, addresses)),
                Ok(format!("PROXY {line}\r\n"))
            );
            let binary = proxy_header(ProxyVersion::V2, addresses);
            assert_eq!(
                (&binary[..12], &binary[12..16]),
                (&b"\r\n\r\n\0\r\nQUIT\n"[..], &[0x21, family, 0, block][..])
            );
            assert_eq!(binary.len(), 16 + usize::from(block));
        }
        let addresses = ["192.168.0.1:56324", "192.168.0.11:443"];
        let ipv4 = proxy_header(ProxyVersion::V2, Some(parse(addresses)));
        assert_eq!(ipv4[16..], [192, 168, 0, 1, 192, 168, 0, 11, 0xDC, 0x04, 0x01, 0xBB]);
        assert_eq!(proxy_header(ProxyVersion::V1, None), b"PROXY UNKNOWN\r\n");
        assert_eq!(proxy_header(ProxyVersion::V2, None), b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0");
    }
}
