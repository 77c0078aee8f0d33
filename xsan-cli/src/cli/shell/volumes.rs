//! The shell's commands about volumes. Each one closes its volume again, so that an idle shell holds none.

use std::ops::Range;

use serde_json::json;
use xsan_client::view::volume::list_json;
use xsan_client::{ControlClient, OpenVolume, VolumeError, once_closed, view};
use xsan_common::config::size::{Amount, Size};
use xsan_protocol::proto::CreateVolumeRequest;
use xsan_protocol::units::SECTOR_SIZE;

use super::session::READ_BYTES_MAX;
use crate::cli::volume::show;
use crate::failure::{About, Failure};
use crate::text::count;

/// Most bytes that a read without a length looks at.
const TEXT_BYTES_MAX: u64 = 1 << 20;

pub async fn create(
    client: &ControlClient,
    name: &str,
    size_bytes: u64,
    as_json: bool,
) -> Result<String, Failure> {
    let request = CreateVolumeRequest { name: name.to_owned(), size_bytes, ..CreateVolumeRequest::default() };
    let size_bytes = client.create_volume(request).await.about("volume", name)?.size_bytes;
    Ok(match as_json {
        true => view::json(json!({ "name": name, "size_bytes": size_bytes })),
        false => format!("volume {name} created: {}", Size(size_bytes)),
    })
}

pub async fn list(client: &ControlClient, as_json: bool) -> Result<String, Failure> {
    let volumes = client.list_volumes().await?;
    Ok(if as_json { list_json(&volumes) } else { show::volumes(&volumes) })
}

pub async fn delete(client: &ControlClient, name: &str, as_json: bool) -> Result<String, Failure> {
    once_closed(|| client.delete_volume(name)).await.about("volume", name)?;
    Ok(if as_json { view::json(json!({ "deleted": name })) } else { format!("volume {name} deleted") })
}

/// Writes bytes. The rest of their first and last sector is read and written again.
pub async fn write(
    client: &ControlClient,
    name: &str,
    offset: u64,
    data: &[u8],
    as_json: bool,
) -> Result<String, Failure> {
    let volume = OpenVolume::open(client, name).await?;
    let (start, mut sectors, inner) = read_sectors(&volume, name, offset, data.len() as u64).await?;
    if !data.is_empty() {
        sectors[inner].copy_from_slice(data);
        volume.write_stable(start, &sectors).await?;
    }
    volume.close().await;
    Ok(match as_json {
        true => view::json(json!({ "volume": name, "offset": offset, "written_bytes": data.len() })),
        false => format!("{} written to volume {name} at offset {offset}", count(data.len() as u64, "byte")),
    })
}

/// Reads `length` bytes, or without it the bytes up to the first zero.
pub async fn read(
    client: &ControlClient,
    name: &str,
    offset: u64,
    length: Option<u64>,
) -> Result<Vec<u8>, Failure> {
    if length > Some(READ_BYTES_MAX) {
        let most = Amount(READ_BYTES_MAX);
        return Err(Failure::Line(format!("volume read prints at most {most}; use xsan-cli volume export")));
    }
    let volume = OpenVolume::open(client, name).await?;
    let left_bytes = volume.size_bytes().saturating_sub(offset);
    let wanted = length.unwrap_or(left_bytes.clamp(1, TEXT_BYTES_MAX));
    let (_, sectors, inner) = read_sectors(&volume, name, offset, wanted).await?;
    volume.close().await;
    Ok(sectors[inner].iter().copied().take_while(|byte| length.is_some() || *byte != 0).collect())
}

/// Reads the sectors around a range. Returns their offset, their data, and the place of the range in it.
async fn read_sectors(
    volume: &OpenVolume,
    name: &str,
    offset: u64,
    length: u64,
) -> Result<(u64, Vec<u8>, Range<usize>), VolumeError> {
    let (sector, size_bytes) = (u64::from(SECTOR_SIZE), volume.size_bytes());
    let end = offset.checked_add(length).filter(|end| *end <= size_bytes);
    let end =
        end.ok_or_else(|| VolumeError::OutOfRange { volume: name.to_owned(), offset, length, size_bytes })?;
    let start = offset - offset % sector;
    let sectors = volume.read(start, (end.next_multiple_of(sector) - start) as usize).await?;
    Ok((start, sectors, (offset - start) as usize..(end - start) as usize))
}
