//! Explores every state that three nodes with one address can reach with a few faults, and searches
//! for states with two holders.
//!
//! Normally every message arrives immediately. Each deviation costs one of `FAULTS`:
//! - a message is lost, delayed or duplicated,
//! - a daemon is killed, or a machine loses power or freezes,
//! - a connection is cut, or
//! - the address is moved.
//!
//! Recovery is free: a delayed message can arrive at any later time, and a node or connection can
//! return at any later time. Time jumps from one deadline to the next.
//!
//! `scripts/simulate --states` builds and starts this program. Without further arguments it runs
//! the same checks as `scripts/test`: see `usual`. Other arguments:
//!
//! ```text
//! clocks=1 faults=3 seconds=3600                                       also clocks=0..3, cold=1 (all start without memory), fenced=0, window=MS
//! faults=8 walks=1000000000 window=600                                 random paths; broken=1..6 breaks a rule, to verify that this is noticed
//! witness=1 faults=6 walks=1000000000 window=500 bound=6000 seconds=40 only one candidate is left, and the third node only votes
//! ```
#![allow(clippy::unwrap_used)]

use kube_vip::hold::faults::{self, HoldFault};
use kube_vip::hold::release_proof::ReleaseKey;
use kube_vip::hold::{
    AddressPreference, Assignment, ConsensusView, EntryId, Fitness, Hold, HoldAction, HoldId,
    HoldMessage, HoldSettings, MemberList, NodeId, QuorumHolds, ReleaseProof, SavedPromises,
    SenderInfo,
};
use kube_vip::sys::clock::Instant;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

const MS: u64 = 1_000_000;
const IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
const NODES: usize = 3;

#[derive(Clone, Copy, Debug)]
struct Plan {
    /// Speed of each clock in percent.
    rates: [u64; NODES],
    faults: u8,
    heartbeat: u64,
    /// Faults begin within this window, in ms.
    from: u64,
    window: u64,
    /// All nodes start without memory.
    cold: bool,
    fenced: bool,
    /// How long the kernel keeps an address without a fence after the end of its hold.
    lingers: u64,
    /// The third node only votes, and the first node stays off after a power failure, so the second
    /// one must get the address.
    witness: bool,
}

#[derive(Clone, Debug)]
enum MessageContent {
    Message(usize, SenderInfo, HoldMessage),
    Removed(HoldId, u64),
    Notice(ReleaseProof),
}

#[derive(Clone, Debug)]
struct InFlight {
    to: usize,
    what: MessageContent,
}

#[derive(Clone, Debug)]
struct Node {
    holds: Option<QuorumHolds>,
    run: u64,
    memory: Option<SavedPromises>,
    /// The address is on the interface.
    vip: Option<Hold>,
    ended: HoldId,
    frozen: bool,
    /// Messages that arrived while it was frozen, in order.
    inbox: VecDeque<InFlight>,
    wake: Instant,
}

#[derive(Clone, Debug)]
struct World {
    now: u64,
    left: u8,
    nodes: Vec<Node>,
    flight: VecDeque<InFlight>,
    late: Vec<InFlight>,
    cut: u16,
    log: Vec<Assignment>,
    knows: [usize; NODES],
    /// Since when there has been no holder although all faults are repaired.
    none: u64,
}

fn name(n: usize) -> NodeId {
    NodeId::new(["a", "b", "c"][n]).unwrap()
}
fn number(node: &NodeId) -> usize {
    usize::from(node.as_str().as_bytes()[0] - b'a')
}

impl Plan {
    fn local(&self, n: usize, now: u64) -> Instant {
        Instant::from_nanos(3_600_000 * MS + now * self.rates[n] / 100)
    }
    /// Returns when the node's clock shows this time, or up to a nanosecond later.
    fn real(&self, n: usize, local: Instant) -> u64 {
        let mut t = local.as_nanos().saturating_sub(3_600_000 * MS) * 100 / self.rates[n];
        while self.local(n, t) < local {
            t += 1;
        }
        t
    }
    fn settings(&self, n: usize, run: u64) -> HoldSettings {
        let time = Duration::from_millis;
        let mut set = HoldSettings {
            me: name(n),
            run,
            key: ReleaseKey::from_bytes([n as u8 + 1; 32]),
            heartbeat: time(self.heartbeat),
            lease: time(250),
            max_promise: time(250),
            kernel_removal_delay: time(self.lingers),
            limits: kube_vip::hold::HoldLimits::default(),
        };
        set.max_promise = set.promise_duration(false);
        set
    }

