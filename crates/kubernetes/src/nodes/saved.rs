//! The nodes that were found last, in the state directory: the same texts as in the Secret, as JSON.

use super::node_list::FoundNodes;
use crate::api::access::{ApiAccess, ApiAccessSource};
use kube_vip_common::os_error::OsError;
use kube_vip_holds::fingerprint;
use kube_vip_sys::file;
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};
use std::fs::File;
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "nodes";
/// Contains fingerprints of the cluster's certificate authorities, or [`FOREIGN`].
const OWNER_FILE: &str = "cluster";
const FOREIGN: &str = "another";
/// The files that belong to one cluster. The last one says to which.
const CLUSTER_FILES: [&str; 5] = ["agreed", FILE_NAME, "services", "history", OWNER_FILE];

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
        if let Some(text) =
            self.read_authorities().filter(|text| *text != read_owner(&self.state_dir))
        {
            let _ = self.write_owner(&text); // raft reports a bad disk
        }
    }

    /// Saves that [`discard_foreign_state`] has to delete the state. Returns why the node has to stop.
    pub fn reject(&self) -> String {
        let advice = match self.write_owner(FOREIGN) {
            Ok(()) => "It deletes them when it starts again".to_owned(),
            Err(e) => format!("Delete {} (it can't be written: {e})", self.state_dir.display()),
        };
        format!("this node's votes are from an earlier cluster. {advice}")
    }

    fn write_owner(&self, text: &str) -> std::io::Result<()> {
        file::replace_private_file(&self.state_dir.join(OWNER_FILE), text.as_bytes())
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

/// Deletes the state if the last run has found that it belongs to another cluster. Returns true then.
///
/// # Errors
/// It can't be deleted.
pub fn discard_foreign_state(state_dir: &Path) -> Result<bool, OsError> {
    // This may be root, and the daemon's user may replace the directory by a link meanwhile. So only
    // files beside the mark are deleted.
    let Ok(directory) = nix::fcntl::open(state_dir, OFlag::O_DIRECTORY, Mode::empty()) else {
        return Ok(false);
    };
    let mark = openat(&directory, OWNER_FILE, OFlag::O_NONBLOCK, Mode::empty()).map(File::from);
    if !mark.is_ok_and(|mark| std::io::read_to_string(mark).is_ok_and(|text| text == FOREIGN)) {
        return Ok(false);
    }
    for name in CLUSTER_FILES {
        if let Err(e) = unlinkat(&directory, name, UnlinkatFlags::NoRemoveDir)
            && e != Errno::ENOENT
        {
            let path = state_dir.join(name);
            let action = format!("delete {}, which is from an earlier cluster", path.display());
            return Err(OsError::new(action, e));
        }
    }
    Ok(true)
}
