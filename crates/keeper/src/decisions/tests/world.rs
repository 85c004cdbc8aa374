//! A model of the kernel for the tests. Time only passes when a test says so.

use super::*;
use std::net::{IpAddr, Ipv4Addr};

pub(super) const HOLD: Duration = Duration::from_millis(190);
pub(super) const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
/// Ends any hold, because it contains an older id than all of them.
pub(super) const RELEASE: KeeperOrder = KeeperOrder::Release { hold: id(0) };
pub(super) const A: HoldId = id(1);
pub(super) const B: HoldId = id(2);
pub(super) const MAC: frames::MacAddress = [2, 0, 0, 0, 0, 9];

pub(super) const fn id(number: u64) -> HoldId {
    HoldId { node: 1, run: 1, number }
}

pub(super) fn at(ms: u64) -> Instant {
    Instant::from_nanos(1_000_000_000 + ms * 1_000_000)
}

pub(super) const CONFIG: AddressKeeperConfig =
    AddressKeeperConfig { max_hold: HOLD, announce: false, address: VIP, has_peers: false };

/// The kernel fence.
#[derive(Default)]
pub(super) struct Kernel {
    pub(super) errno: i32,
    pub(super) failed: bool, // the last change
    pub(super) guarded: bool,
    pub(super) until: Option<Instant>,
}

impl Kernel {
    /// Returns the common deadline of all addresses.
    fn set_deadline(&mut self, until: Option<Instant>, now: Instant) -> Result<Instant, i32> {
        self.failed = self.errno != 0;
        if self.failed {
            return Err(self.errno);
        }
        let [long, short] = common_fence_timeouts(HOLD).map(|timeout| now + timeout);
        let common = match until {
            Some(until) if until < short => until, // of its own
            Some(until) if until < long => short,
            _ => long,
        };
        self.guarded = until.is_some();
        self.until = until.map(|until| until.min(common));
        Ok(common)
    }

    pub(super) fn is_open(&self, now: Instant) -> bool {
        !self.guarded || self.until.is_some_and(|until| now < until)
    }
}

/// An [`AddressKeeper`] with a simulated kernel and daemon, and a record of all its actions.
pub(super) struct World {
    pub(super) keeper: AddressKeeper,
    pub(super) lifecycle: KeeperLifecycle,
    pub(super) ours: bool,
    pub(super) foreign: bool,
    pub(super) lifetime: Duration, // that the kernel gave the address
    pub(super) errno: i32,         // result of the next changes
    pub(super) slow: Duration,     // how long each change takes
    pub(super) now: Instant,
    pub(super) reports: Vec<KeeperReport>,
    pub(super) stop_reports: u32,
    pub(super) changes: Vec<(AddressChange, Instant)>,
    pub(super) fence: Kernel,
    pub(super) fenced: bool, // the last reported state of the fence
    pub(super) fence_reports: Vec<i32>,
    pub(super) fences: Vec<(Option<Instant>, Instant)>,
    pub(super) proofs: Vec<(HoldId, Instant)>,
    /// For each time that connections were closed: true if the address was there.
    pub(super) closings: Vec<bool>,
    /// The hold during which the address was last changed.
    pub(super) added: Option<HoldId>,
    pub(super) frames: Vec<frames::FrameKind>,
    pub(super) killed: bool,
    pub(super) exit: Option<bool>,
    pub(super) wake: Option<Instant>,
}

impl World {
    pub(super) fn new(announce: bool) -> Self {
        Self::with(AddressKeeperConfig { announce, ..CONFIG })
    }

    pub(super) fn with(config: AddressKeeperConfig) -> Self {
        let keeper = AddressKeeper::new(config);
        let mut w = Self {
            keeper,
            lifecycle: KeeperLifecycle::default(),
            ours: false,
            foreign: false,
            lifetime: Duration::ZERO,
            errno: 0,
            slow: Duration::ZERO,
            now: at(0),
            reports: vec![],
            stop_reports: 0,
            changes: vec![],
            fence: Kernel::default(),
            fenced: false,
            fence_reports: vec![],
            fences: vec![],
            proofs: vec![],
            closings: vec![],
            added: None,
            frames: vec![],
            killed: false,
            exit: None,
            wake: None,
        };
        w.input(KeeperInput::FenceAnswer(Ok(at(0))));
        w.set_fence_errno(0);
        w.input(KeeperInput::Link { present: true, up: true });
        assert_eq!(w.take_reports(), [KeeperReport::Link { up: true }]);
        w.fence_reports.clear();
        w
    }

