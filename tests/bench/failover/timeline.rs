//! Evaluates the ARP requests and pings of a trial. Times are in milliseconds since the fault.

/// Which nodes replied to an ARP request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Round {
    /// The node that held the VIP before the fault.
    Old,
    /// Another node.
    New,
    /// More than one node.
    Both,
    Nobody,
}

/// A period, in ms since the fault.
pub type Span = (f64, f64);

/// The results of one trial.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Trial {
    /// The longest time without an answered ping until the node was repaired.
    pub gap: Option<Span>,
    /// The same for new TCP connections, in ms.
    pub tcp: f64,
    /// Periods in which two hosts replied to ARP requests, until the node was repaired.
    pub doubles: Vec<Span>,
    /// When another node first replied, or `None` if the old holder kept the address.
    pub moved: Option<f64>,
    /// Two nodes were still replying when the observation ended.
    pub endless: bool,
    /// The longest time without an answered ping while the repaired node returned, in ms.
    pub return_gap: f64,
    /// Time with split brain while the repaired node returned, in ms.
    pub return_doubles: f64,
    /// Whether the kernel fence was active before the fault, if the program has one.
    pub fenced: Option<bool>,
    /// How often the VIP moved before the fault was injected. This happens if the machine is too
    /// busy for the timing.
    pub false_starts: u32,
    /// Number of ARP requests that were sent late, and of all requests.
    pub late: (usize, usize),
}

impl Trial {
    /// Returns the outage in ms, or 0 if every ping was answered.
    pub fn outage(&self) -> f64 {
        self.gap.map_or(0.0, |(from, to)| to - from)
    }

    /// Returns the time with split brain, in ms.
    pub fn double(&self) -> f64 {
        self.doubles.iter().map(|(from, to)| to - from).sum()
    }

    /// Returns true if two hosts ever replied to the same request.
    pub fn saw_two(&self) -> bool {
        self.endless || self.double() > 0.0 || self.return_doubles > 0.0
    }
}

/// Time between two ARP requests, in ms.
pub const EVERY: f64 = 10.0;

/// Returns the periods with split brain. A single lost reply doesn't end a period, but a real end
/// does.
pub fn doubles(rounds: &[(f64, Round)]) -> Vec<Span> {
    let mut spans: Vec<Span> = Vec::new();
    for &(at, _) in rounds.iter().filter(|(_, round)| *round == Round::Both) {
        match spans.last_mut() {
            Some(last) if at - last.1 < EVERY / 2.0 => last.1 = at + EVERY,
            _ => spans.push((at, at + EVERY)),
        }
    }
    spans
}

/// Returns how many requests were sent at least half an interval late, and how many in total. If
/// there are late ones, the machine was busy and results with short leases aren't reliable.
pub fn late(asked: &[f64]) -> (usize, usize) {
    (asked.windows(2).filter(|w| w[1] - w[0] > 1.5 * EVERY).count(), asked.len())
}

/// Returns the longest time between two answered pings with at least one lost ping in between, for
/// pings sent in the period `within`.
pub fn longest_gap(pings: &[(f64, bool)], within: Span) -> Option<Span> {
    let answered: Vec<usize> = (0..pings.len()).filter(|&i| pings[i].1).collect();
    let gaps =
        answered.windows(2).filter(|w| w[1] - w[0] > 1).map(|w| (pings[w[0]].0, pings[w[1]].0));
    let inside = gaps.filter(|(from, to)| *to > within.0 && *from < within.1);
    inside.max_by(|a, b| (a.1 - a.0).total_cmp(&(b.1 - b.0)))
}

/// Returns minimum, median and maximum, or `None` if there are no values.
pub fn spread(values: impl Iterator<Item = f64>) -> Option<[f64; 3]> {
    let mut sorted: Vec<f64> = values.collect();
    sorted.sort_by(f64::total_cmp);
    Some([*sorted.first()?, sorted[sorted.len() / 2], *sorted.last()?])
}
