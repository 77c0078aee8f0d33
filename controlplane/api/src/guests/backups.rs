//! Describes a guest to its backup, and takes the snapshots of that backup while the guest is frozen.

use std::time::Duration;

use tokio::time::timeout;
use xsan_control_core::state::ClusterState;
use xsan_control_guests::libvirt;
use xsan_control_guests::messages::{Guest, Request, State};
use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::proto::{self, CapturedGuest, CapturedImage, GuestRecord, GuestState, HoldMode};
use xsan_trust::Caller;

use super::orders::current;
use crate::Context;
use crate::dispatch::handlers;
use crate::error::ApiError;
use crate::snapshot::{self, Taker};

/// The guest first writes its caches. If its agent takes longer, the backup goes on without it.
const FREEZE_WAIT: Duration = Duration::from_secs(60);
/// After this time, the record stands in for libvirtd.
const LIBVIRT_WAIT: Duration = Duration::from_secs(8);

handlers! {
    CaptureGuest => |node, r, by| capture(node, &by.caller, r).await;
    DescribeHost => |node, _| Ok(describe_host(node));
}

fn describe_host(context: &Context) -> proto::DescribeHostReply {
    let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    proto::DescribeHostReply {
        node: context.handle.state().node_name(context.handle.node()),
        host_name: host_name.trim().to_owned(),
        nbd_socket: context.directories.data().join("nbd.sock").to_string_lossy().into_owned(),
        pool_directory: context.guests.pool_root().unwrap_or_default().to_string_lossy().into_owned(),
    }
}

fn from_record(state: &ClusterState, record: &GuestRecord) -> CapturedGuest {
    let images = record.seen().images.iter().filter_map(|image| {
        Some(CapturedImage {
            volume: state.map().volumes.get(&VolumeId(image.volume))?.name.clone(),
            id: image.volume,
            target: image.target.clone(),
            is_written: !image.is_backing && !image.is_read_only,
        })
    });
    let not_frozen = match record.seen().state() {
        GuestState::Off if state.runs_of(record).is_empty() => String::new(),
        _ => format!("libvirt at {} does not answer for it", state.node_name(NodeId(record.node))),
    };
    CapturedGuest {
        name: record.name().to_owned(),
        uuid: record.uuid.clone(),
        definition: record.definition().unwrap_or_default().to_owned(),
        images: images.collect(),
        local_disks: Vec::new(),
        not_frozen,
    }
}

/// Adds the facts that only libvirt has. The record may lag, and lacks the disks of the next start.
fn add_present(context: &Context, record: &GuestRecord, guest: &Guest, captured: &mut CapturedGuest) {
    let (state, paths) = (context.handle.state(), context.guests.paths());
    let all = Guest { disks: [&guest.disks[..], &guest.next_disks].concat(), ..guest.clone() };
    captured.images.extend(paths.uses(state.map(), &all).iter().map(|one| CapturedImage {
        volume: one.volume.name.clone(),
        id: one.volume.id.0,
        target: one.disk.target.clone(),
        is_written: one.mode != HoldMode::Read,
    }));
    let local = guest.disks.iter().filter(|disk| !disk.is_empty && !paths.is_whole(state.map(), disk));
    captured.local_disks = local.map(|disk| disk.target.clone()).collect();
    captured.not_frozen = match guest.state {
        // This host could not thaw a guest that has left it.
        _ if record.moving().is_some() || state.runs_of(record).len() > 1 => "it migrates".to_owned(),
        State::ShutOff if guest.has_saved_memory => "it is saved, and a backup has no memory".to_owned(),
        State::ShutOff if !state.runs_of(record).is_empty() => "it starts or stops".to_owned(),
        State::ShutOff | State::Running => String::new(),
        other => format!("it is {}", other.name()),
    };
}

async fn capture(
    context: &Context,
    caller: &Caller,
    proto::CaptureGuestRequest { guest, snapshots: names }: proto::CaptureGuestRequest,
) -> Result<CapturedGuest, ApiError> {
    let (record, real) = (current(context, &guest).await?, context.handle.for_real().await);
    let (mut captured, mut is_running) = (from_record(&context.handle.state(), &record), false);
    let ask = async {
        let guest = libvirt::describe(&record.uuid, false).await.ok()??;
        let request = Request::WholeDefinition { guest: record.uuid.clone() };
        Some((guest, libvirt::change::<String>(real, request).await.ok()?))
    };
    if record.node == context.handle.node().0
        && let Ok(Some((guest, definition))) = timeout(LIBVIRT_WAIT, ask).await
    {
        add_present(context, &record, &guest, &mut captured);
        (captured.definition, is_running) = (definition, guest.state == State::Running);
    }
    if names.is_empty() {
        return Ok(captured);
    }
    let mut frozen = None;
    if is_running && captured.not_frozen.is_empty() {
        match timeout(FREEZE_WAIT, context.guests.freeze(real, &record.uuid)).await {
            Ok(Ok(done)) => frozen = Some(done),
            Ok(Err(error)) => captured.not_frozen = error.to_string(),
            Err(_) => captured.not_frozen = format!("its agent needs more than {} s", FREEZE_WAIT.as_secs()),
        }
    }
    let taker = Taker::of(context, caller, &names);
    let taken =
        snapshot::take(context, proto::CreateSnapshotsRequest { names, content_id: 0 }, taker).await?;
    if let Some(frozen) = frozen
        && let Err(error) = frozen.thaw().await
    {
        captured.not_frozen = error.to_string();
    }
    snapshot::flush(context, &taken).await?;
    Ok(captured)
}
