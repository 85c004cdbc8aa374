//! Datagrams, and a connection from each candidate to each voter.

use super::{Event, MS, OwnEvent, SECOND, Time, World, name, number};
use kube_vip_holds::{
    Ack, CandidateInput, CandidateMessage, Heartbeat, NodeId, RunId, VoterInput, VoterMessage,
};
use std::collections::VecDeque;

/// A connection ends if it has stalled for this long (`TCP_USER_TIMEOUT`).
const STALL_TIMEOUT: Time = SECOND;
const KEEP_ALIVE_INTERVAL: Time = SECOND / 2;

pub const CUT: Path = Path { drops_datagrams: true, stalls_streams: true, extra_delay: 0 };

/// The way from one machine to another.
#[derive(Clone, Copy, Default)]
pub struct Path {
    pub drops_datagrams: bool,
    pub stalls_streams: bool,
    pub extra_delay: Time,
}

pub(super) struct Connection {
    candidate: usize,
    voter: usize,
    candidate_run: RunId,
    voter_run: RunId,
    is_broken: bool,
    up: Stream<VoterInput>,
    down: Stream<CandidateInput>,
}

/// One direction of a connection. While it has messages, one event is scheduled to deliver them.
struct Stream<T> {
    messages: VecDeque<(Time, T)>,
    is_pumping: bool,
}

impl<T> Stream<T> {
    fn new() -> Self {
        Self { messages: VecDeque::new(), is_pumping: false }
    }

    /// Returns true if the pump has to be started.
    fn push(&mut self, due: Time, message: T) -> bool {
        self.messages.push_back((due, message));
        let was_pumping = self.is_pumping;
        self.is_pumping = true;
        !was_pumping
    }

    /// Returns when the next message is due. Without one, the pump stops.
    fn next_due(&mut self) -> Option<Time> {
        self.is_pumping = !self.messages.is_empty();
        self.messages.front().map(|(due, _)| *due)
    }
}

impl World {
    pub fn isolate(&mut self, node: usize) {
        for other in 0..self.machines.len() {
            self.cut_between(node, other);
        }
    }

    pub fn cut_between(&mut self, one: usize, other: usize) {
        if one != other {
            self.paths[one][other] = CUT;
            self.paths[other][one] = CUT;
        }
    }

    pub fn heal_network(&mut self) {
        for path in self.paths.iter_mut().flatten() {
            *path = Path::default();
        }
    }

    pub fn break_between(&mut self, candidate: usize, voter: usize, noticed_within: Time) {
        let process = self.machines[candidate].process.as_ref();
        if let Some(&connection) = process.and_then(|process| process.dialed.get(&voter)) {
            self.break_connection(connection, noticed_within);
        }
    }

    pub(super) fn break_connections_of(&mut self, run: RunId, noticed_within: Time) {
        for connection in 0..self.connections.len() {
            let Connection { candidate_run, voter_run, .. } = self.connections[connection];
            if run == candidate_run || run == voter_run {
                self.break_connection(connection, noticed_within);
            }
        }
    }

    /// Loses a suffix in each direction. Each end notices that at its own time.
    fn break_connection(&mut self, connection: usize, noticed_within: Time) {
        let Connection { candidate, voter, is_broken, up, down, .. } =
            &mut self.connections[connection];
        if *is_broken {
            return;
        }

        *is_broken = true;
        up.messages.truncate(self.random.index(up.messages.len() + 1));
        down.messages.truncate(self.random.index(down.messages.len() + 1));

        for end in [*candidate, *voter] {
            let delay = self.random.below(noticed_within);
            self.schedule(delay, end, Event::Closed(connection));
        }
    }

