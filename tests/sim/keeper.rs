//! A keeper process: the product's own decisions ([`Deadlines`], an [`VipKeeper`] per address and
//! a [`KeeperLifecycle`]) in a loop that sends requests to the simulated kernel, waits for its
//! replies, and can be stopped or killed at any point.
//!
//! Unlike the real loop, it only looks at addresses for which something has happened.

use super::clock::{Clock, Time, ns};
use super::host::Host;
use super::kernel::{Event, Kernel, KernelRequest, interface_of};
use super::setup::{Setup, address_of, vip_of};
use kube_vip_keeper::decisions::{
    Deadlines, KeeperAction, KeeperInput, KeeperLifecycle, PerSource, SourceLimits,
    TransactionKind, VipKeeper, VipKeeperConfig, VipPresence,
};
use kube_vip_keeper::frames::FrameKind;
use kube_vip_keeper::shared_deadlines::SharedDeadlines;
use kube_vip_keeper::{FromKeeper, HoldSource, KeeperOrder, ToKeeper};
use kube_vip_sys::clock::Instant;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

const SOURCE: HoldSource = HoldSource::Sessions;
/// After this time, the work for all VIPs together doesn't wait for further single ones.
const TURN: Duration = Duration::from_millis(12);

/// What the keeper wants the world to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeeperRequest {
    Report(FromKeeper),
    ExitNotice,
    Kill,
    Exit {
        gone: bool,
    },
    /// Wake the keeper at this (true) time.
    Wake(Time),
}

/// A system call that the loop waits for.
enum Call {
    Change(usize),
    /// For these addresses.
    Dump(Vec<usize>),
}

/// The addresses, and which of them have which property.
#[derive(Default)]
struct Rows {
    all: Vec<VipKeeper>,
    /// They may have an action.
    due: BTreeSet<usize>,
    timers: BTreeSet<(Instant, usize)>,
    to_dump: Vec<usize>,
    /// They need a [`TransactionKind::Update`], or a [`TransactionKind::Clear`].
    to_update: BTreeSet<usize>,
    to_clear: BTreeSet<usize>,
    /// They need the deadline, and some also have a long lifetime.
    users: BTreeSet<usize>,
    long_lived: BTreeSet<usize>,
}

impl Rows {
    fn change<T>(&mut self, row: usize, change: impl FnOnce(&mut VipKeeper) -> T) -> T {
        let address = &mut self.all[row];
        let result = change(address);
        for (set, is_in) in [
            (&mut self.due, true),
            (&mut self.to_update, address.needs_fence_change(TransactionKind::Update)),
            (&mut self.to_clear, address.needs_fence_change(TransactionKind::Clear)),
            (&mut self.users, address.uses_source(SOURCE)),
            (&mut self.long_lived, address.uses_source(SOURCE) && address.has_long_lifetime()),
        ] {
            _ = if is_in { set.insert(row) } else { set.remove(&row) };
        }
        result
    }

    fn tell(&mut self, row: usize, input: KeeperInput, local: Instant) {
        self.change(row, |address| address.handle_input(input, local));
    }

    fn tell_all(&mut self, input: KeeperInput, local: Instant) {
        (0..self.all.len()).for_each(|row| self.tell(row, input, local));
    }
}

/// One run of a keeper.
pub struct Keeper {
    pub run: u64,
    rows: Rows,
    process: KeeperLifecycle,
    pub deadlines: Deadlines,
    words: Arc<SharedDeadlines>,
    limits: PerSource<SourceLimits>,
    /// The last deadline that it has followed, in true time.
    pub until: Time,
    clock: Clock,
    pub orders: VecDeque<ToKeeper>,
    pub events: VecDeque<Event>,
    /// Signals, the end of its daemon, and changes of the daemon's socket.
    pub signals: VecDeque<KeeperInput>,
    turn_end: Instant,
    /// With its result, once the kernel has answered.
    call: Option<(Call, Option<i32>)>,
    /// The addresses that the transaction in progress changes.
    transaction: Option<Vec<usize>>,
    transaction_result: Option<i32>,
    has_tables: bool,
    /// The tables were deleted after the last transaction began.
    are_tables_deleted: bool,
    /// The address that the last report is from.
    reporter: Option<usize>,
    /// The daemon's socket is full.
    pub is_blocked: bool,
    /// SIGKILL arrived during a system call that waits for a kernel lock. The keeper dies, and its
    /// end of the socket closes, only when that call has finished.
    pub dying: bool,
    /// Stopped by SIGSTOP.
    pub paused: bool,
    /// When it started or last continued after a pause.
    pub awake_since: Time,
    /// When it will be woken next.
    pub wake_at: Time,
    /// Another machine uses the addresses and answers requests for them.
    in_use: bool,
}

