//! Devices with several stores.

use super::*;

const STORE_COUNT: u8 = 3;
const KEY_COMMAND: &str = "echo 9f8c1d7e5b3a24f60e1d2c3b4a596877a1b2c3d4e5f60718293a4b5c6d7e8f90";

fn divided() -> Host {
    let mut host = Host::new(&[("fast", Role::Capacity)]);
    host.config.storage.devices[0].stores = Some(STORE_COUNT);
    resize(&host, 2 * BYTES);
    host
}

fn file(host: &Host) -> fs::File {
    fs::OpenOptions::new().read(true).write(true).open(host.path("fast")).expect("it opens")
}

fn resize(host: &Host, bytes: u64) {
    file(host).set_len(bytes).expect("it has room");
}

fn extents(host: &Host) -> Vec<Extent> {
    host.open_for("c", 1, 1).expect("it opens").stores.iter().map(|open| open.capacity.extent()).collect()
}

fn zero_superblocks(host: &Host, part: Extent) {
    file(host).write_all_at(&[0; 128 << 10], part.offset).expect("it writes");
}

#[test]
fn the_format_fixes_the_number_and_the_size_of_the_stores() {
    let mut host = divided();
    let (ids, before) = (host.ids().expect("an empty device"), extents(&host));
    assert_eq!(ids, Vec::from_iter(ids[0].of_device(3)));
    assert!(before.windows(2).all(|pair| pair[0].end() == pair[1].offset) && before[2].end() == 2 * BYTES);
    host.config.storage.devices[0].stores = Some(2);
    resize(&host, 3 * BYTES);
    let stores = host.open_for("c", 1, 1).expect("it opens").for_map(ShardIndex(0), &BTreeSet::new());
    assert_eq!(Vec::from_iter(stores.iter().map(|store| store.id)), ids);
    // With a grown last store, writes failed when the device was a third full.
    assert_eq!(stores[2].capacity_bytes, stores[1].capacity_bytes);
    let opened = host.open_for("c", 1, 1).expect("it opens").stores;
    let underuse = Vec::from_iter(opened.into_iter().flat_map(|open| open.underuse));
    assert!(
        matches!(&underuse[..], [a, b] if a.contains("configured 2") && b.contains("unused space")),
        "{underuse:?}"
    );
    host.forget();
    assert_eq!(host.ids().expect("the superblock has their number"), ids);
}

#[test]
fn a_device_that_is_too_small_for_its_stores_is_left_alone() {
    let host = divided();
    resize(&host, BYTES);
    host.refused_with(Code::DeviceTooSmall, "fast");
}

#[test]
fn an_interrupted_format_is_repeated() {
    let host = divided();
    let ids = host.ids().expect("an empty device");
    file(&host).write_all_at(&vec![0; 1 << 20], 0).expect("it writes");
    host.forget();
    let again = host.ids().expect("the device is blank");
    assert!(again.len() == 3 && again.iter().all(|id| !ids.contains(id)));
}

#[test]
fn the_other_stores_serve_beside_a_lost_one_but_not_on_a_shrunk_device() {
    let mut host = divided();
    host.config.storage.key_command = Some(KEY_COMMAND.into());
    let (ids, parts) = (host.ids().expect("an empty device"), extents(&host));
    zero_superblocks(&host, parts[1]);
    let stores = host.open_for("c", 1, 1).expect("the node runs").for_map(ShardIndex(0), &BTreeSet::new());
    let stores = Vec::from_iter(stores.iter().map(|store| (store.id, store.failed)));
    assert_eq!(stores, [(ids[0], false), (ids[2], false), (ids[1], true)]);
    resize(&host, parts[2].offset + (64 << 20));
    let opened = host.open_for("c", 1, 1).expect("the node runs");
    assert!(
        opened.stores.is_empty()
            && opened.broken.len() == 1
            && opened.broken[0].problem.contains("is smaller")
    );
}

