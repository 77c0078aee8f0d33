//! Tests of opening and formatting stores, with files as devices.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use xsan_common::config::{Device, Media, Role};
use xsan_formats::checksum::crc32c;
use xsan_formats::disk::StoreFormat;
use xsan_formats::disk::checkpoint::Checkpoint;
use xsan_formats::disk::journal::{BatchHeader, Descriptor, HeadWriter, Kind};
use xsan_formats::disk::superblock::{OFFSETS, Superblock};
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, GroupId, Incarnation, Seq, Version};
use xsan_formats::units::PageRange;

use super::*;
use crate::disk::device::DeviceOptions;
use crate::shard::stores::{self, Opened, may_lack_writes};
use crate::store::{FormatParameters, OpenError, Store, claimed_id};

mod identities;
mod parts;

const BYTES: u64 = 256 << 20;
/// Position of both checkpoint slots (see docs/format/store.md).
const CHECKPOINTS: std::ops::Range<u64> = 128 << 10..640 << 10;

/// Position of the format version in a superblock, behind magic and checksum.
const VERSION: std::ops::Range<usize> = 12..14;

/// A node with these devices.
struct Host {
    directory: tempfile::TempDir,
    config: NodeConfig,
}

impl Host {
    fn new(names: &[(&str, Role)]) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut host = Self { directory, config: NodeConfig::default() };
        host.config.cluster.data_dir = host.directory.path().into();
        names.iter().for_each(|(name, role)| host.add(name, *role, Media::Ssd));
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Deletes the identities, as for the devices of a new node.
    fn forget(&self) {
        Identities::default().save(self.directory.path()).expect("it writes");
    }

    /// Forgets one device, like its removal and addition.
    fn remove(&self, name: &str) {
        let mut identities = Identities::load(self.directory.path()).expect("it reads").expect("it exists");
        identities.retire(&self.path(name));
        identities.save(self.directory.path()).expect("it writes");
    }

    /// Names these devices, and the stores that they have now.
    fn force_format(&mut self, names: &[&str]) {
        self.config.force_format = names.iter().map(|name| self.directory.path().join(name)).collect();
        let pool = BufferPool::anonymous(8 << 20);
        let id =
            |path: &PathBuf| claimed_id(&FileDevice::open_read_only(path, 0).ok()?, pool).expect("it reads");
        self.config.given_up = self.config.force_format.iter().filter_map(id).collect();
    }

    /// Waits until each erasure has ended or stopped. Returns the reasons of the latter.
    fn wait_for_erasures(set: &DeviceSet) -> Vec<String> {
        loop {
            let problems = Vec::from_iter(set.failures.erasure_reports().into_iter().map(|one| one.problem));
            if !problems.contains(&String::new()) {
                return problems;
            }
            std::thread::yield_now();
        }
    }

    /// Plans the stores like the start of a data process with one shard.
    fn survey(&self, name: &str, founding: u64, node: u32) -> Result<(DeviceSet, Opened), BootError> {
        thread_local! {
            static POOL: &'static BufferPool = BufferPool::anonymous(64 << 20);
        }
        let pool = POOL.with(|pool| *pool);
        let mut set = DeviceSet::new(Arc::new(self.config.clone()), one_shard(), self.failures(), pool)?;
        set.owner = Owner { cluster: ClusterId { name: name.into(), founding }, node: NodeId(node) };
        set.host = HostDisks { sysfs: self.path("sysfs"), nodes: self.directory.path().into() };
        let survey = set.survey(true)?;
        let opened =
            stores::open(survey.plans.into_iter().map(|(_, plan)| plan).collect(), &self.failures(), pool)?;
        set.record_new(&Vec::from_iter(opened.stores.iter().map(|open| open.store.id())))?;
        Ok((set, Opened { lost_device: survey.lost_device.or(opened.lost_device), ..opened }))
    }

    fn open_for(&self, name: &str, founding: u64, node: u32) -> Result<Opened, BootError> {
        self.survey(name, founding, node).map(|(_, opened)| opened)
    }

    /// Formats the first devices like release 0.2.0: a store, with a cache device of its own if there is a second one.
    fn format_as_released(&self) {
        let open = |device: &Device| FileDevice::open(&DeviceOptions::new(&device.path)).expect("it opens");
        let parameters = FormatParameters {
            cluster: ClusterId { name: "c".into(), founding: 1 },
            node: NodeId(1),
            store: StoreId(5),
            ..FormatParameters::default()
        };
        let (devices, pool) = (&self.config.storage.devices, BufferPool::anonymous(8 << 20));
        let journal = devices.get(1).map(open);
        Store::format(&open(&devices[0]), journal.as_ref().map(|device| device as _), &parameters, pool)
            .expect("it formats");
    }

