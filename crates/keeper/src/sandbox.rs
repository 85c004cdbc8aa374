//! Limits the system calls of the keeper and its [readers](crate::Reader) with seccomp(2).
//!
//! They can use the network and read files. They can't write files, run programs, connect to Unix
//! stream sockets such as D-Bus, or signal another process than the daemon. A forbidden call fails with
//! ENOSYS, so that libc tries an older one.

use libc::*;
use nix::unistd::Pid;
use seccompiler::SeccompCmpArgLen::Dword;
use seccompiler::SeccompCmpOp::MaskedEq;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCondition, SeccompFilter, SeccompRule, TargetArch,
};
use std::collections::BTreeMap;

/// Calls that are allowed with any arguments.
#[rustfmt::skip]
const ALLOWED: &[c_long] = &[
    // Sockets, and descriptors that are open
    SYS_bind, SYS_connect, SYS_getsockname, SYS_getsockopt, SYS_setsockopt,
    SYS_sendto, SYS_sendmsg, SYS_sendmmsg, SYS_recvfrom, SYS_recvmsg, SYS_socketpair, SYS_shutdown,
    SYS_read, SYS_readv, SYS_write, SYS_writev, SYS_pwrite64, SYS_close, SYS_ftruncate,
    // Looking at files
    SYS_faccessat, SYS_fstat, SYS_getcwd, SYS_getdents64, SYS_lseek, SYS_readlinkat, SYS_statx,
    // Waiting, and time
    SYS_clock_gettime, SYS_clock_nanosleep, SYS_futex, SYS_nanosleep, SYS_ppoll,
    SYS_restart_syscall, SYS_sched_yield, SYS_setitimer, SYS_timerfd_settime,
    // Memory
    SYS_brk, SYS_madvise, SYS_mlockall, SYS_mprotect, SYS_mremap, SYS_munmap,
    // Threads and readers
    SYS_capget, SYS_capset, SYS_exit, SYS_exit_group, SYS_getpid, SYS_getrandom, SYS_gettid,
    SYS_prctl, SYS_rt_sigaction, SYS_rt_sigprocmask, SYS_rt_sigreturn, SYS_set_robust_list,
    SYS_set_tid_address, SYS_sigaltstack, SYS_uname, SYS_wait4,
];

#[cfg(target_arch = "x86_64")]
#[rustfmt::skip]
const ALLOWED_HERE: &[c_long] = &[
    SYS_access, SYS_alarm, SYS_fork, SYS_geteuid, SYS_getuid, SYS_lstat, SYS_mmap, SYS_newfstatat,
    SYS_poll, SYS_readlink, SYS_stat, SYS_statfs,
];
#[cfg(target_arch = "arm")]
#[rustfmt::skip]
const ALLOWED_HERE: &[c_long] = &[
    SYS__llseek, SYS_access, SYS_fork, SYS_fstat64, SYS_fstatat64, SYS_ftruncate64,
    SYS_geteuid32, SYS_getuid32, SYS_lstat64, SYS_mmap2, SYS_poll, SYS_readlink, SYS_recv, SYS_send,
    SYS_stat64, SYS_statfs64,
    // clock_gettime, clock_nanosleep, timerfd_settime, ppoll and futex with 64-bit times
    403, 407, 411, 414, 422,
];
#[cfg(not(any(target_arch = "x86_64", target_arch = "arm")))]
const ALLOWED_HERE: &[c_long] = &[SYS_geteuid, SYS_getuid, SYS_mmap, SYS_newfstatat, SYS_statfs];

#[cfg(target_arch = "arm")]
const FCNTL: c_long = SYS_fcntl64;
#[cfg(not(target_arch = "arm"))]
const FCNTL: c_long = SYS_fcntl;

/// linux/audit.h
const AUDIT_ARCH_ARM: u32 = 0x4000_0028;
const ALL_BITS: c_int = -1;
/// The bits of a socket's type, without its flags.
const SOCK_TYPE_MASK: c_int = 0xf;

/// Requires that some bits of a system call's argument have a value.
struct Condition {
    /// The position of the argument, from 0.
    argument: u8,
    bits: c_int,
    value: c_int,
}

impl Condition {
    const fn equals(argument: u8, value: c_int) -> Self {
        Self { argument, bits: ALL_BITS, value }
    }

