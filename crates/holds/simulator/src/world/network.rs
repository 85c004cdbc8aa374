//! Datagrams, and a connection from each candidate to each voter.

use super::{Event, MS, OwnEvent, SECOND, Time, World, name, number};
use kube_vip_holds::{
    Ack, CandidateInput, CandidateMessage, Heartbeat, NodeId, RunId, VoterInput, VoterMessage,
};
use std::collections::VecDeque;
use std::mem;

/// A connection ends if it has stalled for this long (`TCP_USER_TIMEOUT`).
const STALL_TIMEOUT: Time = SECOND;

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
    runs: [RunId; 2],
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
        !mem::replace(&mut self.is_pumping, true)
    }

    /// Returns when the next message is due. Without one, the pump stops.
    fn next_due(&mut self) -> Option<Time> {
        self.is_pumping = !self.messages.is_empty();
        self.messages.front().map(|(due, _)| *due)
    }
}

impl World {
    pub fn isolate(&mut self, node: usize) {
        (0..self.machines.len()).for_each(|other| self.cut_between(node, other));
    }

    pub fn cut_between(&mut self, a: usize, b: usize) {
        if a != b {
            (self.paths[a][b], self.paths[b][a]) = (CUT, CUT);
        }
    }

    pub fn heal_network(&mut self) {
        self.paths.iter_mut().flatten().for_each(|path| *path = Path::default());
    }

    pub fn break_between(&mut self, candidate: usize, voter: usize, noticed_within: Time) {
        let process = self.machines[candidate].process.as_ref();
        if let Some(&connection) = process.and_then(|it| it.dialed.get(&voter)) {
            self.break_connection(connection, noticed_within);
        }
    }

    pub(super) fn break_connections_of(&mut self, run: RunId, noticed_within: Time) {
        for connection in 0..self.connections.len() {
            if self.connections[connection].runs.contains(&run) {
                self.break_connection(connection, noticed_within);
            }
        }
    }

    /// Loses a suffix in each direction. Each end notices that at its own time.
    fn break_connection(&mut self, connection: usize, noticed_within: Time) {
        let it = &mut self.connections[connection];
        if !mem::replace(&mut it.is_broken, true) {
            it.up.messages.truncate(self.random.index(it.up.messages.len() + 1));
            it.down.messages.truncate(self.random.index(it.down.messages.len() + 1));
            for end in [it.candidate, it.voter] {
                let delay = self.random.below(noticed_within);
                self.schedule(delay, end, Event::Closed(connection));
            }
        }
    }

    pub(super) fn notice_end(&mut self, node: usize, connection: usize) {
        let Connection { candidate, voter, .. } = self.connections[connection];
        let (from, to) = (self.machines[candidate].node, self.machines[voter].node);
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

    fn is_stalled(&self, a: usize, b: usize) -> bool {
        self.paths[a][b].stalls_streams || self.paths[b][a].stalls_streams
    }

    pub(super) fn keep_alive(&mut self, connection: usize, stalled: Time) {
        let Connection { candidate, voter, is_broken, .. } = self.connections[connection];
        let stalled = if self.is_stalled(candidate, voter) { stalled + SECOND / 2 } else { 0 };
        if stalled > STALL_TIMEOUT {
            self.break_connection(connection, 100 * MS);
        } else if !is_broken {
            self.schedule(SECOND / 2, candidate, Event::KeepAlive(connection, stalled));
        }
    }

    /// Of two machines with one name, a node reaches one at a time. They don't reach each other.
    pub(super) fn dial(&mut self, candidate: usize, voter: usize) {
        let (to, connection) = (self.machines[voter].node, self.connections.len());
        if candidate != voter && self.machines[candidate].node == to {
            return;
        }
        let is_free = !self.process(candidate).dialed.contains_key(&to);
        let peer = self.machines[voter].process.as_ref().map(|it| it.run);
        let Some(peer) = peer.filter(|_| is_free && !self.is_stalled(candidate, voter)) else {
            return self.schedule_own(50 * MS, candidate, OwnEvent::Dial(voter));
        };
        self.process(candidate).dialed.insert(to, connection);
        let runs = [self.process(candidate).run, peer];
        let (up, down) = (Stream::new(), Stream::new());
        self.connections.push(Connection { candidate, voter, runs, is_broken: false, up, down });
        self.schedule(SECOND / 2, candidate, Event::KeepAlive(connection, 0));
        self.tell_candidate(candidate, CandidateInput::Connected(name(to)));
    }

    fn latency(&mut self, from: usize, to: usize) -> Time {
        let jitter = self.random.below(self.jitter);
        if from == to { 0 } else { self.delay + jitter + self.paths[from][to].extra_delay }
    }

    pub(super) fn send_datagram(&mut self, from: usize, to: usize, event: impl Fn() -> Event) {
        self.tally.datagrams += u64::from(from != to);
        if from == to || !self.paths[from][to].drops_datagrams && !self.random.percent(self.loss) {
            let delay = self.latency(from, to);
            self.schedule(delay, to, event());
            if from != to && self.random.percent(self.echoes) {
                let late = self.random.below(2 * SECOND);
                self.schedule(delay + late, to, event());
            }
        }
    }

    pub(super) fn send_heartbeat(
        &mut self,
        node: usize,
        to: &NodeId,
        it: Heartbeat,
        is_repeat: bool,
    ) {
        let connection = self.process(node).dialed[&number(to)];
        let input = VoterInput::Heartbeat(self.name_of(node), it);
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
        if !is_broken && self.connections[connection].up.push(self.now + delay, input) {
            self.schedule(delay, voter, Event::PumpUp(connection));
        }
    }

    pub(super) fn send_down(&mut self, node: usize, to: &NodeId, message: VoterMessage) {
        let connection = self.process(node).accepted[&number(to)];
        let Connection { candidate, is_broken, .. } = self.connections[connection];
        self.tally.messages += u64::from(candidate != node);
        let input = CandidateInput::Message(self.name_of(node), message);
        let delay = self.latency(node, candidate);
        if !is_broken && self.connections[connection].down.push(self.now + delay, input) {
            self.schedule(delay, candidate, Event::PumpDown(connection));
        }
    }

    fn name_of(&self, machine: usize) -> NodeId {
        self.names[self.machines[machine].node].clone()
    }

    /// Returns how long a message that is `due` still has to wait.
    fn remaining_wait(&mut self, connection: usize, (from, to): (usize, usize), due: Time) -> Time {
        if due > self.now || !self.paths[from][to].stalls_streams {
            return due.saturating_sub(self.now);
        } else if self.now > due + STALL_TIMEOUT {
            self.break_connection(connection, 100 * MS);
            let Connection { up, down, candidate, .. } = &mut self.connections[connection];
            if from == *candidate { up.messages.clear() } else { down.messages.clear() }
        }
        20 * MS
    }

    /// Delivers the next message to the voter. A `Hello` ends all older connections of its node.
    pub(super) fn pump_up(&mut self, connection: usize) {
        let Connection { candidate, voter, runs, .. } = self.connections[connection];
        let due = self.connections[connection].up.next_due();
        let Some(due) = due.filter(|_| self.process(voter).run == runs[1]) else { return };
        let wait = self.remaining_wait(connection, (candidate, voter), due);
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
        let Connection { candidate, voter, runs, .. } = self.connections[connection];
        let due = self.connections[connection].down.next_due();
        let Some(due) = due.filter(|_| self.process(candidate).run == runs[0]) else { return };
        let wait = self.remaining_wait(connection, (voter, candidate), due);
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
