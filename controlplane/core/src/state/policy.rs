//! Commands about policies, and the values that volumes get from them.
//!
//! A volume follows its policy: a change of the policy changes the volume.
//! Values that the volume was given by itself stay, until it gets another policy.
//! Below feature level `SAFE_DEFAULTS`, a volume with an unknown policy name got the values of `default`. It follows no policy.
//! Nor do volumes from below feature level `POLICIES`, where the name had no meaning.
//!
//! Invariant: a policy that a volume follows exists.

mod table;

use std::collections::BTreeSet;

use xsan_formats::cold::ErasureCode;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::VolumeId;
use xsan_formats::limits::{
    GROUPS_PER_POOL, REPLICAS_MAX, SNAPSHOT_EVERY_MS, SNAPSHOT_KEEP, SNAPSHOT_RULES_MAX,
};
use xsan_formats::map::{Durability, Limits, Pool, Volume, min_replicas};
use xsan_formats::objects::is_internal;
use xsan_formats::policy::{Compression, Locality, Media, Policy, Priority, Spread};
use xsan_formats::proto::{LimitsChange, PolicyChange, SnapshotRule};

use super::cold::{replicas_min, with_cold_fields};
use super::command::{DeletePolicy, NewVolume, Reply, SetPolicy};
use super::copies::REPLICAS_SAFE;
use super::error::StateError;
use super::limits::{changed_limits, with_own};
use super::uses::Intent;
use super::{ClusterState, Touched, VolumePrivate, check_name};
pub(super) use table::DEFAULT;
pub use table::{Policies, is_built_in};

/// The first values of a volume.
pub(super) struct FirstValues {
    /// The properties of the pool, without its id.
    pub pool: Pool,
    pub policy: String,
    pub durability: Durability,
    pub limits: Limits,
    pub compression: Compression,
    pub priority: Priority,
    pub private: VolumePrivate,
}

/// Whether two pools place their replicas and fragments by the same rules. Their numbers of groups may differ.
pub(super) fn places_alike(a: &Pool, b: &Pool) -> bool {
    let rules = |pool: &Pool| {
        (pool.replica_count, pool.wanted_min_replicas(), pool.media, pool.spread, pool.home, pool.encrypted)
    };
    rules(a) == rules(b) && (a.code, a.cold_media, &a.rooms) == (b.code, b.cold_media, &b.rooms)
}

impl ClusterState {
    pub const fn policies(&self) -> &Policies {
        &self.policies
    }

    /// Returns the volumes that follow a policy.
    pub fn followers(&self, policy: &str) -> impl Iterator<Item = &Volume> {
        let follows =
            move |volume: &&Volume| volume.policy == policy && self.volumes.get(volume.id).follows_policy;
        self.map.volumes.values().filter(follows)
    }

    /// Returns the values of a new volume, from its request and its policy.
    pub(super) fn first_values(&self, new: &NewVolume) -> FirstValues {
        let has_policies = self.feature_level() >= FeatureLevel::POLICIES;
        let name = if has_policies && new.policy.is_empty() { DEFAULT } else { &new.policy };
        let followed = self.policies.get(name).filter(|_| has_policies);
        let follows_policy = followed.is_some();
        let policy = match followed {
            None if has_policies => self.policies.get(DEFAULT).unwrap_or_default(),
            followed => followed.unwrap_or_default(),
        };
        let is_open = [new.replica_count, policy.replica_count, new.default_replica_count] == [0; 3]
            && self.feature_level() >= FeatureLevel::SAFE_DEFAULTS;
        let default_count = if is_open { self.fitting_count(&policy) } else { new.default_replica_count };
        let counts =
            [new.replica_count, policy.replica_count, default_count.max(replicas_min(policy.erasure))];
        let replica_count = counts.into_iter().find(|count| *count != 0).unwrap_or_default();
        let own_durability = new.durability_is_given || new.durability != Durability::default();
        FirstValues {
            pool: Pool { group_count: new.group_count, ..pool_of(&policy, replica_count) },
            policy: name.to_owned(),
            durability: if own_durability { new.durability } else { policy.durability },
            limits: policy.limits,
            compression: policy.compression,
            priority: policy.priority,
            private: VolumePrivate {
                follows_policy,
                own_durability: own_durability && has_policies,
                own_replica_count: new.replica_count != 0 && has_policies,
                awaits_third_replica: is_open && replica_count < REPLICAS_SAFE,
                ..VolumePrivate::default()
            },
        }
    }

