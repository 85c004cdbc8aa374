//! The lines with which `--log debug` tells how a VIP has found its holder. Only changes are logged, and
//! so no heartbeat. docs/glossary.md explains the words.

use kube_vip_cluster::peers::PeerMessage;
use kube_vip_common::text::join_all;
use kube_vip_holds::{
    Bid, Candidate, CandidateMessage, Fitness, Grant, NodeId, Recall, Stance, VoterMessage,
};
use kube_vip_status::{Cause, Obstacle};
use log::debug;
use std::net::IpAddr;

/// The first message of a connection repeats all bids or grants. Only so many of them are logged.
const MAX_REPEATED: usize = 20;

/// Logs a message from a candidate to a voter, or back.
pub(super) fn tell_message(from: &NodeId, to: &NodeId, message: &PeerMessage) {
    match message {
        PeerMessage::Candidate(message) => tell_candidate_message(from, to, message),
        PeerMessage::Voter(message) => tell_voter_message(from, to, message),
        PeerMessage::Heartbeat(_)
        | PeerMessage::Ack(_)
        | PeerMessage::History(_)
        | PeerMessage::Cordons(_)
        | PeerMessage::Facts(_)
        | PeerMessage::Clients(_) => {}
    }
}

/// Logs a message that `candidate` has sent to `voter`. A `Hello` repeats all bids of the
/// candidate, so only its first few are logged.
fn tell_candidate_message(candidate: &NodeId, voter: &NodeId, message: &CandidateMessage) {
    match message {
        CandidateMessage::Hello { bids, .. } => {
            for (vip, bid) in bids.iter().take(MAX_REPEATED) {
                tell_bid(*vip, candidate, bid);
            }
        }
        CandidateMessage::Bid { vip, bid: Some(bid) } => tell_bid(*vip, candidate, bid),
        CandidateMessage::Bid { vip, bid: None } => {
            debug!("{vip}: {candidate} withdraws its bid")
        }
        CandidateMessage::Return { vip, .. } => {
            debug!("{vip}: {candidate} returns the grant of {voter}")
        }
    }
}

/// Logs a message that `voter` has sent to `candidate`. A `Welcome` repeats all grants to the
/// candidate, so only its first few are logged.
fn tell_voter_message(voter: &NodeId, candidate: &NodeId, message: &VoterMessage) {
    match message {
        VoterMessage::Welcome { grants, .. } => {
            for (grant, _) in grants.iter().take(MAX_REPEATED) {
                tell_grant(voter, candidate, grant);
            }
        }
        VoterMessage::Grant(grant) => tell_grant(voter, candidate, grant),
        VoterMessage::Recall { vip, recall: None } => {
            debug!("{vip}: {voter} withdraws its recall from {candidate}")
        }
        VoterMessage::Recall { vip, recall: Some(Recall::Unused) } => {
            debug!("{vip}: {voter} recalls its grant from {candidate}, which doesn't use it")
        }
        VoterMessage::Recall { vip, recall: Some(Recall::Move { to, reason }) } => {
            debug!(
                "{vip}: {voter} recalls its grant from {candidate}, for {to} ({})",
                reason.code()
            )
        }
        VoterMessage::Members(_) => {}
    }
}

fn tell_bid(vip: IpAddr, candidate: &NodeId, bid: &Bid) {
    debug!("{vip}: {candidate} bids: {}", describe_bid(bid));
}

/// Describes a bid for the debug log: the bidder's fitness, its stance, and its advantages.
fn describe_bid(bid: &Bid) -> String {
    let stance = match bid.stance {
        Stance::Probation => "a standby that has only just become fit",
        Stance::Returning => "the holder until it lost its quorum",
        Stance::Standby => "a standby",
        Stance::Acquiring => "acquiring",
        Stance::Holding => "holding",
        Stance::Leaving(reason) => &format!("leaving ({})", reason.code()),
    };

    let mut words = vec![describe_fitness(bid.fitness), stance];
    if bid.has_anchor {
        words.push("has the first VIP of the group");
    }
    if bid.handover > 0 {
        words.push("named by a handover");
    }
    if bid.preference > 0 {
        words.push("in `prefer`");
    }
    join_all(words)
}

fn describe_fitness(fitness: Fitness) -> &'static str {
    match fitness {
        Fitness::Stopping => "stopping",
        Fitness::Unable => "unable",
        Fitness::Cordoned => "unwilling",
        Fitness::Poor => "the last choice",
        Fitness::Unsteady => "the second choice",
        Fitness::Fit => "fit",
    }
}

fn tell_grant(voter: &NodeId, candidate: &NodeId, grant: &Grant) {
    let vip = grant.vip;
    match &grant.previous {
        Some(last) => debug!(
            "{vip}: {voter} grants it to {candidate}, the best bidder; {} had it until {:.1?} ago ({})",
            last.node,
            last.ago,
            last.reason.code()
        ),
        None => debug!("{vip}: {voter} grants it to {candidate}, the best bidder"),
    }
}

/// Logs how fit this node is for a VIP, given the VIP's new worst obstacle.
pub(super) fn tell_obstacle(vip: IpAddr, obstacle: Option<Obstacle>) {
    match obstacle {
        // The obstacle concerns the service that runs behind the VIP, and not the VIP itself.
        Some(obstacle) if obstacle.is_behind_vip() => {
            debug!(
                "{vip}: this node is {}, until its checks pass ({})",
                describe_fitness(obstacle.fitness()),
                obstacle.code()
            )
        }
        Some(obstacle) => {
            let cause = Cause::from(obstacle).summarize("this node");
            debug!("{vip}: this node is {}: {cause}", describe_fitness(obstacle.fitness()))
        }
        None => debug!("{vip}: this node is fit"),
    }
}

/// Logs that this node has gained or lost its quorum.
pub(super) fn tell_quorum(candidate: Option<&Candidate>) {
    let Some(candidate) = candidate else { return };
    let state = if candidate.can_acquire() { "has a quorum" } else { "has lost its quorum" };
    debug!("this node {state}; the voters that answer: [{}]", join_all(candidate.usable_votes()));
}
