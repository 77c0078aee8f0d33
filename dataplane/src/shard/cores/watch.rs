//! Compares the plan with the kernel's state while the node runs, and pins a shard again that has lost its core.
//!
//! It has a thread of its own, because `/proc` may block. Shard 0 sends its report with each status.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::Pid;
use rustix::thread::sched_setaffinity;
use xsan_common::config::Numa;
use xsan_common::host::cores::list_of;
use xsan_common::host::process;
use xsan_formats::proto::{CoreReport, DevicePlace, NumaNode, ShardPlace};

use super::plan::Thread;
use super::{Cores, host};
use crate::disk::buffers::BufferPool;
use crate::disk::os;

const INTERVAL: Duration = Duration::from_secs(2);
/// Guests and memory are examined in one of this many intervals.
const INTERVALS_PER_SURVEY: u64 = 5;
/// Pages of a shard's buffers whose NUMA node is looked up.
const SAMPLES: usize = 100;

pub(super) struct Watched {
    report: Mutex<CoreReport>,
    /// The thread and the buffers of each shard that has started.
    shards: Mutex<Vec<(usize, Pid, &'static BufferPool)>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Watched {
    pub fn new(host: &super::plan::Host, shards: &[Thread]) -> Self {
        let numa_nodes = host.sockets.iter().map(|(node, socket)| {
            let own = host.threads.iter().filter(|thread| thread.numa_node == *node);
            let numbers = Vec::from_iter(BTreeSet::from_iter(own.map(|thread| thread.number)));
            NumaNode { number: *node as u32, socket: *socket as u32, cores: list_of(&numbers) }
        });
        let place = |thread: &Thread| ShardPlace {
            core: thread.number as u32,
            numa_node: thread.numa_node as u32,
            ..ShardPlace::default()
        };
        let report = CoreReport {
            numa_nodes: numa_nodes.collect(),
            shards: shards.iter().map(place).collect(),
            card_numa_node: host.card.map(|node| node as u32),
        };
        Self { report: Mutex::new(report), shards: Mutex::default() }
    }

    /// Call it on the shard's thread.
    pub fn add(&self, shard: usize, pool: &'static BufferPool) {
        lock(&self.shards).push((shard, rustix::thread::gettid(), pool));
    }
}

impl Cores {
    pub fn report(&self) -> CoreReport {
        lock(&self.watched.report).clone()
    }

    /// Replaces the devices of all shards in the report.
    pub(super) fn report_devices(&self, devices: Vec<(usize, DevicePlace)>) {
        let mut report = lock(&self.watched.report);
        report.shards.iter_mut().for_each(|shard| shard.devices.clear());
        devices.into_iter().for_each(|(shard, device)| report.shards[shard].devices.push(device));
    }

    /// Watches until the process ends.
    pub fn watch(&self) {
        let cores = Vec::from_iter(self.shards.iter().map(|thread| thread.core));
        for round in (0..INTERVALS_PER_SURVEY).cycle() {
            let pins = (round == 0).then(host::pins);
            let started = lock(&self.watched.shards).clone();
            for (shard, id, pool) in started {
                let thread = &self.shards[shard];
                let runs_on = keep_pinned(id, thread.number);
                let survey = pins.as_ref().map(|pins| {
                    let rivals = pins.iter().filter(|pin| self.host.competes(pin, thread, &cores));
                    (
                        BTreeSet::from_iter(rivals.filter_map(|pin| process::guest_name(pin.pid))),
                        self.far_percent(thread, pool),
                    )
                });
                let place = &mut lock(&self.watched.report).shards[shard];
                place.runs_on = runs_on;
                if let Some((guests, far_percent)) = survey {
                    (place.guests, place.far_memory_percent) = (guests.into_iter().collect(), far_percent);
                }
            }
            std::thread::sleep(INTERVAL);
        }
    }

    /// The share of a shard's buffers on other NUMA nodes. `None`: it is unknown, or does not matter.
    fn far_percent(&self, thread: &Thread, pool: &BufferPool) -> Option<u32> {
        if self.numa == Numa::Off || self.host.sockets.len() < 2 {
            return None;
        }
        let (base, bytes) = pool.arena();
        let nodes =
            os::numa_nodes(&Vec::from_iter((0..SAMPLES).map(|index| base.addr() + bytes / SAMPLES * index)));
        let far = nodes.iter().filter(|node| **node != thread.numa_node).count();
        (100 * far).checked_div(nodes.len()).map(|percent| percent as u32)
    }
}

/// Returns the cores of a shard that cannot get its own again.
fn keep_pinned(id: Pid, core: usize) -> Option<String> {
    let present = host::threads_of(Some(id)).ok().filter(|present| *present != [core])?;
    let runs_on = list_of(&present);
    if sched_setaffinity(Some(id), &host::set_of([core])).is_err() {
        return Some(runs_on);
    }
    tracing::warn!(core, runs_on, "a shard had lost its core, and is pinned to it again");
    None
}
