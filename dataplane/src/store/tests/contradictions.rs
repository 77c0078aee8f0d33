//! Block records that contradict each other, as a lost write of a record leaves them.
//!
//! Recovery drops such a block. It once kept the units that it had taken for the block before the contradiction.
//! They had no owner, and were lost until the next start.

use xsan_formats::disk::block_record::{BlockRecord, RECORD_SIZE};
use xsan_formats::ids::GroupId;
use xsan_formats::units::{PAGES_PER_UNIT, PageRange};

use super::rig::{Rig, key};
use crate::io::Device;

const GROUP: GroupId = GroupId(3);

#[test]
fn a_dropped_block_keeps_no_unit() {
    let mut rig = Rig::new(7, false);
    rig.write_through(GROUP, key(1), PageRange::new(0, 1), 100);
    rig.write_through(GROUP, key(2), PageRange::new(PAGES_PER_UNIT as u16 - 1, 2), 200);
    rig.idle();
    let block = |index| rig.store.index.get(GROUP, key(index)).unwrap();
    let offset = rig.store.layout.record_offset(block(2).slot, 1);
    let mut half = vec![0; RECORD_SIZE];
    rig.capacity.read_at(offset, &mut half).unwrap();
    let mut record = BlockRecord::decode(&half).unwrap();
    record.units[1].capacity = block(1).unit(0).unwrap().capacity;
    record.encode(&mut half);
    rig.capacity.write_at(offset, &half).unwrap();

    rig = rig.crash(false);
    assert!(rig.recovered.damaged);
    assert_eq!(rig.store.units.count() - rig.store.units.free(), 1, "only block 1 has a unit");
    rig.expect(GROUP, key(1), PageRange::new(0, 1), |_| 100);
}
