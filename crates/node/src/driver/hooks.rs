//! Gives [`crate::hooks`] its inputs, and carries out its actions: runs and kills the programs.

use crate::Node;
use crate::core::vip::{Hold, Hook, VipInput};
use crate::hooks::{Call, HookAction, HookInput};
use futures_channel::oneshot;
use kube_vip_common::text::to_printable;
use kube_vip_config::VipConfig;
use kube_vip_holds::NodeId;
use kube_vip_preflight::expected_interface;
use kube_vip_status::Obstacle;
use kube_vip_status::history::Arrival;
use kube_vip_sys::programs::KillRequest;
use kube_vip_sys::runtime::{self, now};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// How long `gained` waits for the history's entry about the move. That usually takes 20 ms.
const ENTRY_TIMEOUT: Duration = Duration::from_millis(200);

impl Node {
    /// Applies the hook settings of a new configuration. The core must know `vips` already.
    ///
    /// If a VIP's `gained` or `lost` program has changed, the hook for the VIP's current state runs
    /// again: `gained` on the holder, and `lost` on a standby. At startup all programs count as
    /// changed, so `lost` runs and cleans up after a possible crash.
    pub(super) fn configure_hooks(&self, vips: &[VipConfig]) {
        let can_hold = self.parts.keeper.is_some();
        for vip in vips {
            let is_due = self.hooks.borrow_mut().configure(vip);
            if is_due && can_hold {
                self.handle_vip(vip.address, VipInput::RepeatHook);
            }
        }
    }

    /// Queues the program of a hook. For `gaining` and `losing`, [`VipInput::HookEnded`] follows.
    pub(super) fn call_hook(self: &Rc<Self>, vip: IpAddr, hook: Hook, hold: &Hold) {
        let arrival = self.history.describe_arrival(self, vip, hold);
        let Some(config) = self.hooks.borrow().config(vip).cloned() else { return };

        if hook == Hook::Gained && hold.added_at.is_none() {
            self.history.forget_arrival(vip);
        }
        let variables = list_variables(self, &config, hook, hold, &arrival);
        self.tell_hooks(vip, HookInput::Call { hook, hold: hold.id, variables });
    }

    /// Passes an input to the hooks of a VIP, and carries out what they decide.
    fn tell_hooks(self: &Rc<Self>, vip: IpAddr, input: HookInput) {
        let actions = self.hooks.borrow_mut().handle(vip, input, now());
        for action in actions {
            self.carry_out_hook_action(vip, action);
        }

        let undone = self.hooks.borrow_mut().take_undone(&self.core());
        for other in undone {
            self.handle_vip(other, VipInput::RepeatHook);
        }
        self.notify_change();
    }

    fn carry_out_hook_action(self: &Rc<Self>, vip: IpAddr, action: HookAction) {
        match action {
            HookAction::Start(call) => {
                // Nothing is ever sent on this channel. Dropping the sender kills the program.
                let (kill_on_drop, kill_request) = oneshot::channel();
                self.hook_programs.borrow_mut().insert(vip, kill_on_drop);
                runtime::spawn(self.clone().run_hook_program(vip, call, kill_request));
            }
            HookAction::Kill => {
                let kill_on_drop = self.hook_programs.borrow_mut().remove(&vip);
                drop(kill_on_drop);
            }
            HookAction::WakeAt(time) => {
                let node = self.clone();
                runtime::spawn(async move {
                    runtime::sleep_until(time).await;
                    node.tell_hooks(vip, HookInput::Timeout);
                });
            }
            HookAction::Proceed(hook, hold) => {
                self.handle_vip(vip, VipInput::HookEnded(hook, hold));
            }
        }
    }

    /// Runs the program of a hook, and reports the result to the VIP's queue of hooks.
    async fn run_hook_program(self: Rc<Self>, vip: IpAddr, mut call: Call, kill: KillRequest) {
        let name = format!("hook `{}` ({})", call.hook.key(), call.program.command[0]);
        if call.hook == Hook::Gained {
            let is_killed = || !self.hook_programs.borrow().contains_key(&vip);
            let is_ready = || !self.history.is_arrival_pending(vip) || is_killed();
            // If the last holder doesn't answer in time, the program gets what is known so far.
            let _ = runtime::timeout(ENTRY_TIMEOUT, self.wait_until(is_ready)).await;
            call.program.variables.extend(list_history_variables(&self, vip));
        }

        let result = (self.parts.run_program)(call.program, kill).await;
        self.tell_hooks(vip, HookInput::Ended { name, result });
    }
}

/// What a hook's program is told about the move. Its variable is empty where a field is `None`.
struct Move<'a> {
    from: Option<&'a NodeId>,
    to: Option<&'a NodeId>,
    reason: Option<&'a str>,
}

/// Returns what the program of `hook` is told: from which node to which the VIP moves, and why.
fn describe_move<'a>(
    node: &'a Node,
    vip: IpAddr,
    hook: Hook,
    hold: &'a Hold,
    arrival: &'a Arrival,
) -> Move<'a> {
    let me = Some(&node.me);
    match hook {
        // Nothing has moved: `gained` also runs to say that this node is the holder.
        Hook::Gained if hold.added_at.is_none() => {
            Move { from: None, to: me, reason: Some("holder") }
        }
        Hook::Gaining | Hook::Gained => {
            Move { from: arrival.from.as_ref(), to: me, reason: Some(arrival.code()) }
        }
        Hook::Losing | Hook::Lost => match &hold.release {
            Some(release) => {
                Move { from: me, to: release.to.as_ref(), reason: Some(release.reason.code()) }
            }
            // Nothing was released: `lost` also runs to say that this node is a standby.
            None => Move { from: None, to: None, reason: Some("standby") },
        },
        Hook::Unable => {
            let core = node.core();
            let fault = core.vip(vip).and_then(|local| core.fault(local));
            Move { from: None, to: None, reason: fault.map(Obstacle::code) }
        }
    }
}

/// Returns the environment variables for the program of a hook. The names are converted later, when
/// the program starts: `address` becomes `KUBE_VIP_ADDRESS`, for example.
fn list_variables(
    node: &Node,
    vip: &VipConfig,
    hook: Hook,
    hold: &Hold,
    arrival: &Arrival,
) -> Vec<(String, String)> {
    let Move { from, to, reason } = describe_move(node, vip.address, hook, hold, arrival);
    let mut interface = node.interface_of(vip);
    if interface.is_empty() {
        // No interface is configured, and the keeper hasn't reported which one it has chosen. This
        // happens when the `lost` hook runs at startup. Predict the keeper's choice.
        interface = expected_interface(vip);
    }

    let variables = [
        ("address", vip.address.to_string()),
        ("interface", interface),
        ("node", node.me.to_string()),
        ("hook", hook.key().to_owned()),
        ("from", from.map_or(String::new(), NodeId::to_string)),
        ("to", to.map_or(String::new(), NodeId::to_string)),
        ("reason", reason.unwrap_or("").to_owned()),
    ];
    variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Returns the variables with which `gained` can send a notification.
fn list_history_variables(node: &Node, vip: IpAddr) -> Vec<(String, String)> {
    let Some(event) = node.history.arrival_event(vip) else {
        return vec![("text".to_owned(), format!("{vip} is on {}", node.me))];
    };

    // The cause comes from another machine.
    let mut variables = vec![("text".to_owned(), to_printable(&event.describe(&node.me)))];
    if let Some(outage) = event.outage_ms() {
        variables.push(("outage_ms".to_owned(), outage.to_string()));
    }
    variables
}
