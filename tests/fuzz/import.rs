//! The fuzz target for configurations of keepalived, HAProxy and nginx.

use kube_vip_config::{ConfigOverrides, check_text};
use kube_vip_import::{Conversion, convert_files};
use nix::sched::{CloneFlags, unshare};
use std::path::Path;
use std::{env, fs, thread};

/// The last file is only read if another one includes it.
const FILES: [&str; 3] = ["first.conf", "second.conf", "included.conf"];
const FORM_FEED: u8 = 0x0c;

/// Files with form feeds between them. The daemon must accept the result, unless that says what to
/// fill in.
pub fn import(data: &[u8]) {
    let texts: Vec<_> = data.splitn(FILES.len(), |byte| *byte == FORM_FEED).collect();
    let converting = thread::scope(|scope| scope.spawn(|| convert_in_own_root(&texts)).join());
    let config = match converting.expect("a panic ends the process") {
        Ok(conversion) => conversion.config,
        Err(message) => return assert!(!message.is_empty()),
    };

    if let Err(problems) = check_text(Path::new("made"), &config, &ConfigOverrides::default()) {
        assert!(config.contains("# FILL IN "), "{problems}\n{config}");
    }
}

/// The input can name any path, to include it or as a script. So this first makes a directory with
/// nothing but its own files the root of the calling thread.
fn convert_in_own_root(texts: &[&[u8]]) -> Result<Conversion, String> {
    let root = env::temp_dir().join("import");
    fs::create_dir_all(&root).expect("the temporary directory is writable");
    unshare(CloneFlags::CLONE_FS).expect("a thread may have its own root");
    std::os::unix::fs::chroot(&root).expect("scripts/fuzz makes it root of a user namespace");
    env::set_current_dir("/").expect("it was just created");

    for (index, name) in FILES.iter().enumerate() {
        fs::write(name, texts.get(index).copied().unwrap_or_default()).expect("it is writable");
    }
    let named = &FILES[..texts.len().min(FILES.len() - 1)];
    convert_files(&named.iter().map(|name| name.to_string()).collect::<Vec<_>>())
}
