//! Disks that change their names, or that give their paths to other disks.

use std::fs;

use xsan_common::config::{DeviceChanges, Identities, Media, Role, WriteCache};
use xsan_formats::ids::StoreId;

use super::{BYTES, Host};

/// An SSD and a hard disk of a node that has served, with their stores.
fn ssd_and_hdd() -> (Host, Vec<StoreId>) {
    let mut host = Host::new(&[("sda", Role::Capacity)]);
    host.add("sdb", Role::Capacity, Media::Hdd);
    let ids = host.ids().expect("empty devices");
    host.config.established = true;
    (host, ids)
}

impl Host {
    pub(super) fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).expect("it moves");
    }

    fn swap(&self, one: &str, other: &str) {
        [(one, "aside"), (other, one), ("aside", other)]
            .into_iter()
            .for_each(|(from, to)| self.rename(from, to));
    }

    /// The name and the kind of each open store, by its id.
    fn stores(&self, ids: &[StoreId]) -> Vec<String> {
        let opened = self.open_for("c", 1, 1).expect("the node starts");
        let shown = |id: &StoreId| {
            let open = opened.stores.iter().find(|open| open.store.id() == *id)?;
            Some(format!("{} {}", open.capacity.file().path().file_name()?.display(), open.media.word()))
        };
        ids.iter().map(|id| shown(id).unwrap_or_default()).collect()
    }

    /// Checks that the start leaves this disk alone, and returns the only problem.
    fn problem(&self, name: &str) -> String {
        let before = fs::read(self.path(name)).ok();
        let opened = self.open_for("c", 1, 1).expect("the node starts");
        assert!(fs::read(self.path(name)).ok() == before, "{name} has changed");
        let [broken] = &opened.broken[..] else { panic!("{:?}", opened.broken) };
        assert!(broken.device.ends_with(name) && opened.lost_device.is_none(), "{broken:?}");
        broken.problem.clone()
    }

    fn change_identities(&self, change: impl FnOnce(&mut Identities)) {
        let mut identities = Identities::load(self.directory.path()).expect("it reads").expect("it exists");
        change(&mut identities);
        identities.save(self.directory.path()).expect("it writes");
    }
}

/// The SSD and the hard disk swapped their types.
#[test]
fn disks_keep_their_settings_until_the_operator_edits_their_entries() {
    let (mut host, ids) = ssd_and_hdd();
    host.swap("sda", "sdb");
    for _ in 0..2 {
        assert_eq!(host.stores(&ids), ["sdb ssd", "sda hdd"]);
    }
    let devices = &mut host.config.storage.devices;
    (devices[0].media, devices[1].media) = (Media::Hdd, Media::Ssd);
    assert_eq!(host.stores(&ids), ["sdb ssd", "sda hdd"]);
    host.config.storage.devices[0].media = Media::Ssd;
    assert_eq!(host.stores(&ids), ["sdb ssd", "sda ssd"]);
    host.rename("sda", "by-id");
    (host.config.storage.devices[0].path, host.config.storage.devices[0].media) =
        (host.path("by-id"), Media::Hdd);
    assert_eq!(host.stores(&ids), ["sdb ssd", "by-id hdd"]);
}

/// A disk with a volatile cache got the declaration of another, and was no longer flushed.
#[test]
fn a_declaration_follows_its_disk_and_can_be_withdrawn() {
    let (mut host, ids) = ssd_and_hdd();
    // The declaration is not applied here, because it needs a file system of a certain kind.
    let declared = |host: &Host| {
        let (config, pool) = (host.config.clone().into(), super::BufferPool::anonymous(8 << 20));
        let mut set =
            super::DeviceSet::new(config, super::one_shard(), host.failures(), pool).expect("it reads");
        set.owner = super::Owner {
            cluster: super::ClusterId { name: "c".into(), founding: 1 },
            node: super::NodeId(1),
        };
        let plans = set.survey(true).expect("its own stores").plans.into_iter().flat_map(|(_, plan)| plan);
        Vec::from_iter(plans.filter(|plan| plan.write_cache == WriteCache::None).map(|plan| plan.id))
    };
    host.config.storage.devices[0].write_cache = Some(WriteCache::None);
    assert_eq!(declared(&host), ids[..1]);
    host.swap("sda", "sdb");
    assert_eq!(declared(&host), ids[..1]);
    host.config.storage.devices[0].write_cache = None;
    assert_eq!(declared(&host), []);
}

