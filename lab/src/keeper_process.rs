//! A keeper process without a daemon: the test plays the daemon's part over the socket pair.
#![allow(unsafe_code)] // the keeper needs its own process: fork

use super::patient;
use kube_vip_holds::Hold;
use kube_vip_keeper::{
    self, DaemonProcess, FromKeeper, HoldId, InterfaceAddress, Keeper, KeeperClient, KeeperConfig,
    KeeperLink, KeeperOrder, KeeperReport, RemovalReason, ToKeeper,
};
use kube_vip_sys::reactor;
use kube_vip_sys::clock::{self, Instant};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid};
use std::net::IpAddr;
use std::time::Duration;

/// The longest hold in these tests: long enough for a busy machine, and shorter than the lifetime
/// of the address in the kernel.
pub const HOLD: Duration = Duration::from_millis(1200);

pub const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// An address on an interface, with announcements.
pub fn interface_address(interface: &str, address: IpAddr) -> InterfaceAddress {
    InterfaceAddress {
        address,
        interface: interface.into(),
        spread: Default::default(),
        redirect: Vec::new(),
    }
}

/// Configures a keeper for one address, without peers.
pub fn config(interface: &str, vip: IpAddr) -> KeeperConfig {
    config_for(vec![interface_address(interface, vip)])
}

/// Configures a keeper for several addresses, without peers.
pub fn config_for(addresses: Vec<InterfaceAddress>) -> KeeperConfig {
    KeeperConfig {
        has_services: false,
        old_services: Vec::new(),
        addresses,
        max_hold: HOLD,
        state_file: "/run/kube-vip-test/keeper".into(),
        release_sender: None,
    }
}

/// Waits until `done` returns true, and returns how long that took.
pub fn wait_for(what: &str, mut done: impl FnMut() -> bool) -> Duration {
    let start = clock::now();
    while !done() {
        assert!(
            clock::now() - start < patient(Duration::from_secs(20)),
            "waited 20 s (or longer, see `patient`) for {what}"
        );
        std::thread::sleep(ms(2));
    }
    clock::now() - start
}

/// A keeper in its own process, and the daemon's end of the connection to it.
pub struct KeeperProcess {
    pub pid: Pid,
    pub link: Option<KeeperLink>,
    /// The first of the keeper's addresses.
    pub vip: IpAddr,
    /// Whether the kernel fence was active in the keeper's newest report.
    pub fenced: bool,
    /// Holds that `report` renews repeatedly, as heartbeats would.
    pub holding: Vec<(IpAddr, HoldId)>,
}

impl KeeperProcess {
    /// Starts a keeper. With `with_child` it gets a `sleep` process in place of the daemon.
    /// `prepare` runs first in the keeper's process.
    pub fn start(spec: &KeeperConfig, with_child: bool, prepare: impl FnOnce()) -> Self {
        Self::start_with(spec, with_child, prepare, |_| {})
    }

    /// Like [`Self::start`]. `finish` sets up what the real `start` command adds to an open keeper.
    pub fn start_with(
        spec: &KeeperConfig,
        with_child: bool,
        prepare: impl FnOnce(),
        finish: impl FnOnce(&mut Keeper),
    ) -> Self {
        let (ours, theirs) = keeper::link::create_link().expect("a socket pair");
        let spec = spec.clone();
        // SAFETY: the only other thread (libtest's) just waits for this one. The child runs the
        // keeper and exits without unwinding.
        match unsafe { nix::unistd::fork() }.expect("fork") {
            ForkResult::Parent { child } => {
                drop(ours);
                let link = Some(KeeperLink::new(theirs).expect("a link"));
                Self {
                    pid: child,
                    link,
                    vip: spec.addresses[0].address,
                    fenced: false,
                    holding: vec![],
                }
            }
            ForkResult::Child => {
                drop(theirs);
                prepare();
                let mut keeper = Keeper::open(&spec).unwrap_or_else(|e| {
                    eprintln!("keeper: {e}");
                    // SAFETY: ends this process immediately, as intended.
                    unsafe { libc::_exit(100 + e.kind as i32) }
                });
                finish(&mut keeper);
                let sleep = with_child.then(|| {
                    std::process::Command::new("sleep").arg("1000").spawn().expect("sleep")
                });
                let child = sleep.map(|c| DaemonProcess {
                    pid: Pid::from_raw(c.id() as i32),
                    other_user: false,
                });
                let code = keeper.run(ours, child).exit_code();
                // SAFETY: ends this process immediately, as intended.
                unsafe { libc::_exit(code.into()) }
            }
        }
    }

    /// [`Self::start`] without a child process. Sets the interfaces up first.
    pub fn up(spec: &KeeperConfig, prepare: impl FnOnce()) -> Self {
        let mut k = Self::start(spec, false, prepare);
        let mut missing: Vec<IpAddr> = spec.addresses.iter().map(|place| place.address).collect();
        while !missing.is_empty() {
            match k.report(patient(Duration::from_secs(10))) {
                Some(FromKeeper::Address(address, KeeperReport::Link { up: true })) => {
                    missing.retain(|waiting| *waiting != address)
                }
                Some(_) => {}
                None => panic!("no link for {missing:?}"),
            }
        }
        k
    }

    /// Sends a message to the keeper, as the daemon would.
    pub fn send(&self, message: ToKeeper) {
        self.link.as_ref().expect("a link").send(message).expect("the keeper takes orders");
    }

    /// Sends an order about one address.
    pub fn order(&self, address: IpAddr, order: KeeperOrder) {
        self.send(ToKeeper::Address(address, order));
    }

