//! What happens in a life. It is made from a seed, or read from text like this:
//!
//! ```text
//! life n1 n2                  the machines at its birth
//! lease 2000                  milliseconds
//!
//! add n3
//! wipe n1 n2 first, cut n3
//! replace n2 by n2b, meanwhile partition n2b router for 10
//! return n2, after 8 mute holder for 15 rebooting
//! ```
//!
//! Each further line is an [`Episode`]: an [`Event`], perhaps a [`Split`], and perhaps the machine
//! that loses power when `status` promises to survive that. Times are in seconds. The machines `n2`
//! and `n2b` both run the node `n2`.

use super::model::Model;
use crate::nemesis::plan::CardFault;
use lab::ms;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// In a [`Split`], the machine that has last answered for the first VIP.
pub const HOLDER: &str = "holder";
/// In a partition, the default router of all machines.
pub const ROUTER: &str = "router";

pub const DEFAULT_LEASE: Duration = ms(2000);

#[derive(Clone, Debug, PartialEq)]
pub struct Life {
    pub founders: Vec<String>,
    pub lease: Duration,
    pub episodes: Vec<Episode>,
}

/// A part of a life that begins and ends with a cluster that is well.
#[derive(Clone, Debug, PartialEq)]
pub struct Episode {
    pub event: Event,
    pub split: Option<Split>,
    /// `cut n3`: the machine that loses power when `status` promises to survive that. `None` means
    /// the holder.
    pub victim: Option<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// `idle`
    Idle,
    /// `add n4 n5`
    Add(Vec<String>),
    /// `remove n4 n5`: running machines are cordoned, removed from `nodes`, and switched off.
    Remove(Vec<String>),
    /// `lose n2 n3`: machines die, and are then removed from `nodes`.
    Lose(Vec<String>),
    /// `replace n2 by n2b`: a machine dies, and a new one takes its place in `nodes`.
    Replace { old: String, new: String },
    /// `return n2 n3`: former members boot with their old disk and file, and are switched off later.
    Return(Vec<String>),
    /// `reboot n1 n2`: machines lose power at the same time.
    Reboot(Vec<String>),
    /// `wipe n1 n2`: machines lose power and their disks at the same time.
    Wipe { machines: Vec<String>, twist: Twist },
    /// `move n1 n2`: machines boot with new node addresses.
    Move(Vec<String>),
    /// `rotate secret`: the old secret gives way to a new one by two reloads.
    RotateSecret,
    /// `change secret`: one node after the other is restarted with only a new secret.
    ChangeSecret,
    /// `overlay n2 empty`, `overlay n2 copy`: from now on, the machine's state directory falls back
    /// at each boot.
    Overlay { machine: String, fallback: Fallback },
    /// `date n2 -86400`: from its next start on, the machine's date is so many seconds wrong. A later
    /// event makes it jump. This has no effect on a static program.
    Date { machine: String, error_secs: i64 },
    /// `card n2 full`, `card n2 read-only`, `card n2 stalled`: the disk fails, and the router is
    /// replaced. Later the disk works again.
    Card { machine: String, fault: CardFault },
}

/// What else happens when disks are lost.
#[derive(Clone, Debug, PartialEq)]
pub enum Twist {
    None,
    /// `first`: all machines lose power, and those with new disks boot well before the others.
    First,
    /// `alone`: like `first`, but the administrator lets those with new disks go on without the others.
    Alone,
    /// `adding n3`: all nodes are restarted with a file that also lists this new machine.
    Adding(String),
    /// `removing n3`: this machine dies, and all nodes are restarted with a file without it.
    Removing(String),
}

/// What the state directory under an overlay has after a boot.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fallback {
    Empty,
    /// What it had when the overlay was set up.
    Copy,
}

