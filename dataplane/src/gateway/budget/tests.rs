use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Context;

use super::*;

const LARGE: usize = crate::disk::buffers::CHUNK_BYTES;
/// The largest slots that all connections share.
const LARGE_SLOTS: usize = 12;

fn poll<T>(future: Pin<&mut impl Future<Output = T>>) -> Option<T> {
    match future.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}

fn now<T>(future: impl Future<Output = T>) -> Option<T> {
    poll(pin!(future))
}

fn share() -> Rc<Share> {
    let share = Share::new(BufferPool::anonymous(32 * LARGE), 4 * LARGE, Arc::default());
    assert_eq!(share.classes[1].bytes_max, LARGE_SLOTS * LARGE);
    share
}

fn large(count: usize) -> Slots {
    Slots::new(count, LARGE)
}

/// Takes permits of one large slot each until the budget admits no more.
fn fill(budget: &Rc<Budget>) -> Vec<Permit> {
    std::iter::from_fn(|| now(budget.admit(large(1)))).collect()
}

#[test]
fn slots_and_operations_are_both_bounded() {
    let small = |count| Slots::new(count, 1);
    let budget = Budget::new(10 * slot_bytes(1), 3, share());
    let mut first = now(budget.admit(small(6))).unwrap();
    assert!(budget.holds_buffers());
    assert!(now(budget.admit(small(6))).is_none(), "a slot counts whole, however few bytes it holds");
    let second = now(budget.admit(small(4))).unwrap();
    first.release_slots();
    let third = now(budget.admit(small(6))).unwrap();
    assert!(now(budget.admit(Slots::NONE)).is_none(), "three operations are in flight");
    assert!(now(budget.idle()).is_none());
    drop((first, second, third));
    assert!(now(budget.idle()).is_some());
    assert!(!budget.holds_buffers());
}

#[test]
fn an_operation_larger_than_the_budget_runs_alone() {
    let share = share();
    let budget = Budget::new(1, 3, share.clone());
    let small = now(budget.admit(Slots::new(1, 1))).unwrap();
    assert!(now(budget.admit(large(1))).is_none());
    drop(small);
    let larger = now(budget.admit(large(LARGE_SLOTS + 1))).unwrap();
    let other = Budget::new(usize::MAX, 3, share);
    assert!(now(other.admit(large(1))).is_none());
    assert!(now(other.admit(Slots::new(1, 1))).is_some(), "another class has free slots");
    drop(larger);
    assert_eq!((budget.bytes.get(), budget.operations.get()), (0, 0));
    assert!(now(other.admit(large(1))).is_some());
}

/// One client that read none of its replies could hold every large buffer of its shard.
#[test]
fn one_connection_gets_three_quarters_and_two_a_third_each() {
    let share = share();
    let budget = || Budget::new(usize::MAX, 256, share.clone());
    let (first, second) = (budget(), budget());
    let mut held = fill(&first);
    assert_eq!(held.len(), LARGE_SLOTS * 3 / 4);
    let others = fill(&second);
    assert_eq!(others.len(), 2);
    held.truncate(4);
    assert_eq!(others.len() + fill(&second).len(), 4);
    assert!(now(budget().admit(large(1))).is_some(), "some slots are always left for the next connection");
}

/// One connection got 6 reads of 256 KiB to the devices, and 26 of 32 KiB.
#[test]
fn one_connection_keeps_many_disks_busy_with_the_default_memory() {
    let bytes_max = crate::gateway::nbd::Options::default().bytes_in_flight_max;
    let budget = Budget::new(bytes_max, 256, Share::new(BufferPool::anonymous(64 << 20), 0, Arc::default()));
    let depth =
        |length| Vec::from_iter(std::iter::from_fn(|| now(budget.admit(Slots::new(1, length))))).len();
    assert_eq!([4, 32, 64, 256, 1024].map(|kib| depth(kib << 10)), [256, 204, 256, 69, 17]);
}

#[test]
fn a_large_write_passes_few_buffers_that_are_scattered_over_all_chunks() {
    let share = share();
    let all = Vec::from_iter(std::iter::from_fn(|| share.pool.alloc_for(Claim::Client, LARGE / 16)));
    let _stuck = Vec::from_iter(all.into_iter().step_by(16));
    assert!(share.pool.alloc_for(Claim::Client, LARGE).is_none());
    let permit = now(Budget::new(usize::MAX, 256, share.clone()).admit(large(1))).unwrap();
    assert!(now(permit.buffer(LARGE)).is_some());
}

