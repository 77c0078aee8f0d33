//! Patterns, clones and calendars of mirrors, and what of them holds below their feature level.

use xsan_formats::checksum::crc64;
use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::VolumeId;
use xsan_formats::map::Volume;
use xsan_formats::proto::command::RecordDamage;
use xsan_formats::proto::mirror_command::{Add, Create, ForcePromotion, Step};
use xsan_formats::proto::{
    GroupDamage, GuestDefinition, Hold, LostPages, MirrorCommand, MirrorGuest, MirrorImage, MirrorSelection,
    MirrorSettingsChange, NamePatterns, PolicyChange, SnapshotRule, SnapshotRules,
};

use super::{HOUR_MS, Pair};
use crate::state::command::{
    CloneSnapshot, Command, DeleteVolume, EndSnapshot, NewSnapshots, NewVolume, RetireVolume, ServePool,
    SetPolicy, TakeHold,
};
use crate::{sample, schedule};

fn prefix(text: &str) -> MirrorSelection {
    let patterns = Some(NamePatterns { prefixes: vec![text.into()], all: false });
    MirrorSelection { patterns, ..MirrorSelection::default() }
}

impl Pair {
    fn volume(&self, site: usize, name: &str) -> &Volume {
        self.sites[site].map().volume_named(name).expect("the site has it")
    }

    fn create(&mut self, site: usize, name: &str) {
        assert_eq!(
            self.apply(
                site,
                &Command::CreateVolume(NewVolume { request: 9, ..sample::new_volume(name, 1) }.into())
            ),
            None
        );
    }

    fn add(&mut self, selection: MirrorSelection) {
        assert_eq!(self.step(0, Step::Add(Add { selection: Some(selection), ..Add::default() })), None);
    }

    fn members(&self, site: usize) -> Vec<&str> {
        let present = self.mirror(site).members.iter().filter(|member| !member.has_left);
        present.skip(3).map(|member| self.sites[site].member_name(member)).collect()
    }

    /// Adds clones of `db`, by a prefix.
    fn add_clones(&mut self, count: u64) {
        let new = NewSnapshots {
            snapshots: vec![(self.volume(0, "db").id, "s".into())],
            request: 50,
            ..Default::default()
        };
        self.apply(0, &Command::BeginSnapshot(new.into()));
        self.apply(0, &Command::EndSnapshot(EndSnapshot { request: 50, taken: true }));
        for request in 0..count {
            let (snapshot, name) = (self.volume(0, "db@s").id.0, format!("clone-{request}"));
            assert_eq!(
                self.apply(
                    0,
                    &Command::CloneSnapshot(CloneSnapshot { snapshot, name, request, created_unix_ms: 1 })
                ),
                None
            );
        }
        self.add(prefix("clone-"));
        self.send_point(1);
        self.settle();
    }

    fn lose_page(&mut self, site: usize, name: &str) {
        let volume = self.volume(site, name);
        let group = self.sites[site].map().pools[&volume.pool].groups().next().expect("it has groups").0;
        let blocks = vec![LostPages { lineage: volume.lineage.0, block: 0, first: 0, last: 0 }];
        self.apply(
            site,
            &Command::RecordDamage(RecordDamage { groups: vec![GroupDamage { group, blocks }] }),
        );
    }

    fn depth(&self, site: usize, id: VolumeId) -> usize {
        let (map, volume) = (self.sites[site].map(), &self.sites[site].map().volumes[&id]);
        std::iter::successors(Some(volume.top), |layer| map.layers[&(volume.lineage, *layer)]).count()
    }
}

