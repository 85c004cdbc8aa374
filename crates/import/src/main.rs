//! `kube-vip-import FILE… > config.yaml`, or `kube-vip import`.

use std::io::{Write, stdout};
use std::process::ExitCode;

const USAGE: &str = "\
Converts configurations of keepalived, HAProxy and nginx to one of kube-vip:
  kube-vip import keepalived.conf haproxy.cfg > config.yaml
Give it the files of all machines together, if you have them: they become one configuration for all.";

fn main() -> ExitCode {
    let names: Vec<String> = std::env::args().skip(1).collect();
    if names.iter().any(|name| matches!(&**name, "-h" | "--help")) {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    } else if names.is_empty() {
        eprintln!("{USAGE}");
        return ExitCode::from(64);
    }
    let summary = kube_vip_import::convert_files(&names).and_then(|made| {
        write!(stdout(), "{}", made.config).map_err(|e| format!("can't write the file: {e}"))?;
        Ok(made.summary)
    });
    match summary {
        Ok(summary) => {
            eprint!("{summary}");
            ExitCode::SUCCESS
        }
        Err(reason) => {
            eprintln!("kube-vip: {reason}");
            ExitCode::FAILURE
        }
    }
}
