//! The properties of a world: size, timing, clocks and kernels. All follow from its seed.

use super::clock::{MS, SEC, Time};
use super::faults;
use super::rng::Rng;
use kube_vip_holds::faults::HoldFault;
use std::net::IpAddr;
use std::time::Duration;

/// What happens in a world.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Faults, quiet times and single events in turn.
    Usual,
    /// Nothing ever goes wrong.
    Peace,
    /// Only single events, of one kind or (`None`) of all kinds.
    Events(Option<&'static str>),
}

/// The properties of one world.
#[derive(Clone, Debug)]
pub struct Setup {
    pub seed: u64,
    pub nodes: usize,
    /// The node that each address prefers. The others follow in order.
    pub vips: Vec<Option<usize>>,
    /// The first two addresses are a group: they are always on the same node.
    pub grouped: bool,
    /// Simulated duration.
    pub length: Time,
    pub heartbeat_ms: u64,
    pub lease_ms: u64,
    /// The nodes that have nf_tables.
    pub fenced: Vec<bool>,
    /// Maximum error of the clocks, in ppm.
    pub skew: u64,
    /// A machine outside of the cluster uses all these addresses, so no node may ever answer for
    /// them.
    pub in_use: bool,
    /// Each address has a systemd unit, which runs only where the address is.
    pub units: bool,
    pub plan: Plan,
    /// If not empty, most faults are of these kinds.
    pub focus: &'static [&'static str],
    /// The rule that is broken on purpose.
    pub injected_fault: Option<InjectedFault>,
    /// The rule for which this world was made, broken or not.
    pub like: Option<InjectedFault>,
}

/// A rule that can be broken on purpose, to verify that the checks notice it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedFault {
    /// Promises are written to the file in `/run` only after the acknowledgements have been sent.
    LateMemory,
    /// The proof that a hold has ended is sent before the address is gone.
    EarlyProof,
    /// The keeper has no deadline.
    NoDeadline,
    /// Data is reported as synced but isn't on the disk.
    NoSync,
    /// The duration of a hold counts from when the acknowledgement arrived, not from when the
    /// heartbeat was sent.
    CountedLate,
    /// A node that has lost its memory makes promises immediately.
    NoQuietStart,
    /// A node adds a new address without checking whether another machine uses it.
    Unasked,
    /// A holder keeps its addresses although no other node hears it in their network.
    Unheard,
    /// The kernel keeps an address without a fence for as long as one with a fence.
    LongLifetime,
    /// The common deadline of the fence is renewed although a hold ends earlier.
    LateFence,
    /// Nothing keeps the addresses of a group together.
    SplitGroup,
    /// An address leaves before its systemd unit has stopped.
    LateUnit,
}

impl InjectedFault {
    pub const ALL: [Self; 12] = [
        Self::LateMemory,
        Self::EarlyProof,
        Self::NoDeadline,
        Self::NoSync,
        Self::CountedLate,
        Self::NoQuietStart,
        Self::Unasked,
        Self::Unheard,
        Self::LongLifetime,
        Self::LateFence,
        Self::SplitGroup,
        Self::LateUnit,
    ];

    /// Returns one of the worlds in which the broken rule can be noticed.
    pub fn world(self, number: u64) -> Setup {
        // With exact fences, so that only this rule prevents two holders.
        let sound =
            Setup { fenced: vec![true; 3], vips: vec![None; 2], ..Setup::new(1 + number, 3) };
        let usual = Setup { focus: self.focus(), ..sound };
        let short = Setup {
            heartbeat_ms: 50,
            lease_ms: 250,
            injected_fault: Some(self),
            like: Some(self),
            ..usual
        };
        match self {
            // With a long lease, a reboot can fit into it.
            Self::NoQuietStart => Setup { heartbeat_ms: 500, lease_ms: 3000, ..short },
            Self::Unasked => Setup {
                injected_fault: Some(self),
                like: Some(self),
                ..Setup::with_addresses_in_use(1 + number)
            },
            Self::Unheard => Setup { plan: Plan::Events(Some(faults::UNHEARD)), ..short },
            Self::SplitGroup => Setup { plan: Plan::Events(None), grouped: true, ..short },
            Self::LateUnit => Setup { units: true, ..short },
            _ => short,
        }
    }

    /// Returns the same world with the rule intact.
    pub fn sound_world(self, number: u64) -> Setup {
        Setup { injected_fault: None, ..self.world(number) }
    }

