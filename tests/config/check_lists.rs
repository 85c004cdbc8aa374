//! A list in the `healthCheck` of a VIP.

use kube_vip_config::{Config, ConfigOverrides, KeyOverride, check_text};
use std::path::Path;
use std::time::Duration;

/// Loads a single node's file with these `lines`, and with flags like `lease=3s`.
fn load(lines: &str, flags: &[&str]) -> Result<Config, String> {
    let settings = flags.iter().filter_map(|flag| flag.split_once('='));
    let values = settings.map(|(key, value)| KeyOverride::flag(key, value)).collect();
    let overrides = ConfigOverrides { values, ..ConfigOverrides::default() };

    let text = format!("nodes: [a]\ninterface: eth0\n{lines}");
    let file = check_text(Path::new("f"), &text, &overrides).map_err(|error| error.to_string())?;
    Ok(file.resolve(&[], None).expect("it has one node").config)
}

fn load_list(list: &str) -> Result<Config, String> {
    load(&format!("vip: 10.0.0.9\nhealthCheck: {list}"), &[])
}

#[test]
fn each_entry_has_its_own_user_and_timing() {
    let list = "[dns, {command: /bin/a, user: pi, interval: 9s}, {command: /bin/b}]";
    let config = load_list(list).expect("valid");

    let checks = &config.vips[0].health_check.as_ref().expect("it has one").checks;
    let intervals: Vec<_> = checks.iter().map(|(_, check)| check.interval).collect();
    assert_eq!(intervals, [2, 9, 2].map(Duration::from_secs));

    let users: Vec<_> = config.programs().map(|program| program.user).collect();
    assert_eq!(users, [Some("pi"), None]);
}

#[test]
fn checks_of_one_kind_are_told_apart_without_their_arguments() {
    for (list, names) in [
        ("{dns: a, tcp: 1, unit: b, command: c}", &["DNS", "TCP", "unit", "command"][..]),
        ("[{tcp: 80}, {tcp: 81}, {unit: a}, {unit: b}]", &["TCP 80", "TCP 81", "a", "b"]),
        ("[{command: /bin/a secret}, {command: b}, {command: a word}]", &["a", "b", "a #2"]),
    ] {
        let config = load_list(list).expect("valid");
        assert_eq!(config.vips[0].health_check.as_ref().expect("it has one").list_names(), names);
    }
}

#[test]
fn an_error_names_its_entry() {
    for (list, problem) in [
        ("[]", "f:4: healthCheck: is empty"),
        ("\n- dns\n- {tcp: 0}", "f:6: healthCheck[1].tcp: 0 is not allowed"),
        ("\n- dns\n- tcp", "f:6: healthCheck[1]: needs a port"),
        ("\n- dns\n- {tcp: 80, strict: true}", "f:5: healthCheck[0]: needs `strict: true`"),
    ] {
        let error = load_list(list).expect_err(list);
        assert!(error.starts_with(problem), "{error}");
    }
}

#[test]
fn a_list_is_refused_if_the_checks_of_all_vips_can_not_run_at_once() {
    let list = |length: usize| format!("[{}]", vec!["{command: /bin/a}"; length].join(", "));
    let vips = |count: u8| (1..=count).map(|n| format!("\n- 10.0.0.{n}")).collect::<String>();
    let load =
        |count, value: &str| load(&format!("healthCheck: {value}\nvip: {}", vips(count)), &[]);

    assert!(load(1, &list(64)).is_ok());
    assert!(load(8, &list(8)).is_ok());
    assert!(load(200, "{command: /bin/a, tcp: 80}").is_ok(), "that is no list");
    for (count, length) in [(1, 65), (13, 5)] {
        let error = load(count, &list(length)).expect_err("too long");
        assert!(error.starts_with("f:3: healthCheck: is too long: the VIPs have 65"), "{error}");
    }
}

#[test]
fn a_flag_adds_an_entry_to_a_list_and_changes_none() {
    for (lines, flag) in [
        ("vip: 10.0.0.9\nhealthCheck: [dns, {command: a}]", "healthCheck.command=b"),
        ("vip: 10.0.0.9\nhealthCheck: [{command: a}, dns]", "healthCheck.command=b"),
        (
            "vip: [{address: 10.0.0.9, healthCheck: [dns, {command: a}]}]",
            "vip.healthCheck.command=b",
        ),
    ] {
        let config = load(lines, &[flag]).expect("valid");
        let mut names = config.vips[0].health_check.as_ref().expect("it has one").list_names();
        names.sort();
        assert_eq!(names, ["DNS", "a", "b"], "{lines}");
    }

    let error = load("vip: 10.0.0.9\nhealthCheck: [dns, http]", &["healthCheck.fall=1"]);
    assert!(error.expect_err("no entry is meant").contains("doesn't say what to check"));
}
