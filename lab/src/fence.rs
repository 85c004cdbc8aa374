//! What tests need to know about the kernel fence.

use crate::{Host, secs};
use kube_vip_sys::netlink::NetlinkSocket;
use std::net::IpAddr;
use std::time::Duration;

/// Returns how long the kernel will keep the address if nobody renews it, in whole seconds.
pub fn lifetime(host: &Host, address: IpAddr) -> Duration {
    let text = host.show(address);
    let seconds = text.split("valid_lft ").nth(1).and_then(|rest| rest.split("sec").next());
    secs(seconds.and_then(|n| n.parse().ok()).unwrap_or(0))
}

/// Returns true, and reports the test as skipped, if an emulator has no nf_tables: QEMU's user mode
/// lacks NETLINK_NETFILTER sockets.
pub fn emulator_has_no_fence() -> bool {
    let absent = refuses_netfilter() && crate::process::emulated(std::process::id() as i32);
    if absent {
        crate::skip("the fence: this emulator has no nf_tables");
    }
    absent
}

/// Returns true if this process can't talk to nf_tables.
pub fn refuses_netfilter() -> bool {
    NetlinkSocket::open_netfilter().is_err_and(|e| e.raw_os_error() == Some(libc::EPROTONOSUPPORT))
}
