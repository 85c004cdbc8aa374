//! Finds edits that aren't applied yet, and files that would fail a hook or the next start. It only looks
//! when somebody asks for a report.

use crate::Node;
use kube_vip_config::Config;
use kube_vip_preflight::{Running, find_file_that_blocks_start, find_hook_problems};
use kube_vip_status::Problem;
use kube_vip_sys::runtime;
use smol::lock::Mutex;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// How long a report waits for the disk. After that, it has the result of the last search.
const OWN_REPORT_TIMEOUT: Duration = Duration::from_millis(300);
const PEER_REPORT_TIMEOUT: Duration = Duration::from_millis(100);

/// The state of the search.
#[derive(Default)]
pub(crate) struct OwnFiles {
    /// Held during a search, so that a disk that hangs costs only one thread.
    search_lock: Arc<Mutex<()>>,
    last_result: Rc<RefCell<Vec<Problem>>>,
}

/// Returns the problems for this node's own status.
pub(super) async fn find_problems(node: &Node) -> Vec<Problem> {
    node.own_files.find(node, OWN_REPORT_TIMEOUT).await
}

/// Returns those that concern the other nodes too. An edit may still be under way.
pub(super) async fn find_problems_for_peer(node: &Node) -> Vec<Problem> {
    let mut problems = node.own_files.find(node, PEER_REPORT_TIMEOUT).await;
    problems.retain(|problem| !matches!(problem, Problem::UnappliedFile(_)));
    problems
}

impl OwnFiles {
    /// Drops the last result, which a reload has outdated.
    pub(crate) fn forget(&self) {
        self.last_result.take();
    }

    async fn find(&self, node: &Node, timeout: Duration) -> Vec<Problem> {
        if node.parts.are_programs_files {
            let _ = runtime::timeout(timeout, self.search(node)).await;
        }
        self.last_result.borrow().clone()
    }

    /// Updates `last_result`. A search that has begun goes on if the caller stops waiting.
    async fn search(&self, node: &Node) {
        let lock = self.search_lock.lock_arc().await;
        let config = Config::clone(&node.config());
        let has_secret = !node.inventory().secrets.is_empty();
        let had_file = node.files_changed_at.get().file.is_some();

        let look = move || list_problems(Running { config: &config, has_secret }, had_file);
        let last_result = self.last_result.clone();

        let task = runtime::spawn(async move {
            let _lock = lock;
            if let Ok(found) = runtime::run_in_thread(look).await {
                last_result.replace(found);
            }
        });
        let _ = task.await;
    }
}

/// Blocks.
fn list_problems(running: Running, had_file: bool) -> Vec<Problem> {
    let config = running.config;
    let mut problems = Vec::new();
    if had_file && has_unapplied_edit(config) {
        problems.push(Problem::UnappliedFile(config.file.display().to_string()));
    }
    if let Some(file) = find_file_that_blocks_start(running, had_file) {
        problems.push(Problem::BlocksStart(file.display().to_string()));
    }
    problems.extend(find_hook_problems(config).into_iter().map(Problem::HookProgram));
    problems
}

fn has_unapplied_edit(running: &Config) -> bool {
    let text = std::fs::read_to_string(&running.file);
    text.is_ok_and(|text| !lines_with_settings(&text).eq(lines_with_settings(&running.text)))
}

/// Returns the lines that are neither blank nor a comment.
fn lines_with_settings(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.trim().is_empty() && !line.trim().starts_with('#'))
}
