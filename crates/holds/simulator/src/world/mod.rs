//! Machines with clocks, disks and keepers, and the network between them.
//!
//! Machines have numbers, and are named after them. The first failure stops the world.

mod keeper;
mod network;
mod router;

use crate::Random;
use keeper::Kernel;
pub use keeper::{Acquired, Released};
use kube_vip_holds::{
    Ack, Agreement, Candidate, CandidateInput, CandidateOutput, EntryId, Fitness, HoldInput,
    Instant, Members, Negotiator, NodeId, Offer, OwnVote, RouterFrame, RunId, Statement,
    Tiebreaker, Timing, Voter, VoterInput, VoterMessage, VoterOutput, time_to_outlast,
};
use network::Connection;
pub use network::{CUT, Path};
pub use router::{Cable, RouterHost};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

/// Real time in microseconds.
pub type Time = u64;
pub const MS: Time = 1000;
pub const SECOND: Time = 1000 * MS;

pub const FIRST: IpAddr = vip(0);
pub const FIT: Offer = Offer {
    fitness: Fitness::Fit,
    anchor: None,
    handover: 0,
    preference: 0,
    probation: Duration::from_secs(10),
    needs_partner: false,
};

pub const fn vip(number: u32) -> IpAddr {
    IpAddr::V4(Ipv4Addr::from_bits(0x0a00_0000 + number))
}

pub fn name(node: usize) -> NodeId {
    NodeId::from(node as u64)
}

/// The reverse of [`name`].
pub fn number(name: &NodeId) -> usize {
    name.as_str().bytes().fold(0, |number, digit| number * 10 + usize::from(digit - b'0'))
}

pub fn micros(duration: Duration) -> Time {
    duration.as_micros() as Time
}

/// Returns a timing with five heartbeats per lease. Without a fence, the lease is then extended.
pub fn timing(lease_ms: u64, is_fenced: bool) -> Timing {
    let extra_time = if is_fenced { Duration::ZERO } else { Duration::from_secs(1) };
    Timing {
        heartbeat: Duration::from_millis(lease_ms / 5),
        lease: Duration::from_millis(lease_ms) + time_to_outlast(extra_time),
        removal_time: Duration::from_millis(10) + extra_time,
        is_fenced,
    }
}

/// Returns a list of `nodes` members. Version 0 is the first one.
pub fn members(version: u64, nodes: usize, voter_sets: &[&[usize]]) -> Members {
    let has_vote = |node: &usize| voter_sets.iter().any(|set| set.contains(node));
    Members {
        version: (version > 0).then(|| EntryId { term: 1, leader: name(0), index: version }),
        voter_sets: voter_sets.iter().map(|set| set.iter().copied().map(name).collect()).collect(),
        others: (0..nodes).filter(|node| !has_vote(node)).map(name).collect(),
    }
}

pub struct World {
    pub now: Time,
    pub random: Random,
    pub machines: Vec<Machine>,
    /// By sender and receiver.
    pub paths: Vec<Vec<Path>>,
    pub router: RouterHost,
    /// Only in a pair: which node proposes which tiebreaker.
    proposal: Option<(usize, Tiebreaker)>,
    pub delay: Time,
    pub jitter: Time,
    /// Percent of datagrams that are lost.
    pub loss: u64,
    /// Percent of datagrams that are repeated much later.
    pub echoes: u64,
    /// Repeated heartbeats also go over the connection.
    pub repeats_over_streams: bool,
    /// How long a keeper needs at most to add a VIP.
    pub probe: Time,
    /// How long a keeper needs at most to remove a VIP.
    pub removal: Time,
    /// How long the hook `losing` runs at most.
    pub slow_stop: Time,
    /// Percent of VIPs that a keeper refuses to add.
    pub refusals: u64,
    /// The longest lease that any candidate could have asked for.
    pub longest_lease: Time,
    pub failure: Option<String>,
    pub tally: Tally,
    pub acquired: Vec<Acquired>,
    pub released: Vec<Released>,
    pub last_removed: Time,
    pub is_tracing: bool,
    /// When each VIP has stopped answering on each node, as far as all voters can know.
    departures: BTreeMap<(IpAddr, usize), Time>,
    names: Vec<NodeId>,
    connections: Vec<Connection>,
    /// The events with their machines, by time and then in the order of scheduling.
    queue: BTreeMap<(Time, u64), (usize, Event)>,
    sequence: u64,
}

