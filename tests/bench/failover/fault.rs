//! The faults of a holder, and those that affect the network.

use super::scene::Scene;
use lab::Host;

/// A way to lose the node that holds the VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A planned stop: SIGTERM to the program, as from a service manager.
    Term,
    /// A handover by command. Nothing is stopped.
    Handover,
    /// SIGKILL to the daemon, or to keepalived's VRRP process.
    KillDaemon,
    /// SIGKILL to the keeper, or to keepalived's parent process.
    KillKeeper,
    /// SIGKILL to both at once, so that no process can remove the VIP.
    KillBoth,
    /// SIGSTOP to the daemon, or to keepalived's VRRP process.
    StopDaemon,
    /// SIGSTOP to both.
    StopBoth,
    /// The cable is unplugged: the host loses its carrier.
    Cable,
    /// The switch port drops everything, but the carrier stays.
    SilentPort,
    /// The other nodes don't receive the holder's packets. Clients do, and the holder receives
    /// everything.
    Unheard,
    /// The holder doesn't receive the packets of other nodes, but its own arrive everywhere.
    Deaf,
    /// Another node dies, if possible raft's leader. This must not affect the VIP.
    OtherDies,
}

impl Fault {
    /// All faults, in the order of the tables.
    pub const ALL: [Fault; 12] = [
        Fault::Term,
        Fault::Handover,
        Fault::KillDaemon,
        Fault::KillKeeper,
        Fault::KillBoth,
        Fault::StopDaemon,
        Fault::StopBoth,
        Fault::Cable,
        Fault::SilentPort,
        Fault::Unheard,
        Fault::Deaf,
        Fault::OtherDies,
    ];

    /// Returns the name for `--only`.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Term => "sigterm",
            Fault::Handover => "handover",
            Fault::KillDaemon => "kill-daemon",
            Fault::KillKeeper => "kill-keeper",
            Fault::KillBoth => "kill-both",
            Fault::StopDaemon => "stop-daemon",
            Fault::StopBoth => "stop-both",
            Fault::Cable => "cable",
            Fault::SilentPort => "silent-port",
            Fault::Unheard => "unheard",
            Fault::Deaf => "deaf",
            Fault::OtherDies => "other-dies",
        }
    }

    /// Returns the title in the tables.
    pub fn title(self) -> &'static str {
        match self {
            Fault::Term => "SIGTERM",
            Fault::Handover => "handover by command",
            Fault::KillDaemon => "SIGKILL of the daemon",
            Fault::KillKeeper => "SIGKILL of the keeper",
            Fault::KillBoth => "SIGKILL of both",
            Fault::StopDaemon => "SIGSTOP of the daemon",
            Fault::StopBoth => "SIGSTOP of both",
            Fault::Cable => "cable pulled",
            Fault::SilentPort => "silent switch port",
            Fault::Unheard => "peers can't hear it",
            Fault::Deaf => "it can't hear peers",
            Fault::OtherDies => "another node dies",
        }
    }

    /// Returns true if the fault is in the network, not caused by a signal.
    pub fn is_network(self) -> bool {
        matches!(self, Fault::Cable | Fault::SilentPort | Fault::Unheard | Fault::Deaf)
    }

    /// Returns true if no process can remove the VIP afterwards. Then only the kernel can
    /// silence it.
    pub fn leaves_nobody(self) -> bool {
        matches!(self, Fault::KillBoth | Fault::StopBoth)
    }

    /// Breaks the network of `scene.nodes[old]`. Does nothing for other faults.
    pub fn cut(self, scene: &Scene, old: usize) {
        let leader = &scene.nodes[old];
        match self {
            Fault::Cable => leader.unplug(),
            Fault::SilentPort => leader.detach(),
            Fault::Unheard => others(scene, old).for_each(|other| other.block_frames_from(leader)),
            Fault::Deaf => others(scene, old).for_each(|other| leader.block_frames_from(other)),
            _ => {}
        }
    }
}

fn others(scene: &Scene, old: usize) -> impl Iterator<Item = &Host> {
    scene.nodes.iter().enumerate().filter(move |(i, _)| *i != old).map(|(_, host)| host)
}
