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
    /// For [`SpreadOrders`](crate::SpreadOrders) and [`SpreadReport`](crate::SpreadReport).
    pub spread_socket: OwnedFd,
}

/// Creates the connection. Returns the keeper's end and the daemon's. After the fork, each process
/// must drop the other's end.
pub fn create_link() -> io::Result<(KeeperLinkEnd, KeeperLinkEnd)> {
    let (keeper, daemon) = ipc::socket_pair()?;
    let (worker, to_worker) = ipc::socket_pair()?;
    let deadlines = Arc::new(SharedDeadlines::new()?);
    let new_deadline =
        Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?);

    let keeper_end = KeeperLinkEnd {
        fd: keeper,
        deadlines: deadlines.clone(),
        new_deadline: new_deadline.clone(),
        spread_socket: worker,
    };
    let daemon_end =
        KeeperLinkEnd { fd: daemon, deadlines, new_deadline, spread_socket: to_worker };
    Ok((keeper_end, daemon_end))
}
