//! This node's [`Voter`] and [`Candidate`], connected to each other and to those of its peers. Pure.

use super::story;
use kube_vip_cluster::peers::{PeerEvent, PeerMessage, Route};
use kube_vip_holds::{
    Candidate, CandidateInput, CandidateOutput, HoldEvent, Instant, Members, NodeId, Router,
    RouterFrame, RunId, Timing, Voter, VoterInput, VoterOutput,
};
use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

pub(crate) enum SessionOutput {
    Send(NodeId, PeerMessage, Route),
    Hold(HoldEvent),
    SaveLease(Duration),
    ToRouter(Router, RouterFrame),
    /// The other node that has the VIP.
    Holder(IpAddr, Option<NodeId>),
}

pub(crate) struct Sessions {
    me: NodeId,
    pub voter: Voter,
    pub candidate: Candidate,
    /// The voter allows no longer lease, whatever another node's file says. If this node loses its
    /// disk, its own file is all that says how long it must grant nothing.
    pub max_lease: Duration,
    outputs: VecDeque<SessionOutput>,
}

impl Sessions {
    pub(crate) fn new(
        me: NodeId,
        run: RunId,
        timing: Timing,
        saved_lease: Duration,
        now: Instant,
    ) -> Self {
        let mut candidate = Candidate::new(me.clone(), run, timing);
        // The candidate also bids at this node's own voter, which is always reachable.
        candidate.handle(CandidateInput::Connected(me.clone()), now);

        let voter = Voter::new(run, saved_lease, now);
        Self { me, voter, candidate, max_lease: timing.lease, outputs: VecDeque::new() }
    }

    pub(crate) fn handle_voter(&mut self, input: VoterInput, now: Instant) {
        self.voter.handle(input, now);
        self.exchange(Route::Datagram, now);
    }

    pub(crate) fn handle_candidate(&mut self, input: CandidateInput, now: Instant) {
        self.candidate.handle(input, now);
        self.exchange(Route::Datagram, now);
    }

    /// Passes a peer's message, or a change of its connection, to this node's voter and candidate.
    pub(crate) fn handle_peer(&mut self, peer: NodeId, event: PeerEvent, now: Instant) {
        match event {
            // Only the candidate is told. The voter learns of the peer from the peer's `Hello`.
            PeerEvent::Connected => self.handle_candidate(CandidateInput::Connected(peer), now),
            PeerEvent::Disconnected => {
                self.voter.handle(VoterInput::Disconnected(peer.clone()), now);
                self.handle_candidate(CandidateInput::Disconnected(peer), now);
            }
            PeerEvent::Message(message, route) => {
                self.deliver(peer, message, now);
                self.exchange(route, now);
            }
        }
    }

    pub(crate) fn set_members(&mut self, members: Members, now: Instant) {
        self.voter.handle(VoterInput::Members(members.clone()), now);
        self.handle_candidate(CandidateInput::Members(members), now);
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.voter.handle(VoterInput::Timeout, now);
        self.handle_candidate(CandidateInput::Timeout, now);
    }

    pub(crate) fn poll_output(&mut self) -> Option<SessionOutput> {
        self.outputs.pop_front()
    }

    pub(crate) fn next_deadline(&self) -> Instant {
        self.candidate.next_deadline().min(self.voter.next_deadline().unwrap_or(Instant::NEVER))
    }

    /// Returns until when this node, if it is one of a pair and has just started, lowers its bids.
    ///
    /// It can't take a VIP before its own voter votes. In a crash loop it never gets that far, but
    /// its bids would keep the partner's vote from the partner. They recover just before the voter
    /// votes, so that `prefer` decides if both nodes start together.
    pub(crate) fn starting_until(&self, timing: Timing) -> Option<Instant> {
        let votes_from = self.voter.quiet_until()?;
        self.candidate.is_in_pair().then(|| votes_from - timing.heartbeat / 4)
    }

