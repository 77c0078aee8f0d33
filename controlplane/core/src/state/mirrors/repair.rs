//! A standby that has lost pages gets all data again. It begins at feature level `WHOLE_COPIES`.
//!
//! The record of lost pages names no layer, so any point may have them, and each later one would inherit them.
//! 1. The commit that records new lost pages of a member marks all points as damaged, and voids the transfer.
//! 2. The primary hears that the standby has no point, and takes one at once.
//! 3. That point has no base, so it overwrites every page. The lost ones stay in the earlier points until these expire.
//!
//! A record has one range for each block, so it hides a further loss within that range. So no planned failover begins
//! while a member has a record.

use std::collections::BTreeMap;

use xsan_formats::checksum::crc64;
use xsan_formats::ids::{Lineage, VolumeId};
use xsan_formats::map::DAMAGED_BLOCKS_MAX;
use xsan_formats::proto::{LostPages, Mirror, MirrorMember, MirrorRole};

use super::members::volumes_of;
use crate::state::{ClusterState, Touched};

/// The digest of a block with lost pages, and whether it has got further ones just now.
type Finding = (u64, bool);

impl ClusterState {
    /// Whether the mirror of a volume replaces its lost pages.
    pub fn is_repaired_by_peer(&self, id: VolumeId) -> bool {
        self.keeps_whole() && self.mirrors.of(id).is_some_and(|mirror| mirror.role() == MirrorRole::Standby)
    }

    /// A member with a record of lost pages, at any feature level.
    pub(super) fn damaged_member<'a>(&self, mirror: &'a Mirror) -> Option<&'a MirrorMember> {
        let damage = self.damage_by_lineage(self);
        mirror.members.iter().find(|member| !member.has_left && !self.damage_of(member, &damage).is_empty())
    }

    /// Step 1. It also runs when a site with lost pages becomes the standby.
    pub(in crate::state) fn distrust_damaged_points(&mut self, before: &Self, touched: &mut Touched) {
        let has_news = !before.keeps_whole()
            || !touched.groups.is_empty() && self.histories.damaged().ne(before.histories.damaged());
        if !self.keeps_whole() || !has_news && touched.mirrors.is_empty() {
            return;
        }
        let is_meant = |mirror: &&Mirror| {
            mirror.role() == MirrorRole::Standby && (has_news || touched.mirrors.contains(&mirror.number))
        };
        let (damage, mut changed) = (self.damage_by_lineage(before), Vec::new());
        for mirror in self.mirrors.iter().filter(is_meant) {
            let found = Vec::from_iter(mirror.members.iter().map(|member| self.damage_of(member, &damage)));
            if mirror
                .members
                .iter()
                .zip(&found)
                .any(|(member, found)| !member.damage.is_empty() || !found.is_empty())
            {
                changed.push((mirror.clone(), found));
            }
        }
        for (mut mirror, found) in changed {
            let mut is_new = false;
            for (member, found) in mirror.members.iter_mut().zip(found) {
                is_new |=
                    found.iter().any(|(digest, has_grown)| *has_grown || !member.damage.contains(digest));
                member.damage = found.into_iter().map(|(digest, _)| digest).collect();
            }
            let points = mirror.points.iter_mut().chain(&mut mirror.taking);
            points.for_each(|point| point.is_damaged |= is_new && !point.is_diverged);
            mirror.transfer.iter_mut().for_each(|transfer| transfer.is_void |= is_new);
            self.save_mirror(mirror, touched);
        }
    }

    fn damage_by_lineage(&self, before: &Self) -> BTreeMap<Lineage, Vec<Finding>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (group, pages) in
            self.histories.damaged().flat_map(|(group, list)| list.iter().map(move |one| (group, one)))
        {
            let contains = |old: &LostPages| {
                (old.lineage, old.block) == (pages.lineage, pages.block)
                    && old.first <= pages.first
                    && pages.last <= old.last
            };
            let digest = crc64([pages.lineage, pages.block.into()].map(u64::to_le_bytes).as_flattened());
            // During a move, a volume has blocks of both lineages.
            let lineage = Lineage(pages.lineage);
            for own in self.map.moves.to(lineage).map(|(from, _)| from).into_iter().chain([lineage]) {
                all.entry(own)
                    .or_default()
                    .push((digest, !before.histories.damage(group).iter().any(contains)));
            }
        }
        all
    }

    fn damage_of(&self, member: &MirrorMember, damage: &BTreeMap<Lineage, Vec<Finding>>) -> Vec<Finding> {
        let mut found = Vec::new();
        for volume in volumes_of(member).map(|id| &self.map.volumes[&id]) {
            found.extend(damage.get(&volume.lineage).into_iter().flatten());
            // Any block of a group with a full list may be damaged.
            let full = self.histories.damaged().filter(|(_, list)| list.len() >= DAMAGED_BLOCKS_MAX);
            let own = full.filter(|(group, _)| group.pool() == volume.pool);
            found.extend(own.map(|(group, _)| (u64::from(group.0), false)));
        }
        found
    }
}
