//! The command line: help, version and error messages.

use super::{kube_vip, output_of, run};

#[test]
fn version_shows_target_and_commit() {
    let (code, line, errors) = run(&["--version"]);
    assert_eq!((code, errors.as_str()), (0, ""));
    let details = line.strip_prefix(concat!("kube-vip ", env!("CARGO_PKG_VERSION"), " ("));
    let details = details.and_then(|rest| rest.strip_suffix(")\n")).expect(&line);
    // Only a release build has the commit.
    let (commit, target) = details.split_once(", ").unwrap_or(("", details));
    assert!(commit.trim_end_matches("-dirty").chars().all(|c| c.is_ascii_hexdigit()), "{line}");
    assert!(target.starts_with(std::env::consts::ARCH) && target.contains("-linux-"), "{line}");
    for flag in ["version", "-V"] {
        assert_eq!(run(&[flag]).1, line);
    }
}

#[test]
fn impossible_names_are_refused_immediately() {
    for (id, why) in [("n 2", "contains ' '"), ("", "is empty"), ("n2\ncordon", "contains '\\n'")] {
        let (code, _, err) = run(&["handover", "--to", id, "-c", "/nowhere"]);
        assert!(code == 64 && err.contains(why), "{id:?}: {code} {err}");
    }
}

#[test]
fn usage_errors_end_with_64_and_help_with_0() {
    for (line, says) in [
        ("", "kube-vip sample config > config.yaml"),
        ("strat", "did you mean start?"),
        ("start", "kube-vip start -c config.yaml"),
        ("start -c f --log many", "write error, warn, info"),
        ("join --witnes 10.0.0.1", "did you mean --witness?"),
        ("start -c f -c g", "duplicate"),
        ("check config.yaml", "-c config.yaml"),
        ("sample", "manifest"),
        ("uninstall extra", "unexpected argument"),
        ("status --json 10.0.0.9", "Leave out the address"),
        ("status --json --holder", "Leave out the address"),
    ] {
        let (code, out, err) = run(&line.split_whitespace().collect::<Vec<_>>());
        assert_eq!((code, out.as_str()), (64, ""), "{line}: {err}");
        assert!(err.contains(says), "{line}: {err}");
    }
    for (line, says) in [
        ("--help", "First steps"),
        ("-h", "First steps"),
        ("help", "First steps"),
        ("node --help", "recover"),
        ("sample config --help", "--set"),
    ] {
        let (code, out, err) = run(&line.split_whitespace().collect::<Vec<_>>());
        assert_eq!((code, err.as_str()), (0, ""), "{line}: {err}");
        assert!(out.contains(says), "{line}: {out}");
    }
}

#[test]
fn the_help_names_each_command_and_where_to_begin_in_kubernetes() {
    let help = run(&["--help"]).1;
    let lines = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let shown: Vec<&str> = lines.map_while(|line| line.split_whitespace().next()).collect();
    let error = run(&["dance"]).2;
    assert!(
        error.contains(&format!("valid commands: {}\n", shown.join(", "))),
        "{shown:?}: {error}"
    );
    assert!(help.contains("`kube-vip sample manifest --help`"), "{help}");
    let manifest = run(&["sample", "manifest", "--help"]).1;
    for example in ["sample manifest --vip", "sample manifest --daemonset"] {
        assert!(manifest.contains(example), "{manifest}");
    }
}

#[test]
fn guessed_node_commands_never_lead_to_recover() {
    for word in ["remove", "rm", "add", "delete", "list", "rename", "replace", "reboot"] {
        let (code, _, err) = run(&["node", word, "pi2"]);
        assert!(code == 64 && err.contains("edit `nodes`") && !err.contains("recover"), "{err}");
    }
}

#[test]
fn a_value_that_only_looks_like_a_list_is_refused() {
    let sample = |value: &str| run(&["sample", "config", "--set", value]);

    let (code, out, err) = sample("hooks.gained=[sh, -c, a: b: c]");
    assert_eq!((code, out.as_str()), (78, ""), "{err}");
    assert!(err.contains("isn't valid YAML"), "{err}");

    assert_eq!(sample("hooks.gained=[sh, -c, 'a: b: c']").0, 0);
    let (_, out, _) = sample("loadBalancers.backends=[fd00::1]:80,[fd00::2]");
    assert!(out.contains("fd00::2"), "IPv6 addresses are no list: {out}");
}

#[test]
fn output_errors_are_reported() {
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").expect("/dev/full");
    let (code, _, err) =
        output_of(kube_vip(&["sample", "config"]).stdout(full).output().expect("it starts"));
    assert_eq!(code, 1);
    assert!(err.contains("can't write to standard output: No space left"), "{err}");
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let (code, _, err) =
        output_of(kube_vip(&["sample", "config"]).stdout(writer).output().expect("it starts"));
    assert_eq!((code, err.as_str()), (1, ""), "nobody reads on");
}

#[test]
fn unreadable_files_are_reported() {
    let (code, _, err) = run(&["check", "-c", "/nonexistent/c.yaml"]);
    assert_eq!(code, 78);
    assert!(
        err.starts_with("/nonexistent/c.yaml: can't read it: No such file")
            && err.contains("sample config"),
        "{err}"
    );
    let (code, _, err) = run(&["start", "-c", "/"]);
    assert_eq!(code, 78);
    assert!(err.contains("the path of the file in it"), "{err}");
}
