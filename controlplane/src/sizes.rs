//! Tells the guests of this host the new sizes of their volumes.
//!
//! Runs on hosts with `xsan-libvirt`. Disks in shared memory get their new size from the data process.
//!
//! QEMU reads the size of an NBD export only when it connects. So its session is ended at a moment when it waits for
//! nothing, and QEMU connects again by itself. A request that crosses this moment may fail.
//! So this is done only for volumes that one guest owns, and which pauses instead of getting an I/O error.

use std::time::Duration;

use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::{Access, Volume};
use xsan_protocol::proto;
use xsan_protocol::proto::link_message::Body;

use crate::api::{Context, guests};
use crate::libvirt;

/// QEMU connects for its next request. An idle guest may write nothing for half a minute.
const ATTEMPTS: u32 = 60;
const PAUSE: Duration = Duration::from_secs(1);
/// All data processes know a new size after this time.
const MAP_WAIT: Duration = Duration::from_millis(200);

/// Follows the sizes of volumes for ever.
pub async fn follow(context: Context) {
    let mut states = context.handle.watch_state();
    let mut known = states.borrow_and_update().map().volumes.clone();
    while states.changed().await.is_ok() {
        let now = states.borrow_and_update().map().volumes.clone();
        for (old, new) in now.changes_since(&known).filter_map(|(old, new)| old.zip(new)) {
            // QEMU would cut the file of a pool to the size that it receives. So it receives larger sizes only.
            if old.size_bytes < new.size_bytes && new.attached_nodes.contains(&context.handle.node()) {
                tokio::spawn(tell(context.clone(), new.id, new.size_bytes));
            }
        }
        known = now;
    }
}

/// Tells all guests of this host that use the volume. Ends early if the size changes again.
async fn tell(context: Context, id: VolumeId, size_bytes: u64) {
    tokio::time::sleep(MAP_WAIT).await;
    let mut told = Vec::new();
    for _ in 0..ATTEMPTS {
        // A file that a program extends grows many times a second. libvirt is asked only after the last time.
        let state = context.handle.state();
        if state.map().volumes.get(&id).is_none_or(|volume| volume.size_bytes != size_bytes) {
            return;
        }
        let guests = guests::local(&context).await.guests;
        let started = guests.iter().filter(|guest| matches!(guest.state.as_str(), "running" | "paused"));
        let (mut must_renew, mut is_paused) = (false, false);
        let mut disks = Vec::new();
        for guest in started {
            disks.extend(guest.disks.iter().map(|disk| (guest, disk)));
        }
        for (guest, disk) in disks {
            // The size is read again just before each use.
            let state = context.handle.state();
            let volume = state.map().volumes.get(&id).filter(|volume| volume.size_bytes == size_bytes);
            let Some(volume) = volume else { return };
            let place = (guest.name.clone(), disk.target.clone());
            if disk.volume != volume.name || told.contains(&place) || !can_tell(volume, disk) {
                continue;
            }
            // The end of its session may have paused the guest. It connects again only when it runs.
            if guest.state == "paused" {
                is_paused = true;
                continue;
            }
            let size = size_bytes.to_string();
            match libvirt::run(&["resize", &guest.name, &disk.target, &size]).await {
                Ok(_) => {
                    tracing::info!(
                        volume = volume.name,
                        guest = guest.name,
                        size_bytes,
                        "a guest has the new size"
                    );
                    told.push(place);
                }
                Err(error) => {
                    tracing::debug!(%error, guest = guest.name, "a guest does not have the new size yet");
                    must_renew = true;
                }
            }
        }
        if must_renew {
            context.link.tell(Body::RenewSessions(proto::RenewSessions { volume: id.0 }));
        } else if !is_paused {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
    tracing::warn!(
        volume = id.0,
        size_bytes,
        "a guest does not take the new size; it has it after its next start"
    );
}

fn can_tell(volume: &Volume, disk: &proto::GuestDisk) -> bool {
    match disk.bus.as_str() {
        "nbd" => volume.access == Access::Exclusive && disk.pauses,
        "file" => true,
        _ => false,
    }
}
