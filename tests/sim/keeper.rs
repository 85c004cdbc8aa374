//! A keeper process: the product's own decisions (an [`AddressKeeper`] per address and a
//! [`KeeperLifecycle`]) in a loop that sends requests to the simulated kernel, waits for its
//! replies, and can be stopped or killed at any point.

use super::clock::{Clock, MS, Time};
use super::kernel::{Event, GuardTime, KernelReply, KernelRequest, LANS, interface_of};
use super::pipe::Renewals;
use kube_vip_holds::Hold;
use kube_vip_keeper::LanHello;
use kube_vip_keeper::decisions::{
    AddressKeeper, AddressKeeperConfig, FenceDeadline, FenceTime, KeeperAction, KeeperInput,
    KeeperLifecycle, KernelDeadline, ShutdownProgress, common_fence_timeouts,
};
use kube_vip_keeper::fence::MIN_FENCE_TIMEOUT_MS;
use kube_vip_keeper::frames::FrameKind;
use kube_vip_keeper::{FromKeeper, HoldId, KeeperOrder, ToKeeper};
use kube_vip_sys::clock::Instant;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// Number of orders that fit into the socket.
const SOCKET_CAPACITY: usize = 250;
/// How many messages of one kind are read before the others get their turn.
const MAX_READS_PER_TURN: usize = 64;

/// What the keeper wants the world to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeeperRequest {
    Kernel(KernelRequest),
    /// The keeper doesn't wait for the reply.
    Transaction(KernelRequest),
    Report(FromKeeper),
    Notice(IpAddr, HoldId),
    /// Broadcast it on this interface.
    Hello(u32, LanHello),
    Kill,
    Exit {
        gone: bool,
    },
    /// Wake the keeper at this (true) time.
    Wake(Time),
}

/// An address of the keeper.
struct KeptAddress {
    address: IpAddr,
    machine: AddressKeeper,
    in_kernel: KernelDeadline,
    /// `machine` waits for the transaction that is in progress.
    is_in_transaction: bool,
}

impl KeptAddress {
    fn wanted(&self) -> Option<FenceDeadline> {
        let until = FenceTime::At(self.machine.fence_deadline()?);
        Some(FenceDeadline { until, only_arp: false })
    }

    fn answer_fence(&mut self, result: Result<Instant, i32>, local: Instant) {
        if self.machine.is_awaiting_fence() {
            self.machine.handle_input(KeeperInput::FenceAnswer(result), local);
        }
    }
}

/// One run of a keeper.
pub struct Keeper {
    pub run: u64,
    rows: Vec<KeptAddress>,
    process: KeeperLifecycle,
    clock: Clock,
    renewals: Rc<Renewals>,
    orders: VecDeque<ToKeeper>,
    events: VecDeque<Event>,
    hellos: VecDeque<(u32, LanHello)>,
    /// Signals and the end of its daemon.
    signals: VecDeque<KeeperInput>,
    /// Index of the address that is processed next. After the last one comes the work for all
    /// addresses together.
    at: usize,
    /// The earliest time at which one of the processed addresses needs attention.
    wake: Option<Instant>,
    fence: bool,
    dump: bool,
    answer: Option<KernelReply>,
    /// Result of a transaction, which may arrive during a system call.
    fence_answer: Option<KernelReply>,
    /// When the transaction began that is in progress.
    transaction: Option<Instant>,
    /// How long after a renewal the common deadline ends: normally, and if heartbeats were lost.
    common_timeouts: [Duration; 2],
    /// The common deadline in the kernel.
    common: Instant,
    /// The common deadline has been renewed, or could not be, and a transaction may have to follow.
    has_renewed: bool,
    /// Inside a system call: the keeper does nothing until the reply.
    pub in_call: bool,
    /// SIGKILL arrived during a system call that waits for a kernel lock. The keeper dies, and its
    /// end of the socket closes, only when that call has finished.
    pub dying: bool,
    /// Stopped by SIGSTOP.
    pub paused: bool,
    blocked: bool,
    /// When it started or last continued after a pause.
    pub awake_since: Time,
    /// Another machine uses the addresses and answers requests for them.
    pub in_use: bool,
    /// Injected fault: deadlines don't reach the keeper's logic.
    pub forgets_deadlines: bool,
}

/// The keeper's surroundings when it starts.
pub struct Start<'a> {
    pub run: u64,
    pub addresses: &'a [IpAddr],
    pub hold: Duration,
    pub clock: Clock,
    pub now: Time,
    /// For each interface: it exists, and it is up.
    pub links: [(bool, bool); 2],
    pub has_fence: bool,
}

