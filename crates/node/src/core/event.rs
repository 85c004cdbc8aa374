//! The events of the core that become log lines.

use super::vip::Hold;
use kube_vip_holds::{NodeId, Release};
use kube_vip_keeper::frames::MacAddress;
use kube_vip_keeper::{InterfaceName, KernelTask, RefusalReason, RemovalReason};
use std::time::Duration;

/// Something about a VIP that is worth a log line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LogEvent {
    /// This node may add the VIP.
    Taking(Box<Hold>),
    Releasing(Release),
    /// Another node has the VIP.
    HeldBy(NodeId),
    /// The VIP is on its interface.
    Held {
        /// Time since the keeper got the order.
        took: Duration,
    },
    Released {
        why: RemovalReason,
        /// Time from the decision until the kernel confirmed that the VIP is gone.
        took: Duration,
        held_for: Duration,
    },
    /// The keeper refused to add the VIP.
    Refused(RefusalReason),
    /// The interface went up or down.
    Link {
        up: bool,
    },
    /// The keeper has chosen another interface.
    NewInterface {
        old: InterfaceName,
    },
    /// Another host answers for the VIP while this node holds it.
    Conflict(MacAddress),
    /// Another holder answers too, and this node has only the router's vote.
    GivingWay(MacAddress),
    /// Another program added the VIP to this machine, or it was removed again.
    Foreign {
        present: bool,
    },
    /// The keeper was frozen, and responds again.
    KeeperIsBack,
    /// The kernel refused something. The keeper tries again.
    KeeperError {
        task: KernelTask,
        errno: i32,
    },
}