#[test]
fn a_cache_keeps_its_role_also_at_the_first_start_after_an_upgrade() {
    for (is_upgrade, is_released) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut host = Host::new(&[]);
        host.add("sdb", Role::Capacity, Media::Hdd);
        host.add("sda", Role::Cache, Media::Ssd);
        if is_released {
            host.format_as_released();
        }
        let ids = host.ids().expect("empty devices");
        if is_upgrade {
            host.change_identities(|all| *all = Identities::expected_by(&host.config).expect("it reads"));
        }
        host.swap("sda", "sdb");
        for _ in 0..2 {
            assert_eq!(host.stores(&ids), ["sda hdd"]);
        }
        assert_eq!(host.caches()[0].0.as_deref(), Some("sdb"));
    }
}

/// A foreign disk stopped the node, with the advice to format it. An empty one was formatted.
#[test]
fn another_disk_in_the_place_of_a_store_is_left_alone() {
    let (host, ids) = ssd_and_hdd();
    host.rename("sda", "away");
    host.empty("sda");
    let missing = format!("store {} is missing", ids[0]);
    assert!(
        host.problem("sda")
            .starts_with(&format!("is empty or has lost its first blocks, and {missing}; to format"))
    );
    host.make_foreign("sda");
    assert_eq!(host.problem("sda"), format!("holds an ext2/3/4 file system, and {missing}"));
    // The foreign disk is mounted, and has taken the other name.
    host.swap("sda", "sdb");
    let mounted = fs::File::open(host.path("sdb")).expect("it opens");
    mounted.lock().expect("it is free");
    assert!(host.problem("sdb").ends_with(&missing));
    assert_eq!(host.stores(&ids), ["", "sda hdd"]);
    host.rename("away", "sdb");
    assert_eq!(host.stores(&ids), ["sdb ssd", "sda hdd"]);
}

#[test]
fn an_empty_disk_is_not_formatted_at_the_first_start_after_an_upgrade() {
    let (host, ids) = ssd_and_hdd();
    host.change_identities(|all| *all = Identities::expected_by(&host.config).expect("it reads"));
    host.empty("sda");
    assert!(
        host.problem("sda").starts_with(
            "is empty or has lost its first blocks, and the store that belongs there is missing"
        )
    );
    assert_eq!(host.stores(&ids), ["", "sdb hdd"]);
}

#[test]
fn a_new_entry_replaces_a_store_that_the_configuration_drops() {
    let (mut host, ids) = ssd_and_hdd();
    host.config.storage.devices.remove(0);
    host.add("sdc", Role::Capacity, Media::Ssd);
    let after = host.ids().expect("an empty device");
    assert!(after.len() == 2 && after[0] == ids[1] && after[1] != ids[0], "{after:?}");
    // The dropped store does not return by taking a path.
    host.swap("sda", "sdc");
    assert!(host.problem("sdc").contains("which the node has given up"));
}

/// The removal was cancelled, or the node did not start.
#[test]
fn pending_and_finished_removals_follow_their_stores() {
    let (host, ids) = ssd_and_hdd();
    let changes = || host.survey("c", 1, 1).expect("the node starts").0.changes;
    let stores = [(host.path("sda"), ids[0])].into();
    let noted = DeviceChanges { leaving: vec![host.path("sda")], stores, ..DeviceChanges::default() };
    noted.save(host.directory.path()).expect("it writes");
    host.swap("sda", "sdb");
    let mut noted = changes();
    assert_eq!(
        (&noted.leaving, noted.stores.get(&host.path("sdb"))),
        (&vec![host.path("sdb")], Some(&ids[0]))
    );

    // The store has failed, so its disk is not erased.
    noted.remove(&host.path("sdb"));
    noted.save(host.directory.path()).expect("it writes");
    host.remove("sdb");
    for name in ["sdb hdd", "sda hdd"] {
        host.swap("sda", "sdb");
        assert_eq!(host.stores(&ids), ["", name]);
        assert_eq!(host.open_for("c", 1, 1).expect("the node starts").broken, []);
        assert_eq!(changes().devices(&host.config).len(), 1);
    }
}

