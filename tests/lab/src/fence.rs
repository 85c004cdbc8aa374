//! What tests need to know about the kernel fence.

use crate::{Host, secs};
use kube_vip_sys::netlink::{Netlink, Protocol};
use std::net::IpAddr;
use std::time::Duration;

/// Returns how long the kernel will keep the address if nobody renews it, in whole seconds.
pub fn lifetime(host: &Host, address: IpAddr) -> Duration {
    let text = host.show(address);
    let seconds = text.split("valid_lft ").nth(1).and_then(|rest| rest.split("sec").next());
    secs(seconds.and_then(|n| n.parse().ok()).unwrap_or(0))
}

/// Returns true if this process can talk to nf_tables. QEMU's user mode has no such sockets.
pub fn has_nf_tables() -> bool {
    let socket = Netlink::open(Protocol::NetlinkNetFilter, 0);
    !socket.is_err_and(|errno| errno as i32 == libc::EPROTONOSUPPORT)
}
