//! A router's neighbour entry for an address, used as a lock with a lease.
//!
//! The entry names one machine at a time. A node *writes* it by asking for the router's MAC address
//! in the name of the shared address. It *reads* it with a ping from the shared address: the reply
//! goes to the machine in the entry.
//!
//! 1. A holder has the lock until four fifths of a lease after it sent an answered read.
//! 2. Any other node needs two answered reads after its last write, the second one sent a whole
//!    lease after the first answer. It must have its own vote for all that time.
//!
//! Nobody else writes this node's MAC address, so the entry has named it for the whole lease. The
//! other node has then had no answered read and no vote of this one, and its hold has ended.
//!
//! A write takes clients away from a holder. So a node first *knocks*, with a read whose reply goes
//! to the holder. That one objects with a ping from the knocking node's own address. Safety doesn't
//! depend on this.

use crate::{Instant, Router, fingerprint};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

/// Switches that inspect ARP close a port at 15 frames a second.
const MAX_WRITES_PER_SECOND: usize = 8;

/// A frame for a router, about one shared address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RouterFrame {
    Write,
    Echo(Echo),
}

/// The content of a ping. Only a reply from the router's MAC address to this node's counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Echo {
    pub kind: EchoKind,
    /// A random number that stands for the process that asks.
    pub asker: u64,
    /// The time on its clock.
    pub sent_at: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum EchoKind {
    Read,
    Knock,
    /// A read by the node without the address. The reply has to arrive at the holder.
    Test,
    /// From the asker's own address. A node that doesn't hear the router mustn't write.
    Ping,
    /// The answer to a knock, from the own address of its asker.
    Objection(IpAddr),
}

/// What a node wants from the router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Idle,
    /// It has its own vote, and would take the address.
    Challenger,
    /// From this time on, the other node's vote is late or missing.
    Holder {
        alone_at: Instant,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Waiting {
        until: Instant,
    },
    Knocked {
        at: Instant,
        is_heard: bool,
    },
    Written {
        at: Instant,
    },
    /// The first read was answered at this time.
    Named {
        since: Instant,
    },
    Won,
    /// A challenger may have left its MAC address in the entry, so reads outlast the need for them.
    Holding {
        reads_until: Instant,
    },
}

#[derive(Clone, Debug, Hash)]
pub(super) struct RouterLock {
    pub router: Router,
    asker: u64,
    step: Step,
    /// When the newest read was sent, and the newest one that counts.
    read_at: Instant,
    answered: Instant,
    written_at: Instant,
    /// When the read was sent that shows whether the entry has followed the address to this node.
    proof: Option<Instant>,
    pub frames: Vec<RouterFrame>,
}

/// When the last writes for all addresses were sent.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct WriteBudget(VecDeque<Instant>);

impl WriteBudget {
    fn has_room(&mut self, now: Instant) -> bool {
        self.0.retain(|at| now < *at + Duration::from_secs(1));
        self.0.len() < MAX_WRITES_PER_SECOND
    }
}

impl RouterLock {
    pub fn new(router: Router, asker: u64) -> Self {
        let [until, read_at, answered, written_at] = [Instant::default(); 4];
        let (step, frames) = (Step::Waiting { until }, Vec::new());
        Self { router, asker, step, read_at, answered, written_at, proof: None, frames }
    }

    /// Returns until when the other node can't get the lock, whatever the clocks do.
    pub fn valid_until(&self) -> Instant {
        match self.step {
            Step::Won | Step::Holding { .. } if self.answered > Instant::default() => {
                self.answered + self.hold_time()
            }
            _ => Instant::default(),
        }
    }

    /// Returns true if this node has knocked, and no holder has objected in time.
    pub fn is_unopposed(&self, now: Instant) -> bool {
        match self.step {
            Step::Waiting { .. } => false,
            Step::Knocked { at, .. } => now >= at + self.router.read_interval(),
            _ => true,
        }
    }

    /// Tests a write, before the address is announced. The other node has had it until now.
    pub fn prove_writes(&mut self, budget: &mut WriteBudget, now: Instant) {
        self.write(budget, now);
        self.read(now);
        self.proof = Some(now);
    }

