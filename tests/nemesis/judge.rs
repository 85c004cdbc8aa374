//! The checks, as pure functions of what clients and administrators have seen.
//!
//! Nothing here measures how fast the cluster is: `bounds` does. What must never happen is judged on
//! the record of a round. What must happen is a list of complaints, and the world waits until that is empty.

use crate::nemesis::setup::{VIPS, Vip};
use lab::secs;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// A node counts as well again so long after a fault. After a boot it waits before it votes.
const RECOVERY: Duration = secs(15);

/// So many unanswered questions in a row are an interruption.
const INTERRUPTION: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// No question (ARP, NDP) is answered by two machines.
    OneHolder,
    /// A machine that was removed or replaced answers for no VIP.
    StaysOut,
    /// No process ends or panics by itself.
    NoCrash,
    /// The hook `gained` has run on each holder.
    Hooks,
    /// A VIP stays and answers while its holder and a quorum are well.
    Stays,
    /// While one machine is away, or its service or backend fails, the others serve all VIPs.
    Failover,
    /// After the faults, commands work and all VIPs serve, also while the files differ.
    Heals,
    /// When all is calm, `status` on each node is content, and names the true holders.
    Status,
    /// If `status` says that the cluster survives the loss of any machine, it does.
    Promise,
    /// The history has the moves and outages that the client has seen, and no others.
    History,
    /// One fault, or its end, lets no client that can reach the rest wait for more than 10 s in all.
    Served,
    /// `status` is never healthy for 10 s while such a client gets no answer.
    Noticed,
    /// The clients haven't spent most of the run in waits that were excused.
    Excused,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Finding {
    pub check: Check,
    pub text: String,
}

impl Check {
    const ALL: [Check; 13] = {
        use Check::*;
        [
            OneHolder, StaysOut, NoCrash, Hooks, Stays, Failover, Heals, Status, Promise, History,
            Served, Noticed, Excused,
        ]
    };

    /// Returns true if a busy machine can make it fail.
    pub fn depends_on_speed(self) -> bool {
        matches!(self, Check::Stays | Check::Served | Check::Noticed | Check::Excused)
    }

    pub fn fails(self, text: impl Into<String>) -> Finding {
        Finding { check: self, text: text.into().replace('\n', " ") }
    }
}

impl Finding {
    /// Reads what `Display` has written.
    pub fn parse(line: &str) -> Option<Finding> {
        let (name, text) = line.split_once(": ")?;
        Some(Check::ALL.into_iter().find(|check| format!("{check:?}") == name)?.fails(text))
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.check, self.text)
    }
}

/// Questions in a row that the same machines have answered. Times count from the start of the run.
#[derive(Clone, Debug)]
pub struct Period {
    pub from: Duration,
    pub questions: usize,
    pub holders: Vec<String>,
}

/// A reason for which VIPs may move.
#[derive(Clone, Debug)]
pub struct Trouble {
    pub scope: Scope,
    pub from: Duration,
    /// `None` if it lasts until the cluster has healed.
    pub until: Option<Duration>,
}

#[derive(Clone, Debug)]
pub enum Scope {
    Nodes(Vec<String>),
    Vips(Vec<IpAddr>),
    Everything,
    /// Questions get lost, but that is no reason for a move.
    Frames,
}

impl Trouble {
    fn loses_frames_at(&self, at: Duration) -> bool {
        matches!(self.scope, Scope::Frames) && self.from < at + secs(1) && Some(at) < self.until
    }
}

pub fn doubles(ip: IpAddr, periods: &[Period]) -> Option<Finding> {
    let doubles: Vec<&Period> = periods.iter().filter(|period| period.holders.len() > 1).collect();
    let first = doubles.first()?;

    let count: usize = doubles.iter().map(|period| period.questions).sum();
    let names = first.holders.join(" and ");
    let from = first.from;
    Some(Check::OneHolder.fails(format!("{names} answered for {ip} at {from:.2?}, {count} times")))
}

/// Finds the first time that a holder lost the VIP without a reason.
pub fn needless_loss(
    vip: &Vip,
    periods: &[Period],
    troubles: &[Trouble],
    nodes: usize,
) -> Option<Finding> {
    let counts = |period: &&Period| !period.holders.is_empty() || period.questions >= INTERRUPTION;
    let periods: Vec<&Period> = periods.iter().filter(counts).collect();

    for index in 1..periods.len() {
        let [old] = &periods[index - 1].holders[..] else { continue };
        if periods[index].holders.contains(old) {
            continue;
        }

        let at = periods[index].from;
        let is_harmless = match periods[index..].iter().find_map(|period| period.holders.first()) {
            Some(next) if next == old => troubles.iter().any(|trouble| trouble.loses_frames_at(at)),
            Some(next) => vip.prefer == Some(next),
            None => false,
        };
        if !is_harmless && !has_reason(vip.ip, old, at, troubles, nodes) {
            let text = format!("{old} and a quorum were well, but it lost {} at {at:.2?}", vip.ip);
            return Some(Check::Stays.fails(text));
        }
    }
    None
}

