//! `accept-loss` of volumes, buckets and file systems: the operator's decision to go on without lost data.
//!
//! The cluster lifts its refusal of lost blocks. Single lost pages fail in the stores, so this command overwrites them.

use futures::{StreamExt, TryStreamExt, future, stream};
use serde_json::json;
use xsan_client::view::json;
use xsan_client::{ControlClient, OpenVolume, VolumeError};
use xsan_common::config::size::Size;
use xsan_common::logging::output::note;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{AcceptLossReply, AcceptLossRequest, ByteRange, StoreKind};
use xsan_protocol::units::{PAGE_SIZE, UNIT_SIZE};

use super::confirm;
use crate::failure::{About, Failure};
use crate::text::{count, join};

/// Units that are examined at the same time. The read of a lost page fails only after the gateway's retries.
const UNITS_AT_ONCE: usize = 8;

#[derive(Clone, Debug, clap::Args)]
pub struct AcceptOptions {
    /// Change nothing. Only show what would be given up
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// Accepts the loss of a volume, or with `kind` that of a bucket or file system.
pub async fn accept(
    client: &ControlClient,
    kind: Option<StoreKind>,
    name: &str,
    options: &AcceptOptions,
    as_json: bool,
) -> Result<String, Failure> {
    let noun = kind.map_or("volume", |kind| if kind == StoreKind::Objects { "bucket" } else { kind.noun() });
    let request = AcceptLossRequest {
        name: name.to_owned(),
        kind: kind.map(Into::into),
        dry_run: true,
        groups: Vec::new(),
    };
    let loss = client.accept_loss(request.clone()).await.about(noun, name)?;
    let (effects, mut zeroed_bytes) = (effects(&loss, kind.is_some()), 0);
    let text = if effects.is_empty() {
        format!("{noun} {name} has no loss that can be accepted; xsan-cli health names other faults")
    } else if options.dry_run {
        format!("{noun} {name}: {effects}\nnothing is changed: dry run")
    } else {
        if !options.yes && !confirm(&format!("{noun} {name}: {effects}\nGo on without this data?"))? {
            return Err(Failure::NotConfirmed);
        }
        // A client may have opened the volume while the question was open.
        let mut damaged = client.accept_loss(request.clone()).await.about(noun, name)?.damaged;
        damaged.retain(|range| loss.damaged.contains(range));
        if !damaged.is_empty() {
            // Backups must learn of the zeroes, also if this command is killed.
            let only_counted = AcceptLossRequest { dry_run: false, ..request.clone() };
            client.accept_loss(only_counted).await.about(noun, name)?;
        }
        zeroed_bytes = zero_lost_pages(client, name, &damaged).await?;
        let request = AcceptLossRequest { dry_run: false, groups: loss.groups.clone(), ..request };
        client.accept_loss(request).await.about(noun, name)?;
        let pages = match (&loss.damaged[..], &loss.snapshots[..]) {
            ([], _) => String::new(),
            (_, []) => format!(
                "; {} of single pages are zeroes now, and a scrub then ends the finding",
                Size(zeroed_bytes)
            ),
            _ => format!(
                "; {} of single pages are zeroes now, but snapshots keep their damage until you delete them",
                Size(zeroed_bytes)
            ),
        };
        format!("the loss of {noun} {name} is accepted{pages}; check its content")
    };
    let damaged = loss.damaged.iter().map(|range| json!({ "offset": range.offset, "length": range.length }));
    let view = json!({
        "name": name,
        "dry_run": options.dry_run,
        "groups": loss.groups,
        "lost_bytes": loss.bytes,
        "snapshots": loss.snapshots,
        "damaged": Vec::from_iter(damaged),
        "zeroed_bytes": zeroed_bytes,
    });
    Ok(if as_json { json(view) } else { text })
}

/// Empty if there is no loss.
fn effects(loss: &AcceptLossReply, is_store: bool) -> String {
    let (groups, mut parts) = (count(loss.groups.len() as u32, "group"), Vec::new());
    if !loss.groups.is_empty() && is_store {
        parts.push(format!(
            "its data in {groups} will be served as it is, so some content may be missing, older or zeroes"
        ));
    } else if !loss.groups.is_empty() {
        let snapshots = if loss.snapshots.is_empty() {
            String::new()
        } else {
            format!(", also in {}", join(&loss.snapshots))
        };
        parts.push(format!(
            "{} in {groups} will read as zeroes or as older data{snapshots}",
            Size(loss.bytes)
        ));
    }
    if !loss.damaged.is_empty() {
        let bytes = Size(loss.damaged.iter().map(|range| range.length).sum());
        parts.push(format!("the unreadable pages within {bytes} will be overwritten with zeroes"));
    }
    parts.join("; ")
}

/// Returns the bytes that it has overwritten.
async fn zero_lost_pages(client: &ControlClient, name: &str, ranges: &[ByteRange]) -> Result<u64, Failure> {
    if ranges.is_empty() {
        return Ok(0);
    }
    note("reading the damaged ranges; a lost page takes 30 s to fail");
    let disk = OpenVolume::open(client, name).await?;
    let units = ranges.iter().flat_map(|range| {
        (range.offset - range.offset % UNIT_SIZE as u64..range.offset + range.length).step_by(UNIT_SIZE)
    });
    let rewritten =
        stream::iter(units).map(|offset| rewrite_unit(&disk, offset)).buffer_unordered(UNITS_AT_ONCE);
    let bytes = rewritten.try_fold(0, async |sum, bytes| Ok(sum + bytes)).await;
    disk.close().await;
    Ok(bytes?)
}

/// Overwrites the lost pages of a unit. It is written as a whole: a part would need the rest of a cold or shared unit.
async fn rewrite_unit(disk: &OpenVolume, offset: u64) -> Result<u64, VolumeError> {
    let end = disk.size_bytes().min(offset + UNIT_SIZE as u64);
    let pages = Vec::from_iter(
        (offset..end).step_by(PAGE_SIZE).map(|at| (at, (end - at).min(PAGE_SIZE as u64) as usize)),
    );
    let reads = future::join_all(pages.iter().map(|(at, length)| disk.read(*at, *length))).await;
    let (mut content, mut lost_bytes) = (Vec::new(), 0);
    for ((_, length), read) in pages.into_iter().zip(reads) {
        let zeroes = vec![0; length];
        match read {
            Ok(bytes) => {
                content.extend(bytes);
                continue;
            }
            Err(error) if matches!(error.code(), Code::PagesLost | Code::FragmentsLost) => {}
            // The whole block is lost, and is accepted with its group.
            Err(error) if error.code() == Code::BlocksLost => return Ok(0),
            Err(error) => return Err(error),
        }
        content.extend(zeroes);
        lost_bytes += length as u64;
    }
    if lost_bytes > 0 {
        disk.write_stable(offset, &content).await?;
    }
    Ok(lost_bytes)
}
