//! Transfers: the copy of a point to the standby, or its comparison with the primary's. A worker in xsan-meta does both.
//!
//! 1. The volumes roll back to the newest point that both sites have.
//! 2. A worker writes the pages that differ, and reports how far they are on stable media.
//!    A new appointment fences it, and its successor goes on from there.
//! 3. One request takes the snapshots of all volumes.

use xsan_formats::ids::VolumeId;
use xsan_formats::mirrors::MIRROR_OWNER;
use xsan_formats::mutation::Mutation;
use xsan_formats::objects::describe_volume;
use xsan_formats::proto::{
    Backing, LocatePointReply, MemberKind, Mirror, MirrorMember, MirrorPoint, MirrorRole, MirrorTransfer,
    ReadPointRequest, TransferOrder, TransferReport, Verification, Worker, transfer_order,
};

use super::clones::end_of_order;
use super::members::volumes_of;
use super::{Edit, Result, bounded, busy, check_idle, check_role, refused};
use crate::state::error::StateError;
use crate::state::{ClusterState, Touched};

/// A verification, or the transfer of a point of an earlier term, ends after this many failures.
const DOUBTFUL_ATTEMPTS: u32 = 3;

/// Whether a transfer may end: with its snapshots, or without if it is void.
pub(super) fn is_ready(transfer: &MirrorTransfer) -> bool {
    let is_early = Mutation::PointHalfVisible.is_on() && transfer.place.is_some_and(|place| place.index > 0);
    transfer.is_void || !transfer.is_verification && (transfer.is_complete() || is_early)
}

impl ClusterState {
    pub(super) fn begin_transfer(&mut self, edit: &mut Edit, id: u64) -> Result {
        let Some(content) = super::steps::wanted_offer(&edit.mirror).filter(|offer| offer.id == id).cloned()
        else {
            return Ok(());
        };
        if self.keeps_whole()
            && edit.mirror.points.is_empty()
            && let Some(problem) = self.taken_names(&edit.mirror, content.items.iter(), "")
        {
            return Err(refused(&edit.mirror, problem));
        }
        let base = self.common_point(&edit.mirror).cloned();
        for item in &content.items {
            self.admit_item(edit, item)?;
            let mirror = &mut edit.mirror;
            let index =
                mirror.members.iter().position(|member| member.id == item.member).expect("it was admitted");
            let copy = base.as_ref().and_then(|base| base.copy_of(item.member));
            for (part, id) in volumes_of(&mirror.members[index]).enumerate() {
                self.fence_all(id, edit.touched);
                if self.map.volumes[&id].frozen.is_some()
                    || copy.is_none() && self.map.volumes[&id].erasing_since.is_some()
                {
                    return Err(busy(mirror));
                } else if let Some(copy) = copy {
                    self.return_to(VolumeId(copy.snapshots[part]), edit.touched)?;
                }
                // The worker zeroes the part behind the smaller of both sizes.
                let volume = &mut self.map.volumes[&id];
                volume.size_bytes = volume.size_bytes.max(item.size_bytes);
            }
            mirror.members[index].is_partial = true;
        }
        let mirror = &mut edit.mirror;
        for definition in mirror.seen.iter().flat_map(|seen| &seen.definitions) {
            if !mirror.definitions.contains(definition) {
                mirror.definitions.push(definition.clone());
            }
        }
        let base = base.map_or(0, |base| base.id());
        mirror.transfer = Some(MirrorTransfer { content: Some(content), base, ..MirrorTransfer::default() });
        mirror.problem.clear();
        Ok(())
    }

    pub(super) fn begin_verification(&self, edit: &mut Edit) -> Result {
        let mirror = &mut edit.mirror;
        check_role(mirror, MirrorRole::Standby)?;
        match &mirror.transfer {
            Some(transfer) if transfer.is_verification => return Ok(()),
            None if !mirror.wants_promotion => {}
            _ => return Err(busy(mirror)),
        }
        if mirror.is_paused() {
            return Err(refused(mirror, "it is paused; run xsan-cli mirror resume first"));
        }
        let point = self.common_point(mirror).filter(|_| mirror.link_problem.is_empty());
        let point = point.ok_or_else(|| {
            refused(mirror, "the peer does not answer, or the sites have no point in common")
        })?;
        let mut content = point.content().clone();
        content.items.retain(|item| point.copy_of(item.member).is_some());
        let transfer =
            MirrorTransfer { content: Some(content), is_verification: true, ..MirrorTransfer::default() };
        (mirror.transfer, mirror.verification) = (Some(transfer), None);
        Ok(())
    }

    /// Refuses all further requests of the transfer's worker.
    fn fence_worker(&mut self, edit: &mut Edit) {
        let Some(transfer) = &mut edit.mirror.transfer else { return };
        transfer.worker = None;
        for id in edit.mirror.members.iter().filter(|member| member.is_partial).flat_map(volumes_of) {
            if !self.map.volumes[&id].attached_nodes.is_empty() {
                self.fence_all(id, edit.touched);
            }
        }
    }

