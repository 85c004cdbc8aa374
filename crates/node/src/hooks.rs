//! Runs the programs of `hooks` when an address comes to this node or leaves it, or can't come any
//! more. The programs of one address run one after another.

use super::Node;
use super::address::{AddressEvent, AddressHook, LocalAddress};

use super::fencing_token::KnownToken;
use kube_vip_config::{Hooks, VipConfig};
use kube_vip_holds::{HoldEvent, HoldId, NodeId, ReleaseReason};
use kube_vip_cluster::peers::PeerView;
use kube_vip_sys::programs::ProgramSpec;
use kube_vip_sys::runtime::{self, now};
use kube_vip_status::explanation::format_outage;
use log::{debug, warn};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// How much longer than the program's own timeout to wait for its result.
const HOOK_GRACE_TIME: Duration = Duration::from_millis(100);

/// Boxed, like the values of similar maps: maps with small values share their code.
pub(super) type HookQueues = RefCell<BTreeMap<IpAddr, Box<HookQueue>>>;

/// The programs of one address.
#[derive(Default)]
pub(super) struct HookQueue {
    queued_count: u64,
    finished_count: u64,
    pub failure_count: u64,
    /// Why the address moves, if the shared log doesn't contain the reason.
    reason: Option<String>,
    /// The node to which the address moves.
    moved_to: Option<NodeId>,
    pub token: KnownToken,
    /// Why the address's unit doesn't run on this node.
    pub unit_problem: Option<String>,
}

impl HookQueue {
    pub fn is_busy(&self) -> bool {
        self.queued_count != self.finished_count
    }
}

impl AddressHook {
    /// In the order of the discriminants.
    pub(super) const ALL: [Self; 5] =
        [Self::Gaining, Self::Gained, Self::Losing, Self::Lost, Self::Unable];

    /// Returns the hook's key in the configuration.
    fn key(self) -> &'static str {
        match self {
            Self::Gaining => "gaining",
            Self::Gained => "gained",
            Self::Losing => "losing",
            Self::Lost => "lost",
            Self::Unable => "unable",
        }
    }

    /// Returns the configured program with its arguments. Empty if there is none.
    pub(super) fn command(self, hooks: &Hooks) -> &[String] {
        match self {
            Self::Gaining => &hooks.gaining,
            Self::Gained => &hooks.gained,
            Self::Losing => &hooks.losing,
            Self::Lost => &hooks.lost,
            Self::Unable => &hooks.unable,
        }
    }
}

impl Node {
    /// Returns true if no program is running or queued.
    pub(super) fn has_finished_hooks(&self) -> bool {
        !self.hook_queues.borrow().values().any(|queue| queue.is_busy())
    }

    /// Remembers why an address moves, for the environment of the programs.
    pub(super) fn remember_reason(&self, event: &HoldEvent) {
        let (address, reason, moved_to) = match event {
            HoldEvent::Requested { address, lost_holder } => {
                (address, lost_holder.as_ref().map(|node| self.explain_departure(node)), None)
            }
            HoldEvent::Releasing { address, reason } => {
                let moved_to = match reason {
                    ReleaseReason::Reassigned(to) => Some(to.clone()),
                    _ => None,
                };
                (address, Some(reason.to_string()), moved_to)
            }
            _ => return,
        };
        self.with_hook_queue(*address, |queue| {
            queue.reason = reason;
            queue.moved_to = moved_to;
        });
    }

    /// Returns why a holder doesn't have its addresses any more.
    pub(super) fn explain_departure(&self, node: &NodeId) -> String {
        let has_stopped = |peer: &PeerView| {
            peer.id == *node && peer.says.as_ref().is_some_and(|info| info.is_stopping)
        };
        let has_stopped = self.peers().iter().any(has_stopped);
        format!("{node} {}", if has_stopped { "was stopped" } else { "was lost" })
    }

    /// Queues the program for this hook. [`AddressEvent::HookEnded`] follows when it has ended.
    pub(super) fn queue_hook(&self, address: IpAddr, hook: AddressHook, hold: HoldId) {
        let (vips, node) = (self.vips.borrow(), self.weak_self.upgrade());
        let Some((vip, node)) = vips.iter().find(|vip| vip.address == address).zip(node) else {
            return;
        };
        let command = hook.command(&vip.hooks);
        if command.is_empty() {
            return;
        }
        let program = ProgramSpec {
            command: command.to_vec(),
            user: vip.hooks.user.clone(),
            variables: self.hook_variables(vip, hook),
            timeout: vip.hooks.timeout,
        };
        let number = self.with_hook_queue(address, |queue| {
            queue.queued_count += 1;
            queue.queued_count
        });
        runtime::spawn(node.run_hook(address, hook, hold, number, program));
    }

