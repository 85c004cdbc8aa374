//! Makes one `follow` of everything that the instances of a group tracked on all machines.
//!
//! First the result is decided. Then each statement is compared with it, and told what is different.

use super::addresses::Instance;
use super::programs::{self, LOCAL_HOSTS};
use super::statements::{Quotes, split_words};
use super::{default_user, named, parse_seconds, read_value};
use crate::output::{Check, Follow, Pace, SECOND, Vip};
use crate::replaced::OldBalancer;
use crate::source::Statement;
use kube_vip_config::values::format_duration;

const NO_REVERSE: &str = "An address can't go where a check fails. Write a program that succeeds where the address may be, under `follow: {command: …}`.";

/// One thing that had to work on a machine.
struct Tracked<'a> {
    instance: &'a Instance<'a>,
    /// The statement that says what to check.
    statement: &'a Statement,
    /// The block around it, which has its times.
    definition: &'a Statement,
    /// True if a failure took the address away, even if no other machine could have it.
    is_strict: bool,
    /// As whom keepalived ran it.
    user: Option<String>,
    check: Check,
}

/// Returns what the addresses `vips` of the instances follow. They don't need the programs in
/// `replaced`.
pub fn read(
    instances: &[&Instance<'_>],
    vips: &[&Vip],
    replaced: &[&OldBalancer],
) -> Option<Follow> {
    let mut tracked: Vec<_> = instances.iter().flat_map(|one| list_tracked(one, vips)).collect();
    tracked.retain(|Tracked { statement, check, .. }| {
        let is_own_unit = |vip: &&Vip| check.kind == "unit" && vip.unit == check.host;
        if let Some(old) = replaced.iter().find(|old| old.is_checked_by(check)) {
            statement
                .changed(format!("It isn't checked any more: kube-vip replaces {}.", old.name));
        } else if vips.iter().any(is_own_unit) {
            statement
                .changed("It needs no `follow`: the address moves if the unit in `runs` fails.");
        } else {
            return true;
        }
        false
    });
    // Other machines can have the same checks with other names for their interfaces or programs.
    let machine = tracked.first()?.instance.machine;
    let used = tracked.iter().filter(|one| one.instance.machine == machine).map(|one| &one.check);
    let (built_in, programs) = sort_checks(used.clone());
    let user = programs::common_user(programs.iter().map(|check| &check.user));
    let command = programs::join(programs.iter().map(|check| &check.command).collect(), " && ");
    let command = (!command.is_empty()).then(|| Check { command, ..Check::new("command") });
    let checks = built_in.iter().copied().cloned().chain(command).collect();
    let follow = Follow { checks, user, pace: common_pace(used, &programs) };
    for one in &tracked {
        let is_in =
            |list: &[&Check]| list.iter().any(|check| check.describe() == one.check.describe());
        if is_in(&built_in) {
            one.explain_built_in();
        } else if is_in(&programs) {
            one.explain_program(&follow, replaced);
        } else {
            one.statement.impossible(
                "It was left out: all machines get the checks of the first file that has any.",
            );
            continue;
        }
        one.explain_pace(&follow, vips[0]);
    }
    Some(follow)
}

/// Returns the checks that get a key of their own, and those that have to run as programs.
fn sort_checks<'a>(checks: impl Iterator<Item = &'a Check>) -> (Vec<&'a Check>, Vec<&'a Check>) {
    let (mut built_in, mut programs) = (Vec::<&Check>::new(), Vec::new());
    for check in checks {
        if built_in.iter().chain(&programs).any(|other| other.describe() == check.describe()) {
            continue;
        }
        let has_room =
            check.kind != "command" && !built_in.iter().any(|other| other.excludes(check));
        if has_room { &mut built_in } else { &mut programs }.push(check);
    }
    (built_in, programs)
}

/// The checks run as often as the most frequent one, and with the patience of the most patient one.
/// `programs` are those that run one after another.
fn common_pace<'a>(checks: impl Iterator<Item = &'a Check> + Clone, programs: &[&Check]) -> Pace {
    let paces = checks.map(|check| &check.pace);
    let sum = programs.iter().filter_map(|check| check.pace.timeout).reduce(|a, b| a + b);
    let mut pace = Pace {
        interval: paces.clone().filter_map(|pace| pace.interval).min().or(Some(SECOND * 2)),
        timeout: paces.clone().filter_map(|pace| pace.timeout).max().max(sum),
        rise: paces.clone().filter_map(|pace| pace.rise).max(),
        fall: paces.filter_map(|pace| pace.fall).max(),
    };
    pace.fit();
    pace
}

impl Tracked<'_> {
    fn explain_built_in(&self) {
        let advice = match self.check.kind {
            "unit" if !self.statement.text.contains("systemctl") => {
                " If that is no systemd unit, but a container for example, write `tcp: PORT`."
            }
            "dns" => " Every answer except SERVFAIL and REFUSED is good.",
            _ => "",
        };
        self.statement
            .changed(format!("`follow` checks {} instead.{advice}", self.check.describe()));
    }

    fn explain_program(&self, follow: &Follow, replaced: &[&OldBalancer]) {
        let Self { statement, check, instance, user, .. } = self;
        programs::explain_program(statement, &check.command, [user, &follow.user], instance.own);
        programs::inspect_script(&check.command).inspect(|advice| statement.changed(*advice));
        for OldBalancer { name, .. } in replaced.iter().filter(|_| check.user.is_some()) {
            statement.changed(format!("If it needs {name}, remove it: kube-vip replaces {name}."));
        }
    }

    fn explain_pace(&self, follow: &Follow, Vip { address, .. }: &Vip) {
        let Self { definition, check, .. } = self;
        if let Some(changes) = check.pace.list_changes(&follow.pace) {
            definition
                .changed(format!("All checks of {address} share one `follow`, whose {changes}."));
        } else if let (None, Some(interval)) = (check.pace.interval, follow.pace.interval) {
            let interval = format_duration(interval);
            definition.changed(format!(
                "A failure was noticed at once. Now `follow` checks at an interval of {interval}."
            ));
        }
        if self.is_strict {
            definition.changed("If it fails on all machines, the address stays where it is. To take it away then, as before, add `strict: true` to `follow`.");
        }
    }
}

