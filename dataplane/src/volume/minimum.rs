//! Minimums: notices when a volume gets fewer operations than it was promised.
//!
//! Its requests are then urgent, and primaries pause rebuilds, scrubs and moves for them.
//! Only the time counts in which the volume has requests in flight: an idle client is not behind.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use xsan_formats::ids::VolumeId;
use xsan_formats::map::ClusterMap;

use crate::hash::DeterministicMap;

/// A volume is behind when it lacks the operations of this time.
const BEHIND_NS: u64 = 50_000_000;
/// An earlier lack counts up to this time, so that it ends soon after its cause.
const LACK_MAX_NS: u64 = 500_000_000;

/// The accounts of all shards. A volume has one, because its operations on all shards count together.
#[derive(Clone, Default)]
pub struct Accounts(Arc<Mutex<DeterministicMap<VolumeId, Weak<Mutex<Account>>>>>);

/// The volumes with a minimum that clients of this shard use.
#[derive(Clone, Default)]
pub(super) struct Minimums {
    all: Accounts,
    own: Rc<RefCell<DeterministicMap<VolumeId, Arc<Mutex<Account>>>>>,
}

#[derive(Clone, Copy, Default)]
struct Account {
    /// The time that the missing operations may take at the promised rate.
    lack_ns: u64,
    /// When the last operation ended.
    last_ns: u64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Accounts {
    fn of(&self, volume: VolumeId) -> Arc<Mutex<Account>> {
        let mut all = lock(&self.0);
        all.retain(|_, account| account.strong_count() > 0);
        let account = all.get(&volume).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(volume, Arc::downgrade(&account));
        account
    }
}

impl Minimums {
    pub fn new(all: Accounts) -> Self {
        Self { all, own: Rc::default() }
    }

    pub fn on_map(&self, map: &ClusterMap) {
        self.own.borrow_mut().retain(|volume, _| map.volumes.contains_key(volume));
    }

    /// Counts an operation of a volume that was promised `iops_min` operations a second.
    pub fn on_done(&self, volume: VolumeId, iops_min: u64, started_ns: u64, now_ns: u64) {
        let mut accounts = self.own.borrow_mut();
        if iops_min == 0 {
            if !accounts.is_empty() {
                accounts.remove(&volume);
            }
            return;
        }
        let mut account = lock(accounts.entry(volume).or_insert_with(|| self.all.of(volume)));
        let busy_ns = now_ns.saturating_sub(started_ns.max(account.last_ns));
        let cost_ns = 1_000_000_000 / iops_min;
        account.lack_ns = (account.lack_ns + busy_ns).saturating_sub(cost_ns).min(LACK_MAX_NS);
        account.last_ns = account.last_ns.max(now_ns);
    }

    /// Whether the volume is behind its minimum.
    pub fn is_behind(&self, volume: VolumeId) -> bool {
        let accounts = self.own.borrow();
        !accounts.is_empty() && accounts.get(&volume).is_some_and(|account| lock(account).lack_ns > BEHIND_NS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;
    const VOLUME: VolumeId = VolumeId(1);

    /// Runs operations of `took_ms` one after the other, with pauses, for a second.
    fn run(minimums: &Minimums, from_ms: u64, took_ms: u64, pause_ms: u64) {
        let mut now = from_ms * MS;
        while now < (from_ms + 1000) * MS {
            minimums.on_done(VOLUME, 500, now, now + took_ms * MS);
            now += (took_ms + pause_ms) * MS;
        }
    }

    #[test]
    fn only_slow_operations_put_a_volume_behind() {
        let minimums = Minimums::default();
        run(&minimums, 0, 1, 0);
        assert!(!minimums.is_behind(VOLUME), "1000 operations a second");
        run(&minimums, 1000, 1, 99);
        assert!(!minimums.is_behind(VOLUME), "the client wants only 10 a second");
        run(&minimums, 2000, 4, 0);
        assert!(minimums.is_behind(VOLUME), "250 operations a second");
        run(&minimums, 3000, 1, 0);
        assert!(!minimums.is_behind(VOLUME), "it has caught up");
    }

    #[test]
    fn operations_at_the_same_time_count_once() {
        let minimums = Minimums::default();
        for round in 0..200 {
            (0..8).for_each(|_| minimums.on_done(VOLUME, 500, round * 10 * MS, (round + 1) * 10 * MS));
        }
        assert!(!minimums.is_behind(VOLUME), "800 operations a second");
        minimums.on_done(VOLUME, 0, 0, 0);
        assert!(minimums.own.borrow().is_empty(), "the minimum was removed");
    }

    #[test]
    fn the_operations_of_all_shards_count_together() {
        let all = Accounts::default();
        let shards = [Minimums::new(all.clone()), Minimums::new(all)];
        for round in 0..300 {
            shards.iter().for_each(|shard| shard.on_done(VOLUME, 500, round * 3 * MS, (round + 1) * 3 * MS));
        }
        assert!(!shards[0].is_behind(VOLUME), "each shard has 333 operations a second");
    }
}
