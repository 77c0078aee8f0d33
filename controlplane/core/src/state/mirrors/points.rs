//! The points of a mirror: their snapshots, and how long each site keeps them.
//!
//! A standby keeps its newest `keep` points. It also *pins* one in every `keep_for / keep`, by its own clock.
//! A pinned point stays until the next pinned one is `keep_for` old. So a flood of points displaces none of these.
//! Its calendar keeps received points by the times of their arrival.

use prost::Message;
use xsan_formats::ids::VolumeId;
use xsan_formats::limits::MIRROR_POINTS_MAX;
use xsan_formats::map::Durability;
use xsan_formats::mutation::Mutation;
use xsan_formats::proto::{
    FileOwner, GuestDefinition, MemberCopy, Mirror, MirrorGuest, MirrorMember, MirrorPoint, MirrorRole,
    PointContent, PointItem, PoolOfFile,
};

use super::members::volumes_of;
use super::summary::OFFER_BYTES_MAX;
use super::{Edit, Result, busy, check_idle, refused};
use crate::schedule;
use crate::state::command::NewSnapshots;
use crate::state::error::StateError;
use crate::state::uses::Intent;
use crate::state::{ClusterState, Touched};

/// Begins the names of the points that are sent.
pub(super) const POINT_PREFIX: &str = "mirror-";

/// Returns a name such as `mirror-20261121-043000-7c1e`.
pub(super) fn point_name(prefix: &str, unix_ms: u64, id: u64) -> String {
    format!("{prefix}{}-{:04x}", schedule::name(unix_ms).trim_start_matches("auto-"), id as u16)
}

fn snapshots(copy: &MemberCopy) -> impl Iterator<Item = VolumeId> {
    copy.snapshots.iter().copied().map(VolumeId)
}

/// The newest point of a primary, while the peer is not known to have it.
fn unsent_point(mirror: &Mirror) -> Option<u64> {
    let newest = mirror.history().next_back().filter(|point| !point.is_received);
    newest.map(MirrorPoint::id).filter(|id| *id != mirror.confirmed)
}

/// Ends the offer of a point that cannot be read. Its record stays until the next one is confirmed, so the order only grows.
pub(super) fn give_up_unsent_point(mirror: &mut Mirror) {
    let id = unsent_point(mirror);
    mirror.points.iter_mut().filter(|point| Some(point.id()) == id).for_each(|point| point.is_damaged = true);
}

/// Whether the standby's settings keep the point at this index for its age.
fn is_protected(mirror: &Mirror, index: usize, unix_ms: u64) -> bool {
    let keep_for_ms = mirror.settings().keep_for_ms;
    let point = &mirror.points[index];
    let next = mirror.points[index + 1..].iter().find(|later| later.is_pinned);
    // A primary gets no further pinned points.
    let end = next.or((mirror.role() != MirrorRole::Standby).then_some(point));
    point.is_pinned && keep_for_ms > 0 && end.is_none_or(|end| unix_ms < end.arrived_unix_ms + keep_for_ms)
}

/// `bases`: the points on which a silent peer may still build. `None`: all of them.
fn is_expired(mirror: &Mirror, index: usize, unix_ms: u64, bases: Option<[u64; 3]>) -> bool {
    let (point, later) = (&mirror.points[index], &mirror.points[index + 1..]);
    let is_old = match mirror.role() {
        // After a rejoin, the peer may lack all later points of earlier terms.
        MirrorRole::Standby => {
            later.iter().any(|one| one.is_received && one.content().term == mirror.term)
                && later.iter().filter(|one| !one.is_diverged).count() >= mirror.settings().keep as usize
        }
        MirrorRole::Primary if Mutation::BaseDropped.is_on() => !later.is_empty(),
        // The points of earlier terms are the way back from a bad failover.
        MirrorRole::Primary => {
            let is_needless = point.is_received && bases.is_some_and(|bases| !bases.contains(&point.id()));
            later
                .iter()
                .any(|one| one.id() == mirror.confirmed && (is_needless || one.content().term == mirror.term))
                && (!point.is_received || unix_ms >= point.arrived_unix_ms + mirror.settings().keep_for_ms)
        }
        MirrorRole::Demoted | MirrorRole::Diverged => false,
    };
    let is_in_transfer =
        mirror.transfer.as_ref().is_some_and(|one| [one.base, one.content().id].contains(&point.id()));
    is_old && !point.is_diverged && !is_in_transfer && !is_protected(mirror, index, unix_ms)
}

