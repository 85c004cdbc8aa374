//! Why a node, a command or a reload has failed. The texts are for the user, and say what to do.

use kube_vip_balancer::ListenError;
use kube_vip_cluster::consensus::{RecoveryError, StorageError, WriteError};
use kube_vip_cluster::peers;
use kube_vip_common::backend_name::BackendName;
use kube_vip_common::os_error::OsError;
use kube_vip_common::text::join_all;
use kube_vip_config::ConfigError;
use kube_vip_config::diff::NeedsRestart;
use kube_vip_control::socket::BindError;
use kube_vip_holds::NodeId;
use kube_vip_keeper::KeeperReloadError;
use kube_vip_preflight::UntrustedFile;
use kube_vip_status::cordons::MAX_CORDONS;
use kube_vip_sys::programs::launcher::LauncherEnded;
use kube_vip_sys::runtime::NoResult;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use thiserror::Error;

/// A node, or a part of it, can't start or go on.
#[derive(Debug, Error)]
pub enum NodeError {
    /// A load balancer can't start.
    #[error(transparent)]
    Balancer(#[from] ListenError),
    /// The port for the other nodes can't be opened.
    #[error(transparent)]
    PeerPort(#[from] peers::ListenError),
    /// The control socket can't be created.
    #[error(transparent)]
    ControlSocket(#[from] BindError),
    /// The file with the Raft log can't be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A part that talks to Kubernetes can't start.
    #[error(transparent)]
    Extension(Box<dyn std::error::Error + Send + Sync>),
    /// The connection to the keeper has ended, so no VIP can be added or renewed.
    #[error(transparent)]
    KeeperEnded(io::Error),
    /// The process that starts programs for the daemon has ended.
    #[error(transparent)]
    Launcher(#[from] LauncherEnded),
    /// Only a new process can go on, for this reason. The daemon stops in order.
    #[error("{0}, so kube-vip has to start again. A kubelet or systemd does that")]
    NeedsRestart(String),
    /// A system call has failed.
    #[error(transparent)]
    Os(#[from] OsError),
}

/// A command has failed.
#[derive(Debug, Error)]
pub enum CommandError {
    /// A drill has found no standby to play the client.
    #[error("no other node can ask at the VIP now. Wait until all nodes are connected")]
    NoAsker,
    /// A recovery was refused, because the machine with this MAC address answers for this VIP.
    #[error(
        "{0} answers on another machine ({1}), so that one isn't off. Repair the connection between the nodes instead"
    )]
    AnswersElsewhere(IpAddr, String),
    /// A recovery needs the user's promise that these nodes are off.
    #[error("there is no connection to {}, and nobody has confirmed a shutdown", join_all(.0))]
    NoPromise(Vec<NodeId>),
    /// A drill has failed. With the node that has asked, and the port and the reason.
    #[error("{0} gets no answer at {1}")]
    NoAnswer(NodeId, String),
    /// Only one command that changes something runs at a time.
    #[error("another command is running: try again when it has finished")]
    Busy,
    /// The wait for this node's clients has ended before their connections have.
    #[error(
        "{0} still has connections. A reboot would break them; `sudo kube-vip status` shows when they have ended"
    )]
    StillDraining(NodeId),
    /// The daemon accepts no more changes once it has begun to stop.
    #[error("{0} is stopping")]
    Stopping(NodeId),
    /// The command may still take effect later.
    #[error("not finished within {} s: see `sudo kube-vip status`", .0.as_secs())]
    TimedOut(Duration),
    /// The command needs a Raft log, and this node has none.
    #[error("this node has no cluster: its configuration lists no node addresses in `nodes`")]
    NoCluster,
    /// The Raft log can't be written. With the explanation of `status`.
    #[error("the nodes can't agree on anything now, because {0}")]
    NoQuorum(String),
    /// With the name that was given, and the names of all nodes.
    #[error(
        "{0} is not a node of this cluster. Its nodes: {1}{hint}",
        hint = if .0.parse::<IpAddr>().is_ok() { ". To cordon a backend, add `--backend`" } else { "" }
    )]
    UnknownNode(String, String),
    /// With the address that was given, and all VIPs.
    #[error("{0} is not in the configuration. Its addresses: {all}", all = join_all(.1))]
    UnknownVip(IpAddr, Vec<IpAddr>),
    /// No VIP was named, and there isn't exactly one. With all VIPs.
    #[error("which address? Use `sudo kube-vip handover ADDRESS` with one of {}", join_all(.0))]
    WhichVip(Vec<IpAddr>),
    /// A cordon was refused, because this VIP has no successor that is as fit as its holder.
    #[error("no other node could take {0} and serve it now. Use `--force` to cordon {1} anyway")]
    LastServer(IpAddr, NodeId),
    /// A cordon would leave this VIP without a holder. `--force` doesn't help.
    #[error("no other node could take {0} now, and a cordoned node would give up its Lease")]
    LastForLease(IpAddr),
    /// A handover was refused, or no node has followed it.
    #[error(transparent)]
    Handover(#[from] HandoverError),
    /// A backend wasn't cordoned or uncordoned.
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// The command couldn't be written to the Raft log.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The Raft log wasn't recovered.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// The file wasn't applied.
    #[error(
        "the change was refused: {0}\nThe node keeps its configuration. Correct this, and reload again."
    )]
    Reload(#[from] ReloadError),
}

