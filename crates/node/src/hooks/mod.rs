//! Runs the programs of `hooks`. The core says which hook is true of a VIP, and the VIP's [`HookQueue`]
//! decides when its program runs.

mod queue;

use crate::context::Context;
use crate::core::address::{AddressInput, Hold, Hook};
use futures_channel::oneshot;
use kube_vip_config::{Hooks, VipConfig};
use kube_vip_holds::NodeId;
use kube_vip_preflight::expected_interface;
use kube_vip_status::history::{Arrival, Event};
use kube_vip_status::{Obstacle, Problem};
use kube_vip_sys::programs::{KILL_TIMEOUT, KillRequest, ProgramError, ProgramSpec};
use kube_vip_sys::runtime::{self, now};
use log::{debug, info, warn};
use queue::{Call, HookQueue, QueueInput, QueueOutput};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// The hooks of all VIPs in the file. An entry outlasts a reload that removes its VIP, because `lost`
/// runs after that.
#[derive(Default)]
pub(crate) struct HookQueues(RefCell<BTreeMap<IpAddr, VipHooks>>);

struct VipHooks {
    vip: VipConfig,
    queue: HookQueue,
    /// Dropping this kills the running program.
    kill: Option<oneshot::Sender<()>>,
    /// The last program has failed, and the log has this line about it.
    logged_failure: Option<String>,
}

impl HookQueues {
    /// Takes the programs from a new configuration, whose VIPs the core knows already.
    ///
    /// A new `gained` or `lost` runs at once where it is true. So `lost` runs at the start, and switches
    /// off what a crash has left on.
    pub(crate) fn configure(&self, node: &Context, vips: &[VipConfig]) {
        let mut all = self.0.borrow_mut();
        for vip in vips {
            let entry = all.entry(vip.address).or_insert_with(|| VipHooks {
                vip: VipConfig { hooks: Hooks::default(), ..vip.clone() },
                queue: HookQueue::default(),
                kill: None,
                logged_failure: None,
            });
            let old = std::mem::replace(&mut entry.vip, vip.clone()).hooks;

            let new = &vip.hooks;
            let is_same = old.gained == new.gained && old.lost == new.lost && old.user == new.user;
            let can_hold = node.parts.keeper.is_some();
            if !is_same && can_hold {
                node.handle_address(vip.address, AddressInput::RepeatHook);
            }
        }
    }

    /// Returns true if no program is left that a stopping node should wait for.
    pub(crate) fn may_stop(&self) -> bool {
        self.0.borrow().values().all(|entry| entry.queue.may_stop())
    }

    /// Returns how long a stopping node waits for that: for the program that runs, and for `lost`.
    pub(crate) fn max_stop_time(&self) -> Duration {
        let all = self.0.borrow();
        let hooks = all.values().map(|entry| &entry.vip.hooks);
        let used = hooks.filter(|hooks| hooks.commands().next().is_some());
        used.map(|hooks| (hooks.long_timeout() + KILL_TIMEOUT) * 2).max().unwrap_or_default()
    }

    /// Returns true while a VIP that has left the file may still need one of its programs.
    pub(crate) fn is_busy_with_removed_vip(&self, node: &Context) -> bool {
        let config = node.config();
        let core = node.core();
        self.0.borrow().iter().any(|(address, entry)| {
            let is_configured = config.vips.iter().any(|vip| vip.address == *address);
            let may_call_hook = core.address(*address).is_some() || core.has_outputs();
            !is_configured && (may_call_hook || !entry.queue.may_stop())
        })
    }

    pub(crate) fn failure_count(&self, address: IpAddr) -> u64 {
        self.0.borrow().get(&address).map_or(0, |entry| entry.queue.failure_count)
    }

    pub(crate) fn has_health_check(&self, address: IpAddr) -> bool {
        self.0.borrow().get(&address).is_some_and(|entry| entry.vip.health_check.is_some())
    }

    /// Returns why the newest hook hasn't succeeded yet.
    pub(crate) fn find_problem(&self, address: IpAddr) -> Option<Problem> {
        let (hook, problem) = self.0.borrow().get(&address)?.queue.find_problem(now())?;
        Some(Problem::Hook {
            vip: address,
            hook: hook.key().to_owned(),
            state: problem.to_string(),
        })
    }

    /// Queues the program for this hook. For `gaining` and `losing`, [`AddressInput::HookEnded`] follows.
    pub(crate) fn queue(
        self: &Rc<Self>,
        node: &Rc<Context>,
        address: IpAddr,
        hook: Hook,
        hold: &Hold,
        arrival: &Arrival,
    ) {
        let Some(vip) = self.0.borrow().get(&address).map(|entry| entry.vip.clone()) else {
            return;
        };
        let program = ProgramSpec {
            command: hook.command(&vip.hooks).to_vec(),
            user: vip.hooks.user.clone(),
            variables: list_variables(node, &vip, hook, hold, arrival),
            timeout: match hook {
                Hook::Gained | Hook::Lost => vip.hooks.long_timeout(),
                Hook::Gaining | Hook::Losing | Hook::Unable => vip.hooks.short_timeout(),
            },
        };
        self.handle(node, address, QueueInput::Call(Call { hook, hold: hold.id, program }));
    }

