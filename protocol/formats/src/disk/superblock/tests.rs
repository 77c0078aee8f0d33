use proptest::prelude::*;

use super::super::assert_damage_is_refused;
use super::*;

fn example(name: &str) -> Superblock {
    let extent = |offset: u64, bytes: u64| Extent { offset: offset << 20, bytes: bytes << 20 };
    Superblock {
        role: Role::Capacity,
        store: StoreId(0x1122_3344_5566_7788),
        cluster: ClusterId { name: name.to_owned(), founding: 9 },
        node: NodeId(7),
        generation: 3,
        created_ns: 12,
        device_bytes: 256 << 20,
        cached: false,
        journal: extent(1, 64),
        checkpoints: extent(65, 1),
        records: extent(66, 10),
        units: extent(76, 180),
        format: StoreFormat::First,
        wrapped_key: None,
        journal_slots: 0,
        part: None,
    }
}

proptest! {
    #[test]
    fn superblocks_round_trip(name in "[a-zé-]{0,60}", generation in 0..super::super::COUNTER_END, cache in any::<bool>()) {
        let mut block = example(&name);
        block.generation = generation;
        if cache {
            block.role = Role::Cache;
            block.cached = true;
        }
        prop_assert_eq!(Superblock::decode(&block.encode()), Ok(block));
    }

    #[test]
    fn any_bytes_are_decoded_without_a_panic(mut bytes in proptest::collection::vec(any::<u8>(), 256)) {
        bytes.resize(Superblock::SIZE, 0);
        seal(MAGIC, &mut bytes);
        let _outcome = Superblock::decode(&bytes);
    }
}

#[test]
fn every_flipped_bit_is_refused() {
    assert_damage_is_refused(&example("one").encode(), 1, Superblock::decode);
}

#[test]
fn a_newer_format_is_not_reported_as_damage() {
    let mut bytes = example("one").encode();
    bytes[12] = 6;
    seal(MAGIC, &mut bytes);
    assert_eq!(Superblock::decode(&bytes), Err(DiskFormatError::Version { found: 6 }));
}

#[test]
fn keys_and_slots_need_format_3() {
    let encrypted = Superblock { wrapped_key: Some([7; WRAPPED_KEY_BYTES]), ..example("one") };
    let shared = Superblock { role: Role::SharedCache, journal_slots: 4, ..example("one") };
    for block in [encrypted, shared.clone()] {
        assert!(Superblock::decode(&block.encode()).is_err());
        let block = Superblock { format: StoreFormat::Extended, ..block };
        assert_eq!(block.encode()[12], 3);
        assert_eq!(Superblock::decode(&block.encode()), Ok(block));
    }
    assert_eq!(shared.journal_slots().last(), Some(Extent { offset: 49 << 20, bytes: 16 << 20 }));
}

/// A fuzzer found a superblock whose block records overlapped the superblock copies.
/// The store opened, wrote its records, and did not open again.
#[test]
fn overlapping_regions_are_refused() {
    let refused = Err(DiskFormatError::Field { field: "extents" });
    for part in [Extent { offset: 0, bytes: 4096 }, Extent { offset: 64 << 20, bytes: 2 << 20 }] {
        let block = Superblock { records: part, ..example("one") };
        assert_eq!(Superblock::decode(&block.encode()), refused);
    }
    let without = Superblock { journal: Extent::default(), ..example("one") };
    assert_eq!(Superblock::decode(&without.encode()), Ok(without));
}

#[test]
fn a_part_needs_its_format_and_a_place_on_the_device() {
    let part = Part { index: 2, count: 3, bytes: 1 << 30 };
    let of =
        |part| Superblock { format: StoreFormat::Fifth, part: Some(part), cached: false, ..example("one") };
    assert_eq!(Superblock::decode(&of(part).encode()), Ok(of(part)));
    let earlier = Superblock { format: StoreFormat::PartialUnits, ..of(part) };
    let wrong = [Part { index: 3, ..part }, Part { index: 0, count: 1, ..part }, Part { bytes: 0, ..part }];
    for wrong in wrong.map(of).into_iter().chain([earlier]) {
        assert_eq!(Superblock::decode(&wrong.encode()), Err(DiskFormatError::Field { field: "part" }));
    }
    assert_eq!(part.extents(4 << 30).unwrap()[2], Extent { offset: 2 << 30, bytes: 2 << 30 });
    assert_eq!(part.extents(2 << 30), None);
}
