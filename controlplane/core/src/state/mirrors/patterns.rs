//! The members that `--pool`, `--prefix` and `--all` select. The primary applies them before each point.
//!
//! Invariant: a pattern selects nothing that a site had outside the mirror when it was promoted, or that was taken out.

use std::collections::BTreeSet;

use xsan_formats::ids::VolumeId;
use xsan_formats::limits::{MIRROR_MEMBERS_MAX, MIRROR_PREFIXES_MAX, NAME_BYTES_MAX};
use xsan_formats::map::Volume;
use xsan_formats::objects::is_internal;
use xsan_formats::proto::{MemberKind, Mirror, MirrorRole, NamePatterns, StoreKind};
use xsan_formats::roster::prefixes_overlap;
use xsan_formats::selection::Patterns;

use super::members::present_volumes;
use super::{Edit, Result, check_role, refused};
use crate::state::uses::Intent;
use crate::state::{ClusterState, check_name};

pub(super) fn check_patterns(mirror: &str, patterns: &NamePatterns) -> Result {
    if patterns.prefixes.len() > MIRROR_PREFIXES_MAX {
        let mirror = Mirror { name: mirror.to_owned(), ..Mirror::default() };
        return Err(refused(&mirror, format!("it would have more than {MIRROR_PREFIXES_MAX} prefixes")));
    }
    // Only the name of a pool's file may have any character.
    let check = |prefix: &String| match prefix.split_once('/') {
        Some((pool, file)) if prefix.len() <= NAME_BYTES_MAX && !file.contains(char::is_control) => {
            check_name("prefix", pool)
        }
        _ => check_name("prefix", prefix),
    };
    patterns.prefixes.iter().try_for_each(check)
}

impl ClusterState {
    /// The name by which a pattern selects a volume. A store has that of its data volume, and a pool's parent has none.
    fn selectable_name<'a>(&'a self, volume: &'a Volume) -> Option<&'a str> {
        if volume.snapshot_of.is_some() || self.volumes.is_retired(volume.id) {
            None
        } else if is_internal(&volume.name) {
            let store = self.store_of(volume.id).filter(|store| store.data_volume == volume.id.0);
            store.filter(|store| !store.is_snapshot()).map(|store| store.name.as_str())
        } else {
            volume.libvirt_pool.is_empty().then_some(volume.name.as_str())
        }
    }

    /// The volumes that the pools and patterns of a mirror match, and that it does not have.
    pub(super) fn covered_outsiders<'a>(&'a self, mirror: &'a Mirror) -> impl Iterator<Item = &'a Volume> {
        self.map.volumes.values().filter(|volume| {
            self.mirrors.number_of(volume.id) != mirror.number
                && self.selectable_name(volume).is_some_and(|name| mirror.covers(name))
        })
    }

    /// The names that the pools and patterns of a primary match, and that it leaves out.
    pub fn mirror_exceptions(&self, mirror: &Mirror) -> Vec<String> {
        if mirror.role() != MirrorRole::Primary
            || mirror.pools.is_empty() && mirror.name_patterns().is_empty()
        {
            return Vec::new();
        }
        let own = mirror.own_files.iter().filter_map(|id| self.map.volumes.get(&VolumeId(*id)));
        // The standby makes a parent of its own, whose name this one would need.
        let parents = self
            .pool_parents()
            .filter(|one| !self.volumes.is_unopened(one.id) && self.mirrors.of(one.id).is_none());
        let is_of_other = |one: &&Volume| !mirror.name_patterns().all && self.mirrors.of(one.id).is_some();
        let own = own
            .filter(|one| self.mirrors.of(one.id).is_none())
            .chain(self.covered_outsiders(mirror).filter(is_of_other));
        let names =
            own.filter_map(|volume| self.selectable_name(volume)).chain(parents.map(|one| one.name.as_str()));
        names.filter(|name| mirror.covers(name)).map(str::to_owned).collect()
    }

