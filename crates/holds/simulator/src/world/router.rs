//! A router with an entry for each lock, its test, and the agreement of a pair.

use super::{Event, MS, OwnEvent, Time, World, micros};
use kube_vip_holds::{
    CandidateInput, Echo, Instant, Router, RouterFrame, RouterProblem, Statement, Tiebreaker, Trial,
};
use std::collections::BTreeMap;
use std::net::IpAddr;

#[derive(Default)]
pub struct RouterHost {
    /// The machine that the entry of each lock names.
    pub entries: BTreeMap<IpAddr, usize>,
    /// By machine.
    pub cables: [Cable; 2],
    /// It answers whoever asks.
    pub is_mirror: bool,
    /// The replies that would reach the other machine are lost, so neither hears its partner.
    pub hides_partner: bool,
    pub writes: u64,
    pub pings: u64,
    /// The replies in a test that have reached each machine.
    test_replies: [u32; 2],
}

/// The way between a machine and the router. Frames don't overtake each other on their way there.
#[derive(Clone, Copy, Default)]
pub struct Cable {
    /// Percent of the frames that are lost on the way there, and back.
    pub loss: [u64; 2],
    pub delay: [Time; 2],
    last_arrival: Time,
}

impl Cable {
    /// The directions, as indices of `loss` and `delay`.
    pub const TO_ROUTER: usize = 0;
    pub const FROM_ROUTER: usize = 1;

    /// Returns true if it loses and delays nothing, and no late frame is still on its way.
    pub fn is_sound(&self, now: Time) -> bool {
        self.loss == [0; 2] && self.delay == [0; 2] && self.last_arrival <= now + MS
    }

    pub fn repair(&mut self) {
        self.loss = [0; 2];
        self.delay = [0; 2];
    }
}

impl World {
    pub(super) fn send_to_router(&mut self, node: usize, router: &Router, frame: RouterFrame) {
        let cable = &mut self.router.cables[node];
        if !self.random.percent(cable.loss[Cable::TO_ROUTER]) {
            let delay = self.delay + self.random.below(cable.delay[Cable::TO_ROUTER]);
            cable.last_arrival = cable.last_arrival.max(self.now + delay);
            let delay = cable.last_arrival - self.now;
            self.schedule(delay, node, Event::AtRouter(router.entry.lock, frame));
        }
    }

    /// Nobody answers for a lock, so without an entry the reply is lost.
    pub(super) fn arrive_at_router(&mut self, from: usize, lock: IpAddr, frame: RouterFrame) {
        self.trace(|| format!("router < {from} {lock} {frame:?}"));
        let RouterFrame::Read(echo) = frame else {
            self.router.writes += 1;
            self.router.entries.insert(lock, from);
            return;
        };

        self.router.pings += 1;
        let named = self.router.entries.get(&lock).copied();
        let receiver = if self.router.is_mirror { Some(from) } else { named };
        let Some(to) = receiver else { return };
        if to == from || !self.router.hides_partner {
            self.send_from_router(to, echo);
        }
    }

    fn send_from_router(&mut self, to: usize, echo: Echo) {
        let cable = self.router.cables[to];
        if self.random.percent(cable.loss[Cable::FROM_ROUTER]) {
            return;
        }

        let is_test = echo.rank.is_none();
        if is_test {
            self.router.test_replies[to] += 1;
        } else {
            let delay = self.delay + self.random.below(cable.delay[Cable::FROM_ROUTER]);
            self.schedule(delay, to, Event::ToCandidate(CandidateInput::Echo(echo)));
        }
    }

    /// Some device writes all locks in the name of a node, which doesn't know of it.
    pub fn write_stray(&mut self, node: usize) {
        self.trace(|| format!("router < stray write for {node}"));
        for named in self.router.entries.values_mut() {
            *named = node;
        }
    }

    /// A node writes the lock for a test, whatever else it is doing.
    pub fn write_for_test(&mut self, node: usize, router: &Router) {
        if self.machines[node].process.is_some() {
            self.tell_candidate(node, CandidateInput::TestWrite);
            self.send_to_router(node, router, RouterFrame::Write);
        }
    }

    /// Tests a router both ways, and lets the first node propose what follows from that.
    pub fn test_router(&mut self, router: &Router) -> Result<(), RouterProblem> {
        let trials = [self.run_trial(0, router), self.run_trial(1, router)];
        let result = router.judge(trials);

        let current =
            self.machines[0].agreement.as_ref().and_then(|saved| saved.epoch.tiebreaker.router());
        let test = result.map(|()| router.clone());
        let proposal = Tiebreaker::after_test(current, Some(&test), std::time::Duration::ZERO);
        self.propose(0, proposal);
        result
    }

    /// Lets one node write the lock, and the other one read it.
    fn run_trial(&mut self, writer: usize, router: &Router) -> Trial {
        self.write_for_test(writer, router);
        self.router.test_replies = [0; 2];
        for _ in 0..router.test_reads() {
            self.advance(micros(router.test_interval()));
            let echo = Echo::for_test(0, Instant::default());
            self.send_to_router(1 - writer, router, RouterFrame::Read(echo));
        }

        self.advance(100 * MS);
        let replies = self.router.test_replies;
        Trial { at_writer: replies[writer], at_reader: replies[1 - writer] }
    }

    /// Lets a node propose a tiebreaker, until one of the two proposes another.
    pub fn propose(&mut self, node: usize, tiebreaker: Tiebreaker) {
        self.proposal = Some((node, tiebreaker));
    }

    /// Saves a new agreement, uses the epoch in force, and tells the other node.
    pub(super) fn agree(&mut self, node: usize, theirs: Option<Statement>) {
        let Some((proposer, proposal)) = self.proposal.clone() else { return };
        let machine = &mut self.machines[node];
        let now = machine.clock(self.now);
        let version = machine.members.version.clone();
        let negotiator = &mut machine.process.as_mut().expect("it runs").negotiator;

        if let Some(theirs) = &theirs {
            let revised = negotiator.revise(theirs, &version);
            if !machine.is_disk_full || revised.is_none() {
                machine.agreement = revised;
            }
        }
        negotiator.use_saved(machine.agreement.clone(), machine.saved_lease, now);

        let statement = negotiator.statement(version, (proposer == node).then_some(proposal), now);
        let in_force = negotiator.in_force().cloned();
        self.tell_candidate(node, CandidateInput::Epoch(in_force));

        if theirs.is_none() {
            if let Some(run) = self.machines[1 - node].process.as_ref().map(|process| process.run) {
                let event = || Event::Own(run, OwnEvent::Agree(Some(statement.clone().into())));
                self.send_datagram(node, 1 - node, event);
            }
            self.schedule_own(100 * MS, node, OwnEvent::Agree(None));
        }
    }
}
