//! A model of the kernel for the tests. Time only passes when a test says so.

use super::*;
use kube_vip_holds::Deadline;
use std::net::{IpAddr, Ipv4Addr};

pub(super) const HOLD: Duration = Duration::from_millis(190);
pub(super) const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
/// Ends any hold, because it contains an older id than all of them.
pub(super) const RELEASE: KeeperOrder = KeeperOrder::Release { hold: id(0) };
pub(super) const SOURCE: HoldSource = HoldSource::Sessions;
pub(super) const A: HoldId = id(1);
pub(super) const B: HoldId = id(2);
pub(super) const MAC: frames::MacAddress = [2, 0, 0, 0, 0, 9];

pub(super) const fn id(number: u64) -> HoldId {
    HoldId(number)
}

pub(super) fn at(ms: u64) -> Instant {
    Instant::from_nanos(1_000_000_000 + ms * 1_000_000)
}

pub(super) const CONFIG: VipKeeperConfig = VipKeeperConfig {
    max_hold: HOLD,
    announce: false,
    address: VIP,
    has_peers: false,
    is_service: false,
};

/// The kernel fence, with the timer of [`SOURCE`].
#[derive(Default)]
pub(super) struct Kernel {
    /// The result of transactions.
    pub errno: i32,
    /// `lo` is down.
    pub loses_frames: bool,
    /// How long a transaction waits for that of another program.
    pub delay: Duration,
    pub entry: Option<FenceEntry>,
    pub timer: Instant,
    pub renewals: usize,
    pub transactions: usize,
}

impl Kernel {
    fn renew(&mut self, renewal: Renewal, now: Instant) -> Option<TimerEnd> {
        self.renewals += 1;
        if now < self.timer && !self.loses_frames {
            self.timer = now + renewal.timeout;
        }
        (now < self.timer).then_some(TimerEnd { earliest: self.timer, latest: self.timer })
    }

    /// Returns true if more than ARP packets may be blocked.
    pub(super) fn is_guarded(&self) -> bool {
        self.entry.is_some_and(|entry| !entry.only_arp)
    }

    pub(super) fn is_open(&self, now: Instant) -> bool {
        self.entry.is_none_or(|entry| entry.source.is_some() && now < self.timer)
    }
}

/// A [`VipKeeper`] with a simulated kernel and daemon, and a record of all its actions.
pub(super) struct World {
    pub keeper: VipKeeper,
    pub lifecycle: KeeperLifecycle,
    pub deadlines: Deadlines,
    /// What the daemon has written to shared memory.
    pub deadline: Deadline,
    pub withdrawn: HoldId,
    /// The newest hold that was ordered, and the time that the keeper follows.
    newest: HoldId,
    pub followed: Instant,
    pub has_copy: bool,
    pub ours: bool,
    pub foreign: bool,
    pub lifetime: Duration, // that the kernel gave the address
    pub errno: i32,         // result of the next changes
    pub slow: Duration,     // how long each change takes
    pub now: Instant,
    pub reports: Vec<KeeperReport>,
    pub stop_reports: u32,
    pub changes: Vec<(AddressChange, Instant)>,
    pub fence: Kernel,
    pub fenced: bool, // the last reported state of the fence
    pub fence_reports: Vec<i32>,
    pub notices: Vec<Instant>,
    /// For each time that connections were closed: true if the address was there.
    pub closings: Vec<bool>,
    /// It never closes the connections.
    pub is_worker_stuck: bool,
    pub frames: Vec<frames::FrameKind>,
    pub killed: bool,
    pub exit: Option<bool>,
    pub wake: Option<Instant>,
}

impl World {
    pub(super) fn new(announce: bool) -> Self {
        Self::with(VipKeeperConfig { announce, ..CONFIG })
    }

    pub(super) fn with(config: VipKeeperConfig) -> Self {
        Self::with_fence_errno(config, 0)
    }

