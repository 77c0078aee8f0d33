//! Clones share their data at the standby too. It begins at feature level `WHOLE_COPIES`, at both sites.
//!
//! 1. The primary's offer names the *origin* of each clone: the oldest volume of its family, if that is a member.
//! 2. The standby copies the origin first. The order of a worker ends before each clone that has no base.
//! 3. The report of that worker *forks* the origin: it and the clone get new layers on the content that has arrived.
//! 4. The next worker copies only the pages in which the clone differs from the origin in this point.
//!
//! A clone that cannot share the origin's data here is copied whole.
//!
//! Invariant: a fork changes no content. The origin is flushed, and its worker is fenced.

use std::collections::BTreeMap;

use xsan_formats::ids::VolumeId;
use xsan_formats::map::Volume;
use xsan_formats::proto::{MemberKind, Mirror, MirrorPoint, MirrorTransfer, PointItem};

use super::{Edit, Result};
use crate::state::ClusterState;
use crate::state::homes::at_home;
use crate::state::policy::places_alike;

/// Whether each origin is an earlier volume without an origin of its own.
pub(super) fn have_valid_origins(items: &[PointItem]) -> bool {
    let mut earlier = Vec::new();
    items.iter().all(|item| {
        let is_volume = item.kind() == MemberKind::Volume;
        earlier.extend((is_volume && item.origin == 0).then_some(item.member));
        item.origin == 0 || is_volume && earlier.contains(&item.origin)
    })
}

/// The item at this place of a transfer, if it may begin as a clone of its origin.
fn clone_at<'a>(mirror: &Mirror, transfer: &'a MirrorTransfer, index: usize) -> Option<&'a PointItem> {
    let (content, base) = (transfer.content(), mirror.point(transfer.base));
    let item = &content.items[content.parts().nth(index)?.0];
    let has_base = base.is_some_and(|base| base.copy_of(item.member).is_some());
    (item.origin != 0 && !has_base && !transfer.is_verification).then_some(item)
}

/// The number of the transfer's volumes up to the next fork.
pub(super) fn end_of_order(mirror: &Mirror, transfer: &MirrorTransfer) -> usize {
    let (next, count) =
        (transfer.place.unwrap_or_default().index as usize + 1, transfer.content().parts().count());
    (next..count).find(|index| clone_at(mirror, transfer, *index).is_some()).unwrap_or(count)
}

impl ClusterState {
    /// Step 1. A received point has the origins of the other site, so each offer finds them again.
    pub(super) fn name_origins(&self, point: &MirrorPoint, items: &mut [PointItem]) {
        let volume_of = |item: &PointItem| {
            let copy = point.copy_of(item.member).filter(|_| item.kind() == MemberKind::Volume)?;
            self.map.volumes.get(&self.map.volumes[&VolumeId(copy.snapshots[0])].snapshot_of?)
        };
        let members =
            BTreeMap::from_iter(items.iter().filter_map(|item| Some((volume_of(item)?.id, item.member))));
        for item in &mut *items {
            let oldest = volume_of(item).and_then(|volume| {
                self.volumes_of(volume.lineage).find(|oldest| oldest.is_leaving == volume.is_leaving)
            });
            let origin = oldest.and_then(|oldest| members.get(&oldest.id)).copied();
            item.origin = origin.filter(|origin| *origin != item.member && self.keeps_whole()).unwrap_or(0);
        }
        items.sort_by_key(|item| item.origin != 0);
    }

    /// Step 3, after a report. Returns whether the worker's order has ended.
    pub(super) fn maybe_fork(&mut self, edit: &mut Edit) -> Result<bool> {
        let Some(transfer) = &edit.mirror.transfer else { return Ok(false) };
        let place = transfer.place.unwrap_or_default();
        let item = clone_at(&edit.mirror, transfer, place.index as usize).filter(|_| place.offset == 0);
        let Some(&PointItem { member, origin, .. }) = item else { return Ok(false) };
        let is_forked = |one: &PointItem| one.origin == origin && transfer.forks.contains(&one.member);
        let has_fork = transfer.content().items.iter().any(is_forked);
        let Some((own, theirs)) = edit.mirror.member(member).zip(edit.mirror.member(origin)) else {
            return Ok(true);
        };
        let ([id, of], damage) = ([own, theirs].map(|one| VolumeId(one.volumes[0])), theirs.damage.clone());
        if !self.may_share(&self.map.volumes[&id], &self.map.volumes[&of]) {
            return Ok(true);
        }
        self.fence_all(id, edit.touched);
        if !has_fork {
            self.fence_all(of, edit.touched);
            self.put_on(of, of, self.map.volumes[&of].top, edit.touched)?;
        }
        let Volume { lineage, top, size_bytes, .. } = self.map.volumes[&of];
        self.put_on(
            id,
            of,
            self.map.layers[&(lineage, top)].expect("the origin has got a layer"),
            edit.touched,
        )?;
        let ends_clean = self.volumes.ends_clean(of) && size_bytes <= self.map.volumes[&id].size_bytes;
        self.volumes.edit(id).ends_clean = ends_clean;
        self.volumes.edit(id).is_unopened = false;
        // The origin's old points may have lost pages. They are no news for the clone.
        edit.mirror
            .members
            .iter_mut()
            .filter(|one| one.id == member)
            .for_each(|one| one.damage.clone_from(&damage));
        edit.mirror.transfer.iter_mut().for_each(|transfer| transfer.forks.push(member));
        Ok(true)
    }

    fn may_share(&self, clone: &Volume, origin: &Volume) -> bool {
        let is_at_rest = |one: &Volume| {
            let has_lost = one.has_lost_blocks || !one.lost_groups.is_empty();
            !self.map.moves.contains_key(&one.lineage)
                && one.frozen.is_none()
                && one.erasing_since.is_none()
                && !has_lost
        };
        let is_alone = self.map.volumes.of_lineage(clone.lineage).all(|one| one.id == clone.id);
        let [own, theirs] = [clone, origin].map(|one| at_home(&self.map.pools[&one.pool], None));
        places_alike(&own, &theirs)
            && (is_alone || clone.lineage == origin.lineage)
            && is_at_rest(clone)
            && is_at_rest(origin)
            && self.has_room_for_layers(3)
    }
}
