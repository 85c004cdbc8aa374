//! Small files in the state directory.

use kube_vip_common::encoding;
use kube_vip_sys::{file, runtime};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::path::Path;

/// Returns `None` if the file is missing or damaged. Blocks.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    encoding::decode_file(&std::fs::read(path).ok()?)
}

/// Replaces the file, and waits until that is on the disk.
pub(crate) async fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let path = path.to_owned();
    let bytes = encoding::encode_file(value)?;
    runtime::run_blocking(move || file::replace_file(&path, &bytes))
        .await
        .map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_files_of_the_state_directory_are_compatible() {
        compatibility::check_type::<std::time::Duration>("state-longest-lease");
        compatibility::check_type::<kube_vip_status::history::History>("state-history");
        compatibility::check_type::<kube_vip_holds::Agreement>("state-pair");
        for name in kube_vip_config::STATE_FILES {
            assert!(
                compatibility::path(&format!("state-{name}")).exists(),
                "{name} has no samples"
            );
        }
    }
}