impl ClusterState {
    /// Whether a point still has the content that it was taken with, as far as this site knows.
    pub fn is_intact(&self, point: &MirrorPoint) -> bool {
        let is_same = |(snapshot, content_id): (VolumeId, &u64)| {
            self.volumes.content_id(snapshot) == *content_id && !self.map.volumes[&snapshot].has_lost_blocks
        };
        !point.is_damaged
            && point.copies.iter().all(|copy| snapshots(copy).zip(&copy.content_ids).all(is_same))
    }

    /// The points that can be sent, built on or promoted, the oldest first.
    pub fn usable_points<'a>(
        &'a self,
        mirror: &'a Mirror,
    ) -> impl DoubleEndedIterator<Item = &'a MirrorPoint> {
        mirror.history().filter(|point| point.is_stable && self.is_intact(point))
    }

    /// The newest point that both sites have.
    pub fn common_point<'a>(&'a self, mirror: &'a Mirror) -> Option<&'a MirrorPoint> {
        let theirs = &mirror.seen.as_ref()?.points;
        self.usable_points(mirror).rfind(|point| theirs.contains(&point.id()))
    }

    /// Whether a client, a clone or a task needs a snapshot of the copy.
    pub(super) fn is_used(&self, copy: &MemberCopy) -> bool {
        snapshots(copy).any(|id| self.admit(&self.map.volumes[&id], Intent::Expire).is_err())
    }

    /// The oldest point that may be deleted now.
    pub(super) fn expired_point(&self, mirror: &Mirror, unix_ms: u64) -> Option<u64> {
        let bases = self.keeps_whole().then(|| {
            let ids = [self.common_point(mirror), mirror.history().rfind(|point| point.is_received)];
            let [common, received] = ids.map(|point| point.map_or(0, MirrorPoint::id));
            [common, received, mirror.promoted_from]
        });
        // Damaged ones count too. One lost page must not delete the old points of all members.
        let received = mirror.history().filter(|point| point.is_received);
        let kept = mirror.settings().calendar().kept(received.map(|point| point.arrived_unix_ms));
        let expired = mirror.points.iter().enumerate().filter(|(index, point)| {
            is_expired(mirror, *index, unix_ms, bases) && !kept.contains(&point.arrived_unix_ms)
        });
        let mut unused = expired.filter(|(_, point)| !point.copies.iter().any(|copy| self.is_used(copy)));
        unused.next().map(|(_, point)| point.id())
    }

    pub(super) fn expire_point(&mut self, edit: &mut Edit, id: u64) {
        if self.expired_point(&edit.mirror, edit.command.unix_ms) == Some(id) {
            self.remove_point(edit, id);
        }
    }

    /// Deletes a point for an operator of this site.
    pub(super) fn forget_point(&mut self, edit: &mut Edit, id: u64) -> Result {
        let mirror = &edit.mirror;
        let Some(point) = mirror.point(id) else { return Ok(()) };
        if mirror.role() == MirrorRole::Primary && unsent_point(mirror) == Some(id) {
            give_up_unsent_point(&mut edit.mirror);
            return Ok(());
        }
        let newest =
            [mirror.history().next_back(), self.usable_points(mirror).next_back(), self.common_point(mirror)];
        let of_transfer = mirror.transfer.iter().flat_map(|one| [one.base, one.content().id]);
        let is_needed =
            newest.into_iter().flatten().map(MirrorPoint::id).chain(of_transfer).any(|other| other == id);
        // The peer may have got any point since the confirmed one.
        let is_earlier = |one: &&MirrorPoint| mirror.confirmed != 0 && one.id() != mirror.confirmed;
        let may_be_base = mirror.history().skip_while(is_earlier).any(|one| one.id() == id);
        let name = &point.content().name;
        if is_needed || may_be_base && mirror.role() != MirrorRole::Standby {
            return Err(refused(
                mirror,
                format!("point {name} is the newest, or the next transfer builds on it"),
            ));
        } else if point.copies.iter().any(|copy| self.is_used(copy)) {
            return Err(refused(
                mirror,
                format!("point {name} is open, or has clones; close it, or flatten them"),
            ));
        }
        self.remove_point(edit, id);
        Ok(())
    }

    fn remove_point(&mut self, edit: &mut Edit, id: u64) {
        for point in edit.mirror.points.extract_if(.., |point| point.id() == id) {
            point
                .copies
                .iter()
                .flat_map(snapshots)
                .for_each(|snapshot| self.remove_volume(snapshot, edit.touched));
        }
    }

    /// Refuses a point of a member that is incomplete or has lost data. It would replace good data at the standby.
    pub(super) fn check_may_send(&self, mirror: &Mirror) -> Result {
        for member in mirror.members.iter().filter(|member| !member.has_left) {
            let mut volumes = volumes_of(member).map(|id| &self.map.volumes[&id]);
            let has_lost = self.store_of_member(member).is_some_and(|store| store.has_lost_data);
            if let Some(task) = self.tasks.writing(VolumeId(member.volumes[0])) {
                return Err(self.refused_by(task, &self.map.volumes[&VolumeId(task.volume)]));
            } else if has_lost
                || volumes.any(|one| one.has_lost_blocks)
                || self.losses_of(member) != member.accepted_losses
            {
                let problem = format!(
                    "{} has lost data, so no point is sent; fail over to the peer, or accept the loss and run xsan-cli mirror resume {}",
                    self.describe_member(member),
                    mirror.name
                );
                return Err(refused(mirror, problem));
            }
        }
        Ok(())
    }

    /// Refuses a point whose description the peer could not record.
    pub(super) fn check_size(&self, edit: &Edit) -> Result {
        let is_current =
            |one: &&GuestDefinition| edit.mirror.guests.iter().any(|guest| guest.definition == one.digest);
        let definitions: usize =
            edit.mirror.definitions.iter().filter(is_current).map(|one| one.xml.len()).sum();
        if self.present_content(edit, POINT_PREFIX).encoded_len() + definitions > OFFER_BYTES_MAX {
            let problem =
                "its members, buckets and guests need too long a description; split it into several mirrors";
            return Err(refused(&edit.mirror, problem));
        }
        Ok(())
    }

    pub(super) fn take_point(&mut self, edit: &mut Edit, sequence: u64) -> Result {
        let mirror = &edit.mirror;
        if mirror.taking.is_some() || !mirror.role().sends() || (mirror.term, sequence) <= mirror.order() {
            return Ok(());
        } else if mirror.role() == MirrorRole::Primary {
            self.add_covered(edit)?;
        }
        self.check_may_send(&edit.mirror).and_then(|()| self.check_size(edit))?;
        let is_last = edit.mirror.role() == MirrorRole::Demoted;
        let content = PointContent { sequence, is_last, ..self.present_content(edit, POINT_PREFIX) };
        edit.mirror.is_due = false;
        self.begin_point(
            edit,
            MirrorPoint { content: Some(content), is_pinned: is_last, ..MirrorPoint::default() },
        )
    }

    /// Describes the members as they are now.
    pub(super) fn present_content(&self, edit: &Edit, prefix: &str) -> PointContent {
        let (mirror, id, unix_ms) = (&edit.mirror, edit.command.request, edit.command.unix_ms);
        let members = mirror.members.iter().filter(|member| !member.has_left);
        PointContent {
            id,
            name: point_name(prefix, unix_ms, id),
            term: mirror.term,
            created_unix_ms: unix_ms,
            items: members.map(|member| self.item_of(member)).collect(),
            pools: mirror.pools.clone(),
            patterns: self.keeps_whole().then(|| mirror.patterns.clone().unwrap_or_default()),
            guests: mirror.guests.iter().map(|guest| MirrorGuest { node: 0, ..guest.clone() }).collect(),
            ..PointContent::default()
        }
    }

    fn item_of(&self, member: &MirrorMember) -> PointItem {
        let volume = &self.map.volumes[&VolumeId(member.volumes[0])];
        let parent = volume.name.split_once('/').and_then(|(pool, _)| self.pool_parent(pool));
        let item = PointItem {
            member: member.id,
            kind: member.kind,
            name: self.member_name(member).to_owned(),
            size_bytes: volume.size_bytes,
            policy: volume.policy.clone(),
            is_encrypted: self.map.pools[&self.destination(volume)].encrypted,
            is_every_write: volume.durability == Durability::EveryWrite,
            access: volume.access.to_message(),
            pool: parent.map(|parent| PoolOfFile {
                parent: parent.name.clone(),
                size_bytes: parent.size_bytes,
                overcommit_percent: self.volumes.overcommit_percent(parent.id),
                owner: self.volumes.file_owner(parent.id),
            }),
            owner: self.volumes.file_owner(volume.id),
            ..PointItem::default()
        };
        let Some(store) = self.store_of_member(member) else { return item };
        PointItem {
            owner: Some(FileOwner { uid: store.root_uid, gid: store.root_gid, mode: 0 }),
            buckets: self.catalog.buckets_in(store.id).cloned().collect(),
            branch: store.branch,
            last_bucket_id: store.last_bucket_id.max(self.next_version().0),
            ..item
        }
    }

    /// Freezes the volumes of a point's items. `on_point_taken` follows.
    pub(super) fn begin_point(&mut self, edit: &mut Edit, point: MirrorPoint) -> Result {
        let (mirror, request, content) = (&mut edit.mirror, edit.command.request, point.content());
        check_idle(mirror)?;
        if mirror.points.len() >= MIRROR_POINTS_MAX {
            let problem = format!(
                "it has {MIRROR_POINTS_MAX} points; close or flatten those in use, or run xsan-cli mirror forget"
            );
            return Err(refused(mirror, problem));
        }
        let mut snapshots = Vec::new();
        for id in content.items.iter().filter_map(|item| mirror.member(item.member)).flat_map(volumes_of) {
            let name = format!("{}@{}", self.map.volumes[&id].name, content.name);
            if self.map.volumes[&id].frozen.is_some() {
                return Err(busy(mirror));
            } else if self.map.volume_named(&name).is_some() {
                return Err(StateError::SnapshotExists { name });
            }
            snapshots.push((id, content.name.clone()));
        }
        let created_unix_ms = content.created_unix_ms.min(edit.command.unix_ms);
        let new = NewSnapshots { snapshots, created_unix_ms, request, content_id: 0 };
        self.check_room_for(&new)?;
        self.freeze(new, edit.touched)?;
        mirror.taking = Some(MirrorPoint { request, arrived_unix_ms: edit.command.unix_ms, ..point });
        mirror.problem.clear();
        Ok(())
    }

    /// Called at the end of each request for snapshots. The same commit makes those of a point visible as that point.
    pub(in crate::state) fn on_point_taken(&mut self, request: u64, is_taken: bool, touched: &mut Touched) {
        let is_its = |mirror: &&Mirror| mirror.taking.as_ref().is_some_and(|point| point.request == request);
        let Some(mut mirror) = self.mirrors.iter().find(is_its).cloned() else { return };
        let mut point = mirror.taking.take().expect("it was found by that");
        if is_taken {
            let content = point.content.get_or_insert_default();
            for item in &mut content.items {
                let member = mirror.member(item.member).expect("a frozen member stays");
                point.copies.push(self.copy_in(member, &content.name, mirror.number, touched));
                // A bucket may have got its first objects just before the freeze took effect.
                let store = self.store_of_member(member).filter(|_| !point.is_received);
                item.has_locks |= store.is_some_and(|store| store.has_locks);
                point.has_unsaved_locks |= point.is_diverged && item.has_locks;
                for bucket in store.into_iter().flat_map(|store| self.catalog.buckets_in(store.id)) {
                    item.buckets.retain(|known| known.name != bucket.name);
                    item.buckets.push(bucket.clone());
                    item.last_bucket_id = item.last_bucket_id.max(bucket.id);
                }
            }
            if point.is_received {
                self.on_point_received(&mut mirror, &mut point, touched);
            } else if point.is_diverged {
                mirror.set_role(MirrorRole::Standby);
            }
            mirror.points.push(point);
        }
        self.save_mirror(mirror, touched);
    }

    fn copy_in(
        &mut self,
        member: &MirrorMember,
        name: &str,
        number: u32,
        touched: &mut Touched,
    ) -> MemberCopy {
        let mut copy = MemberCopy { member: member.id, ..MemberCopy::default() };
        for volume in volumes_of(member) {
            let full = format!("{}@{name}", self.map.volumes[&volume].name);
            let snapshot = self.map.volume_named(&full).expect("the request has taken it").id;
            self.mark_mirrored(snapshot, number, touched);
            copy.snapshots.push(snapshot.0);
            copy.content_ids.push(self.volumes.content_id(snapshot));
        }
        copy
    }

    fn on_point_received(&mut self, mirror: &mut Mirror, point: &mut MirrorPoint, touched: &mut Touched) {
        let settings = mirror.settings();
        let last_pinned = mirror.points.iter().rfind(|earlier| earlier.is_pinned);
        let gap_ms = settings.keep_for_ms / u64::from(settings.keep.max(1));
        point.is_pinned = settings.keep_for_ms > 0
            && last_pinned.is_none_or(|last| point.arrived_unix_ms >= last.arrived_unix_ms + gap_ms);
        mirror.transfer = None;
        mirror.members.iter_mut().for_each(|member| member.is_partial = false);
        self.follow_content(mirror, point.content(), false, touched);
    }
}