    /// Returns the faults that make the broken rule visible.
    fn focus(self) -> &'static [&'static str] {
        match self {
            Self::LateMemory => &[faults::RESTARTS],
            Self::EarlyProof | Self::LateUnit => &["planned move"],
            Self::NoDeadline => &["node cut off", "daemon stopped"],
            Self::NoSync => &["power cut"],
            Self::CountedLate => &[faults::LATE],
            Self::NoQuietStart => &[faults::REBOOTS],
            Self::Unasked | Self::Unheard | Self::SplitGroup => &[],
            Self::LongLifetime => &["fence lost", "both stopped"],
            Self::LateFence => &["both stopped"],
        }
    }

    /// Returns the fault if it is injected into the product. The others are in the simulated
    /// environment.
    pub fn inside(self) -> Option<HoldFault> {
        match self {
            Self::CountedLate => Some(HoldFault::CountFromReply),
            Self::NoQuietStart => Some(HoldFault::NoQuietStart),
            Self::Unasked => Some(HoldFault::NoConflictCheck),
            Self::Unheard => Some(HoldFault::StayUnheard),
            Self::LongLifetime => Some(HoldFault::LongUnfencedLifetime),
            Self::LateFence => Some(HoldFault::FenceOutlastsHold),
            Self::SplitGroup => Some(HoldFault::SplitGroups),
            Self::LateUnit => Some(HoldFault::UnitOutlastsAddress),
            _ => None,
        }
    }
}

impl Setup {
    /// Creates the world of this seed.
    pub fn new(seed: u64, nodes: usize) -> Self {
        let mut rng = Rng::new(seed ^ 0x5e70);
        let (heartbeat_ms, lease_ms) = match rng.below(20) {
            0..3 => (15, 60),
            3..5 => (500, 3000),
            _ => (50, 250),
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
            grouped,
            length: 600 * SEC,
            heartbeat_ms,
            lease_ms,
            fenced,
            skew: *rng.pick(&[0, 1_000, 100_000, 100_000]),
            in_use: false,
            units: false,
            plan: Plan::Usual,
            focus: &[],
            injected_fault: None,
            like: None,
        }
    }

    /// Creates a world with the first seconds of a new cluster, whose addresses another machine
    /// uses.
    pub fn with_addresses_in_use(seed: u64) -> Self {
        Self {
            in_use: true,
            plan: Plan::Peace,
            length: 6 * SEC,
            ..Self::new(seed, 2 + seed as usize % 2)
        }
    }

    /// Returns true if the address belongs to the group.
    pub fn is_grouped(&self, vip: usize) -> bool {
        self.grouped && vip < 2
    }

    /// Returns the arguments that run this world again.
    pub fn repeat_arguments(&self) -> String {
        let made = match (self.injected_fault, self.like) {
            (Some(rule), _) => format!("--plant {rule:?}"),
            (None, Some(rule)) => format!("--like {rule:?}"),
            (None, None) => format!("--nodes {}", self.nodes),
        };
        format!("scripts/simulate --replay {made} --seed {}", self.seed)
    }

    /// Returns the addresses. The fourth is an IPv6 one.
    pub fn addresses(&self) -> Vec<IpAddr> {
        let one = |n: usize| {
            if n == 3 {
                "fd00::100".parse().expect("an address")
            } else {
                IpAddr::from([10, 0, 0, 100 + n as u8])
            }
        };
        (0..self.vips.len()).map(one).collect()
    }

    pub fn lease(&self) -> Time {
        self.lease_ms * MS
    }

    /// Returns the duration of a hold. Calculated independently of the product: 0.8 × lease − 10
    /// ms, but at least a quarter of the lease.
    pub fn hold(&self) -> Duration {
        Duration::from_millis((self.lease_ms * 4 / 5).saturating_sub(10).max(self.lease_ms / 4))
    }

    /// Returns how long a promise to a node with or without a fence lasts on the slowest clock.
    /// Calculated independently of the product.
    pub fn promise(&self, fenced: bool) -> Time {
        let unfenced = (self.hold().as_nanos() as Time + 3500 * MS) * 5 / 4;
        let promise = if fenced { self.lease() } else { unfenced.max(self.lease()) };
        promise * 10 / 9
    }

    /// Returns the time within which a connected majority without faults must have a holder for
    /// each address: a quiet start, the end of earlier promises, restarts, back-offs, and a few
    /// leases.
    pub fn recovery(&self) -> Time {
        2 * self.promise(false) + 8 * self.lease() + 10 * SEC
    }
}
