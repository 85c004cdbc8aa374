//! Peers that send anything, in any order. They can cause split brain, but no panic, no busy loop,
//! and no growth without a bound.

use kube_vip_holds::*;
use kube_vip_holds_simulator::{FIT, Random, members, name, timing, vip};
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::time::Duration;

const MILLISECOND: Duration = Duration::from_millis(1);
const SAVED_LEASE: Duration = Duration::from_secs(1);
const HOLDING: Bid = Bid {
    fitness: Fitness::Fit,
    anchor: vip(0),
    has_anchor: false,
    handover: 0,
    preference: 0,
    stance: Stance::Holding,
};

/// Returns how many bytes the fields of a value have, including all that it owns.
fn size_of(value: &impl Hash) -> u64 {
    struct Counter(u64);
    impl Hasher for Counter {
        fn write(&mut self, bytes: &[u8]) {
            self.0 += bytes.len() as u64;
        }
        fn finish(&self) -> u64 {
            self.0
        }
    }
    let mut counter = Counter(0);
    value.hash(&mut counter);
    counter.finish()
}

/// Draws values that are mostly plausible, so that they get far, and sometimes extreme.
struct Forger {
    random: Random,
    now: Instant,
    session: SessionId,
}

impl Forger {
    fn new(seed: u64) -> Self {
        Self { random: Random::new(seed), now: Instant::default(), session: SessionId(0) }
    }

    fn number(&mut self) -> u64 {
        let any = self.random.number();
        self.random.pick(&[0, 1, 2, any, u64::MAX - 1, u64::MAX])
    }

    fn node(&mut self) -> NodeId {
        name(self.random.index(4))
    }

    fn run(&mut self) -> RunId {
        RunId([self.number(), 0])
    }

    fn vip(&mut self) -> IpAddr {
        vip(self.random.below(6) as u32)
    }

    fn duration(&mut self) -> Duration {
        let (any, usual) = (Duration::from_nanos(self.number()), SAVED_LEASE);
        self.random.pick(&[any, usual, usual, Duration::MAX])
    }

    fn instant(&mut self) -> Instant {
        if self.random.percent(10) { Instant::from_nanos(self.number()) } else { self.now }
    }

    fn session(&mut self) -> SessionId {
        if self.random.percent(10) { SessionId(self.number()) } else { self.session }
    }

    fn reason(&mut self) -> Reason {
        self.random.pick(&[Reason::Lost, Reason::NoQuorum, Reason::Removed, Reason::Handover])
    }

    fn fitness(&mut self) -> Fitness {
        self.random.pick(&[Fitness::Stopping, Fitness::Cordoned, Fitness::Poor, Fitness::Fit])
    }

    fn bid(&mut self) -> Bid {
        let leaving = Stance::Leaving(self.reason());
        let stances =
            [Stance::Returning, Stance::Standby, Stance::Acquiring, Stance::Holding, leaving];
        Bid {
            fitness: self.fitness(),
            anchor: self.vip(),
            has_anchor: self.random.percent(50),
            handover: self.number(),
            preference: self.number() as u8,
            stance: self.random.pick(&stances),
        }
    }

    fn grant(&mut self) -> Grant {
        let previous = Departure {
            node: self.node(),
            reason: self.reason(),
            ago: self.duration(),
            unproven: self.duration(),
        };
        Grant { vip: self.vip(), previous: Some(previous) }
    }

    fn recall(&mut self) -> Option<Recall> {
        let movement = Recall::Move { to: self.node(), reason: self.reason() };
        [Recall::Unused, movement].get(self.random.index(4)).cloned()
    }

    fn members(&mut self) -> Members {
        let sets: [&[&[usize]]; 5] = [&[], &[&[]], &[&[1]], &[&[0, 1, 2]], &[&[0], &[0, 1]]];
        Members { ..members(self.random.below(2), 4, self.random.pick(&sets)) }
    }

    fn for_voter(&mut self) -> VoterInput {
        let (from, vip) = (self.node(), self.vip());
        let message = match self.random.below(20) {
            0 => return VoterInput::Disconnected(from),
            1 => return VoterInput::Exited(self.run()),
            2 => return VoterInput::Members(self.members()),
            3 => return VoterInput::Saved,
            4..10 => return VoterInput::Heartbeat(from, self.heartbeat()),
            10..12 => {
                let bids = (0..self.random.below(4)).map(|_| (self.vip(), self.bid())).collect();
                CandidateMessage::Hello {
                    run: self.run(),
                    is_newcomer: self.random.percent(50),
                    bids,
                }
            }
            12..14 => CandidateMessage::Return { vip, session: self.session() },
            14 => CandidateMessage::Bid { vip, bid: None },
            _ => CandidateMessage::Bid { vip, bid: Some(self.bid()) },
        };
        VoterInput::Message(from, message)
    }

