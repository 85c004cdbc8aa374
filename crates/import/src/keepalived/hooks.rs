//! Reads `notify_*`: programs that run when an address moves.
//!
//! First the hooks are decided, from the files of all machines. Then each statement is compared with
//! them, and gets a message.

use super::addresses::Instance;
use super::default_user;
use super::programs::{self, base_name, to_program};
use crate::output::Hooks;
use crate::replaced::OldBalancer;
use crate::source::{Statement, take_all};
use kube_vip_config::values::check_unit;
use std::collections::BTreeSet;
use std::time::Duration;

/// Programs got the priority as their last argument. It is the same for all machines now.
const PRIORITY: &str = "100";

/// Statements, their hooks, and the state that keepalived added to the arguments.
const EVENTS: [(&str, &str, Option<&str>); 7] = [
    ("notify_master", "gained", None),
    ("notify_backup", "lost", None),
    ("notify_stop", "lost", None),
    ("notify_fault", "unable", None),
    ("notify", "gained", Some("MASTER")),
    ("notify", "lost", Some("BACKUP")),
    ("notify", "unable", Some("FAULT")),
];

/// A program that one machine ran.
struct Program<'a> {
    instance: &'a Instance<'a>,
    statement: &'a Statement,
    /// `INSTANCE` or `GROUP`, the hook, and true for `notify`. Of the programs for one event, the first
    /// is used.
    event: (&'static str, &'static str, bool),
    /// The command as the statement has it, and with the arguments that keepalived added.
    line: String,
    command: Vec<String>,
    user: Option<String>,
}

impl Program<'_> {
    fn hook(&self) -> &'static str {
        self.event.1
    }

    /// Returns the unit, if this does one of `verbs` with it.
    fn controlled_unit(&self, verbs: &[&str]) -> Option<&str> {
        let [program, first, second] = &self.command[..] else { return None };
        let (verb, unit) = match base_name(program) {
            "systemctl" => (first, second),
            "service" => (second, first),
            _ => return None,
        };
        let is_unit = check_unit(unit).is_ok();
        (is_unit && verbs.contains(&&**verb)).then(|| unit.trim_end_matches(".service"))
    }
}

/// Returns the hooks of a VIP. `instances` are its own on all machines.
pub fn read(instances: &[&Instance<'_>], replaced: &[&OldBalancer]) -> Hooks {
    let mut all: Vec<_> = instances.iter().flat_map(|instance| list_programs(instance)).collect();
    // `notify_backup` of any machine comes before `notify_stop`.
    all.sort_by_key(|program| program.statement.is("notify_stop"));
    all.retain(|program| {
        let unit = program.controlled_unit(&["start", "restart", "reload", "stop"]);
        let Some(old) = replaced.iter().find(|old| Some(old.name) == unit) else { return true };
        program.statement.changed(&format!("It was left out: kube-vip replaces {}.", old.name));
        false
    });

    let mut events = BTreeSet::new();
    let used: Vec<_> = all.iter().filter(|program| events.insert(program.event)).collect();
    let commands = |hook| -> Vec<_> {
        used.iter().filter(|program| program.hook() == hook).map(|one| &one.command).collect()
    };
    let [gained, lost, unable] =
        ["gained", "lost", "unable"].map(|hook| programs::join(commands(hook), "; "));
    let user = programs::common_user(used.iter().map(|program| &program.user));
    for program @ Program { statement, command, instance, .. } in &all {
        let hook = program.hook();
        if !used.iter().any(|other| other.hook() == hook && other.line == program.line) {
            statement
                .lost(&format!("`{hook}` has another program for this event. Call it from there."));
            continue;
        }
        statement.changed("It is in `hooks`, which all machines run, for a minute at most. `gained` and `lost` run again if they fail, so they must be safe to repeat.");
        programs::report_user(statement, &program.user, &user);
        if instance.own.is_some_and(|own| programs::list_addresses(command).contains(&own)) {
            statement.changed("It names the address of one machine, but all machines run it now. Write 127.0.0.1 for the machine itself.");
        }
    }
    // keepalived had no limit.
    let timeout = (!used.is_empty()).then_some(Duration::from_secs(60));
    let mut hooks = Hooks { gained, lost, unable, user, timeout, ..Hooks::default() };

    // With `losing`, the unit has stopped before a handover lets the next holder start its own.
    if let Some(stop) = used.iter().find(|program| stops_started_unit(program, &used)) {
        hooks.losing = stop.command.clone();
        hooks.unit = stop.controlled_unit(&["stop"]).map(str::to_owned);
    }
    hooks
}

/// Returns true if `program` stops a unit without the VIP, which one of `all` starts with the VIP.
fn stops_started_unit(program: &Program<'_>, all: &[&Program<'_>]) -> bool {
    let Some(unit) = program.controlled_unit(&["stop"]) else { return false };
    let mut gained = all.iter().filter(|other| other.hook() == "gained");
    program.hook() == "lost"
        && gained.any(|other| other.controlled_unit(&["start", "restart"]) == Some(unit))
}

/// Reads the programs of an instance, and those of its `vrrp_sync_group` if it is the first member.
fn list_programs<'a>(instance: &'a Instance<'a>) -> Vec<Program<'a>> {
    let group = instance.sync_group.filter(|_| instance.is_first_member);
    let mut list = Vec::new();
    for (source, kind) in [(Some(instance.statement), "INSTANCE"), (group, "GROUP")] {
        let Some(source) = source else { continue };
        for (name, hook, state) in EVENTS {
            for statement in take_all(&source.block, name) {
                let (line, user) = read_line(statement);
                if line.trim().is_empty() {
                    statement.lost("It names no program.");
                    continue;
                }
                let arguments =
                    state.map(|state| [kind, source.word(1), state, PRIORITY].map(str::to_owned));
                let arguments = programs::to_shell(arguments.as_slice().as_flattened());
                let command = to_program(format!("{line} {arguments}").trim_end());
                let user = user.or(default_user(instance.file)).map(str::to_owned);
                let event = (kind, hook, state.is_some());
                list.push(Program { instance, statement, event, line, command, user });
            }
        }
    }
    list
}

/// Reads `notify_master "/path/program arguments" user group`, and returns the command and the user.
fn read_line(statement: &Statement) -> (String, Option<&str>) {
    let user = statement.words.get(2).filter(|word| {
        regex!("^([a-z0-9_][a-z0-9_-]*)?$").is_match(word)
            && !matches!(
                word.as_str(),
                "master" | "backup" | "fault" | "start" | "restart" | "stop"
            )
    });
    match user {
        Some(user) => (statement.word(1).to_owned(), Some(user)),
        // Without quotes, keepalived takes arguments for a user, and refuses the program.
        None => (statement.words_from(1).join(" "), None),
    }
}
