//! `unit`: a systemd unit that runs only on the node with the address.
//!
//! ```text
//! kill ─▶ wait for the address ─▶ get its fencing token ─▶ start ─▶ watch ─▶ stop or kill ─┐
//!                 ▲────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! [`LocalAddress`](super::address::LocalAddress) decides when it runs. If this process is killed,
//! systemd runs `kube-vip cleanup`, which kills the unit.

use super::Node;
use super::address::{AddressEvent, UnitOrder};
use super::event_loop::ProgramRunner;
use super::unit_parts::{COMMAND_TIMEOUT, WholeUnit};
use kube_vip_config::{Config, VipConfig};
use kube_vip_holds::HoldId;
use kube_vip_holds::faults::{HoldFault, has_fault};
use kube_vip_sys::reactor;
use kube_vip_sys::runtime::{self, now};
use log::{error, info, warn};
use smol::future::FutureExt;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// How often to check whether the unit has failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often to check whether a failed unit was repaired.
const REPAIR_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The unit starts this much later than the address arrives. By then, an old holder that has lost
/// the address has killed its own, unless it is frozen. That can happen during a planned move, too.
const OLD_HOLDER_KILL_TIME: Duration = Duration::from_millis(500);

impl Node {
    /// Manages the units that `old`, the addresses before, didn't have.
    pub(super) fn manage_units(&self, old: &[VipConfig]) {
        let Some(node) = self.weak_self.upgrade().filter(|node| node.keeper.is_some()) else {
            return;
        };
        for vip in &*self.vips.borrow() {
            let is_same = |old: &VipConfig| (old.address, &old.unit) == (vip.address, &vip.unit);
            if let Some(unit) = vip.unit.clone().filter(|_| !old.iter().any(is_same)) {
                runtime::spawn(node.clone().manage_unit(vip.address, unit));
            }
        }
    }

    /// Runs until the unit is removed from the configuration.
    async fn manage_unit(self: Rc<Self>, address: IpAddr, unit: String) {
        let whole = &mut WholeUnit::new(&unit, &self.run_program);
        // An earlier run may have started it, or systemd at boot.
        let _ = whole.refresh().await; // `stop_unit` reports the same error
        if let Err(why) = self.stop_unit(address, whole).await {
            self.on_unit_failed(address, &format!("can't stop {unit}: {why}"));
        }
        loop {
            let next = || match self.unit_order(address, &unit) {
                None if self.has_unit(address, &unit) => None,
                order => Some(order),
            };
            let order = self.wait_for(next).or(self.watch_repairs(address, whole)).await;
            match order {
                Some(UnitOrder::Run(hold)) => self.run_unit(address, whole, hold).await,
                Some(UnitOrder::Stop(hold)) => self.handle_event(|core, now| {
                    core.handle_event(now, address, AddressEvent::UnitStopped(hold))
                }),
                None => return,
            }
        }
    }

    /// Returns true if the unit belongs to the address according to the configuration.
    fn has_unit(&self, address: IpAddr, unit: &str) -> bool {
        let is_it = |vip: &VipConfig| vip.address == address && vip.unit.as_deref() == Some(unit);
        self.vips.borrow().iter().any(is_it)
    }

    /// Returns what the unit has to do now. `None`: it must not run.
    fn unit_order(&self, address: IpAddr, unit: &str) -> Option<UnitOrder> {
        let order = self.core.borrow().address(address)?.unit_order(now())?;
        (matches!(order, UnitOrder::Stop(_)) || self.has_unit(address, unit)).then_some(order)
    }

    /// Runs the unit until the hold ends or the unit fails.
    async fn run_unit(&self, address: IpAddr, whole: &mut WholeUnit<'_>, hold: HoldId) {
        let unit = &whole.name().to_owned();
        let has_ended = || self.unit_order(address, unit) != Some(UnitOrder::Run(hold));
        let end = self.wait_for(|| has_ended().then_some(None));
        let prepared = whole.prepare().await;
        let token = self.wait_for_token(address, hold).await;
        if !has_fault(HoldFault::UnitOutlastsAddress) {
            runtime::sleep(OLD_HOLDER_KILL_TIME).await;
        }
        if self.steady_hold(address) != Some(hold) {
            end.await;
            return;
        }
        self.running_units.set(self.running_units.get() + 1);
        let started = match prepared {
            Ok(()) => self.start_unit(address, whole, token).await,
            refused => refused,
        };
        let problem = match started {
            Ok(()) => wait_for_failure(address, whole).or(end).await,
            Err(why) => Some(format!("can't start {unit}: {why}")),
        };
        if let Some(problem) = problem {
            self.on_unit_failed(address, &problem);
        }
        if let Err(why) = self.stop_unit(address, whole).await {
            error!("{address}: can't stop {unit}: {why}");
        }
        self.running_units.set(self.running_units.get() - 1);
        self.handle_event(|_, _| {}); // wakes `stop`
    }