pub struct Machine {
    /// The number in its name. For a copied machine, that is the number of the original.
    pub node: usize,
    /// Speed of the clock in thousandths.
    pub rate: u64,
    pub process: Option<Process>,
    pub frozen_until: Time,
    pub timing: Timing,
    pub offers: BTreeMap<IpAddr, Offer>,
    pub members: Members,
    /// How long after its start a process learns the members.
    pub list_delay: Time,
    pub saved_lease: Duration,
    pub saving: Option<Duration>,
    pub is_disk_full: bool,
    agreement: Option<Agreement>,
    own_vote: OwnVote,
    booted: Time,
    kernel: Kernel,
}

pub struct Process {
    pub voter: Voter,
    pub candidate: Candidate,
    /// What the voter has reported with [`VoterOutput::Holder`].
    pub holders: BTreeMap<IpAddr, NodeId>,
    last_acks: BTreeMap<NodeId, Ack>,
    negotiator: Negotiator,
    run: RunId,
    /// The current connection to each voter.
    dialed: BTreeMap<usize, usize>,
    /// The current connection from each candidate.
    accepted: BTreeMap<usize, usize>,
    timer: Time,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// Between different machines.
    pub datagrams: u64,
    pub messages: u64,
    pub welcomes: u64,
    /// Heartbeats that say that their sender couldn't acquire a VIP.
    pub not_ready: u64,
    pub acquired: u64,
    pub writes: u64,
}

enum Event {
    /// Datagrams reach whichever process runs on the machine.
    ToVoter(VoterInput),
    ToCandidate(CandidateInput),

    /// A frame that this machine has sent.
    AtRouter(IpAddr, RouterFrame),
    Offer(IpAddr),
    /// Deliver the next message of this connection to its voter.
    PumpUp(usize),
    /// Deliver the next message of this connection to its candidate.
    PumpDown(usize),
    Closed(usize),
    /// The connection, and how long it has been stalled.
    KeepAlive(usize, Time),
    Own(RunId, OwnEvent),
}

/// An event that ends with its process.
enum OwnEvent {
    Timer,
    Members,
    /// With a statement of the other node of a pair. Otherwise it is time to send one.
    Agree(Option<Box<Statement>>),
    Dial(usize),
    Write,
    /// The VIP, and the number of its acquisition.
    Added(IpAddr, u64),
    Removed(IpAddr, u64),
    Thawed,
}

impl Machine {
    fn new(node: usize, timing: Timing, members: Members) -> Self {
        Self {
            node,
            rate: 1000,
            process: None,
            frozen_until: 0,
            timing,
            offers: BTreeMap::new(),
            members,
            list_delay: 0,
            saved_lease: timing.lease,
            saving: None,
            is_disk_full: false,
            agreement: None,
            own_vote: OwnVote::Counts,
            booted: 0,
            kernel: Kernel::default(),
        }
    }

    fn clock(&self, now: Time) -> Instant {
        Instant::from_nanos((now - self.booted) * self.rate)
    }

    fn real_time(&self, at: Instant) -> Time {
        self.booted + at.as_nanos().div_ceil(self.rate)
    }
}

impl World {
    /// Returns machines that don't run yet. The first ones have a vote.
    pub fn new(seed: u64, nodes: usize, voters: usize) -> Self {
        let timing = timing(250, true);
        let members = members(0, nodes, &[&Vec::from_iter(0..voters)]);
        Self {
            now: 0,
            random: Random::new(seed),
            machines: (0..nodes).map(|node| Machine::new(node, timing, members.clone())).collect(),
            paths: vec![vec![Path::default(); nodes]; nodes],
            router: RouterHost::default(),
            proposal: None,
            delay: MS / 4,
            jitter: 0,
            loss: 0,
            echoes: 0,
            repeats_over_streams: false,
            probe: 0,
            removal: 2 * MS,
            slow_stop: 0,
            refusals: 0,
            longest_lease: micros(timing.lease),
            failure: None,
            tally: Tally::default(),
            acquired: Vec::new(),
            released: Vec::new(),
            last_removed: 0,
            is_tracing: std::env::var_os("TRACE").is_some(),
            departures: BTreeMap::new(),
            names: (0..nodes).map(name).collect(),
            connections: Vec::new(),
            queue: BTreeMap::new(),
            sequence: 0,
        }
    }

    pub fn trace(&self, text: impl FnOnce() -> String) {
        if self.is_tracing {
            println!("{:10.3} {}", self.now as f64 / 1e3, text());
        }
    }

