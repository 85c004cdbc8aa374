//! Small files in the state directory, and the check of their disk.

use crate::context::{Context, sleep_roughly};
use kube_vip_common::disk_fault::DiskFault;
use kube_vip_common::encoding;
use kube_vip_sys::runtime;
use kube_vip_sys::state_writer::StateWriter;
use log::{error, info, warn};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smol::future::FutureExt;
use std::io;
use std::rc::Rc;
use std::time::Duration;

/// How often to check the disk, and to look for missing files.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often to ask whether a check that hasn't ended means a stalled disk.
const STALL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns `None` if the file is missing or damaged. Doesn't wait for the disk.
pub(crate) fn read<T: DeserializeOwned>(writer: &StateWriter, name: &str) -> Option<T> {
    encoding::decode_file(&writer.content(name)?)
}

/// Replaces the file, and waits until that is on the disk.
pub(crate) async fn write(
    writer: &StateWriter,
    name: &'static str,
    value: &impl Serialize,
) -> io::Result<()> {
    writer.write(name, encoding::encode_file(value)?).await
}

/// Replaces the file without waiting. For what no safety rule depends on.
pub(crate) fn save_soon(writer: &StateWriter, name: &'static str, value: &impl Serialize) {
    if let Ok(content) = encoding::encode_file(value) {
        writer.save_soon(name, content);
    }
}

/// Checks the disk regularly, and logs when it begins and ceases to fail.
pub(crate) async fn keep_checking(node: Rc<Context>) {
    let writer = &node.state_writer;
    let mut logged_fault = None;
    loop {
        let report_stall = async {
            loop {
                runtime::sleep(STALL_POLL_INTERVAL).await;
                report_fault(&node, &mut logged_fault);
            }
        };
        let has_restored_files = writer.check().or(report_stall).await;
        if has_restored_files {
            warn!("restored missing files in {}", writer.directory().display());
        }

        report_fault(&node, &mut logged_fault);
        sleep_roughly(CHECK_INTERVAL).await;
    }
}

/// Logs the state of the disk and tells the peers, unless that state is the `logged` one.
fn report_fault(node: &Context, logged: &mut Option<DiskFault>) {
    let fault = node.state_writer.fault();
    if fault == *logged {
        return;
    }

    let directory = node.state_writer.directory().display();
    match &fault {
        Some(fault) => error!("can't write to {directory}: {fault}"),
        None => info!("the disk of {directory} works again"),
    }
    *logged = fault;
    node.notify_change();
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_files_of_the_state_directory_are_compatible() {
        compatibility::check_type::<std::time::Duration>("state-longest-lease");
        compatibility::check_type::<kube_vip_status::history::History>("state-history");
        compatibility::check_type::<kube_vip_status::cordons::Cordons>("state-cordons");
        compatibility::check_type::<kube_vip_holds::Agreement>("state-pair");
        for name in kube_vip_config::STATE_FILES {
            assert!(
                compatibility::path(&format!("state-{name}")).exists(),
                "{name} has no samples"
            );
        }
    }
}
