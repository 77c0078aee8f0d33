//! Tests of priorities, with clients that always have work.

use xsan_formats::ids::{BlockKey, GroupId, Layer, VolumeHandle};
use xsan_formats::policy::Priority;
use xsan_formats::units::{PAGE_SIZE, PageRange};

use super::rig::{Features, Rig, key, pool};
use crate::store::{LineagePolicy, StoreEvent, StoreView};

const GROUP: GroupId = GroupId(3);

/// Volume n has the priority `Priority::ALL[n]`, and writes to layer n.
fn rig(is_rotational: bool) -> Rig {
    let mut rig = Rig::new(1, true).with(Features { is_rotational, ..Features::default() });
    let reads = [0, 2].map(|n| (VolumeHandle(n), Priority::ALL[n as usize])).into();
    let writes = [0, 2].map(|n| (Layer(n), Priority::ALL[n as usize])).into();
    rig.store.set_policy(key(0).lineage, LineagePolicy { reads, writes, ..LineagePolicy::default() });
    rig
}

/// Keeps 64 reads of each volume waiting. Returns the answers for each priority.
fn answered_reads(rig: &mut Rig, volumes: &[u64]) -> [u64; 3] {
    let read = |rig: &mut Rig, volume: u64| {
        let (page, buffer) =
            (PageRange::new(2 * rig.random.below(128) as u16, 1), pool().alloc(PAGE_SIZE).unwrap());
        rig.store.read(volume, Some(VolumeHandle(volume as _)), GROUP, key(0), page, buffer);
    };
    (0..64).for_each(|_| volumes.iter().for_each(|volume| read(rig, *volume)));
    let mut answers = [0; 3];
    while answers.iter().sum::<u64>() < 21_000 {
        rig.end_turn();
        assert!(rig.complete_one(), "the device is idle");
        for event in std::mem::take(&mut rig.events) {
            let StoreEvent::ReadDone { token, .. } = event else { continue };
            answers[token as usize] += 1;
            read(rig, token);
        }
    }
    rig.settle();
    rig.events.clear();
    answers
}

#[test]
fn reads_share_a_device_as_1_to_4_to_16() {
    for is_rotational in [false, true] {
        let mut rig = rig(is_rotational);
        rig.write_through(GROUP, key(0), PageRange::new(0, 256), 1);
        rig.idle();
        assert_eq!(answered_reads(&mut rig, &[0]), [21_000, 0, 0]);
        let answers = answered_reads(&mut rig, &[0, 1, 2]);
        let is_near = |(found, share): (&u64, u64)| found.abs_diff(share) <= share / 8;
        assert!(answers.iter().zip([1000, 4000, 16_000]).all(is_near), "{answers:?}");
    }
}

/// Each cycle of destage frees much of this small journal, and shares apply only while it is nearly full.
#[test]
fn writes_of_high_priority_get_most_of_a_full_journal() {
    let (mut rig, mut written) = (rig(true), [0; 3]);
    while written.iter().sum::<u64>() < 3000 {
        for layer in [0, 2] {
            let block = BlockKey { layer: Layer(layer), ..key(0) };
            let pages = PageRange::new(1 + 16 * rig.random.below(60) as u16, 14);
            // Clients are faster than the device.
            while rig.store.admit_write(GROUP, block, pages).is_ok() && rig.random.chance(90) {
                rig.write(GROUP, block, pages, 1);
                written[layer as usize] += 1;
            }
        }
        rig.end_turn();
        rig.complete_one();
        for event in std::mem::take(&mut rig.events) {
            let StoreEvent::Durable { seq, .. } = event else { continue };
            rig.store.apply(GROUP, seq);
        }
    }
    assert!(written[0] > 100 && written[2] > 3 * written[0], "{written:?}");
}
