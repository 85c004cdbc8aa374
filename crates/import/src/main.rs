//! `kube-vip-import FILE… > config.yaml`, or `kube-vip import`.

use std::io::{Write, stdout};
use std::process::ExitCode;

const USAGE: &str = "\
Converts configurations of keepalived, HAProxy and nginx to one of kube-vip:
  kube-vip import keepalived.conf haproxy.cfg > config.yaml
Give it the files of all machines together, if you have them: they become one configuration for all.";

/// The exit code for wrong arguments, from sysexits.h.
const EX_USAGE: u8 = 64;

fn main() -> ExitCode {
    let names: Vec<String> = std::env::args().skip(1).collect();
    if names.iter().any(|name| matches!(name.as_str(), "-h" | "--help")) {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    if names.is_empty() {
        eprintln!("{USAGE}");
        return ExitCode::from(EX_USAGE);
    }

    match convert_and_print(&names) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("kube-vip: {reason}");
            ExitCode::FAILURE
        }
    }
}

fn convert_and_print(names: &[String]) -> Result<(), String> {
    let conversion = kube_vip_import::convert_files(names)?;
    write!(stdout(), "{}", conversion.config)
        .map_err(|error| format!("can't write the file: {error}"))?;
    eprint!("{}", conversion.summary);
    Ok(())
}
