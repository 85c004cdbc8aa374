//! What the LAN sees: which board answers ARP for the VIP, for how long pings get no answer, and
//! whether two boards answer.

use super::board::Board;
use lab::net::VIP4;
use lab::{ArpWatch, Host, Prober, ms, wait_for};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

type Mac = [u8; 6];

/// Both observers, running from before the first holder until the end.
pub struct View {
    /// The times in which two boards may answer.
    pub excused: Vec<std::ops::Range<Instant>>,
    watch: ArpWatch,
    prober: Prober,
    macs: Vec<Mac>,
    began: Instant,
}

/// Older replies don't show which board holds the VIP now.
const FRESH: Duration = ms(500);
/// If two double answers are further apart than this, they are separate incidents.
const NEAR: Duration = ms(2000);

impl View {
    /// Starts watching.
    pub fn start(client: &Host, observer: &Host, boards: &[Board], every: Duration) -> View {
        let macs = boards.iter().map(Board::mac).collect();
        let watch = ArpWatch::start_every(observer, VIP4, every);
        View {
            excused: Vec::new(),
            watch,
            prober: Prober::start_every(client, VIP4, every),
            macs,
            began: Instant::now(),
        }
    }

    /// Converts a time to seconds since the start.
    pub fn at(&self, instant: Instant) -> f64 {
        instant.saturating_duration_since(self.began).as_secs_f64()
    }

    /// Returns the board that answers now.
    pub fn holder(&self) -> Option<usize> {
        let last = self.watch.last().filter(|a| a.at.elapsed() < FRESH)?;
        self.macs.iter().position(|mac| *mac == last.mac)
    }

    /// Waits until a board other than `old` answers ARP and pings.
    pub fn wait_holder(&self, old: Option<usize>, limit: Duration) -> usize {
        let holder = wait_for("another board answers for the VIP", limit, || {
            self.holder().filter(|h| Some(*h) != old)
        });
        self.prober.wait_answer(limit);
        holder
    }

    /// Returns when `board` first and last replied since `from`.
    pub fn answered(&self, board: usize, from: Instant) -> Option<(Instant, Instant)> {
        let answers = self.watch.answers();
        let mut times =
            answers.iter().filter(|a| a.mac == self.macs[board] && a.at >= from).map(|a| a.at);
        let first = times.next()?;
        Some((first, times.next_back().unwrap_or(first)))
    }

    /// Returns the longest time without an answered ping that ended after `from`.
    pub fn outage(&self, from: Instant) -> Duration {
        let since = self.prober.outages().into_iter().filter(|o| o.from + o.length > from);
        since.map(|o| o.length).max().unwrap_or_default()
    }

    /// Lists when pings got no answer, and for how long.
    pub fn describe_outages(&self) -> String {
        let outages = self.prober.outages().into_iter();
        let texts = outages.map(|outage| {
            format!("{:.1} s ({} ms)", self.at(outage.from), outage.length.as_millis())
        });
        texts.collect::<Vec<_>>().join(", ")
    }

    /// Returns the number of requests that two boards answered: those that prove split brain, and
    /// all.
    ///
    /// A request can wait in a stalled emulator until its board holds the VIP, although the
    /// previous holder answered it long ago. So split brain are only proven if both boards had
    /// answered an earlier request before this one was sent, and both answer again.
    pub fn doubles(&self) -> (usize, usize) {
        let (asked, answers) = (self.watch.asked(), self.watch.answers());
        let seen = |round: u32, macs: &BTreeSet<Mac>| {
            let of_it = answers.iter().filter(|a| a.round == round && macs.contains(&a.mac));
            of_it.map(|a| a.at).max().expect("it was answered")
        };
        let mut doubles = self.watch.doubles();
        let is_excused = |at| self.excused.iter().any(|time| time.contains(&at));
        doubles.retain(|(round, _)| !is_excused(asked[*round as usize - 1]));
        let proven = doubles.iter().enumerate().filter(|(i, (round, macs))| {
            let now = asked[*round as usize - 1];
            let earlier = doubles[..*i].iter().filter(|(_, before)| before == macs);
            earlier.map(|(before, macs)| seen(*before, macs)).any(|at| at < now && now - at < NEAR)
        });
        (proven.count(), doubles.len())
    }

    /// Returns how often the answering board changed.
    pub fn changes(&self) -> usize {
        let mut answers = self.watch.answers();
        answers.retain(|reply| !self.excused.iter().any(|time| time.contains(&reply.at)));
        answers.windows(2).filter(|w| w[0].mac != w[1].mac).count()
    }

    /// Describes which board answered when, with one line per period.
    pub fn story(&self) -> Vec<String> {
        let mut answers = self.watch.answers();
        answers.retain(|reply| !self.excused.iter().any(|time| time.contains(&reply.at)));
        let stretches = answers.chunk_by(|a, b| a.mac == b.mac && b.at - a.at < FRESH);
        let line = |s: &[lab::observe::ArpReply]| {
            let (first, last) = (s[0], s[s.len() - 1]);
            let who = self.macs.iter().position(|mac| *mac == first.mac);
            let who = who.map_or_else(|| lab::net::mac_text(first.mac), |i| format!("n{}", i + 1));
            format!("{:8.3} … {:8.3}  {who} answers", self.at(first.at), self.at(last.at))
        };
        stretches.map(line).collect()
    }
}