    /// The volumes that the name patterns will add. Members of other mirrors, rehearsals and imports are none of them.
    pub(super) fn pending_members(&self, mirror: &Mirror) -> Vec<VolumeId> {
        if mirror.name_patterns().is_empty() {
            return Vec::new();
        }
        let copies = self.mirrors.iter().flat_map(|one| &one.rehearsal).flat_map(|one| &one.volumes);
        let skipped = BTreeSet::from_iter(mirror.own_files.iter().chain(copies));
        let is_of_other = |volume: &Volume| {
            // `--all` yields to the pools and prefixes of others, and a prefix to their pools.
            let (name, is_of_all) =
                (self.selectable_name(volume).unwrap_or_default(), mirror.name_patterns().all);
            let mut others = self
                .mirrors
                .iter()
                .filter(|other| other.id != mirror.id && other.role() != MirrorRole::Standby);
            others.any(|other| {
                let prefixes = if is_of_all { other.name_patterns().prefixes } else { &[] };
                Patterns { pools: &other.pools, prefixes, all: false }.cover(name)
                    && !other.own_files.contains(&volume.id.0)
            })
        };
        let is_wanted = |volume: &&Volume| {
            !skipped.contains(&volume.id.0)
                && !is_of_other(volume)
                && self.admit(volume, Intent::Mirror).is_ok()
        };
        self.covered_outsiders(mirror).filter(is_wanted).map(|volume| volume.id).collect()
    }

    /// Adds what the pools and patterns select. An import must have ended first.
    pub(super) fn add_covered(&mut self, edit: &mut Edit) -> Result {
        edit.mirror.own_files.retain(|id| self.map.volumes.contains_key(&VolumeId(*id)));
        let own = edit.mirror.own_files.iter().copied().map(VolumeId);
        let known = BTreeSet::from_iter(present_volumes(&edit.mirror).into_iter().chain(own));
        let files = edit.mirror.pools.iter().flat_map(|pool| self.pool_files(pool)).map(|file| file.id);
        // A member of another mirror may have been renamed into the pool.
        let is_free = |id: VolumeId| {
            !self.keeps_whole() || [0, edit.mirror.number].contains(&self.mirrors.number_of(id))
        };
        let files = Vec::from_iter(
            files.filter(|id| !known.contains(id) && self.tasks.writing(*id).is_none() && is_free(*id)),
        );
        for id in files.into_iter().chain(self.pending_members(&edit.mirror)) {
            // One tenant's volumes must not stop the points of all. `gaps` reports the rest.
            if self.keeps_whole()
                && edit.mirror.members.len() >= MIRROR_MEMBERS_MAX
                && !edit.mirror.points.is_empty()
            {
                break;
            }
            let (kind, volumes) = match self.store_of(id) {
                None => (MemberKind::Volume, vec![id.0]),
                Some(store) if store.kind() == StoreKind::Files => {
                    (MemberKind::FileSystem, vec![store.metadata_volume, id.0])
                }
                Some(store) => (MemberKind::ObjectStore, vec![store.metadata_volume, id.0]),
            };
            self.add_member(edit, kind, volumes)?;
        }
        Ok(())
    }

    /// The new patterns also select what was left out so far.
    pub(super) fn add_patterns(&self, mirror: &mut Mirror, new: NamePatterns) -> Result {
        for other in
            self.mirrors.iter().filter(|other| other.id != mirror.id && other.role() != MirrorRole::Standby)
        {
            let theirs = other.name_patterns();
            let overlaps =
                |own: &String| theirs.prefixes.iter().any(|one| one == own || prefixes_overlap(one, own));
            if new.all && theirs.all || new.prefixes.iter().any(overlaps) {
                return Err(refused(
                    mirror,
                    format!("mirror {} selects some of the same names; remove its pattern first", other.name),
                ));
            }
        }
        let name_of = |id: &u32| self.selectable_name(self.map.volumes.get(&VolumeId(*id))?);
        mirror.own_files.retain(|id| name_of(id).is_some_and(|name| !new.patterns().cover(name)));
        for member in mirror.members.iter_mut().filter(|member| !member.is_deleted) {
            member.has_left &= !new.patterns().cover(self.member_name(member));
        }
        let patterns = mirror.patterns.get_or_insert_default();
        patterns.all |= new.all;
        patterns.prefixes =
            Vec::from_iter(BTreeSet::from_iter(patterns.prefixes.drain(..).chain(new.prefixes)));
        check_patterns(&mirror.name, patterns)
    }

    /// The members stay. Some may have been added by their names too.
    pub(super) fn remove_patterns(mirror: &mut Mirror, old: &NamePatterns) -> Result {
        check_role(mirror, MirrorRole::Primary)?;
        let own = mirror.name_patterns();
        if let Some(prefix) = old.prefixes.iter().find(|prefix| !own.prefixes.contains(prefix)) {
            return Err(refused(mirror, format!("it has no --prefix {prefix}; see xsan-cli mirror status")));
        } else if old.all && !own.all {
            return Err(refused(mirror, "it has no --all; name the members to take out"));
        }
        let patterns = mirror.patterns.get_or_insert_default();
        patterns.all &= !old.all;
        patterns.prefixes.retain(|prefix| !old.prefixes.contains(prefix));
        Ok(())
    }
}