    /// Sets the result of all changes of the fence, and reports it like the one of another address.
    pub(super) fn set_fence_errno(&mut self, errno: i32) {
        self.fence.errno = errno;
        self.lifecycle.on_fence_changed(errno, true);
        self.run_actions();
    }

    pub(super) fn input(&mut self, input: KeeperInput) {
        self.keeper.handle_input(input, self.now);
        self.lifecycle.handle_input(input, self.now);
        self.run_actions();
    }

    pub(super) fn order(&mut self, hold: HoldId, until: u64) {
        let fenced = self.fenced; // the peers know it by then
        self.input(KeeperInput::Order(KeeperOrder::Hold(Hold {
            id: hold,
            until: at(until),
            fenced,
        })));
    }

    pub(super) fn run_actions(&mut self) {
        for _ in 0..1000 {
            let next = match self.keeper.next_action(self.now) {
                KeeperAction::Wait(wake) => self.lifecycle_action(wake),
                next => next,
            };
            if matches!(
                next,
                KeeperAction::ChangeAddress(AddressChange::Add | AddressChange::Renew)
                    | KeeperAction::SendFrame(frames::FrameKind::Announce)
            ) {
                assert!(
                    self.keeper.hold.is_some_and(|h| self.now < h.hold.until),
                    "{next:?} without a running hold"
                );
            }
            if let KeeperAction::ChangeAddress(AddressChange::Add) = next {
                let counts = self.keeper.hold.is_some_and(|h| h.hold.fenced);
                assert!(
                    self.fence.guarded || !counts,
                    "added without the fence that the peers count on"
                );
            }
            match next {
                KeeperAction::CloseConnections => self.closings.push(self.ours),
                KeeperAction::WriteFence => {
                    let until = self.keeper.fence_deadline();
                    self.fences.push((until, self.now));
                    match until {
                        Some(_) if self.keeper.hold.is_some() => {
                            assert_eq!(self.keeper.hold.map(|h| h.hold.until), until)
                        }
                        Some(until) => assert!(
                            self.foreign && until <= self.now,
                            "without a hold, the address must be blocked"
                        ),
                        None => assert!(
                            !self.ours || self.fence.failed,
                            "cleared while the address exists"
                        ),
                    }
                    let result = self.fence.set_deadline(until, self.now);
                    self.keeper.handle_input(KeeperInput::FenceAnswer(result), self.now);
                    let errno = result.err().unwrap_or(0);
                    self.lifecycle.on_fence_changed(errno, !self.keeper.lacks_fence());
                }
                KeeperAction::SendReleaseProof { hold } => {
                    let newer = self
                        .added
                        .into_iter()
                        .chain(self.keeper.hold.map(|h| h.hold.id))
                        .any(|other| other > hold);
                    assert!(
                        newer || (!self.ours && self.keeper.hold.is_none()),
                        "the proof is wrong: the hold has not ended"
                    );
                    self.proofs.push((hold, self.now));
                }
                KeeperAction::ChangeAddress(change) => {
                    self.changes.push((change, self.now));
                    self.added = self.keeper.hold.map(|h| h.hold.id).or(self.added);
                    self.now += self.slow;
                    let lifetime = self.keeper.address_lifetime();
                    let errno = self.kernel(change);
                    if errno == 0 {
                        self.lifetime = lifetime;
                    }
                    self.keeper.handle_input(KeeperInput::KernelAnswer(errno), self.now);
                }
                KeeperAction::DumpAddresses => self.keeper.handle_input(
                    KeeperInput::AddressesDumped { ours: self.ours, foreign: self.foreign },
                    self.now,
                ),
                KeeperAction::SendFrame(kind) => self.frames.push(kind),
                KeeperAction::SendReport(FromKeeper::Address(_, r)) => {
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
                    let outlasts_promises = self.ours
                        && self.keeper.hold.is_some_and(|h| h.is_held && !h.hold.fenced)
                        && self.lifetime > UNFENCED_ADDRESS_LIFETIME;
                    assert!(!outlasts_promises, "the promises don't count on the fence");
                    assert!(wake.is_none_or(|t| t > self.now), "a wake-up in the past would spin");
                    return self.wake = wake;
                }
            }
        }
        panic!("there is always another action: {:?}", self.keeper);
    }

    /// Returns the next action of the process, when the address has nothing to do until `wake`.
    fn lifecycle_action(&mut self, wake: Option<Instant>) -> KeeperAction {
        match self.lifecycle.next_action(self.now, || self.keeper.shutdown_progress()) {
            KeeperAction::Wait(at) => KeeperAction::Wait(wake.into_iter().chain(at).min()),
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
            self.now = wake;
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