    fn start(&self, w: &mut World, n: usize) {
        let now = self.local(n, w.now);
        let node = &mut w.nodes[n];
        node.run += 1;
        let run = (n as u64 + 1) * 1000 + node.run;
        node.frozen = false;
        node.vip = None;
        let mut holds = QuorumHolds::new(
            self.settings(n, run),
            node.memory.clone(),
            &[(IP, AddressPreference::default())],
            now,
        );
        holds.set_fitness(IP, if self.witness && n == 2 { Fitness::Barred } else { Fitness::Fit });
        holds.set_fenced(self.fenced);
        node.holds = Some(holds);
        self.learn(w, n, w.knows[n]);
        self.turn(w, n);
    }

    fn learn(&self, w: &mut World, n: usize, upto: usize) {
        w.knows[n] = upto;
        let first = EntryId { term: 1, leader: name(0), index: 0 };
        let members = MemberList {
            id: first,
            voters: vec![(0..NODES).map(name).collect()],
            nonvoting: Vec::new(),
        };
        let newest: BTreeMap<_, _> =
            w.log[..upto].last().map(|a| (IP, a.clone())).into_iter().collect();
        if let Some(holds) = &mut w.nodes[n].holds {
            holds.set_consensus(Rc::new(ConsensusView {
                members,
                committed_assignments: newest.clone(),
                newest_assignments: newest,
                ..ConsensusView::default()
            }));
        }
    }

    fn turn(&self, w: &mut World, n: usize) {
        let now = self.local(n, w.now);
        let node = &mut w.nodes[n];
        let Some(holds) = node.holds.as_mut().filter(|_| !node.frozen) else { return };
        node.wake = holds.tick(now).max(Instant::from_nanos(now.as_nanos() + 1));
        let sender = holds.sender_info(now);
        for out in holds.take_actions() {
            match out {
                HoldAction::SavePromises(memory) => node.memory = Some(memory),
                HoldAction::Send { to, message } => {
                    let to = number(&to);
                    if w.cut >> (n * NODES + to) & 1 == 0 {
                        w.flight.push_back(InFlight {
                            to,
                            what: MessageContent::Message(n, sender.clone(), message),
                        });
                    }
                }
                HoldAction::Hold { hold, .. } => {
                    let over = node.ended.run == hold.id.run && hold.id.number <= node.ended.number;
                    if over || now >= hold.until {
                        if node.vip.is_none() {
                            node.ended = node.ended.max(hold.id);
                            let what = MessageContent::Removed(hold.id, node.run);
                            w.flight.push_back(InFlight { to: n, what });
                        }
                    } else {
                        node.vip = Some(hold);
                    }
                }
                HoldAction::Release { hold, .. } => {
                    if node.vip.as_ref().is_some_and(|vip| vip.id == hold) {
                        self.removed(n, node, &mut w.flight, w.cut);
                    } else {
                        node.ended = hold;
                        w.flight.push_back(InFlight {
                            to: n,
                            what: MessageContent::Removed(hold, node.run),
                        });
                    }
                }
                HoldAction::Log(_) => {}
            }
        }
    }

    /// A working keeper removes the address, notifies its daemon, and sends the proof to the
    /// others.
    fn removed(&self, n: usize, node: &mut Node, flight: &mut VecDeque<InFlight>, cut: u16) {
        let Some(vip) = node.vip.take() else { return };
        node.ended = vip.id;
        flight.push_back(InFlight { to: n, what: MessageContent::Removed(vip.id, node.run) });
        let release = ReleaseKey::from_bytes([n as u8 + 1; 32]).prove_release(IP, vip.id);
        for to in (0..NODES).filter(|to| *to != n && cut >> (n * NODES + to) & 1 == 0) {
            flight.push_back(InFlight { to, what: MessageContent::Notice(release) });
        }
    }

    fn deliver(&self, w: &mut World, flight: InFlight) {
        let (n, now) = (flight.to, self.local(flight.to, w.now));
        if w.nodes[n].frozen {
            w.nodes[n].inbox.push_back(flight);
            return;
        }
        let run = w.nodes[n].run;
        let Some(holds) = &mut w.nodes[n].holds else { return };
        match flight.what {
            MessageContent::Message(from, sender, message) => {
                holds.handle_message(now, &name(from), &sender, message)
            }
            MessageContent::Removed(hold, of) if of == run => {
                holds.on_address_removed(now, IP, hold)
            }
            MessageContent::Removed(..) => {}
            MessageContent::Notice(release) => holds.on_release_proof(now, &release),
        }
        self.turn(w, n);
    }

