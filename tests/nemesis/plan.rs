//! What happens in a run: a cluster, and rounds of faults. A plan is made from a seed, or read from
//! text like this:
//!
//! ```text
//! nodes 3                             the router only votes for two
//! witness n3
//! addresses wifi                      the node addresses; the best route is still the cable
//! spread no                           `spread` needs root
//! lease 3000                          milliseconds
//! patience 90                         seconds that may pass before all is well
//!
//! round
//! 0.50 3.20 n1 freeze keeper          when, for how many seconds, where, what
//! 0.70 0.00 leader reload lease
//! 2.00 failover 10.99.0.100 power     at that VIP's holder, until the others serve
//! 3.00 lasting n2 service off         until the other faults of the round have ended
//! 9.00 hiccup n3 silent               for 40 % of the lease. A round of these must move nothing
//! ```

use crate::nemesis::bounds::{BACKEND_BOUND, USUAL_BOUND};
use crate::nemesis::rng::Rng;
use crate::nemesis::setup::{EXTRA, VIPS};
use lab::{ms, patient, secs};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// The faults of a round begin within so many hundredths of a second.
const STORM: u64 = 800;

#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    pub nodes: usize,
    pub witness: Option<String>,
    /// The interface that has the node addresses of the first machines.
    pub addresses: Interface,
    pub has_spread: bool,
    pub lease: Duration,
    /// How long to wait for something that must happen.
    pub patience: Duration,
    /// After each round all faults have ended, and the cluster must become well by itself.
    pub rounds: Vec<Vec<Step>>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// Time since the start of the round.
    pub at: Duration,
    pub length: Length,
    /// The name of a node, `leader`, or a VIP for its holder. For `sh` also `server`.
    pub target: String,
    pub fault: Fault,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Length {
    For(Duration),
    /// Until all other faults have ended, and the other machines serve all VIPs.
    UntilFailover,
    /// Until the steps with a time have ended.
    Lasting,
    /// So short that no VIP may move.
    Hiccup,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    Kill(Whom),
    Freeze(Whom),
    /// The processes get a few milliseconds now and then, as on a machine that is far too busy.
    Starve(Whom),
    Restart,
    Power(Disk),
    /// A power cut, after which the cable gets its addresses some seconds later than the Wi-Fi.
    LateDhcp,
    Cable,
    /// The link of the cable goes down and up again and again.
    Flaps,
    /// The switch drops all frames from and to the machine, whose link stays up.
    Silent,
    /// One interface passes no frames, but its link stays up.
    Hangs(Interface),
    /// The machine and the clients in its room are cut off from all others.
    Partition,
    /// The fault comes every few seconds, each time too briefly for a failover.
    Repeats(&'static Fault),
    /// Cut off from the other nodes, but not from the clients.
    Isolate(Way),
    /// Cut off from the next node.
    Cut(Way),
    /// So many percent of the frames between this node and the others are lost.
    Loss(u8),
    /// The service that VIPs follow or spread is off.
    Service,
    /// The clients of a VIP get no answer on this node, so it must move.
    FailsHere(Dependency),
    /// Clients get no answer on all nodes, one after another, so it must stay.
    FailsEverywhere(Dependency),
    /// When only lasting faults are left: as soon as `status` says that the cluster survives the loss
    /// of any machine, this one loses power, and all clients must get an answer.
    TrustStatus,
    FlushFirewall,
    FlushAddresses,
    InterfaceDown,
    Card(CardFault),
    /// The state directory is deleted while the node runs.
    DeleteState,
    Reload(Edit),
    /// Hands over the VIP with this index in [`VIPS`].
    Handover(usize),
    Cordon,
    /// A further node joins, and is removed again.
    Grow,
    /// The machine dies for good, and a new one gets its name.
    Replace,
    /// The router of a pair, whichever node is named.
    Router(RouterFault),
    /// Any command, of which the judge knows nothing. It shows that the checks can fail.
    Shell(String),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Interface {
    Cable,
    Wifi,
}

/// What clients need besides a holder.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Dependency {
    Service,
    /// The way to the load balancer's backend.
    Backend,
}

impl Dependency {
    pub fn vip(self) -> std::net::IpAddr {
        VIPS[if self == Self::Service { 0 } else { VIPS.len() - 1 }].ip
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum RouterFault {
    Down,
    /// It loses its neighbour entries again and again.
    Forgets,
    LimitsPings,
    /// Another router gets its IP addresses.
    Replaced,
}

/// Why a machine's disk can't be written.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CardFault {
    Full,
    ReadOnly,
    Stalled,
}

/// The keeper is the process that was started. The daemon is its child.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Whom {
    Daemon,
    Keeper,
    Both,
}

/// What a power cut does to the state directory.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Disk {
    Kept,
    Wiped,
    Damaged,
}

