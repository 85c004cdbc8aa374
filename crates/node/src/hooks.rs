//! Runs the programs of `hooks` when a VIP comes to this node or leaves it, or can't come any
//! more. The programs of one VIP run one after another, but none waits for `gained`: that is
//! stopped instead.

use crate::context::Context;
use crate::core::address::{AddressInput, Hold, Hook, Stage, backoff};
use crate::core::fitness::Obstacle;
use kube_vip_cluster::history::Arrival;
use kube_vip_config::VipConfig;
use kube_vip_holds::{Instant, NodeId};
use kube_vip_keeper::HoldId;
use kube_vip_status::explanation::format_outage;
use kube_vip_sys::programs::{ProgramError, ProgramSpec};
use kube_vip_sys::runtime::{self, now};
use log::{debug, warn};
use smol::future::FutureExt;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

/// How much longer than the program's own timeout to wait for its result.
const HOOK_GRACE_TIME: Duration = Duration::from_millis(100);
/// How often `gained` runs again after a failure.
const GAINED_RETRIES: u32 = 10;
/// Shortest and longest pause before that. It doubles each time.
const GAINED_BACKOFF: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(60);
/// `status` warns if `gained` hasn't succeeded after this time.
const GAINED_PATIENCE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct HookQueues {
    /// The last entry of each VIP in the file. It outlasts a reload that removes the VIP,
    /// because `lost` runs after that.
    vips: RefCell<BTreeMap<IpAddr, VipConfig>>,
    counts: RefCell<BTreeMap<IpAddr, HookCounts>>,
    /// Each `gained` that hasn't succeeded during the current hold: from when that is a problem,
    /// and its state.
    pending: RefCell<BTreeMap<IpAddr, (Instant, String)>>,
}

/// The programs of one VIP.
#[derive(Clone, Copy, Default)]
struct HookCounts {
    queued: u64,
    finished: u64,
    failed: u64,
    /// Only the newest request for `gained` is carried out.
    gained: u64,
}

impl HookQueues {
    /// Takes the programs from a new configuration.
    pub(crate) fn configure(&self, vips: &[VipConfig]) {
        for vip in vips.iter().filter(|vip| !vip.spread.is_service) {
            self.vips.borrow_mut().insert(vip.address, vip.clone());
        }
    }

    /// Returns true if no program is running or queued.
    pub(crate) fn is_idle(&self) -> bool {
        self.counts.borrow().values().all(|counts| counts.queued == counts.finished)
    }

    pub(crate) fn failure_count(&self, address: IpAddr) -> u64 {
        self.counts.borrow().get(&address).map_or(0, |counts| counts.failed)
    }

    pub(crate) fn has_health_check(&self, address: IpAddr) -> bool {
        self.vips.borrow().get(&address).is_some_and(|vip| vip.health_check.is_some())
    }

    /// Returns why `gained` hasn't succeeded yet.
    pub(crate) fn find_problem(&self, address: IpAddr) -> Option<String> {
        let pending = self.pending.borrow();
        let (_, state) = pending.get(&address).filter(|(since, _)| now() >= *since)?;
        Some(format!("`gained` of {address} {state}"))
    }

    fn update(&self, address: IpAddr, change: impl FnOnce(&mut HookCounts)) -> HookCounts {
        let mut all = self.counts.borrow_mut();
        let counts = all.entry(address).or_default();
        change(counts);
        *counts
    }

    /// Queues the program for this hook. [`AddressInput::HookEnded`] follows when it has ended.
    pub(crate) fn queue(
        self: &Rc<Self>,
        node: &Rc<Context>,
        address: IpAddr,
        hook: Hook,
        hold: &Hold,
        arrival: &Arrival,
    ) {
        let Some(program) = self.find_program(node, address, hook, hold, arrival) else {
            return node.handle_address(address, AddressInput::HookEnded(hook, hold.id));
        };
        let (hooks, node, hold) = (self.clone(), node.clone(), hold.id);
        if hook == Hook::Gained {
            let counts = self.update(address, |counts| counts.gained += 1);
            node.notify_change();
            runtime::spawn(hooks.keep_gained(node, (address, hold), counts, program));
            return;
        }
        let place = self.update(address, |counts| counts.queued += 1).queued;
        runtime::spawn(async move {
            hooks.wait_for_programs(&node, address, place - 1).await;
            let _ = hooks.run(&node, address, hook, program).await;
            hooks.update(address, |counts| counts.finished += 1);
            node.handle_address(address, AddressInput::HookEnded(hook, hold));
            node.notify_change();
        });
    }