    pub(super) fn notice_end(&mut self, node: usize, connection: usize) {
        let Connection { candidate, voter, .. } = self.connections[connection];
        let from = self.machines[candidate].node;
        let to = self.machines[voter].node;
        if node == voter {
            self.connections[connection].up.messages.clear();
        }

        if self.process(node).accepted.get(&from) == Some(&connection) {
            self.tell_voter(node, VoterInput::Disconnected(name(from)));
            self.process(node).accepted.remove(&from);
        }

        if self.process(node).dialed.get(&to) == Some(&connection) {
            self.process(node).dialed.remove(&to);
            self.tell_candidate(node, CandidateInput::Disconnected(name(to)));
            self.schedule_own(MS, node, OwnEvent::Dial(voter));
        }
    }

    fn is_stalled(&self, one: usize, other: usize) -> bool {
        self.paths[one][other].stalls_streams || self.paths[other][one].stalls_streams
    }

    pub(super) fn keep_alive(&mut self, connection: usize, stalled: Time) {
        let Connection { candidate, voter, is_broken, .. } = self.connections[connection];
        let stalled =
            if self.is_stalled(candidate, voter) { stalled + KEEP_ALIVE_INTERVAL } else { 0 };
        if stalled > STALL_TIMEOUT {
            self.break_connection(connection, 100 * MS);
        } else if !is_broken {
            self.schedule(KEEP_ALIVE_INTERVAL, candidate, Event::KeepAlive(connection, stalled));
        }
    }

    /// Of two machines with one name, a node reaches one at a time. They don't reach each other.
    pub(super) fn dial(&mut self, candidate: usize, voter: usize) {
        let to = self.machines[voter].node;
        let connection = self.connections.len();
        if candidate != voter && self.machines[candidate].node == to {
            return;
        }

        let is_free = !self.process(candidate).dialed.contains_key(&to);
        let is_reachable =
            self.machines[voter].process.is_some() && !self.is_stalled(candidate, voter);
        if !is_free || !is_reachable {
            self.schedule_own(50 * MS, candidate, OwnEvent::Dial(voter));
            return;
        }

        self.process(candidate).dialed.insert(to, connection);
        let candidate_run = self.process(candidate).run;
        let voter_run = self.process(voter).run;
        self.connections.push(Connection {
            candidate,
            voter,
            candidate_run,
            voter_run,
            is_broken: false,
            up: Stream::new(),
            down: Stream::new(),
        });
        self.schedule(KEEP_ALIVE_INTERVAL, candidate, Event::KeepAlive(connection, 0));
        self.tell_candidate(candidate, CandidateInput::Connected(name(to)));
    }

    fn latency(&mut self, from: usize, to: usize) -> Time {
        let jitter = self.random.below(self.jitter);
        if from == to { 0 } else { self.delay + jitter + self.paths[from][to].extra_delay }
    }

    pub(super) fn send_datagram(&mut self, from: usize, to: usize, event: impl Fn() -> Event) {
        let is_remote = from != to;
        if is_remote {
            self.tally.datagrams += 1;
            if self.paths[from][to].drops_datagrams || self.random.percent(self.loss) {
                return;
            }
        }

        let delay = self.latency(from, to);
        self.schedule(delay, to, event());

        if is_remote && self.random.percent(self.echoes) {
            let late = self.random.below(2 * SECOND);
            self.schedule(delay + late, to, event());
        }
    }

    pub(super) fn send_heartbeat(
        &mut self,
        node: usize,
        to: &NodeId,
        heartbeat: Heartbeat,
        is_repeat: bool,
    ) {
        let connection = self.process(node).dialed[&number(to)];
        let input = VoterInput::Heartbeat(self.name_of(node), heartbeat);
        self.send_datagram(node, self.connections[connection].voter, || {
            Event::ToVoter(input.clone())
        });
        if is_repeat && self.repeats_over_streams {
            self.push_up(connection, input);
        }
    }

    pub(super) fn send_ack(&mut self, node: usize, to: &NodeId, ack: Ack) {
        let connection = self.process(node).accepted[&number(to)];
        let input = CandidateInput::Ack(self.name_of(node), ack);
        let to = self.connections[connection].candidate;
        self.send_datagram(node, to, || Event::ToCandidate(input.clone()));
    }

