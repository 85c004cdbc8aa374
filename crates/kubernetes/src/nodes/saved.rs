//! The nodes that were found last, in the state directory: the same texts as in the Secret, as JSON.

use super::node_list::FoundNodes;
use crate::api::ApiAccessSource;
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
        Self::from_json(&std::fs::read_to_string(state_dir.join(FILE_NAME)).unwrap_or_default())
    }

    pub(crate) fn is_saved(state_dir: &Path) -> bool {
        state_dir.join(FILE_NAME).exists()
    }

    fn from_json(text: &str) -> Self {
        serde_json::from_str(text).map(|data| Self::parse(&data)).unwrap_or_default()
    }

    fn to_json(&self) -> String {
        serde_json::to_string(&self.to_data()).unwrap_or_default() // can't fail for strings
    }

    /// Saves the nodes, so that this one can restart without an API server. Only its owner can read
    /// the file, because it contains the nodes' secret. Blocks.
    ///
    /// # Errors
    /// The file can't be written.
    pub fn save(&self, state_dir: &Path) -> Result<(), OsError> {
        let path = state_dir.join(FILE_NAME);
        file::replace_private_file(&path, self.to_json().as_bytes())
            .map_err(|e| OsError::for_file("write", &path, e))
    }
}

/// Tells the state of one Kubernetes cluster from that of the next one on the same machine. `kubeadm
/// reset` leaves it behind, and a node with an old Raft log would hold the VIPs whatever the others do.
///
/// Only the Secret proves that it is the same cluster. Until an API server answers, it is enough that
/// the certificate authority is the same. All methods block.
#[derive(Clone, Debug)]
pub(crate) struct StateOwner {
    pub state_dir: PathBuf,
    pub source: ApiAccessSource,
}

impl StateOwner {
    /// Returns true if the saved state seems to belong to another Kubernetes cluster: none of the
    /// saved certificate authorities is still in use. Returns false if either list is unknown.
    pub(crate) fn has_other_authority(&self) -> bool {
        let saved = read_saved_authorities(&self.state_dir);
        if saved.is_empty() {
            return false;
        }
        let Some(current) = self.read_authorities() else { return false };

        // One common authority is enough, because a cluster that replaces its authority has both
        // the old and the new one for a while.
        let has_common_authority = saved.lines().any(|line| current.contains(line));
        !has_common_authority
    }

    /// Saves the fingerprints of the current cluster's certificate authorities, which marks the
    /// state directory as belonging to this cluster. Does nothing if the authorities can't be read.
    pub(crate) fn confirm(&self) {
        let Some(current) = self.read_authorities() else { return };
        if current == read_saved_authorities(&self.state_dir) {
            return;
        }

        // An error is ignored, because a broken disk is reported when the Raft log is written.
        let _ = file::replace_private_file(&self.state_dir.join(OWNER_FILE), current.as_bytes());
    }

    /// Returns a line with a fingerprint for each certificate.
    fn read_authorities(&self) -> Option<String> {
        let config = smol::future::block_on(self.source.read()).ok()?;
        let roots = config.root_cert?;
        Some(roots.iter().map(|root| authority_line(root)).collect())
    }
}

fn authority_line(certificate: &[u8]) -> String {
    format!("{:016x}\n", fingerprint(certificate.iter().copied()))
}

/// Returns the saved fingerprints, or an empty text if there are none.
fn read_saved_authorities(state_dir: &Path) -> String {
    std::fs::read_to_string(state_dir.join(OWNER_FILE)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::nodes::{FoundNode, LogState, Voters};
    use kube_vip_common::secret::ClusterSecret;

    /// The file `nodes` has the same texts as the Secret.
    #[test]
    fn the_secret_and_the_files_are_compatible() {
        let samples =
            compatibility::all![LogState::Never, LogState::Kept, LogState::Lost].map(|log| {
                let node = FoundNode {
                    address: ([10, 0, 0, 1], 10000).into(),
                    node_name: (log != LogState::Never).then(|| "n1.lan".to_owned()),
                    is_preferred: log == LogState::Kept,
                    log,
                    has_left: log == LogState::Lost,
                };
                FoundNodes {
                    nodes: [("n1".to_owned(), node)].into(),
                    bootstrap: Some(0xabc),
                    voters: Voters { index: 12, names: ["n1", "n2"].map(str::to_owned).into() },
                    secrets: vec![ClusterSecret::new([1; 32]), ClusterSecret::new([2; 32])],
                }
            });
        let read = |text: &str| Some(FoundNodes::from_json(text));
        compatibility::check_text("state-nodes", samples, FoundNodes::to_json, read);
        compatibility::check_constant("state-cluster", authority_line(b"certificate").as_bytes());
    }
}