    pub(super) fn create_policy(
        &mut self,
        change: &PolicyChange,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        check_name("policy", &change.name)?;
        if self.policies.get(&change.name).is_some() {
            return Err(StateError::PolicyExists { name: change.name.clone() });
        }
        let new = Policy {
            name: change.name.clone(),
            locality: self.policies.first_locality(),
            ..Policy::default()
        };
        let policy = self.with_rooms(changed(&new, change, self.feature_level())?, change.per_domain)?;
        self.check_keepers_fit(&format!("policy {}", policy.name), &pool_of(&policy, policy.replica_count))?;
        self.policies.set(policy.clone(), touched)?;
        Ok(Reply::Policy(Box::new(policy)))
    }

    /// Changes a policy and its volumes. If that needs other devices, their data begins to move there.
    pub(super) fn change_policy(
        &mut self,
        change: &PolicyChange,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let name = &change.name;
        let before = self.policy_named(name)?;
        let policy = self.with_rooms(changed(&before, change, self.feature_level())?, change.per_domain)?;
        let followers: Vec<VolumeId> = self.followers(name).map(|volume| volume.id).collect();
        if policy == before {
            return Ok(Reply::Policy(Box::new(policy)));
        }
        let [old, new] = [&before, &policy].map(|policy| pool_of(policy, policy.replica_count));
        if !places_alike(&old, &new) || before.locality != policy.locality {
            self.check_keepers_fit(&format!("policy {name}"), &new)?;
            self.move_followers(&followers, &policy, touched)?;
        }
        self.policies.set(policy.clone(), touched)?;
        for id in followers {
            let private = self.volumes.get(id);
            let volume = self.map.volumes.get_mut(&id).expect("a follower is a volume");
            let durability = if private.own_durability { volume.durability } else { policy.durability };
            let limits = with_own(policy.limits, private.own_limits);
            let values = (durability, limits, policy.compression, policy.priority);
            if values != (volume.durability, volume.limits, volume.compression, volume.priority) {
                (volume.durability, volume.limits, volume.compression, volume.priority) = values;
                touched.volumes.insert(id);
            }
        }
        Ok(Reply::Policy(Box::new(policy)))
    }

    /// Begins to move the volumes whose data is not where the changed policy wants it. Refused for all or none.
    fn move_followers(
        &mut self,
        followers: &[VolumeId],
        policy: &Policy,
        touched: &mut Touched,
    ) -> Result<(), StateError> {
        let size_bytes =
            followers.iter().map(|id| self.map.volumes[id].size_bytes).fold(0, u64::saturating_add);
        for id in followers {
            let volume = self.map.volumes[id].clone();
            let keeps_count = self.volumes.get(*id).own_replica_count;
            if let Some(wanted) = self.other_pool(&volume, policy, keeps_count) {
                let all_follow = self.volumes_of(volume.lineage).all(|other| followers.contains(&other.id));
                self.move_to(&volume, &self.with_first_group_count(wanted, size_bytes), all_follow, touched)?;
            }
        }
        Ok(())
    }

    pub(super) fn delete_policy(
        &mut self,
        command: &DeletePolicy,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let name = command.name.as_str();
        // A refusal below undoes this.
        self.policies.remove(name, touched)?;
        self.release_retired(name, touched);
        let shown = self.followers(name).filter(|volume| !is_internal(&volume.name));
        let volumes: Vec<String> = shown.map(|volume| volume.name.clone()).collect();
        if !volumes.is_empty() {
            return Err(StateError::PolicyInUse { name: name.to_owned(), volumes });
        } else if let Some(store) = self.followers(name).find_map(|volume| self.store_of(volume.id)) {
            return Err(self.policy_used_by(store));
        }
        Ok(Reply::Done)
    }