    pub(super) fn send_up(&mut self, node: usize, to: &NodeId, message: CandidateMessage) {
        let connection = self.process(node).dialed[&number(to)];
        self.push_up(connection, VoterInput::Message(self.name_of(node), message));
    }

    fn push_up(&mut self, connection: usize, input: VoterInput) {
        let Connection { candidate, voter, is_broken, .. } = self.connections[connection];
        self.tally.messages += u64::from(candidate != voter);
        let delay = self.latency(candidate, voter);
        if is_broken {
            return;
        }

        let needs_pump = self.connections[connection].up.push(self.now + delay, input);
        if needs_pump {
            self.schedule(delay, voter, Event::PumpUp(connection));
        }
    }

    pub(super) fn send_down(&mut self, node: usize, to: &NodeId, message: VoterMessage) {
        let connection = self.process(node).accepted[&number(to)];
        let Connection { candidate, is_broken, .. } = self.connections[connection];
        self.tally.messages += u64::from(candidate != node);
        let input = CandidateInput::Message(self.name_of(node), message);
        let delay = self.latency(node, candidate);
        if is_broken {
            return;
        }

        let needs_pump = self.connections[connection].down.push(self.now + delay, input);
        if needs_pump {
            self.schedule(delay, candidate, Event::PumpDown(connection));
        }
    }

    fn name_of(&self, machine: usize) -> NodeId {
        self.names[self.machines[machine].node].clone()
    }

    /// Returns how long a message that is `due` still has to wait.
    fn remaining_wait(&mut self, connection: usize, from: usize, to: usize, due: Time) -> Time {
        if due > self.now || !self.paths[from][to].stalls_streams {
            return due.saturating_sub(self.now);
        }

        if self.now > due + STALL_TIMEOUT {
            self.break_connection(connection, 100 * MS);
            let Connection { up, down, candidate, .. } = &mut self.connections[connection];
            if from == *candidate { up.messages.clear() } else { down.messages.clear() }
        }
        20 * MS
    }

    /// Delivers the next message to the voter. A `Hello` ends all older connections of its node.
    pub(super) fn pump_up(&mut self, connection: usize) {
        let Connection { candidate, voter, voter_run, .. } = self.connections[connection];
        let Some(due) = self.connections[connection].up.next_due() else { return };
        if self.process(voter).run != voter_run {
            return;
        }

        let wait = self.remaining_wait(connection, candidate, voter, due);
        if wait == 0
            && let Some((_, input)) = self.connections[connection].up.messages.pop_front()
        {
            self.allow_for_delayed_bids(&input, due);
            let is_hello = matches!(input, VoterInput::Message(_, CandidateMessage::Hello { .. }));
            let from = self.machines[candidate].node;
            let current = self.process(voter).accepted.get(&from).copied();
            if is_hello && current < Some(connection) {
                self.tell_voter(voter, VoterInput::Disconnected(name(from)));
                self.process(voter).accepted.insert(from, connection);
                self.tell_voter(voter, input);
            } else if current == Some(connection) {
                self.tell_voter(voter, input);
            }
        }
        self.schedule(wait, voter, Event::PumpUp(connection));
    }

    /// Delivers the next message to the candidate, if the connection is still its current one.
    pub(super) fn pump_down(&mut self, connection: usize) {
        let Connection { candidate, voter, candidate_run, .. } = self.connections[connection];
        let Some(due) = self.connections[connection].down.next_due() else { return };
        if self.process(candidate).run != candidate_run {
            return;
        }

        let wait = self.remaining_wait(connection, voter, candidate, due);
        if wait == 0
            && let Some((_, input)) = self.connections[connection].down.messages.pop_front()
        {
            let from = self.machines[voter].node;
            let newest = self.process(candidate).dialed.get(&from).copied();
            if newest == Some(connection) {
                self.tell_candidate(candidate, input);
            }
        }
        self.schedule(wait, candidate, Event::PumpDown(connection));
    }
}
