//! Log lines about addresses and holds. Administrators read them every day.

use super::Node;
use crate::hold::HoldEvent;
use crate::keeper::frames::{MacAddress, format_mac};
use crate::keeper::{KernelTask, RefusalReason, RemovalReason};
use crate::runtime::now;
use crate::status::explanation::format_elapsed;
use log::{Level, debug, info, warn};
use std::io::Error;
use std::net::IpAddr;
use std::time::Duration;

/// Something about an address that is worth a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressLogEvent {
    /// The address is on its interface.
    Held {
        /// Time since the keeper got the order.
        took: Duration,
    },
    Released {
        reason: RemovalReason,
        /// Time from the decision until the kernel confirmed that the address is gone.
        took: Duration,
        held_for: Duration,
    },
    /// The keeper refused to add the address.
    Refused { reason: RefusalReason },
    /// Someone removed the address from its interface, and the keeper added it again.
    Restored { took: Duration },
    /// The keeper didn't respond for a while, and now sends reports again.
    KeeperAnswers,
    /// The interface went up or down.
    Link { up: bool },
    /// This node doesn't hear most of the other nodes in the network of the address, or hears them
    /// again.
    LanContact { lost: bool },
    /// This node can't have another address of the group, so all of them move.
    GroupMoves { with: IpAddr },
    /// Another host answers for the address while this node holds it.
    Claimed { mac: MacAddress },
    /// Another program added the address to this machine, or it was removed again.
    Foreign { present: bool },
    /// The kernel refused something. The keeper tries again.
    KeeperError { task: KernelTask, errno: i32 },
}

impl AddressLogEvent {
    pub fn level(self) -> Level {
        match self {
            Self::KeeperError { task: KernelTask::Fence, .. } => Level::Info,
            Self::Refused { .. }
            | Self::KeeperError { .. }
            | Self::Released { reason: RemovalReason::KeeperUnresponsive, .. } => Level::Error,
            Self::Restored { .. }
            | Self::Claimed { .. }
            | Self::Link { up: false }
            | Self::LanContact { lost: true }
            | Self::Foreign { present: true } => Level::Warn,
            _ => Level::Info,
        }
    }

    /// Returns the log line. `name` is the address with its interface.
    pub fn to_text(self, name: &str) -> String {
        match self {
            Self::Held { took } => format!("now holding {name} (added in {} ms)", to_millis(took)),
            Self::Released { reason, took, held_for } => format!(
                "released {name} after {}: {reason} (removed in {} ms)",
                match held_for.as_millis() as u64 {
                    ms @ ..1000 => format!("{ms} ms"),
                    ms => format_elapsed(ms),
                },
                to_millis(took)
            ),
            Self::Refused { reason } => format!("can't hold {name}: {reason}"),
            Self::Restored { took } => format!(
                "someone removed {name} from this machine: it was added again after {} ms",
                to_millis(took)
            ),
            Self::KeeperAnswers => {
                format!("the keeper answers again: this node can hold {name}")
            }
            Self::Link { up: true } => format!("link is up: this node can hold {name} again"),
            Self::Link { up: false } => format!("link is down: this node can't hold {name}"),
            Self::LanContact { lost: true } => format!(
                "{name} moves to another node: this one doesn't hear the others on that interface, \
                 although they hear each other. Check its switch"
            ),
            Self::LanContact { lost: false } => {
                format!("this node hears the others again in the network of {name}")
            }
            Self::GroupMoves { with } => {
                format!("{name} moves together with {with}, which this node can't have now")
            }
            Self::Claimed { mac } => format!(
                "another host ({}) claims {name}: find the machine with this MAC address and \
                 remove the address there, or configure another one. `kube-vip status` counts the \
                 claims",
                format_mac(mac)
            ),
            Self::Foreign { present: true } => format!(
                "another program has {name} on this machine, so this node can't hold it: remove it \
                 with `ip address del`, or stop a second kube-vip (`pgrep -a kube-vip`)"
            ),
            Self::Foreign { present: false } => {
                format!("no other program has {name} any more: this node can hold it again")
            }
            Self::KeeperError { task: KernelTask::Fence, .. } => {
                "another program changed or deleted \
                 kube-vip's nftables tables, as reloading a firewall does: they were created again"
                    .to_string()
            }
            Self::KeeperError { task, errno } => format!(
                "the keeper can't {task} ({name}): {}; trying again",
                Error::from_raw_os_error(errno)
            ),
        }
    }
}

fn to_millis(duration: Duration) -> String {
    format!("{:.1}", duration.as_secs_f64() * 1000.0)
}

impl Node {
    /// Returns the address as the log shows it: `10.0.0.100/32 on eth0`.
    pub(super) fn name_with_interface(&self, address: IpAddr) -> String {
        let prefix = if address.is_ipv4() { 32 } else { 128 };
        let vips = self.vips.borrow();
        // Those of Services come last and are sorted. There may be thousands.
        let (configured, services) = vips.split_at(vips.partition_point(|v| !v.spread.is_service));
        let service = services.binary_search_by_key(&address, |vip| vip.address).ok();
        match service.map(|n| &services[n]).or(configured.iter().find(|v| v.address == address)) {
            Some(vip) if !vip.interface.is_empty() => {
                format!("{address}/{prefix} on {}", vip.interface)
            }
            _ => format!("{address}/{prefix}"),
        }
    }

    pub(super) fn log_hold_event(&self, event: &HoldEvent) {
        let name = |address: &IpAddr| self.name_with_interface(*address);
        match event {
            HoldEvent::QuietStartBegan(time) => info!(
                "waiting up to {:.1} s: promises made before the restart may still be valid",
                time.as_secs_f64()
            ),
            HoldEvent::QuietStartEnded { early: true } => {
                info!("no need to wait any longer: no node holds an address")
            }
            HoldEvent::QuietStartEnded { early: false } => {
                info!(
                    "promises made before the restart have expired: this node makes promises and requests addresses again"
                )
            }
            // A node that doesn't get the address keeps requesting it.
            HoldEvent::Requested { address, lost_holder }
                if !self.request_log.should_log(now(), (*address, lost_holder.clone())) => {}
            HoldEvent::Requested { address, lost_holder: Some(node) } => {
                info!("{}: trying to take over {}", self.explain_departure(node), name(address))
            }
            HoldEvent::Requested { address, lost_holder: None } => {
                info!("requesting {} from the other nodes", name(address))
            }
            HoldEvent::Acquired { address, assignment } => {
                debug!(
                    "a majority promised {} to this node (term {})",
                    name(address),
                    assignment.term
                )
            }
            HoldEvent::Releasing { address, reason } => {
                info!("releasing {}: {reason}", name(address))
            }
        }
    }

    /// Logs that the kernel fence works (0), or why it doesn't.
    pub(super) fn log_fence_change(&self, errno: i32) {
        if errno == 0 {
            info!(
                "there is a kernel fence: if kube-vip crashes or hangs here, the kernel stops \
                 answering for the shared addresses in time"
            );
        } else {
            warn!(
                "there is no kernel fence ({}): if kube-vip crashes here, the shared addresses stay for \
                 some seconds, and the other nodes wait that much longer before they take them over",
                Error::from_raw_os_error(errno)
            );
        }
    }

    pub(super) fn log_own_address_claimed(&self, mac: MacAddress) {
        warn!(
            "another machine ({}) has the same address as this node, {}. If it is a copy of this \
             machine (an SD card or disk image used twice), give the copy another address and id",
            format_mac(mac),
            self.address
        );
    }
}
