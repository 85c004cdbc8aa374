//! `unit`: a systemd unit that runs only on the node with the address.
//!
//! ```text
//! kill ─▶ wait for the address ─▶ get its fencing token ─▶ start ─▶ watch ─▶ stop or kill ─┐
//!                 ▲────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! The [`Stage`] of its address decides when it runs. If this process is killed,
//! systemd runs `kube-vip cleanup`, which kills the unit.

use crate::address::{AddressInput, Stage};
use crate::fitness::Obstacle;
use crate::unit_parts::{COMMAND_TIMEOUT, UnitError, WholeUnit};
use crate::{Node, ProgramRunner, hooks};
use kube_vip_config::{Config, VipConfig};
use kube_vip_keeper::HoldId;
use kube_vip_sys::reactor;
use kube_vip_sys::runtime::{self, now};
use log::{error, info, warn};
use smol::future::FutureExt;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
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

#[derive(Default)]
pub struct Units {
    /// How many were started and haven't been stopped.
    running_count: Cell<u32>,
    /// Why each one has failed last.
    problems: RefCell<BTreeMap<IpAddr, String>>,
}

impl Units {
    pub fn is_idle(&self) -> bool {
        self.running_count.get() == 0
    }
}

/// What a unit has to do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    /// Run as long as this order is the same.
    Run(HoldId),
    /// The release of this hold waits until the unit has stopped.
    Stop(HoldId),
}

/// The task for one unit.
struct Manager<'a> {
    node: &'a Node,
    address: IpAddr,
    unit: &'a str,
}

/// Manages the units that `old`, the addresses before, didn't have.
pub fn manage_new_units(node: &Rc<Node>, old: &[VipConfig]) {
    for vip in node.config().vips.iter().filter(|_| node.parts.keeper.is_some()) {
        let is_same = |old: &VipConfig| (old.address, &old.unit) == (vip.address, &vip.unit);
        if let Some(unit) = vip.unit.clone().filter(|_| !old.iter().any(is_same)) {
            let (node, address) = (node.clone(), vip.address);
            runtime::spawn(
                async move { Manager { node: &node, address, unit: &unit }.manage().await },
            );
        }
    }
}

/// Returns why the address's unit doesn't run on this node.
pub fn find_problem(node: &Node, address: IpAddr) -> Option<String> {
    node.core().address(address)?.obstacles.get(&Obstacle::Unit)?;
    node.units.problems.borrow().get(&address).cloned()
}

