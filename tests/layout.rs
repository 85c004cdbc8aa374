//! The table of crates in `src/lib.rs` is true.

use std::fs;
use std::path::Path;

/// Returns the number of the line of the table that has this crate in its first column.
fn find_row(name: &str) -> usize {
    let quoted = format!("`{name}`");
    let mut first_columns =
        include_str!("../src/lib.rs").lines().filter_map(|line| line.split('|').nth(1));
    first_columns
        .position(|column| column.contains(&quoted))
        .unwrap_or_else(|| panic!("the table lacks {name}"))
}

#[test]
fn each_crate_uses_only_those_below_it() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("crates");
    for directory in fs::read_dir(crates).expect("it exists").flatten() {
        let name = directory.file_name().to_string_lossy().into_owned();
        let manifest = fs::read_to_string(directory.path().join("Cargo.toml")).expect("a crate");

        let section = manifest.lines().skip_while(|line| *line != "[dependencies]").skip(1);
        let lines = section.take_while(|line| !line.starts_with('['));
        for used in
            lines.filter_map(|line| line.strip_prefix("kube-vip-")?.split(['.', ' ']).next())
        {
            assert!(find_row(&name) < find_row(used), "{name} uses {used}");
        }
    }
}