/// `after 2 partition n1 router for 10`
#[derive(Clone, Debug, PartialEq)]
pub struct Split {
    pub onset: Onset,
    pub kind: SplitKind,
    /// The machines on one side, [`HOLDER`] or [`ROUTER`].
    pub side: Vec<String>,
    pub length: Duration,
    /// `rebooting`: the returned or wiped machines boot again when the split has begun.
    pub has_reboot: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Onset {
    /// `meanwhile`: before the last part of the event, which mostly is a boot.
    Meanwhile,
    /// `after 2.5`: so long after the event.
    After(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SplitKind {
    /// The network falls in two. Both sides have clients, and one has the router.
    Partition,
    /// The side reaches neither other machines nor the router nor clients. Its links stay up.
    Mute,
    /// The sides get no frames from each other, but both reach the router and the clients.
    Separate,
    /// The sides get no TCP and UDP from each other, but still hear ARP and NDP.
    Firewall,
}

impl SplitKind {
    pub const ALL: [SplitKind; 4] = [Self::Partition, Self::Mute, Self::Separate, Self::Firewall];

    fn word(self) -> &'static str {
        match self {
            Self::Partition => "partition",
            Self::Mute => "mute",
            Self::Separate => "separate",
            Self::Firewall => "firewall",
        }
    }
}

/// Returns the name of the node that a machine runs: `n2` for `n2b`.
pub fn node_of(machine: &str) -> &str {
    machine.trim_end_matches(|letter: char| letter.is_ascii_lowercase())
}

impl Life {
    /// Returns the cluster as it is after so many episodes.
    ///
    /// # Errors
    /// One of these episodes is impossible, or asks for what the program doesn't promise.
    fn model_after(&self, count: usize) -> Result<Model, String> {
        let mut model = Model::new(&self.founders)?;
        for episode in &self.episodes[..count] {
            model = model.after(episode).map_err(|why| format!("`{episode}`: {why}"))?;
        }
        Ok(model)
    }

    fn is_fair(&self) -> bool {
        self.model_after(self.episodes.len()).is_ok()
    }

    /// Drops episodes and splits, as long as the rest is a fair plan that `still_fails`.
    pub fn shrink(mut self, mut still_fails: impl FnMut(&Life) -> bool) -> Life {
        let mut is_better = |life: &Life| life.is_fair() && still_fails(life);

        let mut size = self.episodes.len().div_ceil(2);
        while size > 0 {
            // From the end, because later episodes need the machines of earlier ones.
            let mut end = self.episodes.len();
            while end > 0 {
                let first = end.saturating_sub(size);
                let shorter = self.without(first..end);
                if is_better(&shorter) {
                    self = shorter;
                }
                end = first;
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }

        while !self.episodes.is_empty() && is_better(&self.without(0..1)) {
            self = self.without(0..1);
        }

        for index in 0..self.episodes.len() {
            let mut calmer = self.clone();
            calmer.episodes[index].split = None;
            if calmer != self && is_better(&calmer) {
                self = calmer;
            }
        }
        self
    }

    /// Returns the life without these episodes. Without its first ones, it is born with the members
    /// that they lead to.
    fn without(&self, dropped: std::ops::Range<usize>) -> Life {
        let mut life = self.clone();
        if dropped.start == 0 {
            life.founders = self.model_after(dropped.end).expect("the plan is fair").members();
        }
        life.episodes.drain(dropped);
        life
    }
}

/// Returns the lines of a plan that aren't empty or comments.
fn content_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().ok().filter(|seconds: &f64| (0.0..=600.0).contains(seconds));
    let seconds = seconds.ok_or(format!("`{text}` is not a number of seconds"))?;
    Ok(ms((seconds * 1000.0).round() as u64))
}

impl Life {
    /// Returns true if the text is meant to be a life, and not a plan of rounds.
    pub fn is_meant_by(text: &str) -> bool {
        content_lines(text).next().is_some_and(|line| line.starts_with("life"))
    }
}

impl FromStr for Life {
    type Err = String;

    fn from_str(text: &str) -> Result<Life, String> {
        let mut life = Life { founders: Vec::new(), lease: DEFAULT_LEASE, episodes: Vec::new() };
        for line in content_lines(text) {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["life", ref founders @ ..] => life.founders = owned(founders),
                ["lease", length] => {
                    let length = length.parse().ok().filter(|n| (100..=10_000).contains(n));
                    life.lease = ms(length.ok_or("`lease` must be from 100 to 10000")?);
                }
                _ => life.episodes.push(line.parse().map_err(|why| format!("`{line}`: {why}"))?),
            }
        }

        life.model_after(life.episodes.len())?;
        Ok(life)
    }
}

impl FromStr for Episode {
    type Err = String;

    fn from_str(line: &str) -> Result<Episode, String> {
        let mut clauses = line.split(',');
        let event = clauses.next().unwrap_or_default().parse()?;

        let mut episode = Episode { event, split: None, victim: None };
        for clause in clauses {
            match clause.trim().strip_prefix("cut ") {
                Some(victim) => episode.victim = Some(victim.to_owned()),
                None => episode.split = Some(clause.parse()?),
            }
        }
        Ok(episode)
    }
}

impl FromStr for Event {
    type Err = String;

    fn from_str(text: &str) -> Result<Event, String> {
        let wipe = |machines, twist| Event::Wipe { machines: owned(machines), twist };
        let overlay = |name: &str, fallback| Event::Overlay { machine: name.into(), fallback };
        let card = |name: &str, fault| Event::Card { machine: name.into(), fault };

        let words: Vec<&str> = text.split_whitespace().collect();
        Ok(match words[..] {
            ["idle"] => Event::Idle,
            ["add", ref machines @ ..] => Event::Add(owned(machines)),
            ["remove", ref machines @ ..] => Event::Remove(owned(machines)),
            ["lose", ref machines @ ..] => Event::Lose(owned(machines)),
            ["replace", old, "by", new] => Event::Replace { old: old.into(), new: new.into() },
            ["return", ref machines @ ..] => Event::Return(owned(machines)),
            ["reboot", ref machines @ ..] => Event::Reboot(owned(machines)),
            ["wipe", ref lost @ .., "first"] => wipe(lost, Twist::First),
            ["wipe", ref lost @ .., "alone"] => wipe(lost, Twist::Alone),
            ["wipe", ref lost @ .., "adding", new] => wipe(lost, Twist::Adding(new.into())),
            ["wipe", ref lost @ .., "removing", old] => wipe(lost, Twist::Removing(old.into())),
            ["wipe", ref lost @ ..] => wipe(lost, Twist::None),
            ["move", ref machines @ ..] => Event::Move(owned(machines)),
            ["rotate", "secret"] => Event::RotateSecret,
            ["change", "secret"] => Event::ChangeSecret,
            ["overlay", machine, "empty"] => overlay(machine, Fallback::Empty),
            ["overlay", machine, "copy"] => overlay(machine, Fallback::Copy),
            ["date", machine, error] => {
                let error_secs = error.parse().map_err(|_| "expected a number of seconds")?;
                Event::Date { machine: machine.into(), error_secs }
            }
            ["card", machine, "full"] => card(machine, CardFault::Full),
            ["card", machine, "read-only"] => card(machine, CardFault::ReadOnly),
            ["card", machine, "stalled"] => card(machine, CardFault::Stalled),
            _ => return Err("no such event; tests/nemesis/life/plan.rs lists them".into()),
        })
    }
}

impl FromStr for Split {
    type Err = String;