    pub(super) fn appoint_worker(&mut self, edit: &mut Edit, node: u32) {
        self.fence_worker(edit);
        let appointment = self.next_version().0;
        if let Some(transfer) = edit.mirror.transfer.as_mut().filter(|transfer| !transfer.is_complete()) {
            transfer.worker =
                self.catalog.process(node).map(|process| Worker { appointment, node, run: process.run });
        }
    }

    pub(super) fn on_transfer_report(&mut self, edit: &mut Edit, report: &TransferReport) -> Result {
        let is_own = |transfer: &&mut MirrorTransfer| {
            transfer.worker.is_some_and(|one| one.appointment == report.appointment)
        };
        let Some(transfer) = edit.mirror.transfer.as_mut().filter(is_own) else {
            return Err(refused(&edit.mirror, "the transfer has ended, or has another worker"));
        };
        let Some(place) = report.place else {
            (transfer.problem, transfer.failed_unix_ms) = (bounded(&report.problem), edit.command.unix_ms);
            transfer.attempts = transfer.attempts.wrapping_add(1);
            // The primary may have released a member of such a point. No other point arrives until this has ended.
            let is_doubtful = transfer.is_verification || transfer.content().term < edit.mirror.term;
            if is_doubtful && transfer.attempts >= DOUBTFUL_ATTEMPTS {
                return self.abandon_transfer(edit);
            }
            self.fence_worker(edit);
            return Ok(());
        };
        let old = transfer.place.unwrap_or_default();
        if (place.index, place.offset) <= (old.index, old.offset) {
            return Ok(());
        }
        (transfer.place, transfer.problem) = (Some(place), String::new());
        transfer.sent_bytes = transfer.sent_bytes.saturating_add(report.sent_bytes);
        transfer.differing.extend(place.index.checked_sub(1).filter(|_| report.differs));
        let (content, is_complete) = (transfer.content(), transfer.is_complete());
        if let Some(Backing { path, file }) = report.backing.as_ref().filter(|_| self.keeps_whole())
            && let Some((item, _)) =
                place.index.checked_sub(1).and_then(|at| content.parts().nth(at as usize))
        {
            let (id, new) =
                (content.items[item].member, Backing { path: bounded(path), file: bounded(file) });
            let members = edit.mirror.members.iter_mut().filter(|member| member.id == id);
            for member in members {
                member.backing = (!path.is_empty()).then(|| new.clone());
            }
        }
        if is_complete {
            self.fence_worker(edit);
            self.maybe_end_verification(edit);
        } else if self.maybe_fork(edit)? {
            self.fence_worker(edit);
        }
        Ok(())
    }

    /// A difference may lie in any earlier point too, so none of them is built on again.
    fn maybe_end_verification(&self, edit: &mut Edit) {
        let mirror = &mut edit.mirror;
        let Some(transfer) = mirror.transfer.take_if(|transfer| transfer.is_verification) else { return };
        let content = transfer.content();
        let items = transfer.differing.iter().filter_map(|index| content.parts().nth(*index as usize));
        let mut differing = Vec::from_iter(items.map(|(item, _)| content.items[item].name.clone()));
        differing.dedup();
        mirror
            .points
            .iter_mut()
            .for_each(|point| point.is_damaged |= !differing.is_empty() && !point.is_diverged);
        mirror.verification =
            Some(Verification { point: content.name.clone(), unix_ms: edit.command.unix_ms, differing });
    }

    pub(super) fn commit_transfer(&mut self, edit: &mut Edit) -> Result {
        let ready = edit
            .mirror
            .transfer
            .clone()
            .filter(|transfer| is_ready(transfer) && edit.mirror.taking.is_none());
        let Some(transfer) = ready else { return Ok(()) };
        if transfer.is_void {
            return self.abandon_transfer(edit);
        }
        self.fence_worker(edit);
        for item in &transfer.content().items {
            for id in edit.mirror.member(item.member).into_iter().flat_map(volumes_of) {
                self.map.volumes[&id].size_bytes = item.size_bytes;
                self.volumes.set_ahead(id, None, edit.touched);
                edit.touched.volumes.insert(id);
            }
        }
        let MirrorTransfer { content, sent_bytes, .. } = transfer;
        // The worker has flushed all its writes.
        self.begin_point(
            edit,
            MirrorPoint { content, sent_bytes, is_received: true, is_stable: true, ..MirrorPoint::default() },
        )
    }