/// Why `cordon --backend` or `uncordon --backend` has failed.
#[derive(Debug, Error)]
pub enum BackendError {
    /// The name is probably mistyped.
    #[error("no load balancer has the backend {0}. `sudo kube-vip status` lists the backends")]
    Unknown(BackendName),
    /// With the nodes that are silent.
    #[error("no node that answers has the backend {0}. There is no answer from {1}")]
    UnknownHere(BackendName, String),
    /// With the load balancers that would have no backend.
    #[error(
        "{0} is the last working backend of {1}: see `sudo kube-vip status`. Use `--force` to cordon it anyway"
    )]
    Last(BackendName, String),
    /// With the load balancers that have `closeWhenDown`, and would switch.
    #[error(
        "without {0}, {1} would switch to another backend, and cut all connections at once (`closeWhenDown`). Use `--close` to do that"
    )]
    WouldCut(BackendName, String),
    /// With the nodes that would go on using the backend.
    #[error(
        "the kube-vip on {0} is too old to cordon backends. Upgrade it, or give the backend `weight: 0`"
    )]
    OldBuild(String),
    /// The list of cordons is full.
    #[error(
        "{MAX_CORDONS} backends are cordoned already. Uncordon some, and remove them from `backends`"
    )]
    TooMany,
    /// Somebody has run `uncordon` while `cordon` waited.
    #[error("the cordon of {0} was lifted meanwhile, so it gets clients again")]
    Lifted(BackendName),
    /// With the cordon that still applies, which also concerns other backends.
    #[error(
        "{0} is still cordoned as a part of {1}. `sudo kube-vip uncordon --backend {1}` lifts that"
    )]
    StillCordoned(BackendName, BackendName),
    /// With the voters, which a node without a vote needs, because only they reach all nodes.
    #[error("no node that votes has answered. Run the command on one of {0}")]
    NoVoter(String),
    /// With the refusal of the voter that has done the work.
    #[error("{0}")]
    Relayed(String),
}

/// A VIP can't move as ordered.
#[derive(Debug, Error)]
pub enum HandoverError {
    /// Only voters get the bids from which a successor is chosen.
    #[error(
        "{me} has no vote and doesn't know which nodes can take the VIP: run the command on a \
         node that votes{}",
        leader.as_ref().map(|id| format!(", for example {id}")).unwrap_or_default()
    )]
    NoVote {
        /// The node that has got the command.
        me: NodeId,
        /// The Raft leader, as an example of a voter.
        leader: Option<NodeId>,
    },
    /// No standby bids for this VIP.
    #[error("no other node can take {0} at the moment")]
    NoSuccessor(IpAddr),
    /// The chosen node is the holder.
    #[error("{0} already has {1}")]
    AlreadyThere(NodeId, IpAddr),
    /// The voters would ignore the handover, because fitness outranks it.
    #[error("{0} can't serve {1} as well as its holder. `sudo kube-vip status` says why")]
    LessFit(NodeId, IpAddr),
    /// The chosen node takes no VIP until it is uncordoned.
    #[error("{0} is cordoned")]
    Cordoned(NodeId),
    /// The chosen node doesn't bid. With the reason that it has reported.
    #[error("{0} can't take {1}, because {2}")]
    Unable(NodeId, IpAddr, String),
    /// The chosen node doesn't bid, and has reported no reason.
    #[error("{0} does not answer, or has just started: try again in a few seconds")]
    Silent(NodeId),
    /// A successor was named for a VIP whose holder a Lease elects.
    #[error(
        "`--to` doesn't work with a Kubernetes Lease, because the first node that asks gets the \
         address: omit it, or list the nodes in `nodes`"
    )]
    LeaseHasNoChoice,
    /// Nobody has the Lease of this VIP.
    #[error("no node holds {0}")]
    NoHolder(IpAddr),
    /// Another node has the Lease of this VIP.
    #[error("{0} holds {1}, and only the holder can hand it over: run `kube-vip handover` there")]
    NotHere(NodeId, IpAddr),
    /// The Lease was offered for this time in vain.
    #[error("no other node took {0} within {secs} s, so this node takes it back", secs = .1.as_secs())]
    NotTaken(IpAddr, Duration),
}

