//! The properties of a world: size, timing, clocks, kernels and disks. All follow from its seed.

use super::clock::{MS, SEC, Time};
use super::rng::Rng;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

/// What happens in a world.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Faults, quiet times and single events in turn.
    Usual,
    /// Only these faults, and quiet times.
    Faults(&'static [&'static str]),
    /// Only these single events, in turn.
    Events(&'static [&'static str]),
    /// Nothing ever goes wrong.
    Peace,
    /// A holder is switched off for good. Then the network loses this many of 100 packets.
    Loss(u8),
}

/// The properties of one world.
#[derive(Clone, Debug)]
pub struct Setup {
    pub seed: u64,
    pub nodes: usize,
    /// For each address of the configuration, the node that it prefers. The others follow in order.
    pub vips: Vec<Option<usize>>,
    /// Number of addresses of Kubernetes Services. They come after the others.
    pub services: usize,
    /// The first two addresses are a group: they are always on the same node.
    pub grouped: bool,
    /// Simulated duration.
    pub length: Time,
    pub lease_ms: u64,
    /// The nodes that have nf_tables.
    pub fenced: Vec<bool>,
    /// The disks of this many nodes become full when the cluster has formed, and stay so.
    pub full_disks: usize,
    /// Maximum error of the clocks, in ppm.
    pub skew: u64,
    /// A machine outside of the cluster uses all these addresses, so no node may ever answer for
    /// them.
    pub in_use: bool,
    /// Each address of the configuration has hooks, which switch a role on and off.
    pub hooks: bool,
    pub plan: Plan,
}

/// The fourth address is an IPv6 one.
const IPV6_VIP: usize = 3;
const FIRST_ADDRESS: u32 = Ipv4Addr::new(10, 0, 0, 100).to_bits();

pub fn address_of(vip: usize) -> IpAddr {
    match vip {
        IPV6_VIP => Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0x100).into(),
        _ => Ipv4Addr::from_bits(FIRST_ADDRESS + vip as u32).into(),
    }
}

pub fn vip_of(address: IpAddr) -> usize {
    match address {
        IpAddr::V4(v4) => (v4.to_bits() - FIRST_ADDRESS) as usize,
        IpAddr::V6(_) => IPV6_VIP,
    }
}

impl Setup {
    /// Creates the world of this seed.
    pub fn new(seed: u64, nodes: usize) -> Self {
        let mut rng = Rng::new(seed ^ 0x5e70);
        let lease_ms = match rng.below(20) {
            0..3 => 75,
            3..11 => 2000,
            _ => 250,
        };
        let fenced = match rng.below(4) {
            0 => vec![false; nodes],
            1 => (0..nodes).map(|_| rng.chance(0.5)).collect(),
            _ => vec![true; nodes],
        };
        let prefers = rng.chance(0.4);
        let prefer =
            |rng: &mut Rng| (prefers && rng.chance(0.5)).then(|| rng.below(nodes as u64) as usize);
        let mut vips: Vec<Option<usize>> =
            (0..rng.within(1, 4)).map(|_| prefer(&mut rng)).collect();
        let grouped = vips.len() > 1 && seed.is_multiple_of(2);
        if grouped {
            vips[1] = vips[0];
        }
        Self {
            seed,
            nodes,
            vips,
            services: 0,
            grouped,
            length: 600 * SEC,
            lease_ms,
            fenced,
            skew: *rng.pick(&[0, 1_000, 100_000, 100_000]),
            full_disks: if rng.chance(0.25) { rng.within(1, nodes as u64) as usize } else { 0 },
            in_use: false,
            hooks: rng.chance(0.2),
            plan: Plan::Usual,
        }
    }

    /// Creates a world with a short lease, fences, good disks, and two plain addresses.
    pub fn plain(seed: u64, plan: Plan) -> Self {
        Self {
            vips: vec![None; 2],
            grouped: false,
            length: 60 * SEC,
            lease_ms: 250,
            fenced: vec![true; 3],
            full_disks: 0,
            hooks: false,
            plan,
            ..Self::new(seed, 3)
        }
    }

    /// Adds addresses of Services until there are this many in all. That needs fences, and at least
    /// a lease of at least 250 ms.
    pub fn with_addresses(self, count: usize) -> Self {
        Self {
            services: count.saturating_sub(self.vips.len()),
            fenced: vec![true; self.nodes],
            lease_ms: self.lease_ms.max(250),
            ..self
        }
    }

    /// Returns the number of all addresses.
    pub fn addresses(&self) -> usize {
        self.vips.len() + self.services
    }

    /// Returns true if the address belongs to the group.
    pub fn is_grouped(&self, vip: usize) -> bool {
        self.grouped && vip < 2
    }

    /// Returns how long a keeper may need to add or remove all VIPs of Services.
    pub fn services_time(&self) -> Time {
        self.services as Time * MS / 2
    }

    pub fn lease(&self) -> Time {
        self.lease_ms * MS
    }

    /// Returns the duration of a hold. Calculated independently of the product: 0.8 × lease − 10
    /// ms.
    pub fn hold(&self) -> Duration {
        Duration::from_millis(self.lease_ms * 4 / 5 - 10)
    }

    /// Returns how long the session of a holder with or without a fence lasts on the slowest clock.
    /// Calculated independently of the product.
    pub fn session(&self, fenced: bool) -> Time {
        (self.lease() + if fenced { 0 } else { 3500 * MS * 5 / 4 }) * 10 / 9
    }

    /// Returns the time within which a connected quorum without faults must have a holder for
    /// each address: a quiet start, the end of earlier sessions, restarts, back-offs, and a few
    /// leases.
    pub fn recovery(&self) -> Time {
        2 * self.session(false) + 8 * self.lease() + 10 * SEC + 2 * self.services_time()
    }
}