    pub(super) fn with_fence_errno(config: VipKeeperConfig, errno: i32) -> Self {
        let keeper = VipKeeper::new(config);
        let mut w = Self {
            keeper,
            lifecycle: KeeperLifecycle::default(),
            deadlines: Deadlines::new([config.max_hold; 3]),
            deadline: Deadline::default(),
            withdrawn: id(0),
            newest: id(0),
            followed: at(0),
            has_copy: false,
            ours: false,
            foreign: false,
            lifetime: Duration::ZERO,
            errno: 0,
            slow: Duration::ZERO,
            now: at(0),
            reports: vec![],
            stop_reports: 0,
            changes: vec![],
            fence: Kernel { errno, ..Kernel::default() },
            fenced: false,
            fence_reports: vec![],
            notices: vec![],
            closings: vec![],
            is_worker_stuck: false,
            frames: vec![],
            killed: false,
            exit: None,
            wake: None,
        };
        if config.has_peers {
            w.lifecycle.defend_node_address(at(3_600_000)); // no frames during the test
        }
        w.input(KeeperInput::Link { present: true, up: true });
        assert_eq!(w.take_reports(), [KeeperReport::Link { up: true }]);
        w.fence_reports.clear();
        w
    }

    pub(super) fn input(&mut self, input: KeeperInput) {
        self.keeper.handle_input(input, self.now);
        self.lifecycle.handle_input(input, self.now);
        self.run_actions();
    }

    /// Writes the deadline, and orders the hold if it is new.
    pub(super) fn order(&mut self, hold: HoldId, until: u64) {
        self.deadline = Deadline { until: at(until), is_fenced: self.fenced }; // the peers know it
        if hold > self.newest {
            self.newest = hold;
            self.send_hold(hold);
        } else {
            self.deadlines.on_new_deadline();
            self.run_actions();
        }
    }

    pub(super) fn send_hold(&mut self, hold: HoldId) {
        self.deadlines.begin_hold(SOURCE, hold, false);
        self.keep_deadline();
        self.input(KeeperInput::Order(KeeperOrder::Hold { hold, source: SOURCE }));
    }

    fn keep_deadline(&mut self) {
        if self.deadlines.is_due(SOURCE, self.now) {
            self.followed = self.deadlines.follow(SOURCE, self.deadline, self.withdrawn, self.now);
            self.deadlines.renew(SOURCE, self.now, |renewal| self.fence.renew(renewal, self.now));
        }
        if self.keeper.limits != self.deadlines.limits() {
            self.keeper.handle_input(KeeperInput::Limits(self.deadlines.limits()), self.now);
        }
    }

    /// Returns true if the addresses may have something to do afterwards.
    fn write_fence(&mut self) -> bool {
        let has_changes = |kind| self.keeper.needs_fence_change(kind);
        let Some(transaction) = self.deadlines.start_transaction(true, has_changes, self.now)
        else {
            if !self.keeper.uses_source(SOURCE) {
                self.deadlines.on_source_unused(SOURCE);
            } else if !self.keeper.has_long_lifetime() {
                self.deadlines.on_lifetimes_short(SOURCE);
            }
            return self.deadlines.is_due(SOURCE, self.now);
        };
        self.keeper.start_fence_change(transaction.kind);
        let (errno, delay) = (self.fence.errno, std::mem::take(&mut self.fence.delay));
        self.fence.transactions += 1;
        self.now += delay;
        if errno == 0 {
            self.fence.entry = self.keeper.fence().next;
            let timer = transaction.timers[SOURCE as usize];
            self.fence.timer = timer.map_or(self.fence.timer, |until| until + delay);
        }
        let state = self.deadlines.finish_transaction(Some(errno), self.now);
        if let Some(errno) = state {
            self.lifecycle.on_fence_changed(errno);
        }
        self.keeper.finish_fence_change(errno == 0);
        true
    }

    fn check_action(&self, action: KeeperAction) {
        use AddressChange::{Add, Remove, Renew};
        if matches!(
            action,
            KeeperAction::ChangeAddress(Add | Renew)
                | KeeperAction::SendFrame(frames::FrameKind::Announce)
        ) {
            let is_valid = self.keeper.hold.is_some_and(|hold| hold.id > self.withdrawn);
            assert!(is_valid && self.now < self.followed, "{action:?} without a running hold");
        }
        let is_new = !self.keeper.is_holding() && self.deadline.is_fenced;
        if action == KeeperAction::ChangeAddress(Add) && is_new {
            assert!(self.fence.entry.is_some(), "added without the fence that the peers count on");
            let late = self.followed + Duration::from_millis(5);
            assert!(!self.fence.is_open(late), "added while the fence outlasts the hold");
        }
        if action == KeeperAction::ChangeAddress(Remove) && self.has_copy {
            assert!(!self.fence.is_open(self.now), "the copy answers beside the next holder");
        }
    }

