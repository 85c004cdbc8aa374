//! Tells the program for which target it is built, and how to link a static release. Its revision
//! comes from scripts/build-static, as `KUBE_VIP_REVISION`: asking git here would compile everything
//! again after each commit.

fn main() {
    let variable = |name| std::env::var(name).unwrap_or_default();
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-env=KUBE_VIP_TARGET={}", variable("TARGET"));
    // GNU ld can do neither.
    if variable("PROFILE") == "release" && variable("RUSTC_LINKER").ends_with("rust-lld") {
        let script = format!("{}/.cargo/no-unwind-tables.ld", variable("CARGO_MANIFEST_DIR"));
        println!("cargo::rustc-link-arg-bins=--script={script}");
        println!("cargo::rustc-link-arg-bins=--icf=all"); // merges identical functions
    }
}
