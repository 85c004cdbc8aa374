//! Visits every state of one voter and two candidates, within a budget of faults and time.
//!
//! Messages take any time and interleave in any order. With one voter, "never split brain" is the
//! claim that no grant is used after it has ended. That two quorums share a voter is arithmetic.

use crate::{FIRST, FIT, members, name, number};
use kube_vip_holds::{
    Ack, Candidate, CandidateInput, CandidateMessage, CandidateOutput, Fitness, Heartbeat,
    HoldEvent, HoldInput, Instant, Offer, RunId, Timing, Voter, VoterInput, VoterMessage,
    VoterOutput,
};
use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// The voter's node. The candidates are 0 and 1.
const VOTER: usize = 2;
const TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(20),
    lease: Duration::from_millis(100),
    removal_time: Duration::ZERO,
    is_fenced: true,
};

/// The result of a complete exploration.
#[derive(Debug)]
pub struct Explored {
    pub states: usize,
    /// States in which the second candidate has the VIP.
    pub after_a_move: usize,
}

#[derive(Clone, Hash)]
struct State {
    now: Instant,
    voter: Voter,
    sides: [Side; 2],
    ticks: u8,
    faults: u8,
}

#[derive(Clone, Hash)]
struct Side {
    candidate: Candidate,
    up: VecDeque<CandidateMessage>,
    down: VecDeque<VoterMessage>,
    heartbeats: Vec<Heartbeat>,
    acks: Vec<Ack>,
    is_present: bool,
    is_releasing: bool,
    is_fit: bool,
    fence: Instant,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Up(usize),
    Down(usize),
    Heartbeat(usize, usize),
    Ack(usize, usize),
    Removed(usize),
    Tick(u64),
    Fault(Fault),
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Reconnect(usize),
    ToggleFitness(usize),
    /// The keeper removes the VIP unasked.
    Expire(usize),
    RestartVoter,
}

/// Lets time pass at most `ticks` times, and injects at most `faults` faults.
///
/// # Errors
/// The steps that lead to split brain.
pub fn explore(ticks: u8, faults: u8) -> Result<Explored, String> {
    let hasher = RandomState::new();
    let mut seen = HashSet::new();
    let first = State::new(ticks, faults);
    let mut stack = vec![(first.steps(), first)];
    let mut path = Vec::new();
    let mut after_a_move = 0;

    // Search depth first. The stack has the states on the path, each with its untried steps.
    while let Some((steps, state)) = stack.last_mut() {
        let Some(step) = steps.pop() else {
            stack.pop();
            path.pop();
            continue;
        };

        let mut next = state.clone();
        next.apply(step);
        let is_new = seen.insert(hasher.hash_one(&next));
        if is_new {
            path.push(step);
            if next.sides.iter().all(|side| side.is_present && side.fence > next.now) {
                return Err(format!("split brain after {path:?}"));
            }
            after_a_move += usize::from(next.sides[1].is_present);
            stack.push((next.steps(), next));
        }
    }
    Ok(Explored { states: seen.len(), after_a_move })
}

fn start_voter(run: u8, now: Instant) -> Voter {
    let mut voter = Voter::new(RunId([u64::from(run) << 32, 0]), TIMING.lease, now);
    voter.handle(VoterInput::Members(members(0, 2, &[&[VOTER]])), now);
    voter
}

impl Side {
    fn new(node: usize) -> Self {
        Self {
            candidate: Candidate::new(name(node), RunId([node as u64, 1]), TIMING),
            up: VecDeque::new(),
            down: VecDeque::new(),
            heartbeats: Vec::new(),
            acks: Vec::new(),
            is_present: false,
            is_releasing: false,
            is_fit: false,
            fence: Instant::default(),
        }
    }
}

impl State {
    /// Both candidates have a session, and the first one holds the VIP.
    fn new(ticks: u8, faults: u8) -> Self {
        let now = Instant::default();
        let voter = start_voter(u8::MAX, now);
        let mut state =
            Self { now, voter, sides: [Side::new(0), Side::new(1)], ticks: 12, faults: 0 };
        for side in 0..2 {
            state.tell_candidate(side, CandidateInput::Members(members(0, 2, &[&[VOTER]])));
            state.inject(Fault::Reconnect(side));
            state.inject(Fault::ToggleFitness(side));
        }

        while let Some(&step) = state.steps().first() {
            state.apply(step);
        }
        assert!(state.sides[0].is_present, "no first holder");
        Self { ticks, faults, ..state }
    }