impl Keeper {
    pub fn new(host: &Host, setup: &Setup, words: Arc<SharedDeadlines>, now: Time) -> Self {
        let max_hold = setup.hold() * if host.other_timing { 3 } else { 1 };
        let row = |vip| {
            let address = address_of(vip);
            VipKeeper::new(VipKeeperConfig {
                max_hold,
                announce: true,
                address,
                has_peers: true,
                is_service: vip >= setup.vips.len(),
            })
        };
        let mut keeper = Self {
            run: host.runs,
            rows: Rows { all: (0..setup.addresses()).map(row).collect(), ..Rows::default() },
            process: KeeperLifecycle::default(),
            deadlines: Deadlines::new([max_hold; 3]),
            words,
            limits: Default::default(),
            until: 0,
            clock: host.clock,
            orders: VecDeque::new(),
            events: [Event::Link].into(),
            signals: VecDeque::new(),
            turn_end: Instant::default(),
            call: None,
            transaction: None,
            transaction_result: None,
            has_tables: false,
            are_tables_deleted: false,
            reporter: None,
            is_blocked: false,
            dying: false,
            paused: false,
            awake_since: now,
            wake_at: Time::MAX,
            in_use: setup.in_use,
        };
        keeper.process.defend_node_address(host.clock.show(now));
        keeper
    }

    /// Receives the result of a request: 0 or an errno.
    pub fn answered(&mut self, request: &KernelRequest, errno: i32) {
        match (request, &mut self.call) {
            (KernelRequest::Fence { .. }, _) => self.transaction_result = Some(errno),
            (_, Some((_, result))) => *result = Some(errno),
            (_, None) => unreachable!("nobody has asked"),
        }
    }

    /// Returns true if the loop is inside a system call.
    pub fn is_in_call(&self) -> bool {
        matches!(self.call, Some((_, None)))
    }

    /// Runs until the keeper needs something from the world, and returns that. Call it again,
    /// except after `Wake`.
    pub fn step(&mut self, now: Time, kernel: &mut Kernel) -> KeeperRequest {
        let local = self.clock.show(now);
        loop {
            self.keep_deadline(local, kernel);
            if self.is_in_call() {
                return self.wait([]);
            }
            self.read_limits(local);
            self.take_answers(local, kernel);
            self.read(local, kernel);
            if let Some(&row) = self.rows.due.first().filter(|_| local < self.turn_end) {
                match self.serve(row, local, kernel) {
                    Some(report) => return KeeperRequest::Report(report),
                    None => continue,
                }
            }
            self.turn_end = local + TURN;
            if self.work_for_all(local, kernel) {
                continue;
            }
            match self.process.next_action(local, || self.rows.all.iter().all(|row| row.is_gone()))
            {
                KeeperAction::SendReport(report) => {
                    self.reporter = None;
                    return KeeperRequest::Report(report);
                }
                KeeperAction::SendExitNotice => return KeeperRequest::ExitNotice,
                KeeperAction::KillDaemon => return KeeperRequest::Kill,
                KeeperAction::Exit { gone } => return KeeperRequest::Exit { gone },
                KeeperAction::Wait(at) => {
                    let rows_at = self.rows.timers.first().map(|(at, _)| *at);
                    return self.wait([at, rows_at, self.deadlines.next_transaction_time(local)]);
                }
                _ => {}
            }
        }
    }

