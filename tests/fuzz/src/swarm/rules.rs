//! The rules that hold where features meet. A model of its own knows the past, so no rule relies on the code that it checks.

use std::collections::{BTreeMap, BTreeSet};

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::Command;
use xsan_control_core::state::uses::Intent;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::{Access, Volume};
use xsan_protocol::proto::mirror_command::Step;
use xsan_protocol::proto::{Mirror, MirrorRole};

use super::{MIRROR, Report};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// A point that may be promoted has no lost page.
    PointIsWhole,
    /// After a planned failover, the members have the names, sizes, access and buckets that they had.
    MembersArrive,
    /// A member that was encrypted at the founder is encrypted after a planned failover.
    EncryptionArrives,
    /// After a failover, a pool has no file that the primary had deleted.
    PoolHasNoLeftover,
    /// A volume that a site has made as the standby never becomes a member.
    OwnVolumeStaysOwn,
    /// A rehearsal puts nothing into a pool of the site.
    OwnPoolStaysOwn,
    /// After a failover, a new bucket is mirrored, or is reported.
    NewBucketIsMirrored,
    /// No name that a tenant chooses stops a mirror that has a point.
    NameStopsNoMirror,
    /// A schedule names exactly those of its volumes that still exist.
    ScheduleFollows,
    /// Points expire while the peer is dead.
    PointsExpire,
}

impl Rule {
    pub const ALL: [Self; 10] = [
        Self::PointIsWhole,
        Self::MembersArrive,
        Self::EncryptionArrives,
        Self::PoolHasNoLeftover,
        Self::OwnVolumeStaysOwn,
        Self::OwnPoolStaysOwn,
        Self::NewBucketIsMirrored,
        Self::NameStopsNoMirror,
        Self::ScheduleFollows,
        Self::PointsExpire,
    ];
}

/// A member as its clients see it. The name of a store differs between the sites.
enum Seen {
    Volume(String, u64, Access),
    Buckets(Vec<String>),
}

impl Seen {
    /// A member whose name was taken at the other site has a substitute there, and keeps its own name here.
    fn stands_for(&self, sent: &Self) -> bool {
        match (self, sent) {
            (Self::Volume(name, size, access), Self::Volume(sent, sent_size, sent_access)) => {
                (name == sent || sent.starts_with("arriving-")) && (size, access) == (sent_size, sent_access)
            }
            (Self::Buckets(names), Self::Buckets(sent)) => {
                let is_substitute = |name: &String, sent: &String| {
                    let ids = sent.strip_prefix(name.as_str()).and_then(|rest| rest.strip_prefix('-'));
                    ids.is_some_and(|ids| {
                        ids.contains('-') && ids.split('-').all(|id| id.parse::<u64>().is_ok())
                    })
                };
                let has = |sent| names.iter().any(|name| name == sent || is_substitute(name, sent));
                names.len() == sent.len() && sent.iter().all(has)
            }
            _ => false,
        }
    }
}

#[derive(Default)]
pub struct Model {
    pub report: Report,
    /// The points of each site that have lost pages.
    damaged: [BTreeSet<u64>; 2],
    /// The volumes that each site had outside the mirror when it was last no primary, with their names.
    own: [BTreeMap<VolumeId, String>; 2],
    /// The members at the last demotion, and those of them that were encrypted.
    demoted: (BTreeMap<u64, Seen>, BTreeSet<u64>),
    scheduled: [Vec<VolumeId>; 2],
}

fn volumes<'a>(state: &'a ClusterState, mirror: &'a Mirror) -> impl Iterator<Item = (u64, &'a Volume)> {
    let present = mirror.members.iter().filter(|member| !member.has_left);
    present.map(|member| (member.id, &state.map().volumes[&VolumeId(member.volumes[0])]))
}

fn members(state: &ClusterState, mirror: &Mirror) -> (BTreeMap<u64, Seen>, BTreeSet<u64>) {
    let seen = |volume: &Volume| match state.store_of(volume.id) {
        Some(store) => {
            Seen::Buckets(state.catalog().buckets_in(store.id).map(|one| one.name.clone()).collect())
        }
        None => Seen::Volume(volume.name.clone(), volume.size_bytes, volume.access),
    };
    let encrypted =
        volumes(state, mirror).filter(|(_, one)| state.map().pools[&state.destination(one)].encrypted);
    (volumes(state, mirror).map(|(id, one)| (id, seen(one))).collect(), encrypted.map(|(id, _)| id).collect())
}

fn step_of(command: &Command) -> Option<&Step> {
    if let Command::ChangeMirror(change) = command { change.step.as_ref() } else { None }
}

impl Model {
    fn expect(&mut self, rule: Rule, holds: bool) {
        self.report.tried.insert(rule);
        if !holds {
            self.report.broken.insert(rule);
            self.report.broken_after.get_or_insert(self.report.commands.len());
        }
    }

    pub fn on_pages_lost(&mut self, site: usize, state: &ClusterState) {
        let points = state
            .mirrors()
            .with_id(MIRROR)
            .into_iter()
            .flat_map(|mirror| mirror.history().chain(&mirror.taking));
        self.damaged[site].extend(points.map(|point| point.id()));
    }

    pub fn on_refusal(&mut self, state: &ClusterState, command: &Command, message: &str) {
        match step_of(command) {
            Some(Step::BeginTransfer(_))
                if state.mirrors().with_id(MIRROR).is_some_and(|one| !one.points.is_empty()) =>
            {
                self.expect(Rule::NameStopsNoMirror, !message.contains("the standby has another"));
            }
            Some(Step::Rehearse(_)) => self.expect(Rule::OwnPoolStaysOwn, true),
            _ => {}
        }
    }

