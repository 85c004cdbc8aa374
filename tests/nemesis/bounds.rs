//! The checks of how long clients wait, as pure functions. Times count from the start of the run.
//!
//! A wait is measured in calls without an answer. So many short outages add up, and a time in which
//! the whole lab stood still doesn't count.

use crate::nemesis::clients::{Call, Place, call_interval};
use crate::nemesis::judge::{Check, Finding};
use lab::secs;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// How long a client may wait because of one fault, and how long `status` may overlook a waiting client.
pub const USUAL_BOUND: Duration = secs(10);
/// A VIP leaves a node without backends "after about 17 s", says docs/load-balancing.md.
pub const BACKEND_BOUND: Duration = secs(20);

/// A part of a run, which lasts until the next one begins.
pub struct Phase {
    pub from: Duration,
    /// Such as "during `cable` on n1".
    pub name: String,
    /// How long each client may wait in all. `None` excuses any wait.
    pub bound: Option<Duration>,
}

/// A time in which the clients of a place can't reach the rest of the network.
pub struct CutOff {
    pub place: Place,
    pub time: Range<Duration>,
}

/// A look at the `status` of a node.
pub struct Look {
    pub at: Duration,
    /// It was healthy, although a client was waiting.
    pub is_falsely_healthy: bool,
}

/// All that the calls of the clients are compared with.
#[derive(Default)]
pub struct Record {
    pub phases: Vec<Phase>,
    pub cut_offs: Vec<CutOff>,
    /// By the name of the node.
    pub looks: BTreeMap<String, Vec<Look>>,
}

/// What one client has seen.
pub struct Experience {
    pub client: String,
    pub place: Place,
    pub calls: Vec<Call>,
}

/// The longest time that any client has waited in a phase.
pub struct Wait {
    pub text: String,
    pub is_too_long: bool,
}

impl Record {
    /// Returns the longest wait of each phase that has begun since `begin`.
    pub fn waits_since(&self, begin: Duration, experiences: &[Experience]) -> Vec<Wait> {
        let phases = self.phases.iter().filter(|phase| phase.from >= begin);
        phases.filter_map(|phase| self.longest_wait(phase, experiences)).collect()
    }

    fn longest_wait(&self, phase: &Phase, experiences: &[Experience]) -> Option<Wait> {
        let time = phase.from..self.end_of(phase);
        let wait_of = |experience: &Experience| {
            let calls = experience.calls.iter().filter(|call| time.contains(&call.at));
            length_of(calls.filter(|call| self.is_missed(experience.place, call)))
        };
        let worst = experiences.iter().max_by_key(|experience| wait_of(experience))?;
        let wait = wait_of(worst);
        if wait.is_zero() {
            return None;
        }

        let limit = phase.bound.map_or("excused".to_owned(), |bound| format!("{bound:?} allowed"));
        Some(Wait {
            text: format!("{}, {} waited for {wait:.1?} ({limit})", phase.name, worst.client),
            is_too_long: phase.bound.is_some_and(|bound| wait > bound),
        })
    }

    /// Finds a node that was healthy for the whole `bound`, while this client got no answer. No
    /// number of faults excuses that.
    pub fn overlooked_outage(&self, experience: &Experience, bound: Duration) -> Option<Finding> {
        let is_missed = |call: &Call| self.is_missed(experience.place, call);
        let stretches = experience.calls.chunk_by(|a, b| is_missed(a) == is_missed(b));

        for outage in stretches.filter(|calls| is_missed(&calls[0])) {
            for (node, looks) in &self.looks {
                let overlooked = longest_healthy_part(outage, looks);
                if overlooked >= bound {
                    return Some(Check::Noticed.fails(format!(
                        "{} got no answer from {:.2?} on, but {node} was healthy for {overlooked:.1?}",
                        experience.client, outage[0].at
                    )));
                }
            }
        }
        None
    }

    /// Returns for how long this client got no answer, without that counting towards any bound.
    pub fn excused_wait(&self, experience: &Experience) -> Duration {
        let is_excused = |call: &&Call| {
            let phase = self.phases.iter().rfind(|phase| phase.from <= call.at);
            let has_bound = phase.is_some_and(|phase| phase.bound.is_some());
            !has_bound || self.is_cut_off(experience.place, call)
        };
        length_of(experience.calls.iter().filter(|call| !call.is_answered).filter(is_excused))
    }

    /// Returns for how long any wait would have been excused.
    pub fn time_without_bound(&self, now: Duration) -> Duration {
        let phases = self.phases.iter().filter(|phase| phase.bound.is_none());
        phases.map(|phase| self.end_of(phase).min(now) - phase.from).sum()
    }

    fn end_of(&self, phase: &Phase) -> Duration {
        let next = self.phases.iter().find(|next| next.from > phase.from);
        next.map_or(Duration::MAX, |next| next.from)
    }

    /// Returns true if a call got no answer, although its client could reach the rest.
    fn is_missed(&self, place: Place, call: &Call) -> bool {
        !call.is_answered && !self.is_cut_off(place, call)
    }

    fn is_cut_off(&self, place: Place, call: &Call) -> bool {
        self.cut_offs.iter().any(|cut| cut.place == place && cut.time.contains(&call.at))
    }
}

fn longest_healthy_part(outage: &[Call], looks: &[Look]) -> Duration {
    let stretches = looks.chunk_by(|a, b| a.is_falsely_healthy == b.is_falsely_healthy);
    let parts = stretches.filter(|looks| looks[0].is_falsely_healthy).map(|looks| {
        let time = looks[0].at..looks[looks.len() - 1].at;
        length_of(outage.iter().filter(|call| time.contains(&call.at)))
    });
    parts.max().unwrap_or_default()
}

fn length_of<'a>(calls: impl Iterator<Item = &'a Call>) -> Duration {
    call_interval() * calls.count() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticks(count: u32) -> Duration {
        call_interval() * count
    }

    /// Each `x` is a call without an answer.
    fn experience(calls: &str) -> Experience {
        let call = |(mark, n)| Call { at: ticks(n), is_answered: mark != 'x' };
        let calls = calls.chars().zip(0..).map(call).collect();
        Experience { client: "a client".to_owned(), place: Place::Room, calls }
    }

    #[test]
    fn the_waits_of_a_phase_add_up_unless_they_are_excused() {
        let phase = |from, bound| Phase { from: ticks(from), name: String::new(), bound };
        let record = Record {
            phases: vec![phase(0, None), phase(3, Some(ticks(2)))],
            cut_offs: vec![CutOff { place: Place::Room, time: ticks(8)..ticks(10) }],
            ..Record::default()
        };
        let fails = |calls| {
            record.waits_since(ticks(0), &[experience(calls)]).iter().any(|wait| wait.is_too_long)
        };

        assert!(fails("...x.x.x.."));
        assert!(!fails("xxxxx...xx"));
        assert_eq!(record.excused_wait(&experience("xxxxx...xx")), ticks(5));
        assert_eq!(record.time_without_bound(ticks(10)), ticks(3));
    }

    #[test]
    fn a_status_must_notice_a_long_outage() {
        let looks = (0..10).map(|n| Look { at: ticks(n), is_falsely_healthy: n < 6 }).collect();
        let record = Record { looks: [("n1".to_owned(), looks)].into(), ..Record::default() };
        let fails = |calls| record.overlooked_outage(&experience(calls), ticks(3)).is_some();

        assert!(fails(".xxx......"));
        assert!(!fails("xx.xx....."));
        assert!(!fails("....xxxxxx"));
    }
}
