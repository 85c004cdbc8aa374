//! A router with a neighbour entry for each address, and the agreements of a pair.

use super::{Event, MS, OwnEvent, Time, World, address};
use kube_vip_holds::{CandidateInput, EchoKind, RouterFrame, Statement, TieBreaker};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Machines have their own addresses from here on.
const OWN_ADDRESSES: u32 = 0xff00;

#[derive(Default)]
pub struct RouterHost {
    /// The machine that each entry names.
    pub entries: BTreeMap<IpAddr, usize>,
    /// By machine.
    pub cables: [Cable; 2],
    /// It drops pings from an address that isn't their sender's.
    pub drops_objections: bool,
    pub writes: u64,
    pub pings: u64,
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
    pub fn repair(&mut self) {
        (self.loss, self.delay) = Default::default();
    }
}

impl World {
    /// A kernel writes the entry whenever it sends ARP from an address.
    pub fn send_arp(&mut self, node: usize, address: IpAddr) {
        if self.answers(node, address) && !self.machines[node].agreements.is_empty() {
            self.send_to_router(node, address, RouterFrame::Write);
        }
    }

    pub(super) fn send_to_router(&mut self, node: usize, address: IpAddr, frame: RouterFrame) {
        let cable = &mut self.router.cables[node];
        if !self.random.percent(cable.loss[0]) {
            let delay = self.delay + self.random.below(cable.delay[0]);
            cable.last_arrival = cable.last_arrival.max(self.now + delay);
            let delay = cable.last_arrival - self.now;
            self.schedule(delay, node, Event::AtRouter(address, frame));
        }
    }

    pub(super) fn arrive_at_router(&mut self, from: usize, shared: IpAddr, frame: RouterFrame) {
        self.trace(|| format!("router < {from} {shared} {frame:?}"));
        let RouterFrame::Echo(echo) = frame else {
            self.router.writes += 1;
            self.router.entries.insert(shared, from);
            return;
        };
        self.router.pings += 1;
        let to = match echo.kind {
            EchoKind::Ping => Some(from),
            EchoKind::Objection(_) => Some(1 - from).filter(|_| !self.router.drops_objections),
            EchoKind::Read | EchoKind::Knock | EchoKind::Test => self.resolve(shared),
        };
        if let Some(to) = to.filter(|to| !self.random.percent(self.router.cables[*to].loss[1])) {
            let delay = self.delay + self.random.below(self.router.cables[to].delay[1]);
            let input = CandidateInput::Echo(shared, echo, address(OWN_ADDRESSES + from as u32));
            self.schedule(delay, to, Event::ToCandidate(input));
        }
    }

    /// Without an entry, the router asks the network, and the ping is lost.
    fn resolve(&mut self, address: IpAddr) -> Option<usize> {
        let known = self.router.entries.get(&address).copied();
        if known.is_none() {
            (0..2).for_each(|node| self.send_arp(node, address));
        }
        known
    }

    /// Lets a node propose a tie-breaker for an address, until it proposes another or none.
    pub fn propose(&mut self, node: usize, address: IpAddr, proposal: Option<TieBreaker>) {
        self.machines[node].proposals.insert(address, proposal);
    }

    /// Saves new terms, uses those in force, and tells the other node.
    pub(super) fn agree(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if machine.proposals.is_empty() {
            return;
        }
        let now = machine.clock(self.now);
        let process = machine.process.as_mut().expect("only running machines get events");
        let revise = |(address, proposal): (&IpAddr, &Option<TieBreaker>)| {
            let theirs = process.statements.iter().find(|it| it.address == *address);
            let version = &machine.members.version;
            Some((
                *address,
                process.agreements.revise(*address, theirs, version, proposal.clone())?,
            ))
        };
        let is_starting =
            process.agreements.statements(now).is_empty() && !machine.agreements.is_empty();
        if !machine.is_disk_full && !is_starting {
            machine.agreements = machine.proposals.iter().filter_map(revise).collect();
        }
        process.agreements.use_saved(machine.agreements.clone(), machine.saved_lease, now);
        let statements: Vec<Statement> = process.agreements.statements(now);
        for Statement { address, .. } in &statements {
            let terms = self.process(node).agreements.in_force(*address).cloned();
            self.tell_candidate(node, CandidateInput::Terms(*address, terms));
        }
        if let Some(run) = self.machines[1 - node].process.as_ref().map(|it| it.run) {
            let event = || Event::Own(run, OwnEvent::Statements(statements.clone()));
            self.send_datagram(node, 1 - node, event);
        }
        self.schedule_own(100 * MS, node, OwnEvent::Agree);
    }
}
