//! Takes a feature from the kernel that those of small boards lack.

use seccompiler::SeccompCmpArgLen::Dword;
use seccompiler::SeccompCmpOp::Eq;
use seccompiler::{BpfProgram, SeccompAction, SeccompCondition, SeccompFilter, SeccompRule};

/// The size of a struct nlmsghdr with a struct inet_diag_req_v2, and that of a struct sockaddr_nl.
const SOCK_DESTROY_LEN: u64 = 72;
const NETLINK_ADDRESS_LEN: u64 = 12;

/// Makes SOCK_DESTROY fail as it does on Raspberry Pi OS, for this thread and all that it starts. Returns
/// false where seccomp isn't available, as under an emulator.
///
/// A filter can't read a netlink request, so this one goes by its size. Any other request of that size
/// fails too.
pub fn deny_sock_destroy() -> bool {
    let Ok(architecture) = std::env::consts::ARCH.try_into() else { return false };

    let is = |argument, value| SeccompCondition::new(argument, Dword, Eq, value).expect("valid");
    let rule = SeccompRule::new(vec![is(2, SOCK_DESTROY_LEN), is(5, NETLINK_ADDRESS_LEN)]);
    let rules = [(libc::SYS_sendto as _, vec![rule.expect("it has conditions")])].into();
    let refusal = SeccompAction::Errno(libc::EOPNOTSUPP as u32);

    let filter = SeccompFilter::new(rules, SeccompAction::Allow, refusal, architecture);
    let program = filter.and_then(BpfProgram::try_from).expect("a valid filter");
    seccompiler::apply_filter(&program).is_ok()
}