    fn add(&mut self, name: &str, role: Role, media: Media) {
        self.empty(name);
        self.config.storage.devices.push(Device {
            path: self.path(name),
            media,
            role,
            write_cache: None,
            core: None,
            stores: None,
        });
    }

    /// The name of the journal's cache device for each store, and the bytes of its read cache.
    fn caches(&self) -> Vec<(Option<String>, u64)> {
        let (mut set, opened) = self.survey("c", 1, 1).expect("the stores open");
        let parts = set.divide_read_caches();
        let name = |region: &Region| region.file().path().file_name().unwrap().display().to_string();
        let bytes = |id| {
            parts
                .iter()
                .find(|part| part.1 == id)
                .and_then(|part| part.2.as_ref())
                .map_or(0, |part| part.extent().bytes)
        };
        opened.stores.iter().map(|open| (open.journal.as_ref().map(name), bytes(open.store.id()))).collect()
    }

    fn failures(&self) -> Failures {
        Failures::new(self.directory.path().to_owned(), Incarnation(7))
    }

    /// Opens the stores and returns their ids.
    fn ids(&self) -> Result<Vec<StoreId>, BootError> {
        Ok(self.open_for("c", 1, 1)?.stores.iter().map(|open| open.store.id()).collect())
    }

    /// Checks that the start is refused with an error that names this device, and that no device is changed.
    fn refused(&self, name: &str) {
        self.refused_with(Code::DeviceInUse, name);
    }

    fn refused_with(&self, code: Code, name: &str) {
        let devices = &self.config.storage.devices;
        let content =
            || -> Vec<Vec<u8>> { devices.iter().map(|d| fs::read(&d.path).expect("it reads")).collect() };
        let before = content();
        let error = self.ids().expect_err("the device is not empty");
        assert_eq!(error.code(), code);
        assert!(error.to_string().contains(&self.path(name).display().to_string()), "{error}");
        assert!(content() == before, "a refused start wrote to a device");
    }

    /// Writes the magic number of a file system, which is the only part that the check reads.
    fn make_foreign(&self, name: &str) {
        let file = fs::OpenOptions::new().write(true).open(self.path(name)).expect("it opens");
        file.write_all_at(&[0x53, 0xef], 0x438).expect("it writes");
    }

    fn empty(&self, name: &str) {
        let file = fs::File::create(self.path(name)).expect("it opens");
        file.set_len(BYTES).expect("it has room");
    }
}

const PAIR: [(&str, Role); 2] = [("capacity", Role::Capacity), ("cache", Role::Cache)];

#[test]
fn an_empty_device_is_formatted_and_a_store_is_kept() {
    let host = Host::new(&PAIR);
    let ids = host.ids().expect("empty devices");
    assert_eq!(host.ids().expect("its own store"), ids);
    host.forget();
    assert_eq!(
        host.open_for("other", 1, 1).err().expect("another cluster's store").code(),
        Code::DeviceInUse
    );
}

/// A cluster was created again under its old name, and its new volumes had the content of the old ones.
#[test]
fn a_store_of_an_earlier_cluster_of_the_same_name_is_refused() {
    let host = Host::new(&PAIR);
    let ids = host.ids().expect("empty devices");
    host.forget();
    let error = host.open_for("c", 2, 1).err().expect("the store belongs to the first cluster");
    assert_eq!(error.code(), Code::DeviceInUse);
    assert!(error.to_string().contains("an earlier cluster with the same name"), "{error}");
    assert_eq!(host.ids().expect("its own store"), ids);
}

/// A restored old copy lacked acknowledged writes, but counted as a complete replica.
#[test]
fn a_store_restored_from_an_older_copy_is_opened_as_damaged() {
    let host = Host::new(&[("one", Role::Capacity)]);
    let damaged = || host.open_for("c", 1, 1).expect("its own store").stores[0].recovered.damaged;
    assert!(!damaged());
    let old = fs::read(host.path("one")).expect("it reads");
    assert!(!damaged(), "the copy is as new as the recorded progress");
    let new = fs::read(host.path("one")).expect("it reads");
    fs::write(host.path("one"), &old).expect("it writes");
    assert!(damaged());
    assert!(damaged(), "the store stays damaged until its groups are up to date");
    fs::write(host.path("one"), &new).expect("it writes");
    assert!(damaged(), "this copy is older than the one that was open meanwhile");
}