    /// Handles a reply. Returns true if it proves that the entry follows writes.
    pub fn handle_echo(&mut self, echo: Echo, askers_address: IpAddr, now: Instant) -> bool {
        let Echo { kind, asker, sent_at } = echo;
        let (is_own, was_sent) = (asker == self.asker, sent_at <= self.read_at);
        match (kind, &mut self.step) {
            (EchoKind::Knock, Step::Waiting { .. } | Step::Knocked { .. }) => {}
            (EchoKind::Knock, _) if !is_own => {
                let kind = EchoKind::Objection(askers_address);
                self.frames.push(RouterFrame::Echo(Echo { kind, ..echo }));
            }
            _ if !is_own => {}
            (EchoKind::Ping, Step::Knocked { at, is_heard }) => *is_heard |= sent_at == *at,
            (EchoKind::Objection(_), Step::Holding { .. }) => {}
            (EchoKind::Objection(_), _) => self.give_up(now),
            (EchoKind::Read, Step::Written { at }) if was_sent && sent_at >= *at => {
                self.step = Step::Named { since: now };
            }
            (EchoKind::Read, Step::Named { since })
                if was_sent && sent_at >= *since + self.router.lease =>
            {
                (self.step, self.answered) = (Step::Won, sent_at);
            }
            (EchoKind::Read, Step::Holding { .. }) if was_sent => {
                self.answered = self.answered.max(sent_at);
                return self.proof.take_if(|at| *at == sent_at).is_some();
            }
            _ => {}
        }
        false
    }

    /// Sends what is due. Returns when to call this again, unless something happens before.
    pub fn act(&mut self, role: Role, budget: &mut WriteBudget, now: Instant) -> Instant {
        match (role, self.step) {
            (Role::Holder { alone_at }, _) => self.keep(alone_at, budget, now),
            (Role::Idle, Step::Waiting { .. }) => Instant::NEVER,
            (Role::Idle, _) | (Role::Challenger, Step::Holding { .. }) => {
                self.step = Step::Waiting { until: now };
                self.act(role, budget, now)
            }
            (Role::Challenger, _) => self.challenge(budget, now),
        }
    }

    fn keep(&mut self, alone_at: Instant, budget: &mut WriteBudget, now: Instant) -> Instant {
        let reads_until = match self.step {
            _ if now >= alone_at => now + self.router.lease,
            Step::Holding { reads_until } => reads_until,
            _ => now,
        };
        self.step = Step::Holding { reads_until };
        let interval = self.router.read_interval();
        if now >= reads_until {
            return alone_at;
        }
        if now >= self.read_at + interval {
            if self.answered < self.read_at && now >= self.written_at + interval * 3 / 2 {
                self.write(budget, now);
            }
            self.read(now);
        }
        self.read_at + interval
    }

    fn challenge(&mut self, budget: &mut WriteBudget, now: Instant) -> Instant {
        let interval = self.router.read_interval();
        // Each step waits for a time, and is given up if it takes too long after that.
        let begins = match self.step {
            Step::Waiting { until } if now < until => return until,
            Step::Knocked { at, .. } => at + interval,
            Step::Written { at } => at,
            Step::Named { since } => since + self.router.lease,
            Step::Won => self.answered,
            Step::Waiting { .. } | Step::Holding { .. } => {
                self.send(EchoKind::Knock, now);
                self.send(EchoKind::Ping, now);
                self.step = Step::Knocked { at: now, is_heard: false };
                now + interval
            }
        };
        match self.step {
            _ if now < begins => return begins,
            _ if now >= begins + self.hold_time() => self.give_up(now),
            Step::Knocked { is_heard: true, .. } if budget.has_room(now) => {
                self.write(budget, now);
                self.step = Step::Written { at: now };
                self.read(now);
            }
            Step::Written { .. } | Step::Named { .. }
                if self.read_at < begins || now >= self.read_at + interval =>
            {
                self.read(now)
            }
            Step::Written { .. } | Step::Named { .. } => return self.read_at + interval,
            _ => {}
        }
        now + interval
    }

    /// Waits for one to three leases, so that two challengers don't meet again.
    fn give_up(&mut self, now: Instant) {
        let random = fingerprint((self.asker ^ now.as_nanos()).to_le_bytes().into_iter());
        let percent = 100 + (random % 200) as u32;
        self.step = Step::Waiting { until: now + self.router.lease / 100 * percent };
    }

    /// A fifth of the lease allows for clocks that run 10 % fast or slow.
    fn hold_time(&self) -> Duration {
        self.router.lease * 4 / 5
    }

    fn write(&mut self, budget: &mut WriteBudget, now: Instant) {
        if budget.has_room(now) {
            budget.0.push_back(now);
            self.frames.push(RouterFrame::Write);
            self.written_at = now;
        }
    }

    fn read(&mut self, now: Instant) {
        self.send(EchoKind::Read, now);
        self.read_at = now;
    }

    fn send(&mut self, kind: EchoKind, sent_at: Instant) {
        self.frames.push(RouterFrame::Echo(Echo { kind, asker: self.asker, sent_at }));
    }
}