/// The frames that are lost: those to the machine, those from it, or both.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Way {
    In,
    Out,
    Both,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Edit {
    /// Adds or removes the VIP with this index in [`EXTRA`].
    Vip(usize),
    Lease,
}

/// Each fault with its words in a plan, and its weight in random plans.
const FAULTS: &[(&str, u64, Fault)] = &[
    ("kill daemon", 4, Fault::Kill(Whom::Daemon)),
    ("kill keeper", 4, Fault::Kill(Whom::Keeper)),
    ("kill both", 4, Fault::Kill(Whom::Both)),
    ("freeze daemon", 4, Fault::Freeze(Whom::Daemon)),
    ("freeze keeper", 4, Fault::Freeze(Whom::Keeper)),
    ("freeze both", 4, Fault::Freeze(Whom::Both)),
    ("starve daemon", 3, Fault::Starve(Whom::Daemon)),
    ("starve keeper", 3, Fault::Starve(Whom::Keeper)),
    ("starve both", 3, Fault::Starve(Whom::Both)),
    ("restart", 6, Fault::Restart),
    ("power", 9, Fault::Power(Disk::Kept)),
    ("power and wipe", 3, Fault::Power(Disk::Wiped)),
    ("power and damage", 3, Fault::Power(Disk::Damaged)),
    ("power and late dhcp", 6, Fault::LateDhcp),
    ("cable", 8, Fault::Cable),
    ("link flaps", 6, Fault::Flaps),
    ("silent", 6, Fault::Silent),
    ("cable hangs", 3, Fault::Hangs(Interface::Cable)),
    ("wifi hangs", 3, Fault::Hangs(Interface::Wifi)),
    // Never among other faults: if the node in the room is off, nobody can see the partition heal.
    ("partition", 0, Fault::Partition),
    ("cable repeatedly", 0, Fault::Repeats(&Fault::Cable)),
    ("silent repeatedly", 0, Fault::Repeats(&Fault::Silent)),
    ("freeze repeatedly", 0, Fault::Repeats(&Fault::Freeze(Whom::Both))),
    ("isolate in", 4, Fault::Isolate(Way::In)),
    ("isolate out", 4, Fault::Isolate(Way::Out)),
    ("isolate both", 4, Fault::Isolate(Way::Both)),
    ("cut in", 3, Fault::Cut(Way::In)),
    ("cut out", 3, Fault::Cut(Way::Out)),
    ("cut both", 6, Fault::Cut(Way::Both)),
    ("lose 5%", 3, Fault::Loss(5)),
    ("lose 20%", 3, Fault::Loss(20)),
    ("lose 50%", 3, Fault::Loss(50)),
    ("service off", 6, Fault::Service),
    ("service fails here", 0, Fault::FailsHere(Dependency::Service)),
    ("backend fails here", 0, Fault::FailsHere(Dependency::Backend)),
    ("service fails everywhere", 0, Fault::FailsEverywhere(Dependency::Service)),
    ("backend fails everywhere", 0, Fault::FailsEverywhere(Dependency::Backend)),
    ("trust status", 0, Fault::TrustStatus),
    ("flush firewall", 6, Fault::FlushFirewall),
    ("flush addresses", 6, Fault::FlushAddresses),
    ("interface down", 6, Fault::InterfaceDown),
    ("full disk", 4, Fault::Card(CardFault::Full)),
    ("read-only disk", 3, Fault::Card(CardFault::ReadOnly)),
    ("stalled disk", 3, Fault::Card(CardFault::Stalled)),
    ("delete state", 3, Fault::DeleteState),
    ("reload ipv4", 5, Fault::Reload(Edit::Vip(0))),
    ("reload ipv6", 5, Fault::Reload(Edit::Vip(EXTRA.len() - 1))),
    ("reload lease", 3, Fault::Reload(Edit::Lease)),
    ("handover followed", 3, Fault::Handover(0)),
    ("handover group", 3, Fault::Handover(1)),
    ("handover spread", 3, Fault::Handover(3)),
    ("handover balanced", 2, Fault::Handover(VIPS.len() - 1)),
    ("cordon", 6, Fault::Cordon),
    ("grow", 3, Fault::Grow),
    ("replace", 3, Fault::Replace),
    ("router down", 9, Fault::Router(RouterFault::Down)),
    ("router forgets", 9, Fault::Router(RouterFault::Forgets)),
    ("router limits pings", 9, Fault::Router(RouterFault::LimitsPings)),
    ("router replaced", 3, Fault::Router(RouterFault::Replaced)),
];

