//! Why something about the Raft log has failed. The texts are for the user, and say what to do.

use super::LOG_WRITE_TIMEOUT;
use kube_vip_holds::NodeId;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::Duration;
use thiserror::Error;

/// The state directory can't be used.
#[derive(Debug, Error)]
pub enum StorageError {
    /// A system call has failed.
    #[error("can't {action} {}: {error} ({})", path.display(), advice(error))]
    Io {
        /// Continues "can't", for example "read".
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The kernel's error.
        error: io::Error,
    },
    /// Another process has locked this directory.
    #[error(
        "the state directory {0} is in use by another process: stop that one (`sudo lslocks` shows it), or set stateDir to another directory"
    )]
    InUse(PathBuf),
    /// The directory has the votes of another node.
    #[error(
        "the state directory {} belongs to node {owner}, but this is node {node}: set stateDir to \
         another directory, or delete this one if {owner} no longer exists",
        path.display()
    )]
    WrongOwner {
        /// The state directory.
        path: PathBuf,
        /// The node that has written the state.
        owner: NodeId,
        /// This node.
        node: NodeId,
    },
    /// openraft doesn't start, with this message.
    #[error("can't start raft: {0}")]
    Raft(String),
}

fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::ReadOnlyFilesystem => {
            "remount its file system for writing, or set stateDir to another directory"
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            "free some space on its file system, or set stateDir to another directory"
        }
        ErrorKind::PermissionDenied => {
            "change the directory's owner to this user, or set stateDir to another directory"
        }
        ErrorKind::NotADirectory | ErrorKind::AlreadyExists => {
            "a file has the same name: remove it, or set stateDir to another directory"
        }
        _ => "set stateDir to another directory if this can't be fixed",
    }
}

/// Another member hasn't answered.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestError {
    /// The request wasn't sent.
    #[error("not connected")]
    NotConnected,
    /// The request may have arrived, but its connection has ended.
    #[error("the connection ended before the answer")]
    ConnectionEnded,
    /// The request may have arrived, but no answer came within this time.
    #[error("no answer within {} ms", .0.as_millis())]
    TimedOut(Duration),
}

/// A command isn't in the Raft log, or not yet.
#[derive(Clone, Debug, Error, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteError {
    /// This node knows no leader.
    #[error("there is no leader at the moment: try again in a few seconds")]
    NoLeader,
    /// The named node has lost the leadership before it could confirm the command.
    #[error("{0} is not the leader any more: try again")]
    FormerLeader(NodeId),
    /// The leader hasn't answered. It may have written the command.
    #[error("the leader doesn't answer: {0}")]
    Request(#[from] RequestError),
    /// The named leader has sent the wrong kind of response.
    #[error("the leader, {0}, sent an unexpected response")]
    UnexpectedResponse(NodeId),
    /// Raft doesn't run on the leader, usually after a disk error.
    #[error("the leader can't write to its disk")]
    NoDisk,
    /// No quorum has answered in time. The command may still be committed.
    #[error(
        "no quorum has confirmed this within {} s, but it may still be done later: check with `sudo kube-vip status`",
        LOG_WRITE_TIMEOUT.as_secs()
    )]
    Unconfirmed,
    /// The command names a node that isn't in the list of members.
    #[error("{0} is not a member of this cluster")]
    NoMember(NodeId),
    /// The limit of cordoned nodes is reached.
    #[error("too many nodes are cordoned: uncordon one first")]
    TooManyCordons,
    /// The command would exceed another limit of [`ClusterState`](super::ClusterState).
    #[error("the Raft log has no room for this change")]
    NoRoom,
}

/// `kube-vip node recover` has changed nothing on the disk.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum RecoveryError {
    /// This node is missing among the answers.
    #[error("this node can't report its own state")]
    NoOwnState,
    /// This node has a working leader.
    #[error("nothing to recover: a quorum of the nodes follows the same leader")]
    NotNeeded,
    /// The named voter runs, so it can't count as off, but doesn't report its state.
    #[error(
        "{0} runs, but can't take part: it can't write to its disk, or refuses this node. `sudo kube-vip status` says which. Repair that, or stop kube-vip there"
    )]
    Unable(NodeId),
    /// Too few nodes agree with this node's configuration.
    #[error(
        "{answering} of {all} nodes answer and have the same `nodes` in their configuration, but \
         more than half are needed: start more nodes, or correct their `nodes`"
    )]
    NoQuorum {
        /// How many nodes answer and agree, including this one.
        answering: usize,
        /// How many nodes would vote after the recovery.
        all: usize,
    },
    /// The nodes find each other, and none that answers has a Raft log.
    #[error(
        "no node has a Raft log. The nodes bootstrap again by themselves when Kubernetes shows that no quorum can return"
    )]
    NoLog,
    /// The recovery has to run on the named node.
    #[error("{0} has a newer log than this node: run `sudo kube-vip node recover` there")]
    NewerLog(NodeId),
    /// A quorum of the configured nodes needn't overlap with one of these last voters.
    #[error(
        "the members were {}, and the configuration has too many other nodes: two nodes could hold \
         the same address. Set `nodes` to these members on each node, recover, then change one \
         node at a time",
        kube_vip_common::text::join_all(.0)
    )]
    OtherMembers(Vec<NodeId>),
    /// The plan or the list of members has changed since the plan was made.
    #[error(
        "the nodes have agreed on something in the meantime: check `sudo kube-vip status` and try again"
    )]
    Overtaken,
    /// The new list of members wasn't in use in time.
    #[error(
        "this node couldn't write the decision to its disk in time. It may still do so: see `sudo kube-vip status`, and otherwise try again"
    )]
    NotSaved,
}