#[test]
fn an_enlarged_device_is_used_to_its_end() {
    let host = Host::new(&PAIR);
    let capacity = || {
        host.open_for("c", 1, 1).expect("its own store").for_map(ShardIndex(0), &BTreeSet::new())[0]
            .capacity_bytes
    };
    let before = capacity();
    for name in ["capacity", "cache"] {
        let file = fs::OpenOptions::new().write(true).open(host.path(name)).expect("it opens");
        file.set_len(2 * BYTES).expect("it has room");
    }
    assert!(capacity() >= before + BYTES);
}

/// Two nodes whose disks were swapped treated the replicas as obsolete, and deleted all of them.
#[test]
fn a_store_of_another_node_is_refused() {
    let host = Host::new(&PAIR);
    let ids = host.ids().expect("empty devices");
    host.forget();
    let error = host.open_for("c", 1, 2).err().expect("the store was made on node 1");
    assert_eq!(error.code(), Code::DeviceInUse);
    assert!(error.to_string().contains("it was made on node 1, this is node 2"), "{error}");
    assert_eq!(host.ids().expect("its own store"), ids);
}

/// The error once advised the operator to format the device.
#[test]
fn a_store_of_another_format_is_refused_with_its_own_error() {
    let mut host = Host::new(&[("one", Role::Capacity)]);
    let before = host.ids().expect("an empty device");
    let file = fs::OpenOptions::new().read(true).write(true).open(host.path("one")).expect("it opens");
    for offset in OFFSETS {
        let mut bytes = [0; Superblock::SIZE];
        file.read_exact_at(&mut bytes, offset).expect("it reads");
        bytes[VERSION].copy_from_slice(&(StoreFormat::HIGHEST.number() + 1).to_le_bytes());
        let checksum = crc32c(&bytes[VERSION.start..]).to_le_bytes();
        bytes[VERSION.start - checksum.len()..VERSION.start].copy_from_slice(&checksum);
        file.write_all_at(&bytes, offset).expect("it writes");
    }
    host.refused_with(Code::FormatUnsupported, "one");
    host.config.force_format = vec![host.path("one")];
    host.refused_with(Code::StoreNotNamed, "one");
    host.force_format(&["one"]);
    assert_eq!(host.config.given_up, before);
    assert_ne!(host.ids().expect("the device is named with --force-format"), before);
}

/// One failed disk kept the whole node down after its next restart.
#[test]
fn a_missing_device_is_reported_and_the_others_serve() {
    let host = Host::new(&[("one", Role::Capacity), ("two", Role::Capacity)]);
    let ids = host.ids().expect("empty devices");
    fs::rename(host.path("one"), host.path("elsewhere")).expect("it moves");
    let opened = host.open_for("c", 1, 1).expect("the other one opens");
    let map_stores = opened.for_map(ShardIndex(0), &BTreeSet::new());
    let reported: Vec<_> = map_stores.iter().map(|store| store.id).collect();
    assert_eq!(reported, ids[1..]);
    let status = opened.broken[0].message();
    assert!(status.failed && status.id == 0 && status.device.ends_with("one"), "{status:?}");
    assert_eq!(status.problem, format!("does not exist, and store {} is missing", ids[0]));
    assert!(opened.lost_device.is_none(), "the process must run, so that the device can be replaced");
    drop(opened);
    fs::rename(host.path("elsewhere"), host.path("one")).expect("it moves");
    assert_eq!(host.ids().expect("the device is back"), ids);
}

/// A device was formatted although only the other device of its store was named.
#[test]
fn naming_one_device_does_not_format_another() {
    let mut host = Host::new(&PAIR);
    host.make_foreign("capacity");
    host.make_foreign("cache");
    host.refused("capacity");
    host.force_format(&["capacity"]);
    host.refused("cache");
    host.force_format(&["cache"]);
    host.refused("capacity");
    host.force_format(&["capacity", "cache"]);
    assert_eq!(host.ids().expect("both are named").len(), 1);
}

#[test]
fn a_named_store_of_this_cluster_is_formatted_as_a_new_one() {
    let mut host = Host::new(&[("one", Role::Capacity), ("two", Role::Capacity)]);
    let before = host.ids().expect("empty devices");
    host.force_format(&["two"]);
    let after = host.ids().expect("one is named");
    assert_eq!(after[0], before[0], "the store was not named");
    assert_ne!(after[1], before[1], "the named store was formatted");
}

