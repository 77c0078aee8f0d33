//! Gives the guests of this host the new size of a volume that an operator has enlarged.
//!
//! Disks in shared memory get their new size from the data process.
//!
//! QEMU reads the size of an NBD export only when it connects. So its session is ended at a moment when it waits for
//! nothing, and QEMU connects again by itself. A request that crosses this moment may fail.
//! So this is done only for volumes that one guest owns, and which pauses instead of getting an I/O error.
//!
//! Invariants
//! - Only raw disks get a size. The size of any other image is not that of its disk, and QEMU would cut the disk.
//! - No disk becomes smaller, and a file that grew through a write changes no disk.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Access;

use super::disks::Use;
use super::messages::{RAW, Request, Source, State};
use super::{Guests, TICK, libvirt};

/// QEMU connects for its next request. An idle guest may write nothing for a long time, so attempts become rarer.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
const QUICK_ATTEMPTS: u32 = 30;
/// After a start of the node, all disks of its host are compared. Each request is a process.
static REQUESTS: Semaphore = Semaphore::const_new(8);
/// libvirt passes a size to QEMU within this time, or gives up.
const PASS_MAX: Duration = Duration::from_secs(35);

/// The volumes whose size libvirt may still pass to QEMU, with the time of the request.
#[derive(Default)]
pub struct Enlarged(Mutex<HashMap<VolumeId, Instant>>);

impl Enlarged {
    fn lock(&self) -> MutexGuard<'_, HashMap<VolumeId, Instant>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, since| since.elapsed() < PASS_MAX);
        all
    }
}

/// A disk by its guest's UUID, the number of the start, and its name; and its volume with the size.
type Key = (String, u32, String, VolumeId, u64);

fn can_enlarge(one: &Use<'_>) -> bool {
    let is_reachable = match one.source {
        Source::NbdSocket { .. } | Source::NbdHost { .. } => {
            one.volume.access == Access::Exclusive && one.disk.pauses
        }
        Source::File(_) => true,
        Source::VhostUser(_) | Source::Other => false,
    };
    is_reachable && one.is_top && one.disk.format == RAW && !one.disk.is_read_only
}

impl Guests {
    /// Whether QEMU may get a size for this volume that is no longer the present one.
    pub(super) fn enlarges(&self, id: VolumeId) -> bool {
        self.enlarged.lock().contains_key(&id)
    }

    /// Compares each disk with its volume once for every size, also for sizes from before a restart of the node.
    pub(super) async fn follow_sizes(self) {
        let mut tasks: HashMap<Key, JoinHandle<()>> = HashMap::new();
        loop {
            let report = self.wait_for_guests().await;
            let (state, paths, mut earlier) = (self.handle.state(), self.paths(), std::mem::take(&mut tasks));
            for guest in &report.host.guests {
                for one in paths.uses(state.map(), guest) {
                    let (id, size_bytes, target) = (one.volume.id, one.volume.size_bytes, &one.disk.target);
                    let key = (guest.uuid.clone(), guest.id, target.clone(), id, size_bytes);
                    if let Some(task) = earlier
                        .remove(&key)
                        .filter(|task| task.is_finished() || guest.state == State::Running)
                    {
                        tasks.insert(key, task);
                    } else if guest.state == State::Running
                        && can_enlarge(&one)
                        && !state.properties().has_grown(id)
                    {
                        let (guest, target, source) =
                            (guest.uuid.clone(), target.clone(), one.source.clone());
                        let request = Request::Enlarge { guest, target, source, size_bytes };
                        tasks.insert(key, tokio::spawn(self.clone().enlarge(id, request)));
                    }
                }
            }
            earlier.values().for_each(JoinHandle::abort);
            tokio::time::sleep(TICK).await;
        }
    }

    async fn enlarge(self, id: VolumeId, request: Request) {
        let Request::Enlarge { guest, source, size_bytes, .. } = &request else {
            unreachable!("see the caller")
        };
        // All data processes know the new size after this time.
        tokio::time::sleep(TICK).await;
        for attempt in 1.. {
            let permit = REQUESTS.acquire().await;
            // QEMU would cut a file that has grown further.
            let is_due =
                self.handle.state().map().volumes.get(&id).is_some_and(|now| now.size_bytes == *size_bytes);
            let is_running = self.report().is_some_and(|report| {
                report.host.guests.iter().any(|known| known.uuid == *guest && known.state == State::Running)
            });
            if !is_due {
                return;
            }
            // The end of its session may have paused the guest. It connects again only when it runs.
            if is_running {
                self.enlarged.lock().insert(id, Instant::now());
                let result = libvirt::call::<()>(request.clone()).await;
                self.enlarged.lock().remove(&id);
                let Err(error) = result else { return };
                if attempt == QUICK_ATTEMPTS {
                    tracing::warn!(volume = %id, guest, %error, "a guest does not have the new size of its disk yet");
                }
                if !matches!(source, Source::File(_)) {
                    self.link.renew_sessions(self.handle.for_real().await, id);
                }
            }
            drop(permit);
            tokio::time::sleep(if attempt < QUICK_ATTEMPTS || !is_running { PAUSE } else { PAUSE_MAX }).await;
        }
    }
}