impl Manager<'_> {
    /// Runs until the unit is removed from the configuration.
    async fn manage(&self) {
        let whole = &mut WholeUnit::new(self.unit, &self.node.parts.run_program);
        // An earlier run may have started it, or systemd at boot.
        let _ = whole.refresh().await; // `stop` reports the same error
        if let Err(why) = self.stop(whole).await {
            self.on_failure(&format!("can't stop {}: {why}", self.unit));
        }
        loop {
            let next = || match self.order() {
                None if self.hook_timeout().is_some() => None,
                order => Some(order),
            };
            match self.node.wait_for(next).or(self.watch_repairs(whole)).await {
                Some(Order::Run(hold)) => self.run(whole, hold).await,
                Some(Order::Stop(hold)) => {
                    self.node.handle_address(self.address, AddressInput::UnitStopped(hold))
                }
                None => return,
            }
        }
    }

    /// Returns `None` if the unit doesn't belong to the address any more.
    fn hook_timeout(&self) -> Option<Duration> {
        let is_it = |vip: &&VipConfig| {
            vip.address == self.address && vip.unit.as_deref() == Some(self.unit)
        };
        self.node.config().vips.iter().find(is_it).map(|vip| vip.hooks.timeout)
    }

    /// Returns the stage of the address while this node may have it. After a freeze, the core may
    /// not have noticed yet that the deadline has passed.
    fn stage(&self) -> Option<(Stage, HoldId)> {
        let core = self.node.core();
        let address = core.address(self.address).filter(|it| now() < core.deadline(it))?;
        Some((address.stage, address.hold.id))
    }

    /// Returns `None` if the unit must not run.
    fn order(&self) -> Option<Order> {
        let may_run =
            || self.hook_timeout().is_some() && find_problem(self.node, self.address).is_none();
        match self.stage()? {
            (Stage::Held | Stage::Losing, hold) if may_run() => Some(Order::Run(hold)),
            (Stage::StoppingUnit, hold) => Some(Order::Stop(hold)),
            _ => None,
        }
    }

    /// Runs the unit until the hold ends or the unit fails.
    async fn run(&self, whole: &mut WholeUnit<'_>, hold: HoldId) {
        let Self { node, address, unit } = *self;
        let end = node.wait_for(|| (self.order() != Some(Order::Run(hold))).then_some(None));
        let prepared = whole.prepare().await;
        let token = hooks::wait_for_token(node, address, hold).await;
        runtime::sleep(OLD_HOLDER_KILL_TIME).await;
        if self.stage() != Some((Stage::Held, hold)) {
            end.await;
            return;
        }
        node.units.running_count.update(|count| count + 1);
        let started = match prepared {
            Ok(()) => self.start(whole, token).await,
            refused => refused,
        };
        let problem = match started {
            Ok(()) => wait_for_failure(address, whole).or(end).await,
            Err(why) => Some(format!("can't start {unit}: {why}")),
        };
        if let Some(problem) = problem {
            self.on_failure(&problem);
        }
        if let Err(why) = self.stop(whole).await {
            error!("{address}: can't stop {unit}: {why}");
        }
        node.units.running_count.update(|count| count - 1);
        node.notify_change();
    }

    async fn start(&self, whole: &WholeUnit<'_>, token: Option<u64>) -> Result<(), UnitError> {
        let Self { node, address, unit } = *self;
        let file = node.config().control_socket.with_file_name(format!("{address}.env"));
        let variable = token.map(|token| format!("KUBE_VIP_FENCING_TOKEN={token}\n"));
        if let Err(e) = std::fs::write(&file, variable.unwrap_or_default()) {
            warn!("can't write {}: {e}. {unit} doesn't get its fencing token", file.display());
        }
        whole.start().await?;
        info!("{address}: started {unit}");
        Ok(())
    }

    /// While the unit doesn't run, looks whether an administrator has corrected why it failed.
    async fn watch_repairs<T>(&self, whole: &mut WholeUnit<'_>) -> T {
        let Self { node, address, unit } = *self;
        loop {
            runtime::sleep(REPAIR_CHECK_INTERVAL).await;
            if find_problem(node, address).is_some()
                && whole.stop(COMMAND_TIMEOUT).await.is_ok()
                && whole.problem().is_none()
            {
                info!("{address}: {unit} can run on this node again");
                node.handle_address(address, AddressInput::Obstacle(Obstacle::Unit, None));
            }
        }
    }

    /// Stops the unit in order while the address stays. If that takes too long, or if the address
    /// isn't here, the unit is killed, because it may run on another node.
    async fn stop(&self, whole: &mut WholeUnit<'_>) -> Result<(), UnitError> {
        let is_here =
            || matches!(self.stage(), Some((Stage::Held | Stage::Losing | Stage::StoppingUnit, _)));
        if is_here() {
            let lost = self.node.wait_for(|| (!is_here()).then_some(Err(UnitError::AddressLost)));
            match whole.stop(self.hook_timeout().unwrap_or(COMMAND_TIMEOUT)).or(lost).await {
                Ok(()) => return Ok(()),
                Err(why) => warn!("{}: killing {}: {why}", self.address, self.unit),
            }
        }
        whole.kill().await;
        whole.stop(COMMAND_TIMEOUT).await
    }

    fn on_failure(&self, problem: &str) {
        let advice = if is_denied(problem) {
            " Allow it with the polkit rule in docs/recipes.md"
        } else {
            ""
        };
        warn!("{}: {problem}{advice}. Another node should have the address now", self.address);
        self.node.units.problems.borrow_mut().insert(self.address, format!("{problem}{advice}"));
        self.node.handle_address(self.address, AddressInput::UnitFailed);
    }
}

async fn wait_for_failure(address: IpAddr, whole: &mut WholeUnit<'_>) -> Option<String> {
    if let Some(why) = whole.try_signal().await.err().filter(|why| is_denied(&why.to_string())) {
        error!(
            "{address}: if this node loses the address, it can't kill all parts of {}, and they may run on two nodes until they have stopped: {why} Allow it with the polkit rule in docs/recipes.md",
            whole.name()
        );
    }
    loop {
        runtime::sleep(CHECK_INTERVAL).await;
        if let Some(problem) = whole.refresh().await.ok().and_then(|()| whole.problem()) {
            return Some(problem.to_string());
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
        match ended {
            Ok(Ok(())) => format!("stopped {unit}"),
            Ok(Err(why)) => format!("can't stop {unit}: {why}"),
            Err(why) => format!("can't stop {unit}: {why}"),
        }
    };
    let units = config.vips.iter().filter_map(|vip| vip.unit.as_ref());
    units.filter(|_| config.can_hold()).map(kill).collect()
}