    fn thaw(&self, w: &mut World, n: usize) {
        w.nodes[n].frozen = false;
        let inbox = std::mem::take(&mut w.nodes[n].inbox);
        w.flight.extend(inbox);
        self.turn(w, n);
    }

    /// Returns when the kernel stops answering for the address.
    fn silent(&self, n: usize, node: &Node) -> Option<u64> {
        let vip = node.vip.as_ref()?;
        let late = if vip.fenced { 0 } else { self.lingers };
        Some(self.real(n, vip.until + Duration::from_millis(late)))
    }

    fn holders(&self, w: &World) -> usize {
        (0..NODES).filter(|n| self.silent(*n, &w.nodes[*n]).is_some_and(|end| w.now < end)).count()
    }

    /// Advances the time to the next deadline.
    fn next(&self, w: &mut World) {
        let mut next = u64::MAX;
        for n in 0..NODES {
            let node = &w.nodes[n];
            if let Some(vip) = &node.vip {
                next = next.min(if node.frozen {
                    self.silent(n, node).unwrap()
                } else {
                    self.real(n, vip.until)
                });
            }
            if let Some(holds) = node.holds.as_ref() {
                let promised =
                    holds.promised_until(self.local(n, w.now), IP).map(|end| self.real(n, end));
                next = next.min(promised.filter(|end| *end > w.now).unwrap_or(u64::MAX));
                if !node.frozen {
                    next = next.min(self.real(n, node.wake));
                }
            }
        }
        let end = (self.from + self.window) * MS;
        w.now = (if w.now < end { next.min(end) } else { next }).max(w.now + 1);
        for n in 0..NODES {
            if w.nodes[n].frozen {
                if self.silent(n, &w.nodes[n]).is_some_and(|end| w.now >= end) {
                    // removed by the kernel; the keeper reports it once it continues
                    w.nodes[n].ended = w.nodes[n].vip.take().unwrap().id;
                    let (hold, run) = (w.nodes[n].ended, w.nodes[n].run);
                    w.nodes[n]
                        .inbox
                        .push_back(InFlight { to: n, what: MessageContent::Removed(hold, run) });
                }
                continue;
            }
            if w.nodes[n].vip.as_ref().is_some_and(|vip| self.local(n, w.now) >= vip.until) {
                let mut node = w.nodes[n].clone();
                self.removed(n, &mut node, &mut w.flight, w.cut);
                w.nodes[n] = node;
            }
            if self.local(n, w.now) >= w.nodes[n].wake {
                self.turn(w, n);
            }
        }
    }

    fn first(&self) -> World {
        let node = Node {
            holds: None,
            run: 0,
            memory: (!self.cold).then(SavedPromises::default),
            vip: None,
            ended: HoldId::default(),
            frozen: false,
            inbox: VecDeque::new(),
            wake: Instant::default(),
        };
        let to = Assignment {
            id: EntryId { term: 1, leader: name(0), index: 1 },
            to: name(0),
            run: 1001,
        };
        let mut w = World {
            now: 0,
            left: self.faults,
            nodes: vec![node; NODES],
            flight: VecDeque::new(),
            late: Vec::new(),
            cut: 0,
            log: vec![to],
            knows: [1; NODES],
            none: 0,
        };
        (0..NODES).for_each(|n| self.start(&mut w, n));
        w
    }

    /// Continues as long as only one thing can happen.
    fn settle(&self, w: &mut World) {
        loop {
            let end = (self.from + self.window) * MS;
            if self.may(w) || self.holders(w) > 1 {
                return;
            }
            if let Some(flight) = w.flight.pop_front() {
                self.deliver(w, flight);
            } else if w.now < end
                && w.late.is_empty()
                && w.cut == 0
                && w.knows == [w.log.len(); NODES]
                && (0..NODES).all(|n| {
                    !w.nodes[n].frozen && (w.nodes[n].holds.is_some() || self.stays_dead(n))
                })
            {
                self.next(w);
            } else {
                return;
            }
        }
    }

    fn stays_dead(&self, n: usize) -> bool {
        self.witness && n == 0
    }