    pub(super) fn with_hook_queue<T>(
        &self,
        address: IpAddr,
        f: impl FnOnce(&mut HookQueue) -> T,
    ) -> T {
        f(self.hook_queues.borrow_mut().entry(address).or_default())
    }

    /// Runs a program after those that were queued before it. `number` is its place in the queue.
    async fn run_hook(
        self: Rc<Self>,
        address: IpAddr,
        hook: AddressHook,
        hold: HoldId,
        number: u64,
        mut program: ProgramSpec,
    ) {
        self.wait_for(|| {
            self.with_hook_queue(address, |queue| queue.finished_count + 1 == number).then_some(())
        })
        .await;
        let token = match hook {
            AddressHook::Gained => self.wait_for_token(address, hold).await,
            _ => self.known_token(address, hold),
        };
        let token = token.map(|token| ("fencing_token".to_owned(), token.to_string()));
        program.variables.extend(token);
        let (started, key, name) = (now(), hook.key(), program.command[0].clone());
        // The process that runs the program may hang. The address must not wait for it.
        let timeout = program.timeout + HOOK_GRACE_TIME;
        let result = runtime::timeout(timeout, (self.run_program)(program)).await;
        match result.unwrap_or_else(|_| Err("no result within its timeout".to_owned())) {
            Ok(_) => {
                let elapsed = (now() - started).as_millis();
                debug!("{address}: hook `{key}` ({name}) took {elapsed} ms")
            }
            Err(why) => {
                warn!("{address}: hook `{key}` ({name}) failed: {why}");
                self.with_hook_queue(address, |queue| queue.failure_count += 1);
            }
        }
        self.with_hook_queue(address, |queue| queue.finished_count += 1);
        self.handle_event_soon(|core, now| {
            core.handle_event(now, address, AddressEvent::HookEnded(hook, hold))
        });
    }

    /// Returns what the program finds in its environment: `address` becomes `KUBE_VIP_ADDRESS`.
    fn hook_variables(&self, vip: &VipConfig, hook: AddressHook) -> Vec<(String, String)> {
        let (address, me) = (vip.address, self.me.to_string());
        let previous_holder = self.core.borrow().previous_holder(address);
        let (reason, moved_to) =
            self.with_hook_queue(address, |queue| (queue.reason.clone(), queue.moved_to.clone()));
        let (from, to) = match hook {
            AddressHook::Gaining | AddressHook::Gained => (
                previous_holder.as_ref().map(|(node, _)| node.to_string()).unwrap_or_default(),
                me.clone(),
            ),
            AddressHook::Losing | AddressHook::Lost => {
                (me.clone(), moved_to.map(|node| node.to_string()).unwrap_or_default())
            }
            AddressHook::Unable => Default::default(),
        };
        let logged_reason = || {
            let state = self.consensus()?.state();
            Some(state.assignments.get(&address)?.reason.to_string())
        };
        let reason = if hook == AddressHook::Unable {
            let core = self.core.borrow();
            core.address(address).and_then(LocalAddress::fault).map(|fault| fault.to_string())
        } else {
            reason.or_else(logged_reason)
        };
        let reason = reason.unwrap_or_default();
        let mut variables = vec![
            ("address", address.to_string()),
            ("interface", vip.interface.clone()),
            ("node", me.clone()),
            ("hook", hook.key().to_owned()),
            ("from", from),
            ("to", to),
            ("reason", reason.clone()),
        ];
        if hook == AddressHook::Gained {
            // A sentence for notifications.
            let mut text = match &previous_holder {
                None => format!("{address} is on {me} now"),
                Some((node, _)) if *node == self.me => format!("{address} is back on {me}"),
                Some((node, _)) => format!("{address} has moved from {node} to {me}"),
            };
            if !reason.is_empty() {
                text = format!("{text}: {reason}");
            }
            let outage = match previous_holder {
                Some((_, until)) => Some(now() - until),
                None => self.outage_since_last_run(now()),
            };
            if let Some(outage) = outage.map(|outage| outage.as_millis() as u64) {
                variables.push(("outage_ms", outage.to_string()));
                text = format!("{text}; {} without a holder", format_outage(outage));
            }
            variables.push(("text", text));
        }
        variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}