    /// Orders the keeper to hold its first address for this long, and returns the deadline.
    pub fn hold(&mut self, hold: HoldId, for_: Duration) -> Instant {
        self.hold_at(self.vip, hold, for_)
    }

    /// Like [`Self::hold`], for any of its addresses.
    pub fn hold_at(&mut self, address: IpAddr, hold: HoldId, for_: Duration) -> Instant {
        let until = clock::now() + for_;
        self.stop_renewing(address);
        self.holding.push((address, hold));
        self.order(address, KeeperOrder::Hold(Hold { id: hold, until, fenced: self.fenced }));
        until
    }

    /// Stops renewing the hold of this address.
    pub fn stop_renewing(&mut self, address: IpAddr) {
        self.holding.retain(|(held, _)| *held != address);
    }

    /// Waits up to `patience` for the next report. Renews the holds meanwhile, as heartbeats would.
    pub fn report(&mut self, patience: Duration) -> Option<FromKeeper> {
        let start = clock::now();
        while clock::now() - start < patience {
            let link = self.link.as_ref().expect("a link");
            let next = async { Some(link.receive().await.expect("the keeper lives")) };
            let pause = async {
                reactor::sleep(patience.min(ms(50))).await;
                None
            };
            if let Some(report) =
                reactor::block_on(smol::future::or(next, pause)).expect("a reactor")
            {
                if let FromKeeper::Fence { errno } = report {
                    self.fenced = errno == 0;
                }
                return Some(report);
            }
            for (address, hold) in self.holding.clone() {
                self.hold_at(address, hold, HOLD);
            }
        }
        None
    }

    /// Renews the holds until `done` returns true. Fails if the keeper reports anything.
    pub fn renew_until(&mut self, what: &str, done: impl Fn() -> bool) {
        let start = clock::now();
        while !done() {
            assert_eq!(self.report(ms(20)), None, "an undisturbed hold has no news");
            assert!(
                clock::now() - start < patient(Duration::from_secs(20)),
                "waited 20 s (or longer, see `patient`) for {what}"
            );
        }
    }

    /// Waits for a report that matches `wanted`, about any address.
    pub fn expect(&mut self, what: &str, wanted: impl Fn(&KeeperReport) -> bool) -> KeeperReport {
        self.about(what, |_, report| wanted(report))
    }

    /// Waits for a report that matches `wanted`, about this address.
    pub fn expect_at(
        &mut self,
        at: IpAddr,
        what: &str,
        wanted: impl Fn(&KeeperReport) -> bool,
    ) -> KeeperReport {
        self.about(what, |address, report| address == at && wanted(report))
    }

    fn about(
        &mut self,
        what: &str,
        wanted: impl Fn(IpAddr, &KeeperReport) -> bool,
    ) -> KeeperReport {
        match self.expect_message(
            what,
            |m| matches!(m, FromKeeper::Address(address, report) if wanted(*address, report)),
        ) {
            FromKeeper::Address(_, report) => report,
            other => unreachable!("{other:?}"),
        }
    }

    /// Waits for a message that matches `wanted`.
    pub fn expect_message(
        &mut self,
        what: &str,
        wanted: impl Fn(&FromKeeper) -> bool,
    ) -> FromKeeper {
        let mut others = Vec::new();
        while let Some(r) = self.report(patient(Duration::from_secs(10))) {
            if wanted(&r) {
                return r;
            }
            others.push(r);
        }
        panic!("no report of {what}; there were {others:?}");
    }

    /// Orders a hold and waits until the address is there. Returns how long the keeper needed.
    pub fn expect_held(&mut self, hold: HoldId) -> Duration {
        self.expect_held_at(self.vip, hold)
    }

    pub fn expect_held_at(&mut self, at: IpAddr, id: HoldId) -> Duration {
        self.hold_at(at, id, HOLD);
        match self.expect_at(
            at,
            "the hold",
            |r| matches!(r, KeeperReport::Held { hold, .. } if *hold == id),
        ) {
            KeeperReport::Held { took, .. } => took,
            _ => unreachable!(),
        }
    }

    /// Waits until the address has been removed for this reason. Returns how long that took.
    pub fn expect_removed(&mut self, why: RemovalReason) -> Duration {
        self.expect_removed_at(self.vip, why)
    }

    pub fn expect_removed_at(&mut self, at: IpAddr, why: RemovalReason) -> Duration {
        self.stop_renewing(at);
        match self.expect_at(
            at,
            "the end",
            |r| matches!(r, KeeperReport::Removed { why: w, .. } if *w == why),
        ) {
            KeeperReport::Removed { took, .. } => took,
            _ => unreachable!(),
        }
    }

    /// Releases the hold and waits until the address has been removed.
    pub fn release(&mut self) -> Duration {
        self.release_at(self.vip)
    }

    pub fn release_at(&mut self, address: IpAddr) -> Duration {
        self.stop_renewing(address);
        self.order(address, KeeperOrder::Release { hold: HoldId::default() });
        self.expect_removed_at(address, RemovalReason::Released)
    }

    pub fn signal(&self, signal: Signal) {
        kill(self.pid, signal).expect("the keeper's process");
    }

    /// Waits until the keeper exits. Returns its exit code, or 128 + the signal's number.
    pub fn wait_exit(&mut self) -> i32 {
        match waitpid(self.pid, None).expect("our child") {
            WaitStatus::Exited(_, code) => code,
            WaitStatus::Signaled(_, signal, _) => 128 + signal as i32,
            other => panic!("{other:?}"),
        }
    }
}