#[test]
fn starving_connections_are_served_first_and_in_order() {
    let share = share();
    let budget = || Budget::new(usize::MAX, 256, share.clone());
    let all: Vec<_> = (0..LARGE_SLOTS).map(|_| budget()).collect();
    let mut held: Vec<_> = all.iter().map(|one| now(one.admit(large(1))).unwrap()).collect();
    let (first, second) = (budget(), budget());
    let mut wide = Box::pin(first.admit(large(4)));
    let mut narrow = Box::pin(second.admit(large(1)));
    assert!(poll(wide.as_mut()).is_none() && poll(narrow.as_mut()).is_none());
    held.truncate(LARGE_SLOTS - 2);
    assert!(poll(narrow.as_mut()).is_none(), "free slots are kept for the first in the queue");
    assert!(now(all[0].admit(large(1))).is_none(), "a connection that holds slots must wait too");
    held.truncate(LARGE_SLOTS - 4);
    assert!(poll(narrow.as_mut()).is_none());
    let _taken = poll(wide.as_mut()).unwrap();
    assert!(poll(narrow.as_mut()).is_none());
    held.pop();
    assert!(poll(narrow.as_mut()).is_some());
    assert_eq!(share.counters.pool_waits.load(Ordering::Relaxed), 3);
}

#[test]
fn a_connection_that_leaves_the_queue_lets_the_next_in() {
    let share = share();
    let budget = || Budget::new(usize::MAX, 256, share.clone());
    let all: Vec<_> = (0..LARGE_SLOTS).map(|_| budget()).collect();
    let mut held: Vec<_> = all.iter().map(|one| now(one.admit(large(1))).unwrap()).collect();
    let (gone, next) = (budget(), budget());
    let mut wide = Box::pin(gone.admit(large(4)));
    let mut narrow = Box::pin(next.admit(large(1)));
    assert!(poll(wide.as_mut()).is_none() && poll(narrow.as_mut()).is_none());
    held.pop();
    assert!(poll(narrow.as_mut()).is_none());
    drop(wide);
    assert!(poll(narrow.as_mut()).is_some());
    assert!(share.classes[1].starving.borrow().is_empty());
}

#[test]
fn a_jam_gives_each_starving_connection_one_operation_while_spare_slots_last() {
    let share = share();
    let budget = || Budget::new(usize::MAX, 256, share.clone());
    let _held: Vec<_> = (0..LARGE_SLOTS).map(|_| now(budget().admit(large(1))).unwrap()).collect();
    let (first, second) = (budget(), budget());
    let mut waiting = Box::pin(first.admit(large(2)));
    for _ in 0..2 {
        assert!(poll(waiting.as_mut()).is_none());
        share.check_jams();
    }
    let spare = poll(waiting.as_mut()).unwrap();
    assert!(!std::ptr::eq(now(spare.buffer(LARGE)).unwrap().pool(), share.pool));
    assert!(now(first.admit(large(1))).is_none(), "it has one operation already");
    assert!(now(second.admit(large(2))).is_none(), "one of three spare slots is left");
    drop(spare);
    assert!(now(second.admit(large(2))).is_some());
    (0..share::JAM_CHECKS).for_each(|_| share.check_jams());
    assert!(now(second.admit(large(1))).is_none(), "the jam has ended");
}

#[test]
fn the_second_queue_of_a_disk_with_spare_memory_holds_up_no_other_connection() {
    let share = share();
    let budget = || Budget::new(usize::MAX, 256, share.clone());
    let _held: Vec<_> = (0..LARGE_SLOTS).map(|_| now(budget().admit(large(1))).unwrap()).collect();
    let (disk, other) = (budget(), budget());
    let mut queues = [Box::pin(disk.admit(large(1))), Box::pin(disk.admit(large(1)))];
    assert!(queues.iter_mut().all(|queue| poll(queue.as_mut()).is_none()));
    (0..2).for_each(|_| share.check_jams());
    let _spare = poll(queues[0].as_mut()).unwrap();
    assert!(poll(queues[1].as_mut()).is_none());
    assert!(now(other.admit(large(1))).is_some());
}

/// While some connection starved, each wait of another one left an entry.
#[test]
fn lasting_overload_lists_each_connection_once() {
    let share = share();
    let [first, second, starving] = [(); 3].map(|()| Budget::new(usize::MAX, 256, share.clone()));
    let _held = (fill(&first), now(second.admit(large(3))).unwrap());
    let mut waiting = pin!(starving.admit(large(1)));
    assert!(poll(waiting.as_mut()).is_none());
    (0..100).for_each(|_| assert!(now(first.admit(large(1))).is_none()));
    assert_eq!(share.classes[1].waiter_count(), 1);
}