impl Keeper {
    pub fn new(start: &Start<'_>, renewals: Rc<Renewals>) -> Self {
        let row = |address: &IpAddr| {
            let set = AddressKeeperConfig {
                max_hold: start.hold,
                announce: true,
                address: *address,
                has_peers: true,
            };
            KeptAddress {
                address: *address,
                machine: AddressKeeper::new(set),
                in_kernel: KernelDeadline::default(),
                is_in_transaction: false,
            }
        };
        let mut keeper = Self {
            run: start.run,
            rows: start.addresses.iter().map(row).collect(),
            process: KeeperLifecycle::default(),
            clock: start.clock,
            renewals,
            orders: VecDeque::new(),
            events: VecDeque::new(),
            hellos: VecDeque::new(),
            signals: VecDeque::new(),
            at: 0,
            wake: None,
            fence: false,
            dump: false,
            answer: None,
            fence_answer: None,
            transaction: None,
            common_timeouts: common_fence_timeouts(start.hold),
            common: Instant::default(),
            has_renewed: false,
            in_call: false,
            dying: false,
            paused: false,
            blocked: false,
            awake_since: start.now,
            in_use: false,
            forgets_deadlines: false,
        };
        let local = start.clock.show(start.now);
        if start.has_fence {
            keeper.send_to_all(KeeperInput::FenceAnswer(Ok(local)), local);
        }
        let errno = if start.has_fence { 0 } else { libc::EOPNOTSUPP };
        keeper.process.on_fence_changed(errno, true);
        for (n, row) in keeper.rows.iter_mut().enumerate() {
            row.machine.handle_input(KeeperInput::Lan(Some(LANS[interface_of(n)])), local);
        }
        keeper.send_links(start.links, local);
        keeper
    }

    fn send_links(&mut self, links: [(bool, bool); 2], local: Instant) {
        for (n, row) in self.rows.iter_mut().enumerate() {
            let (present, up) = links[interface_of(n)];
            row.machine.handle_input(KeeperInput::Link { present, up }, local);
        }
    }

    /// Receives an order through the socket. If that is full, the order replaces the last one,
    /// unless that is a probe.
    pub fn order(&mut self, order: ToKeeper) {
        let is_probe = |order: &ToKeeper| matches!(order, ToKeeper::Address(_, KeeperOrder::Probe));
        if self.orders.len() >= SOCKET_CAPACITY && !self.orders.back().is_some_and(is_probe) {
            self.orders.pop_back();
        }
        self.orders.push_back(order);
    }

    pub fn event(&mut self, event: Event) {
        self.events.push_back(event);
    }

    pub fn signal(&mut self, input: KeeperInput) {
        self.signals.push_back(input);
    }

    pub fn answered(&mut self, reply: KernelReply) {
        if matches!(reply, KernelReply::Fenced { .. }) {
            self.fence_answer = Some(reply);
        } else {
            self.answer = Some(reply);
            self.in_call = false;
        }
    }

    /// Returns when the current hold ends, according to the keeper.
    pub fn until(&self, vip: usize) -> Time {
        self.rows[vip].machine.current_hold().map_or(0, |hold| self.clock.when(hold.until))
    }

    /// Returns true if it is neither paused nor inside a system call.
    pub fn runs(&self) -> bool {
        !self.paused && !self.in_call
    }

    /// Runs until the keeper needs something from the world, and returns that. Call it again,
    /// except after `Kernel` and `Wake`.
    pub fn step(&mut self, now: Time, links: [(bool, bool); 2]) -> KeeperRequest {
        let local = self.clock.show(now);
        if let Some(reply) = self.answer.take() {
            self.take_answer(reply, local);
        }
        if let Some(reply) = self.fence_answer.take() {
            self.take_answer(reply, local);
        }
        loop {
            if let Some((lan, hello)) = self.hellos.pop_front() {
                return KeeperRequest::Hello(lan, hello);
            }
            while self.at < self.rows.len() {
                match self.serve(self.at, local) {
                    Ok(at) => self.wake = at.into_iter().chain(self.wake).min(),
                    Err(want) => return want,
                }
                self.at += 1;
            }
            self.at = 0;
            let wake = self.wake.take();
            if std::mem::take(&mut self.fence) {
                if let Some(request) = self.write_fence(local) {
                    return request;
                }
                continue;
            }
            if std::mem::take(&mut self.dump) {
                return self.call(KernelRequest::Dump);
            }
            let progress = self.rows.iter().map(|row| row.machine.shutdown_progress());
            match self.process.next_action(local, || ShutdownProgress::combine(progress)) {
                KeeperAction::SendReport(report) => return KeeperRequest::Report(report),
                KeeperAction::KillDaemon => return KeeperRequest::Kill,
                KeeperAction::Exit { gone } => return KeeperRequest::Exit { gone },
                KeeperAction::Wait(at) if !self.read(local, links) => {
                    let at = at.into_iter().chain(wake).min();
                    return KeeperRequest::Wake(at.map_or(Time::MAX, |at| self.clock.when(at)));
                }
                _ => {}
            }
        }
    }

