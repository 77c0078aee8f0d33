//! Finds the backing files for the snapshot of an overlay.
//!
//! The overlay's header names the live file, which a commit changes. So its snapshot of the same moment is read instead.

use std::net::SocketAddr;
use std::path::Path;

use xsan_client::{ClientError, ControlClient};
use xsan_protocol::error::Code;

use super::error::ImageError;
use super::qemu::{Image, Info};
use crate::failure::{About, Failure};

/// libvirt's limit for a chain of backing files. It also ends a chain that leads back to itself.
const CHAIN_MAX: usize = 200;

/// Gives `image`, the content of the snapshot `name`, the snapshots of those backing files that are in pools.
pub async fn add_snapshots(
    client: &ControlClient,
    address: SocketAddr,
    name: &str,
    image: &mut Image,
    mut info: Info,
) -> Result<(), Failure> {
    let status = client.get_volume(name).await.about("snapshot", name)?;
    let taken = status.volume.unwrap_or_default().created_unix_ms;
    let mut above = name.to_owned();
    for depth in 1..=CHAIN_MAX {
        let Some((path, format)) = info.backing else { return Ok(()) };
        let Some(file) = pool_file(&above, &path) else { return Ok(()) };
        let snapshots = match client.list_snapshots(Some(&file)).await {
            Err(ClientError::Refused(refusal)) if refusal.code() == Some(Code::VolumeNotFound) => {
                return Ok(());
            }
            listed => listed.about("volume", &file)?,
        };
        let found =
            snapshots.into_iter().filter_map(|one| one.snapshot).find(|one| one.created_unix_ms == taken);
        let (Some(snapshot), Some(format)) = (found, format) else {
            return Err(ImageError::BackingUnknown { volume: name.to_owned(), backing: file }.into());
        };
        info = Image::volume(&format, address, &snapshot.name).info(None).await?;
        image.set_backing(depth, &format, address, &snapshot.name);
        above = snapshot.name;
    }
    let message = format!("it has more than {CHAIN_MAX} backing files");
    Err(ImageError::Damaged { image: name.to_owned(), message }.into())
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