/// The first command of a node was repeated while its data directory was absent, and erased its stores.
#[test]
fn a_format_erases_only_the_stores_that_it_names() {
    let mut host = Host::new(&PAIR);
    host.ids().expect("empty devices");
    host.force_format(&["capacity", "cache"]);
    let ids = host.ids().expect("both are named");
    host.forget();
    host.refused_with(Code::StoreNotNamed, "capacity");
    let refusal = host.ids().expect_err("the command names the earlier stores").to_string();
    host.force_format(&["capacity", "cache"]);
    let [store, cache] = host.config.given_up[..] else { panic!("{:?}", host.config.given_up) };
    assert!(refusal.ends_with(&format!("add --give-up-store {store} --give-up-store {cache}")), "{refusal}");
    host.config.given_up.pop();
    host.refused_with(Code::StoreNotNamed, "cache");
    host.force_format(&[]);
    assert_eq!(host.ids().expect("nothing was formatted"), ids);
}

#[test]
fn half_a_store_is_neither_opened_nor_formatted_until_it_is_named() {
    let mut host = Host::new(&PAIR);
    host.format_as_released();
    let before = host.ids().expect("a released pair");
    host.force_format(&["cache"]);
    host.refused("capacity");
    host.force_format(&[]);
    host.empty("capacity");
    host.forget();
    host.refused("cache");
    host.force_format(&["cache"]);
    assert_ne!(host.ids().expect("empty, and named"), before);
    host.force_format(&[]);
    host.empty("cache");
    host.forget();
    host.refused("capacity");
}

#[test]
fn a_store_finds_its_journal_on_any_cache_device() {
    let mut host = Host::new(&[
        ("capacity-1", Role::Capacity),
        ("cache-1", Role::Cache),
        ("capacity-2", Role::Capacity),
        ("cache-2", Role::Cache),
    ]);
    let journals = |host: &Host| Vec::from_iter(host.caches().into_iter().map(|(name, _)| name.unwrap()));
    assert_eq!(journals(&host), ["cache-1", "cache-2"]);
    host.config.storage.devices.swap(1, 3);
    assert_eq!(journals(&host), ["cache-1", "cache-2"]);
}

#[test]
fn hard_disks_share_a_cache_device_and_a_replaced_one_gets_a_journal_again() {
    let mut host = Host::new(&[("ssd", Role::Capacity), ("cache", Role::Cache)]);
    ["a", "b", "c"].into_iter().for_each(|name| host.add(name, Role::Capacity, Media::Hdd));
    let first = host.caches();
    let shared = (Some("cache".to_owned()), first[1].1);
    assert!(shared.1 >= BYTES / 8, "{first:?}");
    assert_eq!(first, [(None, 0), shared.clone(), shared.clone(), shared]);
    for _ in 0..8 {
        let before = host.ids().expect("its own stores");
        host.empty("b");
        host.remove("b");
        assert_eq!(host.caches(), first);
        let after = host.ids().expect("its own stores");
        assert_eq!(Vec::from_iter(before.iter().zip(&after).map(|(a, b)| a == b)), [true, true, false, true]);
    }
}

#[test]
fn a_released_pair_keeps_its_format_and_gets_a_read_cache() {
    let host = Host::new(&PAIR);
    fs::File::create(host.path("cache")).and_then(|file| file.set_len(8 * BYTES)).expect("a file");
    host.format_as_released();
    let superblocks = || {
        PAIR.map(|(name, _)| {
            let mut page = [0; Superblock::SIZE];
            fs::File::open(host.path(name))
                .and_then(|file| file.read_exact_at(&mut page, 0))
                .expect("it reads");
            Superblock::decode(&page).expect("it is a store")
        })
    };
    let journal = superblocks()[1].journal;
    let unused = (8 * BYTES - journal.end()) >> 16 << 16;
    assert_eq!(host.caches(), [(Some("cache".to_owned()), unused)]);
    assert!(superblocks().iter().all(|superblock| superblock.format == StoreFormat::First));
}

/// Both stores got the same journal.
#[test]
fn a_copy_of_a_listed_device_is_refused() {
    for (name, role) in PAIR {
        let mut host = Host::new(&PAIR);
        host.ids().expect("empty devices");
        host.add("copy", role, Media::Ssd);
        fs::copy(host.path(name), host.path("copy")).expect("it copies");
        host.refused_with(Code::ConfigInvalid, "copy");
        host.force_format(&["copy"]);
        host.refused_with(Code::ConfigInvalid, "copy");
    }
}