/// Reads what an instance and its `vrrp_sync_group` track.
fn list_tracked<'a>(instance: &'a Instance<'a>, vips: &[&Vip]) -> Vec<Tracked<'a>> {
    let mut tracked = Vec::new();
    for kind in ["track_script", "track_process", "track_interface"] {
        let sources = instance.sync_group.into_iter().chain([instance.statement]);
        for entry in sources.flat_map(|source| source.take_all(kind)).flat_map(|list| &list.block) {
            let name = entry.name();
            let is_watched =
                instance.statement.take("interface").is_some_and(|own| own.word(1) == name)
                    || vips.iter().any(|vip| vip.interface.as_deref() == Some(name));
            let definition = match kind {
                "track_script" => named(instance.file, "vrrp_script", name),
                "track_process" => named(instance.file, "vrrp_track_process", name),
                _ if is_watched => {
                    entry.not_needed("The interfaces of the addresses are always watched.");
                    continue;
                }
                _ => Some(entry),
            };
            let Some(definition) = definition else {
                entry.impossible(format!(
                    "`{kind}` names it, but it isn't defined, so nothing is checked."
                ));
                continue;
            };
            entry.done();
            definition.done();
            definition.write_notes_to(&vips[0].notes);
            let weight = definition.block.iter().filter(|line| line.name() == "weight");
            let mut weight =
                [entry].into_iter().chain(weight).flat_map(|line| line.words.iter().skip(1));
            if weight.clone().any(|word| word == "reverse") {
                definition.impossible(NO_REVERSE);
                continue;
            }
            let is_strict =
                weight.find(|word| *word != "weight").is_none_or(|weight| weight == "0");
            let (statement, user, checks) = read_definition(kind, definition, instance);
            for check in checks {
                match check {
                    Some(check) => tracked.push(Tracked { instance, statement, definition, is_strict, user: user.clone(), check }),
                    None => statement.impossible("The search for a process was left out: the unit of kube-vip hides processes from scripts. Write `follow: {unit: NAME}` or `follow: {tcp: PORT}`."),
                }
            }
        }
    }
    tracked
}

/// Returns the statement that says what to check, as whom it ran, and its checks.
fn read_definition<'a>(
    kind: &str,
    definition: &'a Statement,
    instance: &Instance<'_>,
) -> (&'a Statement, Option<String>, Vec<Option<Check>>) {
    if kind == "track_interface" {
        let carrier = format!("/sys/class/net/{}/carrier", definition.name());
        let command = ["grep", "-q", "1", &carrier].map(str::to_owned).into();
        return (definition, None, vec![Some(Check { command, ..Check::new("command") })]);
    }
    let key = kind.trim_start_matches("track_");
    let Some(statement) = definition.take(key).filter(|line| !line.word(1).trim().is_empty())
    else {
        definition.impossible(format!("It has no `{key}`."));
        return (definition, None, Vec::new());
    };
    if key == "process" {
        if let Some(quorum) = definition.take("quorum").filter(|quorum| quorum.word(1) != "1") {
            quorum.impossible("The number of processes isn't checked.");
        }
        return (statement, None, vec![programs::check_process(statement.word(1))]);
    }
    let user = definition.take("user").map(|user| user.word(1).to_owned());
    let user = user.or(default_user(instance.file));
    let own = instance.own.map(|own| own.to_string());
    let hosts: Vec<_> = LOCAL_HOSTS.into_iter().chain(own.as_deref()).collect();
    let mut checks = programs::check_command(&read_command(statement), &hosts, user.as_deref());
    // These defaults are keepalived's. A script has as much time as there is between two runs.
    let count = |name| read_value(definition.take(name), |text| text.parse().ok()).or(Some(1));
    let interval = read_value(definition.take("interval"), parse_seconds).or(Some(SECOND));
    let limit = read_value(definition.take("timeout"), parse_seconds);
    for check in checks.iter_mut().flatten() {
        let limit = limit.or(interval.filter(|_| !matches!(check.kind, "unit" | "tcp")));
        let timeout = limit.into_iter().chain(check.pace.timeout).min();
        check.pace = Pace { interval, timeout, rise: count("rise"), fall: count("fall") };
        // The same URL has to fit all machines.
        check.host.take_if(|host| {
            check.kind == "http" && host != "127.0.0.1" && hosts.contains(&&**host)
        });
    }
    (statement, user, checks)
}

/// Reads `script "/path/program arguments"`.
fn read_command(statement: &Statement) -> String {
    let words = split_words(&statement.text, Quotes::Removed);
    // Only what is in quotes is the program.
    let is_quoted =
        statement.text.trim_start_matches("script").trim_start().starts_with(['"', '\'']);
    let end = if is_quoted { words.len().min(2) } else { words.len() };
    if end < words.len() {
        statement.changed("keepalived ignored what follows the program, and so does the new file.");
    }
    // Files that a shell wrote have `\"` around the program.
    words.get(1..end).unwrap_or_default().join(" ").replace("\\\"", "\"")
}
