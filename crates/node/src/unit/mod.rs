//! `systemdUnit`: a systemd unit that runs only on the node with the VIP.
//!
//! ```text
//! kill ─▶ wait for the VIP ─▶ start ─▶ watch ─▶ stop or kill ─┐
//!                 ▲───────────────────────────────────────────────┘
//! ```
//!
//! The [`Stage`] of its VIP says when it should run, and the [`Supervisor`] decides what to do.
//! If this process is killed, systemd runs `kube-vip node cleanup`, which kills the unit.

mod supervisor; // when the unit starts and stops, and whether it works
mod systemctl; // the commands for the unit and the units that belong to it

pub use systemctl::UnitError;

use crate::context::{Context, ProgramRunner};
use crate::core::address::{AddressInput, Stage};
use crate::core::fitness::{Obstacle, Scope};
use crate::unit::supervisor::{Supervisor, UnitAction, UnitInput};
use crate::unit::systemctl::{COMMAND_TIMEOUT, WholeUnit};
use kube_vip_config::{Hooks, VipConfig};
use kube_vip_keeper::HoldId;
use kube_vip_sys::capabilities::UserLogin;
use kube_vip_sys::programs::ProgramError;
use kube_vip_sys::runtime::{self, now};
use log::{error, info, warn};
use nix::unistd::geteuid;
use smol::future::FutureExt;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// The unit starts this much later than the VIP arrives. By then, an old holder that has lost
/// the VIP has killed its own, unless it is frozen. That can happen during a handover, too.
const OLD_HOLDER_KILL_TIME: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct Units {
    /// How many were started and haven't been stopped.
    running_count: Cell<u32>,
    /// Why each one doesn't work on this node.
    problems: RefCell<BTreeMap<IpAddr, String>>,
}

impl Units {
    pub(crate) fn is_idle(&self) -> bool {
        self.running_count.get() == 0
    }

    /// Manages the units that `old`, the VIPs before, didn't have.
    pub(crate) fn manage_new_units(self: &Rc<Self>, node: &Rc<Context>, old: &[VipConfig]) {
        for vip in node.config().vips.iter().filter(|_| node.parts.keeper.is_some()) {
            let is_same = |old: &VipConfig| (old.address, &old.unit) == (vip.address, &vip.unit);
            if let Some(unit) = vip.unit.clone().filter(|_| !old.iter().any(is_same)) {
                let (units, node, address) = (self.clone(), node.clone(), vip.address);
                runtime::spawn(async move {
                    let (known_order, is_started) = (Order::StayOff.into(), false.into());
                    Manager {
                        units: &units,
                        node: &node,
                        address,
                        unit: &unit,
                        known_order,
                        is_started,
                    }
                    .manage()
                    .await
                });
            }
        }
    }

    /// Returns what is wrong with the VIP's unit on this node, and what to do. Unless the unit is
    /// only starting or restarting, the VIP also has [`Obstacle::Unit`].
    pub(crate) fn find_problem(&self, node: &Context, address: IpAddr) -> Option<String> {
        let problem = self.problems.borrow().get(&address).cloned()?;
        let core = node.core();
        let local = core.address(address)?;
        Some(if local.stage == Stage::Held && local.obstacles.contains_key(&Obstacle::Unit) {
            format!("{problem}. No other node is better, so that one tries again")
        } else {
            problem
        })
    }
}

/// What a unit has to do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    /// Run as long as this order is the same.
    Run(HoldId),
    /// The release of this hold waits until the unit has stopped.
    Stop(HoldId),
    StayOff,
    /// The unit was removed from the configuration.
    End,
}

/// The task for one unit.
struct Manager<'a> {
    units: &'a Units,
    node: &'a Context,
    address: IpAddr,
    unit: &'a str,
    /// The order that the supervisor knows.
    known_order: Cell<Order>,
    /// It counts in [`Units::running_count`].
    is_started: Cell<bool>,
}

