//! Single rules of mirrors. `tools/sim mirrors` tries the failovers under faults.

mod selections;

use xsan_formats::error::Code;
use xsan_formats::proto::mirror_command::{Add, ForcePromotion, Hear};
use xsan_formats::proto::{MirrorSelection, MirrorSummary, TransferPlace, TransferReport};

use super::*;
use crate::sample;
use crate::state::command::{Command, DeleteVolume, EndOpen, EndSnapshot, NewVolume};

const ID: u64 = 7;
const NAMES: [&str; 2] = ["a", "b"];
const HOUR_MS: u64 = 60 * MINUTE_MS;

struct Pair {
    sites: [ClusterState; 2],
    unix_ms: u64,
    /// Whether workers succeed.
    is_readable: bool,
}

impl Pair {
    /// Site 0 mirrors its volume `db`, its file system `home` and its bucket `photos`.
    fn new() -> Self {
        let mut pair = Self {
            sites: [sample::site("b"), sample::site("a")],
            unix_ms: sample::NOW_UNIX_MS,
            is_readable: true,
        };
        pair.sites[0]
            .apply(&Command::CreateVolume(NewVolume { request: 2, ..sample::new_volume("db", 1) }.into()));
        pair.sites[0].apply(&sample::add_file_system("home", ""));
        pair.sites[0].apply(&sample::add_bucket("photos", "", ""));
        let selection = Some(MirrorSelection {
            volumes: vec!["db".into()],
            file_systems: vec!["home".into()],
            object_stores: vec!["default".into()],
            ..MirrorSelection::default()
        });
        let members = Some(Add { selection, ..Add::default() });
        let new = Create { name: "all".into(), peer: "b".into(), settings: None, members };
        assert_eq!(pair.step(0, Step::Create(new)), None);
        pair
    }

    fn mirror(&self, site: usize) -> &Mirror {
        self.sites[site].mirrors.with_id(ID).expect("the site has it")
    }

    fn apply(&mut self, site: usize, command: &Command) -> Option<Code> {
        match self.sites[site].apply(command).0 {
            Reply::Refused(refusal) => Some(refusal.code),
            _ => None,
        }
    }

    fn step(&mut self, site: usize, step: Step) -> Option<Code> {
        self.unix_ms += 1;
        let (term, unix_ms) =
            (self.sites[site].mirrors.with_id(ID).map_or(0, |mirror| mirror.term), self.unix_ms);
        let command = MirrorCommand {
            id: ID,
            term,
            unix_ms,
            request: unix_ms,
            default_replica_count: 1,
            step: Some(step),
        };
        self.apply(site, &Command::ChangeMirror(Box::new(command)))
    }

    fn hear(&mut self, site: usize, summary: MirrorSummary) -> Option<Code> {
        self.step(site, Step::Hear(Hear { peer: NAMES[1 - site].into(), summary: Some(summary) }))
    }

    /// Lets both sites and their workers take their due steps.
    fn settle(&mut self) {
        for site in [1, 0].repeat(10) {
            if let Some(theirs) = self.sites[1 - site].mirrors.with_id(ID) {
                self.hear(site, self.sites[1 - site].summary(theirs));
            }
            if let Some(step) = self.sites[site].due_step(self.mirror(site), self.unix_ms, &[1]) {
                self.step(site, step);
            }
            if let Some(order) =
                self.sites[site].transfer_order(self.mirror(site)).filter(|_| self.is_readable)
            {
                let place = Some(TransferPlace { index: order.volumes.len() as u32, offset: 0 });
                self.step(
                    site,
                    Step::Report(TransferReport {
                        appointment: order.appointment,
                        place,
                        ..Default::default()
                    }),
                );
            }
            for freeze in self.sites[site].freezes().to_vec() {
                self.apply(
                    site,
                    &Command::EndSnapshot(EndSnapshot { request: freeze.new.request, taken: true }),
                );
            }
            for claim in self.sites[site].claims().to_vec() {
                let end = EndOpen { volume: claim.volume.0, node: 0, owner: claim.owner, granted: true };
                self.apply(site, &Command::EndOpen(end));
            }
        }
    }

    fn send_point(&mut self, after_ms: u64) {
        self.unix_ms += after_ms;
        assert_eq!(self.step(0, Step::AskForPoint(true)), None);
        self.settle();
    }

    fn ages(&self, site: usize) -> Vec<u64> {
        self.mirror(site)
            .points
            .iter()
            .map(|point| (self.unix_ms - point.arrived_unix_ms) / HOUR_MS)
            .collect()
    }
}

#[test]
fn stores_arrive_with_their_buckets_and_serve_only_at_the_primary() {
    let mut pair = Pair::new();
    pair.settle();
    let serving = |pair: &Pair| {
        pair.sites.each_ref().map(|site| site.catalog().stores.iter().filter(|one| !one.is_standby).count())
    };
    assert_eq!((serving(&pair), pair.ages(1)), ([2, 0], vec![0]));
    assert!(
        pair.sites[1].catalog().bucket("photos").is_some()
            && pair.sites[1].catalog().file_system("home").is_some()
    );
    assert_eq!((pair.step(0, Step::Demote(false)), pair.step(1, Step::AwaitPromotion(true))), (None, None));
    assert_eq!(serving(&pair), [0, 0]);
    pair.settle();
    assert_eq!((serving(&pair), pair.mirror(0).role()), ([0, 2], MirrorRole::Standby));
    for site in &pair.sites {
        assert_eq!(ClusterState::from_image(site.image()).as_ref().ok(), Some(site));
    }
}

