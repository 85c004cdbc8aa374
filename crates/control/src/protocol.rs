//! Messages on the control socket.

use kube_vip_common::backend_name::BackendName;
use kube_vip_common::encoding;
use kube_vip_holds::NodeId;
use kube_vip_status::Health;
pub use kube_vip_status::cordons::survey::{BackendStep, Consent, Progress};
pub use kube_vip_status::explanation::DrillPlan;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::net::IpAddr;
use std::path::PathBuf;

/// Maximum size of a request: a command and two names.
pub(crate) const MAX_CONTROL_REQUEST_BYTES: u64 = 2048;

/// Each request gets one [`Reply`]: the one that is named here, or `Refused`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlRequest {
    /// Gets `Status`.
    Status(OutputFormat),
    /// Asks for the holder of this VIP, or of the only one. Gets `Holder` or `NoHolder`.
    Holder(Option<IpAddr>),
    /// Gets `Ready` if this node does its part, so that another one may stop.
    Ready,
    /// Gets `DrillPlans`: for this VIP, or for each one.
    PlanDrill(Option<IpAddr>),
    /// Asks whether the node could apply its file. Gets `Ready` or `NeedsRestart`.
    PlanReload,
    /// Gets `Done`, with what is left to do on other nodes after a reload.
    OutdatedPeers,
    /// Says that the node's file has left it unable to serve, so that nobody recommends it. Gets `Ready`.
    BlameFile,
    /// Gets `ConfigFile`.
    ConfigFile,
    /// Gets `Done`, `Reloaded` or `Progress` when the command has finished, or `NeedsPromise`.
    Command(ControlCommand),
}

/// The daemon's answer. Only people read the texts in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The status in the requested format.
    Status(RenderedStatus),
    /// The VIP has a holder.
    Holder {
        /// The holder.
        node: NodeId,
        /// True if the holder is the node that answers.
        is_this_node: bool,
    },
    /// No node holds the VIP, for this reason.
    NoHolder(String),
    /// The node does its part, or could reload, depending on the request.
    Ready,
    /// One plan for each requested VIP.
    DrillPlans(Vec<DrillPlan>),
    /// A reload can't apply these changed keys.
    NeedsRestart(String),
    /// The command has finished. The text says what it has done.
    Done(String),
    /// `node recover` only goes on if the administrator promises that these nodes are off.
    NeedsPromise(Vec<NodeId>),
    /// The request has failed, or isn't allowed.
    Refused(Refusal),
    /// The node has applied its file.
    Reloaded(Reloaded),
    /// The absolute path of the node's configuration.
    ConfigFile(PathBuf),
    /// Answers [`ControlCommand::Backend`].
    Progress(Progress),
}

/// The reply to [`ControlCommand::Reload`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reloaded {
    /// What is doubtful about the file, as the daemon sees this machine. One line each.
    pub warnings: Vec<String>,
    /// Which keys have changed.
    pub summary: String,
    /// A line for each VIP, node, load balancer and backend that was added, removed or changed.
    #[serde(default)]
    pub details: Vec<String>,
}

/// A node's status, as the daemon has formatted it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenderedStatus {
    /// The status in the requested [`OutputFormat`].
    pub text: String,
    /// The overall verdict, so that no caller has to read `text`.
    pub health: Health,
}

/// Format of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputFormat {
    /// For people, without escape sequences.
    Table,
    /// For a terminal.
    ColoredTable,
    /// Where the VIPs are, the problems, and the verdict.
    Summary,
    /// The whole [`NodeStatus`](kube_vip_status::NodeStatus), for programs.
    Json,
    /// For Prometheus.
    Metrics,
}

