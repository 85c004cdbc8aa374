//! Tests the scripts for the static binaries: which revision they report, and when a binary is too
//! large.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// Runs `script` in `dir` with the functions from scripts/lib, and without this machine's git
/// configuration.
fn bash(dir: &Path, script: &str) -> Output {
    let lib = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/lib");
    let prelude = "set -euo pipefail; for f in common static; do . \"$LIB/$f.sh\"; done; ";
    let mut command = Command::new("bash");
    command.args(["-c", &format!("{prelude}{script}")]).current_dir(dir).env("LIB", lib);
    command
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .env("GIT_CEILING_DIRECTORIES", "/")
        .env_remove("GIT_DIR");
    command.output().expect("bash can be started")
}

#[track_caller]
fn output_of(dir: &Path, script: &str) -> String {
    let out = bash(dir, script);
    assert!(out.status.success(), "{script}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8_lossy(&out.stdout).trim().to_owned()
}

fn fresh(name: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir_all(dir.join("src")).expect("the directory for tests is writable");
    dir
}

#[test]
#[needs(Program("git"))]
fn the_revision_is_the_commit_and_marks_local_changes() {
    let dir = fresh("revision");
    std::fs::write(dir.join("src/main.rs"), "fn main() {}").expect("writable");
    let commit = output_of(
        &dir,
        "git init -q . && git add src && git -c user.name=t -c user.email=t@example.org commit -qm first && git rev-parse HEAD",
    );
    assert_eq!(output_of(&dir, "revision"), commit[..10]);
    std::fs::write(dir.join("notes.txt"), "not built").expect("writable");
    assert_eq!(output_of(&dir, "revision"), commit[..10], "what is not built does not count");
    output_of(&dir, "git add . && git -c user.name=t -c user.email=t@example.org commit -qm notes");
    assert_eq!(output_of(&dir, "revision"), commit[..10], "nor does a commit of it");
    std::fs::create_dir(dir.join("crates")).expect("writable");
    std::fs::write(dir.join("crates/new.rs"), "").expect("writable");
    assert_eq!(output_of(&dir, "revision"), format!("{}-dirty", &commit[..10]));
    // An unpacked tarball inside another repository must not report that repository's revision.
    let inside = dir.join("src");
    assert_eq!(output_of(&inside, "revision"), "");
    std::fs::remove_dir_all(dir.join(".git")).expect("removable");
    assert_eq!(output_of(&dir, "revision"), "", "a tarball has no revision");
}

#[test]
fn a_program_over_its_budget_is_refused() {
    let dir = fresh("size");
    output_of(&dir, "truncate -s 1000 program; size_check program 1000");
    let out = bash(&dir, "size_check program 999");
    let text = String::from_utf8_lossy(&out.stderr);
    assert!(!out.status.success() && text.contains("1000 bytes, more than the budget"), "{text}");
}

#[test]
#[needs(Program("git"), Program("cargo"))]
fn a_plain_release_build_has_the_same_revision() {
    let dir = fresh("plain-revision");
    let main = r#"fn main() { print!("{}", option_env!("KUBE_VIP_REVISION").unwrap_or("none")) }"#;
    for (name, text) in [
        ("src/main.rs", main),
        ("build.rs", include_str!("../build.rs")),
        ("Cargo.toml", "[package]\nname = 'sample'\nedition = '2024'\n[workspace]"),
        (".gitignore", "target\nCargo.lock"),
    ] {
        std::fs::write(dir.join(name), text).expect("writable");
    }

    let script = r#"set -x; unset KUBE_VIP_REVISION
        built() { cargo run -q --offline --release --target-dir target; }
        agrees() { [[ $(built) == "$(revision)" ]]; }
        commit() { git add .; git -c user.name=a -c user.email=a@b commit -qm change; }
        mkdir .cargo; touch .cargo/no-unwind-tables.ld
        git init -q; commit; git pack-refs --all; agrees
        echo >>src/main.rs; agrees
        commit; agrees
        [[ $(cargo build -v --offline --release --target-dir target 2>&1) == *Fresh* ]]
        [[ $(KUBE_VIP_REVISION=given built) == given ]]
        git worktree add -q tree; cd tree
        echo >>src/main.rs; agrees
        commit; agrees
        git archive --prefix=unpacked/ HEAD | tar x; cd unpacked
        [[ $(built) == none ]]"#;
    output_of(&dir, script);
}
