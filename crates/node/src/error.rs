//! Why a node, a command or a reload has failed. The texts are for the user, and say what to do.

use kube_vip_balancer::ListenError;
use kube_vip_cluster::consensus::{RecoveryError, StorageError, WriteError};
use kube_vip_cluster::peers;
use kube_vip_common::os_error::OsError;
use kube_vip_common::text::join_all;
use kube_vip_config::ConfigError;
use kube_vip_config::diff::NeedsRestart;
use kube_vip_control::socket::BindError;
use kube_vip_holds::NodeId;
use kube_vip_keeper::KeeperReloadError;
use kube_vip_preflight::UntrustedFile;
use kube_vip_sys::programs::launcher::LauncherEnded;
use kube_vip_sys::runtime::NoResult;
use nix::unistd::{getegid, geteuid};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use thiserror::Error;

/// A node, or a part of it, can't start or go on.
#[derive(Debug, Error)]
pub enum NodeError {
    #[error(transparent)]
    Balancer(#[from] ListenError),
    #[error(transparent)]
    PeerPort(#[from] peers::ListenError),
    #[error(transparent)]
    ControlSocket(#[from] BindError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Extension(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    KeeperEnded(io::Error),
    #[error(transparent)]
    Launcher(#[from] LauncherEnded),
    #[error(transparent)]
    Os(#[from] OsError),
}

/// A command has failed.
#[derive(Debug, Error)]
pub enum CommandError {
    #[error("no other node can ask at the VIP now. Wait until all nodes are connected")]
    NoAsker,
    #[error(
        "{0} answers on another machine ({1}), so that one isn't off. Repair the connection between the nodes instead"
    )]
    AnswersElsewhere(IpAddr, String),
    #[error("there is no connection to {}, and no promise that this is off", join_all(.0))]
    NoPromise(Vec<NodeId>),
    #[error("{0} gets no answer at {1}")]
    NoAnswer(NodeId, String),
    #[error("another command is running: try again when it has finished")]
    Busy,
    #[error(
        "{0} still has connections. A reboot would break them; `kube-vip status` shows when they have ended"
    )]
    StillDraining(NodeId),
    #[error("{0} is stopping")]
    Stopping(NodeId),
    #[error("not finished within {} s: see `kube-vip status`", .0.as_secs())]
    TimedOut(Duration),
    #[error("this node has no cluster: its configuration lists no node addresses in `nodes`")]
    NoCluster,
    /// With the explanation of `status`.
    #[error("the nodes can't agree on anything now: {0}")]
    NoQuorum(String),
    #[error("{0} is not a node of this cluster. Its nodes: {1}")]
    UnknownNode(String, String),
    #[error("{0} is not in the configuration. Its addresses: {all}", all = join_all(.1))]
    UnknownAddress(IpAddr, Vec<IpAddr>),
    #[error("which address? Use `kube-vip handover ADDRESS` with one of {}", join_all(.0))]
    WhichAddress(Vec<IpAddr>),
    #[error("no other node could take {0} and serve it now. Use `--force` to cordon {1} anyway")]
    LastServer(IpAddr, NodeId),
    #[error("no other node could take {0} now, and a cordoned node would give up its Lease")]
    LastForLease(IpAddr),
    #[error(transparent)]
    Handover(#[from] HandoverError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    #[error(
        "the change was refused: {0}\nThe node keeps its configuration. Correct this, and reload again."
    )]
    Reload(#[from] ReloadError),
}

/// A VIP can't move as ordered.
#[derive(Debug, Error)]
pub enum HandoverError {
    #[error(
        "{me} has no vote and doesn't know which nodes can take the VIP: run the command on a \
         node that votes{}",
        leader.as_ref().map(|id| format!(", for example {id}")).unwrap_or_default()
    )]
    NoVote { me: NodeId, leader: Option<NodeId> },
    #[error("no other node can take {0} at the moment")]
    NoSuccessor(IpAddr),
    #[error("{0} already has {1}")]
    AlreadyThere(NodeId, IpAddr),
    #[error("{0} can't serve {1} as well as its holder. `kube-vip status` says why")]
    LessFit(NodeId, IpAddr),
    #[error("{0} is cordoned")]
    Cordoned(NodeId),
    /// With the reason that the node has reported.
    #[error("{0} can't take {1}: {2}")]
    Unable(NodeId, IpAddr, String),
    #[error("{0} does not answer, or has just started: try again in a few seconds")]
    Silent(NodeId),
    #[error(
        "`--to` doesn't work with a Kubernetes Lease, because the first node that asks gets the \
         address: omit it, or list the nodes in `nodes`"
    )]
    LeaseHasNoChoice,
    #[error("no node holds {0}")]
    NoHolder(IpAddr),
    #[error("{0} holds {1}, and only the holder can hand it over: run `kube-vip handover` there")]
    NotHere(NodeId, IpAddr),
    #[error("no other node took {0} within {secs} s, so this node takes it back", secs = .1.as_secs())]
    NotTaken(IpAddr, Duration),
}

/// A configuration wasn't applied, and nothing has changed.
#[derive(Debug, Error)]
pub enum ReloadError {
    #[error("an earlier reload is still reading {0}. Its disk may hang")]
    StillReading(PathBuf),
    #[error("reading {0} takes longer than {secs} s", secs = .1.as_secs())]
    TimedOut(PathBuf, Duration),
    /// The daemon no longer runs as root, unlike `kube-vip start`.
    #[error(
        "the daemon runs as uid {}, gid {} and may not read {file}: change the file's permissions, \
         or restart kube-vip, which reads the file as root",
        geteuid(),
        getegid()
    )]
    NotReadable { file: PathBuf },
    #[error(
        "the running node uses {0}, whose text differs from the file that was just checked. \
         Specify that file with `-c`. If it is mounted into a container and was replaced, restart \
         the container"
    )]
    OtherText(PathBuf),
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    #[error(transparent)]
    Refused(#[from] NeedsRestart),
    #[error(transparent)]
    Untrusted(#[from] UntrustedFile),
    #[error(transparent)]
    Balancer(#[from] ListenError),
    #[error(transparent)]
    Page(#[from] kube_vip_control::page::PageError),
    #[error(transparent)]
    Keeper(#[from] KeeperReloadError),
    #[error("the keeper process doesn't respond")]
    SilentKeeper,
    /// The running node has refused the content of this file.
    #[error("{0}: {1}")]
    InFile(PathBuf, Box<Self>),
    #[error(transparent)]
    NodeChange(#[from] NodeChangeError),
    #[error(
        "no other node has the new secret, so this one would be cut off. Keep the old secret on a \
         second line of the file until all nodes have reloaded it, and remove that line afterwards"
    )]
    OtherSecret,
    #[error(transparent)]
    Os(#[from] OsError),
    #[error(transparent)]
    Thread(#[from] NoResult),
}

/// A node can't be added, removed or replaced now.
#[derive(Debug, Error)]
pub enum NodeChangeError {
    #[error("{0} still runs at {1}: stop it before its address changes")]
    Running(NodeId, SocketAddr),
    #[error("{0} serves {1}: run `sudo kube-vip cordon {0}` before you remove it")]
    Serving(NodeId, IpAddr),
    /// With the explanation of `status`.
    #[error("a change of `nodes` needs a quorum: {0}")]
    NoQuorum(String),
}
