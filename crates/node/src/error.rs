//! Why a node, a command or a reload has failed. The texts are for the user, and say what to do.

use kube_vip_balancer::ListenError;
use kube_vip_cluster::consensus::cluster_state::MAX_CONFIG_BYTES;
use kube_vip_cluster::consensus::{RecoveryError, StorageError, WriteError};
use kube_vip_cluster::peers;
use kube_vip_common::os_error::OsError;
use kube_vip_common::text::join_all;
use kube_vip_config::diff::NeedsRestart;
use kube_vip_config::{ConfigError, NotWritable, SeveralChanges};
use kube_vip_holds::NodeId;
use kube_vip_keeper::KeeperReloadError;
use kube_vip_kubernetes::api::NoApiAccess;
use kube_vip_status::control_socket::BindError;
use kube_vip_status::pair::RECOVER_ADVICE;
use kube_vip_sys::programs::launcher::LauncherEnded;
use kube_vip_sys::runtime::NoResult;
use nix::unistd::{getegid, geteuid};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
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
    NoApiAccess(#[from] NoApiAccess),
    #[error("can't start a thread for the Kubernetes API: {0}")]
    ApiThread(io::Error),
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
    #[error("no other node can ask at the address now. Wait until all nodes are connected")]
    NoAsker,
    #[error("{0} gets no answer at {1}")]
    NoAnswer(NodeId, String),
    #[error("another command is running: try again when it has finished")]
    Busy,
    #[error("{0} is stopping")]
    Stopping(NodeId),
    #[error("not finished within {} s: see `kube-vip status`", .0.as_secs())]
    TimedOut(Duration),
    #[error("this node has no cluster: its configuration lists no other nodes in `nodes`")]
    NoCluster,
    /// With the explanation of `status`.
    #[error("the nodes can't agree on anything now: {0}")]
    NoMajority(String),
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
    #[error("the change was refused: {0}")]
    Reload(#[from] ReloadError),
}

/// An address can't move as ordered.
#[derive(Debug, Error)]
pub enum HandoverError {
    #[error(
        "{me} has no vote and doesn't know which nodes can take the address: run the command on a \
         node that votes{}",
        leader.as_ref().map(|id| format!(", for example {id}")).unwrap_or_default()
    )]
    NoVote { me: NodeId, leader: Option<NodeId> },
    #[error("no other node can take {0} at the moment")]
    NoSuccessor(IpAddr),
    #[error("{0} already has {1}")]
    AlreadyThere(NodeId, IpAddr),
    #[error(
        "{0} can't serve {1}: the service behind it doesn't answer there, or that node doesn't \
         hear the holder in the network of the address. `kube-vip status` there says which"
    )]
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
         the container. If another change was under way, try again"
    )]
    OtherText(PathBuf),
    #[error(
        "the other nodes have a newer configuration, which {0} would undo: see what `kube-vip \
         status` says about this file, then try again"
    )]
    Behind(PathBuf),
    #[error("{0} is longer than {max} KiB", max = MAX_CONFIG_BYTES >> 10)]
    TooLong(PathBuf),
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    #[error(transparent)]
    NeedsRestart(#[from] NeedsRestart),
    #[error("{0}. Alternatively, copy the file to each node and restart the nodes one by one")]
    NeedsRestarts(NeedsRestart),
    #[error(transparent)]
    Balancer(#[from] ListenError),
    #[error(transparent)]
    Keeper(#[from] KeeperReloadError),
    #[error("the keeper process doesn't respond")]
    SilentKeeper,
    /// The running node has refused the content of this file.
    #[error("{0}: {1}")]
    InFile(PathBuf, Box<Self>),
    #[error(transparent)]
    SeveralNodes(#[from] SeveralChanges),
    #[error(transparent)]
    NodeChange(#[from] NodeChangeError),
    #[error(
        "{file} on {id} was edited and differs from the configuration that the nodes agreed on. \
         On {id}, run `sudo kube-vip reload` to apply it on all nodes, or `sudo kube-vip reload \
         --discard` to undo the edit"
    )]
    Edited { file: PathBuf, id: String },
    #[error(
        "the file runs a program that the file on {id} doesn't contain (`{command}`). A machine \
         accepts programs only from its own administrator: copy the file to {id}, then reload again. \
         A unit, or a program that runs as root, also needs `sudo kube-vip allow` on each node"
    )]
    NewProgram { id: String, command: String },
    #[error(
        "it has a different secret: copy the secret file to all nodes before you reload \
         (`secretFile`, usually /etc/kube-vip/secret)"
    )]
    OtherSecret,
    #[error(
        "the nodes haven't agreed on a configuration yet: run `sudo kube-vip reload` to apply {0} \
         on all of them"
    )]
    NothingAgreed(PathBuf),
    /// What other nodes have answered, a line for each.
    #[error("{0}")]
    Refused(String),
    /// All nodes have returned to the previous one, for this reason.
    #[error(
        "{why}{}",
        copy.as_ref().map(|it| format!("\nYour changes are in {}", it.display())).unwrap_or_default()
    )]
    FailedTrial { why: String, copy: Option<PathBuf> },
    #[error(transparent)]
    NotWritable(#[from] NotWritable),
    #[error(transparent)]
    Os(#[from] OsError),
    #[error(transparent)]
    Thread(#[from] NoResult),
}

/// A node can't be added, removed or replaced now.
#[derive(Debug, Error)]
pub enum NodeChangeError {
    #[error("{0} is this node: run the command on another node")]
    ThisNode(String),
    #[error("{0} is not a node of this cluster. Its nodes: {all}", all = join_all(.1))]
    Unknown(String, BTreeSet<String>),
    #[error("{0} is still running: stop it first")]
    Running(String),
    #[error("{id} serves {address}: run `kube-vip cordon {id}` first")]
    Serving { id: String, address: String },
    #[error(
        "only {} of {} would be running, and that is no majority: start another node first",
        join_all(remaining),
        join_all(voters)
    )]
    NoMajority { remaining: BTreeSet<String>, voters: BTreeSet<String> },
    #[error("that needs both machines, and {0} doesn't answer. {RECOVER_ADVICE}")]
    NoPartner(String),
    #[error(
        "the change of {} isn't complete yet: wait until `kube-vip node list` shows that it is",
        join_all(.0)
    )]
    Unfinished(BTreeSet<String>),
}