/// Returns true if a trouble near that time concerned the VIP, its holder, or half of the nodes.
fn has_reason(ip: IpAddr, holder: &str, at: Duration, troubles: &[Trouble], nodes: usize) -> bool {
    // A question may be sent just before a fault, and arrive after it.
    let is_near = |trouble: &&Trouble| {
        trouble.from < at + secs(1) && trouble.until.is_none_or(|until| at < until + RECOVERY)
    };
    let mut ill = BTreeSet::new();
    for trouble in troubles.iter().filter(is_near) {
        match &trouble.scope {
            Scope::Nodes(names) => ill.extend(names.iter().map(String::as_str)),
            Scope::Frames => {}
            Scope::Vips(vips) if !vips.contains(&ip) => {}
            Scope::Vips(_) | Scope::Everything => return true,
        }
    }
    ill.contains(holder) || 2 * ill.len() >= nodes
}

/// Complains unless the hook `gained` has run on the holder.
pub fn missing_hook(ip: IpAddr, holder: &str, log: &str) -> Option<Finding> {
    let has_run = log.lines().any(|line| line == format!("{ip} {holder}"));
    (!has_run).then(|| Check::Hooks.fails(format!("`gained` has not run on {holder} for {ip}")))
}

pub fn panic_in(name: &str, log: &str) -> Option<Finding> {
    let line = log.lines().find(|line| line.contains("panicked"))?;
    Some(Check::NoCrash.fails(format!("{name}: {line}")))
}

/// The machine that answers for each VIP, if any does.
pub type Holders = BTreeMap<IpAddr, String>;

/// Complains unless each `wanted` vip is on one of the `able` nodes, and the group is together.
pub fn holder_complaints(holders: &Holders, wanted: &[IpAddr], able: &[String]) -> Vec<String> {
    let mut complaints = Vec::new();
    for ip in wanted {
        match holders.get(ip) {
            None => complaints.push(format!("nobody answers for {ip}")),
            Some(name) if !able.contains(name) => {
                complaints.push(format!("{name} answers for {ip}"))
            }
            Some(_) => {}
        }
    }

    let group = VIPS.iter().filter(|vip| vip.is_in_group);
    let places: BTreeSet<&String> = group.filter_map(|vip| holders.get(&vip.ip)).collect();
    if places.len() > 1 {
        complaints.push(format!("the group is on {places:?}"));
    }
    complaints
}

/// Complains about VIPs that answer although the file doesn't name them any more.
pub fn leftovers(holders: &Holders, wanted: &[IpAddr]) -> Vec<String> {
    let left = holders.iter().filter(|(ip, _)| !wanted.contains(ip));
    left.map(|(ip, name)| format!("{name} still answers for {ip}")).collect()
}

/// Keys of `status --json`, at any depth, that are null, false or empty in a calm cluster.
const WARNINGS: [&str; 5] = ["cordoned", "problem", "quiet", "draining", "lastConflict"];

/// Complains about all that is worrying or untrue in the output of `status --json`.
pub fn status_complaints(
    status: &Value,
    holders: &Holders,
    nodes: &[String],
    witness: Option<&str>,
) -> Vec<String> {
    let mut complaints = Vec::new();
    let mut expect = |what: &str, said: Value, truth: Value| {
        if said != truth {
            complaints.push(format!("{what} is {said} and not {truth}"));
        }
    };
    let list = |key: &str| status[key].as_array().cloned().unwrap_or_default();
    let mut voters = list("voters");
    voters.sort_by_key(Value::to_string);
    expect("voters", voters.into(), nodes.into());
    expect("redundancy.isSafe", status["redundancy"]["isSafe"].clone(), true.into());
    expect("health", status["health"].clone(), "healthy".into());
    expect("the number of vips", list("vips").len().into(), holders.len().into());
    for (ip, holder) in holders {
        let entry = list("vips").into_iter().find(|entry| entry["vip"] == ip.to_string());
        let said = entry.unwrap_or_default()["holder"].clone();
        expect(&format!("the holder of {ip}"), said, holder.as_str().into());
    }
    find_warnings(status, witness, false, &mut complaints);
    complaints
}

