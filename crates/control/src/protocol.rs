//! Messages on the control socket.

use kube_vip_common::encoding;
pub use kube_vip_status::explanation::DrillPlan;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::net::IpAddr;

/// Maximum size of a request: a command and two names.
pub(crate) const MAX_CONTROL_REQUEST_BYTES: u64 = 2048;

/// The end of the refusal with which `node recover` asks for a promise.
pub const PROMISE_QUESTION: &str =
    "Do you promise that each is off, and will reach this node when it starts?";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlRequest {
    Query(StatusQuery, OutputFormat),
    /// The response follows when the command is finished.
    Command(ControlCommand),
    /// Asks for a [`DrillPlan`] for this VIP, or for each one. The response is a [`PlanResult`].
    PlanDrill(Option<IpAddr>),
}

/// The plans, or why no VIP should be moved now.
pub type PlanResult = Result<Vec<DrillPlan>, Refusal>;

/// What to show.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StatusQuery {
    /// Everything, from a [`NodeStatus`](kube_vip_status::NodeStatus).
    Everything,
    /// The holder of this VIP, or of the only one.
    Holder(Option<IpAddr>),
    /// Where the VIPs are, and what happens if a machine fails, in one line. The exit code is
    /// 0 if each VIP has a holder and survives the loss of any one machine.
    Summary,
    /// If this node does its part, so that another one may stop. An error says why not.
    Ready,
}

/// Format of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputFormat {
    Table,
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
        address: Option<IpAddr>,
        /// `None`: the best other node.
        to: Option<String>,
    },
    /// Move all VIPs away from a node, and keep them away even after a restart.
    Cordon {
        /// `None`: this node.
        node: Option<String>,
        /// Also if no other node can have its VIPs.
        force: bool,
    },
    Uncordon {
        node: Option<String>,
    },
    /// Apply this node's configuration file.
    Reload {
        /// [`ResolvedConfig::fingerprint`](kube_vip_config::ResolvedConfig::fingerprint) of the file
        /// that the user's command has checked.
        fingerprint: Option<u64>,
    },
    ListNodes,
    /// Repair the cluster if the nodes can't agree on changes any more, or go on without a quorum.
    Recover {
        /// The answer to [`PROMISE_QUESTION`].
        is_promised: bool,
    },
    /// Take no new clients of ports that all nodes serve, and wait for open connections.
    Drain,
    /// Have a node that doesn't hold the VIP ask at its ports, or at this one.
    AskAsClient {
        address: IpAddr,
        port: Option<u16>,
    },
    /// Name the changed keys of the file that a reload can't apply. The answer is empty if there are none.
    ListRestartKeys,
}

/// Why the daemon hasn't done what was asked, and what to do. Only people read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(pub String);

impl Refusal {
    pub fn new(reason: impl Display) -> Self {
        Self(reason.to_string())
    }
}

/// The text to print and the exit code; or an error message.
pub type QueryResult = Result<(String, u8), Refusal>;

/// Exit code: another node has the VIP.
pub(crate) const EXIT_HELD_ELSEWHERE: u8 = 1;
/// Exit code: nobody has the VIP, or its clients get no answer.
pub const EXIT_NO_ANSWER: u8 = 2;
/// Exit code: clients get answers, but something needs an administrator.
pub(crate) const EXIT_WEAK: u8 = 3;

/// What the command has done; or an error message that says what to do.
pub type CommandResult = Result<String, Refusal>;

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
        let words = match self {
            Self::Handover { address, to } => {
                format!("handover{}{}", optional_word(" ", address), optional_word(" to ", to))
            }
            Self::Cordon { node, force } => {
                format!(
                    "cordon{}{}",
                    optional_word(" ", node),
                    if *force { " --force" } else { "" }
                )
            }
            Self::Uncordon { node } => format!("uncordon{}", optional_word(" ", node)),
            Self::Reload { .. } => "reload".to_owned(),
            Self::ListNodes => "node list".to_owned(),
            Self::ListRestartKeys => "install".to_owned(),
            Self::Recover { .. } => "node recover".to_owned(),
            Self::Drain => "node drain".to_owned(),
            Self::AskAsClient { .. } => "drill".to_owned(),
        };
        words.replace(char::is_control, " ")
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
        let long = "ä".repeat(150);
        let question =
            ControlRequest::Command(ControlCommand::Handover { address: None, to: Some(long) });
        let bytes = encode_message(&question);
        assert!(bytes.len() as u64 <= MAX_CONTROL_REQUEST_BYTES);
        assert_eq!(decode_message(&bytes), Some(question));
        assert_eq!(
            ControlCommand::Uncordon { node: Some("a\nINFO".to_owned()) }.describe(),
            "uncordon a INFO"
        );
        let answer: CommandResult = Err(Refusal::new("no\nway"));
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
        compatibility::check_type::<QueryResult>("control-answers");
        compatibility::check_type::<PlanResult>("control-drill-plans");
    }
}
