//! Finds the files that would fail a hook or the next start, before they are needed. It only looks when
//! somebody asks for a report.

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
const SEARCH_TIMEOUT: Duration = Duration::from_millis(100);

/// The state of the search.
#[derive(Default)]
pub(crate) struct OwnFiles {
    /// Held during a search, so that a disk that hangs costs only one thread.
    search_lock: Arc<Mutex<()>>,
    last_result: Rc<RefCell<Vec<Problem>>>,
}

/// Returns a problem for each program of a hook that can't run, and for a file that would stop a start.
pub(super) async fn find_problems(node: &Node) -> Vec<Problem> {
    if !node.parts.are_programs_files {
        return Vec::new();
    }

    let _ = runtime::timeout(SEARCH_TIMEOUT, node.own_files.search(node)).await;
    node.own_files.last_result.borrow().clone()
}

impl OwnFiles {
    /// Updates `last_result`. A search that has begun goes on if the caller stops waiting.
    async fn search(&self, node: &Node) {
        let lock = self.search_lock.lock_arc().await;
        let config = Config::clone(&node.config());
        let has_secret = !node.inventory().secrets.is_empty();
        let had_file = node.files_changed_at.get().file.is_some();

        let look = move || {
            let blocker =
                find_file_that_blocks_start(Running { config: &config, has_secret }, had_file);
            let blocker = blocker.map(|file| Problem::BlocksStart(file.display().to_string()));
            let of_hooks = find_hook_problems(&config).into_iter().map(Problem::HookProgram);
            blocker.into_iter().chain(of_hooks).collect()
        };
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