    /// Gives a volume all values of a policy. If that needs other devices, its data begins to move there.
    ///
    /// `related`: also gives the policy to all volumes that share the data. The parent of a pool takes its files along.
    pub(super) fn set_policy(
        &mut self,
        command: &SetPolicy,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        if let Some(volume) = self.map.volumes.get(&VolumeId(command.volume)) {
            self.admit_if_retired(volume, Intent::Rename)?;
        }
        if command.replica_count != 0 && self.feature_level() >= FeatureLevel::OWN_COUNTS {
            return self.set_replica_count(command, touched);
        }
        let policy = self.policy_named(&command.policy)?;
        self.give_policy(VolumeId(command.volume), &policy, command.related, touched)
    }

    pub(super) fn policy_named(&self, name: &str) -> Result<Policy, StateError> {
        self.policies.get(name).ok_or_else(|| StateError::PolicyNotFound { name: name.to_owned() })
    }

    /// Like `set_policy`, with a count of the volume's own. Without a policy, its other values stay.
    fn set_replica_count(&mut self, command: &SetPolicy, touched: &mut Touched) -> Result<Reply, StateError> {
        let (id, keeps_values) = (VolumeId(command.volume), command.policy.is_empty());
        let replica_count = u8::try_from(command.replica_count).unwrap_or(u8::MAX);
        let volume = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        if usize::from(replica_count) > REPLICAS_MAX {
            return Err(StateError::ReplicaCountInvalid { replica_count });
        } else if keeps_values && !self.volumes.get(id).follows_policy {
            let problem = "it follows no policy that could place its replicas; also give --policy".to_owned();
            return Err(StateError::CatalogInvalid { what: "volume", name: volume.name.clone(), problem });
        }
        let policy = self.policy_named(if keeps_values { &volume.policy } else { &command.policy })?;
        let min_replicas = if policy.replica_count == replica_count { policy.min_replicas } else { 0 };
        let policy = Policy { replica_count, min_replicas, ..policy };
        self.place_under(id, &policy, command.related, touched, |state, id, touched| {
            let before = (state.map.volumes[&id].clone(), state.volumes.get(id));
            if !keeps_values {
                state.follow(id, &policy, &mut Touched::default());
            }
            state.volumes.edit(id).own_replica_count = true;
            if before != (state.map.volumes[&id].clone(), state.volumes.get(id)) {
                touched.volumes.insert(id);
            }
        })
    }

    /// The names of the values that a change of a volume's policy leaves as they are.
    pub fn own_values(&self, id: VolumeId) -> Vec<String> {
        let VolumePrivate { own_replica_count, own_durability, own_limits: limits, .. } =
            self.volumes.get(id);
        let all = [
            ("replica_count", own_replica_count),
            ("durability", own_durability),
            ("iops_max", limits.iops_max.is_some()),
            ("iops_burst", limits.iops_burst.is_some()),
            ("rate_max", limits.rate_max.is_some()),
            ("rate_burst", limits.rate_burst.is_some()),
            ("iops_min", limits.iops_min.is_some()),
        ];
        all.into_iter().filter(|(_, is_own)| *is_own).map(|(name, _)| name.to_owned()).collect()
    }

    pub(super) fn give_policy(
        &mut self,
        id: VolumeId,
        policy: &Policy,
        related: bool,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        self.place_under(id, policy, related, touched, |state, id, touched| state.follow(id, policy, touched))
    }

    /// Moves a volume to the place that a policy asks for. `mark` gets it, and each other one that the change covers.
    fn place_under(
        &mut self,
        id: VolumeId,
        policy: &Policy,
        related: bool,
        touched: &mut Touched,
        mark: impl Fn(&mut Self, VolumeId, &mut Touched),
    ) -> Result<Reply, StateError> {
        self.check_is_volume(id)?;
        let named = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        let all = Vec::from_iter(std::iter::once(named).chain(self.files_following(named)).map(|one| one.id));
        let size_bytes = named.size_bytes;
        for id in &all {
            let volume = self.map.volumes[id].clone();
            let family = Vec::from_iter(self.volumes_of(volume.lineage).map(|one| one.id));
            if let Some(wanted) = self.other_pool(&volume, policy, false) {
                let wanted = self.with_first_group_count(wanted, size_bytes);
                self.move_to(
                    &volume,
                    &wanted,
                    related || family.iter().all(|one| all.contains(one)),
                    touched,
                )?;
            }
            for id in if related { family } else { vec![*id] } {
                mark(self, id, touched);
            }
        }
        Ok(Reply::Volume(Box::new(self.map.volumes[&id].clone())))
    }

