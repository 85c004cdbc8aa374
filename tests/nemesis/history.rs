//! Compares the history in `status` with the answers that the client got to its questions (ARP, NDP).

use crate::nemesis::judge::{Check, Finding, Period};
use kube_vip_status::history::{Change, Event, OutageCause};
use lab::{ms, secs};
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

/// How far the times of the nodes may be from the client's. They only know when a lost holder was last heard.
const TOLERANCE: Duration = secs(2);

/// A change in the history. Times count from the start of the run.
pub struct Entry {
    pub at: Duration,
    pub change: Change,
}

/// A time in which a node's processes were frozen or starved.
pub type Pause = Range<Duration>;

/// Whether the faults of a round have left the nodes a way to keep each event.
#[derive(Clone, Copy, Default)]
pub enum Completeness {
    #[default]
    Complete,
    MayLackEvents,
}

impl Entry {
    /// Returns when clients got no answer. An unknown start counts as the earliest one.
    fn outage(&self) -> Range<Duration> {
        let length = self.change.event.outage_ms().map_or(self.at, |length| ms(length.into()));
        self.at.saturating_sub(length)..self.at
    }

    /// A paused node reads a message late, and can't know when it was sent. As a voter, it passes that
    /// late time on. So an outage that seems to begin in a pause may be as old as that pause.
    fn outage_with(&self, pauses: &[Pause]) -> Range<Duration> {
        let outage = self.outage();
        match pauses.iter().find(|pause| (pause.start..pause.end + ms(500)).contains(&outage.start))
        {
            Some(pause) => pause.start..outage.end,
            None => outage,
        }
    }

    fn is_move_to(&self, node: &str) -> bool {
        matches!(self.change.event, Event::Moved { .. }) && self.change.node == node
    }

    /// A VIP whose service has failed still answers the questions.
    fn claims_silence(&self) -> bool {
        match &self.change.event {
            Event::Moved { arrival, .. } => arrival.cause.is_none() && arrival.outage_ms.is_some(),
            Event::Outage { cause, .. } => matches!(cause, OutageCause::Silence(_)),
            Event::CordonSet { .. } => false,
        }
    }
}

/// Finds the first thing about this VIP that the history lacks, or has made up.
///
/// In the `blind` times the client stood still or lost frames, so its record proves nothing.
pub fn compare(
    vip: IpAddr,
    entries: &[Entry],
    periods: &[Period],
    blind: &[Range<Duration>],
    pauses: &[Pause],
    completeness: Completeness,
) -> Option<Finding> {
    let entries: Vec<&Entry> =
        entries.iter().filter(|entry| entry.change.event.vips().contains(&vip)).collect();
    let silent = periods.windows(2).filter(|pair| pair[0].holders.is_empty());
    let gaps: Vec<Range<Duration>> = silent.map(|pair| pair[0].from..pair[1].from).collect();

    let missing = match completeness {
        Completeness::Complete => find_missing_move(&entries, periods)
            .or_else(|| find_missing_outage(&entries, &gaps, blind, pauses)),
        Completeness::MayLackEvents => None,
    };
    let complaint = missing.or_else(|| find_invented_outage(&entries, &[&gaps, blind].concat()))?;
    Some(Check::History.fails(format!("{vip}: {complaint}")))
}

fn find_missing_move(entries: &[&Entry], periods: &[Period]) -> Option<String> {
    let mut holder = periods.first()?.holders.first()?;
    for period in periods {
        let Some(new) = period.holders.first().filter(|new| *new != holder) else { continue };
        if !entries.iter().any(|entry| entry.is_move_to(new) && entry.at < period.from + TOLERANCE)
        {
            return Some(format!(
                "the move from {holder} to {new} at {:.2?} is missing",
                period.from
            ));
        }
        holder = new;
    }
    None
}

fn find_missing_outage(
    entries: &[&Entry],
    gaps: &[Range<Duration>],
    blind: &[Range<Duration>],
    pauses: &[Pause],
) -> Option<String> {
    for gap in gaps {
        if blind.iter().any(|time| !overlap(gap, time).is_zero()) {
            continue;
        }

        let told: Duration =
            entries.iter().map(|entry| overlap(gap, &entry.outage_with(pauses))).sum();
        if told + TOLERANCE < gap.end - gap.start {
            return Some(format!(
                "nobody answered in {gap:.2?}, but the history has only {told:.2?} of that"
            ));
        }
    }
    None
}

fn find_invented_outage(entries: &[&Entry], gaps: &[Range<Duration>]) -> Option<String> {
    for entry in entries.iter().filter(|entry| entry.claims_silence()) {
        let outage = entry.outage();
        let seen: Duration = gaps.iter().map(|gap| overlap(gap, &outage)).sum();
        let is_true = match &entry.change.event {
            Event::Moved { arrival, .. } if arrival.is_upper_bound() && !seen.is_zero() => true,
            _ => outage.end - outage.start <= seen + TOLERANCE,
        };
        if !is_true {
            return Some(format!("the client missed only {seen:.2?} of this: {}", entry.change));
        }
    }
    None
}

fn overlap(one: &Range<Duration>, other: &Range<Duration>) -> Duration {
    one.end.min(other.end).saturating_sub(one.start.max(other.start))
}
