//! The two kinds of plans: rounds of faults in a cluster that stays the same, and a whole life.

use crate::nemesis::judge::Finding;
use crate::nemesis::life::{self, Life};
use crate::nemesis::plan::Plan;
use crate::nemesis::world;
use lab::secs;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

#[derive(Clone, Debug)]
pub enum Scenario {
    Rounds(Plan),
    Life(Life),
}

impl Scenario {
    /// Plays it until a check fails. Call it in the lab's namespaces.
    pub fn play(&self, nft: PathBuf) -> Vec<Finding> {
        match self {
            Self::Rounds(plan) => world::play(plan, nft),
            Self::Life(life) => life::play(life, nft),
        }
    }

    /// Returns the time after which the lab itself must have hung.
    pub fn time_limit(&self) -> Duration {
        match self {
            Self::Rounds(plan) => (plan.patience * 4 + secs(120)) * (plan.rounds.len() as u32 + 1),
            Self::Life(life) => secs(400) * (life.episodes.len() as u32 + 1),
        }
    }

    pub fn describe_size(&self) -> String {
        match self {
            Self::Rounds(plan) => format!("{} nodes, {} faults", plan.nodes, plan.count_steps()),
            Self::Life(life) => format!("{} episodes", life.episodes.len()),
        }
    }

    pub fn set_lease(&mut self, lease: Duration) {
        match self {
            Self::Rounds(plan) => plan.lease = lease,
            Self::Life(life) => life.lease = lease,
        }
    }

    /// Tries shorter plans, and goes on from each one that `still_fails`.
    pub fn shrink(self, mut still_fails: impl FnMut(Scenario) -> bool) {
        match self {
            Self::Rounds(plan) => _ = plan.shrink(|plan| still_fails(Self::Rounds(plan.clone()))),
            Self::Life(life) => _ = life.shrink(|life| still_fails(Self::Life(life.clone()))),
        }
    }
}

impl FromStr for Scenario {
    type Err = String;

    fn from_str(text: &str) -> Result<Scenario, String> {
        if Life::is_meant_by(text) {
            return text.parse().map(Self::Life);
        }
        text.parse().map(Self::Rounds)
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rounds(plan) => plan.fmt(f),
            Self::Life(life) => life.fmt(f),
        }
    }
}
