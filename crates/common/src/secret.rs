//! The secret that the nodes of a cluster share. With it they recognize each other and encrypt what they send
//! (see docs/safety.md).
//!
//! The same file is on every node. It has one secret per line, and two nodes can connect if they
//! have one in common. So a secret can be replaced without an interruption.

use crate::os_error::OsError;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::{env, fmt, fs};

/// Used if no other source has a secret.
pub const DEFAULT_SECRET_PATH: &str = "/etc/kube-vip/secret";
/// For containers, where a file is inconvenient.
pub const SECRET_ENV_VAR: &str = "vip_secret";
/// More than any replacement of secrets needs.
pub const MAX_SECRETS: usize = 8;

/// 32 random bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterSecret([u8; 32]);

/// The secrets found on this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterSecrets {
    /// If empty, nodes are identified by their addresses only.
    pub all: Vec<ClusterSecret>,
    /// The secret file, if every user of this machine can read it.
    pub world_readable_file: Option<PathBuf>,
}

/// Why the secrets can't be used. `name` is a file or an environment variable.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error(
        "{0} does not exist: copy it from another node, or create it with `kube-vip sample secret {0}` if this is the first node"
    )]
    Missing(PathBuf),
    #[error(
        "this user may not read {0}: it should belong to root and to kube-vip's group, with mode 640"
    )]
    Forbidden(PathBuf),
    #[error(transparent)]
    Unreadable(#[from] OsError),
    #[error(
        "line {line} of {name} is not a secret (64 hex digits): create one with `kube-vip sample secret`"
    )]
    Invalid { name: String, line: usize },
    #[error("{name} is empty: create a secret with `kube-vip sample secret`")]
    Empty { name: String },
    #[error("{name} has {count} secrets, but {MAX_SECRETS} is the maximum: remove old ones")]
    TooMany { name: String, count: usize },
}

/// Returns random bytes from the kernel, suitable for secrets.
///
/// # Errors
/// `/dev/urandom` can't be read.
pub fn random_bytes() -> io::Result<[u8; 32]> {
    let mut bytes = [0; 32];
    fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}

impl ClusterSecret {
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Creates a new secret.
    pub fn random() -> Result<Self, OsError> {
        random_bytes().map(Self).map_err(|e| OsError::new("get random numbers", e))
    }

    pub const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the secret as in the file: 64 hex digits.
    pub fn to_hex(&self) -> String {
        self.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn parse(text: &str) -> Option<Self> {
        let is_valid = text.len() == 64 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
        let byte = |n: usize| u8::from_str_radix(&text[2 * n..][..2], 16).unwrap_or_default();
        is_valid.then(|| Self(std::array::from_fn(byte)))
    }
}

/// Returns a number by which nodes see whether they have the same secrets, in any order. It is a part of a
/// SHA-256 hash, so it reveals nothing about them.
pub fn fingerprint(secrets: &[ClusterSecret]) -> u32 {
    let sorted: BTreeSet<&[u8; 32]> = secrets.iter().map(ClusterSecret::bytes).collect();
    let mut hasher = Sha256::new_with_prefix("kube-vip: fingerprint of secrets");
    for secret in sorted {
        hasher.update(secret);
    }

    let hash = hasher.finalize();
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])
}

/// Hides the secret, so that it can't get into a log.
impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Reads the secrets from `file`. Without `file`, uses the first of these that exists: systemd's
/// credential, the environment variable, the default file.
///
/// # Errors
/// They can't be read or used.
pub fn read_secrets(file: Option<&Path>) -> Result<ClusterSecrets, SecretError> {
    let credential = || Some(Path::new(&env::var_os("CREDENTIALS_DIRECTORY")?).join("secret"));
    if let Some(file) = file {
        return read_secret_file(file)?.ok_or_else(|| SecretError::Missing(file.to_owned()));
    }
    if let Some(found) = credential().map(|file| read_secret_file(&file)).transpose()?.flatten() {
        return Ok(found);
    }
    match env::var(SECRET_ENV_VAR) {
        Ok(text) if !text.is_empty() => Ok(ClusterSecrets {
            all: parse_secrets(&text, SECRET_ENV_VAR)?,
            world_readable_file: None,
        }),
        _ => Ok(read_secret_file(Path::new(DEFAULT_SECRET_PATH))?.unwrap_or_default()),
    }
}

/// Returns `None` if there is no such file.
fn read_secret_file(path: &Path) -> Result<Option<ClusterSecrets>, SecretError> {
    let name = path.display().to_string();
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        Err(e) if e.kind() == ErrorKind::PermissionDenied => {
            return Err(SecretError::Forbidden(path.to_owned()));
        }
        Err(e) => return Err(OsError::for_file("read", path, e).into()),
    };
    let all = parse_secrets(&text, &name)?;
    let exposed = fs::metadata(path).is_ok_and(|meta| meta.mode() & 0o4 != 0);
    Ok(Some(ClusterSecrets { all, world_readable_file: exposed.then(|| path.to_owned()) }))
}

/// Parses a text with one secret per line.
///
/// # Errors
/// A line is not a secret, or there are none or too many. `name` is the text's source, for the
/// message.
pub fn parse_secrets(text: &str, name: &str) -> Result<Vec<ClusterSecret>, SecretError> {
    let lines = text
        .lines()
        .map(str::trim)
        .enumerate()
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let all = lines.map(|(n, line)| {
        ClusterSecret::parse(line)
            .ok_or_else(|| SecretError::Invalid { name: name.into(), line: n + 1 })
    });
    let all: Vec<ClusterSecret> = all.collect::<Result<_, _>>()?;
    match all.len() {
        0 => Err(SecretError::Empty { name: name.into() }),
        1..=MAX_SECRETS => Ok(all),
        count => Err(SecretError::TooMany { name: name.into(), count }),
    }
}

/// Creates a file that only its owner and group can read.
///
/// # Errors
/// Also if the file exists, because it may be the only copy of the cluster's secret.
pub fn create_secret_file(path: &Path, text: &str) -> io::Result<fs::File> {
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o640).open(path)?;
    // again, because the umask may have removed some bits
    file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o640))?;

    if let Err(e) = file.write_all(text.as_bytes()).and_then(|()| file.sync_all()) {
        // On a full disk, an empty file would be in the way of the next attempt.
        let _ = fs::remove_file(path);
        return Err(e);
    }
    Ok(file)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_a_secret_on_each_line() {
        let (first, second) = (ClusterSecret::new([0xa7; 32]), ClusterSecret::new([9; 32]));
        let text =
            format!("# since May\n{}\n\n  {}  \n", first.to_hex(), second.to_hex().to_uppercase());
        assert_eq!(parse_secrets(&text, "f").unwrap(), [first.clone(), second]);
        let cut = &first.to_hex()[1..];
        for (text, expected) in [
            ("", "f is empty"),
            ("# x\n", "f is empty"),
            ("secret", "line 1 of f is not a secret"),
            (&format!("#\n{cut}"), "line 2 of f is not a secret"),
            (&format!("{cut}ä"), "line 1 of f is not a secret"),
            (&format!("{}\n", first.to_hex()).repeat(9), "f has 9 secrets"),
        ] {
            let why = parse_secrets(text, "f").unwrap_err().to_string();
            assert!(why.starts_with(expected) && !why.contains(cut), "{why}");
        }
        assert_eq!(format!("{first:?}"), "Secret");
    }
}