impl Fault {
    /// Returns true if it loses a disk or changes the members. The cluster only has to survive one
    /// of these at a time, and not together with a machine that stays away.
    pub fn is_grave(&self) -> bool {
        self.loses_disk() || *self == Fault::Grow
    }

    pub fn loses_disk(&self) -> bool {
        use Fault::*;
        matches!(self, Power(Disk::Wiped | Disk::Damaged) | DeleteState | Replace)
    }

    /// Returns true if the machine can't hold a VIP while this lasts.
    fn disables(&self) -> bool {
        use Fault::*;
        matches!(self, Kill(_) | Freeze(_) | Restart | Power(Disk::Kept))
            || matches!(self, Cable | Silent | Isolate(_))
    }

    /// Returns how long a client may wait if this is the only fault. `None` if no time is promised.
    pub fn bound(&self) -> Option<Duration> {
        use Fault::*;
        match self {
            FailsHere(Dependency::Backend) => Some(BACKEND_BOUND),
            FailsHere(_) | Hangs(_) | Partition | Repeats(_) | Shell(_) => Some(USUAL_BOUND),
            _ if self.disables() => Some(USUAL_BOUND),
            _ => None,
        }
    }

    /// Returns true if a pair may be without its router's vote for a while afterwards.
    pub fn suspends_router(&self) -> bool {
        matches!(self, Fault::Router(_) | Fault::Reload(Edit::Lease))
    }

    fn is_instant(&self) -> bool {
        use Fault::*;
        matches!(self, FlushFirewall | DeleteState | Reload(_) | Handover(_) | Replace)
    }

    fn random(rng: &mut Rng, is_allowed: impl Fn(&Fault) -> bool) -> Fault {
        let allowed = FAULTS.iter().filter(|(.., fault)| is_allowed(fault));
        let lots: Vec<&Fault> = allowed
            .flat_map(|(_, weight, fault)| std::iter::repeat_n(fault, *weight as usize))
            .collect();
        (*rng.pick(&lots)).clone()
    }
}

impl Default for Plan {
    /// Three nodes and no faults, with times that suit a busy machine.
    fn default() -> Plan {
        Plan {
            nodes: 3,
            witness: None,
            addresses: Interface::Cable,
            has_spread: true,
            lease: ms(3000),
            patience: secs(90),
            rounds: Vec::new(),
        }
    }
}