    /// Checks a site that has been the primary for longer than it keeps points. Three may still be a base.
    pub fn check_expired(&mut self, state: &ClusterState, unix_ms: u64) {
        let Some(mirror) =
            state.mirrors().with_id(MIRROR).filter(|one| state.due_step(one, unix_ms, &[]).is_none())
        else {
            return;
        };
        let is_free = |id: &u32| state.admit(&state.map().volumes[&VolumeId(*id)], Intent::Expire).is_ok();
        let received = mirror.points.iter().filter(|point| point.is_received);
        let free = received.filter(|point| point.copies.iter().flat_map(|copy| &copy.snapshots).all(is_free));
        self.expect(Rule::PointsExpire, free.count() <= 3);
    }

    pub fn check(&mut self, site: usize, (before, after): (&ClusterState, &ClusterState), command: &Command) {
        self.check_schedule(site, (before, after), command);
        let (Some(old), Some(mirror)) = (before.mirrors().with_id(MIRROR), after.mirrors().with_id(MIRROR))
        else {
            return;
        };
        if let Some((point, transfer)) = mirror.taking.as_ref().zip(mirror.transfer.as_ref())
            && self.damaged[site].contains(&transfer.base)
        {
            self.damaged[site].insert(point.id());
        }
        if !self.damaged[site].is_empty() {
            self.expect(
                Rule::PointIsWhole,
                after.usable_points(mirror).all(|one| !self.damaged[site].contains(&one.id())),
            );
        }
        // A point has arrived although one of its names was taken.
        if after.standby_problem(mirror).is_some_and(|problem| problem.contains("the standby has another")) {
            self.expect(Rule::NameStopsNoMirror, true);
        }
        match (old.role(), mirror.role()) {
            (MirrorRole::Primary, MirrorRole::Demoted) => self.demoted = members(after, mirror),
            (MirrorRole::Standby, MirrorRole::Primary) => self.check_promoted(site, (before, after), command),
            _ => {}
        }
        if mirror.role() == MirrorRole::Standby {
            let own = after.map().volumes.values().filter(|one| after.mirrors().of(one.id).is_none());
            self.own[site] = own.map(|one| (one.id, one.name.clone())).collect();
        } else {
            self.own[site]
                .retain(|id, name| after.map().volumes.get(id).is_some_and(|one| one.name == *name));
            self.expect(
                Rule::OwnVolumeStaysOwn,
                self.own[site].keys().all(|id| after.mirrors().of(*id).is_none()),
            );
        }
        if let Some(Step::Rehearse(_)) = step_of(command) {
            let count =
                |state: &ClusterState, parent: &Volume| state.pool_files(&parent.libvirt_pool).count();
            self.expect(
                Rule::OwnPoolStaysOwn,
                before.pool_parents().all(|one| count(before, one) == count(after, one)),
            );
        } else if let Command::AddBucket(add) = command
            && let Some(bucket) = add.bucket.as_ref().and_then(|new| after.catalog().bucket(&new.name))
            && mirror.role() == MirrorRole::Primary
            && site == 1
        {
            let is_mirrored = after.catalog().store(bucket.store).is_some_and(|store| store.is_mirrored);
            // The commands have no time of their own, so the site's other buckets stand for the report.
            let has_own = before.catalog().buckets_in(bucket.store).next().is_some();
            self.expect(Rule::NewBucketIsMirrored, is_mirrored || has_own);
        }
    }

    fn check_promoted(
        &mut self,
        site: usize,
        (before, after): (&ClusterState, &ClusterState),
        command: &Command,
    ) {
        let mirror = after.mirrors().with_id(MIRROR).expect("it was promoted");
        let is_left =
            |file: &Volume| before.mirrors().of(file.id).is_some() && after.mirrors().of(file.id).is_none();
        self.expect(Rule::PoolHasNoLeftover, !after.pool_files("pool").any(is_left));
        let was_warned =
            before.mirrors().with_id(MIRROR).is_some_and(|old| before.standby_problem(old).is_some());
        if matches!(step_of(command), Some(Step::Promote(_))) && !was_warned {
            let (seen, encrypted) = members(after, mirror);
            let sent = &self.demoted.0;
            let are_alike = seen.keys().eq(sent.keys())
                && seen.values().zip(sent.values()).all(|(own, sent)| own.stands_for(sent));
            self.expect(Rule::MembersArrive, are_alike);
            if site == 1 {
                self.expect(Rule::EncryptionArrives, encrypted.is_superset(&self.demoted.1));
            }
        }
    }

    fn check_schedule(
        &mut self,
        site: usize,
        (before, after): (&ClusterState, &ClusterState),
        command: &Command,
    ) {
        let Some(plan) = after.catalog().backups.first().and_then(|schedule| schedule.plan.as_ref()) else {
            return;
        };
        let map = after.map();
        if let Command::ChangeBackup(_) = command {
            self.scheduled[site] =
                plan.volumes.iter().filter_map(|name| Some(map.volume_named(name)?.id)).collect();
        }
        let present = self.scheduled[site].iter().filter_map(|id| {
            let old = &before.map().volumes[id].name;
            // A repeated import replaces its volume in one command. A mirror keeps a deleted file under another name.
            let new = map.volumes.get(id).or_else(|| map.volume_named(old))?;
            let is_deleted = new.name != *old && new.name.starts_with("deleted-");
            (!is_deleted && !after.properties().is_retired(new.id)).then_some(new)
        });
        let (ids, names): (Vec<_>, Vec<_>) = present.map(|one| (one.id, one.name.clone())).unzip();
        self.scheduled[site] = ids;
        self.expect(Rule::ScheduleFollows, names == plan.volumes);
    }
}
