//! Fencing tokens: each holder of an address gets a greater number than all before it.
//!
//! Storage that remembers the greatest number can refuse an earlier holder that is still running,
//! for example on a machine that was frozen.

use super::Node;
use kube_vip_cluster::consensus::{ClusterCommand, HoldReport};
use kube_vip_holds::HoldId;
use kube_vip_sys::runtime::{self, now};
use kube_vip_sys::clock::wall_time;
use kube_vip_sys::file;
use log::{error, warn};
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// How long to wait for the log. After a machine has failed, electing a leader takes some seconds.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(10);

/// What is known about the newest token of an address.
#[derive(Default)]
pub(super) struct KnownToken {
    /// The hold for which it was requested.
    hold: HoldId,
    /// `Some(None)` if there was no answer in time.
    result: Option<Option<u64>>,
}

impl Node {
    /// Waits for the token of a hold. `None` if there is no token, or if the address leaves.
    pub(super) async fn wait_for_token(&self, address: IpAddr, hold: HoldId) -> Option<u64> {
        let is_new = self.with_hook_queue(address, |queue| {
            let is_new = queue.token.hold != hold;
            if is_new {
                queue.token = KnownToken { hold, result: None };
            }
            is_new
        });
        if let Some(node) = self.weak_self.upgrade().filter(|_| is_new) {
            runtime::spawn(node.request_token(address, hold));
        }
        let find_token = || {
            let has_ended = self.steady_hold(address) != Some(hold);
            self.token_result(address, hold).or(has_ended.then_some(None))
        };
        self.wait_for(find_token).await
    }

    /// Returns the token of a hold, if it has arrived.
    pub(super) fn known_token(&self, address: IpAddr, hold: HoldId) -> Option<u64> {
        self.token_result(address, hold).flatten()
    }

    fn token_result(&self, address: IpAddr, hold: HoldId) -> Option<Option<u64>> {
        self.with_hook_queue(address, |queue| {
            queue.token.result.filter(|_| queue.token.hold == hold)
        })
    }

    async fn request_token(self: Rc<Self>, address: IpAddr, hold: HoldId) {
        let token = runtime::timeout(TOKEN_TIMEOUT, self.create_token(address)).await;
        let token = token.ok().flatten();
        // If the hold has ended, a later holder may have got a smaller token already.
        if self.steady_hold(address) != Some(hold) {
            return;
        }
        if token.is_none() {
            warn!("{address}: no fencing token within {} s", TOKEN_TIMEOUT.as_secs());
        }
        self.with_hook_queue(address, |queue| queue.token.result = Some(token));
        self.handle_event(|_, _| {}); // wakes `wait_for_token`
    }

    /// Returns the hold if the address is on this machine and isn't about to leave.
    pub(super) fn steady_hold(&self, address: IpAddr) -> Option<HoldId> {
        self.core.borrow().address(address)?.steady_hold(now())
    }

    /// Writes to the log that this node has the address, and returns the entry's number.
    async fn create_token(&self, address: IpAddr) -> Option<u64> {
        if let Some(consensus) = self.consensus() {
            let state = consensus.state();
            let assignment = state.assignments.get(&address).map(|record| record.id.clone());
            let command = ClusterCommand::ConfirmHolds(vec![HoldReport {
                address,
                assignment: assignment.unwrap_or_default(),
                held_secs: 0,
                outage_ms: None,
            }]);
            let written = consensus.write_with_retry(command).await;
            return written.ok().map(|entry| entry.fencing_token());
        }
        #[cfg(feature = "kubernetes")]
        if let Some(leases) = self.core.borrow_mut().leases() {
            return leases.lease_for(address).fencing_token();
        }
        let path = self.token_file.clone();
        runtime::run_blocking(move || next_token(&path)).await.ok()
    }
}

/// Returns a greater number than the last time, even if the clock was changed or the file was lost.
fn next_token(path: &Path) -> u64 {
    let last = std::fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok());
    let token = (wall_time().as_secs() << 16).max(last.map_or(0, |last: u64| last + 1));
    if let Err(e) = file::replace_file(path, format!("{token}\n").as_bytes()) {
        error!(
            "can't write {}: {e}. If the clock goes back, fencing tokens are too small",
            path.display()
        );
    }
    token
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_node_counts_on_although_its_clock_goes_back() {
        let path = std::env::temp_dir().join(format!("kube-vip-token-{}", std::process::id()));
        let first = next_token(&path);
        assert!(next_token(&path) > first);
        let from_the_future = first * 2;
        std::fs::write(&path, format!("{from_the_future}\n")).expect("writable");
        assert_eq!(next_token(&path), from_the_future + 1);
        std::fs::remove_file(&path).expect("it is ours");
        assert!(next_token(&path) >= first, "the clock is enough if the file was lost");
        std::fs::remove_file(&path).expect("it is ours");
    }
}
