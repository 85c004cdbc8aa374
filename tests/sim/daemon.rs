//! A daemon process: the product's complete node on its own executor.

use super::clock::{MS, Time};
use super::env::{EffectSender, SimEnv};
use super::hub::Effect;
use super::pipe::KeeperConnection;
use super::sockets::{SimulatedPort, Sockets};
use kube_vip_balancer::ForwarderHandle;
use kube_vip_config::Config;
use kube_vip_holds::RunId;
use kube_vip_keeper::MAX_VIP_LIFETIME;
use kube_vip_node::error::NodeError;
use kube_vip_node::{Inventory, Node, NodeParts, ProgramRunner, report};
use kube_vip_status::NodeStatus;
use kube_vip_sys::runtime::{self, Notify};
use smol::future::FutureExt;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

/// The longest that the product waits for its parts when it stops.
const STOP_TIMEOUT: Duration = MAX_VIP_LIFETIME.saturating_add(Duration::from_secs(1));

/// Time limit for a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// One run of a daemon.
pub struct Daemon {
    pub run: u64,
    pub env: Rc<SimEnv>,
    /// Stopped by SIGSTOP.
    pub paused: bool,
    /// SIGSTOP arrives in the middle of its work, after this many task polls.
    pub pause_after: Option<u32>,
    pub inside: Rc<DaemonParts>,
}

/// The parts of a running daemon that the world can see.
pub struct DaemonParts {
    pub sockets: Rc<Sockets>,
    pub pipe: Rc<KeeperConnection>,
    node: OnceCell<Rc<Node>>,
    signalled: Notify,
}

impl Daemon {
    /// Creates the process. The world must then run it for the first time.
    pub fn start(
        env: Rc<SimEnv>,
        config: Config,
        inventory: Inventory,
        id: RunId,
        pipe: Rc<KeeperConnection>,
    ) -> Self {
        let sockets = Sockets::new(env.effect_sender());
        let inside = Rc::new(DaemonParts {
            sockets,
            pipe,
            node: OnceCell::new(),
            signalled: Notify::default(),
        });
        let (run, within, effect_sender) = (env.run, inside.clone(), env.effect_sender());
        let live = async move {
            let run_program = simulated_hooks(effect_sender.clone());
            let ended = live(config, inventory, id, run_program, &within).await;
            effect_sender.effect(Effect::Exit(ended.map_err(|e| e.to_string())));
        };
        env.executor.spawn(live).detach();
        Self { run, env, paused: false, pause_after: None, inside }
    }

    /// Returns the data of `status`, or `None` while the daemon is starting.
    pub fn status(&self) -> Option<NodeStatus> {
        let _inside = runtime::enter_env(self.env.clone());
        let node = self.inside.node.get()?;
        let mut status = report::node_status(node);
        report::add_history(node, &mut status);
        Some(status)
    }

    /// Returns a short version of `status`.
    pub fn describe(&self) -> String {
        let Some(status) = self.status() else { return "starts".to_string() };
        let links: Vec<&str> =
            status.peers.iter().map(|p| if p.problem.is_none() { "+" } else { "-" }).collect();
        let leader = status.leader.as_deref().unwrap_or("none");
        let cordoned = if status.cordoned { ", cordoned" } else { "" };
        format!(
            "{:?} (term {}, leader {leader}, links {}{cordoned})",
            status.raft_role,
            status.term,
            links.concat()
        )
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.inside.signalled.notify();
    }

    /// Runs a command on this node, as if an administrator had typed it.
    pub fn command<F: Future + 'static>(&self, command: impl FnOnce(Rc<Node>) -> F) {
        if let Some(node) = self.inside.node.get() {
            let command = command(node.clone());
            self.env
                .executor
                .spawn(async { drop(runtime::timeout(COMMAND_TIMEOUT, command).await) })
                .detach();
        }
    }
}

/// The longest time that a hook takes.
const MAX_HOOK_TIME: Time = 300 * MS;

/// Runs the programs `on N` and `off N`, which switch the role of the VIP with that number. The worst
/// case is that a kill comes too late to prevent that.
fn simulated_hooks(effect_sender: EffectSender) -> ProgramRunner {
    let running = Rc::new(RefCell::new(BTreeSet::new()));
    Box::new(move |program, _kill| {
        let effect_sender = effect_sender.clone();
        let running = running.clone();
        Box::pin(async move {
            let vip = program.command[1].parse().expect("the number of a VIP");
            let is_alone = running.borrow_mut().insert(vip);
            assert!(is_alone, "two hooks of address {vip} overlap");

            runtime::sleep(Duration::from_nanos(runtime::random_u64() % MAX_HOOK_TIME)).await;
            running.borrow_mut().remove(&vip);
            effect_sender.effect(Effect::Role { vip, is_on: program.command[0] == "on" });
            Ok(())
        })
    })
}

async fn live(
    config: Config,
    inventory: Inventory,
    run: RunId,
    run_program: ProgramRunner,
    inside: &DaemonParts,
) -> Result<(), NodeError> {
    let parts = NodeParts {
        keeper: Some(inside.pipe.clone()),
        balancer: ForwarderHandle::disabled(),
        run_program,
        are_programs_files: false,
        revision: None,
        extension: None,
        run,
        is_memory_locked: true,
    };
    let node =
        Node::start(config, inventory, parts, Some(SimulatedPort(inside.sockets.clone()))).await?;
    let _ = inside.node.set(node.clone());
    let signal = async {
        inside.signalled.wait().await;
        Ok(())
    };
    let ended = signal.or(node.wait_for_end()).await;
    // if this times out, the daemon still exits, only later
    let _ = runtime::timeout(STOP_TIMEOUT, node.stop()).await;
    node.finish_hooks().await;
    ended
}
