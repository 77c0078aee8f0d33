//! Tests of the note that data has left a store.

use xsan_formats::ids::{GroupId, MapVersion};
use xsan_formats::units::PageRange;

use super::rig::{Rig, key, open};

const GROUP: GroupId = GroupId(3);

/// An emptied replica left no trace. So a restore took an old backup, and the replica read as zeroes.
#[test]
fn a_departure_outlasts_crashes_and_the_journal_and_is_no_group() {
    let mut rig = Rig::new(1, false);
    assert_eq!(rig.store.last_departure(), MapVersion(0));
    [7, 9, 8].into_iter().for_each(|map| rig.store.maybe_note_departure(MapVersion(map)));
    rig.settle();
    rig.flush();
    for round in 0..3 {
        rig = rig.crash(true);
        assert_eq!(rig.store.last_departure(), MapVersion(9));
        rig.write_through(GROUP, key(round), PageRange::new(0, 16), 100);
        rig.idle();
    }
    let (store, recovered) = open(&rig.capacity, None).expect("the store opens");
    assert_eq!(store.last_departure(), MapVersion(9));
    assert_eq!(Vec::from_iter(recovered.groups.iter().map(|group| group.group)), [GROUP]);
}
