//! The nodes that were found last, in the state directory: the same texts as in the Secret, as JSON.

use super::node_list::FoundNodes;
use crate::api::access::{ApiAccess, ApiAccessSource};
use kube_vip_common::os_error::OsError;
use kube_vip_holds::fingerprint;
use kube_vip_sys::file;
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "nodes";
/// Contains fingerprints of the cluster's certificate authorities.
const OWNER_FILE: &str = "cluster";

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
    /// The file can't be written.
    pub fn save(&self, state_dir: &Path) -> Result<(), OsError> {
        let path = state_dir.join(FILE_NAME);
        let json = serde_json::to_vec(&self.to_data()).unwrap_or_default(); // it only has texts
        file::replace_private_file(&path, &json).map_err(|e| OsError::for_file("write", &path, e))
    }
}

/// Tells the state of one Kubernetes cluster from that of the next one on the same machine. `kubeadm
/// reset` leaves it behind, and a node with an old log would hold the addresses whatever the others do.
///
/// Only the Secret proves that it is the same cluster. Until an API server answers, it is enough that
/// the certificate authority is the same. All methods block.
#[derive(Clone, Debug)]
pub struct StateOwner {
    pub state_dir: PathBuf,
    pub source: ApiAccessSource,
}

impl StateOwner {
    /// Returns true if the cluster has none of the authorities that it had when the state was saved.
    pub fn has_other_authority(&self) -> bool {
        let saved = read_owner(&self.state_dir);
        // While an authority is replaced, the cluster has both.
        let is_same = |current: String| saved.lines().any(|line| current.contains(line));
        !saved.is_empty() && !self.read_authorities().is_none_or(is_same)
    }

    /// Saves that the state belongs to the current cluster.
    pub fn confirm(&self) {
        let is_new = |text: &String| *text != read_owner(&self.state_dir);
        if let Some(text) = self.read_authorities().filter(is_new) {
            // raft reports a bad disk
            let _ = file::replace_private_file(&self.state_dir.join(OWNER_FILE), text.as_bytes());
        }
    }

    /// Returns a line with a fingerprint for each certificate.
    fn read_authorities(&self) -> Option<String> {
        let roots = ApiAccess::read(&self.source, false).ok()?.roots;
        let lines =
            roots.iter().map(|root| format!("{:016x}\n", fingerprint(root.iter().copied())));
        Some(lines.collect())
    }
}

fn read_owner(state_dir: &Path) -> String {
    std::fs::read_to_string(state_dir.join(OWNER_FILE)).unwrap_or_default()
}
