//! Tests of a store on a device that was enlarged.

use xsan_formats::disk::superblock::{OFFSETS, Superblock};
use xsan_formats::ids::GroupId;
use xsan_formats::units::PageRange;

use super::rig::{DEVICE_BYTES, Rig, format, key, open, pool};
use crate::io::Device;
use crate::store::Store;
use crate::testing::SimDevice;

const GROUP: GroupId = GroupId(3);
const PAGES: PageRange = PageRange { first: 0, count: 16 };

fn capacity(device: &SimDevice) -> u64 {
    open(device, None).expect("the store opens").0.status().capacity_bytes
}

#[test]
fn an_enlarged_device_adds_capacity_and_keeps_its_blocks() {
    let mut rig = Rig::new(1, false);
    let before = rig.store.status().capacity_bytes;
    rig.write_through(GROUP, key(1), PAGES, 100);
    rig.idle();
    let device = rig.capacity.enlarged(2 * DEVICE_BYTES);
    assert_eq!(capacity(&device), before, "older releases open the store with its old size");
    let growth = Store::grow(&device, pool()).expect("the device works").expect("the device has new space");
    assert_eq!(growth.before_bytes, before);
    assert!(growth.after_bytes >= before + DEVICE_BYTES, "{growth:?}");
    assert_eq!(
        Store::grow(&device, pool()).expect("the device works"),
        None,
        "the store already uses all space"
    );

    let mut rig = Rig::on(device, None, 2);
    assert_eq!(rig.store.status().capacity_bytes, growth.after_bytes);
    rig.expect(GROUP, key(1), PAGES, |page| 100 + u64::from(page));
    // The new blocks need more capacity than the device had at first.
    let blocks = growth.before_bytes / (4 << 20) + 4;
    for block in 0..blocks as u32 {
        for first in (0..1024u16).step_by(64) {
            let content = 1 + u64::from(block) * 1024 + u64::from(first);
            rig.write_through(GROUP, key(10 + block), PageRange { first, count: 64 }, content);
        }
        rig.idle();
    }
    let mut rig = Rig::on(rig.capacity.clone(), None, 3);
    assert!(rig.store.status().used_bytes > growth.before_bytes);
    for block in 0..blocks as u32 {
        let pages = PageRange { first: 960, count: 64 };
        rig.expect(GROUP, key(10 + block), pages, |page| 1 + u64::from(block) * 1024 + u64::from(page));
    }
}

/// The power failed after the growth had written one superblock copy.
///
/// The next start must finish the growth. Otherwise the loss of that copy would lose the new capacity.
#[test]
fn an_interrupted_growth_is_finished_at_the_next_start() {
    let device = SimDevice::new(DEVICE_BYTES);
    format(&device, None);
    let old = device.fork();
    let device = device.enlarged(2 * DEVICE_BYTES);
    let grown = Store::grow(&device, pool()).expect("the device works").expect("the device has new space");
    let mut page = vec![0; Superblock::SIZE];
    for offset in OFFSETS {
        let cut_off = device.fork();
        old.read_at(offset, &mut page).expect("the device works");
        cut_off.write_at(offset, &page).expect("the device works");
        assert_eq!(capacity(&cut_off), grown.after_bytes, "the newer copy counts");
        assert_eq!(Store::grow(&cut_off, pool()).expect("the device works"), None);
        for other in OFFSETS {
            let one_left = cut_off.fork();
            page.fill(0xff);
            one_left.write_at(other, &page).expect("the device works");
            assert_eq!(capacity(&one_left), grown.after_bytes, "either copy is enough");
        }
    }
}