    /// Returns the pool that a policy asks for, unless the volume's data is in such a pool, or moves to one.
    ///
    /// `keeps_count`: the replica count stays.
    pub(super) fn other_pool(&self, volume: &Volume, policy: &Policy, keeps_count: bool) -> Option<Pool> {
        let pool = &self.map.pools[&self.destination(volume)];
        // With its earlier policy, a moving volume gets its earlier replica count.
        let is_earlier = self.volumes.earlier(volume.id).is_some_and(|earlier| earlier.policy == policy.name);
        let kept = if is_earlier { &self.map.pools[&self.origin(volume)] } else { pool };
        let replica_count = match policy.replica_count {
            // It may be moving to a new count of its own.
            _ if keeps_count && self.feature_level() >= FeatureLevel::OWN_COUNTS => pool.replica_count,
            _ if keeps_count => kept.replica_count,
            0 => kept.replica_count.max(replicas_min(policy.erasure)),
            count => count,
        };
        let group_count = pool.group_count.min(GROUPS_PER_POOL);
        let rules = Pool { group_count, home: pool.home, ..pool_of(policy, replica_count) };
        let wanted = self.pool_under(volume, policy, &rules);
        (!places_alike(pool, &wanted)).then_some(wanted)
    }

    /// Sets `Volume::was_compressed` in each lineage where a command has ended the compression of a volume.
    pub(super) fn publish_ended_compression(&mut self, before: &Self, touched: &mut Touched) {
        let compresses = |volume: &Volume| volume.compression != Compression::None;
        let ended = touched.volumes.iter().filter_map(|id| {
            let (old, new) = (before.map.volumes.get(id)?, self.map.volumes.get(id));
            (compresses(old) && !new.is_some_and(compresses)).then_some(new.unwrap_or(old).lineage)
        });
        for lineage in BTreeSet::from_iter(ended) {
            let unmarked = self.map.volumes.of_lineage(lineage).filter(|volume| !volume.was_compressed);
            for id in Vec::from_iter(unmarked.map(|volume| volume.id)) {
                self.map.volumes[&id].was_compressed = true;
                touched.volumes.insert(id);
            }
        }
    }

    /// Gives a volume the values of a policy that do not concern its place.
    pub(super) fn follow(&mut self, id: VolumeId, policy: &Policy, touched: &mut Touched) {
        let volume = self.map.volumes.get_mut(&id).expect("the caller has found it");
        let before = (volume.clone(), self.volumes.get(id));
        volume.policy.clone_from(&policy.name);
        (volume.durability, volume.limits) = (policy.durability, policy.limits);
        (volume.compression, volume.priority) = (policy.compression, policy.priority);
        let private = self.volumes.edit(id);
        *private = VolumePrivate {
            follows_policy: true,
            own_durability: false,
            own_replica_count: false,
            own_limits: LimitsChange::default(),
            ..*private
        };
        if before != (volume.clone(), *private) {
            touched.volumes.insert(id);
        }
    }
}

/// Returns the placement that a policy asks for, as a common pool without an id.
pub(super) fn pool_of(policy: &Policy, replica_count: u8) -> Pool {
    // The minimum of a policy counts only for the replica count that it was made for.
    let min = match policy.min_replicas {
        1.. if policy.replica_count == replica_count => policy.min_replicas,
        _ => min_replicas(replica_count),
    };
    let Policy { media, spread, encrypted, cold_media, .. } = *policy;
    let code = policy.cools().then(|| policy.erasure.unwrap_or(ErasureCode::copies(replica_count.max(1))));
    let (min_replicas, rooms) = (min, policy.rooms.clone());
    Pool { replica_count, min_replicas, media, spread, encrypted, code, cold_media, rooms, ..Pool::default() }
}