    /// Handles one address until it has to wait: for the work done for all addresses together, or
    /// until the returned time.
    fn serve(&mut self, row: usize, local: Instant) -> Result<Option<Instant>, KeeperRequest> {
        loop {
            self.renew(row, local);
            let r = &mut self.rows[row];
            match r.machine.next_action(local) {
                KeeperAction::ChangeAddress(change) => {
                    let lifetime = r.machine.address_lifetime().as_nanos() as Time;
                    return Err(self.call(KernelRequest::Change(row, change, lifetime)));
                }
                KeeperAction::WriteFence => self.fence = true,
                KeeperAction::DumpAddresses => self.dump = true,
                KeeperAction::SendReleaseProof { hold } => {
                    return Err(KeeperRequest::Notice(r.address, hold));
                }
                KeeperAction::SendReport(report) => return Err(KeeperRequest::Report(report)),
                KeeperAction::Wait(at) => return Ok(at),
                KeeperAction::SendFrame(FrameKind::Probe) if self.in_use => {
                    r.machine.handle_input(KeeperInput::Claim([2, 0, 0, 0, 0, 9]), local)
                }
                KeeperAction::SendFrame(_)
                | KeeperAction::CloseConnections
                | KeeperAction::KillDaemon
                | KeeperAction::Exit { .. } => {} // announcements aren't simulated
            }
        }
    }

    /// Reads the newest deadline of the current hold from shared memory.
    fn renew(&mut self, row: usize, local: Instant) {
        let forgets = self.forgets_deadlines;
        let KeptAddress { address, machine, .. } = &mut self.rows[row];
        let Some(running) = machine.current_hold() else { return };
        self.renewals.look(*address, running.id, |latest| {
            if running.until < latest.until {
                let order = understood(KeeperOrder::Hold(latest), forgets);
                machine.handle_input(KeeperInput::Order(order), local);
            }
            machine.current_hold().map(|hold| hold.until)
        });
    }

    /// As the real keeper does: renews the common deadline, and then writes the others if necessary.
    fn write_fence(&mut self, local: Instant) -> Option<KeeperRequest> {
        if !std::mem::take(&mut self.has_renewed) {
            self.rows.iter_mut().for_each(|row| row.machine.renew_fence_early());
            let is_allowed = |timeout: &&Duration| {
                let common = local + **timeout;
                self.rows.iter().all(|row| row.in_kernel.allows_renewal(row.wanted(), common))
            };
            let is_held =
                |row: &KeptAddress| row.machine.fence_deadline().is_some_and(|until| until > local);
            if self.rows.iter().any(is_held)
                && let Some(timeout) = self.common_timeouts.iter().find(is_allowed)
            {
                self.common = local + *timeout;
                let time = self.clock.span(timeout.as_nanos() as Time);
                return Some(self.call(KernelRequest::RenewFence(time)));
            }
        }
        let [long, short] = self.common_timeouts;
        let must_start = self.common <= local;
        let common = if must_start { local + long } else { self.common.max(local + short) };
        let is_right = |row: &KeptAddress| {
            !row.machine.is_awaiting_fence() && row.in_kernel.is_right(row.wanted(), common)
        };
        if self.transaction.is_some() || self.rows.iter().all(is_right) {
            return None;
        }
        for row in &mut self.rows {
            row.in_kernel.start_change(row.wanted(), common);
            row.is_in_transaction = row.machine.is_awaiting_fence();
        }
        // Whole milliseconds, and 0 if the time is too short to be exact.
        let time = |until: Instant| match (until - local).as_millis() as u64 {
            ms if ms < MIN_FENCE_TIMEOUT_MS => 0,
            ms => self.clock.span(ms * MS),
        };
        let guard_time = |row: &KeptAddress| match row.in_kernel.next()?.until {
            FenceTime::Common => Some(GuardTime::Common),
            FenceTime::At(until) => Some(GuardTime::Own(time(until))),
        };
        let rows = self.rows.iter().enumerate();
        let guards = rows.filter_map(|(n, row)| Some((n, guard_time(row)?))).collect();
        let start = must_start.then(|| self.clock.span(long.as_nanos() as Time));
        if must_start {
            self.common = common;
        }
        self.transaction = Some(local);
        Some(KeeperRequest::Transaction(KernelRequest::Fence(guards, start)))
    }