    fn from_str(text: &str) -> Result<Split, String> {
        const EXPECTED: &str = "expected a split, such as `after 2 partition n1 router for 10`";

        let mut words: Vec<&str> = text.split_whitespace().collect();
        let has_reboot = words.last() == Some(&"rebooting");
        if has_reboot {
            words.pop();
        }

        let (onset, rest) = match words[..] {
            ["meanwhile", ref rest @ ..] => (Onset::Meanwhile, rest),
            ["after", delay, ref rest @ ..] => (Onset::After(parse_seconds(delay)?), rest),
            _ => return Err(EXPECTED.into()),
        };
        let [word, ref side @ .., "for", length] = rest[..] else { return Err(EXPECTED.into()) };
        let kind = SplitKind::ALL.into_iter().find(|kind| kind.word() == word).ok_or(EXPECTED)?;
        Ok(Split { onset, kind, side: owned(side), length: parse_seconds(length)?, has_reboot })
    }
}

impl fmt::Display for Life {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "life {}\nlease {}\n", self.founders.join(" "), self.lease.as_millis())?;
        for episode in &self.episodes {
            writeln!(f, "{episode}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Episode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.event)?;
        if let Some(split) = &self.split {
            write!(f, ", {split}")?;
        }
        if let Some(victim) = &self.victim {
            write!(f, ", cut {victim}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::Idle => write!(f, "idle"),
            Event::Add(machines) => write!(f, "add {}", machines.join(" ")),
            Event::Remove(machines) => write!(f, "remove {}", machines.join(" ")),
            Event::Lose(machines) => write!(f, "lose {}", machines.join(" ")),
            Event::Replace { old, new } => write!(f, "replace {old} by {new}"),
            Event::Return(machines) => write!(f, "return {}", machines.join(" ")),
            Event::Reboot(machines) => write!(f, "reboot {}", machines.join(" ")),
            Event::Wipe { machines, twist } => {
                write!(f, "wipe {}", machines.join(" "))?;
                match twist {
                    Twist::None => Ok(()),
                    Twist::First => write!(f, " first"),
                    Twist::Alone => write!(f, " alone"),
                    Twist::Adding(new) => write!(f, " adding {new}"),
                    Twist::Removing(old) => write!(f, " removing {old}"),
                }
            }
            Event::Move(machines) => write!(f, "move {}", machines.join(" ")),
            Event::RotateSecret => write!(f, "rotate secret"),
            Event::ChangeSecret => write!(f, "change secret"),
            Event::Overlay { machine, fallback } => match fallback {
                Fallback::Empty => write!(f, "overlay {machine} empty"),
                Fallback::Copy => write!(f, "overlay {machine} copy"),
            },
            Event::Date { machine, error_secs } => write!(f, "date {machine} {error_secs}"),
            Event::Card { machine, fault } => match fault {
                CardFault::Full => write!(f, "card {machine} full"),
                CardFault::ReadOnly => write!(f, "card {machine} read-only"),
                CardFault::Stalled => write!(f, "card {machine} stalled"),
            },
        }
    }
}

impl fmt::Display for Split {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.onset {
            Onset::Meanwhile => write!(f, "meanwhile")?,
            Onset::After(delay) => write!(f, "after {}", delay.as_secs_f64())?,
        }

        let side = self.side.join(" ");
        write!(f, " {} {side} for {}", self.kind.word(), self.length.as_secs_f64())?;
        if self.has_reboot {
            write!(f, " rebooting")?;
        }
        Ok(())
    }
}

#[test]
fn shrinking_a_life_leaves_only_what_the_failure_needs() {
    let life = "life n1
        add n2, after 1 mute holder for 9
        rotate secret
        add n3
        reboot n1, meanwhile separate n1 for 9
        lose n2 n3, after 0 mute n1 for 9
        move n1";
    let has_loss = |life: &Life| life.to_string().contains("lose n2 n3");

    let shrunk = life.parse::<Life>().expect("a life").shrink(has_loss);
    assert_eq!(shrunk.to_string(), "life n1 n2 n3\nlease 2000\n\nlose n2 n3\n");
}
