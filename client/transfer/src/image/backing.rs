//! Backing files of an exported overlay that are files of pools. A commit changes them.
//!
//! The export of a volume reads them from snapshots of the same moment as its own.
//! The export of a snapshot is refused, because their content of that moment is unknown.

use xsan_client::overlay::pool_file;
use xsan_client::{ClientError, ControlClient, OpenVolume};
use xsan_protocol::error::Code;

use super::content;
use super::qemu::{Image, Info};
use super::server::Server;
use crate::error::image::ImageError;
use crate::error::{About, TransferError};

/// `path`: the other file that the header of the snapshot `name` names.
pub async fn check(client: &ControlClient, name: &str, path: &str) -> Result<(), TransferError> {
    match volume_at(client, name, path).await? {
        Some(backing) => Err(ImageError::BackingIsLive { volume: name.to_owned(), backing }.into()),
        None => Ok(()),
    }
}

/// The result of a walk down the backing files.
pub enum Chain {
    /// The snapshots of all backing files in pools, the nearest first.
    Whole(Vec<Image>),
    /// This volume is a backing file too, and has no snapshot yet.
    Lacks(String),
}

/// Follows the backing files of the first of `volumes`, which has the header `top`.
/// `ending` makes the name of each of `volumes` that of its snapshot.
pub async fn chain(
    client: &ControlClient,
    volumes: &[String],
    ending: &str,
    top: &Info,
) -> Result<Chain, TransferError> {
    let (mut names, mut images, mut next) = (vec![volumes[0].clone()], Vec::new(), top.backing.clone());
    while let Some((path, format)) = next {
        let Some(volume) = volume_at(client, &names[names.len() - 1], &path).await? else { break };
        if names.contains(&volume) {
            return Err(ImageError::BackingLoop { volume: volumes[0].clone(), backing: volume }.into());
        }
        if !volumes.contains(&volume) {
            return Ok(Chain::Lacks(volume));
        }
        let snapshot = format!("{volume}{ending}");
        let disk = OpenVolume::open(client, &snapshot).await?;
        let seen = content::format_of(&disk).await?;
        // The header's text must not add options of qemu-img.
        let format = format.as_deref().or(seen).unwrap_or("raw").replace(',', ",,");
        let image = Image::volume(&format, &Server::at(client, disk.address().await).await?, &snapshot);
        disk.close().await;
        next = image.info(None).await?.backing;
        names.push(volume);
        images.push(image);
    }
    Ok(Chain::Whole(images))
}

/// Returns the volume that the header of the volume `above` names as `path`, if that is a file of a pool.
async fn volume_at(client: &ControlClient, above: &str, path: &str) -> Result<Option<String>, TransferError> {
    let Some(file) = pool_file(above, path) else {
        return Ok(None);
    };
    match client.get_volume(&file).await {
        Err(ClientError::Refused(refusal)) if refusal.code() == Some(Code::VolumeNotFound) => Ok(None),
        found => found.about("volume", &file).map(|_| Some(file)),
    }
}
