//! Applies a changed configuration file on this node without a restart: all changes or none.

use super::daemon::Daemon;
use super::error::ReloadError;
use kube_vip_config::preflight;
use kube_vip_config::{self as config, Config, LastConfig, ResolvedConfig, diff};
use kube_vip_keeper::ToKeeper;
use kube_vip_status::control_socket;
use kube_vip_status::protocol::ControlCommand::Reload;
use kube_vip_sys::programs::launcher;
use kube_vip_sys::runtime;
use log::{error, info, warn};

use std::fs::File;
use std::io::ErrorKind;

use std::rc::Rc;
use std::time::Duration;

/// How often to check whether a file that could not be used at the start can be used again.
const FILE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for another reader of the file: a command and the log may need it at once.
const READ_LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of problems in one log line.
const MAX_LOGGED_LINES: usize = 5;

impl Daemon {
    /// Does the same as `kube-vip reload` on each SIGHUP. Signals that arrive during a reload cause
    /// only one more: the keeper passes its own SIGHUP on to the daemon.
    pub(super) async fn reload_on_sighup(self: Rc<Self>) {
        loop {
            self.sighup.wait().await;
            let _lock = self.command_lock.lock().await;
            if self.stopping.get() {
                return;
            }
            let command = Reload { fingerprint: None, discard: false };
            let timeout = control_socket::command_timeout(&command, self.config.timing.lease);
            let result = runtime::timeout(timeout, self.reload_all(None)).await;
            let timed_out = ReloadError::TimedOut(self.config.file.clone(), timeout);
            match result.unwrap_or(Err(timed_out.into())) {
                Ok(text) => info!("{text}"),
                Err(why) => error!("{}", to_one_line(&why.to_string())),
            }
        }
    }

    /// Reads and checks this node's file and its secrets. With `checked_fingerprint`, the text must
    /// be the same that the `kube-vip reload` command has checked.
    pub(super) async fn read_file(
        &self,
        checked_fingerprint: Option<u64>,
    ) -> Result<ResolvedConfig, ReloadError> {
        let (file, running) = (&self.config.file, Config::clone(&self.running.borrow()));
        // Writing votes to the disk needs the same few threads. They must not all hang here.
        let lock = runtime::timeout(READ_LOCK_TIMEOUT, self.read_lock.lock_arc()).await;
        let lock = lock.map_err(|_| ReloadError::StillReading(file.clone()))?;
        let load = move || {
            let _lock = lock;
            load_config(&running)
        };
        let loaded = runtime::run_blocking(load).await??;
        if checked_fingerprint.is_some_and(|checked| checked != loaded.fingerprint) {
            return Err(ReloadError::OtherText(file.clone()));
        }
        Ok(loaded)
    }

    /// Applies this node's file on this node.
    pub(super) async fn reload(
        &self,
        checked_fingerprint: Option<u64>,
    ) -> Result<String, ReloadError> {
        let _reload_notice = self.systemd_notifier.notify_reload();
        let running = self.running.borrow().clone();
        let file = running.file.display();
        let ResolvedConfig { config: new, warnings, .. } =
            self.read_file(checked_fingerprint).await?;
        let failed = |why| ReloadError::InFile(running.file.clone(), Box::new(why));
        let changes = diff::list_changes(&running, &new).map_err(|e| failed(e.into()))?;
        self.apply_config(new, ToKeeper::Reload).await.map_err(failed)?;
        self.save_config().await;
        launcher::reload_programs();
        warnings.iter().for_each(|warning| warn!("{warning}"));
        Ok(if changes.is_empty() {
            format!("{file}: nothing has changed")
        } else {
            format!("{file} was applied: {changes}")
        })
    }

    /// Replaces the running configuration. `request` makes the keeper read what has changed.
    pub(super) async fn apply_config(
        &self,
        new: Config,
        request: ToKeeper,
    ) -> Result<(), ReloadError> {
        let running = self.running.borrow().clone();
        self.balancer.apply_config((&new).into()).await?;
        // It is always asked: after an earlier timeout, it may have other addresses than the daemon.
        if let Err(why) = self.node.reload_keeper(request).await
            && self.node.concerns_keeper(&self.with_service_addresses(&new))
        {
            // This works: the balancer used the same ports a moment ago.
            let _ = self.balancer.apply_config((&*running).into()).await;
            return Err(why);
        }
        self.node.configure(&self.with_service_addresses(&new));
        if running.secrets != new.secrets {
            info!("the nodes' secrets have changed: there are {} now", new.secrets.len());
        }
        *self.running.borrow_mut() = Rc::new(new);
        self.node.notify_change();
        Ok(())
    }

    /// Saves the running configuration, for a start at which the file can't be used.
    pub(super) async fn save_config(&self) {
        let running = self.running.borrow().clone();
        let running = (*running).clone();
        let saved = runtime::run_blocking(move || LastConfig::save(&running)).await;
        if let Ok(Err(why)) = saved {
            warn!(
                "{why}. If the configuration file can't be read at the next start, this node can't start"
            );
        }
    }

    /// Saves the configuration after the start. If it already is the last one that worked, checks
    /// whether the file can be used again: perhaps its permissions were corrected, or this node's
    /// address is back. If somebody has edited the file, `kube-vip reload` is necessary.
    pub(super) async fn keep_last_config(self: Rc<Self>) {
        self.save_config().await;
        while self.running.borrow().file_problem.is_some() {
            runtime::sleep(FILE_RETRY_INTERVAL).await;
            let _lock = self.command_lock.lock().await;
            let is_same = |text: String| *text == *self.running.borrow().text;
            if self.read_own_text().await.is_ok_and(is_same) && self.reload(None).await.is_ok() {
                info!("{} can be used again", self.config.file.display());
            }
        }
    }
}

/// Reads and checks the file and the secrets. Blocks.
fn load_config(running: &Config) -> Result<ResolvedConfig, ReloadError> {
    let file = &running.file;
    if File::open(file).is_err_and(|e| e.kind() == ErrorKind::PermissionDenied) {
        return Err(ReloadError::NotReadable { file: file.clone() });
    }
    Ok(preflight::check_machine(config::load(file, &running.overrides)?, Some(running))?)
}

/// Joins the first lines of a text to one line for the log.
pub(super) fn to_one_line(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    let shown = lines.iter().take(MAX_LOGGED_LINES).copied().collect::<Vec<_>>().join("; ");
    match lines.len().saturating_sub(MAX_LOGGED_LINES) {
        0 => shown,
        more => format!("{shown}; and {more} more (run `kube-vip check` to see them)"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_problems_are_joined_to_one_line() {
        assert_eq!(to_one_line("a\nb"), "a; b");
        assert_eq!(
            to_one_line("1\n2\n3\n4\n5\n6\n7"),
            "1; 2; 3; 4; 5; and 2 more (run `kube-vip check` to see them)"
        );
    }
}