    pub fn fail(&mut self, text: String) {
        self.failure.get_or_insert(format!("at {} ms: {text}", self.now / MS));
    }

    /// Lets time pass, unless something fails.
    pub fn advance(&mut self, duration: Time) {
        let end = self.now + duration;
        while self.failure.is_none() {
            let Some((node, event)) = self.skip_to_next_event(end) else {
                self.now = end;
                return;
            };

            let frozen_for = self.machines[node].frozen_until.saturating_sub(self.now);
            match event {
                // A frame that has left its machine travels on, even if that is frozen.
                Event::AtRouter(lock, frame) => self.arrive_at_router(node, lock, frame),
                event if frozen_for > 0 => self.schedule(frozen_for, node, event),
                event => self.dispatch(node, event),
            }
        }
    }

    /// Moves the time to the next event and returns it with its machine, unless it comes after `end`.
    fn skip_to_next_event(&mut self, end: Time) -> Option<(usize, Event)> {
        let entry = self.queue.first_entry()?;
        let (due, _) = *entry.key();
        if due > end {
            return None;
        }

        self.now = due;
        Some(entry.remove())
    }

    /// Lets time pass, and panics if something fails.
    #[track_caller]
    pub fn run_for(&mut self, duration: Time) {
        self.advance(duration);
        if let Some(failure) = &self.failure {
            panic!("{failure}");
        }
    }

    /// Starts the daemon, unless it runs. It first removes what an earlier one has left.
    pub fn start(&mut self, node: usize) {
        if self.machines[node].process.is_some() {
            return;
        }
        self.clear_kernel(node);

        let run = RunId([self.random.number(), 0]);
        let machine = &mut self.machines[node];
        machine.process = Some(Process {
            voter: Voter::new(run, machine.saved_lease, machine.clock(self.now)),
            candidate: Candidate::new(name(machine.node), run, machine.timing),
            holders: BTreeMap::new(),
            last_acks: BTreeMap::new(),
            negotiator: Negotiator::default(),
            run,
            dialed: BTreeMap::new(),
            accepted: BTreeMap::new(),
            timer: Time::MAX,
        });

        let offers = machine.offers.clone();
        let own_vote = machine.own_vote;
        let list_delay = machine.list_delay;
        self.set_own_vote(node, own_vote);
        for (vip, offer) in offers {
            self.tell_candidate(node, CandidateInput::Hold(HoldInput::Offer(vip, Some(offer))));
        }

        self.schedule_own(list_delay, node, OwnEvent::Members);
        self.agree(node, None);
        for to in 0..self.machines.len() {
            self.schedule_own(0, node, OwnEvent::Dial(to));
        }
    }

    /// Kills the daemon. Its keeper removes the VIPs, and tells the other nodes.
    pub fn kill_daemon(&mut self, node: usize) {
        let Some(run) = self.end_process(node, MS) else { return };
        self.clear_kernel(node);
        self.last_removed = self.now;
        for to in 0..self.machines.len() {
            self.send_datagram(node, to, || Event::ToVoter(VoterInput::Exited(run)));
        }
    }

    /// Kills the daemon and its keeper. The VIPs answer until the deadline.
    pub fn kill_both(&mut self, node: usize) {
        self.end_process(node, MS);
    }

    /// Switches a machine off. Nobody is told, and its clock starts again.
    pub fn cut_power(&mut self, node: usize) {
        self.end_process(node, SECOND);
        self.clear_kernel(node);
        self.machines[node].booted = self.now;
    }

    /// Cuts the power, and replaces the disk. The machine has the list of members again.
    pub fn lose_disk(&mut self, node: usize) {
        self.cut_power(node);
        self.machines[node].saved_lease = Duration::from_micros(self.longest_lease);
        self.machines[node].agreement = None;
    }

    pub fn freeze(&mut self, node: usize, duration: Time) {
        let until = &mut self.machines[node].frozen_until;
        *until = (self.now + duration).max(*until);
        self.schedule_own(0, node, OwnEvent::Thawed);
    }

    /// Runs while a virtual machine is paused. Its clock stands still.
    pub fn pause_with_clock(&mut self, node: usize, duration: Time) {
        self.freeze(node, duration);
        self.run_for(duration - 1);
        self.machines[node].booted += duration - 1;
        self.machines[node].kernel.fence += duration - 1;
    }