    /// A program is retried until it succeeds, but the same failure is logged only once.
    fn log_result(&self, address: IpAddr, name: &str, result: &Result<(), ProgramError>) {
        let mut all = self.0.borrow_mut();
        let Some(entry) = all.get_mut(&address) else { return };

        let logged = entry.logged_failure.take();
        match result {
            Ok(()) if logged.is_some() => info!("{address}: {name} has succeeded"),
            Ok(()) => debug!("{address}: {name} has succeeded"),
            Err(ProgramError::Cancelled) => debug!("{address}: {name} was killed: it is outdated"),
            Err(why) => {
                let line = format!("{address}: {name} failed: {why}");
                if logged.as_ref() != Some(&line) {
                    warn!("{line}");
                }
                entry.logged_failure = Some(line);
            }
        }
    }

    /// Passes an input to the queue of a VIP, and carries out what it decides.
    fn handle(self: &Rc<Self>, node: &Rc<Context>, address: IpAddr, input: QueueInput) {
        let mut all = self.0.borrow_mut();
        let Some(entry) = all.get_mut(&address) else { return };

        for output in entry.queue.handle(input, now()) {
            let hooks = self.clone();
            let node = node.clone();
            match output {
                QueueOutput::Start(call) => {
                    let (sender, kill) = oneshot::channel();
                    entry.kill = Some(sender);
                    runtime::spawn(async move {
                        let name =
                            format!("hook `{}` ({})", call.hook.key(), call.program.command[0]);
                        let result = run(&node, call.program, kill).await;
                        hooks.log_result(address, &name, &result);
                        hooks.handle(&node, address, QueueInput::Ended(result));
                    });
                }
                QueueOutput::Kill => entry.kill = None,
                QueueOutput::WakeAt(time) => {
                    runtime::spawn(async move {
                        runtime::sleep_until(time).await;
                        hooks.handle(&node, address, QueueInput::Timeout);
                    });
                }
                QueueOutput::Proceed(hook, hold) => {
                    node.handle_address(address, AddressInput::HookEnded(hook, hold));
                }
            }
        }
        node.notify_change();
    }
}

async fn run(node: &Context, program: ProgramSpec, kill: KillRequest) -> Result<(), ProgramError> {
    // The thread that runs the program may hang. The VIP must not wait for it.
    let limit = program.timeout + KILL_TIMEOUT;
    let result = runtime::timeout(limit, (node.parts.run_program)(program, kill)).await;
    result.unwrap_or(Err(ProgramError::TimedOut(limit)))
}

/// Returns what the program finds in its environment: `address` becomes `KUBE_VIP_ADDRESS`.
fn list_variables(
    node: &Context,
    vip: &VipConfig,
    hook: Hook,
    hold: &Hold,
    arrival: &Arrival,
) -> Vec<(String, String)> {
    let address = vip.address;
    let me = &node.me;
    let previous = arrival.from.as_ref();
    let (from, to, reason) = match hook {
        Hook::Gaining | Hook::Gained => (previous, Some(me), Some(arrival.code())),
        Hook::Losing | Hook::Lost => match &hold.release {
            Some(release) => (Some(me), release.to.as_ref(), Some(release.reason.code())),
            None => (None, None, Some("standby")),
        },
        Hook::Unable => {
            let core = node.core();
            let fault = core.address(address).and_then(|local| core.fault(local));
            (None, None, fault.map(Obstacle::code))
        }
    };
    let name = |id: Option<&NodeId>| id.map(NodeId::to_string).unwrap_or_default();
    let mut interface = node.interface_of(vip);
    if interface.is_empty() {
        // The first `lost` can run before the keeper has reported its choice.
        interface = expected_interface(&node.config(), vip);
    }

    let mut variables = vec![
        ("address", address.to_string()),
        ("interface", interface),
        ("node", me.to_string()),
        ("hook", hook.key().to_owned()),
        ("from", name(from)),
        ("to", name(to)),
        ("reason", reason.unwrap_or_default().to_owned()),
    ];
    if hook == Hook::Gained {
        // A sentence for notifications.
        let text = Event::Moved { vips: vec![address], arrival: arrival.clone() }.describe(me);
        if let Some(outage) = arrival.outage_ms {
            variables.push(("outage_ms", outage.to_string()));
        }
        variables.push(("text", text));
    }
    variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}
