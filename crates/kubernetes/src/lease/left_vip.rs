//! Decides when a VIP goes that the Go program has left on this machine. Pure.
//!
//! Such an address still serves clients, and may be the only way to the API. So it stays until a node
//! is about to replace it, or until it is of no use.

use super::MAX_DURATION;
use super::thread::LeaseEvent;
use kube_vip_sys::clock::Instant;

/// Who has the Lease of a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeftVipHolder {
    /// This very process.
    ThisNode,
    /// A process on another machine, which is configured for the VIP.
    OtherMachine,
    /// Nobody, or another process on this machine, or the Lease wasn't read yet.
    NoSuccessor,
}

/// What the requests about a Lease have shown about this machine's API server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OwnServerState {
    /// It works, or wasn't asked. It may deny the requests, or the credentials may be unusable.
    #[default]
    NotDown,
    /// Nothing listens at its port of the node address.
    Closed,
    /// Since then, each request has timed out or got a server error, as it does without etcd.
    FailingSince(Instant),
}

impl OwnServerState {
    /// Returns the state after an event of the Lease's thread.
    pub fn after(self, event: &LeaseEvent, now: Instant) -> Self {
        match event {
            LeaseEvent::OwnServer(false) => Self::Closed,
            LeaseEvent::OwnServer(true) | LeaseEvent::OwnServerError { is_server_fault: false } => {
                Self::NotDown
            }
            LeaseEvent::OwnServerError { is_server_fault: true } => match self {
                Self::FailingSince(_) => self,
                Self::NotDown | Self::Closed => Self::FailingSince(now),
            },
            LeaseEvent::Response(_) | LeaseEvent::GoProgramEnded => self,
        }
    }
}

/// All that the decision about one left VIP depends on.
#[derive(Clone, Copy, Debug)]
pub struct LeftVipFacts {
    /// Who has the VIP's Lease.
    pub holder: LeftVipHolder,
    /// The state of this machine's API server.
    pub own_server: OwnServerState,
    /// Only the left address keeps this node from holding the VIP.
    pub could_replace: bool,
    /// An API server listens at the left address.
    pub answers_at_vip: bool,
}

/// Why a left VIP goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeftVipReason {
    /// This node has taken the Lease, and adds the VIP again at once.
    TakenHere,
    /// The holder of the Lease can't take the VIP while this machine answers for it.
    TakenElsewhere,
    /// Clients get no use out of the address.
    ServerDown,
}

impl LeftVipFacts {
    /// Returns why the address has to go now, or `None` if it stays.
    pub fn reason_to_remove(&self, now: Instant) -> Option<LeftVipReason> {
        let is_server_down = match self.own_server {
            OwnServerState::NotDown => false,
            // A server may listen only at the VIP, or at another port than the configured one.
            OwnServerState::Closed => !self.answers_at_vip,
            // No holder would have lost its Lease in a shorter stall.
            OwnServerState::FailingSince(since) => now >= since + MAX_DURATION,
        };

        match self.holder {
            LeftVipHolder::OtherMachine => Some(LeftVipReason::TakenElsewhere),
            LeftVipHolder::ThisNode if self.could_replace => Some(LeftVipReason::TakenHere),
            _ if is_server_down => Some(LeftVipReason::ServerDown),
            _ => None,
        }
    }
}

impl std::fmt::Display for LeftVipReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::TakenHere => "this node has taken the Lease",
            Self::TakenElsewhere => "another machine has the Lease",
            Self::ServerDown => "the API server here is down",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::LeftVipHolder::{NoSuccessor, OtherMachine, ThisNode};
    use super::LeftVipReason::{ServerDown, TakenElsewhere, TakenHere};
    use super::OwnServerState::{Closed, FailingSince, NotDown};
    use super::*;

    #[test]
    fn only_unbroken_faults_of_the_server_add_up() {
        let [first, later] = [1, 2].map(Instant::from_nanos);
        let fault = LeaseEvent::OwnServerError { is_server_fault: true };
        let denial = LeaseEvent::OwnServerError { is_server_fault: false };

        let failing = NotDown.after(&fault, first).after(&fault, later);
        assert_eq!(failing, FailingSince(first));
        assert_eq!(failing.after(&denial, later), NotDown);
        assert_eq!(failing.after(&LeaseEvent::OwnServer(true), later), NotDown);
    }

    #[test]
    fn a_left_vip_stays_while_it_serves_clients_and_has_no_successor() {
        let second = |number: u64| Instant::from_nanos(number * 1_000_000_000);
        let waiting = LeftVipFacts {
            holder: NoSuccessor,
            own_server: NotDown,
            could_replace: true,
            answers_at_vip: false,
        };

        for (facts, expected) in [
            (waiting, None),
            (LeftVipFacts { holder: OtherMachine, ..waiting }, Some(TakenElsewhere)),
            (LeftVipFacts { holder: ThisNode, ..waiting }, Some(TakenHere)),
            (LeftVipFacts { holder: ThisNode, could_replace: false, ..waiting }, None),
            (LeftVipFacts { own_server: Closed, ..waiting }, Some(ServerDown)),
            (LeftVipFacts { own_server: Closed, answers_at_vip: true, ..waiting }, None),
            (LeftVipFacts { own_server: FailingSince(second(86)), ..waiting }, None),
            (LeftVipFacts { own_server: FailingSince(second(85)), ..waiting }, Some(ServerDown)),
        ] {
            assert_eq!(facts.reason_to_remove(second(100)), expected, "{facts:?}");
        }
    }
}