    pub fn set_offer(&mut self, node: usize, vip: IpAddr, offer: Option<Offer>) {
        let offers = &mut self.machines[node].offers;
        let old_offer = match offer {
            Some(offer) => offers.insert(vip, offer),
            None => offers.remove(&vip),
        };
        if offer != old_offer {
            self.schedule(0, node, Event::Offer(vip));
        }
    }

    /// Changes the fitness for the first VIP.
    pub fn set_fitness(&mut self, node: usize, fitness: Fitness) {
        let offer = self.machines[node].offers.get(&FIRST).copied().unwrap_or(FIT);
        self.set_offer(node, FIRST, Some(Offer { fitness, ..offer }));
    }

    pub fn set_timing(&mut self, node: usize, timing: Timing) {
        self.machines[node].timing = timing;
        self.longest_lease = self.longest_lease.max(micros(timing.lease));
        self.tell_candidate(node, CandidateInput::Timing(timing));
    }

    pub fn set_members(&mut self, node: usize, members: Members) {
        self.machines[node].members = members.clone();
        self.tell_voter(node, VoterInput::Members(members.clone()));
        self.tell_candidate(node, CandidateInput::Members(members));
    }

    pub fn set_own_vote(&mut self, node: usize, own_vote: OwnVote) {
        self.machines[node].own_vote = own_vote;
        self.tell_candidate(node, CandidateInput::OwnVote(own_vote));
    }

    /// Returns the newest acknowledgement that a node has got from a voter.
    pub fn last_ack(&mut self, node: usize, voter: usize) -> CandidateInput {
        let ack = self.process(node).last_acks[&name(voter)];
        CandidateInput::Ack(name(voter), ack)
    }

    /// Passes an input to a candidate, whatever the state of the network.
    pub fn deliver(&mut self, node: usize, input: CandidateInput) {
        self.schedule(0, node, Event::ToCandidate(input));
    }

    /// Tells a node that its cable was plugged in again.
    pub fn report_link(&mut self, node: usize) {
        self.deliver(node, CandidateInput::LinkUp);
    }

    /// Gives a node the lease that breaks ties, for this long on its own clock.
    pub fn give_lease(&mut self, node: usize, duration: Duration) {
        let until = self.machines[node].clock(self.now) + duration;
        self.schedule(0, node, Event::ToCandidate(CandidateInput::Lease(until)));
    }

    /// Ends the daemon. A write in progress may or may not have reached the disk.
    fn end_process(&mut self, node: usize, noticed_within: Time) -> Option<RunId> {
        let run = self.machines[node].process.take()?.run;
        self.break_connections_of(run, noticed_within);
        let machine = &mut self.machines[node];
        if let Some(lease) = machine.saving.take()
            && self.random.percent(50)
        {
            machine.saved_lease = lease;
        }
        machine.frozen_until = 0;
        Some(run)
    }

    fn schedule(&mut self, delay: Time, node: usize, event: Event) {
        self.sequence += 1;
        self.queue.insert((self.now + delay, self.sequence), (node, event));
    }

    fn schedule_own(&mut self, delay: Time, node: usize, event: OwnEvent) {
        if let Some(process) = &self.machines[node].process {
            self.schedule(delay, node, Event::Own(process.run, event));
        }
    }

    fn process(&mut self, node: usize) -> &mut Process {
        self.machines[node].process.as_mut().expect("only running machines get events")
    }

    fn dispatch(&mut self, node: usize, event: Event) {
        let Some(process) = &self.machines[node].process else { return };
        match event {
            Event::ToVoter(input) => self.tell_voter(node, input),
            Event::ToCandidate(input) => self.tell_candidate(node, input),
            Event::Offer(vip) => {
                let offer = self.machines[node].offers.get(&vip).copied();
                self.tell_candidate(node, CandidateInput::Hold(HoldInput::Offer(vip, offer)));
            }
            Event::PumpUp(connection) => self.pump_up(connection),
            Event::PumpDown(connection) => self.pump_down(connection),
            Event::Closed(connection) => self.notice_end(node, connection),
            Event::KeepAlive(connection, stalled) => self.keep_alive(connection, stalled),
            Event::Own(run, event) if run == process.run => self.dispatch_own(node, event),
            Event::Own(..) | Event::AtRouter(..) => {}
        }
    }

