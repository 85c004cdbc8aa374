//! Proof that a daemon has ended, and that all its VIPs are gone. The proof ends the daemon's
//! sessions before they expire.
//!
//! Keeper and daemon share a secret, and the [`RunId`] of the daemon is the hash of it. The keeper
//! sends the secret to the other nodes only when it has verified both. So a notice can't be forged,
//! sent too early, or used for another process (docs/safety.md: "If a daemon dies").

use crate::secret;
use kube_vip_holds::RunId;
use sha2::{Digest, Sha256};
use std::{fmt, io};

/// First bytes of a notice. They never change.
const MAGIC: &[u8; 8] = b"kvgone\0\x05";

/// The secret of one run. Never logged.
#[derive(Clone)]
pub struct ExitSecret(pub [u8; 32]);

impl ExitSecret {
    /// Creates the secret for a new run.
    ///
    /// # Errors
    /// `/dev/urandom` can't be read.
    pub fn random() -> io::Result<Self> {
        secret::random_bytes().map(Self)
    }

    /// Returns the public name of the run: the first 16 bytes of the secret's SHA-256 hash.
    pub fn run(&self) -> RunId {
        let hash = Sha256::digest(self.0);
        let (words, _) = hash.as_chunks::<8>();
        RunId([u64::from_be_bytes(words[0]), u64::from_be_bytes(words[1])])
    }

    /// Returns the datagram for the other nodes.
    pub fn notice(&self) -> [u8; 40] {
        let mut notice = [0; 40];
        notice[..MAGIC.len()].copy_from_slice(MAGIC);
        notice[MAGIC.len()..].copy_from_slice(&self.0);
        notice
    }

    /// Returns the process whose end a datagram proves. `None` if it is no notice.
    pub fn parse_notice(datagram: &[u8]) -> Option<RunId> {
        let payload = datagram.strip_prefix(MAGIC)?;
        let secret = Self(*payload.first_chunk()?);
        Some(secret.run())
    }
}

impl fmt::Debug for ExitSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExitSecret(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_complete_secret_names_the_run() {
        let secret = ExitSecret([1; 32]);
        let mut notice = secret.notice();
        assert_eq!(ExitSecret::parse_notice(&notice), Some(secret.run()));
        assert_eq!(ExitSecret::parse_notice(&notice[..39]), None);
        notice[39] ^= 1;
        assert_ne!(ExitSecret::parse_notice(&notice), Some(secret.run()));
    }
}
