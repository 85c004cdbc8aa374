//! Inputs and actions of the keeper's decisions.

use super::deadlines::{PerSource, SourceLimits};
use crate::frames::{FrameKind, MacAddress};
use crate::kernel::route::AddressChange;
use crate::messages::{FromKeeper, InterfaceName, KeeperOrder};
use kube_vip_sys::clock::Instant;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

/// How long an address that was given up stays at most, so that its connections can be closed.
pub(crate) const MAX_CLOSING_TIME: Duration = Duration::from_millis(100);

/// Lifetime that the kernel gives an address while its fence works, unless the lease is long.
///
/// Every renewal is an event that wakes other programs, so it should be rare. The lifetime only
/// matters if the keeper is dead or frozen and another program deletes its fence at the same time.
pub(crate) const ADDRESS_LIFETIME: Duration = Duration::from_secs(7);
/// Lifetime that the kernel gives an address without a fence.
pub(crate) const UNFENCED_ADDRESS_LIFETIME: Duration = Duration::from_secs(2);
/// No lease leads to a longer lifetime.
pub(crate) const LONGEST_ADDRESS_LIFETIME: Duration = Duration::from_secs(60);

/// How much later than possible the kernel may remove a VIP (measured on Linux 6.18).
const MAX_REMOVAL_DELAY: Duration = Duration::from_millis(1500);
/// How long the kernel may keep an address after its last renewal if no process removes it. With a
/// lease of more than 4 s, that may take up to [`VIP_CERTAINLY_GONE`].
pub const MAX_VIP_LIFETIME: Duration = ADDRESS_LIFETIME.saturating_add(MAX_REMOVAL_DELAY);
/// The same for any lease.
pub const VIP_CERTAINLY_GONE: Duration = LONGEST_ADDRESS_LIFETIME.saturating_add(MAX_REMOVAL_DELAY);
/// The same for a hold without a fence. The voters wait at least as long.
pub const MAX_UNFENCED_VIP_LIFETIME: Duration =
    UNFENCED_ADDRESS_LIFETIME.saturating_add(MAX_REMOVAL_DELAY);

#[derive(Clone, Copy, Debug)]
pub struct VipKeeperConfig {
    /// Maximum duration of a hold.
    pub max_hold: Duration,
    pub announce: bool,
    pub address: IpAddr,
    /// There are other nodes that could hold the VIP.
    pub has_peers: bool,
    /// It belongs to a Kubernetes Service, so there may be thousands like it.
    pub is_service: bool,
}

impl Default for VipKeeperConfig {
    fn default() -> Self {
        Self {
            max_hold: Duration::ZERO,
            announce: false,
            address: Ipv4Addr::UNSPECIFIED.into(),
            has_peers: false,
            is_service: false,
        }
    }
}

/// Which programs have added the address to this host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VipPresence {
    /// Our interface has the VIP, and this program added it.
    pub ours: bool,
    /// This host has the VIP, and another program added it.
    pub foreign: bool,
    /// An interface outside its network has it too, for which the kernel would answer ARP requests.
    pub has_copy: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeeperInput {
    Order(KeeperOrder),
    /// The terms of all sources. Sent before each order to hold the VIP, and after each change.
    Limits(PerSource<SourceLimits>),
    /// Result of a [`KeeperAction::ChangeAddress`], or of a failed [`KeeperAction::DumpAddresses`]:
    /// 0 or an errno.
    KernelAnswer(i32),
    /// Result of a successful [`KeeperAction::DumpAddresses`].
    AddressesDumped(VipPresence),
    /// Result of a [`KeeperAction::CloseConnections`].
    ConnectionsClosed,
    /// Another program had deleted the fence's table.
    FenceLost,
    /// The kernel refused to translate the ports of `redirect`. Contains the errno.
    RedirectFailed(i32),
    /// The kernel reported a change of the address, or such events were lost. The keeper must read
    /// the addresses again.
    AddressEvent,
    /// Current state of the interface.
    Link {
        present: bool,
        /// The interface is up and has a carrier.
        up: bool,
    },
    /// The configuration names no interface, and the keeper uses this one.
    InterfaceChosen(InterfaceName),
    /// See [`KeeperReport::OwnAddress`](crate::KeeperReport::OwnAddress).
    OwnAddress {
        missing: bool,
    },
    /// The interface has another MAC address now.
    NewMac,
    /// Another host claims the address. For [`super::KeeperLifecycle`], this node's address.
    Claim(MacAddress),
    /// That claim was the defence of another holder.
    Rival(crate::Rival),
    /// The keeper has to stop.
    Stop,
    /// The daemon closed its socket, because it is exiting or has crashed.
    DaemonClosed,
    DaemonEnded,
    /// The configuration file has been read again. True if it contains the address.
    Configured(bool),
    /// The last [`KeeperAction::SendReport`] was sent.
    ReportSent,
    /// True if the daemon's socket is full, false if there is space again.
    SocketFull(bool),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeeperAction {
    /// Change the address. The result is a [`KeeperInput::KernelAnswer`].
    ChangeAddress(AddressChange),
    /// Close all TCP connections to the address. The result is [`KeeperInput::ConnectionsClosed`].
    CloseConnections,
    /// Tell all peers that the daemon has ended and that its addresses are gone. There is no result.
    SendExitNotice,
    /// Read all addresses of this host. The result is [`KeeperInput::AddressesDumped`], or
    /// [`KeeperInput::KernelAnswer`] if it fails.
    DumpAddresses,
    SendFrame(FrameKind),
    /// Send a report to the daemon. The result is [`KeeperInput::ReportSent`] or
    /// [`KeeperInput::SocketFull`].
    SendReport(FromKeeper),
    /// Kill the daemon, which didn't exit in time.
    KillDaemon,
    /// Exit: the daemon has ended, and there is nothing left to do.
    Exit {
        /// False if the kernel still lists an address. It disappears at the end of its lifetime.
        gone: bool,
    },
    /// Do nothing until there is an input, or until this time.
    Wait(Option<Instant>),
}