#[test]
fn each_part_has_a_key_that_a_new_format_destroys() {
    let mut host = divided();
    host.config.storage.key_command = Some(KEY_COMMAND.into());
    let (ids, parts) = (host.ids().expect("an empty device"), extents(&host));
    let (set, opened) = host.survey("c", 1, 1).expect("it opens");
    assert!(opened.stores.iter().all(|open| open.capacity.cipher().is_some()));
    assert_eq!(set.rekey().expect("the key opens all").len(), 1);
    drop((set, opened));
    assert_eq!(host.ids().expect("the new wrappings open"), ids);
    host.config.storage.devices[0].stores = None;
    host.force_format(&["fast"]);
    assert_eq!(host.ids().expect("it is formatted").len(), 1);
    for offset in parts[1..].iter().flat_map(|part| OFFSETS.map(|offset| part.offset + offset)) {
        let mut page = [0; Superblock::SIZE];
        file(&host).read_exact_at(&mut page, offset).expect("it reads");
        assert!(Superblock::decode(&page).is_err());
    }
}

/// After a kill, `device remove` reported success, and most parts kept their keys.
#[test]
fn an_interrupted_erasure_ends_at_the_next_start_unless_the_store_is_still_listed() {
    let mut host = divided();
    host.add("other", Role::Capacity, Media::Ssd);
    let (ids, parts) = (host.ids().expect("empty devices"), extents(&host));
    let has_superblock = |host: &Host, part: &Extent| {
        let mut page = [0; Superblock::SIZE];
        file(host).read_exact_at(&mut page, part.offset).expect("it reads");
        Superblock::decode(&page).is_ok()
    };
    host.failures().begin_erasure(ids[0], &host.path("fast")).expect("it writes");
    assert_eq!(host.ids().expect("it opens"), ids);
    host.failures().begin_erasure(ids[0], &host.path("fast")).expect("it writes");
    zero_superblocks(&host, parts[1]);
    assert!(has_superblock(&host, &parts[2]));
    host.config.storage.devices.remove(0);
    host.rename("fast", "away");
    let stopped = |host: &Host| Host::wait_for_erasures(&host.survey("c", 1, 1).expect("it opens").0);
    assert!(matches!(&stopped(&host)[..], [problem] if problem.ends_with("does not exist")));
    host.rename("away", "fast");
    parts
        .iter()
        .for_each(|part| file(&host).write_all_at(b"secret", part.end() - (2 << 20)).expect("it writes"));
    assert!(stopped(&host).is_empty() && host.failures().erasures().is_empty());
    assert_eq!(host.ids().expect("it opens"), ids[3..]);
    let (content, zeroes) = (fs::read(host.path("fast")).expect("it reads"), vec![0; 1 << 20]);
    assert!(content.chunks(zeroes.len()).all(|piece| *piece == zeroes), "the device keeps data");
}

/// The process may end before the idle stores of a device have recorded their failures.
#[test]
fn a_recorded_failure_counts_for_all_stores_of_its_device() {
    let mut host = divided();
    host.add("other", Role::Capacity, Media::Ssd);
    let ids = host.ids().expect("empty devices");
    host.failures().record_earlier(ids[1]).expect("it writes");
    host.ids().expect("it opens");
    assert_eq!(Vec::from_iter(host.failures().failed_before().expect("it reads")), ids[..3]);
}

#[test]
fn only_a_recorded_failure_of_a_cache_counts_for_all_its_journals() {
    let host = Host::new(&[("a", Role::Capacity), ("b", Role::Capacity), ("cache", Role::Cache)]);
    let ids = host.ids().expect("empty devices");
    for (is_of_cache, count) in [(false, 1), (true, 2)] {
        let earlier = Failures::new(host.config.cluster.data_dir.clone(), Incarnation(99));
        earlier.record(ids[0], is_of_cache).expect("it writes");
        host.ids().expect("it opens");
        assert_eq!(host.failures().failed_before().expect("it reads").len(), count);
    }
    // The first store never registers again.
    host.failures().forget_earlier(&[ids[1]].into()).expect("it writes");
    host.ids().expect("it opens");
    assert_eq!(host.failures().failed_before().expect("it reads"), [ids[0]].into());
}

#[test]
fn a_divided_device_uses_no_cache_device() {
    let mut host = divided();
    host.add("other", Role::Capacity, Media::Ssd);
    host.add("cache", Role::Cache, Media::Ssd);
    let caches = host.caches();
    assert!(caches[..3].iter().all(|cache| *cache == (None, 0)) && caches[3].0.is_some() && caches[3].1 > 0);
}