    fn heartbeat(&mut self) -> Heartbeat {
        Heartbeat {
            session: self.session(),
            sent_at: self.instant(),
            lease: self.duration(),
            members_version: self.members().version,
            can_acquire: self.random.percent(80),
            is_standby: self.random.percent(50),
            deaf_since: self.random.percent(50).then(|| self.instant()),
        }
    }

    fn for_candidate(&mut self, last_heartbeat: Instant) -> CandidateInput {
        let (from, vip) = (self.node(), self.vip());
        let message = match self.random.below(100) {
            0 => return CandidateInput::Disconnected(from),
            1..3 => return CandidateInput::Connected(from),
            3 => return CandidateInput::Members(self.members()),
            4..10 => return CandidateInput::Hold(HoldInput::Added(vip)),
            10..20 => return CandidateInput::Hold(HoldInput::Removed(vip)),
            20..30 => {
                let (fitness, anchor, probation) =
                    (self.fitness(), Some(self.vip()), self.duration());
                let offer = Offer {
                    fitness,
                    anchor,
                    probation,
                    preference: 1,
                    handover: self.number(),
                    ..FIT
                };
                return CandidateInput::Hold(HoldInput::Offer(vip, Some(offer)));
            }
            30..60 => {
                let sent_at = self
                    .instant()
                    .min(last_heartbeat + self.random.pick(&[Duration::ZERO, Duration::MAX]));
                let (session, lease) = (self.session(), self.duration());
                return CandidateInput::Ack(from, Ack { session, sent_at, lease });
            }
            60..66 => {
                let grants =
                    (0..self.random.below(4)).map(|_| (self.grant(), self.recall())).collect();
                VoterMessage::Welcome {
                    members: Members::default(),
                    session: self.session(),
                    grants,
                    has_expired: self.random.percent(50),
                }
            }
            66..75 => VoterMessage::Recall { vip, recall: self.recall() },
            _ => VoterMessage::Grant(self.grant()),
        };
        CandidateInput::Message(from, message)
    }
}

#[test]
fn a_voter_survives_any_input() {
    let mut grants = 0;
    for seed in 0..20 {
        let mut forger = Forger::new(seed);
        let mut voter = Voter::new(forger.run(), SAVED_LEASE, forger.now);
        for _ in 0..5000 {
            forger.now += MILLISECOND * forger.random.below(20) as u32;
            voter.handle(forger.for_voter(), forger.now);
            voter.handle(VoterInput::Timeout, forger.now);
            assert!(voter.next_deadline().is_none_or(|at| at > forger.now), "spins: seed {seed}");
            while let Some(output) = voter.poll_output() {
                match output {
                    VoterOutput::Message(_, VoterMessage::Welcome { session, .. }) => {
                        forger.session = session
                    }
                    VoterOutput::Message(_, VoterMessage::Grant(_)) => grants += 1,
                    VoterOutput::Ack(_, ack) => assert!(ack.lease <= MAX_LEASE),
                    _ => {}
                }
            }
        }
        assert!(size_of(&voter) < 10_000, "grows: seed {seed}");
    }
    assert!(grants > 100, "only {grants} grants");
}

#[test]
fn a_candidate_survives_any_input() {
    let mut holds = 0;
    for seed in 0..20 {
        let (mut forger, mut last_heartbeat) = (Forger::new(seed), Instant::default());
        let mut candidate = Candidate::new(name(0), forger.run(), timing(250, true));
        for _ in 0..5000 {
            forger.now += MILLISECOND * forger.random.below(20) as u32;
            candidate.handle(forger.for_candidate(last_heartbeat), forger.now);
            // The first one may change how often heartbeats are due.
            for _ in 0..2 {
                candidate.handle(CandidateInput::Timeout, forger.now);
            }
            assert!(candidate.next_deadline() > forger.now, "spins: seed {seed}");
            while let Some(output) = candidate.poll_output() {
                match output {
                    CandidateOutput::Heartbeat { heartbeat, .. } => {
                        last_heartbeat = heartbeat.sent_at
                    }
                    CandidateOutput::Hold(HoldEvent::Acquire(..)) => holds += 1,
                    CandidateOutput::Hold(HoldEvent::Deadline(deadline)) => {
                        assert!(deadline.until <= forger.now + MAX_LEASE, "endless: seed {seed}");
                    }
                    _ => {}
                }
            }
        }
        assert!(size_of(&candidate) < 10_000, "grows: seed {seed}");
    }
    assert!(holds > 100, "only {holds} holds");
}

/// A voter whose quiet start is over, and its only peer.
struct Target {
    voter: Voter,
    now: Instant,
    session: SessionId,
    grants: u32,
    writes: u32,
}

impl Target {
    fn new() -> Self {
        let voter = Voter::new(RunId([0, 0]), SAVED_LEASE, Instant::default());
        let now = Instant::default() + SAVED_LEASE;
        let mut target = Self { voter, now, session: SessionId(0), grants: 0, writes: 0 };
        target.handle(VoterInput::Members(members(0, 1, &[&[0]])));
        target.greet(0, Vec::new());
        target.renew();
        target
    }

