//! Tells the program for which target it is built, and how to link a static release. Its revision
//! comes from scripts/build-static, as `KUBE_VIP_REVISION`: asking git here would compile everything
//! again after each commit.

fn main() {
    let variable = |name| std::env::var(name).unwrap_or_default();
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed=.cargo/no-unwind-tables.ld");
    println!("cargo::rustc-env=KUBE_VIP_TARGET={}", variable("TARGET"));
    println!("cargo::rustc-check-cfg=cfg(no_unwind_tables)");
    // GNU ld has other options.
    if variable("PROFILE") == "release" && variable("RUSTC_LINKER").ends_with("rust-lld") {
        let script = format!("{}/.cargo/no-unwind-tables.ld", variable("CARGO_MANIFEST_DIR"));
        println!("cargo::rustc-link-arg-bins=--script={script}");
        // src/main.rs replaces a function of the unwinder. The linker takes the first definition.
        println!("cargo::rustc-cfg=no_unwind_tables");
        println!("cargo::rustc-link-arg-bins=--allow-multiple-definition");
        println!("cargo::rustc-link-arg-bins=--icf=all"); // merges identical functions
        if variable("TARGET") == "x86_64-unknown-linux-musl" && has_new_musl() {
            println!("cargo::rustc-link-arg-bins=--pack-dyn-relocs=relr");
        }
    }
}

/// Returns true if the musl that comes with Rust can start a program with packed relocations. That
/// needs musl 1.2.4, and Rust 1.95 is known to have it.
fn has_new_musl() -> bool {
    let rustc = std::env::var("RUSTC").unwrap_or_default();
    let output = std::process::Command::new(rustc).arg("--version").output();
    let version = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    version.ok().and_then(|text| text.split('.').nth(1)?.parse().ok()) >= Some(95)
}