impl Manager<'_> {
    /// Runs until the unit is removed from the configuration.
    async fn manage(&self) {
        let Self { node, address, unit, .. } = *self;
        let (whole, mut supervisor) =
            (&mut WholeUnit::new(unit, &node.parts.run_program), Supervisor::default());
        let _ = whole.refresh().await; // `stop` reports the same error
        if let Some(why) = whole.find_forbidden(whole.names().get(1..).unwrap_or_default()).await {
            error!(
                "{address}: a part of {unit} may run on two nodes if this one is cut off: {}",
                why.explain(node.me.as_str())
            );
        }
        // An earlier run may have started it, or systemd at boot.
        let (mut action, mut published) = (UnitAction::Stop, (false, None));
        loop {
            if let UnitAction::StopStray(name) = &action {
                warn!(
                    "{address}: {name} was started on this node, which doesn't have the VIP. Killing it"
                );
            }
            let input = match (action, self.known_order.get()) {
                (UnitAction::Stop | UnitAction::StopStray(_), _) => {
                    UnitInput::Stopped(self.stop(whole).await)
                }
                (UnitAction::Start, Order::Run(hold)) if self.may_start(hold) => {
                    self.start(whole, hold).await
                }
                (UnitAction::Start, _) => self.next_order().await,
                (UnitAction::Look(_), Order::End) => {
                    return self.publish(&Supervisor::default(), &mut published);
                }
                (UnitAction::Look(pause), order) => {
                    if let Order::Stop(hold) = order {
                        node.handle_address(address, AddressInput::UnitStopped(hold));
                    }
                    let look = async {
                        runtime::sleep(pause).await;
                        UnitInput::Seen(whole.refresh().await.ok().map(|()| whole.observe()))
                    };
                    self.next_order().or(look).await
                }
            };
            action =
                supervisor.handle(input, self.hooks().unwrap_or_default().short_timeout(), now());
            self.publish(&supervisor, &mut published);
        }
    }

    /// Passes on what the supervisor has found, unless it is the same as `before`: whether the unit
    /// has failed, and the problem.
    fn publish(&self, supervisor: &Supervisor, before: &mut (bool, Option<String>)) {
        let Self { node, address, unit, .. } = *self;
        let Supervisor { failure, delay, .. } = supervisor;
        let problem = failure.as_ref().or(delay.as_ref()).map(|it| it.explain(node.me.as_str()));
        let found = (failure.is_some(), problem);
        if std::mem::replace(before, found.clone()) == found {
            return;
        }
        match found.1 {
            Some(problem) => {
                warn!("{address}: {problem}");
                self.units.problems.borrow_mut().insert(address, problem);
            }
            None => {
                info!("{address}: {unit} has no problem on this node any more");
                self.units.problems.borrow_mut().remove(&address);
            }
        }
        let scope = found.0.then_some(Scope::Always);
        node.handle_address(address, AddressInput::Obstacle(Obstacle::Unit, scope));
    }

    /// Returns `None` if the unit doesn't belong to the VIP any more.
    fn hooks(&self) -> Option<Hooks> {
        let is_it = |vip: &&VipConfig| {
            vip.address == self.address && vip.unit.as_deref() == Some(self.unit)
        };
        self.node.config().vips.iter().find(is_it).map(|vip| vip.hooks.clone())
    }

    /// Returns the stage of the VIP while this node may have it. After a freeze, the core may
    /// not have noticed yet that the deadline has passed.
    fn stage(&self) -> Option<(Stage, HoldId)> {
        let core = self.node.core();
        let address = core.address(self.address).filter(|it| now() < core.deadline(it))?;
        Some((address.stage, address.hold.id))
    }

    fn order(&self) -> Order {
        match self.stage() {
            Some((Stage::StoppingUnit, hold)) => Order::Stop(hold),
            _ if self.hooks().is_none() => Order::End,
            Some((Stage::Held | Stage::Losing, hold)) => Order::Run(hold),
            _ => Order::StayOff,
        }
    }

    fn may_start(&self, hold: HoldId) -> bool {
        self.order() == Order::Run(hold) && self.stage() == Some((Stage::Held, hold))
    }

    /// Waits until the order changes.
    async fn next_order(&self) -> UnitInput {
        let changed = || Some(self.order()).filter(|order| *order != self.known_order.get());
        let order = self.node.wait_for(changed).await;
        self.known_order.set(order);
        UnitInput::Hold(if let Order::Run(hold) = order { Some(hold) } else { None })
    }

    /// Starts the unit, unless the VIP leaves first.
    async fn start(&self, whole: &mut WholeUnit<'_>, hold: HoldId) -> UnitInput {
        let Self { address, unit, .. } = *self;
        let mut result = whole.prepare().await;
        runtime::sleep(OLD_HOLDER_KILL_TIME).await;
        if !self.may_start(hold) {
            return self.next_order().await;
        }
        self.set_started(true);
        if result.is_ok() {
            info!("{address}: starting {unit}");
            result = whole.start().await;
        }
        UnitInput::Started(result.map_err(|why| self.name_cause(whole, UnitError::CantStart, why)))
    }

    /// Stops the unit in order while the VIP stays. If that takes too long, or if the VIP
    /// isn't here, the unit is killed, because it may run on another node.
    async fn stop(&self, whole: &mut WholeUnit<'_>) -> Result<(), UnitError> {
        let is_here =
            || matches!(self.stage(), Some((Stage::Held | Stage::Losing | Stage::StoppingUnit, _)));
        let mut result = Err(UnitError::AddressLost);
        if is_here() {
            let lost = self.node.wait_for(|| (!is_here()).then_some(Err(UnitError::AddressLost)));
            result =
                whole.stop(self.hooks().unwrap_or_default().unit_stop_timeout()).or(lost).await;
            if let Err(why) = &result
                && self.is_started.get()
            {
                warn!("{}: killing {}: {why}", self.address, self.unit);
            }
        }
        if result.is_err() {
            whole.kill().await;
            result = whole.stop(COMMAND_TIMEOUT).await;
        }
        self.set_started(false);
        result.map_err(|why| self.name_cause(whole, UnitError::CantStop, why))
    }

    /// A defect of the unit explains a failed command better than systemctl does.
    fn name_cause(
        &self,
        whole: &WholeUnit<'_>,
        failed_to: fn(String, Box<UnitError>) -> UnitError,
        why: UnitError,
    ) -> UnitError {
        whole.observe().defect.unwrap_or_else(|| failed_to(self.unit.to_owned(), why.into()))
    }

    fn set_started(&self, is_started: bool) {
        let was_started = self.is_started.replace(is_started);
        let count = &self.units.running_count;
        count.set(count.get() + u32::from(is_started) - u32::from(was_started));
        self.node.notify_change();
    }
}

