//! Compares the history in `status` with the answers that the client got to its questions (ARP, NDP).

use crate::nemesis::judge::{Check, Finding, Period};
use kube_vip_status::history::{Change, Event, OutageCause};
use lab::{ms, secs};
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

/// How long after its event an entry may be written. The new holder waits for the old one's answer.
const RECORDING_TIME: Duration = secs(2);
/// A longer gap must have an entry.
const LONGEST_HICCUP: Duration = secs(2);
/// A bound includes up to a lease in which the VIP may have answered.
const LONGEST_UNSEEN_BOUND: Duration = secs(5);
/// How exactly the client measures a gap, on a busy machine.
const PRECISION: Duration = ms(250);

/// A change in the history. Times count from the start of the run.
pub struct Entry {
    pub at: Duration,
    pub change: Change,
}

/// Whether the faults of a round have left the nodes a way to keep each event.
#[derive(Clone, Copy, Default)]
pub enum Completeness {
    #[default]
    Complete,
    /// Faults overlap, so figures may be wrong too. docs/limits.md names these limits.
    MayLackEvents,
}

impl Entry {
    /// Returns the downtime that the entry states, with all its repeats.
    fn downtime(&self) -> Option<Duration> {
        let total = self.change.repeats.map(|repeats| repeats.total_ms);
        total.or(self.change.event.outage_ms()).map(|length| ms(length.into()))
    }

    /// Returns true if the entry may be about a gap in the answers.
    fn concerns(&self, gap: &Range<Duration>) -> bool {
        let first_at = self.at.saturating_sub(ms(self.change.order - self.change.first_order()));
        let start = first_at.saturating_sub(self.downtime().unwrap_or_default() + RECORDING_TIME);
        start < gap.end && gap.start < self.at + PRECISION
    }

    fn is_move_to(&self, node: &str) -> bool {
        matches!(self.change.event, Event::Moved { .. }) && self.change.node == node
    }
}

/// Finds the first thing about this VIP that the history lacks, or has made up.
///
/// In the `blind` times the client stood still or lost frames, so its record proves nothing.
pub fn compare(
    vip: IpAddr,
    entries: &[Entry],
    read_at: Duration,
    periods: &[Period],
    blind: &[Range<Duration>],
    completeness: Completeness,
) -> Option<Finding> {
    let entries: Vec<&Entry> =
        entries.iter().filter(|entry| entry.change.event.vips().contains(&vip)).collect();
    let silent = periods.windows(2).filter(|pair| pair[0].holders.is_empty());
    let gaps: Vec<Range<Duration>> = silent.map(|pair| pair[0].from..pair[1].from).collect();

    // A VIP may return to its preferred node just as the entries are read.
    let recorded =
        &periods[..periods.partition_point(|period| period.from + RECORDING_TIME < read_at)];
    let missing = match completeness {
        Completeness::Complete => find_missing_move(&entries, recorded)
            .or_else(|| find_missing_outage(&entries, recorded, blind)),
        Completeness::MayLackEvents => None,
    };
    let complaint = missing
        .or_else(|| find_invented_move(&entries, periods, blind))
        .or_else(|| find_invented_outage(&entries, &[&gaps, blind].concat(), completeness))?;
    Some(Check::History.fails(format!("{vip}: {complaint}")))
}

/// Each change of the holder needs an entry of its own.
fn find_missing_move(entries: &[&Entry], periods: &[Period]) -> Option<String> {
    let mut unused = entries.to_vec();
    let mut holder = periods.first()?.holders.first()?;
    for period in periods {
        let Some(new) = period.holders.first().filter(|new| *new != holder) else { continue };
        let is_its_entry =
            |entry: &&Entry| entry.is_move_to(new) && entry.at < period.from + RECORDING_TIME;
        let Some(index) = unused.iter().position(is_its_entry) else {
            return Some(format!(
                "the move from {holder} to {new} at {:.2?} is missing",
                period.from
            ));
        };
        unused.remove(index);
        holder = new;
    }
    None
}

/// A move is invented if one node has answered all the time around it.
fn find_invented_move(
    entries: &[&Entry],
    periods: &[Period],
    blind: &[Range<Duration>],
) -> Option<String> {
    for entry in entries {
        let Some(arrival) = entry.change.event.arrival() else { continue };
        let time = entry.at.saturating_sub(RECORDING_TIME)..entry.at + PRECISION;
        let Some(period) = periods.iter().rfind(|period| period.from < time.end) else { continue };

        let has_moved = arrival.from.as_ref() != Some(&entry.change.node);
        let is_unbroken = period.from < time.start && !period.holders.is_empty();
        let was_watched = blind.iter().all(|blind| overlap(blind, &time).is_zero());
        if has_moved && is_unbroken && was_watched {
            return Some(format!("the client saw nothing of this: {}", entry.change));
        }
    }
    None
}

/// Finds a gap that the history lacks, or whose figure is too small.
fn find_missing_outage(
    entries: &[&Entry],
    periods: &[Period],
    blind: &[Range<Duration>],
) -> Option<String> {
    for window in periods.windows(3).filter(|window| window[1].holders.is_empty()) {
        let gap = &(window[1].from..window[2].from);
        if blind.iter().any(|time| !overlap(gap, time).is_zero()) {
            continue;
        }

        let length = gap.end - gap.start;
        // A hiccup that ends before the holder's deadline is no event.
        let has_stayed = window[0].holders == window[2].holders;
        if has_stayed && length < LONGEST_HICCUP {
            continue;
        }

        // An entry without a figure claims nothing.
        let concerned = entries.iter().filter(|entry| entry.concerns(gap));
        let told: Option<Duration> = concerned.map(|entry| entry.downtime()).sum();
        if let Some(told) = told
            && told + PRECISION < length
        {
            return Some(format!(
                "nobody answered in {gap:.2?}, but the history has only {told:.2?} of that"
            ));
        }
    }
    None
}

/// A figure without "up to" must not be too large either.
fn find_invented_outage(
    entries: &[&Entry],
    gaps: &[Range<Duration>],
    completeness: Completeness,
) -> Option<String> {
    for entry in entries {
        let event = &entry.change.event;
        let Some(told) = event.outage_ms().map(|length| ms(length.into())) else { continue };
        let time = entry.at.saturating_sub(told + RECORDING_TIME)..entry.at;
        let seen: Duration = gaps.iter().map(|gap| overlap(gap, &time)).sum();

        let is_true = match event {
            // A VIP whose service has failed still answers the questions.
            Event::Outage { cause: OutageCause::Failure(_), .. } => true,
            Event::Moved { arrival, .. } if arrival.cause.is_some() => true,
            _ if event.is_upper_bound() => !seen.is_zero() || told < LONGEST_UNSEEN_BOUND,
            _ if matches!(completeness, Completeness::MayLackEvents) && !seen.is_zero() => true,
            _ => told <= seen + PRECISION * 2,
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
