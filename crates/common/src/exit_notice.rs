//! Proof that a daemon has ended, and that all its addresses are gone. It ends its sessions before
//! they expire.
//!
//! Keeper and daemon share a secret, and the [`RunId`] of the daemon is the hash of it. The keeper
//! sends the secret to the other nodes only when it has verified both. So a notice can't be forged,
//! sent too early, or used for another process.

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
    /// # Errors
    /// If `/dev/urandom` can't be read.
    pub fn random() -> io::Result<Self> {
        secret::random_bytes().map(Self)
    }

    pub fn run(&self) -> RunId {
        let hash = Sha256::digest(self.0);
        let word = |at: usize| u64::from_be_bytes(std::array::from_fn(|n| hash[at + n]));
        RunId([word(0), word(8)])
    }

    /// Returns the datagram for the other nodes.
    pub fn notice(&self) -> [u8; 40] {
        std::array::from_fn(|n| MAGIC.get(n).copied().unwrap_or_else(|| self.0[n - MAGIC.len()]))
    }

    /// Returns the process whose end a datagram proves. `None` if it is no notice.
    pub fn parse_notice(datagram: &[u8]) -> Option<RunId> {
        Some(Self(*datagram.strip_prefix(MAGIC)?.first_chunk()?).run())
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