    /// Requires flags of open(2) with which no file can be changed.
    const fn only_reads(argument: u8) -> Self {
        Self { argument, bits: O_ACCMODE | O_CREAT | O_TRUNC, value: O_RDONLY }
    }

    fn compile(self) -> Result<SeccompCondition, seccompiler::BackendError> {
        let bits = u64::from(self.bits as u32);
        let value = u64::from(self.value as u32);
        SeccompCondition::new(self.argument, Dword, MaskedEq(bits), value)
    }
}

/// Restricts all threads of this process, and the processes that it starts from now on.
///
/// # Errors
/// If the kernel has no seccomp filters, or another filter forbids new ones.
pub fn enter_sandbox(daemon: Option<Pid>) -> Result<(), seccompiler::Error> {
    seccompiler::apply_filter_all_threads(&compile(limited_calls(daemon))?)
}

/// Returns the calls that are allowed if their arguments meet all conditions of one of their entries.
fn limited_calls(daemon: Option<Pid>) -> Vec<(c_long, Vec<Condition>)> {
    let namespaces = CLONE_NEWUSER | CLONE_NEWNS | CLONE_NEWNET | CLONE_NEWPID;
    let no_new_namespace = Condition { argument: 0, bits: namespaces, value: 0 };
    let is_datagram = Condition { argument: 1, bits: SOCK_TYPE_MASK, value: SOCK_DGRAM };
    let mut calls = vec![
        (SYS_openat, vec![Condition::only_reads(2)]),
        #[cfg(any(target_arch = "x86_64", target_arch = "arm"))]
        (SYS_open, vec![Condition::only_reads(1)]),
        (SYS_clone, vec![no_new_namespace]),
        // libc asks about interfaces with such a socket.
        (SYS_socket, vec![Condition::equals(0, AF_UNIX), is_datagram]),
    ];

    for family in [AF_INET, AF_INET6, AF_NETLINK, AF_PACKET] {
        calls.push((SYS_socket, vec![Condition::equals(0, family)]));
    }

    for request in [SIOCGIFINDEX, SIOCGIFNAME, SIOCGIFFLAGS, SIOCGIFHWADDR] {
        calls.push((SYS_ioctl, vec![Condition::equals(1, request as c_int)]));
    }
    calls.push((SYS_ioctl, vec![Condition::equals(1, FIONBIO as c_int)]));

    // Not F_SETOWN, with which a socket would send signals.
    for command in [F_GETFD, F_SETFD, F_GETFL, F_SETFL, F_DUPFD_CLOEXEC] {
        calls.push((FCNTL, vec![Condition::equals(1, command)]));
    }

    if let Some(pid) = daemon {
        calls.push((SYS_kill, vec![Condition::equals(0, pid.as_raw())]));
    }
    calls
}

#[allow(clippy::useless_conversion)] // c_long has 32 bits on ARM
fn compile(
    limited: Vec<(c_long, Vec<Condition>)>,
) -> Result<BpfProgram, seccompiler::BackendError> {
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> = BTreeMap::new();
    for call in ALLOWED.iter().chain(ALLOWED_HERE) {
        rules.insert((*call).into(), Vec::new());
    }
    for (call, conditions) in limited {
        let conditions = conditions.into_iter().map(Condition::compile);
        let rule = SeccompRule::new(conditions.collect::<Result<_, _>>()?)?;
        rules.entry(call.into()).or_default().push(rule);
    }

    let is_arm = cfg!(target_arch = "arm");
    let arch = if is_arm { TargetArch::aarch64 } else { std::env::consts::ARCH.try_into()? };
    let refusal = SeccompAction::Errno(ENOSYS as u32);
    let filter = SeccompFilter::new(rules, refusal.clone(), SeccompAction::Allow, arch)?;

    // Patch the start of the program. Instruction 0 loads the caller's architecture, 1 compares it
    // with ours, and 2 kills the process if they differ. seccompiler doesn't know 32-bit ARM, so
    // that filter was compiled as aarch64. Only instruction 1 depends on the architecture.
    let mut program = BpfProgram::try_from(filter)?;
    if is_arm {
        program[1].k = AUDIT_ARCH_ARM;
    }
    program[2].k = refusal.into(); // refuse calls of other architectures, instead of killing
    Ok(program)
}
