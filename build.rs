//! Tells the program its target and its revision, and how to link a static release.

use std::path::Path;
use std::process::Command;

/// What the program is built from. `revision` in scripts/lib/static.sh has the same two lists.
const SOURCES: [&str; 7] =
    ["src", "crates", "configs", "build.rs", "Cargo.toml", "Cargo.lock", ".cargo"];
/// The parts of [`SOURCES`] that only tests use, as Git's pathspecs.
const EXCLUDED: [&str; 2] = [":!*/tests/*", ":!crates/holds/simulator"];
const REVISION_DIGITS: usize = 10;

fn main() {
    let variable = |name| std::env::var(name).unwrap_or_default();
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed=.cargo/no-unwind-tables.ld");
    println!("cargo::rustc-env=KUBE_VIP_TARGET={}", variable("TARGET"));

    // A new revision compiles this package again, with its tests. Debug builds are spared that.
    println!("cargo::rerun-if-env-changed=KUBE_VIP_REVISION");
    if variable("PROFILE") == "release" && variable("KUBE_VIP_REVISION").is_empty() && is_clone() {
        watch_revision();
        println!("cargo::rustc-env=KUBE_VIP_REVISION={}", find_revision().unwrap_or_default());
    }

    // GNU ld has other options.
    if variable("PROFILE") == "release" && variable("RUSTC_LINKER").ends_with("rust-lld") {
        let script = format!("{}/.cargo/no-unwind-tables.ld", variable("CARGO_MANIFEST_DIR"));
        println!("cargo::rustc-link-arg-bins=--script={script}");
        println!("cargo::rustc-link-arg-bins=--icf=all"); // merges identical functions
        if variable("TARGET") == "x86_64-unknown-linux-musl" {
            println!("cargo::rustc-link-arg-bins=--pack-dyn-relocs=relr");
        }
    }
}

/// Returns false without Git, and in an archive that was unpacked inside another repository.
fn is_clone() -> bool {
    git(&["rev-parse", "--show-prefix"]).is_some_and(|prefix| prefix.is_empty())
}

/// Returns the last commit that changed the program, with `-dirty` if its sources have changed since.
fn find_revision() -> Option<String> {
    let ask_about_sources = |words: &[&str]| git(&[words, &["--"], &SOURCES, &EXCLUDED].concat());
    let commit = ask_about_sources(&["rev-list", "-1", "HEAD"])?;
    let changes = ask_about_sources(&["status", "--porcelain"])?;

    let suffix = if changes.is_empty() { "" } else { "-dirty" };
    Some(format!("{}{suffix}", commit.get(..REVISION_DIGITS)?))
}

/// Makes Cargo run this script again after an edit, a commit or a checkout.
fn watch_revision() {
    // A packed branch has no file until its next commit, so the whole directory is watched.
    let references = ["HEAD", "refs/heads", "reftable"]
        .into_iter()
        .filter_map(|name| git(&["rev-parse", "--git-path", name]));

    for path in references.chain(SOURCES.map(String::from)) {
        // For Cargo, a missing file has always changed.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}

/// Returns what Git prints, or `None` if it is missing or fails.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--no-optional-locks").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
