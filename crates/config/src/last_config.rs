//! The last configuration that worked, with its secrets. If the file can't be used at a later
//! start, the node continues with this one.
//!
//! It is in the state directory, beside the log. A node that lost one has lost the other, too, so
//! it can't return to an old list of members with an empty log.

use super::checked_file::{ResolvedConfig, check_text};
use super::types::{Config, ConfigOverrides, STATE_ROOT};
use kube_vip_common::encoding;
use kube_vip_common::os_error::OsError;
use kube_vip_common::secret::ClusterSecret;
use kube_vip_sys::writers::find_open_place;
use kube_vip_sys::{capabilities, file, host};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};
use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

const LAST_CONFIG_NAME: &str = "last-config";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastConfig {
    /// The configuration file that contained `text`.
    file: PathBuf,
    /// The id of this node.
    node: String,
    text: String,
    secrets: Vec<[u8; 32]>,
    /// The user who owns the copy.
    #[serde(skip)]
    owner: u32,
    /// Where the copy is.
    #[serde(skip)]
    path: PathBuf,
}

impl LastConfig {
    /// Saves the configuration of a running node. Blocks.
    ///
    /// # Errors
    /// The file can't be written.
    pub fn save(config: &Config) -> Result<(), OsError> {
        if config.file.as_os_str().is_empty() {
            return Ok(());
        }
        let path = config.state_dir.join(LAST_CONFIG_NAME);
        let last = Self {
            file: absolute(&config.file),
            node: config.local.id.clone(),
            text: config.text.to_string(),
            secrets: config.secrets.iter().map(|secret| *secret.bytes()).collect(),
            owner: geteuid().as_raw(),
            path: path.clone(),
        };
        if Self::read(&path).as_ref() == Some(&last) {
            return Ok(());
        }
        let bytes = encoding::encode_file(&last)
            .map_err(|e| OsError::for_file("write", &path, e.into()))?;
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&config.state_dir);
        let written = created.and_then(|()| file::replace_private_file(&path, &bytes));
        written.map_err(|e| OsError::for_file("write", &path, e))
    }

    /// Returns true if a running node should have saved its configuration, but it isn't there.
    pub fn is_missing(config: &Config) -> bool {
        !config.file.as_os_str().is_empty() && !config.state_dir.join(LAST_CONFIG_NAME).exists()
    }

    /// Finds the last configuration that worked with this file. The newest one, if the file named
    /// different nodes in the past.
    pub fn find(file: &Path) -> Option<Self> {
        let file = absolute(file);
        let roots =
            [host::state_directory(), Some(STATE_ROOT.into()), host::user_state_directory()];
        let roots = roots.into_iter().flatten();
        let directories = roots.flat_map(|root| {
            let children = std::fs::read_dir(&root).into_iter().flatten().flatten();
            children.map(|entry| entry.path()).chain([root]).collect::<Vec<_>>()
        });
        // The id or the directory may be in the file, even if the rest of it is invalid.
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let own_directory = text.lines().find_map(|line| line.strip_prefix("stateDir:"));
        let own_directory =
            own_directory.map(|path| PathBuf::from(path.trim().trim_matches(['"', '\''])));
        directories
            .chain(own_directory)
            .map(|directory| directory.join(LAST_CONFIG_NAME))
            .filter_map(|path| Some((path.metadata().ok()?.modified().ok()?, Self::read(&path)?)))
            .filter(|(_, last)| last.file == file)
            .max_by_key(|(modified, _)| *modified)
            .map(|(_, last)| last)
    }

    fn read(path: &Path) -> Option<Self> {
        let last = encoding::decode_file(&std::fs::read(path).ok()?)?;
        Some(Self { owner: path.metadata().ok()?.uid(), path: path.to_owned(), ..last })
    }

    /// Returns true if this user may start a node with it.
    ///
    /// If root starts kube-vip and the daemon has another user, the copy belongs to that user. A
    /// compromised daemon could change it, or replace it while it is read, to get root's permissions.
    pub fn is_trusted(&self) -> bool {
        self.owner == geteuid().as_raw()
            && !(capabilities::can_change_user() && find_open_place(&self.path, None).is_some())
    }

    /// Returns the number of the user who has written it, unless that is root.
    pub fn daemon_user(&self) -> Option<String> {
        (self.owner != 0).then(|| self.owner.to_string())
    }

    pub fn secrets(&self) -> Vec<ClusterSecret> {
        self.secrets.iter().map(|bytes| ClusterSecret::new(*bytes)).collect()
    }

    /// Returns the configuration of this node. `problem` is why the file can't be used now.
    pub fn resolve(&self, overrides: &ConfigOverrides, problem: &str) -> Option<ResolvedConfig> {
        let checked = check_text(&self.file, &self.text, overrides).ok()?;
        let mut resolved = checked.resolve_node(&self.node).ok()?;
        resolved.config.secrets = self.secrets();
        resolved.config.file_problem = Some(problem.to_owned());
        Some(resolved)
    }
}

fn absolute(file: &Path) -> PathBuf {
    std::path::absolute(file).unwrap_or_else(|_| file.to_owned())
}