/// What systemd says about a unit that can be used.
#[derive(Debug)]
pub struct UnitFacts {
    /// The unit, followed by its parts.
    pub names: Vec<String>,
    /// Those of them that also start without the VIP, usually at boot.
    pub enabled: Vec<String>,
    /// One of them that is a slice, a scope or transient, or has no unit file.
    pub without_file: Option<String>,
    /// A part that this user can only stop together with the unit, and can't kill.
    pub forbidden_part: Option<UnitError>,
}

/// Asks systemd about a unit as `user`, or else as this process's user. Changes nothing.
///
/// # Errors
/// The unit is missing or unusable, or that user may not manage it.
pub fn inspect_unit(unit: &str, user: Option<UserLogin>) -> Result<UnitFacts, UnitError> {
    let is_root = user.is_none() && geteuid().is_root();
    let run_program = run_directly(user);
    let mut whole = WholeUnit::new(unit, &run_program);
    wait_for(async {
        whole.refresh().await?;
        whole.observe().defect.map_or(Ok(()), Err)?;
        let names = whole.names();
        let (own, parts) = names.split_at_checked(1).filter(|_| !is_root).unwrap_or_default();
        whole.find_forbidden(own).await.map_or(Ok(()), Err)?;
        let forbidden_part = whole.find_forbidden(parts).await;
        let (enabled, without_file) = (whole.find_enabled(), whole.find_without_file());
        Ok(UnitFacts { names, enabled, without_file, forbidden_part })
    })
}

/// Kills the units that an earlier run left behind. Returns a line about each.
pub fn kill_units<'a>(units: impl Iterator<Item = &'a String>) -> Vec<String> {
    let run_program = run_directly(None);
    let kill = |unit: &String| {
        let mut whole = WholeUnit::new(unit, &run_program);
        let ended = wait_for(async {
            let _ = whole.refresh().await; // `stop` reports the same error
            whole.kill().await;
            whole.stop(COMMAND_TIMEOUT).await
        });
        match ended {
            Ok(()) => format!("stopped {unit}"),
            Err(why) => format!("can't stop {unit}: {why}"),
        }
    };
    units.map(kill).collect()
}

/// Returns a runner for a command of the command line, which has no forwarder to start programs.
fn run_directly(user: Option<UserLogin>) -> ProgramRunner {
    let user = Rc::new(user);
    Box::new(move |program| {
        let user = user.clone();
        Box::pin(async move { program.run_as(Option::as_ref(&user)).await })
    })
}

/// Runs commands of [`run_directly`] to their end.
fn wait_for<T>(commands: impl Future<Output = Result<T, UnitError>>) -> Result<T, UnitError> {
    let failed =
        |e: std::io::Error| ProgramError::CantRun { what: "systemctl".into(), why: e.to_string() };
    runtime::block_on(commands).map_err(failed)?
}
