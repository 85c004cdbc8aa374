//! Reports what would keep the programs of the new file from running. `install` and the service only
//! find that out when keepalived is stopped already.

use super::{CheckKind, Config, format_value};
use kube_vip_preflight::find_replaceable_program;
use std::collections::BTreeSet;

const IN_SANDBOX: &str = "No program runs as root, so all run in systemd's sandbox: without `ping`, `sudo`, home directories and the machine's /tmp, and only in the groups of their `user` (by default kube-vip). If one needs more, give it `user: root`.";

/// A hook, or the command of a health check.
struct Program<'a> {
    command: &'a [String],
    user: Option<&'a str>,
}

impl Config {
    /// Adds notes about the programs. Hooks and health checks must be finished.
    pub fn report_programs(&mut self) {
        let programs = self.list_programs();
        // The same rule as `lifts_sandbox` of `kube-vip install`.
        let has_sandbox =
            !programs.iter().any(|program| matches!(program.user, Some("root" | "0")));
        let needs_sandbox_note = has_sandbox && !programs.is_empty();
        let obstacles: BTreeSet<_> =
            programs.iter().flat_map(|program| program.list_obstacles(has_sandbox)).collect();

        self.notes.extend(obstacles);
        if needs_sandbox_note {
            self.notes.push(IN_SANDBOX.to_owned());
        }
    }

    /// Lists the programs of the new file, except those that are known to work anywhere.
    fn list_programs(&self) -> Vec<Program<'_>> {
        let mut programs = Vec::new();
        for vip in &self.vips {
            let hooks = &vip.hooks;
            for command in [&hooks.gained, &hooks.losing, &hooks.lost, &hooks.unable] {
                programs.push(Program { command, user: hooks.user.as_deref() });
            }

            let Some(tracking) = &vip.health_check else { continue };
            for check in &tracking.checks {
                if check.kind == CheckKind::Command && !check.is_harmless {
                    let user = tracking.user.as_deref();
                    programs.push(Program { command: &check.command, user });
                }
            }
        }

        let balancers = self.balancers.iter().filter(|balancer| balancer.is_enabled());
        for check in balancers.flat_map(|balancer| &balancer.check) {
            programs.push(Program { command: &check.command, user: check.user.as_deref() });
        }

        programs.retain(|program| !program.command.is_empty());
        programs
    }
}

impl Program<'_> {
    /// Says which of the program's files have to move, or to get another owner.
    fn list_obstacles(&self, has_sandbox: bool) -> Vec<String> {
        let in_homes = self.list_paths_in_homes(has_sandbox);
        if in_homes.is_empty() {
            return self.describe_replaceable().into_iter().collect();
        }

        let describe = |path: &String| {
            format!(
                "{path} is in a home directory. kube-vip's sandbox hides those, and it refuses scripts that other users can replace. Copy a script to /usr/local/bin with `sudo`, and change its path in the new file."
            )
        };
        in_homes.iter().map(describe).collect()
    }

    /// Lists the paths in home directories that the program may be unable to use. The files needn't
    /// be on this machine.
    fn list_paths_in_homes(&self, has_sandbox: bool) -> Vec<String> {
        // The arguments of these programs are paths in a container, or on another machine.
        let elsewhere = regex!(r"\b(docker|podman|kubectl|ssh) [^;&|]*");
        // Group 1 marks data, group 2 is the path, and group 3 the user of the home.
        let path_in_home =
            regex!(r#"(?:(> *|=)|^|[\s'"`(;&|])((?:/root|/home/([^/\s]+))/[^\s'"`);&|<>]+)"#);

        let line = self.command.join(" ");
        let mut paths = Vec::new();
        for found in path_in_home.captures_iter(&elsewhere.replace_all(&line, "")) {
            let is_data = found.get(1).is_some();
            let owner = found.get(3).map_or("root", |owner| owner.as_str());
            let is_own_home = self.user == Some(owner);
            if has_sandbox || !(is_data || is_own_home) {
                paths.push(found[2].to_owned());
            }
        }
        paths
    }

    /// Says why kube-vip would refuse the program on this machine, if so.
    fn describe_replaceable(&self) -> Option<String> {
        let user = self.user?;
        let place = find_replaceable_program(self.command, user)?;
        Some(format!(
            "kube-vip refuses to run {} as {user}, because other users can change {}. If that is only data in an argument, move the command into a script. Otherwise, {}.",
            format_value(&self.command.to_vec()),
            place.path.to_string_lossy().escape_debug(),
            place.advice("/usr/local/bin")
        ))
    }
}