#[test]
fn a_store_at_an_unlisted_name_is_used_only_if_no_other_disk_can_be_the_real_one() {
    let (host, ids) = ssd_and_hdd();
    for name in ["sda", "sdb", "sdc", "sdd"] {
        fs::create_dir_all(host.path(&format!("sysfs/{name}/holders"))).expect("a directory");
    }
    host.rename("sdb", "sdc");
    host.empty("sdb");
    let is_named = || host.problem("sdb").contains(&format!("it is on {}", host.path("sdc").display()));
    fs::copy(host.path("sdc"), host.path("sdd")).expect("it copies");
    assert!(is_named(), "one of the two is a copy");
    host.empty("sdd");
    fs::write(host.path("sysfs/sdc/holders/md0"), "").expect("it writes");
    assert!(is_named(), "it is a member of an array");
    fs::remove_file(host.path("sysfs/sdc/holders/md0")).expect("it exists");
    let resize = |bytes| fs::File::options().write(true).open(host.path("sdc"))?.set_len(bytes);
    resize(BYTES + (1 << 20)).expect("it has room");
    assert!(is_named(), "it may be a member of an array that is not assembled");
    resize(BYTES).expect("it shrinks");
    assert_eq!(host.stores(&ids), ["sda ssd", "sdc hdd"]);
    host.swap("sdb", "sdc");
    assert_eq!(host.stores(&ids), ["sda ssd", "sdb hdd"]);
    assert_eq!(host.survey("c", 1, 1).expect("the node starts").0.changes, DeviceChanges::default());
}

/// The option was left in a unit, and every start formatted whichever disk had the path.
#[test]
fn force_format_acts_once_and_only_for_the_disk_that_had_the_path() {
    let (mut host, ids) = ssd_and_hdd();
    host.force_format(&["sda"]);
    let formatted = host.ids().expect("it is named");
    assert!(formatted[0] != ids[0] && formatted[1] == ids[1], "{formatted:?}");
    assert_eq!(host.ids().expect("the option is left over"), formatted);
    host.rename("sda", "away");
    host.empty("sda");
    host.make_foreign("sda");
    assert!(host.problem("sda").contains("ext2/3/4"));
    host.rename("away", "sda");

    // These starts follow one by hand, without the option.
    for _ in 0..3 {
        host.change_identities(|all| all.spent.clear());
        assert!(host.stores(&formatted).iter().all(|shown| !shown.is_empty()));
        host.swap("sda", "sdb");
    }
    host.swap("sda", "sdb");
    assert_eq!(host.ids().expect("its own stores"), formatted);
    host.change_identities(|all| all.known[0].is_spared = false);
    host.force_format(&["sda"]);
    let again = host.ids().expect("the store is given up");
    assert!(again[0] != formatted[0] && again[1] == ids[1], "{again:?}");
}

#[test]
fn an_empty_cache_device_is_formatted_only_together_with_its_stores() {
    let mut host = Host::new(&super::PAIR);
    let ids = host.ids().expect("empty devices");
    host.empty("cache");
    assert!(host.problem("capacity").contains("is empty or has lost its first blocks, and store"));
    host.force_format(&["capacity"]);
    let after = host.ids().expect("the store is named");
    assert!(after.len() == 1 && after != ids, "{after:?}");
    assert_eq!(host.caches()[0].0.as_deref(), Some("cache"));
}

#[test]
fn a_disk_that_returns_under_a_free_name_keeps_it_at_the_next_start() {
    let host = Host::new(&[("sda", Role::Capacity), ("sdb", Role::Capacity)]);
    ["sda", "sdb", "sdc"]
        .map(|name| host.path("sysfs").join(name))
        .iter()
        .try_for_each(fs::create_dir_all)
        .unwrap();
    let (set, _) = host.survey("c", 1, 1).unwrap();
    let (listed, id) = (set.capacities[1].listed.clone(), set.capacities[1].id.unwrap());
    let process = xsan_formats::map::DataProcess {
        incarnation: xsan_formats::ids::Incarnation(1),
        boot_id: xsan_formats::ids::BootId(1),
        shard_ports: Vec::new(),
        nbd_port: 0,
        stores: Vec::new(),
        opens_stores: false,
    };
    let mut manager = crate::shard::devices::DeviceManager {
        set,
        inboxes: Vec::new(),
        process,
        damaged_stores: Vec::new(),
    };
    let rename = |from, to| fs::rename(host.path(from), host.path(to)).unwrap();
    rename("sda", "away");
    rename("sdb", "sda");
    assert!(manager.follow_name(listed.clone(), id).is_err(), "another store has that entry");
    rename("sda", "sdc");
    rename("away", "sda");
    assert_eq!(manager.follow_name(listed, id).unwrap().path, host.path("sdc"));
    drop(manager);
    let opened = host.open_for("c", 1, 1).unwrap();
    assert_eq!((opened.stores.len(), opened.broken), (2, Vec::new()));
}
