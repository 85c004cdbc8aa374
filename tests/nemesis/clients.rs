//! Clients that call each VIP all the time. Each is a host of its own with the kernel's ordinary ARP
//! cache, which the answers to the observers never reach.
//!
//! ```text
//!   room ──┬── (a partition cuts here) ──┬── hall
//!   a node ┘                             ├── the other nodes, the backend, the observers
//!                                        └── router ── remote
//! ```

use crate::nemesis::plan::Plan;
use crate::nemesis::setup::VIPS;
use lab::{Host, Lab, ms, patient};
use std::io::Read;
use std::net::{SocketAddr, TcpStream};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Place {
    /// At the main switch.
    Hall,
    /// At the switch that a partition cuts off.
    Room,
    /// Behind the router.
    Remote,
}

#[derive(Clone, Copy, Debug)]
pub struct Call {
    /// Time since the start of the run.
    pub at: Duration,
    pub is_answered: bool,
}

/// A program on a host that uses one VIP.
pub struct Client {
    pub place: Place,
    pub host: Host,
    address: SocketAddr,
    calls: Mutex<Vec<Call>>,
}

/// Returns how often a client calls, which is also how long it waits for an answer.
pub fn call_interval() -> Duration {
    patient(ms(400))
}

/// Returns a client for each VIP in each place.
pub fn connect(lab: &Lab, router: &Host, plan: &Plan) -> Vec<Client> {
    // Without `spread`, nothing checks the service of the VIPs that would have it.
    let vips = VIPS.iter().filter(|vip| plan.has_spread || !vip.is_spread());

    let mut clients = Vec::new();
    for place in [Place::Hall, Place::Room, Place::Remote] {
        let host = match place {
            Place::Hall => lab.host("hall"),
            Place::Room => lab.host("room"),
            Place::Remote => connect_behind(router),
        };
        for vip in vips.clone() {
            let address = SocketAddr::new(vip.ip, vip.port);
            clients.push(Client { place, host: host.clone(), address, calls: Mutex::default() });
        }
    }
    clients
}

fn connect_behind(router: &Host) -> Host {
    let remote = Lab::separate_host("remote");
    router.sh("ip link add eth1 up type veth peer name eth0 netns remote
         ip addr add 10.98.0.1/24 dev eth1; ip addr add fd00:98::1/64 dev eth1 nodad
         cd /proc/sys/net; echo 1 > ipv4/ip_forward; echo 1 > ipv6/conf/all/forwarding");
    remote.sh("ip link set eth0 up
         ip addr add 10.98.0.2/24 dev eth0; ip addr add fd00:98::2/64 dev eth0 nodad
         ip route add default via 10.98.0.1; ip route add default via fd00:98::1");
    remote
}

impl Client {
    pub fn name(&self) -> String {
        format!("the {} client of {}", self.host.name(), self.address)
    }

    pub fn calls(&self) -> MutexGuard<'_, Vec<Call>> {
        self.calls.lock().expect("no client has panicked")
    }

    /// Returns true if its last call got no answer.
    pub fn is_waiting(&self) -> bool {
        self.calls().last().is_some_and(|call| !call.is_answered)
    }

    /// Makes one call and records it. The thread must be in the namespace of the client's host.
    pub fn call(&self, now: Duration) {
        let is_answered = self.read_first_byte().is_ok();
        self.calls().push(Call { at: now, is_answered });
    }

    fn read_first_byte(&self) -> std::io::Result<()> {
        let mut stream = TcpStream::connect_timeout(&self.address, call_interval())?;
        stream.set_read_timeout(Some(call_interval()))?;
        stream.read_exact(&mut [0])
    }
}