    async fn start_unit(
        &self,
        address: IpAddr,
        whole: &WholeUnit<'_>,
        token: Option<u64>,
    ) -> Result<(), String> {
        let unit = whole.name();
        let file = self.runtime_dir.join(format!("{address}.env"));
        let variable = token.map(|token| format!("KUBE_VIP_FENCING_TOKEN={token}\n"));
        if let Err(e) = std::fs::write(&file, variable.unwrap_or_default()) {
            warn!("can't write {}: {e}. {unit} doesn't get its fencing token", file.display());
        }
        whole.start().await?;
        info!("{address}: started {unit}");
        Ok(())
    }

    /// While the unit doesn't run, looks whether an administrator has corrected why it failed.
    async fn watch_repairs<T>(&self, address: IpAddr, whole: &mut WholeUnit<'_>) -> T {
        loop {
            runtime::sleep(REPAIR_CHECK_INTERVAL).await;
            let has_failed = || self.core.borrow().address(address)?.has_failed_unit.then_some(());
            if has_failed().is_some()
                && whole.stop(COMMAND_TIMEOUT).await.is_ok()
                && whole.problem().is_none()
            {
                info!("{address}: {} can run on this node again", whole.name());
                self.handle_event(|core, now| {
                    core.handle_event(now, address, AddressEvent::UnitRepaired)
                });
            }
        }
    }

    /// Stops the unit in order while the address stays. If that takes too long, or if the address
    /// isn't here, the unit is killed, because it may run on another node.
    async fn stop_unit(&self, address: IpAddr, whole: &mut WholeUnit<'_>) -> Result<(), String> {
        let timeout = self
            .vips
            .borrow()
            .iter()
            .find(|vip| vip.address == address)
            .map_or(COMMAND_TIMEOUT, |vip| vip.hooks.timeout);
        let is_lost = || {
            let core = self.core.borrow();
            let until = core.address(address).and_then(|local| local.held_until());
            until.is_none_or(|until| until <= now()).then(|| Err("the address is lost".to_owned()))
        };
        if is_lost().is_none() {
            let stopped = whole.stop(timeout).or(self.wait_for(is_lost)).await;
            match stopped {
                Ok(()) => return Ok(()),
                Err(why) => warn!("{address}: killing {}: {why}", whole.name()),
            }
        }
        whole.kill().await;
        whole.stop(COMMAND_TIMEOUT).await
    }

    fn on_unit_failed(&self, address: IpAddr, problem: &str) {
        let problem = if is_denied(problem) {
            format!("{problem} Allow it with the polkit rule in docs/recipes.md")
        } else {
            problem.to_owned()
        };
        warn!("{address}: {problem}. Another node should have the address now");
        self.with_hook_queue(address, |queue| queue.unit_problem = Some(problem));
        self.handle_event(|core, now| core.handle_event(now, address, AddressEvent::UnitFailed));
    }

    /// Returns why the address's unit doesn't run on this node.
    pub(super) fn unit_problem(&self, address: &str) -> Option<String> {
        let address: IpAddr = address.parse().ok()?;
        let core = self.core.borrow();
        core.address(address).filter(|local| local.has_failed_unit)?;
        self.hook_queues.borrow().get(&address)?.unit_problem.clone()
    }
}

async fn wait_for_failure(address: IpAddr, whole: &mut WholeUnit<'_>) -> Option<String> {
    if let Some(why) = whole.try_signal().await.err().filter(|why| is_denied(why)) {
        error!(
            "{address}: if this node loses the address, it can't kill all parts of {}, and they may run on two nodes until they have stopped: {why} Allow it with the polkit rule in docs/recipes.md",
            whole.name()
        );
    }
    loop {
        runtime::sleep(CHECK_INTERVAL).await;
        if let Some(problem) = whole.refresh().await.ok().and_then(|()| whole.problem()) {
            return Some(problem);
        }
    }
}

/// systemctl explains that it isn't allowed in different words.
fn is_denied(error: &str) -> bool {
    ["uthentication", "denied"].iter().any(|word| error.contains(word))
}

/// Kills the units that an earlier run left behind. Returns a line about each.
pub fn kill_units(config: &Config) -> Vec<String> {
    let run_program: ProgramRunner =
        Box::new(|program| Box::pin(async move { program.run().await }));
    let _entered = runtime::enter_env(runtime::real_env(Rc::default())); // for timers
    let kill = |unit: &String| {
        let mut whole = WholeUnit::new(unit, &run_program);
        let ended = reactor::block_on(async {
            let _ = whole.refresh().await; // `stop` reports the same error
            whole.kill().await;
            whole.stop(COMMAND_TIMEOUT).await
        });
        match ended.unwrap_or_else(|e| Err(e.to_string())) {
            Ok(()) => format!("stopped {unit}"),
            Err(why) => format!("can't stop {unit}: {why}"),
        }
    };
    let units = config.vips.iter().filter_map(|vip| vip.unit.as_ref());
    units.filter(|_| config.can_hold()).map(kill).collect()
}
