//! Addresses with ports, as HAProxy and nginx write them.

use std::net::{IpAddr, Ipv4Addr};

/// Ports of a range that get a load balancer each. Larger ranges are rarely used completely.
const MAX_PORTS: u16 = 16;

/// Where the old program listened: an address (`None` for all) and its ports.
#[derive(Debug, PartialEq, Eq)]
pub struct Listen {
    pub address: Option<IpAddr>,
    pub ports: Vec<u16>,
}

/// Where a server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// IP address or host name.
    pub host: String,
    pub port: Option<u16>,
}

/// Parses `*:80`, `:80`, `10.0.0.1:8000-8003`, `[::]:80`, `:::80` or `80`.
///
/// # Errors
/// Why it can't be used, as a sentence.
pub fn parse_listen(text: &str) -> Result<Listen, String> {
    let (host, ports) = text.rsplit_once(':').unwrap_or(("", text));
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let (Ok(first), Ok(last)) = (first.parse::<u16>(), last.parse::<u16>()) else {
        return Err(format!(
            "{text:?} is not an address with a port. Add the load balancer by hand."
        ));
    };
    if first == 0 || last < first {
        return Err(format!("{ports} are not ports. Add the load balancer by hand."));
    }
    if last - first >= MAX_PORTS {
        return Err(format!(
            "These are {} ports. Write a load balancer for each one that is used.",
            u32::from(last - first) + 1
        ));
    }
    let address = match unwrap_host(host) {
        "" | "*" => None,
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        host => match host.parse::<IpAddr>() {
            Ok(address) => Some(address).filter(|address| !address.is_unspecified()),
            Err(_) => {
                return Err(format!(
                    "{host:?} is not an IP address. Write the address in `listen` of the load balancer."
                ));
            }
        },
    };
    Ok(Listen { address, ports: (first..=last).collect() })
}

/// Parses the address of a server: `web1`, `web1:80`, `10.0.0.1:80`, `[2001:db8::1]:80`.
pub fn parse_target(text: &str) -> Target {
    let (host, port) = match text.rsplit_once(':') {
        _ if text.ends_with(']') || text.parse::<IpAddr>().is_ok_and(|ip| ip.is_ipv6()) => {
            (text, None)
        }
        Some((host, "")) => (host, None),
        Some((host, port)) => match port.parse::<u16>() {
            Ok(port) if port > 0 => (host, Some(port)),
            _ => (text, None),
        },
        None => (text, None),
    };
    Target { host: unwrap_host(host).to_owned(), port }
}

fn unwrap_host(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_ports() {
        let listen = |text| parse_listen(text).map(|l| (l.address.map(|a| a.to_string()), l.ports));
        for (text, address, ports) in [
            ("*:80", None, vec![80]),
            (":80", None, vec![80]),
            ("80", None, vec![80]),
            (":::80", None, vec![80]),
            ("[::]:80", None, vec![80]),
            ("0.0.0.0:80-82", None, vec![80, 81, 82]),
            ("10.0.0.1:80", Some("10.0.0.1"), vec![80]),
            ("localhost:80", Some("127.0.0.1"), vec![80]),
            ("2001:db8::1:443", Some("2001:db8::1"), vec![443]),
        ] {
            assert_eq!(listen(text), Ok((address.map(str::to_owned), ports)), "{text}");
        }
        for bad in ["", "*", "*:0", "*:http", "web:80", "*:9-8", "*:1-65535", "*:70000", "é:80"] {
            assert!(listen(bad).is_err(), "{bad}");
        }
        let target = |text| {
            let target = parse_target(text);
            (target.host, target.port)
        };
        assert_eq!(target("web1:80"), ("web1".to_owned(), Some(80)));
        assert_eq!(target("web1"), ("web1".to_owned(), None));
        assert_eq!(target("[2001:db8::1]:80"), ("2001:db8::1".to_owned(), Some(80)));
        assert_eq!(target("[2001:db8::1]"), ("2001:db8::1".to_owned(), None));
        assert_eq!(target("2001:db8::1"), ("2001:db8::1".to_owned(), None));
        assert_eq!(target("10.0.0.1:"), ("10.0.0.1".to_owned(), None));
    }
}
