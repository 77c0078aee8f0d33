//! The planner: chooses the number of stores of a device, the core of each shard, and the shard of each store. It does no I/O.
//!
//! The start, `device add`, `doctor` and `tune` all use it. It prefers, in this order:
//! 1. a core to which no guest is pinned;
//! 2. a whole core, before the second thread of one that has a shard;
//! 3. the NUMA node of the disk, then its socket, and then those of the network card;
//! 4. a fast core. Only processors with one NUMA node have slow ones;
//! 5. a core that the node has now;
//! 6. a core outside of the wider sets to which guests are pinned;
//! 7. the last cores, because the first get most interrupts.
//!
//! Invariant: a shard gets a further store only when every other shard has as many, unless the operator has named its core.
//! One core limits a disk more than the way across sockets does.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::limits::SHARDS_MAX;

/// A core with this share of the highest speed counts as fast. Equal cores differ by some percent.
const FAST_PERCENT: u64 = 85;
/// One shard takes about an eighth of the operations of an NVMe, and 16 shards fill a link of 100 Gbit/s.
const STORES_PER_DRIVE_MAX: usize = 8;
const FAST_STORES_MAX: usize = 16;
/// Each store has a journal and reserves of its own. The planner makes no smaller ones.
const STORE_BYTES_MIN: u64 = 64 << 30;

/// A hardware thread that the cpuset of this process permits. The manual calls it a core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Thread {
    /// The kernel's number.
    pub number: usize,
    /// The index of its physical core.
    pub core: usize,
    pub numa_node: usize,
    /// Higher is faster. It has no unit.
    pub speed: u64,
    /// Whether the process has inherited it. `isolcpus` and `taskset` leave threads out.
    pub is_inherited: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Host {
    pub threads: Vec<Thread>,
    /// The socket of each NUMA node.
    pub sockets: BTreeMap<usize, usize>,
    /// The NUMA node of the network card.
    pub card: Option<usize>,
}

/// The place of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    pub numa_node: Option<usize>,
    /// The thread that the operator has named for it.
    pub thread: Option<usize>,
}

/// A capacity device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Drive {
    pub disk: Disk,
    /// One shard cannot keep it busy.
    pub is_fast: bool,
    pub size_bytes: u64,
    /// The number of stores that its format or the operator has fixed.
    pub stores: Option<u8>,
}

/// Returns the number of stores of each drive, for a node that may have `budget` shards.
pub fn divide(drives: &[Drive], budget: usize) -> Vec<u8> {
    let share = budget.min(FAST_STORES_MAX) / drives.iter().filter(|drive| drive.is_fast).count().max(1);
    let chosen = |drive: &Drive| {
        let most = if drive.is_fast { (drive.size_bytes / STORE_BYTES_MIN) as usize } else { 1 };
        share.min(most).clamp(1, STORES_PER_DRIVE_MAX) as u8
    };
    drives.iter().map(|drive| drive.stores.unwrap_or_else(|| chosen(drive))).collect()
}

