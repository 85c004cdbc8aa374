//! Small files in the state directory: an encoded value and its checksum.

use kube_vip_common::encoding;
use kube_vip_sys::{file, runtime};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::path::Path;

/// Returns `None` if the file is missing or damaged. Blocks.
pub fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let bytes = std::fs::read(path).ok()?;
    let (content, sum) = bytes.split_last_chunk()?;
    encoding::decode(content).ok().filter(|_| encoding::checksum(content).to_le_bytes() == *sum)
}

/// Replaces the file, and waits until that is on the disk.
pub async fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let (path, mut bytes) = (path.to_owned(), encoding::encode(value).map_err(io::Error::other)?);
    bytes.extend(encoding::checksum(&bytes).to_le_bytes());
    runtime::run_blocking(move || file::replace_file(&path, &bytes))
        .await
        .map_err(io::Error::other)?
}