    pub(super) fn run_actions(&mut self) {
        for _ in 0..1000 {
            self.keep_deadline();
            let next = match self.keeper.next_action(self.now) {
                KeeperAction::Wait(_) if self.write_fence() => continue,
                KeeperAction::Wait(wake) => self.lifecycle_action(wake),
                next => next,
            };
            self.check_action(next);
            match next {
                KeeperAction::CloseConnections => {
                    self.closings.push(self.ours);
                    if !self.is_worker_stuck {
                        self.keeper.handle_input(KeeperInput::ConnectionsClosed, self.now);
                    }
                }
                KeeperAction::SendExitNotice => {
                    assert!(!self.ours, "the exit notice is wrong: the address is there");
                    self.notices.push(self.now);
                }
                KeeperAction::ChangeAddress(change) => {
                    self.changes.push((change, self.now));
                    self.now += self.slow;
                    let lifetime = self.keeper.vip_lifetime();
                    let errno = self.kernel(change);
                    if errno == 0 {
                        self.lifetime = lifetime;
                    }
                    self.keep_deadline();
                    self.keeper.handle_input(KeeperInput::KernelAnswer(errno), self.now);
                }
                KeeperAction::DumpAddresses => self.keeper.handle_input(
                    KeeperInput::AddressesDumped(VipPresence {
                        ours: self.ours,
                        foreign: self.foreign,
                        has_copy: self.has_copy,
                    }),
                    self.now,
                ),
                KeeperAction::SendFrame(kind) => self.frames.push(kind),
                KeeperAction::SendReport(FromKeeper::Vip(_, r)) => {
                    self.reports.push(r);
                    self.keeper.handle_input(KeeperInput::ReportSent, self.now);
                }
                KeeperAction::SendReport(FromKeeper::Fence { errno }) => {
                    self.fenced = errno == 0;
                    self.fence_reports.push(errno);
                    self.lifecycle.handle_input(KeeperInput::ReportSent, self.now);
                }
                KeeperAction::SendReport(_) => {
                    self.stop_reports += 1;
                    self.lifecycle.handle_input(KeeperInput::ReportSent, self.now);
                }
                KeeperAction::KillDaemon => self.killed = true,
                KeeperAction::Exit { gone } => return self.exit = Some(gone),
                KeeperAction::Wait(wake) => {
                    assert!(wake.is_none_or(|t| t > self.now), "a wake-up in the past would spin");
                    return self.wake = wake;
                }
            }
        }
        panic!("there is always another action: {:?}", self.keeper);
    }

    /// Returns the next action of the process, when the address has nothing to do until `wake`.
    fn lifecycle_action(&mut self, wake: Option<Instant>) -> KeeperAction {
        match self.lifecycle.next_action(self.now, || self.keeper.is_gone()) {
            KeeperAction::Wait(at) => {
                let fence = self.deadlines.next_transaction_time(self.now);
                let times = [wake, at, fence, self.deadlines.next_look()];
                KeeperAction::Wait(times.into_iter().flatten().min())
            }
            next => next,
        }
    }

    pub(super) fn kernel(&mut self, change: AddressChange) -> i32 {
        match (self.errno, change) {
            (0, AddressChange::Add) if self.ours => libc::EEXIST,
            (0, AddressChange::Add | AddressChange::Renew) => {
                self.ours = true;
                0
            }
            (0, AddressChange::Remove) => {
                if std::mem::take(&mut self.ours) {
                    0
                } else {
                    libc::EADDRNOTAVAIL
                }
            }
            (errno, _) => errno,
        }
    }

    /// Lets time pass. The keeper only runs at the times that it asked for.
    pub(super) fn run_until(&mut self, ms: u64) {
        while let Some(wake) = self.wake.filter(|t| *t <= at(ms) && self.exit.is_none()) {
            self.now = self.now.max(wake);
            self.run_actions();
        }
        self.now = self.now.max(at(ms));
    }

    pub(super) fn take_reports(&mut self) -> Vec<KeeperReport> {
        std::mem::take(&mut self.reports)
    }

    pub(super) fn take_changes(&mut self) -> Vec<AddressChange> {
        std::mem::take(&mut self.changes).into_iter().map(|(c, _)| c).collect()
    }
}

pub(super) fn removed(hold: HoldId, why: RemovalReason) -> KeeperReport {
    KeeperReport::Removed { hold, why, took: Duration::ZERO }
}

pub(super) fn held(hold: HoldId) -> KeeperReport {
    KeeperReport::Held { hold, took: Duration::ZERO }
}

pub(super) fn refused(hold: HoldId, why: RefusalReason) -> KeeperReport {
    KeeperReport::Refused { hold, why }
}
