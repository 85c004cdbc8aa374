//! Users and capabilities (capabilities(7)): drops all privileges that the program doesn't need.

use super::host;
use nix::unistd::{
    Gid, Uid, User, geteuid, getgid, getgrouplist, getgroups, getuid, setgroups, setresgid,
    setresuid,
};
pub use rustix::thread::CapabilitySet;
use rustix::thread::{self, CapabilitySets, set_keep_capabilities};
use std::ffi::CString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Returns this thread's effective capabilities.
pub fn effective_capabilities() -> io::Result<CapabilitySet> {
    Ok(thread::capabilities(None)?.effective)
}

/// Drops all capabilities except `wanted`, and makes sure that this process and its programs can't
/// get new ones: it clears the inheritable, ambient and bounding sets and sets no_new_privs.
///
/// Applies only to the calling thread, so call it before starting others.
pub fn keep_only_capabilities(wanted: CapabilitySet) -> io::Result<()> {
    empty_bounding_set();
    clear_ambient();

    let permitted = thread::capabilities(None)?.permitted & wanted;
    let inheritable = CapabilitySet::empty();
    thread::set_capabilities(
        None,
        CapabilitySets { effective: permitted, permitted, inheritable },
    )?;
    Ok(thread::set_no_new_privs(true)?)
}

/// Clears the ambient set, so that programs which this process starts as other users don't inherit
/// its capabilities.
pub(crate) fn clear_ambient() {
    // fails only before Linux 4.3, which has no ambient set
    let _ = thread::clear_ambient_capability_set();
}

fn empty_bounding_set() {
    for capability in (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit)) {
        // Fails with EPERM without CAP_SETPCAP, and with EINVAL for unknown capabilities. That does
        // no harm, because with no_new_privs the bounding set has no effect anyway.
        let _ = thread::remove_capability_from_bounding_set(capability);
    }
}

/// Returns true if this process is root and may become other users. Root in a container often may
/// not, and neither may root in a user namespace with only one user.
pub fn can_change_user() -> bool {
    let needed = CapabilitySet::SETUID | CapabilitySet::SETGID;
    geteuid().is_root()
        && effective_capabilities().is_ok_and(|available| available.contains(needed))
        && host::read_proc("self/setgroups").is_none_or(|text| text != "deny")
}

/// Drops all capabilities except `kept`. If `user` (a name or number) is given and isn't the
/// current one, first changes to that user and its primary group, and leaves all other groups.
pub fn drop_privileges(user: Option<&str>, kept: CapabilitySet) -> io::Result<()> {
    let (uid, gid) = find_user_ids(user)?;

    empty_bounding_set(); // needs CAP_SETPCAP, which is lost below
    let is_other_user = (uid, gid) != (getuid(), getgid());
    if is_other_user {
        set_keep_capabilities(true)
            .map_err(error_context("keep capabilities when changing the user"))?;
        setgroups(&[])
            .map_err(error_context("leave all supplementary groups (needs CAP_SETGID)"))?;
        setresgid(gid, gid, gid)
            .map_err(error_context(&format!("become group {gid} (needs CAP_SETGID)")))?;
        setresuid(uid, uid, uid)
            .map_err(error_context(&format!("become user {uid} (needs CAP_SETUID)")))?;
        set_keep_capabilities(false).map_err(error_context("stop keeping capabilities"))?;
    }

    keep_only_capabilities(kept).map_err(error_context("drop capabilities"))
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
    #[cfg(test)]
    pub(crate) fn of_this_process() -> Self {
        let user = User {
            name: "tester".to_owned(),
            passwd: CString::default(),
            uid: getuid(),
            gid: getgid(),
            gecos: CString::default(),
            dir: "/".into(),
            shell: "/bin/sh".into(),
        };
        let mut groups = getgroups().expect("a process knows its groups");
        groups.push(user.gid);
        Self { user, groups }
    }

    /// Makes `command` run as this user, with the user's groups and without other capabilities. The
    /// calling process must be root's.
    pub(crate) fn configure_command(&self, command: &mut Command) -> io::Result<()> {
        let Self { user, groups } = self;
        command.env("HOME", &user.dir).env("USER", &user.name).env("LOGNAME", &user.name);

        // The groups are only set if they differ, because a user namespace may forbid setgroups(2)
        // even if the call wouldn't change anything.
        let current = [getgroups()?, vec![getgid()]].concat();
        let groups_differ = !groups.iter().all(|group| current.contains(group))
            || !current.iter().all(|group| groups.contains(group));

        let User { uid, gid, .. } = *user;
        let groups = groups.clone();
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

/// Returns an argument for `map_err` that says which action has failed.
fn error_context<E: Into<io::Error>>(action: &str) -> impl FnOnce(E) -> io::Error {
    move |e| {
        let e = e.into();
        io::Error::new(e.kind(), format!("can't {action}: {e}"))
    }
}

/// Like [`find_user_ids`], for a user that is named.
pub fn find_user(name: &str) -> io::Result<(Uid, Gid)> {
    if let Ok(number) = name.parse() {
        return find_user_by_number(number).ok_or_else(|| {
            let text = format!("{name} is not a valid user number; use another one");
            io::Error::new(io::ErrorKind::InvalidInput, text)
        });
    }

    let user = User::from_name(name).map_err(error_context(&format!("look up user {name}")))?;
    let Some(user) = user else {
        let text = format!("there is no user {name}; create it or use another one");
        return Err(io::Error::new(io::ErrorKind::NotFound, text));
    };
    Ok((user.uid, user.gid))
}

/// Returns the IDs of a user, who needs no entry in /etc/passwd. `None` if the number is invalid.
fn find_user_by_number(number: u32) -> Option<(Uid, Gid)> {
    // For setresuid(2), this number means that the user stays unchanged.
    if number == u32::MAX {
        return None;
    }

    let uid = Uid::from_raw(number);
    let gid = match User::from_uid(uid) {
        Ok(Some(user)) => user.gid,
        _ if uid == getuid() => getgid(),
        // A user without an entry in /etc/passwd gets the group with the user's own number, so that
        // the process doesn't stay in root's group.
        _ => Gid::from_raw(number),
    };
    Some((uid, gid))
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
