//! The configuration of the cluster: VIPs that use many features at once.

use crate::nemesis::plan::{Edit, Plan};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

/// A VIP that is always in the configuration.
pub struct Vip {
    pub ip: IpAddr,
    /// Where clients get an answer.
    pub port: u16,
    pub prefer: Option<&'static str>,
    pub is_in_group: bool,
    pub keys: &'static str,
}

impl Vip {
    pub fn is_spread(&self) -> bool {
        self.keys.starts_with("spread")
    }
}

pub const VIPS: [Vip; 6] = [
    Vip { prefer: Some("n1"), ..plain(v4(100), 80, "healthCheck: {tcp: 80}") },
    Vip { prefer: Some("n2"), is_in_group: true, ..plain(v4(101), 80, "") },
    Vip { prefer: Some("n2"), is_in_group: true, ..plain(v6(0x101), 80, "healthCheck: {tcp: 80}") },
    plain(v4(102), 81, "spread: [81]"),
    plain(v6(0x102), 81, "spread: [81]"),
    plain(v4(103), 8080, ""),
];

/// The VIPs that `reload` adds and removes.
pub const EXTRA: [IpAddr; 2] = [v4(110), v6(0x110)];

/// The default routers of all machines.
pub const ROUTERS: [IpAddr; 2] = [v4(254), v6(0x254)];

/// The ports of the service on each node.
pub const SERVICE_PORTS: [u16; 2] = [80, 81];
/// Here, the service sends nothing by itself.
pub const SILENT_PORT: u16 = 82;

/// Each new holder appends `ADDRESS NODE` to this file.
pub const GAINS: &str = "/run/lab/gains.log";
pub const SECRET: &str = "/run/lab/secret";

const REVISION: &str = "# revision ";

const fn plain(ip: IpAddr, port: u16, keys: &'static str) -> Vip {
    Vip { ip, port, prefer: None, is_in_group: false, keys }
}

pub const fn v4(host: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 99, 0, host))
}

pub const fn v6(host: u16) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x99, 0, 0, 0, 0, 0, host))
}

/// Returns every VIP that may be in the configuration.
pub fn all_vips() -> impl Iterator<Item = IpAddr> {
    VIPS.iter().map(|vip| vip.ip).chain(EXTRA)
}

/// Returns the file with which all nodes start.
pub fn first_file(plan: &Plan, peers: &[(String, Ipv4Addr)], backend: SocketAddr) -> String {
    let mut text = format!("{REVISION}0\nnodes:\n");
    for (id, ip) in peers {
        let witness = plan.witness.as_ref() == Some(id);
        text += &format!("- {{id: {id}, address: {ip}, witness: {witness}}}\n");
    }
    text += "vip:\n";
    for vip in &VIPS {
        text += &vip_entry(vip, plan);
    }

    let hook = format!("echo $KUBE_VIP_ADDRESS $KUBE_VIP_NODE >> {GAINS}");
    let Vip { ip, port, .. } = VIPS[VIPS.len() - 1];
    text += &lease_line(plan.lease);
    text += &format!("drainTimeout: 1s\nsecretFile: {SECRET}\n");
    text += &format!("hooks: {{gained: [/bin/sh, -c, '{hook}']}}\nloadBalancers:\n");
    text + &format!(
        "- {{listen: '{}', healthCheck: tcp, backends: ['{backend}']}}\n",
        SocketAddr::from((ip, port))
    )
}

fn vip_entry(vip: &Vip, plan: &Plan) -> String {
    let mut keys = vec![format!("address: '{}'", vip.ip)];
    if let Some(node) = vip.prefer {
        keys.push(format!("prefer: {node}"));
    }
    if vip.is_in_group {
        keys.push("group: pair".to_owned());
    }

    let are_keys_allowed = plan.has_spread || !vip.is_spread();
    if !vip.keys.is_empty() && are_keys_allowed {
        keys.push(vip.keys.to_owned());
    }
    format!("- {{{}}}\n", keys.join(", "))
}

fn lease_line(lease: Duration) -> String {
    format!("lease: {}ms\n", lease.as_millis())
}

/// Returns the file after an administrator's edit. The same edit again undoes it.
pub fn edited(text: &str, edit: Edit, lease: Duration, revision: u32) -> String {
    let (_old_revision, text) = text.split_once('\n').expect("a file begins with its revision");
    let text = match edit {
        Edit::Vip(index) => {
            let entry = format!("- {{address: '{}'}}\n", EXTRA[index]);
            if text.contains(&entry) {
                text.replace(&entry, "")
            } else {
                text.replace("\nvip:\n", &format!("\nvip:\n{entry}"))
            }
        }
        Edit::Lease => {
            let usual = lease_line(lease);
            let long = lease_line(lease * 3 / 2);
            if text.contains(&long) {
                text.replace(&long, &usual)
            } else {
                text.replace(&usual, &long)
            }
        }
    };
    format!("{REVISION}{revision}\n{text}")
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

/// Returns the VIPs that a file names.
pub fn vips_in(text: &str) -> Vec<IpAddr> {
    all_vips().filter(|ip| text.contains(&format!("'{ip}'"))).collect()
}
