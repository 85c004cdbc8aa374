//! The configuration of the cluster: addresses that use many features at once.

use crate::nemesis::plan::{Edit, Plan};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

/// A VIP that is always in the configuration.
pub struct Address {
    pub ip: IpAddr,
    /// Where clients get an answer.
    pub port: u16,
    pub prefer: Option<&'static str>,
    pub is_in_group: bool,
    pub keys: &'static str,
}

pub const ADDRESSES: [Address; 6] = [
    Address { prefer: Some("n1"), ..plain(v4(100), 80, "healthCheck: {tcp: 80}") },
    Address { prefer: Some("n2"), is_in_group: true, ..plain(v4(101), 80, "") },
    Address {
        prefer: Some("n2"),
        is_in_group: true,
        ..plain(v6(0x101), 80, "healthCheck: {tcp: 80}")
    },
    plain(v4(102), 81, "spread: [81]"),
    plain(v6(0x102), 81, "spread: [81]"),
    plain(v4(103), 8080, ""),
];

/// The addresses that `reload` adds and removes.
pub const EXTRA: [IpAddr; 2] = [v4(110), v6(0x110)];

/// The default routers of all machines. They only exist for a pair.
pub const ROUTERS: [IpAddr; 2] = [v4(254), v6(0x254)];

/// The ports of the service on each node.
pub const SERVICE_PORTS: [u16; 2] = [80, 81];

/// Each new holder appends `ADDRESS NODE` to this file.
pub const GAINS: &str = "/run/lab/gains.log";
pub const SECRET: &str = "/run/lab/secret";

const REVISION: &str = "# revision ";

const fn plain(ip: IpAddr, port: u16, keys: &'static str) -> Address {
    Address { ip, port, prefer: None, is_in_group: false, keys }
}

pub const fn v4(host: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 99, 0, host))
}

pub const fn v6(host: u16) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x99, 0, 0, 0, 0, 0, host))
}

/// Returns every address that may be in the configuration.
pub fn all_addresses() -> impl Iterator<Item = IpAddr> {
    ADDRESSES.iter().map(|address| address.ip).chain(EXTRA)
}

/// Returns the file with which all nodes start.
pub fn first_file(plan: &Plan, peers: &[(String, Ipv4Addr)], backend: SocketAddr) -> String {
    let mut text = format!("{REVISION}0\nnodes:\n");
    for (id, ip) in peers {
        let witness = plan.witness.as_ref() == Some(id);
        text += &format!("- {{id: {id}, address: {ip}, witness: {witness}}}\n");
    }
    text += "vip:\n";
    for address in &ADDRESSES {
        let mut keys = vec![format!("address: '{}'", address.ip)];
        keys.extend(address.prefer.map(|node| format!("prefer: {node}")));
        keys.extend(address.is_in_group.then(|| "group: pair".to_owned()));
        if !address.keys.is_empty() && (plan.has_spread || !address.keys.starts_with("spread")) {
            keys.push(address.keys.to_owned());
        }
        text += &format!("- {{{}}}\n", keys.join(", "));
    }
    let hook = format!("echo $KUBE_VIP_ADDRESS $KUBE_VIP_NODE >> {GAINS}");
    let Address { ip, port, .. } = ADDRESSES[ADDRESSES.len() - 1];
    text += &lease_line(plan.lease);
    text += &format!("drainTimeout: 1s\nsecretFile: {SECRET}\n");
    text += &format!("hooks: {{gained: [/bin/sh, -c, '{hook}']}}\nloadBalancers:\n");
    text + &format!(
        "- {{listen: '{}', healthCheck: tcp, backends: ['{backend}']}}\n",
        SocketAddr::from((ip, port))
    )
}

fn lease_line(lease: Duration) -> String {
    format!("lease: {}ms\n", lease.as_millis())
}

/// Returns the file after an administrator's edit. The same edit again undoes it.
pub fn edited(text: &str, edit: Edit, lease: Duration, revision: u32) -> String {
    let (before, after) = match edit {
        Edit::Address(n) => ("\nvip:\n".into(), format!("\nvip:\n- {{address: '{}'}}\n", EXTRA[n])),
        Edit::Lease => (lease_line(lease), lease_line(lease * 3 / 2)),
    };
    let added = after.strip_prefix(&before).filter(|line| text.contains(line));
    let text = match added {
        Some(line) => text.replace(line, ""),
        None if text.contains(&after) => text.replace(&after, &before),
        None => text.replace(&before, &after),
    };
    format!("{REVISION}{revision}\n{}", text.split_once('\n').unwrap_or_default().1)
}

/// Returns true if two files only differ in their comments and in the order of their lines.
pub fn is_same(a: &str, b: &str) -> bool {
    let lines =
        |text| str::lines(text).filter(|line| !line.starts_with('#')).collect::<BTreeSet<_>>();
    lines(a) == lines(b)
}

/// Returns the number of the last edit that a file contains.
pub fn revision(text: &str) -> Option<u32> {
    text.lines().next()?.strip_prefix(REVISION)?.parse().ok()
}

/// Returns the addresses that a file names.
pub fn addresses_in(text: &str) -> Vec<IpAddr> {
    all_addresses().filter(|ip| text.contains(&format!("'{ip}'"))).collect()
}