    fn may(&self, w: &World) -> bool {
        // Without faults, every pair of heartbeats is the same, so it is enough to begin the first
        // fault within one pair.
        let window = if w.left == self.faults && !self.cold {
            (self.heartbeat * 2 + 5).min(self.window)
        } else {
            self.window
        };
        w.left > 0 && w.now >= self.from * MS && w.now < (self.from + window) * MS
    }

    /// Returns all possible next states, and what led to each.
    fn follow(&self, w: &World, out: &mut Vec<(String, World)>) {
        let go = |what: String, change: &dyn Fn(&mut World)| {
            let mut new = w.clone();
            change(&mut new);
            (what, new)
        };
        let may = self.may(w);
        if let Some(flight) = w.flight.front() {
            let own = matches!(flight.what, MessageContent::Removed(..));
            let kind = match &flight.what {
                MessageContent::Message(from, _, m) => {
                    format!("{}→{} {}", name(*from), name(flight.to), word(m))
                }
                other => format!("{} {other:?}", name(flight.to)),
            };
            out.push(go(String::new(), &|w| {
                let flight = w.flight.pop_front().unwrap();
                self.deliver(w, flight);
            }));
            if may {
                if !own {
                    out.push(go(format!("lost {kind}"), &|w| {
                        w.left -= 1;
                        w.flight.pop_front();
                    }));
                    out.push(go(format!("twice {kind}"), &|w| {
                        w.left -= 1;
                        let flight = w.flight.pop_front().unwrap();
                        w.late.push(flight.clone());
                        self.deliver(w, flight);
                    }));
                }
                out.push(go(format!("late {kind}"), &|w| {
                    w.left -= 1;
                    let flight = w.flight.pop_front().unwrap();
                    w.late.push(flight);
                }));
            }
            return;
        }
        let healed = w.now >= (self.from + self.window) * MS;
        // After the window, everything that is down, cut or delayed returns immediately.
        if healed
            && (!w.late.is_empty()
                || w.cut != 0
                || (0..NODES).any(|n| {
                    w.nodes[n].frozen || w.nodes[n].holds.is_none() && !self.stays_dead(n)
                })
                || w.knows != [w.log.len(); NODES])
        {
            out.push(go("all heals".into(), &|w| {
                w.cut = 0;
                for n in 0..NODES {
                    if w.nodes[n].frozen {
                        self.thaw(w, n);
                    }
                    if w.nodes[n].holds.is_none() && !self.stays_dead(n) {
                        self.start(w, n);
                    }
                    self.learn(w, n, w.log.len());
                    self.turn(w, n);
                }
                w.flight.extend(std::mem::take(&mut w.late));
                w.none = w.now;
            }));
            return;
        }
        out.push(go(String::new(), &|w| self.next(w)));
        for i in 0..w.late.len() {
            if !w.nodes[w.late[i].to].frozen {
                out.push(go(format!("{} arrives", show(&w.late[i])), &|w| {
                    let flight = w.late.remove(i);
                    self.deliver(w, flight);
                }));
            }
        }
        for n in 0..NODES {
            if w.nodes[n].frozen {
                out.push(go(format!("{} thaws", name(n)), &|w| {
                    self.thaw(w, n);
                }));
            } else if w.nodes[n].holds.is_none() && !self.stays_dead(n) {
                out.push(go(format!("{} starts", name(n)), &|w| self.start(w, n)));
            }
            if w.knows[n] < w.log.len() && !w.nodes[n].frozen {
                out.push(go(format!("{} learns", name(n)), &|w| {
                    self.learn(w, n, w.log.len());
                    self.turn(w, n);
                }));
            }
        }
        if w.cut != 0 {
            out.push(go("joined again".into(), &|w| w.cut = 0));
        }
        if !may {
            return;
        }
        for n in (0..NODES).filter(|n| w.nodes[*n].holds.is_some() && !w.nodes[*n].frozen) {
            out.push(go(format!("{} is killed", name(n)), &|w| {
                w.left -= 1;
                let mut node = w.nodes[n].clone();
                node.holds = None;
                self.removed(n, &mut node, &mut w.flight, w.cut);
                w.nodes[n] = node;
            }));
            out.push(go(format!("{} loses power", name(n)), &|w| {
                w.left -= 1;
                let node = &mut w.nodes[n];
                (node.holds, node.vip, node.memory) = (None, None, None);
                node.inbox.clear();
                w.late.retain(|flight| {
                    flight.to != n || !matches!(flight.what, MessageContent::Removed(..))
                });
            }));
            out.push(go(format!("{} freezes", name(n)), &|w| {
                w.left -= 1;
                w.nodes[n].frozen = true;
            }));
            for (how, bits) in [("is cut off", 3), ("is deaf", 1), ("is mute", 2)] {
                if w.cut == 0 {
                    out.push(go(format!("{} {how}", name(n)), &|w| {
                        w.left -= 1;
                        for m in (0..NODES).filter(|m| *m != n) {
                            if bits & 1 > 0 {
                                w.cut |= 1 << (m * NODES + n);
                            }
                            if bits & 2 > 0 {
                                w.cut |= 1 << (n * NODES + m);
                            }
                        }
                    }));
                }
            }
            if w.log.len() < 3 && (self.witness || w.log.last().unwrap().to != name(n)) {
                for all in [true, false] {
                    out.push(go(
                        format!(
                            "moves to {}{}",
                            name(n),
                            if all { "" } else { ", which alone knows" }
                        ),
                        &|w| {
                            w.left -= 1;
                            let id =
                                EntryId { term: 1, leader: name(0), index: w.log.len() as u64 + 1 };
                            let run = (n as u64 + 1) * 1000 + w.nodes[n].run;
                            w.log.push(Assignment { id, to: name(n), run });
                            let len = w.log.len();
                            for m in (0..NODES).filter(|m| all || *m == n) {
                                if !w.nodes[m].frozen {
                                    self.learn(w, m, len);
                                    self.turn(w, m);
                                }
                            }
                        },
                    ));
                }
            }
        }
    }
}

