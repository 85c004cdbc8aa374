//! The PROXY protocol: a header in front of a connection's data that contains the client's address.
//! HAProxy's `doc/proxy-protocol.txt` specifies it.

use kube_vip_config::ProxyVersion;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// Returns the header for a connection with these source and destination addresses.
///
/// Health checks have no client and pass None. If one address is IPv6 and the other IPv4, the IPv4
/// address is written in its mapped form (`::ffff:192.0.2.1`).
pub(crate) fn proxy_header(version: ProxyVersion, addresses: Option<[SocketAddr; 2]>) -> Vec<u8> {
    let addresses = addresses.map(|both| {
        both.map(|address| SocketAddr::new(address.ip().to_canonical(), address.port()))
    });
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

fn text_header(addresses: Option<[SocketAddr; 2]>) -> String {
    let Some([source, destination]) = addresses else { return "PROXY UNKNOWN\r\n".to_owned() };
    let ports = format!("{} {}\r\n", source.port(), destination.port());
    match (source.ip(), destination.ip()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            format!("PROXY TCP4 {source} {destination} {ports}")
        }
        (source, destination) => {
            let [source, destination] = [source, destination].map(to_ipv6);
            format!("PROXY TCP6 {source} {destination} {ports}")
        }
    }
}

/// Consists of a signature, version and command, address family and transport, the length of the
/// rest, and the addresses.
fn binary_header(addresses: Option<[SocketAddr; 2]>) -> Vec<u8> {
    let mut header = b"\r\n\r\n\0\r\nQUIT\n".to_vec();
    let Some([source, destination]) = addresses else {
        header.extend([0x20, 0, 0, 0]);
        return header;
    };
    match (source.ip(), destination.ip()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            header.extend([0x21, 0x11, 0, 12]);
            header.extend([source.octets(), destination.octets()].concat());
        }
        (source, destination) => {
            header.extend([0x21, 0x21, 0, 36]);
            header.extend([to_ipv6(source).octets(), to_ipv6(destination).octets()].concat());
        }
    }
    header.extend([source, destination].map(|address| address.port().to_be_bytes()).concat());
    header
}

#[cfg(test)]
mod tests {
    use super::*;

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
            let addresses = Some(both.map(|address| address.parse().expect("an address")));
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
        let ipv4 = proxy_header(
            ProxyVersion::V2,
            Some(addresses.map(|address| address.parse().expect("an address"))),
        );
        assert_eq!(ipv4[16..], [192, 168, 0, 1, 192, 168, 0, 11, 0xDC, 0x04, 0x01, 0xBB]);
        assert_eq!(proxy_header(ProxyVersion::V1, None), b"PROXY UNKNOWN\r\n");
        assert_eq!(proxy_header(ProxyVersion::V2, None), b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0");
    }
}
