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
/// The name of the systemd credential with the secrets.
pub const CREDENTIAL_NAME: &str = "secret";
/// More than any replacement of secrets needs.
pub const MAX_SECRETS: usize = 8;
/// Far more than [`MAX_SECRETS`] with their comments need.
const MAX_SECRET_FILE_BYTES: u64 = 64 << 10;
/// The owner may read and write a secret file, and its group may read it.
const SECRET_FILE_MODE: u32 = 0o640;
/// `S_IROTH` in the mode of a file.
const READABLE_BY_OTHERS: u32 = 0o004;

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

/// Why the secrets can't be used.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The configured file doesn't exist.
    #[error(
        "{0} does not exist: copy it from another node, or create it with `sudo kube-vip sample secret {0}` if this is the first node"
    )]
    Missing(PathBuf),
    /// This user has no permission to read the file.
    #[error(
        "this user may not read {0}: it should belong to root and to kube-vip's group, with mode 640"
    )]
    Forbidden(PathBuf),
    /// Reading the file has failed for another reason.
    #[error(transparent)]
    Unreadable(#[from] OsError),
    /// The file is something else, such as a log or a device.
    #[error("{0} is larger than 64 KiB, so it isn't a file of secrets: is the path correct?")]
    TooLarge(PathBuf),
    /// A line is neither a secret, nor a comment, nor empty.
    #[error(
        "line {line} of {name} is not a secret (64 hex digits): `kube-vip sample secret` prints one to put there"
    )]
    Invalid {
        /// The file or environment variable.
        name: String,
        /// Counted from 1.
        line: usize,
    },
    /// The source exists, but has no secret.
    #[error("{name} is empty: `kube-vip sample secret` prints a secret to put there")]
    Empty {
        /// The file or environment variable.
        name: String,
    },
    /// The source has more than [`MAX_SECRETS`].
    #[error("{name} has {count} secrets, but {MAX_SECRETS} is the maximum: remove old ones")]
    TooMany {
        /// The file or environment variable.
        name: String,
        /// How many secrets the source has.
        count: usize,
    },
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
    /// Takes bytes that must be unpredictable, such as those of [`random_bytes`].
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Creates a new secret.
    ///
    /// # Errors
    /// `/dev/urandom` can't be read.
    pub fn random() -> Result<Self, OsError> {
        random_bytes().map(Self).map_err(|error| OsError::new("get random numbers", error))
    }

    /// Returns the raw secret, which must never be logged or sent.
    pub const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the secret as in the file: 64 hex digits.
    pub fn to_hex(&self) -> String {
        self.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn parse(text: &str) -> Option<Self> {
        let is_valid = text.len() == 64 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
        if !is_valid {
            return None;
        }

        let mut bytes = [0; 32];
        for (index, byte) in bytes.iter_mut().enumerate() {
            let digits = &text[2 * index..2 * index + 2];
            *byte = u8::from_str_radix(digits, 16).ok()?;
        }
        Some(Self(bytes))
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
    if let Some(file) = file {
        return read_secret_file(file)?.ok_or_else(|| SecretError::Missing(file.to_owned()));
    }

    if let Some(directory) = env::var_os("CREDENTIALS_DIRECTORY")
        && let Some(secrets) = read_secret_file(&Path::new(&directory).join(CREDENTIAL_NAME))?
    {
        return Ok(secrets);
    }

    if let Ok(text) = env::var(SECRET_ENV_VAR)
        && !text.is_empty()
    {
        let all = parse_secrets(&text, SECRET_ENV_VAR)?;
        return Ok(ClusterSecrets { all, world_readable_file: None });
    }

    // Without any source, the node runs without a secret.
    let secrets = read_secret_file(Path::new(DEFAULT_SECRET_PATH))?;
    Ok(secrets.unwrap_or_default())
}

/// Returns `None` if there is no such file.
fn read_secret_file(path: &Path) -> Result<Option<ClusterSecrets>, SecretError> {
    let name = path.display().to_string();
    let text = match read_limited(path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::FileTooLarge => {
            return Err(SecretError::TooLarge(path.to_owned()));
        }
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            return Err(SecretError::Forbidden(path.to_owned()));
        }
        Err(error) => return Err(OsError::for_file("read", path, error).into()),
    };

    let all = parse_secrets(&text, &name)?;
    let is_world_readable =
        fs::metadata(path).is_ok_and(|meta| meta.mode() & READABLE_BY_OTHERS != 0);
    Ok(Some(ClusterSecrets {
        all,
        world_readable_file: is_world_readable.then(|| path.to_owned()),
    }))
}

fn read_limited(path: &Path) -> io::Result<String> {
    // One byte more than the maximum shows that the file is too large.
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(MAX_SECRET_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_SECRET_FILE_BYTES {
        return Err(ErrorKind::FileTooLarge.into());
    }
    io::read_to_string(bytes.as_slice())
}

/// Parses a text with one secret per line.
///
/// # Errors
/// A line is not a secret, or there are none or too many. `name` is the text's source, for the
/// message.
pub fn parse_secrets(text: &str, name: &str) -> Result<Vec<ClusterSecret>, SecretError> {
    let mut all = Vec::new();
    let text = text.trim_start_matches('\u{feff}'); // the byte order mark of editors on Windows
    for (index, line) in text.lines().map(str::trim).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some(secret) = ClusterSecret::parse(line) else {
            return Err(SecretError::Invalid { name: name.into(), line: index + 1 });
        };
        all.push(secret);
    }

    match all.len() {
        0 => Err(SecretError::Empty { name: name.into() }),
        1..=MAX_SECRETS => Ok(all),
        count => Err(SecretError::TooMany { name: name.into(), count }),
    }
}

/// Creates a file that only its owner and group can read.
///
/// # Errors
/// The file can't be written, or exists already. An existing file is never replaced, because it may
/// be the only copy of the cluster's secret.
pub fn create_secret_file(path: &Path, text: &str) -> io::Result<fs::File> {
    let mut file =
        fs::OpenOptions::new().write(true).create_new(true).mode(SECRET_FILE_MODE).open(path)?;
    // Set the mode again, because the umask may have removed some bits.
    file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(SECRET_FILE_MODE))?;

    if let Err(error) = file.write_all(text.as_bytes()).and_then(|()| file.sync_all()) {
        // On a full disk, an empty file would be in the way of the next attempt.
        let _ = fs::remove_file(path);
        return Err(error);
    }
    Ok(file)
}

#[cfg(test)]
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

    #[test]
    fn a_file_from_windows_has_the_same_secret() {
        let secret = ClusterSecret::new([0xa7; 32]);
        let text = format!("\u{feff}{}\r\n", secret.to_hex());
        assert_eq!(parse_secrets(&text, "f").unwrap(), [secret]);
    }

    #[test]
    fn a_large_file_is_not_read() {
        let program = env::current_exe().unwrap();
        let result = read_secrets(Some(&program));
        assert!(matches!(result, Err(SecretError::TooLarge(_))), "{result:?}");
    }
}