fn word(m: &HoldMessage) -> &'static str {
    match m {
        HoldMessage::Heartbeats(_) => "beat",
        HoldMessage::Acks(_) => "ack",
        HoldMessage::ReleaseProofs(_) => "proof",
        HoldMessage::KeepAlive => "here",
        HoldMessage::QuietQuestion(_) => "question",
        HoldMessage::QuietReply(_) => "answer",
        HoldMessage::Unknown => "unknown",
    }
}
fn show(f: &InFlight) -> String {
    match &f.what {
        MessageContent::Message(from, _, m) => {
            format!("late {}→{} {}", name(*from), name(f.to), word(m))
        }
        MessageContent::Removed(..) => format!("{} 'gone'", name(f.to)),
        MessageContent::Notice(_) => format!("{} notice", name(f.to)),
    }
}

struct Hash(u64);
impl Write for Hash {
    fn write_str(&mut self, s: &str) -> std::fmt::Result {
        for chunk in s.as_bytes().chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.0 =
                (self.0.rotate_left(5) ^ u64::from_le_bytes(word) ^ (chunk.len() as u64) << 56)
                    .wrapping_mul(0x9e37_79b9_7f4a_7c15);
            self.0 ^= self.0 >> 29;
        }
        Ok(())
    }
}

struct Path(Option<Rc<Path>>, String, u64);

/// Limits of a search.
#[derive(Clone, Copy)]
struct Limits {
    seconds: u64,
    /// Without faults, an address must get a holder within this many ms.
    outage: u64,
    /// Number of random paths to follow, instead of exploring every state.
    walks: u64,
    seed: u64,
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.is_empty() {
        return usual();
    }
    let arg = |key: &str, or: u64| {
        args.iter().find_map(|a| a.strip_prefix(key)?.strip_prefix('=')?.parse().ok()).unwrap_or(or)
    };
    faults::inject_fault(match arg("broken", 0) {
        1 => Some(HoldFault::PromiseToAnyone),
        2 => Some(HoldFault::CountFromReply),
        3 => Some(HoldFault::NoQuietStart),
        4 => Some(HoldFault::OneQuietRound),
        5 => Some(HoldFault::UnprovenRelease),
        6 => Some(HoldFault::OutdatedRank),
        _ => None,
    });
    let plan = Plan {
        rates: [[100, 100, 100], [90, 110, 110], [110, 90, 110], [110, 90, 90]]
            [arg("clocks", 0) as usize % 4],
        faults: arg("faults", 2) as u8,
        heartbeat: arg("heartbeat", 120),
        from: arg("from", 200),
        window: arg("window", 350),
        cold: arg("cold", 0) == 1,
        fenced: arg("fenced", 1) == 1,
        lingers: arg("lingers", 40),
        witness: arg("witness", 0) == 1,
    };
    let limits = Limits {
        seconds: arg("seconds", 60),
        outage: arg("bound", 2500),
        walks: arg("walks", 0),
        seed: arg("seed", 1),
    };
    ExitCode::from(u8::from(!holds_in(&plan, limits)))
}

