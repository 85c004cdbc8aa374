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
    let mut bytes = Vec::new();
    let outcome =
        File::open(path).and_then(|f| f.take(MAX_CONFIG_FILE_BYTES + 1).read_to_end(&mut bytes));
    outcome.map_err(|e| read_problem(&e))?;
    if bytes.len() as u64 > MAX_CONFIG_FILE_BYTES {
        return Err(file_problem(
            "is larger than 1 MiB, so it isn't a configuration. `kube-vip sample config` prints one",
        ));
    }
    decode_text(bytes)
}

/// Returns a hash of the text: the first eight bytes of its SHA-256.
pub(crate) fn text_fingerprint(text: &str) -> u64 {
    let digest = Sha256::digest(text.as_bytes());
    digest.iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

/// If the file belongs to another program, returns what to do instead.
pub(crate) fn explain_foreign_file(text: &str) -> Option<&'static str> {
    let explain_line = |line: &str| match line.split_whitespace().next()? {
        "apiVersion:" => Some(
            "is a Kubernetes manifest, not a configuration. `kube-vip sample config` prints a configuration, `kube-vip sample manifest` a Pod that runs kube-vip",
        ),
        "vrrp_instance" | "virtual_server" | "frontend" | "listen" => Some(
            "is a file of keepalived or HAProxy. `kube-vip import FILE > config.yaml` converts it",
        ),
        _ => None,
    };
    text.lines().find_map(explain_line)
}

fn decode_text(bytes: Vec<u8>) -> Result<String, ConfigProblem> {
    if bytes.starts_with(&[0xFF, 0xFE]) || bytes.starts_with(&[0xFE, 0xFF]) {
        return Err(file_problem("is encoded as UTF-16. Save it as UTF-8"));
    }
    if let Some(at) = bytes.iter().position(|b| *b == 0) {
        return Err(ConfigProblem::syntax(
            line_number(&bytes, at),
            0,
            "has a NUL byte here, so it isn't a text file. Create it again",
        ));
    }
    String::from_utf8(bytes).map_err(|e| {
        let at = e.utf8_error().valid_up_to();
        ConfigProblem::syntax(
            line_number(e.as_bytes(), at),
            0,
            "is not valid UTF-8 here. Save the file as UTF-8",
        )
    })
}

fn line_number(bytes: &[u8], at: usize) -> u32 {
    let before = bytes[..at].iter().filter(|b| **b == b'\n').count();
    u32::try_from(before).unwrap_or(u32::MAX - 1) + 1
}

fn read_problem(error: &std::io::Error) -> ConfigProblem {
    use std::io::ErrorKind as Kind;
    let advice = match error.kind() {
        Kind::NotFound => {
            "Create one with `kube-vip sample config > config.yaml`, or choose another file with `-c FILE`"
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explains_files_that_are_not_text() {
        for (bytes, expected) in
            [(&b"\xFF\xFEv\0"[..], "UTF-16"), (b"a\nb\0", "NUL"), (b"a: \xE4\n", "not valid UTF-8")]
        {
            let problem = decode_text(bytes.to_vec()).expect_err(expected);
            assert!(problem.text.contains(expected), "{problem:?}");
        }
        assert_eq!(decode_text(b"a\nb\0".to_vec()).map_err(|p| p.line), Err(Some(2)));
    }

    #[test]
    fn explains_files_that_cannot_be_read() {
        let missing = read(Path::new("/nonexistent/config.yaml")).expect_err("missing");
        assert!(missing.text.contains("sample config"), "{missing:?}");
        let directory = read(Path::new("/")).expect_err("a directory");
        assert!(directory.text.contains("the path of the file in it"), "{directory:?}");
        let endless = read(Path::new("/dev/zero")).expect_err("endless");
        assert!(endless.text.contains("1 MiB"), "{endless:?}");
    }
}
