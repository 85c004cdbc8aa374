//! The nodes that were found last, in the state directory: the same texts as in the Secret, as JSON.

use super::node_list::FoundNodes;
use crate::api::ApiAccessSource;
use kube_vip_common::os_error::OsError;
use kube_vip_holds::fingerprint;
use kube_vip_sys::state_writer::StateWriter;
use std::path::Path;

const FILE_NAME: &str = "nodes";
/// Contains fingerprints of the cluster's certificate authorities.
const OWNER_FILE: &str = "cluster";

impl FoundNodes {
    /// Returns what was saved last. It is empty if there is no such file, or only an invalid one.
    pub fn read(state_dir: &Path) -> Self {
        Self::from_json(&std::fs::read_to_string(state_dir.join(FILE_NAME)).unwrap_or_default())
    }

    pub(crate) fn is_saved(writer: &StateWriter) -> bool {
        writer.content(FILE_NAME).is_some()
    }

    fn from_json(text: &str) -> Self {
        serde_json::from_str(text).map(|data| Self::parse(&data)).unwrap_or_default()
    }

    fn to_json(&self) -> String {
        serde_json::to_string(&self.to_data()).unwrap_or_default() // can't fail for strings
    }

    /// Saves the nodes, so that this one can restart without an API server. Only its owner can read
    /// the file, because it contains the nodes' secret.
    ///
    /// # Errors
    /// The file can't be written.
    pub(crate) async fn save(&self, writer: &StateWriter) -> Result<(), OsError> {
        let written = writer.write(FILE_NAME, self.to_json().into_bytes()).await;
        written.map_err(|e| OsError::for_file("write", &writer.directory().join(FILE_NAME), e))
    }

    /// Like [`Self::save`], but after an error the nodes are saved as soon as the disk works.
    pub(crate) async fn save_eventually(&self, writer: &StateWriter) {
        writer.save_soon(FILE_NAME, self.to_json().into_bytes());
        writer.flush().await;
    }
}

/// Tells the state of one Kubernetes cluster from that of the next one on the same machine. `kubeadm
/// reset` leaves it behind, and a node with an old Raft log would hold the VIPs whatever the others do.
///
/// Only the Secret proves that it is the same cluster. Until an API server answers, it is enough that
/// the certificate authority is the same. All methods block.
#[derive(Clone, Debug)]
pub(crate) struct StateOwner {
    pub writer: StateWriter,
    pub source: ApiAccessSource,
}

impl StateOwner {
    /// Returns true if the saved state seems to belong to another Kubernetes cluster: none of the
    /// saved certificate authorities is still in use. Returns false if either list is unknown.
    pub(crate) fn has_other_authority(&self) -> bool {
        let saved = self.saved_authorities();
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
    pub(crate) async fn confirm(&self) {
        let Some(current) = self.read_authorities() else { return };
        if current == self.saved_authorities() {
            return;
        }

        // The writer reports an error.
        let _ = self.writer.write(OWNER_FILE, current.into_bytes()).await;
    }

    /// Returns the saved fingerprints, or an empty text if there are none.
    fn saved_authorities(&self) -> String {
        let content = self.writer.content(OWNER_FILE).unwrap_or_default();
        String::from_utf8_lossy(&content).into_owned()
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
                    other_vips: Default::default(),
                    bootstrap: Some(0xabc),
                    voters: Voters { index: 12, names: ["n1", "n2"].map(str::to_owned).into() },
                    secrets: vec![ClusterSecret::new([1; 32]), ClusterSecret::new([2; 32])],
                }
            });
        let other_vips = ["10.0.0.9", "fd00::9"].map(|vip| vip.parse().expect(vip)).into();
        let with_other_vips = FoundNodes { other_vips, ..samples[0].clone() };
        let samples = samples.into_iter().chain([with_other_vips]);
        let read = |text: &str| Some(FoundNodes::from_json(text));
        compatibility::check_text("state-nodes", samples, FoundNodes::to_json, read);
        compatibility::check_constant("state-cluster", authority_line(b"certificate").as_bytes());
    }
}
