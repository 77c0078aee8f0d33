//! The planner: chooses the core of each shard, and the shard of each store. It does no I/O.
//!
//! The start, `device add` and `doctor` all use it. It prefers, in this order:
//! 1. a core to which no guest is pinned;
//! 2. a whole core, before the second thread of one that has a shard;
//! 3. the NUMA node of the disk, then its socket, and then those of the network card;
//! 4. a fast core. Only processors with one NUMA node have slow ones;
//! 5. a core outside of the wider sets to which guests are pinned;
//! 6. the last cores, because the first get most interrupts.
//!
//! Invariant: a shard gets a further store only when every other shard has as many, unless the operator has named its core.
//! One core limits a disk more than the way across sockets does.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::limits::SHARDS_MAX;

/// A core with this share of the highest speed counts as fast. Equal cores differ by some percent.
const FAST_PERCENT: u64 = 85;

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

/// A capacity device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    pub numa_node: Option<usize>,
    /// The thread that the operator has named for it.
    pub thread: Option<usize>,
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
    /// One shard for each disk. A single disk gets a second one for its clients.
    Auto,
    /// Like `Auto`, but three quarters of the cores stay free for guests.
    Modest,
    Named(&'a [usize]),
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

    /// Returns the thread of each shard.
    ///
    /// # Errors
    /// The number of a named thread that the host does not permit.
    pub fn choose(&self, wish: Wish<'_>, disks: &[Disk], pins: &[Pin]) -> Result<Vec<Thread>, usize> {
        let permitted = |number: usize| self.thread(number).copied().ok_or(number);
        let inherited = || self.threads.iter().filter(|thread| thread.is_inherited);
        let useful = disks.len().clamp(2, SHARDS_MAX);
        let count = match wish {
            Wish::Named(numbers) => return numbers.iter().copied().map(permitted).collect(),
            Wish::Auto => useful,
            Wish::Modest => {
                useful.min(BTreeSet::from_iter(inherited().map(|one| one.core)).len().div_ceil(4))
            }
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
        let fast = inherited().map(|thread| thread.speed).max().unwrap_or(0) * FAST_PERCENT / 100;
        let left = count.saturating_sub(chosen.len());
        for index in 0..left {
            // With fewer shards than disks, each NUMA node gets its share of them.
            let place = places.get(index * places.len().max(left) / left).copied().flatten();
            let best = inherited().filter(|thread| !chosen.contains(thread)).min_by_key(|thread| {
                let is_shared = chosen.iter().any(|other| other.core == thread.core);
                let distances = [place, card].map(|node| self.distance(thread, node));
                let lesser =
                    (Reverse(thread.speed.min(fast)), used.contains(&thread.number), Reverse(thread.core));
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