/// Returns the policy after a change.
fn changed(before: &Policy, change: &PolicyChange, level: FeatureLevel) -> Result<Policy, StateError> {
    let object = format!("policy {}", before.name);
    let count = |field, value: Option<u32>, present: u8, max: u8| match value.map(u8::try_from) {
        None => Ok(present),
        Some(Ok(count)) if count <= max => Ok(count),
        _ => Err(StateError::FieldInvalid {
            object: object.clone(),
            field,
            value: u64::from(value.unwrap_or_default()),
            unit: "replicas",
            min: 1,
            max: u64::from(max),
        }),
    };
    let replica_count =
        count("replica-count", change.replica_count, before.replica_count, REPLICAS_MAX as u8)?;
    if replica_count == 0 && change.min_replicas.is_some_and(|min| min != 0) {
        return Err(StateError::FieldAlone { object, field: "min-replicas", missing: "replica-count" });
    }
    // A minimum belongs to a replica count, and ends when that changes.
    let kept = if replica_count == before.replica_count { before.min_replicas } else { 0 };
    let min_replicas = count("min-replicas", change.min_replicas, kept, replica_count)?;
    let unknown = |field| StateError::PolicyField { name: before.name.clone(), field };
    let durability = match change.durability {
        None => before.durability,
        Some(number) => Durability::from_message(number).ok_or_else(|| unknown("durability"))?,
    };
    let media = match change.media {
        None => before.media,
        Some(number) => Media::from_message(number).ok_or_else(|| unknown("media"))?,
    };
    let spread = match change.spread {
        None => before.spread,
        Some(number) => Spread::from_message(number).ok_or_else(|| unknown("failure-domain"))?,
    };
    // Earlier releases ignore the field, and this one must reach the same state. `api` refuses it there.
    let locality = match change.locality.filter(|_| level >= FeatureLevel::HOMES) {
        None => before.locality,
        Some(number) => Locality::from_message(number)
            .filter(|locality| *locality != Locality::Auto || level >= FeatureLevel::AUTO_HOMES)
            .ok_or_else(|| unknown("locality"))?,
    };
    let limits = changed_limits(&object, before.limits, change.limits.unwrap_or_default())?;
    let name = before.name.clone();
    let snapshots = match change.snapshots.as_ref().filter(|_| level >= FeatureLevel::SCHEDULES) {
        None => before.snapshots.clone(),
        Some(new) => checked_rules(&object, new.rules.clone())?,
    };
    let compression = match change.compression.filter(|_| level >= FeatureLevel::DATA_OPTIONS) {
        None => before.compression,
        Some(number) => Compression::from_message(number).ok_or_else(|| unknown("compression"))?,
    };
    let priority = match change.priority.filter(|_| level >= FeatureLevel::DATA_OPTIONS) {
        None => before.priority,
        Some(number) => Priority::from_message(number).ok_or_else(|| unknown("priority"))?,
    };
    let encrypted =
        change.encrypted.filter(|_| level >= FeatureLevel::DATA_OPTIONS).unwrap_or(before.encrypted);
    let policy = Policy {
        name,
        replica_count,
        min_replicas,
        durability,
        media,
        spread,
        locality,
        limits,
        snapshots,
        compression,
        encrypted,
        priority,
        rooms: before.rooms.clone(),
        ..*before
    };
    if level >= FeatureLevel::ERASURE_CODES { with_cold_fields(policy, change) } else { Ok(policy) }
}

fn checked_rules(object: &str, mut rules: Vec<SnapshotRule>) -> Result<Vec<SnapshotRule>, StateError> {
    let check = |value: u64, unit, range: std::ops::RangeInclusive<u64>| {
        let (object, min, max) = (object.to_owned(), *range.start(), *range.end());
        let invalid = StateError::FieldInvalid { object, field: "snapshots", value, unit, min, max };
        if range.contains(&value) { Ok(()) } else { Err(invalid) }
    };
    check(rules.len() as u64, "rules", 0..=SNAPSHOT_RULES_MAX as u64)?;
    for rule in &rules {
        check(rule.every_ms, "ms", SNAPSHOT_EVERY_MS)?;
        check(rule.keep.into(), "snapshots", SNAPSHOT_KEEP)?;
    }
    rules.sort_by_key(|rule| (rule.every_ms, rule.keep));
    Ok(rules)
}

#[cfg(test)]
mod tests;