    fn handle(&mut self, input: VoterInput) {
        self.now += Duration::from_nanos(1);
        self.voter.handle(input, self.now);
        while let Some(output) = self.voter.poll_output() {
            match output {
                VoterOutput::Message(_, VoterMessage::Welcome { session, .. }) => {
                    self.session = session
                }
                VoterOutput::Message(_, VoterMessage::Grant(_)) => self.grants += 1,
                VoterOutput::Save(_) => {
                    self.writes += 1;
                    self.voter.handle(VoterInput::Saved, self.now);
                }
                _ => {}
            }
        }
        if self.voter.next_deadline().is_some_and(|at| at <= self.now) {
            self.voter.handle(VoterInput::Timeout, self.now);
        }
    }

    fn greet(&mut self, run: u64, bids: Vec<(IpAddr, Bid)>) {
        let hello = CandidateMessage::Hello { run: RunId([run, 1]), is_newcomer: false, bids };
        self.handle(VoterInput::Message(name(0), hello));
    }

    fn renew(&mut self) {
        let (session, sent_at, lease) = (self.session, self.now, SAVED_LEASE);
        let heartbeat = Heartbeat {
            session,
            sent_at,
            lease,
            members_version: None,
            can_acquire: true,
            is_standby: true,
            deaf_since: None,
        };
        self.handle(VoterInput::Heartbeat(name(0), heartbeat));
    }

    fn bid(&mut self, number: u32, bid: Option<Bid>) {
        self.handle(VoterInput::Message(name(0), CandidateMessage::Bid { vip: vip(number), bid }));
    }

    /// Expects that the voter is no larger after a further tenth of `count` steps.
    #[track_caller]
    fn expect_bound(&mut self, count: u32, step: impl Fn(&mut Self, u32)) {
        for number in 0..count {
            step(self, number);
        }
        let size = size_of(&self.voter);
        for number in count..count + count / 10 {
            step(self, number);
        }
        assert!(size_of(&self.voter) <= size, "grows");
    }
}

#[test]
fn bids_are_limited_but_not_those_of_a_large_cluster() {
    let mut target = Target::new();
    target.expect_bound(70_000, |target, number| target.bid(number, Some(HOLDING)));
    assert!(target.grants >= 2 * 20_480);
}

#[test]
fn grants_that_are_never_returned_and_past_holders_are_limited() {
    let mut target = Target::new();
    target.expect_bound(70_000, |target, number| {
        target.bid(number, Some(HOLDING));
        target.bid(number, None);
        // Bidding windows end with time.
        target.now += MILLISECOND;
        target.renew();
    });
}

#[test]
fn a_grant_that_has_outlasted_its_bid_is_passed_on_when_its_session_ends() {
    let mut target = Target::new();
    target.bid(0, Some(HOLDING));
    target.bid(0, None);

    // The node's next process has to wait, because the first one hasn't returned its grant.
    target.greet(1, vec![(vip(0), HOLDING)]);
    target.renew();
    assert_eq!(target.grants, 1);

    target.handle(VoterInput::Exited(RunId([0, 1])));
    assert_eq!(target.grants, 2, "nobody gets the grant");
}

#[test]
fn a_long_hello_is_limited() {
    let size = |count: u32| {
        let mut target = Target::new();
        target.greet(0, (0..count).map(|number| (vip(number), HOLDING)).collect());
        size_of(&target.voter)
    };
    assert!(size(80_000) <= size(70_000), "grows");
}

#[test]
fn the_sessions_of_a_node_are_limited() {
    Target::new().expect_bound(100, |target, run| {
        target.greet(run.into(), vec![(vip(0), HOLDING)]);
        target.renew();
    });
}

#[test]
fn a_candidate_forgets_what_it_has_not_asked_for() {
    let (mut candidate, now) =
        (Candidate::new(name(0), RunId([0, 0]), timing(250, true)), Instant::default());
    let mut handle = |input| {
        candidate.handle(input, now);
        while candidate.poll_output().is_some() {}
        size_of(&candidate)
    };
    handle(CandidateInput::Members(members(0, 2, &[&[1]])));
    handle(CandidateInput::Connected(name(1)));
    let size = handle(CandidateInput::Timeout);
    for vip in (0..100).map(vip) {
        handle(CandidateInput::Message(
            name(1),
            VoterMessage::Grant(Grant { vip, previous: None }),
        ));
        handle(CandidateInput::Message(name(1), VoterMessage::Recall { vip, recall: None }));
        let anchor = Some(kube_vip_holds_simulator::vip(1000));
        handle(CandidateInput::Hold(HoldInput::Offer(vip, Some(Offer { anchor, ..FIT }))));
        assert_eq!(handle(CandidateInput::Hold(HoldInput::Offer(vip, None))), size, "grows");
    }
}
