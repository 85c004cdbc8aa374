//! Users and capabilities (capabilities(7)): drops all privileges that the program doesn't need.

use super::{check, host};
use nix::unistd::{
    Gid, Uid, User, geteuid, getgid, getgrouplist, getgroups, getuid, setgroups, setresgid,
    setresuid,
};
use std::ffi::CString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// To send signals to any process.
pub const CAP_KILL: u32 = 5;
pub const CAP_SETGID: u32 = 6;
pub const CAP_SETUID: u32 = 7;
/// To bind ports below 1024.
pub const CAP_NET_BIND_SERVICE: u32 = 10;
pub const CAP_NET_ADMIN: u32 = 12;
pub const CAP_NET_RAW: u32 = 13;

// The sets have 64 bits. The kernel returns EINVAL for capabilities that it doesn't know.
const LAST_CAPABILITY: u32 = 63;

#[repr(C)]
struct CapabilityHeader {
    version: u32,
    pid: libc::c_int,
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct CapabilityWords {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

const fn capability_header() -> CapabilityHeader {
    CapabilityHeader { version: 0x2008_0522, pid: 0 } // _LINUX_CAPABILITY_VERSION_3, this thread
}

/// Returns this process's effective capabilities as a bit mask.
pub fn effective_capabilities() -> io::Result<u64> {
    Ok(join_words(get_capabilities()?.map(|word| word.effective)))
}

fn join_words([low, high]: [u32; 2]) -> u64 {
    u64::from(low) | u64::from(high) << 32
}

fn get_capabilities() -> io::Result<[CapabilityWords; 2]> {
    let mut words = [CapabilityWords::default(); 2];
    // SAFETY: version 3 reads one header and writes two `CapabilityWords`.
    check(unsafe { libc::syscall(libc::SYS_capget, &capability_header(), words.as_mut_ptr()) })?;
    Ok(words)
}

fn set_capabilities(mask: u64) -> io::Result<()> {
    let word = |bits: u64| CapabilityWords {
        effective: bits as u32,
        permitted: bits as u32,
        inheritable: 0,
    };
    let words = [word(mask), word(mask >> 32)];
    // SAFETY: version 3 reads one header and two `CapabilityWords`.
    check(unsafe { libc::syscall(libc::SYS_capset, &capability_header(), words.as_ptr()) })
        .map(drop)
}

fn prctl(option: libc::c_int, argument: libc::c_ulong) -> io::Result<()> {
    let zero: libc::c_ulong = 0;
    // SAFETY: the options used here take integers, no pointers.
    check(unsafe { libc::prctl(option, argument, zero, zero, zero) }).map(drop)
}

/// Drops all other capabilities, and makes sure that this process and its programs can't get new
/// ones: it clears the inheritable, ambient and bounding sets and sets no_new_privs.
///
/// Applies only to the calling thread, so call it before starting others.
pub fn keep_only_capabilities(capabilities: &[u32]) -> io::Result<()> {
    empty_bounding_set();
    clear_ambient();
    let wanted =
        capabilities.iter().filter(|c| **c <= LAST_CAPABILITY).fold(0, |mask, c| mask | 1u64 << c);
    set_capabilities(join_words(get_capabilities()?.map(|word| word.permitted)) & wanted)?;
    prctl(libc::PR_SET_NO_NEW_PRIVS, 1)
}

/// Clears the ambient set, so that programs which this process starts as other users don't inherit
/// its capabilities.
pub fn clear_ambient() {
    // fails only before Linux 4.3, which has no ambient set
    let _ = prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL as libc::c_ulong);
}

fn empty_bounding_set() {
    for capability in 0..=LAST_CAPABILITY {
        // Fails with EPERM without CAP_SETPCAP, and with EINVAL for unknown capabilities. That does
        // no harm, because with no_new_privs the bounding set has no effect anyway.
        let _ = prctl(libc::PR_CAPBSET_DROP, capability.into());
    }
}

/// Returns true if this process is root and may become other users. Root in a container often may
/// not, and neither may root in a user namespace with only one user.
pub fn can_change_user() -> bool {
    let needed = 1 << CAP_SETUID | 1 << CAP_SETGID;
    geteuid().is_root()
        && effective_capabilities().is_ok_and(|available| available & needed == needed)
        && host::read_proc("self/setgroups").is_none_or(|text| text != "deny")
}

/// Changes to `user` (name or number) and its primary group if there is one, leaves all other
/// groups then, and drops all capabilities except NET_BIND_SERVICE.
pub fn drop_privileges(user: Option<&str>) -> io::Result<()> {
    let (uid, gid) = find_user_ids(user)?;

    empty_bounding_set(); // needs CAP_SETPCAP, which is lost below
    if (uid, gid) != (getuid(), getgid()) {
        prctl(libc::PR_SET_KEEPCAPS, 1)
            .map_err(error_context("keep capabilities when changing the user"))?;
        setgroups(&[])
            .map_err(error_context("leave all supplementary groups (needs CAP_SETGID)"))?;
        setresgid(gid, gid, gid)
            .map_err(error_context(&format!("become group {gid} (needs CAP_SETGID)")))?;
        setresuid(uid, uid, uid)
            .map_err(error_context(&format!("become user {uid} (needs CAP_SETUID)")))?;
        prctl(libc::PR_SET_KEEPCAPS, 0).map_err(error_context("stop keeping capabilities"))?;
    }
    keep_only_capabilities(&[CAP_NET_BIND_SERVICE]).map_err(error_context("drop capabilities"))
}

/// Returns the user's ID and the ID of its primary group. `user` is a name or number. By default,
/// it is the user of this process.
pub fn find_user_ids(user: Option<&str>) -> io::Result<(Uid, Gid)> {
    user.map_or(Ok((getuid(), getgid())), find_user)
}

/// A user with all its groups, as after a login.
pub struct UserLogin {
    user: User,
    groups: Vec<Gid>,
}

/// Finds a user by name or number.
///
/// # Errors
/// If there is no such user.
pub fn find_login(name: &str) -> io::Result<UserLogin> {
    let (uid, _) = find_user(name)?;
    let user = User::from_uid(uid).map_err(error_context(&format!("look up user {name}")))?;
    let user = user.ok_or_else(|| {
        io::Error::new(io::ErrorKind::NotFound, format!("there is no user with number {name}"))
    })?;
    let name = CString::new(user.name.as_str())?;
    let groups =
        getgrouplist(&name, user.gid).map_err(error_context("look up the user's groups"))?;
    Ok(UserLogin { user, groups })
}

impl UserLogin {
    /// Makes `command` run as this user, with the user's groups and without other capabilities. The
    /// calling process must be root's.
    pub fn configure_command(&self, command: &mut Command) -> io::Result<()> {
        let Self { user, groups } = self;
        command.env("HOME", &user.dir).env("USER", &user.name).env("LOGNAME", &user.name);
        // In a user namespace setgroups(2) may be forbidden, even if it wouldn't change anything.
        let current = [getgroups()?, vec![getgid()]].concat();
        let groups_differ = !groups.iter().all(|group| current.contains(group))
            || !current.iter().all(|group| groups.contains(group));
        let (uid, gid, groups) = (user.uid, user.gid, groups.clone());
        let change_user = move || {
            if groups_differ {
                setgroups(&groups)?;
            }
            setresgid(gid, gid, gid)?;
            Ok(setresuid(uid, uid, uid)?)
        };
        // SAFETY: only async-signal-safe functions are allowed between fork and exec. These are
        // system calls, and nothing is allocated.
        unsafe { command.pre_exec(change_user) };
        Ok(())
    }
}

fn error_context<E: Into<io::Error>>(action: &str) -> impl FnOnce(E) -> io::Error {
    move |e| {
        let e = e.into();
        io::Error::new(e.kind(), format!("can't {action}: {e}"))
    }
}

/// Like [`find_user_ids`], for a user that is named.
pub fn find_user(name: &str) -> io::Result<(Uid, Gid)> {
    if let Ok(number) = name.parse() {
        if number == u32::MAX {
            // setresuid(2) wouldn't change the user
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("{name} is not a valid user number; use another one"),
            ));
        }
        let uid = Uid::from_raw(number);
        let user = User::from_uid(uid).ok().flatten();
        // A user without an entry must not stay in root's group.
        let own_group = if uid == getuid() { getgid() } else { Gid::from_raw(number) };
        return Ok((uid, user.map_or(own_group, |user| user.gid)));
    }
    let user = User::from_name(name).map_err(error_context(&format!("look up user {name}")))?;
    user.map(|user| (user.uid, user.gid)).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::NotFound,
            format!("there is no user {name}; create it or use another one"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_user_numbers_are_accepted_except_minus_one() {
        let found =
            find_user_ids(Some("4294967294")).expect("a number needs no entry in /etc/passwd");
        assert_eq!(found, (Uid::from_raw(u32::MAX - 1), Gid::from_raw(u32::MAX - 1)));
        let why = find_user_ids(Some("4294967295")).expect_err("-1").to_string();
        assert!(why.starts_with("4294967295 is not a valid user number"), "{why}");
    }
}