    fn wait<const N: usize>(&self, times: [Option<Instant>; N]) -> KeeperRequest {
        let at = times.into_iter().flatten().chain(self.deadlines.next_look()).min();
        KeeperRequest::Wake(at.map_or(Time::MAX, |at| self.clock.when(at)))
    }

    /// The real keeper has a thread for this, so it also happens during a system call.
    fn keep_deadline(&mut self, local: Instant, kernel: &mut Kernel) {
        if self.deadlines.is_due(SOURCE, local) {
            self.words.read(SOURCE, |deadline, withdrawn| {
                let until = self.deadlines.follow(SOURCE, deadline, withdrawn, local);
                self.until = if until > local { self.clock.when(until) } else { self.until };
                until
            });
            self.deadlines.renew(SOURCE, local, |renewal| kernel.renew_timer(ns(renewal.timeout)));
        }
    }

    /// Tells all addresses the limits. Returns false if they know them.
    fn read_limits(&mut self, local: Instant) -> bool {
        let limits = self.deadlines.limits();
        let are_new = std::mem::replace(&mut self.limits, limits) != limits;
        if are_new {
            self.rows.tell_all(KeeperInput::Limits(limits), local);
        }
        are_new
    }

    /// Carries out the next action of an address, unless that is a report.
    fn serve(&mut self, row: usize, local: Instant, kernel: &mut Kernel) -> Option<FromKeeper> {
        match self.rows.change(row, |address| address.next_action(local)) {
            KeeperAction::ChangeAddress(change) => {
                let lifetime = ns(self.rows.all[row].vip_lifetime());
                kernel.ask(KernelRequest::Change(row, change, lifetime), self.run);
                self.call = Some((Call::Change(row), None));
            }
            KeeperAction::DumpAddresses => self.rows.to_dump.push(row),
            KeeperAction::SendReport(report) => {
                self.reporter = Some(row);
                return Some(report);
            }
            KeeperAction::Wait(at) => {
                self.rows.due.remove(&row);
                self.rows.timers.extend(at.map(|at| (at, row)));
            }
            KeeperAction::SendFrame(FrameKind::Probe) if self.in_use => {
                self.rows.tell(row, KeeperInput::Claim([2, 0, 0, 0, 0, 9]), local);
            }
            // A worker that waits for a transaction doesn't answer in time.
            KeeperAction::CloseConnections if self.transaction.is_none() => {
                self.rows.tell(row, KeeperInput::ConnectionsClosed, local)
            }
            _ => {} // announcements aren't simulated
        }
        None
    }

    /// Returns false if nothing is left to do for the VIPs.
    fn work_for_all(&mut self, local: Instant, kernel: &mut Kernel) -> bool {
        self.write_fence(local, kernel);
        if !self.rows.to_dump.is_empty() {
            kernel.ask(KernelRequest::Dump, self.run);
            self.call = Some((Call::Dump(std::mem::take(&mut self.rows.to_dump)), None));
            return true;
        }
        if self.rows.users.is_empty() {
            self.deadlines.on_source_unused(SOURCE);
        } else if self.rows.long_lived.is_empty() {
            self.deadlines.on_lifetimes_short(SOURCE);
        }
        self.keep_deadline(local, kernel);
        self.read_limits(local) || !self.rows.due.is_empty() || self.deadlines.needs_transaction()
    }

    fn write_fence(&mut self, local: Instant, kernel: &mut Kernel) {
        if self.transaction.is_some() {
            return;
        }
        self.keep_deadline(local, kernel);
        self.read_limits(local);
        let needing = |kind| match kind {
            TransactionKind::Clear => &self.rows.to_clear,
            _ => &self.rows.to_update,
        };
        let has_changes = |kind| !needing(kind).is_empty();
        let Some(next) = self.deadlines.start_transaction(self.has_tables, has_changes, local)
        else {
            return;
        };
        let creates_tables = !self.has_tables || next.kind == TransactionKind::Recreate;
        let rows: Vec<usize> = if creates_tables {
            (0..self.rows.all.len()).collect()
        } else {
            needing(next.kind).iter().copied().collect()
        };
        let entry = |&row: &usize| {
            self.rows.all[row].start_fence_change(next.kind);
            (row, self.rows.all[row].fence().next)
        };
        let entries = rows.iter().map(entry).collect();
        let timer = next.timers[SOURCE as usize].map(|until| ns(until - local));
        kernel.ask(KernelRequest::Fence { creates_tables, entries, timer }, self.run);
        (self.transaction, self.are_tables_deleted) = (Some(rows), false);
    }