    /// Gives a message to this node's voter or candidate. `PeerMessage::Candidate` and
    /// `PeerMessage::Voter` are named after the sender, so each goes to the opposite role.
    fn deliver(&mut self, from: NodeId, message: PeerMessage, now: Instant) {
        story::tell_message(&from, &self.me, &message);
        match message {
            PeerMessage::Candidate(message) => {
                self.voter.handle(VoterInput::Message(from, message), now)
            }
            PeerMessage::Heartbeat(mut heartbeat) => {
                // docs/safety.md: "A voter limits each lease to what its own file allows".
                heartbeat.lease = heartbeat.lease.min(self.max_lease);
                self.voter.handle(VoterInput::Heartbeat(from, heartbeat), now)
            }
            PeerMessage::Voter(message) => {
                self.candidate.handle(CandidateInput::Message(from, message), now)
            }
            PeerMessage::Ack(ack) => self.candidate.handle(CandidateInput::Ack(from, ack), now),
            // The driver handles these messages itself.
            PeerMessage::History(_)
            | PeerMessage::Facts(_)
            | PeerMessage::Clients(_)
            | PeerMessage::Cordons(_) => {}
        }
    }

    /// Passes on the outputs of this node's candidate and voter, until neither has any left.
    ///
    /// The voter's acknowledgements of heartbeats are sent by `ack_route`, so that each can go back
    /// the way its heartbeat has come.
    fn exchange(&mut self, ack_route: Route, now: Instant) {
        loop {
            if let Some(output) = self.candidate.poll_output() {
                self.pass_on_candidate_output(output, now);
            } else if let Some(output) = self.voter.poll_output() {
                self.pass_on_voter_output(output, ack_route, now);
            } else {
                return;
            }
        }
    }

    fn pass_on_candidate_output(&mut self, output: CandidateOutput, now: Instant) {
        match output {
            CandidateOutput::Message(to, message) => {
                self.send(to, PeerMessage::Candidate(message), Route::Connection, now);
            }
            CandidateOutput::Heartbeat { to, mut heartbeat, is_repeat } => {
                // Send a repeated heartbeat over the TCP connection as well as by UDP, because a
                // firewall may block UDP.
                if is_repeat && to != self.me {
                    let tcp_copy = PeerMessage::Heartbeat(heartbeat.clone());
                    self.send(to.clone(), tcp_copy, Route::Connection, now);

                    // Backdate the UDP heartbeat, so that the voter answers the TCP copy even if
                    // the UDP heartbeat arrives first. A voter only answers a heartbeat that is
                    // newer than the last one that it has received.
                    heartbeat.sent_at -= Duration::from_nanos(1);
                }
                self.send(to, PeerMessage::Heartbeat(heartbeat), Route::Datagram, now);
            }
            CandidateOutput::Hold(event) => self.outputs.push_back(SessionOutput::Hold(event)),
            CandidateOutput::ToRouter(router, frame) => {
                self.outputs.push_back(SessionOutput::ToRouter(router, frame))
            }
        }
    }

    fn pass_on_voter_output(&mut self, output: VoterOutput, ack_route: Route, now: Instant) {
        match output {
            VoterOutput::Message(to, message) => {
                self.send(to, PeerMessage::Voter(message), Route::Connection, now)
            }
            VoterOutput::Ack(to, ack) => self.send(to, PeerMessage::Ack(ack), ack_route, now),
            VoterOutput::Save(lease) => self.outputs.push_back(SessionOutput::SaveLease(lease)),
            VoterOutput::Holder(vip, holder) => {
                // The core only wants to know of holders other than this node.
                let other = holder.filter(|id| *id != self.me);
                self.outputs.push_back(SessionOutput::Holder(vip, other));
            }
        }
    }

    /// Queues a message for a peer, or delivers it directly if it is addressed to this node.
    fn send(&mut self, to: NodeId, message: PeerMessage, route: Route, now: Instant) {
        if to == self.me {
            self.deliver(to, message, now);
        } else {
            // Log only messages from this node's voter. The candidate sends the same bid to every
            // voter, and `deliver` already logs the copy that goes to this node's own voter.
            if matches!(message, PeerMessage::Voter(_)) {
                story::tell_message(&self.me, &to, &message);
            }
            self.outputs.push_back(SessionOutput::Send(to, message, route));
        }
    }
}
