//! The data that volumes have lost, for their state, for `health` and for `volume missing`.
//!
//! The records are in the cluster state. Below feature level `GUARDS` it lacks damage, which then only primaries know.

use std::collections::{BTreeMap, BTreeSet};

use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{GroupId, Lineage};
use xsan_protocol::map::{DAMAGED_BLOCKS_MAX, Volume, add_lost_pages};
use xsan_protocol::objects::is_internal;
use xsan_protocol::proto::LostPages;

use super::keepers;
use super::survey::Survey;

/// The losses of one volume. Its snapshots and clones have the same damage, because layers are not told apart.
#[derive(Clone, Debug, Default)]
pub struct Loss {
    /// These groups have lost blocks, and no operator has accepted that.
    pub lost_groups: BTreeSet<GroupId>,
    /// These groups have pages that nothing can repair, at unknown places.
    pub damaged_groups: BTreeSet<GroupId>,
    pub pages: Vec<LostPages>,
}

impl Loss {
    pub fn is_damaged(&self) -> bool {
        !self.damaged_groups.is_empty() || !self.pages.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.lost_groups.is_empty() && !self.is_damaged()
    }
}

/// Describes many volumes after one pass over the groups.
pub struct Losses<'a> {
    survey: &'a Survey,
    damage: BTreeMap<Lineage, Loss>,
    /// The groups with a complete list of their damage.
    listed: BTreeSet<GroupId>,
    has_lost_groups: bool,
}

impl<'a> Losses<'a> {
    pub fn new(survey: &'a Survey) -> Self {
        let map = survey.state.map();
        let has_lost_groups = map.feature_level >= FeatureLevel::GUARDS
            || map.groups.values().any(|group| group.emptied_below.0 != 0);
        let (damage, listed) = Default::default();
        let mut all = Self { survey, damage, listed, has_lost_groups };
        // Blocks that have moved already have the new lineage.
        let own = |lineage: Lineage| map.copied_from(lineage).unwrap_or(lineage);
        for (_, group) in survey.state.groups() {
            let mut list = survey.state.histories().damage(group.id).to_vec();
            let primary = group.primary.and_then(|node| survey.answers.get(&node)?.status.data.as_ref());
            let reported = primary.iter().flat_map(|data| &data.damage).filter(|one| one.group == group.id.0);
            reported.flat_map(|one| &one.blocks).for_each(|pages| add_lost_pages(&mut list, *pages));
            for lineage in keepers::lost_lineages(survey, group) {
                if list.iter().all(|pages| pages.lineage != lineage.0) {
                    all.damage.entry(own(lineage)).or_default().damaged_groups.insert(group.id);
                }
            }
            let is_full = list.len() >= DAMAGED_BLOCKS_MAX;
            all.listed.extend((!list.is_empty() && !is_full).then_some(group.id));
            for pages in list {
                let loss = all.damage.entry(own(Lineage(pages.lineage))).or_default();
                loss.pages.push(pages);
                loss.damaged_groups.extend(is_full.then_some(group.id));
            }
        }
        all
    }

    pub fn of(&self, volume: &Volume) -> Loss {
        let map = self.survey.state.map();
        let mut loss = self.damage.get(&volume.lineage).cloned().unwrap_or_default();
        // The catalog has the emptied groups of object stores and file systems.
        if self.has_lost_groups && (volume.has_lost_blocks || !is_internal(&volume.name)) {
            loss.lost_groups = map.lost_groups(volume);
        }
        loss
    }

    /// Whether a scrub has counted lost pages that may belong to a lineage, and no list names their blocks.
    pub fn may_have_lost(&self, group: GroupId, lineage: Lineage) -> bool {
        !self.listed.contains(&group) && self.survey.state.histories().scrubs(group).may_have_lost(lineage)
    }
}