/// The store was erased, and the refusal of the key came afterwards.
#[test]
fn a_forced_format_without_a_usable_key_erases_nothing() {
    let mut host = Host::new(&[("one", Role::Capacity)]);
    let ids = host.ids().expect("an empty device");
    host.config.storage.key_command = Some("echo 503 Service Unavailable, please try again later".into());
    host.force_format(&["one"]);
    assert!(host.ids().is_err());
    host.force_format(&[]);
    assert_eq!(host.ids().expect("the store is plain"), ids);
}

#[test]
fn a_store_without_its_key_stays_closed_and_unchanged() {
    let key = |digit: &str| Some(format!("printf %032d {digit}"));
    let mut host = Host::new(&[("plain", Role::Capacity)]);
    let plain = host.ids().expect("an empty device");
    host.config.storage.key_command = key("1");
    host.add("disk", Role::Capacity, Media::Hdd);
    host.add("cache", Role::Cache, Media::Ssd);
    let ids = host.ids().expect("empty devices");
    let content = |host: &Host| ["disk", "cache"].map(|name| fs::read(host.path(name)).expect("it reads"));
    let before = content(&host);
    for (command, code) in
        [(None, Code::KeyWrong), (key("2"), Code::KeyWrong), (Some("false".into()), Code::KeyUnavailable)]
    {
        host.config.storage.key_command = command;
        let opened = host.open_for("c", 1, 1).expect("the plain store opens");
        assert_eq!(Vec::from_iter(opened.stores.iter().map(|open| open.store.id())), plain);
        assert_eq!(opened.lost_device.map(|error| error.code()), Some(code));
        assert!(opened.broken[0].message().problem.contains("storage.key_command"));
    }
    assert!(content(&host) == before);
    host.config.storage.key_command = key("1");
    assert_eq!(host.ids().expect("the key is back"), ids);
}

/// Plain text once stayed on a cache device, and no command showed that.
#[test]
fn a_cache_counts_as_encrypted_only_if_it_never_gets_plain_data() {
    let mut host = Host::new(&[("plain", Role::Capacity), ("old", Role::Cache)]);
    host.ids().expect("empty devices");
    host.config.storage.key_command = Some("printf %032d 1".into());
    host.add("new", Role::Cache, Media::Ssd);
    host.ids().expect("an empty cache");
    host.config.storage.key_command = None;
    host.add("later", Role::Capacity, Media::Ssd);
    let (mut set, opened) = host.survey("c", 1, 1).expect("its own stores");
    assert_eq!(Vec::from_iter(set.cache_statuses().iter().map(|cache| cache.encrypted)), [false, true]);
    assert!(
        opened.stores.iter().all(|open| open.journal.as_ref().unwrap().file().path() == host.path("old"))
    );
    assert!(set.divide_read_caches().iter().all(|(.., part)| part.as_ref().unwrap().cipher().is_some()));
}

#[test]
fn the_file_of_an_embedded_store_can_be_named() {
    let mut host = Host::new(&[]);
    host.config.dataplane.file_size = BYTES;
    fs::create_dir(host.path("data")).expect("a directory");
    let before = host.ids().expect("a new file");
    host.force_format(&["data/store-0.img"]);
    assert_eq!(host.config.store_files(), host.config.force_format);
    assert_ne!(host.ids().expect("it is named"), before);
}

/// One damaged store made the data process exit at every start, and the node's other stores were missing too.
#[test]
fn a_store_that_cannot_be_opened_is_reported_and_the_others_serve() {
    let mut host = Host::new(&[("one", Role::Capacity), ("two", Role::Capacity)]);
    let ids = host.ids().expect("empty devices");
    let file = fs::OpenOptions::new().write(true).open(host.path("one")).expect("it opens");
    file.write_all_at(&vec![0xee; (CHECKPOINTS.end - CHECKPOINTS.start) as usize], CHECKPOINTS.start)
        .expect("it writes");

    let opened = host.open_for("c", 1, 1).expect("the other one opens");
    let working: Vec<StoreId> = opened.stores.iter().map(|open| open.store.id()).collect();
    assert_eq!(working, ids[1..]);
    let reported: Vec<_> = opened
        .for_map(ShardIndex(0), &BTreeSet::new())
        .iter()
        .map(|store| (store.id, store.failed))
        .collect();
    assert_eq!(reported, [(ids[1], false), (ids[0], true)]);
    let status = opened.broken[0].message();
    assert!(status.failed && status.device.ends_with("one"), "{status:?}");
    assert_eq!(status.problem, "cannot be opened: neither checkpoint is valid");
    drop(opened);

    // The remedy is a format. This process still holds the lock of the broken store, so the test uses a copy.
    fs::copy(host.path("one"), host.path("copy")).expect("it copies");
    fs::rename(host.path("copy"), host.path("one")).expect("it moves");
    host.force_format(&["one"]);
    let after = host.ids().expect("the store is formatted again");
    assert!(after[0] != ids[0] && after[1] == ids[1], "{after:?}");
}

