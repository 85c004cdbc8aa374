//! Rules that are broken on purpose, and the worlds in which that is noticed soonest.

use crate::clock::{MS, Time};
use crate::run;
use crate::setup::{Event, Fault, Setup, WorldFault};
use kube_vip::hold::faults::HoldFault;

/// A rule in `src/hold`, or one that the simulated environment must follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    InHold(HoldFault),
    InWorld(WorldFault),
}

/// The result of the search for a failure.
pub struct SearchResult {
    pub seed: u64,
    pub simulated: Time,
    /// When the failure occurred in that world.
    pub at: Time,
    pub failure: Option<String>,
}

impl Rule {
    /// Returns a world with this rule broken.
    pub fn world(self, seed: u64) -> Setup {
        let plain = match self {
            Self::InHold(HoldFault::OneQuietRound) => Setup::scenario(seed, Event::UnluckyStart),
            Self::InHold(HoldFault::NoTakeOver) => Setup::scenario(seed, Event::Machine),
            Self::InHold(HoldFault::OutdatedRank) => {
                Setup { addresses: 1, ..Setup::scenario(seed, Event::Behind) }
            }
            Self::InHold(HoldFault::YieldToAnyone) => Setup::scenario(seed, Event::Deaf),
            // Two of three members are replaced.
            Self::InHold(HoldFault::UseConfiguredMembers)
            | Self::InWorld(WorldFault::JoinsEarly) => {
                Setup { nodes: 5, members: 0b111, ..Setup::scenario(seed, Event::EmptyTwo) }
            }
            _ => self.faults(seed),
        };
        match self {
            Self::InHold(rule) => Setup { hold_fault: Some(rule), ..plain },
            Self::InWorld(rule) => Setup { world_fault: Some(rule), ..plain },
        }
    }

    /// A world with random faults, but only of the kinds that are relevant for this rule.
    fn faults(self, seed: u64) -> Setup {
        // see `Setup::faults`
        let (usual, members, fences) = (12 * seed, 12 * seed + 1, 12 * seed + 3);
        let (seed, faults) = match self {
            Self::InHold(HoldFault::CountFromReply) => (usual, vec![Fault::SlowThenCut]),
            Self::InHold(HoldFault::UnknownBase) => (usual, vec![Fault::CutSome, Fault::End]),
            Self::InHold(HoldFault::PartAsBase) => (12 * seed + 9, vec![Fault::LoseParts]),
            Self::InHold(HoldFault::ShortUnfencedPromise) => (fences, vec![Fault::Freeze]),
            Self::InHold(HoldFault::IgnoreFenceLoss) => (fences, vec![Fault::SlowThenCut]),
            Self::InHold(HoldFault::IgnoreLeaseChange) => (12 * seed + 6, vec![Fault::Timing]),
            Self::InHold(HoldFault::UnprovenRelease) => (usual, vec![Fault::Forge]),
            Self::InHold(HoldFault::ReusedSecret) => {
                (usual, vec![Fault::Forge, Fault::Unfit, Fault::Move])
            }
            Self::InHold(HoldFault::NoQuietStart) => {
                (usual, vec![Fault::HolderAlone, Fault::MostStartAnew])
            }
            Self::InHold(HoldFault::BlankVotersOnly) => {
                (12 * seed + 2, vec![Fault::VotersStartAnew])
            }
            Self::InHold(HoldFault::CountWithoutVote) => {
                (12 * seed + 2, vec![Fault::CutSome, Fault::Move])
            }
            Self::InHold(HoldFault::OutdatedMemberList) => {
                (members, vec![Fault::LeaveBehind, Fault::Members])
            }
            Self::InWorld(WorldFault::KeepsOldPromises) => (usual, vec![Fault::FullRun]),
            Self::InWorld(WorldFault::SpentHold) => (usual, vec![Fault::SlowTo]),
            Self::InWorld(WorldFault::NotSwept) => (fences, vec![Fault::AllStartAnew]),
            Self::InWorld(WorldFault::NoPause | WorldFault::TwoChanges) => {
                (members, vec![Fault::LeaveBehind, Fault::Members, Fault::CutSome])
            }
            Self::InWorld(WorldFault::LostMembers) => {
                (members, vec![Fault::ReplaceTwo, Fault::Members])
            }
            _ => (usual, vec![Fault::End, Fault::CutOff, Fault::Move]),
        };
        let addresses = match self {
            Self::InHold(HoldFault::AckForNewHold) | Self::InWorld(WorldFault::SpentHold) => 4,
            Self::InHold(HoldFault::PartAsBase) => 4,
            _ => 1,
        };
        Setup { faults, addresses, heartbeat: 50 * MS, lease: 250 * MS, ..Setup::faults(seed) }
    }

    /// Tries one world after the other until one fails.
    pub fn find(self, seed: u64, most: Time) -> SearchResult {
        let mut simulated = 0;
        (seed..)
            .find_map(|seed| {
                let world = run::run_world(self.world(seed), None);
                simulated += world.sum.simulated;
                let end = world.failure.is_some() || simulated >= most;
                end.then_some(SearchResult {
                    seed,
                    simulated,
                    at: world.now,
                    failure: world.failure,
                })
            })
            .unwrap_or(SearchResult { seed, simulated, at: 0, failure: None })
    }
}