    /// Ends a transfer without its point. Each volume gets its last complete content, or is deleted if it never had one.
    pub(super) fn abandon_transfer(&mut self, edit: &mut Edit) -> Result {
        if edit.mirror.transfer.is_none() {
            return Ok(());
        }
        check_idle(&edit.mirror)?;
        self.fence_worker(edit);
        edit.mirror.transfer = None;
        for member in Vec::from_iter(edit.mirror.members.iter().filter(|member| member.is_partial).cloned()) {
            let copy = edit.mirror.points.iter().rev().find_map(|point| point.copy_of(member.id));
            let newest = |id| self.snapshots_of(id).last().map(|snapshot| snapshot.id.0);
            match copy
                .map(|copy| copy.snapshots.clone())
                .or_else(|| volumes_of(&member).map(newest).collect())
            {
                Some(_) if Mutation::PartialPromoted.is_on() => {}
                Some(snapshots) => {
                    snapshots
                        .into_iter()
                        .try_for_each(|id| self.return_to(VolumeId(id), edit.touched).map(drop))?;
                }
                None => {
                    edit.mirror.members.retain(|other| other.id != member.id);
                    self.remove_member_volumes(&member, edit.touched);
                }
            }
        }
        edit.mirror.members.iter_mut().for_each(|member| member.is_partial = false);
        Ok(())
    }

    /// Deletes a member that has no snapshot.
    fn remove_member_volumes(&mut self, member: &MirrorMember, touched: &mut Touched) {
        let first = VolumeId(member.volumes[0]);
        match self.catalog.stores.iter().position(|store| store.metadata_volume == first.0) {
            Some(index) => self.remove_store_with_buckets(index, touched),
            // An operator has made it the parent of a pool meanwhile.
            None if !self.map.volumes[&first].libvirt_pool.is_empty() => {
                self.mark_mirrored(first, 0, touched)
            }
            None => self.remove_volume(first, touched),
        }
    }

    pub(super) fn remove_store_with_buckets(&mut self, index: usize, touched: &mut Touched) {
        let id = self.catalog.stores[index].id;
        self.change_catalog(touched).buckets.retain(|bucket| bucket.store != id);
        self.remove_store(index, touched);
    }

    /// The work of a mirror's present worker.
    pub fn transfer_order(&self, mirror: &Mirror) -> Option<TransferOrder> {
        let transfer = mirror.transfer.as_ref()?;
        let (content, base) = (transfer.content(), mirror.point(transfer.base));
        let volume = |(index, part): (usize, usize)| {
            let item = &content.items[index];
            let member = mirror.member(item.member)?;
            let own = &self.map.volumes[&VolumeId(member.volumes[part])].name;
            let may_be_overlay = item.kind() == MemberKind::Volume && own.contains('/');
            let export = match transfer.owner() {
                Some(owner) => format!("{own}~{owner}"),
                None => format!("{own}@{}~{MIRROR_OWNER}", content.name),
            };
            let is_base_origin = transfer.forks.contains(&item.member);
            let earlier = base.filter(|base| base.copy_of(item.member).is_some()).map_or(0, MirrorPoint::id);
            let request = ReadPointRequest {
                mirror: mirror.id,
                point: content.id,
                base: if is_base_origin { item.origin } else { earlier },
                is_base_origin,
                member: item.member,
                part: part as u32,
                offset: 0,
                only_digest: transfer.is_verification,
            };
            Some(transfer_order::Volume {
                request: Some(request),
                export,
                size_bytes: item.size_bytes,
                label: describe_volume(own),
                backing: (may_be_overlay && self.keeps_whole() && !transfer.is_verification)
                    .then(|| member.backing.clone().unwrap_or_default()),
            })
        };
        Some(TransferOrder {
            mirror: mirror.id,
            name: mirror.name.clone(),
            appointment: transfer.worker?.appointment,
            peer: Some(self.peer(&mirror.peer).ok()?.clone()),
            place: transfer.place,
            attempts: transfer.attempts,
            volumes: content
                .parts()
                .take(end_of_order(mirror, transfer))
                .map(volume)
                .collect::<Option<_>>()?,
        })
    }

    /// Finds the snapshots that a peer asks for. It reads only intact points of its own mirrors.
    pub fn locate_point(&self, peer: &str, request: &ReadPointRequest) -> Result<LocatePointReply> {
        let mirror = self.mirrors.with_id(request.mirror).filter(|mirror| mirror.peer == peer);
        let mirror =
            mirror.ok_or_else(|| StateError::MirrorNotFound { name: format!("{:016x}", request.mirror) })?;
        let snapshot = |(id, member): (u64, u64)| {
            let point =
                self.usable_points(mirror).find(|point| point.id() == id).filter(|_| mirror.role().sends());
            let found = point.and_then(|point| point.copy_of(member)?.snapshots.get(request.part as usize));
            let missing = || refused(mirror, "the site is no longer the primary, or no longer has the point");
            found.map(|id| &self.map.volumes[&VolumeId(*id)]).ok_or_else(missing)
        };
        let base = if request.is_base_origin {
            (request.point, request.base)
        } else {
            (request.base, request.member)
        };
        let new = snapshot((request.point, request.member))?;
        let base = (request.base != 0).then(|| snapshot(base)).transpose()?;
        Ok(LocatePointReply {
            snapshot: new.name.clone(),
            base: base.map(|base| base.name.clone()).unwrap_or_default(),
            size_bytes: new.size_bytes,
            bytes_per_second: mirror.settings().bytes_per_second,
            is_awaited: mirror.role() == MirrorRole::Demoted,
        })
    }
}