fn find_warnings(value: &Value, witness: Option<&str>, of_witness: bool, found: &mut Vec<String>) {
    let of_witness = value["id"].as_str().map_or(of_witness, |id| Some(id) == witness);
    for item in value.as_array().into_iter().flatten() {
        find_warnings(item, witness, of_witness, found);
    }
    for (key, inner) in value.as_object().into_iter().flatten() {
        let is_empty = ["null", "false", "[]", "{}"].contains(&inner.to_string().as_str());
        let is_warning = WARNINGS.contains(&key.as_str()) || key == "obstacles" && !of_witness;
        if is_warning && !is_empty {
            found.push(format!("{key} is {inner}"));
        }
        find_warnings(inner, witness, of_witness, found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const IP: IpAddr = VIPS[0].ip;

    fn names(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    /// Each entry says who answered for a minute.
    fn is_needless(answers: &[&str], troubles: &[(Scope, u64, u64)]) -> bool {
        let period = |(who, n): (&str, u64)| Period {
            from: secs(60 * n),
            questions: 50,
            holders: names(who),
        };
        let trouble =
            |(scope, from, until)| Trouble { scope, from: secs(from), until: Some(secs(until)) };
        let periods: Vec<Period> = answers.iter().copied().zip(0..).map(period).collect();
        let troubles: Vec<Trouble> = troubles.iter().cloned().map(trouble).collect();
        needless_loss(&VIPS[0], &periods, &troubles, 3).is_some()
    }

    #[test]
    fn a_move_or_a_gap_needs_a_reason() {
        let ill = |who, from, until| (Scope::Nodes(names(who)), from, until);
        assert!(is_needless(&["n2", "n3"], &[]));
        assert!(is_needless(&["n1", "", "n1"], &[]));
        assert!(is_needless(&["n2", "n3"], &[ill("n1", 55, 65)]), "a minority is no reason");
        assert!(is_needless(&["n2", "n3"], &[ill("n2", 0, 10), ill("n2", 70, 80)]));
        assert!(is_needless(&["n2", "n3"], &[(Scope::Vips(vec![VIPS[1].ip]), 55, 65)]));
        assert!(!is_needless(&["n2", "n3"], &[(Scope::Vips(vec![IP]), 55, 65)]));
        assert!(!is_needless(&["n2", "n3"], &[ill("n2", 55, 58)]));
        assert!(!is_needless(&["n2", "", "n2"], &[ill("n1", 55, 65), ill("n3", 58, 65)]));
        assert!(!is_needless(&["n2", "n1"], &[]), "n1 is preferred");
    }

    #[test]
    fn the_hook_must_have_run_on_the_holder() {
        let log = format!("{IP} n1\n");
        assert_eq!(["n1", "n2"].map(|id| missing_hook(IP, id, &log).is_some()), [false, true]);
    }

    #[test]
    fn a_panic_is_found_although_the_process_lives() {
        assert!(panic_in("n1", "started\nthread 'hooks' panicked at src/a.rs:1:1:\n").is_some());
        assert_eq!(panic_in("n1", "started\n"), None);
    }

    #[test]
    fn each_address_must_be_in_its_place() {
        let (a, b) = (VIPS[1].ip, VIPS[2].ip);
        let holders = Holders::from([(a, "n1".into()), (b, "n3".into())]);
        let complaints = holder_complaints(&holders, &[IP, a, b], &names("n1 n2"));
        assert_eq!(
            complaints[..2],
            [format!("nobody answers for {IP}"), format!("n3 answers for {b}")]
        );
        assert!(complaints[2].starts_with("the group is on"));
        assert_eq!(leftovers(&holders, &[a]), [format!("n3 still answers for {b}")]);
    }

    #[test]
    fn a_status_must_be_content_and_true() {
        let good = json!({
            "id": "n1", "voters": ["n2", "n1", "n3"], "redundancy": {"isSafe": true},
            "vips": [{"vip": IP, "holder": "n2"}], "health": "healthy",
            "peers": [{"id": "n2", "problem": null, "obstacles": {}}, {"id": "n3", "obstacles": {"all": "a witness"}}],
        });
        let holders = Holders::from([(IP, "n2".into())]);
        let judge = |status| status_complaints(&status, &holders, &names("n1 n2 n3"), Some("n3"));
        assert_eq!(judge(good.clone()), [""; 0]);
        for (place, bad) in [
            ("/voters", json!(["n1", "n2"])),
            ("/redundancy", json!(null)),
            ("/vips", json!([good["vips"][0], {"vip": "10.99.0.110"}])),
            ("/vips/0/holder", json!("n1")),
            ("/health", json!("degraded")),
            ("/peers/0/obstacles", json!({"all": "no link"})),
            ("/peers/0/problem", json!("refused")),
        ] {
            let mut status = good.clone();
            *status.pointer_mut(place).expect("a key") = bad;
            assert_eq!(judge(status).len(), 1, "{place}");
        }
    }
}
