//! Finds hooks whose programs can't run, before a failover needs them. It only looks when somebody
//! asks for a report.

use crate::Node;
use kube_vip_config::Config;
use kube_vip_preflight::find_hook_problems;
use kube_vip_status::Problem;
use kube_vip_sys::runtime;
use smol::lock::Mutex;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// How long a report waits for the disk. After that, it has the result of the last search.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(100);

/// The state of the search for the programs of hooks.
#[derive(Default)]
pub(crate) struct HookFiles {
    /// Held during a search, so that a disk that hangs costs only one thread.
    search_lock: Arc<Mutex<()>>,
    last_result: Rc<RefCell<Vec<String>>>,
}

/// Returns a problem for each program of a hook that can't run on this node.
pub(super) async fn find_problems(node: &Node) -> Vec<Problem> {
    let config = node.config();
    let has_hooks = config.vips.iter().any(|vip| vip.hooks.commands().next().is_some());
    if !has_hooks || !node.parts.are_programs_files {
        return Vec::new();
    }

    let _ = runtime::timeout(SEARCH_TIMEOUT, node.hook_files.search(&config)).await;
    node.hook_files.last_result.borrow().iter().cloned().map(Problem::HookProgram).collect()
}

impl HookFiles {
    /// Updates `last_result`. A search that has begun goes on if the caller stops waiting.
    async fn search(&self, config: &Config) {
        let lock = self.search_lock.lock_arc().await;
        let config = config.clone();
        let last_result = self.last_result.clone();

        let task = runtime::spawn(async move {
            let _lock = lock;
            if let Ok(found) = runtime::run_in_thread(move || find_hook_problems(&config)).await {
                last_result.replace(found);
            }
        });
        let _ = task.await;
    }
}
