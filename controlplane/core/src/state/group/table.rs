//! The records of groups beside the map: their takeovers, their scrubs, and their lost pages.
//!
//! Changed by the commands in `group`, `scrub` and `losses`.
//!
//! Invariant: a group without scrubs or damage has no entry for them, so that equal states compare as equal.

use imbl::OrdMap;
use xsan_formats::ids::{GroupId, MapVersion};
use xsan_formats::map::{ClusterMap, Group, Pool, add_lost_pages};
use xsan_formats::proto::{GroupRecord, LostPages};

use crate::state::Touched;
use crate::state::image::{ImageError, Key};
use crate::state::invariants::{Checked, rules_of};
use crate::state::lists::Lists;
use crate::state::scrub::GroupScrubs;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Histories {
    primary_since: OrdMap<GroupId, MapVersion>,
    scrubs: OrdMap<GroupId, GroupScrubs>,
    damage: Lists<GroupId, LostPages>,
}

impl Histories {
    /// Map version at which the present primary of the group took over.
    /// A former primary that acts on this version or a newer one knows that it no longer leads.
    pub fn primary_since(&self, group: GroupId) -> MapVersion {
        self.primary_since.get(&group).copied().unwrap_or_default()
    }

    pub fn scrubs(&self, group: GroupId) -> GroupScrubs {
        self.scrubs.get(&group).copied().unwrap_or_default()
    }

    /// The pages of a group that nothing can repair, as its primaries have reported them.
    pub fn damage(&self, group: GroupId) -> &[LostPages] {
        self.damage.get(group)
    }

    /// The groups that have lost pages.
    pub(in crate::state) fn damaged(&self) -> impl Iterator<Item = (GroupId, &[LostPages])> {
        self.damage.iter()
    }

    pub(in crate::state) fn on_takeover(&mut self, group: GroupId, version: MapVersion) {
        self.primary_since.insert(group, version);
    }

    pub(in crate::state) fn set_scrubs(&mut self, group: GroupId, scrubs: GroupScrubs) {
        if scrubs == GroupScrubs::default() {
            self.scrubs.remove(&group);
        } else {
            self.scrubs.insert(group, scrubs);
        }
    }

    /// Gives the groups of a new pool the times of the last scrubs of the pool whose data they get.
    pub(in crate::state) fn inherit_scrubs(&mut self, new: &Pool, old: &Pool) {
        for (group, from) in new.groups().zip(Vec::from_iter(old.groups()).into_iter().cycle()) {
            let GroupScrubs { light_unix_ms, deep_unix_ms, .. } = self.scrubs(from);
            self.set_scrubs(group, GroupScrubs { light_unix_ms, deep_unix_ms, ..GroupScrubs::default() });
        }
    }

    /// Sets the last scrub of new groups to their creation, so that their first scrub is one interval later.
    pub(in crate::state) fn count_scrubs_from(&mut self, new: &Touched, unix_ms: u64) {
        let made = GroupScrubs { light_unix_ms: unix_ms, deep_unix_ms: unix_ms, ..GroupScrubs::default() };
        new.groups.iter().for_each(|group| self.set_scrubs(*group, made));
    }

    pub(in crate::state) fn set_damage(&mut self, group: GroupId, blocks: &[LostPages]) {
        let mut list = Vec::new();
        blocks.iter().for_each(|pages| add_lost_pages(&mut list, *pages));
        self.damage.set(group, list);
    }

    pub(in crate::state) fn remove(&mut self, group: GroupId) {
        self.primary_since.remove(&group);
        self.scrubs.remove(&group);
        self.damage.remove(group);
    }

    pub(in crate::state) fn record(&self, group: &Group) -> GroupRecord {
        let scrubs = self.scrubs(group.id);
        GroupRecord {
            group: Some(group.into()),
            primary_since: self.primary_since(group.id).0,
            light_scrub_unix_ms: scrubs.light_unix_ms,
            deep_scrub_unix_ms: scrubs.deep_unix_ms,
            last_light_scrub: scrubs.last_light,
            last_deep_scrub: scrubs.last_deep,
            scrub_wish: scrubs.request,
            damage: self.damage(group.id).to_vec(),
        }
    }

    pub(in crate::state) fn load(&mut self, record: GroupRecord) -> Result<Group, ImageError> {
        let group = Group::try_from(record.group.ok_or(ImageError::Field { field: "group" })?)?;
        let scrubs = GroupScrubs {
            light_unix_ms: record.light_scrub_unix_ms,
            deep_unix_ms: record.deep_scrub_unix_ms,
            last_light: record.last_light_scrub,
            last_deep: record.last_deep_scrub,
            request: record.scrub_wish,
        };
        self.set_scrubs(group.id, scrubs);
        self.set_damage(group.id, &record.damage);
        self.on_takeover(group.id, MapVersion(record.primary_since));
        Ok(group)
    }

    pub(in crate::state) fn check(&self, map: &ClusterMap) -> Checked {
        let rule = rules_of(Key::Head);
        rule(
            "exactly the groups of the map have a time of takeover",
            self.primary_since.keys().eq(map.groups.keys()),
        )?;
        let mut recorded = self.scrubs.keys().copied().chain(self.damaged().map(|(group, _)| group));
        rule(
            "only groups of the map have scrubs or damage",
            recorded.all(|group| map.groups.contains_key(&group)),
        )
    }
}
