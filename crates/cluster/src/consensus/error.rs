//! Why something about the log has failed. The texts are for the user, and say what to do.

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
    /// `action` is for example "read".
    #[error("can't {action} {}: {error} ({})", path.display(), advice(error))]
    Io { action: &'static str, path: PathBuf, error: io::Error },
    #[error(
        "the state directory {0} is in use by another process: stop that one (`sudo fuser {0}` shows it), or set stateDir to another directory"
    )]
    InUse(PathBuf),
    #[error(
        "the state directory {} belongs to node {owner}, but this is node {node}: set stateDir to \
         another directory, or delete this one if {owner} no longer exists",
        path.display()
    )]
    WrongOwner { path: PathBuf, owner: NodeId, node: NodeId },
    /// With the text of openraft.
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
    #[error("not connected")]
    NotConnected,
    #[error("the connection ended before the answer")]
    ConnectionEnded,
    #[error("no answer within {} ms", .0.as_millis())]
    TimedOut(Duration),
}

/// A command isn't in the log, or not yet.
#[derive(Clone, Debug, Error, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteError {
    #[error("there is no leader at the moment: try again in a few seconds")]
    NoLeader,
    #[error("{0} is not the leader any more: try again")]
    FormerLeader(NodeId),
    #[error("the leader doesn't answer: {0}")]
    Request(#[from] RequestError),
    #[error("the leader, {0}, sent an unexpected response")]
    UnexpectedResponse(NodeId),
    #[error("the leader can't write to its disk")]
    NoDisk,
    #[error(
        "no quorum has confirmed this within {} s, but it may still be done later: check with `kube-vip status`",
        LOG_WRITE_TIMEOUT.as_secs()
    )]
    Unconfirmed,
    #[error("{0} is not a member of this cluster")]
    NoMember(NodeId),
    #[error("too many nodes are cordoned: uncordon one first")]
    TooManyCordons,
    #[error("the log has no room for that")]
    NoRoom,
}

/// `kube-vip node recover` has changed nothing on the disk.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum RecoveryError {
    #[error("this node can't report its own state")]
    NoOwnState,
    #[error("nothing to recover: a quorum of the nodes follows the same leader")]
    NotNeeded,
    #[error(
        "{0} runs, but can't take part: it can't write to its disk, or refuses this node. `kube-vip status` says which. Repair that, or stop kube-vip there"
    )]
    Unable(NodeId),
    #[error(
        "{answering} of {all} nodes answer and have the same `nodes` in their configuration, but \
         more than half are needed: start more nodes, or correct their `nodes`"
    )]
    NoQuorum { answering: usize, all: usize },
    #[error(
        "no node has a Raft log. The nodes bootstrap again by themselves when Kubernetes shows that no quorum can return"
    )]
    NoLog,
    #[error("{0} has a newer log than this node: run `kube-vip node recover` there")]
    NewerLog(NodeId),
    #[error(
        "the members were {}, and the configuration has too many other nodes: two nodes could hold \
         the same address. Set `nodes` to these members on each node, recover, then change one \
         node at a time",
        kube_vip_common::text::join_all(.0)
    )]
    OtherMembers(Vec<NodeId>),
    #[error(
        "the nodes have agreed on something in the meantime: check `kube-vip status` and try again"
    )]
    Overtaken,
    #[error(
        "this node couldn't write the decision to its disk in time. It may still do so: see `kube-vip status`, and otherwise try again"
    )]
    NotSaved,
}
