//! The records of all mirrors, and the volumes and snapshots that each of them has.
//!
//! Invariant: exactly the members and the snapshots of points are marked, each with the number of its mirror.

use std::sync::Arc;

use imbl::OrdMap;
use xsan_formats::ids::VolumeId;
use xsan_formats::limits::MIRRORS_MAX;
use xsan_formats::proto::Mirror;

use super::Result;
use crate::state::Touched;
use crate::state::error::StateError;
use crate::state::image::Key;
use crate::state::invariants::{Checked, are_distinct, rules_of};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Mirrors {
    /// By their numbers.
    records: OrdMap<u32, Arc<Mirror>>,
    marks: OrdMap<VolumeId, u32>,
}

impl Mirrors {
    /// All mirrors, in the order of their numbers.
    pub fn iter(&self) -> impl Iterator<Item = &Mirror> {
        self.records.values().map(|mirror| &**mirror)
    }

    pub fn named(&self, name: &str) -> Result<&Mirror> {
        let missing = || StateError::MirrorNotFound { name: name.to_owned() };
        self.iter().find(|mirror| mirror.name == name).ok_or_else(missing)
    }

    pub fn with_id(&self, id: u64) -> Option<&Mirror> {
        self.iter().find(|mirror| mirror.id == id)
    }

    /// The mirror that has a volume as a member, or a snapshot in a point.
    pub fn of(&self, id: VolumeId) -> Option<&Mirror> {
        self.numbered(*self.marks.get(&id)?)
    }

    pub(in crate::state) fn numbered(&self, number: u32) -> Option<&Mirror> {
        self.records.get(&number).map(|mirror| &**mirror)
    }

    /// Like `of`, also for a mirror that the present command creates. 0: none.
    pub(in crate::state) fn number_of(&self, id: VolumeId) -> u32 {
        self.marks.get(&id).copied().unwrap_or(0)
    }

    /// The number for a new mirror with this name.
    pub(super) fn free_number(&self, name: &str) -> Result<u32> {
        if self.named(name).is_ok() {
            return Err(StateError::CatalogExists { what: "mirror", name: name.to_owned() });
        } else if self.records.len() >= MIRRORS_MAX {
            return Err(StateError::CatalogFull { what: "mirrors", max: MIRRORS_MAX });
        }
        Ok((1..).find(|number| !self.records.contains_key(number)).expect("there are few mirrors"))
    }

    /// Number 0 ends the mark.
    pub(in crate::state) fn mark(&mut self, id: VolumeId, number: u32) {
        if number == 0 {
            self.marks.remove(&id);
        } else {
            self.marks.insert(id, number);
        }
    }

    /// Stores a mirror if it has changed.
    pub(in crate::state) fn save(&mut self, mirror: Mirror, touched: &mut Touched) {
        if self.numbered(mirror.number) != Some(&mirror) {
            touched.mirrors.insert(mirror.number);
            self.records.insert(mirror.number, Arc::new(mirror));
        }
    }

    pub(super) fn remove(&mut self, number: u32, touched: &mut Touched) {
        self.records.remove(&number);
        touched.mirrors.insert(number);
    }

    pub(super) fn check(&self) -> Checked {
        let rule = rules_of(Key::Head);
        rule("mirrors have distinct names", are_distinct(self.iter().map(|mirror| &mirror.name)))?;
        let mut listed = Vec::new();
        for mirror in self.iter() {
            let snapshots =
                mirror.points.iter().flat_map(|point| &point.copies).flat_map(|copy| &copy.snapshots);
            let volumes = mirror.members.iter().flat_map(|member| &member.volumes);
            listed.extend(volumes.chain(snapshots).map(|id| (*id, mirror.number)));
        }
        listed.sort_unstable();
        let marked = self.marks.iter().map(|(id, number)| (id.0, *number));
        rule("exactly the members and the snapshots of points are marked", marked.eq(listed))
    }
}