    fn find_program(
        &self,
        node: &Context,
        address: IpAddr,
        hook: Hook,
        hold: &Hold,
        arrival: &Arrival,
    ) -> Option<ProgramSpec> {
        let vips = self.vips.borrow();
        let vip = vips.get(&address).filter(|vip| !hook.command(&vip.hooks).is_empty())?;
        Some(ProgramSpec {
            command: hook.command(&vip.hooks).to_vec(),
            user: vip.hooks.user.clone(),
            variables: list_variables(node, vip, hook, hold, arrival),
            timeout: match hook {
                Hook::Gained => vip.hooks.gained_timeout(),
                _ => vip.hooks.short_timeout(),
            },
        })
    }

    /// Waits until this many programs of the VIP have ended.
    async fn wait_for_programs(&self, node: &Context, address: IpAddr, count: u64) {
        node.wait_for(|| (self.update(address, |_| {}).finished >= count).then_some(())).await
    }

    /// Runs `gained` until it succeeds, the VIP begins to leave, or a newer request replaces it.
    async fn keep_gained(
        self: Rc<Self>,
        node: Rc<Context>,
        (address, hold): (IpAddr, HoldId),
        counts: HookCounts,
        program: ProgramSpec,
    ) {
        let is_newest = || self.update(address, |_| {}).gained == counts.gained;
        let is_held = || {
            node.core()
                .address(address)
                .is_some_and(|it| (it.stage, it.hold.id) == (Stage::Held, hold))
        };
        let report = |since, state| self.pending.borrow_mut().insert(address, (since, state));
        let attempts = async {
            report(now() + GAINED_PATIENCE, "is still running".to_owned());
            self.wait_for_programs(&node, address, counts.queued).await;
            for retries in 0.. {
                let Err(why) = self.run(&node, address, Hook::Gained, program.clone()).await else {
                    return;
                };
                if retries == GAINED_RETRIES {
                    report(
                        now(),
                        format!("has failed: {why}. Repair it, and restart kube-vip there"),
                    );
                    return std::future::pending().await;
                }
                report(now(), format!("has failed, and will run again: {why}"));
                runtime::sleep(backoff(GAINED_BACKOFF, retries)).await;
            }
        };
        node.wait_for(|| (!is_newest() || !is_held()).then_some(())).or(attempts).await;
        if is_newest() {
            self.pending.borrow_mut().remove(&address);
        }
    }

    /// Runs a program once, and logs its result.
    async fn run(
        &self,
        node: &Context,
        address: IpAddr,
        hook: Hook,
        program: ProgramSpec,
    ) -> Result<(), ProgramError> {
        let (started, key, name) = (now(), hook.key(), program.command[0].clone());
        // The process that runs the program may hang. The VIP must not wait for it.
        let limit = program.timeout + HOOK_GRACE_TIME;
        let result = runtime::timeout(limit, (node.parts.run_program)(program)).await;
        let result = result.unwrap_or(Err(ProgramError::TimedOut(limit)));
        match &result {
            Ok(_) => {
                debug!("{address}: hook `{key}` ({name}) took {} ms", (now() - started).as_millis())
            }
            Err(why) => {
                warn!("{address}: hook `{key}` ({name}) failed: {why}");
                self.update(address, |counts| counts.failed += 1);
            }
        }
        result.map(drop)
    }
}

/// Returns what the program finds in its environment: `address` becomes `KUBE_VIP_ADDRESS`.
fn list_variables(
    node: &Context,
    vip: &VipConfig,
    hook: Hook,
    hold: &Hold,
    arrival: &Arrival,
) -> Vec<(String, String)> {
    let (address, me, release) = (vip.address, &node.me, hold.release.as_ref());
    let previous = arrival.from.as_ref().map(|(id, _)| id);
    let (from, to, reason) = match hook {
        Hook::Gaining | Hook::Gained => (previous, Some(me), Some(arrival.code())),
        Hook::Losing | Hook::Lost => {
            (Some(me), release.and_then(|it| it.to.as_ref()), release.map(|it| it.reason.code()))
        }
        Hook::Unable => {
            let core = node.core();
            (None, None, core.address(address).and_then(|it| core.fault(it)).map(Obstacle::code))
        }
    };
    let name = |id: Option<&NodeId>| id.map(NodeId::to_string).unwrap_or_default();
    let mut variables = vec![
        ("address", address.to_string()),
        ("interface", vip.interface.clone()),
        ("node", me.to_string()),
        ("hook", hook.key().to_owned()),
        ("from", name(from)),
        ("to", name(to)),
        ("reason", reason.unwrap_or_default().to_owned()),
    ];
    if hook == Hook::Gained {
        // A sentence for notifications.
        let reason = arrival.describe(me);
        let mut text = match previous {
            None => format!("{address} is on {me} now: {reason}"),
            Some(node) if node == me => format!("{address} is back on {me}: {reason}"),
            Some(node) => format!("{address} has moved from {node} to {me}: {reason}"),
        };
        if let Some(outage) = arrival.outage_ms {
            variables.push(("outage_ms", outage.to_string()));
            text += &format!("; {} without a holder", format_outage(outage.into()));
        }
        variables.push(("text", text));
    }
    variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}