    /// Returns all that can happen next. A datagram is lost by never being chosen.
    fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        let mut faults = vec![Fault::RestartVoter];
        for (index, side) in self.sides.iter().enumerate() {
            if !side.up.is_empty() {
                steps.push(Step::Up(index));
            }
            if !side.down.is_empty() {
                steps.push(Step::Down(index));
            }
            steps.extend(
                (0..side.heartbeats.len()).map(|datagram| Step::Heartbeat(index, datagram)),
            );
            steps.extend((0..side.acks.len()).map(|datagram| Step::Ack(index, datagram)));
            if side.is_releasing {
                steps.push(Step::Removed(index));
            }

            faults.extend([Fault::Reconnect(index), Fault::ToggleFitness(index)]);
            if side.is_present && !side.is_releasing {
                faults.push(Fault::Expire(index));
            }
        }

        if self.ticks > 0 {
            steps.extend([Step::Tick(20), Step::Tick(55), Step::Tick(100)]);
        }
        if self.faults > 0 {
            steps.extend(faults.into_iter().map(Step::Fault));
        }
        steps
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Up(side) => {
                let message = self.sides[side].up.pop_front().expect("a step has a message");
                self.tell_voter(VoterInput::Message(name(side), message));
            }
            Step::Down(side) => {
                let message = self.sides[side].down.pop_front().expect("a step has a message");
                self.tell_candidate(side, CandidateInput::Message(name(VOTER), message));
            }
            Step::Heartbeat(side, index) => {
                let heartbeat = self.sides[side].heartbeats.remove(index);
                self.tell_voter(VoterInput::Heartbeat(name(side), heartbeat));
            }
            Step::Ack(side, index) => {
                let ack = self.sides[side].acks.remove(index);
                self.tell_candidate(side, CandidateInput::Ack(name(VOTER), ack));
            }
            Step::Removed(side) => self.remove(side),
            Step::Tick(ms) => {
                self.ticks -= 1;
                self.now += Duration::from_millis(ms);
                self.tell_voter(VoterInput::Timeout);
                for side in 0..2 {
                    self.tell_candidate(side, CandidateInput::Timeout);
                }
            }
            Step::Fault(fault) => {
                self.faults -= 1;
                self.inject(fault);
            }
        }
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Reconnect(side) => {
                self.tell_voter(VoterInput::Disconnected(name(side)));
                self.tell_candidate(side, CandidateInput::Disconnected(name(VOTER)));
                self.sides[side].up.clear();
                self.sides[side].down.clear();
                self.tell_candidate(side, CandidateInput::Connected(name(VOTER)));
            }
            Fault::ToggleFitness(side) => {
                self.sides[side].is_fit ^= true;
                let fitness = if self.sides[side].is_fit { Fitness::Fit } else { Fitness::Unable };
                let offer = Offer { fitness, preference: u8::from(side == 0), ..FIT };
                self.tell_candidate(
                    side,
                    CandidateInput::Hold(HoldInput::Offer(FIRST, Some(offer))),
                );
            }
            Fault::Expire(side) => self.remove(side),
            Fault::RestartVoter => {
                self.voter = start_voter(self.faults, self.now);
                for side in 0..2 {
                    self.inject(Fault::Reconnect(side));
                }
            }
        }
    }

    fn remove(&mut self, side: usize) {
        self.sides[side].is_present = false;
        self.sides[side].is_releasing = false;
        self.tell_candidate(side, CandidateInput::Hold(HoldInput::Removed(FIRST)));
    }

    fn tell_voter(&mut self, input: VoterInput) {
        self.voter.handle(input, self.now);
        while let Some(output) = self.voter.poll_output() {
            match output {
                VoterOutput::Message(to, message) => {
                    self.sides[number(&to)].down.push_back(message)
                }
                VoterOutput::Ack(to, ack) => self.sides[number(&to)].acks.push(ack),
                VoterOutput::Save(_) | VoterOutput::Holder(..) => {}
            }
        }
    }

    fn tell_candidate(&mut self, side: usize, input: CandidateInput) {
        let side = &mut self.sides[side];
        side.candidate.handle(input, self.now);
        while let Some(output) = side.candidate.poll_output() {
            match output {
                CandidateOutput::Message(_, message) => side.up.push_back(message),
                CandidateOutput::Heartbeat { heartbeat, .. } => side.heartbeats.push(heartbeat),
                CandidateOutput::Hold(HoldEvent::Deadline(deadline)) => side.fence = deadline.until,
                CandidateOutput::Hold(HoldEvent::Acquire(..)) => side.is_present = true,
                CandidateOutput::Hold(HoldEvent::Release(..)) => side.is_releasing = true,
                CandidateOutput::ToRouter(..) => {}
            }
        }
    }
}