#[test]
fn a_prefix_follows_its_volumes_and_adopts_nothing_of_the_standby() {
    let mut pair = Pair::new();
    pair.add(prefix("red-"));
    pair.settle();
    ["red-1", "red-2", "red-3", "blue-1"].into_iter().for_each(|name| pair.create(0, name));
    pair.apply(0, &sample::add_file_system("red-home", ""));
    pair.create(1, "red-own");
    pair.send_point(1);
    assert_eq!(pair.members(1), ["red-1", "red-2", "red-3", "red-home"]);

    assert_eq!(
        pair.apply(0, &Command::DeleteVolume(DeleteVolume { volume: pair.volume(0, "red-1").id.0 })),
        None
    );
    let removed = MirrorSelection { volumes: vec!["red-2".into()], ..MirrorSelection::default() };
    assert_eq!(pair.step(0, Step::Remove(removed)), None);
    assert_eq!(pair.step(0, Step::Remove(prefix("blue-"))), Some(Code::MirrorRefused));
    (0..2).for_each(|_| pair.send_point(1));
    assert_eq!(pair.sites[0].mirror_exceptions(pair.mirror(0)), ["red-2"]);

    assert_eq!((pair.step(0, Step::Demote(false)), pair.step(1, Step::AwaitPromotion(true))), (None, None));
    pair.settle();
    pair.create(1, "red-1");
    pair.step(1, Step::AskForPoint(true));
    pair.settle();
    assert_eq!(
        (pair.members(0), pair.members(1)),
        (vec!["red-3", "red-home", "red-1"], vec!["red-3", "red-home", "red-1"])
    );
    assert_eq!(pair.sites[1].mirror_exceptions(pair.mirror(1)), ["red-own"]);
    assert_eq!(pair.sites[1].mirror_outsiders(pair.mirror(1)), ["volume red-own"]);

    pair.apply(1, &Command::DeleteVolume(DeleteVolume { volume: pair.volume(1, "red-own").id.0 }));
    pair.step(1, Step::AskForPoint(true));
    pair.settle();
    assert!(pair.mirror(1).own_files.is_empty(), "the record grows with deleted volumes");
}

#[test]
fn a_file_system_whose_name_is_taken_stops_no_point_and_gets_its_name_later() {
    let mut pair = Pair::new();
    pair.settle();
    (0..2).for_each(|site| assert_eq!(pair.apply(site, &sample::add_file_system("work", "")), None));
    pair.add(prefix("work"));
    pair.send_point(1);
    let problem = pair.sites[1].failover_problem(pair.mirror(1));
    assert!(
        pair.mirror(1).points.len() == 2
            && problem.is_some_and(|text| text.contains("file system named work"))
    );
    let store = pair.sites[1].catalog().file_system("work").expect("it was created").id;
    let remove = xsan_formats::proto::DeleteFileSystemRequest { store, ..Default::default() };
    assert_eq!(pair.apply(1, &Command::RemoveFileSystem(remove)), None);
    pair.send_point(1);
    assert_eq!((pair.members(1), pair.sites[1].failover_problem(pair.mirror(1))), (vec!["work"], None));
}

#[test]
fn all_clones_of_one_transfer_share_one_layer_also_after_a_repair() {
    let mut pair = Pair::new();
    pair.add_clones(4);
    let shape = |pair: &Pair| {
        let (origin, last) = (pair.volume(1, "db"), pair.volume(1, "clone-3"));
        (origin.lineage == last.lineage, pair.depth(1, origin.id) == pair.depth(1, last.id))
    };
    assert_eq!((shape(&pair), pair.depth(1, pair.volume(1, "db").id)), ((true, true), 3));
    pair.lose_page(1, "db");
    (0..2).for_each(|_| pair.settle());
    assert_eq!((shape(&pair), pair.sites[1].standby_problem(pair.mirror(1))), ((true, true), None));
}

#[test]
fn a_clone_arrives_whole_while_its_origin_moves_at_the_standby() {
    let mut pair = Pair::new();
    pair.settle();
    let two = PolicyChange { name: "two".into(), replica_count: Some(2), ..PolicyChange::default() };
    let set = SetPolicy {
        volume: pair.volume(1, "db").id.0,
        policy: "two".into(),
        related: true,
        replica_count: 0,
    };
    assert_eq!(
        [Command::CreatePolicy(two), Command::SetPolicy(set)].map(|one| pair.apply(1, &one)),
        [None; 2]
    );
    pair.add_clones(1);
    assert_ne!(pair.volume(1, "db").lineage, pair.volume(1, "clone-0").lineage);
    assert_eq!((pair.members(1), pair.sites[1].standby_problem(pair.mirror(1))), (vec!["clone-0"], None));
    assert_eq!(pair.mirror(1).points.last().map(|point| point.copies.len()), Some(4));
}