    fn dispatch_own(&mut self, node: usize, event: OwnEvent) {
        match event {
            OwnEvent::Timer => self.fire_timer(node),
            OwnEvent::Members => self.set_members(node, self.machines[node].members.clone()),
            OwnEvent::Agree(theirs) => self.agree(node, theirs.map(|boxed| *boxed)),
            OwnEvent::Dial(to) => self.dial(node, to),
            OwnEvent::Write => self.finish_write(node),
            OwnEvent::Added(vip, serial) => self.finish_adding(node, vip, serial),
            OwnEvent::Removed(vip, serial) => self.finish_removal(node, vip, serial),
            OwnEvent::Thawed => self.thaw(node),
        }
    }

    fn finish_write(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if machine.is_disk_full {
            return self.schedule_own(200 * MS, node, OwnEvent::Write);
        }
        machine.saved_lease = machine.saving.take().expect("one write at a time");
        self.tally.writes += 1;
        self.tell_voter(node, VoterInput::Saved);
    }

    fn tell_voter(&mut self, node: usize, input: VoterInput) {
        let now = self.machines[node].clock(self.now);
        if self.machines[node].process.is_none() {
            return;
        }
        if !matches!(input, VoterInput::Timeout | VoterInput::Heartbeat(..)) {
            self.trace(|| format!("v{node} < {input:?}"));
        }

        self.process(node).voter.handle(input, now);
        while let Some(output) = self.process(node).voter.poll_output() {
            match output {
                VoterOutput::Message(to, message) => {
                    self.tally.welcomes +=
                        u64::from(matches!(message, VoterMessage::Welcome { .. }));
                    self.send_down(node, &to, message);
                }
                VoterOutput::Ack(to, ack) => self.send_ack(node, &to, ack),
                VoterOutput::Save(lease) => {
                    self.trace(|| format!("v{node} saves {lease:?}"));
                    self.machines[node].saving = Some(lease);
                    let delay = self.random.below(40 * MS);
                    self.schedule_own(delay, node, OwnEvent::Write);
                }
                VoterOutput::Holder(vip, Some(holder)) => {
                    self.process(node).holders.insert(vip, holder);
                }
                VoterOutput::Holder(vip, None) => {
                    self.process(node).holders.remove(&vip);
                }
            }
        }
        self.set_timer(node);
    }

    fn tell_candidate(&mut self, node: usize, input: CandidateInput) {
        let now = self.machines[node].clock(self.now);
        if self.machines[node].process.is_none() {
            return;
        }
        if !matches!(input, CandidateInput::Timeout | CandidateInput::Ack(..)) {
            self.trace(|| format!("c{node} < {input:?}"));
        }
        if let CandidateInput::Ack(voter, ack) = &input {
            self.process(node).last_acks.insert(voter.clone(), *ack);
        }

        self.process(node).candidate.handle(input, now);
        while let Some(output) = self.process(node).candidate.poll_output() {
            match output {
                CandidateOutput::Message(to, message) => self.send_up(node, &to, message),
                CandidateOutput::Heartbeat { to, heartbeat, is_repeat } => {
                    self.tally.not_ready += u64::from(!heartbeat.can_acquire);
                    self.send_heartbeat(node, &to, heartbeat, is_repeat);
                }
                CandidateOutput::Hold(event) => self.order_keeper(node, event),
                CandidateOutput::ToRouter(router, frame) => {
                    self.send_to_router(node, &router, frame)
                }
            }
        }
        self.set_timer(node);
    }

    fn next_deadline(&mut self, node: usize) -> Instant {
        let Process { voter, candidate, .. } = self.process(node);
        voter.next_deadline().unwrap_or(Instant::NEVER).min(candidate.next_deadline())
    }

    fn set_timer(&mut self, node: usize) {
        let deadline = self.next_deadline(node);
        let at = self.machines[node].real_time(deadline).max(self.now + 1);
        if at < self.process(node).timer {
            self.process(node).timer = at;
            self.schedule_own(at - self.now, node, OwnEvent::Timer);
        }
    }

    /// Only a side whose deadline has come gets a `Timeout`, so a missing deadline shows.
    fn fire_timer(&mut self, node: usize) {
        if self.process(node).timer > self.now {
            return;
        }

        let now = self.machines[node].clock(self.now);
        if self.process(node).voter.next_deadline().is_some_and(|at| at <= now) {
            self.tell_voter(node, VoterInput::Timeout);
        }
        if self.process(node).candidate.next_deadline() <= now {
            self.tell_candidate(node, CandidateInput::Timeout);
        }

        self.process(node).timer = Time::MAX;
        self.set_timer(node);
    }
}
