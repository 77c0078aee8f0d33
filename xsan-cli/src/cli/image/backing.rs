//! Refuses to export the snapshot of an overlay together with a live file of a pool.
//!
//! The overlay's header names that file, and a commit changes it. The export would mix two moments.
//! qemu-img cannot replace the name in a header by an NBD export, so the snapshot of that file cannot be used instead.

use std::path::Path;

use xsan_client::{ClientError, ControlClient};
use xsan_protocol::error::Code;

use super::error::ImageError;
use crate::failure::{About, Failure};

/// `path`: the other file that the header of the snapshot `name` names.
pub async fn check(client: &ControlClient, name: &str, path: &str) -> Result<(), Failure> {
    let Some(file) = pool_file(name, path) else { return Ok(()) };
    match client.get_volume(&file).await {
        Err(ClientError::Refused(refusal)) if refusal.code() == Some(Code::VolumeNotFound) => Ok(()),
        found => {
            found.about("volume", &file)?;
            Err(ImageError::BackingIsLive { volume: name.to_owned(), backing: file }.into())
        }
    }
}

/// The name that the backing file of the volume `above` has, if it is in a pool.
fn pool_file(above: &str, path: &str) -> Option<String> {
    let path = Path::new(above).parent()?.join(path);
    Some(format!("{}/{}", path.parent()?.file_name()?.to_str()?, path.file_name()?.to_str()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absolute_and_relative_paths_name_files_of_pools() {
        for path in ["/run/xsan/pools/p/base", "base", "./base", "../p/base"] {
            assert_eq!(pool_file("p/top@s", path).as_deref(), Some("p/base"), "{path}");
        }
        assert_eq!(pool_file("p/top@s", "/base"), None);
    }
}