#[test]
fn a_standby_of_the_previous_level_copies_clones_whole_and_refuses_a_failover_with_lost_pages() {
    let mut pair = Pair::new();
    pair.sites[1] = sample::at_level(&pair.sites[1], FeatureLevel::GUARDS);
    pair.add_clones(1);
    assert_ne!(pair.volume(1, "db").lineage, pair.volume(1, "clone-0").lineage);
    assert_eq!((&pair.mirror(1).patterns, pair.sites[1].failover_problem(pair.mirror(1))), (&None, None));
    pair.lose_page(1, "db");
    assert!(
        pair.sites[1].failover_problem(pair.mirror(1)).is_some_and(|text| text.contains("upgrade finish"))
    );
}

#[test]
fn a_calendar_keeps_the_first_point_of_each_day() {
    let mut pair = Pair::new();
    pair.unix_ms -= pair.unix_ms % (24 * HOUR_MS);
    pair.settle();
    let keep = |days| MirrorSettingsChange {
        keep: Some(1),
        keep_for_ms: Some(0),
        keep_daily: Some(days),
        ..Default::default()
    };
    assert_eq!([keep(300), keep(3)].map(|change| pair.step(1, Step::Set(change)).is_some()), [true, false]);
    (0..9).for_each(|_| pair.send_point(12 * HOUR_MS));
    assert_eq!(pair.ages(1), [60, 36, 12, 0]);
    pair.lose_page(1, "db");
    (0..2).for_each(|_| pair.settle());
    assert_eq!(pair.ages(1), [60, 36, 12, 0]);
}

#[test]
fn a_volume_that_the_next_point_would_add_refuses_a_failover_and_can_be_left_out() {
    let mut pair = Pair::new();
    pair.add(prefix("web-"));
    pair.settle();
    pair.create(0, "web-9");
    let hold = Some(Hold { guest: "web".into(), uuid: "web".into(), node: 1, run: 1, ..Hold::default() });
    let hold = TakeHold { volume: pair.volume(0, "web-9").id.0, hold, ..TakeHold::default() };
    assert_eq!(pair.apply(0, &Command::TakeHold(hold)), None);
    assert!(pair.step(0, Step::Demote(false)).is_some());
    pair.step(
        0,
        Step::Remove(MirrorSelection { volumes: vec!["web-9".into()], ..MirrorSelection::default() }),
    );
    assert_eq!((pair.step(0, Step::Demote(false)), pair.members(0)), (None, vec![]));
}

#[test]
fn a_pattern_selects_the_files_of_a_pool_and_never_its_parent() {
    let mut pair = Pair::new();
    pair.create(0, "vms");
    pair.apply(0, &Command::ServePool(ServePool { volume: pair.volume(0, "vms").id.0, pool: "vms".into() }));
    pair.create(0, "vms/a");
    sample::open(&mut pair.sites[0], "vms", 1);
    pair.add(prefix("vms"));
    pair.settle();
    assert_eq!(
        (pair.members(1), pair.sites[0].mirror_exceptions(pair.mirror(0))),
        (vec!["vms/a"], vec!["vms".into()])
    );
    assert_eq!((pair.step(0, Step::Remove(prefix("vms"))), pair.members(0)), (None, vec!["vms/a"]));
}

#[test]
fn the_patterns_of_two_mirrors_select_no_name_twice() {
    let mut pair = Pair::new();
    pair.add(MirrorSelection {
        patterns: Some(NamePatterns { prefixes: vec![], all: true }),
        ..Default::default()
    });
    let mut create = |id: u64, text: &str| {
        let members = Some(Add { selection: Some(prefix(text)), ..Add::default() });
        let step =
            Some(Step::Create(Create { name: format!("m{id}"), peer: "b".into(), settings: None, members }));
        pair.apply(0, &Command::ChangeMirror(Box::new(MirrorCommand { id, step, ..Default::default() })))
    };
    assert_eq!([create(1, "web-"), create(2, "web-x")], [None, Some(Code::MirrorRefused)]);
    ["web-1", "mail-1"].into_iter().for_each(|name| pair.create(0, name));
    pair.add(MirrorSelection::default());
    assert!(pair.members(0).contains(&"mail-1") && !pair.members(0).contains(&"web-1"));
}

