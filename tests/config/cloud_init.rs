//! configs/cloud-init.yaml, whose command runs here with a release in a directory.

use serde_json::Value;
use std::path::Path;
use std::process::{Command, Output};

fn cloud_config() -> Value {
    serde_saphyr::from_str(include_str!("../../configs/cloud-init.yaml")).expect("it is YAML")
}

/// Runs the command, and one that a user has added. The release appears after `pauses` pauses.
fn boot(pauses: usize) -> Output {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("cloud-init-{pauses}"));
    let _ = std::fs::remove_dir_all(&directory);
    std::fs::create_dir_all(&directory).expect("the directory for tests is writable");

    let config = cloud_config();
    let command = config["runcmd"][0].as_str().expect("a command");
    let command = command.replace("/run/", "./").replace("URL", "\"file://$PWD\"");
    let sleep = format!(
        "sleep() {{ count=$((count + 1)); [ $count != {pauses} ] || echo 'echo installed' >install.sh; }}"
    );

    let script = format!("{sleep}\n{command}\ntrue");
    Command::new("sh").args(["-c", &script]).current_dir(directory).output().expect("sh starts")
}

#[test]
#[needs(Program("curl"))]
fn a_failed_download_is_repeated() {
    let done = boot(3);
    assert!(done.status.success() && done.stdout == b"installed\n", "{done:?}");
}

#[test]
#[needs(Program("curl"))]
fn a_download_that_never_works_is_reported() {
    let done = boot(1000);
    assert!(!done.status.success() && done.stderr.starts_with(b"curl"), "{done:?}");
}

#[test]
fn a_second_secret_can_be_appended() {
    let secret = &cloud_config()["write_files"][1];
    assert_eq!(secret["path"], "/etc/kube-vip/secret");
    assert!(secret["content"].as_str().is_some_and(|text| text.ends_with('\n')), "{secret}");
}
