//! Runs kube-vip for the benchmark.

use super::contest::{Contestant, Kind, Setting};
use super::fault::Fault;
use super::scene::{Scene, steady, until};
use kube_vip_status::{NodeStatus, RaftRole};
use lab::node::kube_vip;
use lab::process::{alive, children};
use lab::{Node, NodeConfig, ms, secs};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Port of the load balancer.
pub const BALANCER: u16 = 80;

/// Three nodes with one lease.
pub struct Ours {
    setting: Setting,
    nodes: Vec<Node>,
    /// The last known daemon process of each node.
    daemons: Vec<Pid>,
    /// A node that doesn't hold the VIP, if possible raft's leader.
    other: usize,
}

impl Ours {
    /// Creates the configuration without starting anything.
    pub fn new(setting: Setting) -> Ours {
        debug_assert_eq!(setting.kind, Kind::Ours);
        Ours { setting, nodes: Vec::new(), daemons: Vec::new(), other: 0 }
    }

    fn daemon(&self, index: usize) -> Result<Pid, String> {
        self.daemons.get(index).copied().ok_or_else(|| "no daemon is known".to_owned())
    }

    /// Restarts a node when both of its processes have exited.
    fn restart(&self, index: usize) -> Result<(), String> {
        let (node, daemon) = (&self.nodes[index], self.daemon(index)?);
        until("both processes of the old leader are gone", secs(15), || {
            (node.ended() && !alive(daemon.as_raw())).then_some(())
        })?;
        node.restart();
        Ok(())
    }

    /// Returns the holder if all nodes agree on it and on raft's leader, no other node has the VIP,
    /// and every node has recently heard from both others.
    fn view(&self, scene: &Scene) -> Option<usize> {
        let views: Vec<NodeStatus> =
            self.nodes.iter().map(|n| n.status()).collect::<Option<_>>()?;
        let (leader, holder) = (views[0].leader.as_ref()?, views[0].vips[0].holder.as_ref()?);
        let agree = |v: &NodeStatus| {
            v.leader.as_ref() == Some(leader) && v.vips[0].holder.as_ref() == Some(holder)
        };
        // Idle peers send a frame every second.
        let heard = |v: &NodeStatus| {
            v.peers
                .iter()
                .all(|p| p.problem.is_none() && p.last_contact_ms.is_some_and(|ms| ms < 1500))
        };
        let index = self.nodes.iter().position(|node| holder == node.id())?;
        (views.iter().all(|v| agree(v) && heard(v) && v.raft_role != RaftRole::Quiet)
            && scene.holders() == [index])
        .then_some(index)
    }
}

impl Contestant for Ours {
    fn start(&mut self, scene: &Scene) -> Result<(), String> {
        let lease = format!("{}ms", (self.setting.period * 5).as_millis());
        let node = |host| {
            let mut config = NodeConfig {
                lease: lease.clone(),
                ..NodeConfig::member(host, &scene.nodes, false)
            };
            config.balancer("web", BALANCER, true, &[scene.server.yaml()]);
            Node::start(host, &config)
        };
        self.nodes = scene.nodes.iter().map(node).collect();
        Ok(())
    }

    fn end(&mut self, scene: &Scene) {
        for node in &self.nodes {
            for pid in children(node.keeper_pid()).into_iter().chain([node.keeper_pid()]) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
        for node in std::mem::take(&mut self.nodes) {
            let _ = until("a killed node is gone", secs(5), || node.ended().then_some(()));
            let _ = node.host.run(kube_vip().args(["node", "cleanup"]).arg("-c").arg(node.file()));
            let _ = std::fs::remove_dir_all(node.state_dir());
        }
        let _ =
            until("no kernel has the VIP", secs(8), || scene.holders().is_empty().then_some(()));
    }

    fn settled(&mut self, scene: &Scene, after: Option<Fault>) -> Result<usize, String> {
        // An interrupted connection may look fine until TCP retransmits, so wait for two of the
        // peers' regular frames.
        let calm = if after.is_some_and(Fault::is_network) { ms(1200) } else { ms(200) };
        let leader =
            steady("all three nodes agree, are in touch and one holds", secs(30), calm, || {
                self.view(scene)
            })?;
        let pids =
            self.nodes.iter().map(|n| children(n.keeper_pid()).first().copied().map(Pid::from_raw));
        self.daemons = pids.collect::<Option<_>>().ok_or("a keeper has no daemon")?;
        let raft = self.nodes[leader].status().and_then(|v| v.leader);
        let leads = |i: &usize| raft.as_deref() == Some(self.nodes[*i].id());
        self.other = (0..self.nodes.len())
            .find(leads)
            .filter(|i| *i != leader)
            .unwrap_or((leader + 1) % self.nodes.len());
        Ok(leader)
    }

    fn inject(&mut self, scene: &Scene, fault: Fault, old: usize) -> Result<(), String> {
        let victim = if fault == Fault::OtherDies { self.other } else { old };
        let daemon = self.daemon(victim)?;
        let keeper = Pid::from_raw(self.nodes[victim].keeper_pid());
        let signal = |pid, signal| {
            kill(pid, signal).map_err(|e| format!("can't send {signal} to process {pid}: {e}"))
        };
        match fault {
            Fault::Term => signal(keeper, Signal::SIGTERM)?,
            Fault::Handover => {
                let mut command = kube_vip();
                command.arg("handover").arg("-c").arg(self.nodes[old].file());
                let out = self.nodes[old].host.run(&command);
                if !out.status.success() {
                    return Err(format!(
                        "`kube-vip handover` failed: {}",
                        String::from_utf8_lossy(&out.stderr).trim()
                    ));
                }
            }
            Fault::KillDaemon => signal(daemon, Signal::SIGKILL)?,
            Fault::KillKeeper => signal(keeper, Signal::SIGKILL)?,
            // Freeze both processes before killing them, so that neither can react to the other's
            // death.
            Fault::KillBoth | Fault::OtherDies => {
                signal(daemon, Signal::SIGSTOP)?;
                signal(keeper, Signal::SIGKILL)?;
                signal(daemon, Signal::SIGKILL)?;
            }
            Fault::StopDaemon => signal(daemon, Signal::SIGSTOP)?,
            Fault::StopBoth => {
                signal(daemon, Signal::SIGSTOP)?;
                signal(keeper, Signal::SIGSTOP)?;
            }
            Fault::Cable | Fault::SilentPort | Fault::Unheard | Fault::Deaf => {
                fault.cut(scene, old)
            }
        }
        Ok(())
    }

    fn repair(&mut self, scene: &Scene, fault: Fault, old: usize) -> Result<(), String> {
        match fault {
            Fault::Term | Fault::KillDaemon | Fault::KillKeeper | Fault::KillBoth => {
                self.restart(old)?
            }
            Fault::OtherDies => self.restart(self.other)?,
            Fault::StopDaemon | Fault::StopBoth => {
                for pid in [Pid::from_raw(self.nodes[old].keeper_pid()), self.daemon(old)?] {
                    let _ = kill(pid, Signal::SIGCONT);
                }
            }
            _ => scene.mend(),
        }
        Ok(())
    }

    fn fenced(&self, index: usize) -> Option<bool> {
        let node = &self.nodes[index];
        let out = node.host.run(kube_vip().args(["status", "--json", "-c"]).arg(node.file()));
        let status: serde_json::Value = serde_json::from_slice(&out.stdout).ok()?;
        status["vips"][0]["fenceArmed"].as_bool()
    }

    fn setting(&self) -> &Setting {
        &self.setting
    }
}