impl Plan {
    /// Returns the plan of this seed. More rounds of overlapping faults leave the earlier ones as they are.
    pub fn from_seed(seed: u64, rounds: usize) -> Plan {
        let mut rng = Rng::new(seed);
        let (nodes, witness) = *rng.pick(&[(3, None), (3, None), (3, Some("n3")), (5, None)]);
        let plan = Plan { nodes, witness: witness.map(str::to_owned), ..Plan::default() };
        plan.with_rounds(rng, seed, rounds)
    }

    /// Returns the plan of this seed for so many nodes.
    pub fn for_nodes(nodes: usize, seed: u64, rounds: usize) -> Plan {
        Plan { nodes, ..Plan::default() }.with_rounds(Rng::new(seed), seed, rounds)
    }

    fn with_rounds(mut self, mut rng: Rng, seed: u64, random_rounds: usize) -> Plan {
        let names = self.names();
        // The number of random rounds must not change the rest of the plan.
        let mut rest = Rng::new(!seed);
        self.addresses = *rest.pick(&[Interface::Cable, Interface::Wifi]);

        // Nodes remember their faults for a minute. So the two rounds come first that need steady
        // nodes. Only some plans have repeats, because their healing takes that minute.
        if rest.chance(0.4) {
            self.rounds.push(round_of_repeats(&mut rest));
        }
        self.rounds.push(round_of_hiccups(&mut rest, &names));
        self.rounds.push(round_of_health(&mut rest));
        for _ in 0..random_rounds {
            self.rounds.push(random_round(&mut rng, &names));
        }

        self.rounds.push(round_of_trust(&mut rest, &names));
        self.rounds.push(round_of_partition(&mut rest));
        self.rounds.push(round_of_one_fault(&mut rest, self.addresses));
        self
    }

    pub fn is_pair(&self) -> bool {
        self.nodes == 2
    }

    /// Extends a bound for the default lease to a longer lease, and to an emulator.
    pub fn scale(&self, bound: Duration) -> Duration {
        let factor = self.lease.div_duration_f64(Plan::default().lease);
        patient(bound.mul_f64(factor.max(1.0)))
    }

    pub fn names(&self) -> Vec<String> {
        (1..=self.nodes).map(|n| format!("n{n}")).collect()
    }

