//! The connection between daemon and keeper.

use crate::shared_deadlines::SharedDeadlines;
use kube_vip_sys::ipc;
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// One end of the connection.
#[derive(Debug)]
pub struct KeeperLinkEnd {
    /// For [`ToKeeper`](crate::ToKeeper) and [`FromKeeper`](crate::FromKeeper).
    pub fd: OwnedFd,
    /// The daemon writes the deadlines here, and the keeper reads them.
    pub deadlines: Arc<SharedDeadlines>,
    /// Wakes the keeper after each new deadline.
    pub new_deadline: Arc<EventFd>,
    /// For messages to and from the keeper's worker.
    pub worker: WorkerSockets,
}

/// One end of each connection between the daemon and the keeper's worker.
#[derive(Debug)]
pub struct WorkerSockets {
    /// For [`SpreadOrders`](crate::SpreadOrders) and [`SpreadReport`](crate::SpreadReport).
    pub spread: OwnedFd,
    /// For [`ClientsOrder`](crate::messages::ClientsOrder) and its reports.
    pub clients: OwnedFd,
}

/// Creates the connection. Returns the keeper's end and the daemon's. After the fork, each process
/// must drop the other's end.
pub fn create_link() -> io::Result<(KeeperLinkEnd, KeeperLinkEnd)> {
    let (keeper, daemon) = ipc::socket_pair()?;
    let (keeper_spread, daemon_spread) = ipc::socket_pair()?;
    let (keeper_clients, daemon_clients) = ipc::socket_pair()?;
    let deadlines = Arc::new(SharedDeadlines::new()?);
    let new_deadline =
        Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?);

    let keeper_end = KeeperLinkEnd {
        fd: keeper,
        deadlines: deadlines.clone(),
        new_deadline: new_deadline.clone(),
        worker: WorkerSockets { spread: keeper_spread, clients: keeper_clients },
    };
    let daemon_end = KeeperLinkEnd {
        fd: daemon,
        deadlines,
        new_deadline,
        worker: WorkerSockets { spread: daemon_spread, clients: daemon_clients },
    };
    Ok((keeper_end, daemon_end))
}
