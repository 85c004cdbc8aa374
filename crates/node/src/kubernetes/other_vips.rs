//! Keeps Services away from the VIPs of other installations, such as that of the control plane.
//!
//! A node sees those that keepers on its machine have marked. It tells its peers at once, or without peers
//! writes them to the Lease of Services. And it keeps them for when their keeper is away: in the nodes'
//! Secret, or without that in a file.

use super::{Kubernetes, listed_vips};
use crate::context::{Context, sleep_roughly};
use kube_vip_keeper::{ToKeeper, list_marked_vips};
use kube_vip_sys::{file, runtime};
use log::info;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// In the state directory, with a VIP on each line. It is read for each look, so deleting it frees them.
const FILE_NAME: &str = "other-vips";

impl Kubernetes {
    /// Returns all VIPs of other installations that this node knows of.
    pub(super) fn list_other_vips(&self, node: &Context) -> BTreeSet<IpAddr> {
        let mut vips = self.other_vips_here.borrow().clone();
        vips.extend(&*self.saved_other_vips.borrow());
        vips.extend(node.core().peer_facts.values().flat_map(|facts| &facts.other_vips));
        vips.extend(self.leases.other_vips(self.services_source));
        if let Some(registration) = &self.registration {
            vips.extend(&registration.found.borrow().other_vips);
        }
        vips
    }

    pub(super) async fn watch_other_vips(self: Rc<Self>, node: Rc<Context>) {
        loop {
            sleep_roughly(LOOK_INTERVAL).await;
            self.look_for_other_vips(&node).await;
        }
    }

    pub(super) async fn look_for_other_vips(&self, node: &Context) {
        let mut known = self.other_vips_here.borrow().clone();
        known.extend(listed_vips(&node.config()));
        let Ok(mut marked) = runtime::run_blocking(move || list_marked_vips(&known)).await else {
            return;
        };

        let own = listed_vips(&node.config());
        marked.retain(|vip| !own.contains(vip));
        for &vip in &marked {
            node.send_to_keeper(ToKeeper::OtherKeeperNeeds(vip));
        }
        self.set_other_vips_here(node, marked);

        if self.registration.is_none() {
            self.save_other_vips(node).await;
        }
    }

    /// Adds the VIPs to the file that any node sees now, or that the Lease has. Those that are only
    /// remembered aren't passed on, or they could never be freed.
    async fn save_other_vips(&self, node: &Context) {
        let mut seen = self.other_vips_here.borrow().clone();
        seen.extend(node.core().peer_facts.values().flat_map(|facts| &facts.other_vips));
        seen.extend(self.leases.other_vips(self.services_source));

        let path = node.config().state_dir.join(FILE_NAME);
        if let Ok(saved) = runtime::run_blocking(move || merge_with_file(seen, &path)).await {
            self.saved_other_vips.replace(saved);
        }
    }

    fn set_other_vips_here(&self, node: &Context, vips: BTreeSet<IpAddr>) {
        let before = self.other_vips_here.replace(vips.clone());
        if vips == before {
            return;
        }
        for vip in vips.difference(&before) {
            info!("{vip} belongs to another kube-vip on this machine, so no Service gets it");
        }
        self.leases.set_other_vips(self.services_source, vips.clone());
        if let Some(registration) = &self.registration {
            registration.set_other_vips(vips);
        }
        node.notify_change();
    }
}

/// Adds `vips` to the file, and returns all that it has. Blocks.
fn merge_with_file(mut vips: BTreeSet<IpAddr>, path: &Path) -> BTreeSet<IpAddr> {
    let saved = parse(&std::fs::read_to_string(path).unwrap_or_default());
    vips.extend(&saved);
    if vips != saved {
        // The next look tries again, and `status` names a disk that fails.
        let _ = file::replace_public_file(path, format(&vips).as_bytes());
    }
    vips
}

fn format(vips: &BTreeSet<IpAddr>) -> String {
    vips.iter().map(|vip| format!("{vip}\n")).collect()
}

fn parse(text: &str) -> BTreeSet<IpAddr> {
    text.split_whitespace().filter_map(|vip| vip.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_other_vips_is_compatible() {
        let vips = ["10.0.0.9", "fd00::9"].map(|vip| vip.parse().expect(vip)).into();
        compatibility::check_text("state-other-vips", [vips], format, |text| Some(parse(text)));
    }
}
