//! Reads `notify_*`: programs that run when an address moves.
//!
//! First the hooks are decided, from the files of all machines. Then each statement is compared with
//! them, and told what is different.

use super::addresses::Instance;
use super::default_user;
use super::programs::{self, base_name, to_program};
use super::statements::{Quotes, split_words};
use crate::output::{Hooks, Vip};
use crate::replaced::OldBalancer;
use crate::source::Statement;
use kube_vip_config::values::limits::HOOK_TIMEOUT;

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
        let is_unit = kube_vip_config::values::check_unit(unit).is_ok();
        (is_unit && verbs.contains(&&**verb)).then(|| unit.trim_end_matches(".service"))
    }
}

/// Returns the hooks of `vip`, and the systemd unit that they only started and stopped.
///
/// `instances` are its own on all machines. `earlier` are the addresses before it.
pub fn read(
    instances: &[&Instance<'_>],
    vip: &Vip,
    earlier: &[Vip],
    replaced: &[&OldBalancer],
) -> (Hooks, Option<String>) {
    let mut all: Vec<_> = instances.iter().flat_map(|instance| list_programs(instance)).collect();
    // `notify_backup` of any machine comes before `notify_stop`.
    all.sort_by_key(|program| program.statement.name() == "notify_stop");
    // A unit can only belong to one group.
    let is_free = |unit: &String| {
        earlier.iter().all(|other| other.unit.as_ref() != Some(unit) || other.group == vip.group)
    };
    let is_replaced = |unit: &str| replaced.iter().any(|old| old.name == unit);
    let unit = find_unit(&all).filter(|unit| is_free(unit) && !is_replaced(unit));
    all.retain(|program| {
        match program.controlled_unit(&["start", "restart", "reload", "stop"]) {
            Some(name) if is_replaced(name) => program
                .statement
                .changed(format!("It doesn't run any more: kube-vip replaces {name}.")),
            Some(name) if unit.as_deref() == Some(name) => program.statement.changed(format!(
                "With `runs: {name}`, the service runs only where the address is."
            )),
            _ => return true,
        }
        false
    });
    let mut used: Vec<&Program<'_>> = Vec::new();
    for program in &all {
        if used.iter().all(|other| other.event != program.event) {
            used.push(program);
        }
    }
    let commands = |hook| -> Vec<_> {
        used.iter().filter(|program| program.hook() == hook).map(|one| &one.command).collect()
    };
    let [gained, lost, unable] =
        ["gained", "lost", "unable"].map(|hook| programs::join(commands(hook), "; "));
    let user = programs::common_user(used.iter().map(|program| &program.user));
    for program @ Program { statement, command, instance, .. } in &all {
        let hook = program.hook();
        if !used.iter().any(|other| other.hook() == hook && other.line == program.line) {
            statement.impossible(format!(
                "It was left out: `{hook}` has another program for this event. Call it from there."
            ));
            continue;
        }
        statement.changed(match statement.name() {
            "notify" => "It runs as the hooks `gained`, `lost` and `unable` of all machines, with the arguments that keepalived added, for a minute at most.".to_owned(),
            _ => format!("It runs as the hook `{hook}` of all machines, for a minute at most."),
        });
        if hook == "lost" {
            statement.changed("`lost` runs whenever the address leaves a machine, but not when one starts without it.");
        }
        programs::explain_program(statement, command, [&program.user, &user], instance.own);
    }
    // keepalived had no limit. This is our longest.
    let timeout = (!used.is_empty()).then_some(HOOK_TIMEOUT.max);
    (Hooks { gained, lost, unable, user, timeout }, unit)
}

/// Returns the systemd unit that is started with the address, and stopped without it.
fn find_unit(programs: &[Program<'_>]) -> Option<String> {
    let units = |hook, verbs| {
        let programs = programs.iter().filter(move |program| program.hook() == hook);
        programs.filter_map(move |program| program.controlled_unit(verbs))
    };
    let mut started = units("gained", &["start", "restart"][..]);
    started.find(|unit| units("lost", &["stop"]).any(|other| other == *unit)).map(str::to_owned)
}

/// Reads the programs of an instance, and those of its `vrrp_sync_group` if it is the first member.
fn list_programs<'a>(instance: &'a Instance<'a>) -> Vec<Program<'a>> {
    let group = instance.sync_group.filter(|_| instance.is_first_member);
    let mut list = Vec::new();
    for (source, kind) in [(Some(instance.statement), "INSTANCE"), (group, "GROUP")] {
        let Some(source) = source else { continue };
        for (name, hook, state) in EVENTS {
            for statement in source.take_all(name) {
                let (line, user) = read_line(statement);
                if line.trim().is_empty() {
                    statement.impossible("It names no program.");
                    continue;
                }
                let arguments =
                    state.map(|state| [kind, source.word(1), state, PRIORITY].map(str::to_owned));
                let arguments = programs::to_shell(arguments.as_slice().as_flattened());
                let command = to_program(format!("{line} {arguments}").trim_end());
                let user = user.or(default_user(instance.file));
                let event = (kind, hook, state.is_some());
                list.push(Program { instance, statement, event, line, command, user });
            }
        }
    }
    list
}

/// Reads `notify_master "/path/program arguments" user group`, and returns the command and the user.
fn read_line(statement: &Statement) -> (String, Option<String>) {
    let mut words = split_words(&statement.text, Quotes::Removed).into_iter().skip(1).peekable();
    let command = words.next().unwrap_or_default();
    let is_user = |word: &String| {
        word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-".contains(c))
            && !word.starts_with('-')
            && !matches!(&**word, "master" | "backup" | "fault" | "start" | "restart" | "stop")
    };
    match words.next_if(is_user) {
        // Without quotes, keepalived takes arguments for a user, and refuses the program.
        None => (words.fold(command, |command, word| command + " " + &word), None),
        user => (command, user),
    }
}
