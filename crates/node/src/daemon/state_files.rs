//! Keeps the state directory complete. If somebody deletes it, the running node still knows all that
//! was in it.

use super::Daemon;
use crate::context::sleep_roughly;
use crate::driver::LEASE_FILE_NAME;
use crate::extension::Step;
use crate::inventory::Voters;
use crate::pair;
use kube_vip_cluster::consensus::STATE_FILE_NAME;
use kube_vip_common::log_once::LogOnce;
use kube_vip_common::os_error::OsError;
use kube_vip_config::SECRET_MARKER;
use kube_vip_sys::file;
use kube_vip_sys::runtime::{self, now};
use log::warn;
use std::error::Error;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::rc::Rc;
use std::time::Duration;

/// How often to look for missing files.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Daemon {
    /// Writes all state files again whenever one is missing.
    pub(super) async fn keep_state_files(self: Rc<Self>) {
        let directory = self.config().state_dir.clone();
        let had_directory = directory.is_dir();

        self.mark_secret().await;
        // Create the file that records the longest lease, if it is missing. Normally the file is
        // only written when that lease changes. An error is ignored: the loop below retries and
        // logs it.
        let _ = self.node.restore_lease_file().await;

        let log_prefix = format!("files are missing in {}", directory.display());
        let error_log = LogOnce::unless_recent();
        loop {
            sleep_roughly(CHECK_INTERVAL).await;

            let is_deleted = had_directory && !directory.is_dir();
            let lacks_file = self.needed_files().iter().any(|name| !directory.join(name).exists());
            if !is_deleted && !lacks_file {
                continue;
            }

            match self.write_state_files().await {
                Ok(()) => warn!("{log_prefix}: wrote them again"),
                Err(why) if error_log.should_log(now(), ()) => warn!("{log_prefix}: {why}"),
                // An error was logged recently.
                Err(_) => {}
            }
        }
    }

    /// Returns the files without which the next start would be slower or less safe.
    fn needed_files(&self) -> Vec<&'static str> {
        let mut names = Vec::new();
        if self.node.cluster().is_some() {
            names.extend([STATE_FILE_NAME, LEASE_FILE_NAME]);
        }
        if self.node.pair.has_agreement() {
            names.push(pair::FILE_NAME);
        }
        if self.has_own_secret() {
            names.push(SECRET_MARKER);
        }
        names
    }

    /// Writes all files of the state directory again, from what this node has in memory.
    async fn write_state_files(self: &Rc<Self>) -> Result<(), Box<dyn Error>> {
        if let Some(cluster) = self.node.cluster() {
            cluster.consensus.save_again().await?;
        }

        let directory = self.config().state_dir.clone();
        runtime::run_blocking(move || {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
            created.map_err(|error| OsError::for_file("create", &directory, error))
        })
        .await??;

        self.write_secret_marker().await?;
        self.node.restore_lease_file().await?;
        self.node.pair.save_again(&self.node).await?;
        self.node.history.save_again();
        self.tell_extension(Step::RestoringFiles).await;
        Ok(())
    }

    /// Returns true if this node has a secret that doesn't come from Kubernetes.
    fn has_own_secret(&self) -> bool {
        let inventory = self.node.inventory();
        !inventory.secrets.is_empty() && inventory.voters == Voters::Listed
    }

    /// If this node has a secret, writes a marker file that makes later starts without a secret
    /// fail. A failure to write the marker is only logged.
    pub(super) async fn mark_secret(&self) {
        if let Err(why) = self.write_secret_marker().await {
            warn!("{why}. If this node loses its secret, it will start without one");
        }
    }

    /// Creates the empty file whose presence says that this node has had a secret. Does nothing if
    /// the node has no secret of its own, or if the file exists.
    async fn write_secret_marker(&self) -> Result<(), Box<dyn Error>> {
        let path = self.config().state_dir.join(SECRET_MARKER);
        if !self.has_own_secret() || path.exists() {
            return Ok(());
        }

        runtime::run_blocking(move || {
            file::replace_file(&path, &[]).map_err(|error| OsError::for_file("write", &path, error))
        })
        .await??;
        Ok(())
    }
}
