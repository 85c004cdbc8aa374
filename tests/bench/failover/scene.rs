//! The hosts that all programs use one after the other, and functions that wait with a time limit.

use lab::backend::{Backend, Kind};
use lab::net::VIP4;
use lab::{Host, Lab, ms};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

/// Three hosts for nodes, one that sends pings and one that sends ARP requests.
pub struct Scene {
    pub nodes: Vec<Host>,
    pub client: Host,
    pub observer: Host,
    /// The backend of the load balancer.
    pub server: Backend,
    /// A service on each node itself, for programs without a load balancer.
    _services: Vec<Backend>,
}

/// Port of a node's own service.
pub const SERVICE: u16 = 7001;

impl Scene {
    /// Creates the network. Call it once per process.
    pub fn new() -> Scene {
        let lab = Lab::new();
        let nodes: Vec<Host> = (1..=3).map(|n| lab.host(&format!("n{n}"))).collect();
        let observer = lab.host("observer");
        let server = Backend::start(&observer, 7000, Kind::Name);
        let on = |node| Backend::start_on(node, Ipv4Addr::UNSPECIFIED.into(), SERVICE, Kind::Name);
        let _services = nodes.iter().map(on).collect();
        Scene { nodes, client: lab.host("client"), observer, server, _services }
    }

    /// Undoes every fault of the network.
    pub fn mend(&self) {
        for host in &self.nodes {
            host.unblock_frames();
            host.attach();
            host.plug();
        }
    }

    /// Returns the nodes whose kernels have the VIP.
    pub fn holders(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&i| self.nodes[i].has(VIP4)).collect()
    }

    /// Returns the node with this MAC address.
    pub fn node_of(&self, mac: [u8; 6]) -> Option<usize> {
        self.nodes.iter().position(|host| host.mac() == mac)
    }
}

/// Polls until there is a value. After `limit`, returns an error that says what was missing.
pub fn until<T>(
    what: &str,
    limit: Duration,
    mut ask: impl FnMut() -> Option<T>,
) -> Result<T, String> {
    let end = Instant::now() + limit;
    loop {
        if let Some(value) = ask() {
            return Ok(value);
        }
        if Instant::now() > end {
            return Err(format!("waited {limit:?} in vain until {what}"));
        }
        std::thread::sleep(ms(10)); // poll interval
    }
}

/// Polls until the value hasn't changed for the time `calm`.
pub fn steady<T: PartialEq>(
    what: &str,
    limit: Duration,
    calm: Duration,
    mut ask: impl FnMut() -> Option<T>,
) -> Result<T, String> {
    let mut since: Option<(Instant, T)> = None;
    until(what, limit, || {
        let value = ask();
        since = match (since.take(), value) {
            (Some((at, old)), Some(new)) if old == new => Some((at, new)),
            (_, new) => new.map(|new| (Instant::now(), new)),
        };
        since.take_if(|(at, _)| at.elapsed() >= calm).map(|(_, value)| value)
    })
}