    fn take_answer(&mut self, reply: KernelReply, local: Instant) {
        match reply {
            KernelReply::Errno(errno) => {
                self.renew(self.at, local);
                self.rows[self.at].machine.handle_input(KeeperInput::KernelAnswer(errno), local);
            }
            KernelReply::Renewed(is_renewed) => {
                (self.fence, self.has_renewed) = (true, true);
                if !is_renewed {
                    self.common = Instant::default();
                    return;
                }
                let common = self.common;
                for row in self.rows.iter_mut().filter(|row| row.in_kernel.is_common()) {
                    row.answer_fence(Ok(common), local);
                }
            }
            KernelReply::Fenced { errno, again } => {
                if again {
                    self.rows[0].machine.handle_input(KeeperInput::FenceLost, local);
                }
                if errno != 0 {
                    self.common = Instant::default();
                }
                let started_at = self.transaction.take().unwrap_or(local);
                let result = if errno == 0 { Ok(self.common) } else { Err(errno) };
                for row in &mut self.rows {
                    self.fence |= !row.in_kernel.finish_change(errno == 0, started_at, local);
                    let was_included = std::mem::take(&mut row.is_in_transaction);
                    let is_concerned =
                        if row.machine.is_awaiting_fence() { was_included } else { errno == 0 };
                    if is_concerned && errno != libc::ENOENT {
                        row.machine.handle_input(KeeperInput::FenceAnswer(result), local);
                    }
                    self.fence |= row.machine.is_awaiting_fence();
                }
                if errno != libc::ENOENT {
                    let is_complete = !self.rows.iter().any(|row| row.machine.lacks_fence());
                    self.process.on_fence_changed(errno, is_complete);
                }
            }
            KernelReply::Dump(present) => {
                for (row, ours) in self.rows.iter_mut().zip(present) {
                    row.machine
                        .handle_input(KeeperInput::AddressesDumped { ours, foreign: false }, local);
                }
            }
            KernelReply::Swept => {}
        }
    }

    fn call(&mut self, ask: KernelRequest) -> KeeperRequest {
        self.in_call = true;
        KeeperRequest::Kernel(ask)
    }

    /// Reads events first, like the product, then other input. Returns true if there was any.
    fn read(&mut self, local: Instant, links: [(bool, bool); 2]) -> bool {
        let mut any = false;
        while let Some(event) = self.events.pop_front() {
            any = true;
            match event {
                Event::Added(row) if self.rows[row].machine.is_holding() => {}
                Event::Added(row) | Event::Gone(row) => {
                    self.rows[row].machine.handle_input(KeeperInput::AddressEvent, local)
                }
                Event::Link => self.send_links(links, local),
            }
        }
        for _ in 0..MAX_READS_PER_TURN {
            let Some(order) = self.orders.pop_front() else { break };
            any = true;
            self.obey(order, local);
        }
        while let Some(input) = self.signals.pop_front() {
            any = true;
            self.send_to_all(input, local);
        }
        any
    }

    fn obey(&mut self, message: ToKeeper, local: Instant) {
        match message {
            ToKeeper::Address(address, order) => {
                let input = KeeperInput::Order(understood(order, self.forgets_deadlines));
                let row = self.rows.iter_mut().find(|row| row.address == address);
                row.into_iter().for_each(|row| row.machine.handle_input(input, local));
            }
            ToKeeper::SayHello { lan, hello } => self.hellos.push_back((lan, hello)),
            ToKeeper::DelayStop(_) => {}
            ToKeeper::Reload => self.process.queue_report(FromKeeper::Reloaded(Ok(()))),
        }
    }

    fn send_to_all(&mut self, input: KeeperInput, local: Instant) {
        self.process.handle_input(input, local);
        self.rows.iter_mut().for_each(|row| row.machine.handle_input(input, local));
    }

    /// Called when a report has been put into the daemon's socket.
    pub fn reported(&mut self, message: &FromKeeper, now: Time) {
        let local = self.clock.show(now);
        match message {
            FromKeeper::Address(address, _) => {
                let row = self.rows.iter_mut().find(|row| row.address == *address);
                row.into_iter()
                    .for_each(|row| row.machine.handle_input(KeeperInput::ReportSent, local));
            }
            FromKeeper::Hello { .. } => {} // it isn't in a queue
            _ => self.process.handle_input(KeeperInput::ReportSent, local),
        }
    }

    /// Called when the daemon's socket becomes full, or has room again.
    pub fn blocked(&mut self, blocked: bool, now: Time) {
        if std::mem::replace(&mut self.blocked, blocked) != blocked {
            self.send_to_all(KeeperInput::SocketFull(blocked), self.clock.show(now));
        }
    }

    pub fn daemon_closed(&mut self, now: Time) {
        self.send_to_all(KeeperInput::DaemonClosed, self.clock.show(now));
    }
}

fn understood(order: KeeperOrder, forgets_deadlines: bool) -> KeeperOrder {
    match order {
        KeeperOrder::Hold(hold) if forgets_deadlines => {
            KeeperOrder::Hold(Hold { until: hold.until + Duration::from_secs(3600), ..hold })
        }
        order => order,
    }
}
