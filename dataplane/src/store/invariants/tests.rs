//! Each test breaks one relation in a sound store, and expects the check to name it.

use xsan_formats::ids::{GroupId, PoolId, Seq};
use xsan_formats::units::PageRange;

use crate::store::Store;
use crate::store::operations::DeviceOperation;
use crate::store::reserve::Reservation;
use crate::store::tests::rig::{Rig, key};
use crate::testing::assert_breaks;

const GROUP: GroupId = GroupId::new(PoolId(1), 0);

/// Block 0 is destaged, block 1 is applied and in the journal, and two entries of block 2 are pending.
fn breaks(invariant: &str, damage: impl FnOnce(&mut Store)) {
    let (mut rig, pages) = (Rig::new(1, false), PageRange::new(3, 2));
    rig.write_through(GROUP, key(0), pages, 1);
    rig.idle();
    rig.write_through(GROUP, key(1), pages, 3);
    rig.write(GROUP, key(2), pages, 5);
    rig.write(GROUP, key(2), pages, 7);
    rig.settle();
    rig.flush();
    damage(&mut rig.store);
    assert_breaks(invariant, || rig.store.check_invariants());
}

fn block_id(store: &Store, index: u32) -> u32 {
    store.index.id_of(GROUP, key(index)).unwrap()
}

#[test]
fn wrong_positions_are_found() {
    breaks("only durable batches are flushed", |store| store.journal.flushed += 1);
    breaks("the journal keeps every change", |store| store.journal.release(store.journal.durable));
    breaks("durable up to its batches in flight", |store| store.journal.head += 4096);
}

#[test]
fn lost_and_shared_units_are_found() {
    let unit = |store: &Store| store.index.capacity_units().next().unwrap();
    breaks("a unit that is not free has an owner", |store| _ = store.units.allocate());
    breaks("a unit in use is not free", |store| store.units.release(unit(store)));
    breaks("a unit has one owner", |store| store.placing.drop_units(GROUP, 1, &[unit(store)]));
}

#[test]
fn lost_and_shared_slots_are_found() {
    let slot = |store: &Store| store.index.block(block_id(store, 0)).slot;
    breaks("a slot that is not free has an owner", |store| _ = store.slots.allocate());
    breaks("a slot in use is not free", |store| store.slots.release(slot(store)));
    breaks("a slot has one owner", |store| store.slots.hold(slot(store), 1));
}

#[test]
fn wrong_pending_entries_are_found() {
    breaks("have no gap", |store| _ = store.groups.get_mut(&GROUP).unwrap().pending.pop_front());
    breaks("is applied at once", |store| store.groups.get_mut(&GROUP).unwrap().acknowledged = Seq(3));
}

#[test]
fn wrong_counters_are_found() {
    let reservation = Reservation { journal_pages: 1, ..Reservation::default() };
    breaks("the reservations are those", |store| store.reservations.add(GROUP, key(2), reservation));
    breaks("counts the blocks without a slot", |store| store.index.block_mut(block_id(store, 1)).slot = 9);
    breaks("a cycle counts its writes", |store| _ = store.operations.register(DeviceOperation::CycleWrite));
}