#[test]
fn a_new_mirror_reports_all_taken_names_at_once() {
    let mut pair = Pair::new();
    pair.create(1, "db");
    pair.apply(1, &sample::add_file_system("home", ""));
    pair.settle();
    let step = pair.sites[1].due_step(pair.mirror(1), pair.unix_ms, &[1]);
    let command =
        Command::ChangeMirror(Box::new(MirrorCommand { id: super::ID, step, ..Default::default() }));
    let message = pair.sites[1].tried(&command).map(drop).expect_err("the names are taken").message;
    assert!(message.contains("volume named db") && message.contains("file system named home"), "{message}");
}

/// The primary deletes a member whose snapshots stay. After a failover, the member may return.
#[test]
fn a_deleted_member_keeps_its_scheduled_snapshots() {
    for is_sent in [true, false] {
        let mut pair = Pair::new();
        let snapshots = Some(SnapshotRules { rules: vec![SnapshotRule { every_ms: HOUR_MS, keep: 2 }] });
        pair.apply(
            0,
            &Command::ChangePolicy(PolicyChange { name: "default".into(), snapshots, ..Default::default() }),
        );
        pair.create(0, "red-1");
        pair.add(prefix("red-"));
        pair.settle();
        let (id, unix_ms) = (pair.volume(0, "red-1").id, pair.unix_ms);
        let new = NewSnapshots {
            snapshots: vec![(id, schedule::name(unix_ms))],
            request: 50,
            ..Default::default()
        };
        pair.apply(0, &Command::BeginSnapshot(new.into()));
        pair.apply(0, &Command::EndSnapshot(EndSnapshot { request: 50, taken: true }));
        // It stays a member until this point is sent.
        pair.is_readable = false;
        pair.send_point(1);
        assert_eq!(pair.apply(0, &Command::RetireVolume(RetireVolume { volume: id.0, unix_ms })), None);
        assert!(pair.sites[0].mirrors().of(id).is_some());
        if is_sent {
            pair.is_readable = true;
            pair.settle();
            (0..2).for_each(|_| pair.send_point(1));
            assert!(pair.members(1).is_empty() && pair.sites[0].mirrors().of(id).is_none());
        } else {
            let point = pair.mirror(1).history().next_back().expect("one has arrived").id();
            assert_eq!(pair.step(1, Step::ForcePromotion(ForcePromotion { point, peer_term: 1 })), None);
            pair.is_readable = true;
            pair.settle();
            assert_eq!(pair.step(0, Step::Rejoin(true)), None);
            pair.settle();
            pair.step(1, Step::AskForPoint(true));
            pair.settle();
            assert_eq!(pair.members(0), ["red-1"]);
        }
        let state = &pair.sites[0];
        assert_eq!((state.properties().is_retired(id), state.scheduled_snapshots(id).count()), (is_sent, 1));
    }
}

/// Regression: `1.sock` of a guest's definition was another guest's disk at the standby.
#[test]
fn the_standby_knows_the_volume_behind_a_socket_from_level_8_on() {
    for levels in [[8, 8], [7, 8], [8, 7]] {
        let mut pair = Pair::new();
        for (site, level) in pair.sites.iter_mut().zip(levels) {
            *site = sample::at_level(site, FeatureLevel::from_message(level));
        }
        let (xml, volume) = ("<domain/>".to_owned(), pair.volume(0, "db").id.0);
        let (digest, images) =
            (crc64(xml.as_bytes()), vec![MirrorImage { volume, name: "old".into(), member: 0 }]);
        let guests = vec![MirrorGuest { name: "web".into(), definition: digest, node: 1, images }];
        let add = Add { guests, definitions: vec![GuestDefinition { digest, xml }], ..Add::default() };
        assert_eq!(pair.step(0, Step::Add(add)), None);
        pair.settle();
        let found = pair.sites[1].images_of(pair.mirror(1), &pair.mirror(1).guests[0]);
        let found = Vec::from_iter(found.iter().map(|(image, here)| (image.volume, &*image.name, &**here)));
        assert_eq!(found, [if levels == [8, 8] { (volume, "old", "db") } else { (0, "db", "db") }]);
    }
}
