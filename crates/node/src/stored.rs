//! Small files in the state directory: an encoded value and its checksum.

use kube_vip_common::encoding;
use kube_vip_sys::{file, runtime};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::path::Path;

/// Returns `None` if the file is missing or damaged. Blocks.
pub fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    decode(&std::fs::read(path).ok()?)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (content, sum) = bytes.split_last_chunk()?;
    encoding::decode(content).ok().filter(|_| encoding::checksum(content).to_le_bytes() == *sum)
}

/// Replaces the file, and waits until that is on the disk.
pub async fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let (path, bytes) = (path.to_owned(), encode(value)?);
    runtime::run_blocking(move || file::replace_file(&path, &bytes))
        .await
        .map_err(io::Error::other)?
}

fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = encoding::encode(value).map_err(io::Error::other)?;
    bytes.extend(encoding::checksum(&bytes).to_le_bytes());
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check<T: Serialize + DeserializeOwned>(name: &str) {
        let write = |value: &T| encode(value).expect("it can be encoded");
        frozen::check_bytes(name, frozen::variants(), write, decode);
    }

    #[test]
    fn all_files_of_the_state_directory_are_frozen() {
        check::<std::time::Duration>("state-longest-lease");
        check::<kube_vip_cluster::history::History>("state-history");
        check::<crate::pair::Saved>("state-pair");
        frozen::check_type::<kube_vip_config::LastConfig>("state-last-config");
        for name in kube_vip_config::STATE_FILES {
            assert!(frozen::path(&format!("state-{name}")).exists(), "{name} has no samples");
        }
    }
}