/// The threads on which a thread of a guest may run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pin {
    pub pid: u32,
    pub threads: Vec<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Distance {
    SameNode,
    SameSocket,
    Unknown,
    OtherSocket,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish<'a> {
    /// One shard for each store. A single store gets a second one for its clients.
    Auto,
    /// Like `Auto`, but three quarters of the cores stay free for guests.
    /// The node has these threads now. It keeps at least as many, and changes them only for better ones.
    Modest(&'a [usize]),
    Named(&'a [usize]),
}

impl<'a> Wish<'a> {
    const fn present(self) -> &'a [usize] {
        if let Self::Modest(present) = self { present } else { &[] }
    }
}

impl Host {
    fn thread(&self, number: usize) -> Option<&Thread> {
        self.threads.iter().find(|thread| thread.number == number)
    }

    pub fn distance(&self, thread: &Thread, numa_node: Option<usize>) -> Distance {
        match numa_node.map(|node| (node, self.sockets.get(&node))) {
            Some((node, _)) if node == thread.numa_node => Distance::SameNode,
            None | Some((_, None)) => Distance::Unknown,
            Some((_, socket)) if socket == self.sockets.get(&thread.numa_node) => Distance::SameSocket,
            Some(_) => Distance::OtherSocket,
        }
    }

    /// Whether a guest must run on `cores`, although the host has others, and may use that of `thread`.
    pub fn competes(&self, pin: &Pin, thread: &Thread, cores: &[usize]) -> bool {
        let own = || pin.threads.iter().map(|number| self.thread(*number).map(|one| one.core));
        own().all(|core| core.is_some_and(|core| cores.contains(&core)))
            && own().any(|core| core == Some(thread.core))
            && self.threads.iter().any(|other| !pin.threads.contains(&other.number))
    }

    /// The threads that the planner may choose.
    fn candidates(&self, wish: Wish<'_>) -> impl Iterator<Item = &Thread> {
        self.threads
            .iter()
            .filter(move |thread| thread.is_inherited || wish.present().contains(&thread.number))
    }

    /// The number of shards among which fast drives are divided.
    pub fn budget(&self, wish: Wish<'_>) -> usize {
        let cores = BTreeSet::from_iter(self.candidates(wish).map(|thread| thread.core)).len();
        match wish {
            Wish::Auto => cores.div_ceil(4).max(cores.min(2)),
            Wish::Modest(present) => cores.div_ceil(4).max(present.len()),
            Wish::Named(numbers) => numbers.len(),
        }
    }

    /// Why the planner has given up a thread for the `chosen` ones.
    pub fn flaw(&self, number: usize, chosen: &[Thread], pins: &[Pin]) -> &'static str {
        let Some(thread) = self.thread(number) else { return "is offline, or outside of the cpuset" };
        if pins.iter().any(|pin| self.competes(pin, thread, &[thread.core])) {
            "has a pinned guest"
        } else if chosen.iter().any(|other| other.core == thread.core) {
            "is the second thread of another shard's core"
        } else if chosen.iter().any(|other| thread.speed * 100 < other.speed * FAST_PERCENT) {
            "is a slow one"
        } else {
            "is farther from the disks or the network card than others"
        }
    }

    /// Returns the thread of each shard.
    ///
    /// # Errors
    /// The number of a named thread that the host does not permit.
    pub fn choose(&self, wish: Wish<'_>, disks: &[Disk], pins: &[Pin]) -> Result<Vec<Thread>, usize> {
        let permitted = |number: usize| self.thread(number).copied().ok_or(number);
        let inherited = || self.candidates(wish);
        let useful = disks.len().clamp(2, SHARDS_MAX);
        let count = match wish {
            Wish::Named(numbers) => return numbers.iter().copied().map(permitted).collect(),
            Wish::Auto => useful,
            Wish::Modest(present) => useful.min(self.budget(wish)).max(present.len()),
        };
        let named = BTreeSet::from_iter(disks.iter().filter_map(|disk| disk.thread));
        let mut chosen = named.into_iter().take(SHARDS_MAX).map(permitted).collect::<Result<Vec<_>, _>>()?;
        let mut places =
            Vec::from_iter(disks.iter().filter(|disk| disk.thread.is_none()).map(|disk| disk.numa_node));
        places.sort_by_key(|place| (place.is_none(), *place));
        let card = self.card.or_else(|| disks.iter().find_map(|disk| disk.numa_node));
        let has_guest = |thread: &&Thread| pins.iter().any(|pin| self.competes(pin, thread, &[thread.core]));
        let taken = BTreeSet::from_iter(inherited().filter(has_guest).map(|thread| thread.number));
        let is_narrow = |pin: &&Pin| inherited().any(|thread| !pin.threads.contains(&thread.number));
        let used = BTreeSet::from_iter(pins.iter().filter(is_narrow).flat_map(|pin| &pin.threads));
        let fast = inherited().map(|thread| thread.speed).max().unwrap_or(0) * FAST_PERCENT;
        let left = count.saturating_sub(chosen.len());
        for index in 0..left {
            // With fewer shards than disks, each NUMA node gets its share of them.
            let place = places.get(index * places.len().max(left) / left).copied().flatten();
            let best = inherited().filter(|thread| !chosen.contains(thread)).min_by_key(|thread| {
                let is_shared = chosen.iter().any(|other| other.core == thread.core);
                let distances = [place, card].map(|node| self.distance(thread, node));
                let is_new = !wish.present().contains(&thread.number);
                let lesser = (
                    Reverse((thread.speed * 100).min(fast)),
                    is_new,
                    used.contains(&thread.number),
                    Reverse(thread.core),
                );
                (taken.contains(&thread.number), is_shared, distances, lesser)
            });
            chosen.extend(best);
        }
        chosen.sort_by_key(|thread| thread.number);
        Ok(chosen)
    }

    /// The threads for the kernel's workers of a shard: those of the shards on its NUMA node.
    ///
    /// A flush needs a worker, which would wait behind a shard that polls. So these use the node's other inherited threads.
    pub fn workers(&self, shards: &[Thread], shard: usize, is_polling: bool) -> Vec<usize> {
        let is_near = |thread: &&Thread| thread.numa_node == shards[shard].numa_node;
        let others = || {
            self.threads.iter().filter(|thread| is_polling && thread.is_inherited && !shards.contains(thread))
        };
        let choices =
            [others().filter(is_near).collect(), others().collect(), shards.iter().filter(is_near).collect()];
        let chosen: Vec<&Thread> =
            choices.into_iter().find(|threads: &Vec<_>| !threads.is_empty()).unwrap_or_default();
        chosen.into_iter().map(|thread| thread.number).collect()
    }

    /// Returns the shard of each disk. `loads`: the number of stores that each shard has; the new ones are added.
    pub fn assign(&self, shards: &[Thread], loads: &mut [usize], disks: &[Disk]) -> Vec<usize> {
        let mut result = vec![None; disks.len()];
        for _ in disks {
            let waiting = disks.iter().enumerate().filter(|(index, _)| result[*index].is_none());
            let pairs = waiting.flat_map(|disk| shards.iter().enumerate().map(move |shard| (disk, shard)));
            let best = pairs.min_by_key(|((_, disk), (shard, thread))| {
                (disk.thread != Some(thread.number), loads[*shard], self.distance(thread, disk.numa_node))
            });
            let ((disk, _), (shard, _)) = best.expect("a process has a shard");
            result[disk] = Some(shard);
            loads[shard] += 1;
        }
        result.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests;
