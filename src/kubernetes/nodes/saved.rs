//! The nodes that were found last, in the state directory: the same texts as in the Secret, as JSON.

use super::node_list::FoundNodes;
use crate::hold::fingerprint;
use crate::kubernetes::api::access::{ApiAccess, ApiAccessSource};
use crate::sys::file;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "nodes";
const OWNER_FILE: &str = "cluster";
/// The files that belong to one cluster. The last one says to which.
const CLUSTER_FILES: [&str; 5] = ["agreed", FILE_NAME, "services", "last-held", OWNER_FILE];

impl FoundNodes {
    /// Returns what was saved last. It is empty if there is no such file, or only an invalid one.
    pub fn read(state_dir: &Path) -> Self {
        let text = std::fs::read(state_dir.join(FILE_NAME)).unwrap_or_default();
        serde_json::from_slice(&text).map(|data| Self::parse(&data)).unwrap_or_default()
    }

    /// Saves the nodes, so that this one can restart without an API server. Only its owner can read
    /// the file, because it contains the nodes' secret. Blocks.
    ///
    /// # Errors
    /// A message for the user.
    pub fn save(&self, state_dir: &Path) -> Result<(), String> {
        let path = state_dir.join(FILE_NAME);
        let json = serde_json::to_vec(&self.to_data()).unwrap_or_default(); // it only has texts
        file::replace_private_file(&path, &json)
            .map_err(|e| format!("can't write {}: {e}", path.display()))
    }
}

/// Tells the state of one Kubernetes cluster from that of the next one on the same machine. `kubeadm
/// reset` leaves it behind, and a node with an old log would hold the addresses whatever the others do.
///
/// A cluster is recognised by its certificate authorities, because that needs no API server.
#[derive(Clone, Debug)]
pub struct StateOwner {
    pub state_dir: PathBuf,
    pub source: ApiAccessSource,
}

impl StateOwner {
    /// Deletes the state if it belongs to another cluster, and returns true then. Blocks.
    ///
    /// # Errors
    /// It can't be deleted. The message is for the user.
    pub fn discard_foreign_state(&self) -> Result<bool, String> {
        let saved = std::fs::read_to_string(self.state_dir.join(OWNER_FILE)).unwrap_or_default();
        // While an authority is replaced, the cluster has both.
        let is_same = |current: String| saved.lines().any(|line| current.contains(line));
        if saved.is_empty() || self.read_authorities().is_none_or(is_same) {
            return Ok(false);
        }
        for path in CLUSTER_FILES.map(|name| self.state_dir.join(name)) {
            match std::fs::remove_file(&path) {
                Err(e) if e.kind() != ErrorKind::NotFound => {
                    return Err(format!(
                        "can't delete {}, which is from an earlier Kubernetes cluster: {e}",
                        path.display()
                    ));
                }
                _ => {}
            }
        }
        Ok(true)
    }

    /// Saves that the state belongs to the current cluster, or to none. Blocks.
    pub fn save(&self, is_current: bool) {
        let path = self.state_dir.join(OWNER_FILE);
        let text = if is_current { self.read_authorities() } else { Some("none".to_owned()) };
        if let Some(text) =
            text.filter(|text| std::fs::read_to_string(&path).ok().as_ref() != Some(text))
        {
            let _ = file::replace_private_file(&path, text.as_bytes()); // raft reports a bad disk
        }
    }

    /// Returns a line with a fingerprint for each certificate.
    fn read_authorities(&self) -> Option<String> {
        let roots = ApiAccess::read(&self.source, false).ok()?.roots;
        Some(
            roots
                .iter()
                .map(|root| format!("{:016x}\n", fingerprint(root.iter().copied())))
                .collect(),
        )
    }
}