/// Explores every state with two faults. Then follows random paths in which only one candidate and
/// a witness are left. Those must fail if a survivor keeps asking with an old assignment.
fn usual() -> ExitCode {
    let two = Plan {
        rates: [100; NODES],
        faults: 2,
        heartbeat: 120,
        from: 200,
        window: 350,
        cold: false,
        fenced: true,
        lingers: 40,
        witness: false,
    };
    let last = Plan { faults: 6, window: 500, witness: true, ..two };
    let limits = Limits { seconds: 60, outage: 2500, walks: 0, seed: 1 };
    let walks = Limits { seconds: 15, outage: 6000, walks: u64::MAX, ..limits };
    let sound = holds_in(&two, limits) && holds_in(&last, walks);
    println!("\nWith a broken rule, which must be found:");
    faults::inject_fault(Some(HoldFault::OutdatedRank));
    let found = !holds_in(&last, Limits { seconds: 60, ..walks });
    ExitCode::from(u8::from(!sound || !found))
}

/// Returns false as soon as a state has two holders, or none for too long.
fn holds_in(plan: &Plan, limits: Limits) -> bool {
    let began = std::time::Instant::now();
    let mut seen: HashSet<u64> = HashSet::new();
    let mut stack = vec![(plan.first(), Rc::new(Path(None, String::new(), 0)))];
    let (mut longest, mut ends, mut next) = (0, 0u64, Vec::new());
    let (mut wrong, mut complete) = (false, true);
    let Limits { walks, .. } = limits;
    let (mut dice, mut walked) = (limits.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1, 0);
    let mut roll = |below: usize| {
        dice ^= dice << 13;
        dice ^= dice >> 7;
        dice ^= dice << 17;
        (dice >> 11) as usize % below
    };
    loop {
        let Some((mut w, path)) = stack.pop() else {
            walked += 1;
            if walked >= walks {
                break;
            }
            stack.push((plan.first(), Rc::new(Path(None, String::new(), 0))));
            continue;
        };
        plan.settle(&mut w);
        if began.elapsed().as_secs() >= limits.seconds {
            complete = false;
            break;
        }
        let mut hash = Hash(1);
        write!(hash, "{w:?}").unwrap();
        if !seen.insert(hash.0) && walks == 0 {
            continue;
        }
        let tell = |what: &str| {
            println!("{what} at {:.3} ms", w.now as f64 / MS as f64);
            let (mut lines, mut at) = (Vec::new(), Some(&path));
            while let Some(p) = at {
                if !p.1.is_empty() {
                    lines.push(format!("  {:>9.3} {}", p.2 as f64 / MS as f64, p.1));
                }
                at = p.0.as_ref();
            }
            lines.iter().rev().for_each(|l| println!("{l}"));
            for n in 0..NODES {
                println!(
                    "  {}: {:?} frozen {} runs {}",
                    name(n),
                    w.nodes[n].vip,
                    w.nodes[n].frozen,
                    w.nodes[n].holds.is_some()
                );
            }
        };
        let holders = plan.holders(&w);
        if holders > 1 {
            tell("two holders");
            wrong = true;
            break;
        }
        let healed =
            w.flight.is_empty() && w.late.is_empty() && w.now > (plan.from + plan.window) * MS;
        if healed && holders == 1 {
            longest = longest.max(w.now.saturating_sub(w.none.max((plan.from + plan.window) * MS)));
            ends += 1;
            continue;
        }
        if healed && w.now > (plan.from + plan.window + limits.outage) * MS {
            tell("still no holder");
            wrong = true;
            break;
        }
        next.clear();
        plan.follow(&w, &mut next);
        if walks > 0 {
            // Mostly the normal next state, otherwise any.
            let pick = if next.len() == 1 || roll(100) < 85 { 0 } else { roll(next.len()) };
            let one = next.swap_remove(pick);
            next.clear();
            next.push(one);
        }
        for (what, new) in next.drain(..) {
            let path = if what.is_empty() {
                path.clone()
            } else {
                Rc::new(Path(Some(path.clone()), what, w.now))
            };
            stack.push((new, path));
        }
    }
    println!(
        "{}: {plan:?}: {} states, {ends} ends, longest outage after the last fault {} ms, {} s{}",
        if wrong { "BAD" } else { "ok" },
        seen.len(),
        longest / MS,
        began.elapsed().as_secs(),
        if complete { "" } else { ", not all states" }
    );
    !wrong
}