#[test]
fn a_flood_of_points_displaces_none_that_is_kept_for_its_age() {
    let mut pair = Pair::new();
    pair.settle();
    let keep = MirrorSettingsChange { keep: Some(3), keep_for_ms: Some(6 * HOUR_MS), ..Default::default() };
    assert_eq!(pair.step(1, Step::Set(keep)), None);
    (0..10).for_each(|_| pair.send_point(HOUR_MS));
    (0..10).for_each(|_| pair.send_point(0));
    assert_eq!((pair.ages(0), pair.ages(1)), (vec![0], vec![6, 4, 2, 0, 0, 0, 0]));
}

#[test]
fn no_command_but_those_of_the_mirror_deletes_a_member_or_a_point() {
    let mut pair = Pair::new();
    pair.settle();
    for site in 0..2 {
        let point = &pair.mirror(site).points[0];
        let (id, snapshot, member) =
            (point.id(), point.copies[0].snapshots[0], pair.mirror(site).members[0].volumes[0]);
        for volume in [snapshot, member] {
            let code = if site == 1 && volume == member { Code::Standby } else { Code::Mirrored };
            assert_eq!(pair.apply(site, &Command::DeleteVolume(DeleteVolume { volume })), Some(code));
        }
        assert_eq!(pair.step(site, Step::Forget(id)), Some(Code::MirrorRefused));
    }
}

#[test]
fn a_volume_of_the_standby_with_the_same_name_is_never_overwritten() {
    let mut pair = Pair::new();
    pair.apply(1, &Command::CreateVolume(NewVolume { request: 2, ..sample::new_volume("db", 1) }.into()));
    let before = pair.sites[1].map().volumes.clone();
    pair.settle();
    let step = pair.sites[1].due_step(pair.mirror(1), pair.unix_ms, &[1]).expect("a point is offered");
    assert_eq!((pair.step(1, step), &pair.sites[1].map().volumes), (Some(Code::MirrorRefused), &before));
    assert_eq!(pair.step(1, Step::ForcePromotion(ForcePromotion::default())), Some(Code::MirrorRefused));
}

#[test]
fn a_wrong_summary_changes_nothing() {
    let mut pair = Pair::new();
    pair.settle();
    let offer = Some(pair.mirror(0).points[0].content().clone());
    let good = MirrorSummary { offer, ..pair.sites[0].summary(pair.mirror(0)) };
    let mistakes: [fn(&mut MirrorSummary); 6] = [
        |summary| summary.term = u64::MAX,
        |summary| summary.role = 9,
        |summary| summary.id += 1,
        |summary| summary.offer.get_or_insert_default().name = "../x".into(),
        |summary| summary.offer.get_or_insert_default().items[0].size_bytes = u64::MAX,
        |summary| summary.offer.get_or_insert_default().items[0].kind = 9,
    ];
    for (index, mistake) in mistakes.iter().enumerate() {
        let mut summary = good.clone();
        mistake(&mut summary);
        assert!(pair.hear(1, summary).is_some(), "mistake {index}");
    }
    assert_eq!(pair.hear(1, good.clone()), None);

    // A name is checked when its member arrives.
    let (mut pair, mut summary) = (Pair::new(), MirrorSummary { is_new: true, ..good });
    let offer = summary.offer.get_or_insert_default();
    offer.items[0].name = "_objects.1.data".into();
    let id = offer.id;
    assert_eq!(pair.hear(1, summary), None);
    assert!(pair.step(1, Step::BeginTransfer(id)).is_some());
}

/// Both blocked all later points for good.
#[test]
fn a_point_or_a_verification_that_keeps_failing_can_be_given_up() {
    let mut pair = Pair::new();
    pair.settle();
    assert_eq!(pair.step(1, Step::Verify(true)), None);
    for _ in 0..3 {
        pair.step(1, Step::Appoint(1));
        let appointment = pair.sites[1].transfer_order(pair.mirror(1)).expect("it has a worker").appointment;
        pair.step(1, Step::Report(TransferReport { appointment, ..Default::default() }));
    }
    assert_eq!((&pair.mirror(1).transfer, &pair.mirror(1).verification), (&None, &None));

    pair.is_readable = false;
    pair.send_point(HOUR_MS);
    let id = pair.mirror(1).transfer.as_ref().expect("it cannot end").content().id;
    assert_eq!(pair.step(0, Step::Forget(id)), None);
    pair.settle();
    pair.is_readable = true;
    pair.send_point(HOUR_MS);
    assert_eq!((pair.ages(0), pair.ages(1), pair.mirror(1).point(id)), (vec![0], vec![2, 0], None));
}