#[test]
fn a_device_error_while_opening_is_recorded_for_the_next_incarnation() {
    let failed = |error| may_lack_writes(&Err(error));
    assert!(failed(OpenError::from(std::io::Error::from_raw_os_error(libc::EIO))));
    assert!(!failed(OpenError::Mismatch));
}

/// The end of the journal was cut off without a report, and the node counted as complete.
#[test]
fn a_store_that_lacks_writes_is_reported_until_the_cluster_knows() {
    let host = Host::new(&[("one", Role::Capacity)]);
    let ids = host.ids().expect("an empty device");
    assert!(host.failures().failed_before().expect("it reads").is_empty());
    let file = fs::OpenOptions::new().write(true).read(true).open(host.path("one")).expect("it opens");
    let mut page = [0; Superblock::SIZE];
    file.read_exact_at(&mut page, 0).expect("it reads");
    let journal = Superblock::decode(&page).expect("it is a store").journal;
    let slot = (CHECKPOINTS.end - CHECKPOINTS.start) / 2;
    let checkpoints = [CHECKPOINTS.start, CHECKPOINTS.start + slot].map(|offset| {
        let mut bytes = vec![0; slot as usize];
        file.read_exact_at(&mut bytes, offset).expect("it reads");
        Checkpoint::decode(&bytes).ok()
    });
    let Checkpoint { session, tail, .. } =
        checkpoints.into_iter().flatten().max_by_key(|found| found.number).expect("there is one");
    // The test writes a later batch of the present session, but not the first one.
    let position = tail + 9 * Superblock::SIZE as u64;
    let reset = Descriptor {
        kind: Kind::Reset,
        group: GroupId(1),
        version: Version::ZERO,
        acked: Seq(0),
        key: BlockKey::default(),
        pages: PageRange::new(0, 1),
        previous_first: Version::ZERO,
        previous_last: Version::ZERO,
        is_placed: false,
        data_page: 0,
        start: 0,
        lost: 0,
    };
    let header = BatchHeader {
        store: ids[0],
        position,
        previous_end: position,
        flushed: 0,
        durable: position,
        session,
        descriptor_count: 1,
        data_pages: 0,
        placed_pages: 0,
    };
    let mut head = vec![0; header.head_bytes()];
    let mut writer = HeadWriter::new(header, &mut head);
    writer.push(&reset, &[], &[]);
    writer.finish();
    file.write_all_at(&head, journal.offset + position % journal.bytes).expect("it writes");

    let opened = host.open_for("c", 1, 1).expect("it opens");
    let reported = opened.for_map(ShardIndex(0), &BTreeSet::new());
    assert!(reported[0].failed_before && !reported[0].failed, "{reported:?}");
    drop(opened);
    assert_eq!(host.failures().failed_before().expect("it reads"), ids.into_iter().collect());
}

/// A kill between the first checkpoint and the superblock left "data of an unknown kind", and a node that never started.
#[test]
fn an_interrupted_format_is_repeated_but_a_used_store_without_superblocks_is_kept() {
    let (capacity, cache) = (("disk", Role::Capacity), ("cache", Role::Cache));
    for devices in [&[capacity][..], &[capacity, cache]] {
        let host = Host::new(devices);
        let erase_superblocks = || {
            let file = fs::File::options().write(true).open(host.path("disk")).expect("it opens");
            OFFSETS
                .iter()
                .for_each(|offset| file.write_all_at(&[0; Superblock::SIZE], *offset).expect("it writes"));
        };
        host.format_as_released();
        erase_superblocks();
        assert!(host.ids().is_ok_and(|ids| ids.len() == 1 && ids != [StoreId(5)]));
        erase_superblocks();
        host.forget();
        host.refused("disk");
    }
}

fn one_shard() -> Arc<super::Cores> {
    Arc::new(super::Cores::single().expect("the host has a core"))
}