    /// Drops steps, first many and then single ones, as long as the rest `still_fails`.
    pub fn shrink(mut self, mut still_fails: impl FnMut(&Plan) -> bool) -> Plan {
        let mut size = self.count_steps().div_ceil(2);
        while size > 0 {
            let mut first = 0;
            while first < self.count_steps() {
                let smaller = self.without(first..first + size);
                if still_fails(&smaller) {
                    self = smaller;
                } else {
                    first += size;
                }
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
        self
    }

    pub fn count_steps(&self) -> usize {
        self.rounds.iter().map(Vec::len).sum()
    }

    fn without(&self, dropped: std::ops::Range<usize>) -> Plan {
        let mut plan = self.clone();
        let mut numbers = 0..;
        for round in &mut plan.rounds {
            round.retain(|_| numbers.next().is_some_and(|n| !dropped.contains(&n)));
        }
        plan.rounds.retain(|round| !round.is_empty());
        plan
    }

    fn read_line(&mut self, line: &str) -> Result<(), String> {
        let number = |text: &str, low: u64, high: u64| {
            let value = text.parse().ok().filter(|n| (low..=high).contains(n));
            value.ok_or(format!("expected a number from {low} to {high}"))
        };
        match line.split_once(' ').unwrap_or((line, "")) {
            ("nodes", count) => self.nodes = number(count, 2, 9)? as usize,
            ("witness", name) if self.names()[2..].contains(&name.to_owned()) => {
                self.witness = Some(name.to_owned());
            }
            ("witness", _) => return Err("expected a node other than n1 and n2".into()),
            ("addresses", "wifi") => self.addresses = Interface::Wifi,
            ("spread", "no") => self.has_spread = false,
            ("lease", length) => self.lease = ms(number(length, 100, 10_000)?),
            ("patience", length) => self.patience = secs(number(length, 1, 3600)?),
            ("round", "") => self.rounds.push(Vec::new()),
            _ => {
                let step: Step = line.parse()?;
                let is_known = targets(&self.names()).contains(&step.target)
                    || step.target == "server" && matches!(step.fault, Fault::Shell(_));
                if !is_known {
                    return Err(format!("expected one of {}", targets(&self.names()).join(", ")));
                }
                self.rounds.last_mut().ok_or("write `round` before the first step")?.push(step);
            }
        }
        Ok(())
    }
}

fn targets(names: &[String]) -> Vec<String> {
    let holders = VIPS.iter().map(|vip| vip.ip.to_string());
    names.iter().cloned().chain(holders).chain(["leader".to_owned()]).collect()
}

/// Returns a round with one short disturbance after the other.
fn round_of_hiccups(rng: &mut Rng, names: &[String]) -> Vec<Step> {
    use Fault::*;
    let faults = [
        Freeze(Whom::Both),
        Freeze(Whom::Daemon),
        Freeze(Whom::Keeper),
        Silent,
        Cable,
        Isolate(Way::In),
        Isolate(Way::Out),
    ];

    // No node gets more than two, because a holder that keeps failing gives way.
    let targets = names.iter().take(3).chain(&names[..2]);
    let step = |(target, number): (&String, u64)| Step {
        at: ms(3000 * number + 10 * rng.below(100)),
        length: Length::Hiccup,
        target: target.clone(),
        fault: rng.pick(&faults).clone(),
    };
    targets.zip(0..).map(step).collect()
}

/// Returns a round in which a holder is cut off until its successor has finished announcing.
fn round_of_partition(rng: &mut Rng) -> Vec<Step> {
    let length = secs(rng.within(9, 13));
    round_at_holder(rng, length, Fault::Partition)
}

/// Returns a round with one fault, which lasts for longer than clients may wait.
fn round_of_one_fault(rng: &mut Rng, addresses: Interface) -> Vec<Step> {
    let other = Fault::random(rng, |fault| fault.disables() || matches!(fault, Fault::Hangs(_)));
    let fault = if rng.chance(0.5) { Fault::Hangs(addresses) } else { other };
    round_at_holder(rng, secs(14), fault)
}

/// Returns a round in which a holder's hiccups add up to more than clients may wait.
fn round_of_repeats(rng: &mut Rng) -> Vec<Step> {
    use Fault::*;
    static HICCUPS: [Fault; 4] = [Cable, Cable, Silent, Freeze(Whom::Both)];

    let fault = Repeats(rng.pick(&HICCUPS));
    round_at_holder(rng, secs(32), fault)
}

fn round_at_holder(rng: &mut Rng, length: Duration, fault: Fault) -> Vec<Step> {
    let at = ms(10 * rng.below(200));
    let target = rng.pick(&VIPS).ip.to_string();
    vec![Step { at, length: Length::For(length), target, fault }]
}

/// Returns a round in which a service or a backend fails, and nothing else.
fn round_of_health(rng: &mut Rng) -> Vec<Step> {
    let dependency = *rng.pick(&[Dependency::Service, Dependency::Backend]);
    let fault =
        rng.pick(&[Fault::FailsHere(dependency), Fault::FailsEverywhere(dependency)]).clone();
    let at = ms(10 * rng.below(200));
    let target = dependency.vip().to_string();
    vec![Step { at, length: Length::For(secs(20)), target, fault }]
}

/// Returns a round with weaknesses that clients don't notice yet, in which `status` is taken at its
/// word.
fn round_of_trust(rng: &mut Rng, names: &[String]) -> Vec<Step> {
    use Fault::*;
    let step = |at, length, target: &String, fault| Step {
        at: secs(at),
        length,
        target: target.clone(),
        fault,
    };
    let weaknesses = [
        Service,
        Service,
        Cut(Way::Both),
        Cordon,
        Card(CardFault::Full),
        Card(CardFault::ReadOnly),
        Cable,
    ];
    let mut steps: Vec<Step> = (0..rng.within(0, 2))
        .map(|_| step(0, Length::Lasting, rng.pick(names), rng.pick(&weaknesses).clone()))
        .collect();
    // The nodes need some seconds to notice a weakness.
    steps.push(step(10, Length::For(ms(500)), rng.pick(names), Restart));
    steps.push(step(11, Length::For(secs(15)), rng.pick(&targets(names)), TrustStatus));
    steps
}

fn random_round(rng: &mut Rng, names: &[String]) -> Vec<Step> {
    let hundredths = |n: u64| ms(10 * n);
    let is_pair = names.len() == 2;
    let mut steps = Vec::new();
    let mut at = 0;

    // A round has at most one grave fault, or else one machine that stays away until the others serve.
    let mut may_be_grave = rng.chance(0.5);
    if !may_be_grave {
        at = rng.below(STORM);
        let target = rng.pick(&targets(names)).clone();
        // One of a pair goes on with the router.
        let fault = Fault::random(rng, |fault| {
            fault.disables() && !(is_pair && matches!(fault, Fault::Isolate(_)))
        });
        steps.push(Step { at: hundredths(at), length: Length::UntilFailover, target, fault });
    }

    let awaits_failover = !may_be_grave;
    let fits = |fault: &Fault| {
        if !is_pair {
            return !matches!(fault, Fault::Router(_));
        }
        // The end of a cordon needs both machines of a pair.
        let prevents_failover = fault.suspends_router() || *fault == Fault::Cordon;
        !(awaits_failover && prevents_failover)
    };

    for _ in 0..rng.within(4, 4 * names.len() as u64) {
        // Often just while the fault before takes effect.
        at = if rng.chance(0.4) { at + rng.below(200) } else { rng.below(STORM) } % STORM;
        let (fault, targets) = if rng.chance(0.04) {
            let all = [Fault::Power(Disk::Kept), Fault::Restart, Fault::Kill(Whom::Both)];
            (rng.pick(&all).clone(), names.to_vec())
        } else {
            let fault =
                Fault::random(rng, |fault| fits(fault) && (may_be_grave || !fault.is_grave()));
            (fault, vec![rng.pick(&targets(names)).clone()])
        };
        may_be_grave &= !fault.is_grave();

        for target in targets {
            let longest = if fault.is_instant() { 0 } else { *rng.pick(&[100, 400, 1000]) };
            let length = Length::For(hundredths(rng.below(longest)));
            steps.push(Step { at: hundredths(at), length, target, fault: fault.clone() });
        }
    }

    if steps.iter().any(|step| step.fault.is_grave()) {
        // With neither its state nor its node address, a node can't know which one it is.
        steps.retain(|step| !matches!(step.fault, Fault::FlushAddresses | Fault::LateDhcp));
    }
    steps.sort_by_key(|step| step.at);
    steps
}

impl FromStr for Plan {
    type Err = String;

    fn from_str(text: &str) -> Result<Plan, String> {
        let mut plan = Plan::default();
        for (line, number) in text.lines().map(str::trim).zip(1..) {
            if !line.is_empty() && !line.starts_with('#') {
                plan.read_line(line).map_err(|why| format!("line {number}, `{line}`: {why}"))?;
            }
        }
        Ok(plan)
    }
}

impl FromStr for Step {
    type Err = String;

    fn from_str(line: &str) -> Result<Step, String> {
        let [at, length, target, words] = line.splitn(4, ' ').collect::<Vec<_>>()[..] else {
            return Err("expected WHEN SECONDS WHERE FAULT, such as `0.5 3 n1 cable`".into());
        };
        let time = |text: &str| {
            let seconds = text.parse().ok().filter(|s: &f64| (0.0..=3600.0).contains(s));
            let seconds = seconds.ok_or(format!("`{text}` is not a number of seconds"))?;
            Ok::<_, String>(ms((seconds * 1000.0).round() as u64))
        };
        let length = match length {
            "failover" => Length::UntilFailover,
            "lasting" => Length::Lasting,
            "hiccup" => Length::Hiccup,
            seconds => Length::For(time(seconds)?),
        };
        let fault = match (words.strip_prefix("sh "), FAULTS.iter().find(|row| row.0 == words)) {
            (Some(line), _) => Fault::Shell(line.to_owned()),
            (None, Some((.., fault))) => fault.clone(),
            (None, None) => {
                let known: Vec<&str> = FAULTS.iter().map(|row| row.0).collect();
                return Err(format!("the faults are: {}, sh COMMAND", known.join(", ")));
            }
        };
        Ok(Step { at: time(at)?, length, target: target.to_owned(), fault })
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "nodes {}", self.nodes)?;
        if let Some(name) = &self.witness {
            writeln!(f, "witness {name}")?;
        }
        if self.addresses == Interface::Wifi {
            writeln!(f, "addresses wifi")?;
        }
        if !self.has_spread {
            writeln!(f, "spread no")?;
        }
        writeln!(f, "lease {}\npatience {}", self.lease.as_millis(), self.patience.as_secs())?;
        for round in &self.rounds {
            writeln!(f, "\nround")?;
            for step in round {
                writeln!(f, "{step}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let length = match self.length {
            Length::For(time) => format!("{:.2}", time.as_secs_f64()),
            Length::UntilFailover => "failover".to_owned(),
            Length::Lasting => "lasting".to_owned(),
            Length::Hiccup => "hiccup".to_owned(),
        };
        write!(f, "{:.2} {length} {} {}", self.at.as_secs_f64(), self.target, self.fault)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Shell(line) => write!(f, "sh {line}"),
            _ => f.write_str(FAULTS.iter().find(|row| row.2 == *self).expect("it has a row").0),
        }
    }
}

#[test]
fn a_plan_depends_only_on_its_seed_and_survives_as_text() {
    for seed in 0..100 {
        let plan = Plan::from_seed(seed, 4);
        assert_eq!(plan.rounds[..4], Plan::from_seed(seed, 2).rounds[..4]);
        assert_ne!(plan, Plan::from_seed(seed + 1, 4));
        assert_eq!(plan.to_string().parse(), Ok(plan));
    }
}

#[test]
fn random_plans_have_every_fault_and_ask_for_nothing_impossible() {
    let plans = (1..50).flat_map(|seed| [Plan::from_seed(seed, 30), Plan::for_nodes(2, seed, 10)]);
    let rounds: Vec<_> = plans.flat_map(|plan| plan.rounds).collect();
    for (words, _, fault) in FAULTS {
        assert!(rounds.iter().flatten().any(|step| step.fault == *fault), "no {words}");
    }
    let is_hard = |step: &&Step| step.fault.is_grave() || step.length == Length::UntilFailover;
    assert!(rounds.iter().all(|round| round.iter().filter(is_hard).count() <= 1));
}

#[test]
fn shrinking_leaves_only_the_steps_that_the_failure_needs() {
    let plan = Plan::from_seed(1, 5);
    let needed = [plan.rounds[3][2].clone(), plan.rounds[5][0].clone()];
    let has = |plan: &Plan, step| plan.rounds.iter().any(|round| round.contains(step));
    let shrunk = plan.shrink(|plan| needed.iter().all(|step| has(plan, step)));
    assert_eq!(shrunk.rounds, needed.map(|step| vec![step]));
}

#[test]
fn a_mistake_in_a_plan_is_named_with_its_line() {
    let error = |text: &str| text.parse::<Plan>().expect_err("a mistake");
    assert!(error("round\n1 2 n1 melt").starts_with("line 2, `1 2 n1 melt`: the faults are: kill"));
    assert!(error("round\n1 2 n4 cable").contains("expected one of n1, n2, n3, 10.99.0.100"));
    assert!(error("round\n-1 2 n1 cable").ends_with("`-1` is not a number of seconds"));
    assert!(error("1 2 n1 cable").ends_with("write `round` before the first step"));
}
