//! Makes one `healthCheck` of everything that the instances of a group tracked on all machines.
//!
//! First the result is decided. Then each statement is compared with it, and gets a message if it differs.

use super::addresses::Instance;
use super::programs::{self, LOCAL_HOSTS};
use super::{default_user, parse_seconds};
use crate::output::{Check, Pace, SECOND, Tracking, Vip, format_value};
use crate::replaced::OldBalancer;
use crate::source::{Statement, find_all, find_named};

const NO_REVERSE: &str = "An address can't go where a check fails. Write a program that succeeds where the address may be, under `healthCheck: {command: …}`.";

/// One thing that had to work on a machine.
struct Tracked<'a> {
    instance: &'a Instance<'a>,
    /// The statement that says what to check.
    definition: &'a Statement,
    /// True if a failure took the address away, even if no other machine could have it.
    is_strict: bool,
    check: Check,
}

/// Returns what the addresses `vips` of the instances follow. They don't need the programs in
/// `replaced`.
pub fn read(
    instances: &[&Instance<'_>],
    vips: &[&Vip],
    replaced: &[&OldBalancer],
) -> Option<Tracking> {
    let mut tracked: Vec<_> = instances.iter().flat_map(|one| list_tracked(one, vips)).collect();
    tracked.retain(|Tracked { definition, check, .. }| {
        let old = replaced.iter().find(|old| old.is_checked_by(check));
        old.inspect(|old| {
            definition.changed(&format!("It was left out: kube-vip replaces {}.", old.name))
        });
        old.is_none()
    });
    for one in &mut tracked {
        allow_stopped_unit(one, vips);
    }

    // Other machines can have the same checks with other names for their interfaces or programs.
    let machine = tracked.first()?.instance.machine;
    let used = tracked.iter().filter(|one| one.instance.machine == machine).map(|one| &one.check);
    let (built_in, programs) = sort_checks(used.clone());
    let user = programs::common_user(programs.iter().map(|check| &check.user));
    let command = programs::join(programs.iter().map(|check| &check.command).collect(), " && ");
    let command = (!command.is_empty()).then(|| Check { command, ..Check::new("command") });
    let checks = built_in.iter().copied().cloned().chain(command).collect();
    let follow = Tracking { checks, user, pace: common_pace(used, &programs) };
    for Tracked { definition, is_strict, check, .. } in &tracked {
        let is_in = |list: &[&Check]| list.iter().any(|other| other.describe() == check.describe());
        if is_in(&built_in) {
            definition.changed(&format!("`healthCheck` checks {} instead.", check.describe()));
        } else if is_in(&programs) {
            programs::report_user(definition, &check.user, &follow.user);
            report_fixed_hosts(definition, &check.command, vips);
        } else {
            definition.lost("All machines get the checks of the first file that has any.");
            continue;
        }
        if check.pace != follow.pace {
            definition.changed(&format!(
                "`healthCheck` checks it with {}.",
                format_value(&follow.pace.keys())
            ));
        }
        if *is_strict {
            definition.changed("If it fails on all machines, the VIP stays where it is. To remove it then, add `strict: true` to `healthCheck`.");
        }
    }
    Some(follow)
}

/// A unit that the hooks start isn't active on a standby, so its check only asks whether it has failed.
fn allow_stopped_unit(tracked: &mut Tracked<'_>, vips: &[&Vip]) {
    let check = &mut tracked.check;
    let is_of_hooks = check.kind == "unit" && vips.iter().any(|vip| vip.hooks.unit == check.host);
    if !is_of_hooks {
        return;
    }
    let Some(unit) = check.host.take() else { return };

    check.kind = "command";
    check.command = programs::shell(format!("! systemctl is-failed {unit}"));
    tracked.definition.changed(&format!(
        "{unit} only runs on the holder, so `healthCheck` asks whether it has failed. After a repair, type `systemctl reset-failed`."
    ));
}

/// Warns of a program that would ask the same machine from all nodes. A file needn't say which address
/// its machine has, so any but a VIP may be that.
fn report_fixed_hosts(definition: &Statement, command: &[String], vips: &[&Vip]) {
    for host in programs::list_addresses(command) {
        if vips.iter().all(|vip| vip.address != host) {
            definition.changed(&format!(
                "All nodes now check {host}, and fail together. If that is the address of one machine of the cluster, write 127.0.0.1 instead."
            ));
        }
    }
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
    // Each check that differs from the result gets a message.
    pace.fit(&mut Vec::new());
    pace
}

/// Reads what an instance and its `vrrp_sync_group` track.
fn list_tracked<'a>(instance: &'a Instance<'a>, vips: &[&Vip]) -> Vec<Tracked<'a>> {
    let mut tracked = Vec::new();
    for kind in ["track_script", "track_process", "track_interface"] {
        let sources = instance.sync_group.into_iter().chain([instance.statement]);
        for entry in sources.flat_map(|source| source.take_list(kind)) {
            let name = entry.name();
            let is_watched = instance.statement.take_word("interface") == Some(name)
                || vips.iter().any(|vip| vip.interface.as_deref() == Some(name));
            let definition = match kind {
                "track_script" => find_named(instance.file, "vrrp_script", name),
                "track_process" => find_named(instance.file, "vrrp_track_process", name),
                // The interfaces of the addresses are always watched.
                _ if is_watched => continue,
                _ => Some(entry),
            };
            let Some(definition) = definition else {
                entry.lost("It isn't defined, so nothing is checked.");
                continue;
            };
            definition.used();
            let lines = [entry].into_iter().chain(find_all(&definition.block, "weight"));
            let mut weight = lines.flat_map(|line| line.words_from(1));
            if weight.clone().any(|word| word == "reverse") {
                definition.lost(NO_REVERSE);
                continue;
            }
            let is_strict =
                weight.find(|word| *word != "weight").is_none_or(|weight| weight == "0");
            for check in read_definition(kind, definition, instance) {
                match check {
                    Some(check) => tracked.push(Tracked { instance, definition, is_strict, check }),
                    None => definition.lost("It looks for a process. Write `healthCheck: {unit: NAME}` or `healthCheck: {tcp: PORT}` instead."),
                }
            }
        }
    }
    tracked
}

/// Returns the checks of a script, process or interface; see [`programs::check_command`].
fn read_definition(
    kind: &str,
    definition: &Statement,
    instance: &Instance<'_>,
) -> Vec<Option<Check>> {
    if kind == "track_interface" {
        let carrier = format!("/sys/class/net/{}/carrier", definition.name());
        let command = ["grep", "-q", "1", &carrier].map(str::to_owned).into();
        return vec![Some(Check { command, ..Check::new("command") })];
    }
    let key = kind.trim_start_matches("track_");
    let Some(statement) = definition.take(key).filter(|line| !line.word(1).trim().is_empty())
    else {
        definition.lost(&format!("It has no `{key}`."));
        return Vec::new();
    };
    if key == "process" {
        return vec![programs::check_process(statement.word(1))];
    }
    let user = definition.take_word("user").or(default_user(instance.file));
    let own = instance.own.map(|own| own.to_string());
    let hosts: Vec<_> = LOCAL_HOSTS.into_iter().chain(own.as_deref()).collect();
    let mut checks = programs::check_command(&read_command(statement), &hosts, user);
    // These defaults are keepalived's. A script has as much time as there is between two runs.
    let [rise, fall] = ["rise", "fall"].map(|name| definition.take_value(name).or(Some(1)));
    let seconds = |name| definition.take(name)?.read_value(parse_seconds);
    let (interval, limit) = (seconds("interval").or(Some(SECOND)), seconds("timeout"));
    for check in checks.iter_mut().flatten() {
        let limit = limit.or(interval.filter(|_| !matches!(check.kind, "unit" | "tcp")));
        let timeout = limit.into_iter().chain(check.pace.timeout).min();
        check.pace = Pace { interval, timeout, rise, fall };
        // The same URL has to fit all machines.
        check.host.take_if(|host| {
            check.kind == "http" && host != "127.0.0.1" && hosts.contains(&&**host)
        });
    }
    checks
}

/// Reads `script "/path/program arguments"`.
fn read_command(statement: &Statement) -> String {
    // keepalived ignores what follows the quotes.
    let line = match regex!(r#"^script\s*["']"#).is_match(&statement.text) {
        true => statement.word(1).to_owned(),
        false => statement.words_from(1).join(" "),
    };
    // Files that a shell wrote have `\"` around the program.
    line.replace("\\\"", "\"")
}