/// A configuration wasn't applied, and nothing has changed.
#[derive(Debug, Error)]
pub enum ReloadError {
    /// Only one thread at a time reads the file.
    #[error("an earlier reload is still reading {0}. Its disk may hang")]
    StillReading(PathBuf),
    /// The file wasn't read and checked within this time.
    #[error("reading {0} takes longer than {secs} s", secs = .1.as_secs())]
    TimedOut(PathBuf, Duration),
    /// The daemon no longer runs as root, unlike `kube-vip start`.
    #[error(
        "kube-vip has dropped its privileges, and can't read {file} or enter its directory. Restart \
         kube-vip to apply the file. To reload it, keep it in /etc/kube-vip, readable for the daemon's group"
    )]
    NotReadable {
        /// The configuration file.
        file: PathBuf,
    },
    /// The daemon has the rights of `kube-vip start`, so a restart would fail too.
    #[error(
        "kube-vip may not read {file}, so it couldn't start again either. Run \
         `sudo chgrp {group} {file} && sudo chmod 640 {file}`, and let that group enter its directory"
    )]
    Forbidden {
        /// The configuration file, as a word for a shell.
        file: String,
        /// The daemon's group.
        group: String,
    },
    /// The daemon and `kube-vip reload` have read different texts.
    #[error(
        "the running node uses {0}, whose text differs from the file that was just checked. \
         Edit that file, or replace it with `sudo kube-vip install -c FILE`. If it is mounted into \
         a container and was replaced, restart the container"
    )]
    OtherText(PathBuf),
    /// The file has mistakes, or doesn't fit this machine.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    /// A key has changed that only a restart applies.
    #[error(transparent)]
    Refused(#[from] NeedsRestart),
    /// A user who isn't trusted could have written the file.
    #[error(transparent)]
    Untrusted(#[from] UntrustedFile),
    /// A load balancer can't open its port.
    #[error(transparent)]
    Balancer(#[from] ListenError),
    /// The status page can't open its new port.
    #[error(transparent)]
    Page(#[from] kube_vip_control::page::PageError),
    /// The keeper has read the files itself, and refuses them.
    #[error(transparent)]
    Keeper(#[from] KeeperReloadError),
    /// The keeper answers no pings, so it wasn't asked to read the files.
    #[error("the keeper process doesn't respond")]
    SilentKeeper,
    /// The running node has refused the content of this file.
    #[error("{0}: {1}")]
    InFile(String, Box<Self>),
    /// The change of `nodes` isn't possible now.
    #[error(transparent)]
    NodeChange(#[from] NodeChangeError),
    /// No connected peer accepts any of the new secrets.
    #[error(
        "no other node has the new secret, so this one would be cut off. Keep the old secret on a \
         second line of the file until all nodes have reloaded it, and remove that line afterwards"
    )]
    OtherSecret,
    /// A system call has failed.
    #[error(transparent)]
    Os(#[from] OsError),
    /// A thread for blocking work has given no result.
    #[error(transparent)]
    Thread(#[from] NoResult),
}

/// A node can't be added, removed or replaced now.
#[derive(Debug, Error)]
pub enum NodeChangeError {
    /// The file has a new address for a node that is connected at this one.
    #[error("{0} still runs at {1}: stop it before its address changes")]
    Running(NodeId, SocketAddr),
    /// The file has another name for a node that runs.
    #[error(
        "the file renames {old} to {new}, which the running nodes would take for its removal. Restore the name before kube-vip restarts. To rename nodes, first stop kube-vip on all of them. Then give each the new file, run `sudo rm -r {}` there, and start kube-vip again. The VIPs are down meanwhile",
        kube_vip_config::STATE_ROOT
    )]
    Renamed {
        /// The name under which the node runs.
        old: NodeId,
        /// The name in the file.
        new: NodeId,
    },
    /// The file lacks a node that holds this VIP, or has a share of its clients.
    #[error("{0} serves {1}: run `sudo kube-vip cordon {0}` before you remove it")]
    Serving(NodeId, IpAddr),
    /// The voters can't change now. With the explanation of `status`.
    #[error("a change of `nodes` needs a quorum, but {0}")]
    NoQuorum(String),
}