/// A command from the user to the running node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlCommand {
    /// Move a VIP to another node.
    Handover {
        /// `None`: the only VIP.
        vip: Option<IpAddr>,
        /// `None`: the best other node.
        to: Option<NodeId>,
    },
    /// Move all VIPs away from a node, and keep them away even after a restart.
    Cordon {
        /// `None`: this node.
        node: Option<NodeId>,
        /// Also if no other node can have its VIPs.
        force: bool,
    },
    /// Let a cordoned node hold VIPs again.
    Uncordon {
        /// `None`: this node.
        node: Option<NodeId>,
    },
    /// Apply this node's configuration file.
    Reload {
        /// [`ResolvedConfig::fingerprint`](kube_vip_config::ResolvedConfig::fingerprint) of the file
        /// that the user's command has checked.
        fingerprint: Option<u64>,
    },
    /// Repair the cluster if the nodes can't agree on changes any more, or go on without a quorum.
    Recover {
        /// The answer to [`Reply::NeedsPromise`].
        is_promised: bool,
    },
    /// Take no new clients of ports that all nodes serve, and wait for open connections.
    Drain,
    /// Have a node that doesn't hold a VIP try to reach it, as a client would.
    AskAsClient {
        /// The VIP.
        vip: IpAddr,
        /// `None`: the VIP's known ports.
        port: Option<u16>,
    },
    /// Do one step of `cordon --backend` or `uncordon --backend`.
    Backend {
        /// The argument of `--backend`.
        name: BackendName,
        /// What to do.
        step: BackendStep,
    },
}

/// Why the daemon hasn't done what was asked, and what to do. Only people read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(pub String);

impl Refusal {
    /// Turns an error or a sentence into a refusal.
    pub fn new(reason: impl Display) -> Self {
        Self(reason.to_string())
    }
}

impl Reply {
    /// Returns [`Reply::Refused`] with this reason.
    pub fn refused(reason: impl Display) -> Self {
        Self::Refused(Refusal::new(reason))
    }
}

/// Encodes a message. The end of the stream marks its end.
pub(crate) fn encode_message(message: &impl Serialize) -> Vec<u8> {
    // This can't fail: the messages only contain types that the encoding supports.
    encoding::encode(message).unwrap_or_default()
}

/// Decodes a message. Returns `None` if it is incomplete or something else.
pub(crate) fn decode_message<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    encoding::decode(bytes).ok()
}

impl ControlCommand {
    /// Describes the command in one line, for the log.
    pub fn describe(&self) -> String {
        match self {
            Self::Handover { vip, to } => {
                format!("handover{}{}", optional_word(" ", vip), optional_word(" to ", to))
            }
            Self::Cordon { node, force } => {
                let flag = if *force { " --force" } else { "" };
                format!("cordon{}{flag}", optional_word(" ", node))
            }
            Self::Uncordon { node } => format!("uncordon{}", optional_word(" ", node)),
            Self::Reload { .. } => "reload".to_owned(),
            Self::Recover { .. } => "node recover".to_owned(),
            Self::Drain => "node drain".to_owned(),
            Self::AskAsClient { .. } => "drill".to_owned(),
            Self::Backend { name, step: BackendStep::Uncordon | BackendStep::WatchReturn } => {
                format!("uncordon --backend {name}")
            }
            Self::Backend { name, .. } => format!("cordon --backend {name}"),
        }
    }
}

/// Returns `value` after `prefix`, or an empty string if there is no value.
fn optional_word(prefix: &str, value: &Option<impl Display>) -> String {
    value.as_ref().map(|value| format!("{prefix}{value}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_messages_can_be_decoded() {
        let long = NodeId::new(&"a".repeat(64)).expect("the longest name");
        let question =
            ControlRequest::Command(ControlCommand::Handover { vip: None, to: Some(long) });
        let bytes = encode_message(&question);
        assert!(bytes.len() as u64 <= MAX_CONTROL_REQUEST_BYTES);
        assert_eq!(decode_message(&bytes), Some(question));

        let answer = Reply::refused("no\nway");
        assert_eq!(decode_message(&encode_message(&answer)), Some(answer));
        for bad in [&bytes[..bytes.len() - 1], &[&bytes[..], b"x"].concat(), b"status json\n", b""]
        {
            assert_eq!(decode_message::<ControlRequest>(bad), None, "{bad:?}");
        }
    }

    /// After an upgrade, new commands talk to the old daemon until it is restarted.
    #[test]
    fn messages_are_compatible() {
        compatibility::check_type::<ControlRequest>("control-requests");
        compatibility::check_type::<Reply>("control-answers");
    }
}