    fn take_answers(&mut self, local: Instant, kernel: &mut Kernel) {
        match self.call.take() {
            Some((Call::Change(row), Some(errno))) => {
                self.rows.tell(row, KeeperInput::KernelAnswer(errno), local)
            }
            Some((Call::Dump(rows), _)) => {
                for row in rows {
                    let seen = VipPresence { ours: kernel.is_present(row), ..Default::default() };
                    self.rows.tell(row, KeeperInput::AddressesDumped(seen), local);
                }
            }
            _ => {}
        }
        let Some(errno) = self.transaction_result.take() else { return };
        let must_repeat = errno == libc::ENOENT || errno == 0 && self.are_tables_deleted;
        self.has_tables = errno == 0 && !must_repeat;
        let state = self.deadlines.finish_transaction((!must_repeat).then_some(errno), local);
        if let Some(errno) = state {
            self.process.on_fence_changed(errno);
        }
        for row in self.transaction.take().unwrap_or_default() {
            self.rows.change(row, |address| address.finish_fence_change(self.has_tables));
        }
        self.keep_deadline(local, kernel);
        self.read_limits(local);
    }

    /// Reads events first, like the product, then other input.
    fn read(&mut self, local: Instant, kernel: &mut Kernel) {
        while let Some(event) = self.events.pop_front() {
            match event {
                Event::Added(row) if self.rows.all[row].is_holding() => {}
                Event::Added(row) | Event::Gone(row) => {
                    self.rows.tell(row, KeeperInput::AddressEvent, local)
                }
                Event::Link => self.read_links(local, kernel),
                Event::TablesDeleted => (self.has_tables, self.are_tables_deleted) = (false, true),
            }
        }
        while let Some(message) = self.orders.pop_front() {
            match message {
                ToKeeper::Vip(address, order) => {
                    if let KeeperOrder::Hold { hold, source } = order {
                        self.deadlines.begin_hold(source, hold, address.is_ipv6());
                        self.keep_deadline(local, kernel);
                        self.read_limits(local);
                    }
                    self.rows.tell(vip_of(address), KeeperInput::Order(order), local);
                }
                ToKeeper::Router(..) | ToKeeper::LeftVip(..) | ToKeeper::OtherKeeperNeeds(_) => {}
                ToKeeper::Announce => self.rows.tell_all(KeeperInput::Announce, local),
                ToKeeper::Ping => self.process.queue_report(FromKeeper::Pong),
                ToKeeper::DelayStop(delay) => self.process.delay_exit(delay),
                ToKeeper::Reload { .. } | ToKeeper::ReloadLists | ToKeeper::ReloadServices(_) => {
                    self.process.queue_report(FromKeeper::Reloaded(Ok(())))
                }
            }
        }
        while let Some(input) = self.signals.pop_front() {
            self.process.handle_input(input, local);
            self.rows.tell_all(input, local);
        }
        while let Some(&(_, row)) = self.rows.timers.first().filter(|(at, _)| *at <= local) {
            self.rows.timers.pop_first();
            self.rows.due.insert(row);
        }
    }

    fn read_links(&mut self, local: Instant, kernel: &Kernel) {
        for row in 0..self.rows.all.len() {
            let (present, up) = kernel.links()[interface_of(row)];
            if !present {
                self.rows.tell(row, KeeperInput::AddressEvent, local);
            }
            self.rows.tell(row, KeeperInput::Link { present, up }, local);
        }
    }

    /// Called when the last report has been put into the daemon's socket.
    pub fn reported(&mut self, now: Time) {
        match self.reporter {
            Some(row) => self.rows.tell(row, KeeperInput::ReportSent, self.clock.show(now)),
            None => self.process.handle_input(KeeperInput::ReportSent, self.clock.show(now)),
        }
    }
}
