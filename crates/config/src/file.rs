//! Reads the configuration file.

use super::diagnostics::ConfigProblem;
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Maximum size of the file. 1 MiB is enough for thousands of backends.
const MAX_CONFIG_FILE_BYTES: u64 = 1 << 20;

/// Reads the file as UTF-8 text.
///
/// # Errors
/// The file is missing, unreadable, a directory, too large, not UTF-8, or contains NUL bytes.
pub(crate) fn read(path: &Path) -> Result<String, ConfigProblem> {
    if path.as_os_str().is_empty() {
        return Ok(String::new()); // Everything comes from flags or the environment.
    }

    // One byte more than the maximum shows that the file is too large.
    let file = File::open(path).map_err(|error| read_problem(&error))?;
    let mut bytes = Vec::new();
    file.take(MAX_CONFIG_FILE_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| read_problem(&error))?;
    if bytes.len() as u64 > MAX_CONFIG_FILE_BYTES {
        return Err(file_problem(
            "is larger than 1 MiB, so it isn't a configuration. `kube-vip sample config` prints one",
        ));
    }
    decode_text(bytes)
}

/// Returns a hash of the text: the first eight bytes of its SHA-256.
pub fn text_fingerprint(text: &str) -> u64 {
    let digest = Sha256::digest(text.as_bytes());
    digest.iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

/// If the file belongs to another program, returns what to do instead.
pub(crate) fn explain_foreign_file(text: &str) -> Option<&'static str> {
    const OUR_KEYS: [&str; 4] = ["nodes:", "vip:", "hooks:", "loadBalancers:"];
    let text = text.trim_start_matches('\u{feff}'); // the byte order mark

    // A file of ours may have a foreign line in a hook, or lack a colon.
    let is_ours = text.lines().any(|line| OUR_KEYS.iter().any(|key| line.starts_with(key)));
    if is_ours {
        return None;
    }
    text.lines().find_map(explain_foreign_line)
}

fn explain_foreign_line(line: &str) -> Option<&'static str> {
    match line.split_whitespace().next()? {
        "apiVersion:" => Some(
            "is a Kubernetes manifest, not a configuration. `kube-vip sample config` prints a configuration, `kube-vip sample manifest` a Pod that runs kube-vip",
        ),
        "vrrp_instance" | "virtual_server" | "frontend" | "listen" => Some(
            "is a file of keepalived or HAProxy. `kube-vip import FILE` converts it, and prints the result",
        ),
        _ => None,
    }
}

fn decode_text(bytes: Vec<u8>) -> Result<String, ConfigProblem> {
    for (index, line) in bytes.split(|byte| *byte == b'\n').enumerate() {
        if line.contains(&0) || str::from_utf8(line).is_err() {
            let text = "is not text in UTF-8 here. Save the file as UTF-8";
            return Err(ConfigProblem::new(Some(index as u64 + 1), "", text));
        }
    }

    // Every line is valid, so nothing is replaced.
    Ok(String::from_utf8_lossy_owned(bytes))
}

fn read_problem(error: &std::io::Error) -> ConfigProblem {
    use std::io::ErrorKind as Kind;
    let advice = match error.kind() {
        Kind::NotFound => {
            "Name your file with `-c FILE`. If you have none, `kube-vip sample config` prints one to edit"
        }
        Kind::PermissionDenied => "Try it with sudo, or change the permissions of the file",
        Kind::IsADirectory => "Write the path of the file in it",
        _ => "Is the path correct?",
    };
    file_problem(format!("can't read it: {error}. {advice}"))
}

fn file_problem(text: impl Into<String>) -> ConfigProblem {
    ConfigProblem::new(None, "", text)
}
