//! The connection between daemon and keeper.

use crate::shared_deadlines::SharedDeadlines;
use kube_vip_sys::ipc;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// One end of the connection.
#[derive(Debug)]
pub struct KeeperLinkEnd {
    /// For [`ToKeeper`](crate::ToKeeper) and [`FromKeeper`](crate::FromKeeper).
    pub fd: OwnedFd,
    pub deadlines: Arc<SharedDeadlines>,
    /// For [`SpreadOrders`](crate::SpreadOrders) and [`SpreadReport`](crate::SpreadReport).
    pub spread_socket: OwnedFd,
}

/// Creates the connection. Returns the keeper's end and the daemon's. After the fork, each process
/// must drop the other's end.
pub fn create_link() -> io::Result<(KeeperLinkEnd, KeeperLinkEnd)> {
    let (keeper, daemon) = ipc::socket_pair()?;
    let (worker, to_worker) = ipc::socket_pair()?;
    let deadlines = Arc::new(SharedDeadlines::new()?);
    Ok((
        KeeperLinkEnd { fd: keeper, deadlines: deadlines.clone(), spread_socket: worker },
        KeeperLinkEnd { fd: daemon, deadlines, spread_socket: to_worker },
    ))
}