/// Regression: its first confirmed point deleted the alternatives to the point of the failover.
#[test]
fn a_new_primary_keeps_the_points_that_it_has_received() {
    let mut pair = Pair::new();
    pair.settle();
    (0..3).for_each(|_| pair.send_point(MINUTE_MS));
    assert_eq!((pair.step(0, Step::Demote(false)), pair.step(1, Step::AwaitPromotion(true))), (None, None));
    (0..2).for_each(|_| pair.settle());
    assert_eq!(pair.ages(1), [0; 6]);
    pair.unix_ms += 25 * HOUR_MS;
    (0..2).for_each(|_| pair.settle());
    assert_eq!(pair.ages(1), [0]);
}

/// Regression: a forced failover, a rejoin and `forget` removed versions in compliance mode.
#[test]
fn a_rejoin_keeps_a_store_with_locks_at_either_site() {
    let mut pair = Pair::new();
    let store = pair.sites[0].catalog().bucket("photos").expect("it exists").store;
    assert_eq!(pair.apply(0, &Command::MarkLocks(xsan_formats::proto::MarkLocksRequest { store })), None);
    pair.settle();
    for (old, new) in [(0, 1), (1, 0)] {
        let point = pair.mirror(new).history().next_back().expect("one has arrived").id();
        assert_eq!(
            pair.step(new, Step::ForcePromotion(ForcePromotion { point, ..Default::default() })),
            None
        );
        pair.settle();
        assert_eq!(pair.step(old, Step::Rejoin(true)), None);
        pair.settle();
        let id = pair.mirror(old).points.iter().find(|point| point.is_diverged).expect("it is kept").id();
        assert_eq!(pair.step(old, Step::Forget(id)), None);
        let catalog = pair.sites[old].catalog();
        let kept = catalog.bucket(&format!("photos-diverged-{:04x}", id as u16)).expect("it has a copy");
        assert!(catalog.store(kept.store).is_some_and(|store| store.has_locks && !store.is_standby));
        let catalog = pair.sites[new].catalog();
        let store = catalog.bucket("photos").and_then(|bucket| catalog.store(bucket.store));
        assert_eq!(store.map(|store| store.branch), Some(2 + old as u32));
    }
}

/// With only its own port closed, the primary showed no problem until its points were late.
#[test]
fn the_primary_learns_that_the_standby_cannot_reach_it() {
    let mut pair = Pair::new();
    pair.settle();
    assert_eq!(pair.step(1, Step::SetLinkProblem("no answer".into())), None);
    assert_eq!(pair.sites[1].summary(pair.mirror(1)).problem, "no answer");
}

/// Regression: the mirror stayed `ok`, and each new point inherited the lost page.
#[test]
fn a_standby_that_loses_pages_during_a_transfer_gets_all_data_again() {
    let mut pair = Pair::new();
    pair.settle();
    pair.is_readable = false;
    pair.send_point(MINUTE_MS);
    assert_ne!(pair.mirror(1).transfer.as_ref().expect("it cannot end").base, 0);
    let volume = pair.sites[1].map().volume_named("db").expect("it has arrived").clone();
    let group = pair.sites[1].map().pools[&volume.pool].groups().next().expect("a group").0;
    let blocks = vec![xsan_formats::proto::LostPages { lineage: volume.lineage.0, ..Default::default() }];
    let groups = vec![xsan_formats::proto::GroupDamage { group, blocks }];
    pair.apply(1, &Command::RecordDamage(crate::state::command::RecordDamage { groups }));
    assert!(pair.sites[1].summary(pair.mirror(1)).problem.contains("damaged"));
    pair.settle();
    assert_eq!(pair.mirror(1).transfer.as_ref().expect("it begins again").base, 0);
    pair.is_readable = true;
    pair.settle();
    let usable = pair.sites[1].usable_points(pair.mirror(1)).count();
    assert_eq!((usable, pair.sites[1].standby_problem(pair.mirror(1))), (1, None));
}

#[test]
fn after_a_failover_the_creator_decides_about_the_store_of_a_bucket() {
    let add = |name: &str, creator: &str, created_unix_ms| {
        let Command::AddBucket(mut add) = sample::add_bucket(name, "", "") else { unreachable!() };
        (add.bucket.get_or_insert_default().creator, add.created_unix_ms) = (creator.into(), created_unix_ms);
        Command::AddBucket(add)
    };
    let mut pair = Pair::new();
    assert_eq!([pair.apply(0, &add("shop", "app", 1)), pair.apply(1, &add("local", "other", 1))], [None; 2]);
    pair.settle();
    assert_eq!((pair.step(0, Step::Demote(false)), pair.step(1, Step::AwaitPromotion(true))), (None, None));
    pair.settle();
    for (name, creator) in [("orders", "app"), ("logs", "other")] {
        assert_eq!(pair.apply(1, &add(name, creator, pair.unix_ms)), None);
    }
    assert_eq!(pair.sites[1].mirror_outsiders(pair.mirror(1)), ["bucket logs of store default"]);
    pair.unix_ms += HOUR_MS;
    pair.settle();
    let has = |name| pair.sites[0].catalog().bucket(name).is_some();
    assert_eq!([has("orders"), has("logs")], [true, false]);
}
