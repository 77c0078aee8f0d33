//! Moves of volumes to other pools: see `xsan_formats::map::Move`.
//!
//! The leader decides when the next stage begins (`crate::leader::moves`).

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, Layer, Lineage, PoolId, VolumeId};
use xsan_formats::map::{Durability, Member, Move, MoveStage, Pool, Volume};
use xsan_formats::proto::command::CancelMove;
use xsan_formats::proto::{EarlierPolicy, TaskOutcome};

use super::command::{AdvanceMove, CommandError, Reply};
use super::error::StateError;
use super::policy::places_alike;
use super::{ClusterState, Touched, VolumePrivate, lineage_of};

impl ClusterState {
    /// The pool in which the data of a volume will be when its move has ended.
    pub fn destination(&self, volume: &Volume) -> PoolId {
        let one = self.map.move_of(volume).filter(|one| one.stage != MoveStage::Turning);
        one.map_or(volume.pool, |one| one.pool)
    }

    /// The number of groups in which too few members serve, in the pool to which a lineage moves.
    ///
    /// A new pool also gets replicas on nodes that are down. A move into such groups stops a volume that works.
    pub fn stopped_groups_of_move(&self, lineage: Lineage, serves: impl Fn(&Member) -> bool) -> usize {
        let Some(pool) = self.map.moves.get(&lineage).map(|one| &self.map.pools[&one.pool]) else { return 0 };
        let serving =
            |id: GroupId| self.map.groups[&id].members.iter().filter(|member| serves(member)).count();
        pool.groups().filter(|id| serving(*id) < usize::from(pool.min_replicas)).count()
    }

    /// The pool in which the data of a volume was before its move began.
    pub(super) fn origin(&self, volume: &Volume) -> PoolId {
        let one = self.map.moves.get(&volume.lineage).filter(|one| one.turns % 2 == 1);
        one.map_or(volume.pool, |one| one.pool)
    }

    /// Lets the data of a volume move to a pool like `wanted`, which is not its destination yet.
    ///
    /// Data that the volume shares with others moves only if the `related` volumes are to move too.
    pub(super) fn move_to(
        &mut self,
        volume: &Volume,
        wanted: &Pool,
        related: bool,
        touched: &mut Touched,
    ) -> Result<(), StateError> {
        let name = || volume.name.clone();
        let present = self.map.moves.get(&volume.lineage).copied();
        let is_end = |pool: PoolId| places_alike(&self.map.pools[&pool], wanted);
        let can_reverse = self.feature_level() >= FeatureLevel::MOVE_CONTROL;
        let is_fixed = |one: Move| !can_reverse || one.marks.is_some();
        if present.is_some_and(|one| is_fixed(one) || !is_end(volume.pool) && !is_end(one.pool)) {
            return Err(self.refusal_while_moving(volume));
        }
        self.next.volume.0.checked_add(1).ok_or(StateError::IdsUsedUp { what: "volume" })?;
        let others = self.volumes_of(volume.lineage).filter(|other| other.id != volume.id);
        let others: Vec<String> = others.map(|other| other.name.clone()).collect();
        if !related && !others.is_empty() {
            return Err(StateError::DataShared { name: name(), others });
        }
        if let Some(one) = present {
            self.reverse(volume.lineage, one, touched);
            return Ok(());
        }
        self.check_movable(volume.lineage)?;
        let pool = self.pool_for(&volume.name, wanted, touched)?;
        if can_reverse {
            self.remember_earlier(volume.lineage, touched);
        }
        self.begin_move(volume.lineage, pool, None, touched);
        Ok(())
    }

    /// Refuses a new move of a lineage that has lost blocks or is being truncated.
    pub(super) fn check_movable(&self, lineage: Lineage) -> Result<(), StateError> {
        self.next.volume.0.checked_add(1).ok_or(StateError::IdsUsedUp { what: "volume" })?;
        if let Some(lost) =
            self.volumes_of(lineage).find(|one| one.has_lost_blocks || !one.lost_groups.is_empty())
        {
            return Err(StateError::BlocksLost { name: lost.name.clone() });
        }
        self.volumes_of(lineage).try_for_each(|one| match one.erasing_since {
            Some(_) => Err(StateError::VolumeErasing { name: one.name.clone() }),
            None => Ok(()),
        })
    }

    pub(super) fn refusal_while_moving(&self, volume: &Volume) -> StateError {
        if let Some(leaving) = self.volumes_of(volume.lineage).find(|one| one.is_leaving) {
            return StateError::VolumeLeaving { name: leaving.name.clone() };
        }
        let name = volume.name.clone();
        match self.changes_group_count(volume.lineage) {
            true => StateError::GroupCountChanging { name },
            false => StateError::VolumeMoving { name },
        }
    }

    /// Lets a volume and its clones move to a pool like the one in which `other` is, or will be after its move.
    pub(super) fn move_beside(
        &mut self,
        id: VolumeId,
        other: VolumeId,
        touched: &mut Touched,
    ) -> Result<(), StateError> {
        let volume = self.map.volumes[&id].clone();
        let pool = self.map.pools[&self.destination(&self.map.volumes[&other])].clone();
        if places_alike(&self.map.pools[&self.destination(&volume)], &pool) {
            return Ok(());
        }
        self.move_to(&volume, &pool, true, touched)
    }

    /// Changes the destination of a move to its other end.
    fn reverse(&mut self, from: Lineage, one: Move, touched: &mut Touched) {
        touched.lineages.insert(from);
        let stage = match one.stage {
            MoveStage::Announced => {
                self.map.moves.remove(&from);
                return self.forget_earlier(from, touched);
            }
            MoveStage::Copying => MoveStage::Turning,
            MoveStage::Turning => MoveStage::Copying,
            MoveStage::Done => unreachable!("no volume has the lineage any more"),
        };
        self.map.moves.insert(from, Move { stage, since: self.next_version(), ..one });
    }

    /// Lets the data of a moving lineage go back, and gives its volumes their earlier values.
    ///
    /// The other volume of the same store goes back too, even if its own move has ended.
    pub(super) fn cancel_move(
        &mut self,
        cancel: &CancelMove,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let lineage = Lineage(cancel.lineage);
        let from = self.map.copied_from(lineage).unwrap_or(lineage);
        let one = self.map.moves.get(&from).copied().filter(|one| one.stage != MoveStage::Done);
        let one = one.ok_or(StateError::TaskEnded { number: cancel.lineage })?;
        if let Some(leaving) = self.volumes_of(from).find(|one| one.is_leaving) {
            return Err(self.refusal_while_moving(leaving));
        }
        if !one.is_returning() {
            let earlier = |volume: &Volume| (volume.id, self.volumes.earlier(volume.id).cloned());
            let has_new_policy = !self.changes_group_count(from);
            let volumes: Vec<_> = self.volumes_of(from).filter(|_| has_new_policy).map(earlier).collect();
            self.reverse(from, one, touched);
            for (id, earlier) in volumes {
                if let Some(partner) = self.partner_of(id) {
                    self.move_beside(partner, id, touched)?;
                    self.revert(partner, earlier.clone(), touched);
                }
                self.revert(id, earlier, touched);
            }
        }
        Ok(Reply::TaskEnded(TaskOutcome::Reversing))
    }

    /// Gives a volume its earlier values. It no longer follows a policy that wants its data elsewhere.
    fn revert(&mut self, id: VolumeId, earlier: Option<EarlierPolicy>, touched: &mut Touched) {
        let private = self.volumes.edit(id);
        if let Some(earlier) = earlier {
            let EarlierPolicy { follows_policy, own_durability, own_replica_count, .. } = earlier;
            let own_limits = earlier.own_limits.unwrap_or_default();
            *private =
                VolumePrivate { follows_policy, own_durability, own_replica_count, own_limits, ..*private };
            let volume = &mut self.map.volumes[&id];
            volume.durability = Durability::from_message(earlier.durability).unwrap_or_default();
            (volume.policy, volume.limits) = (earlier.policy, earlier.limits.unwrap_or_default().into());
        }
        let (volume, keeps_count) = (&self.map.volumes[&id], private.own_replica_count);
        let policy = self.policies.get(&volume.policy);
        let fits =
            policy.as_ref().is_some_and(|policy| self.other_pool(volume, policy, keeps_count).is_none());
        let (policy, volume) = (policy.unwrap_or_default(), &mut self.map.volumes[&id]);
        (volume.compression, volume.priority) = (policy.compression, policy.priority);
        self.volumes.edit(id).follows_policy &= fits;
        touched.volumes.insert(id);
    }

    fn remember_earlier(&mut self, lineage: Lineage, touched: &mut Touched) {
        let earlier = |volume: &Volume| {
            let private = self.volumes.get(volume.id);
            let earlier = EarlierPolicy {
                policy: volume.policy.clone(),
                durability: volume.durability.to_message(),
                limits: Some(volume.limits.into()),
                follows_policy: private.follows_policy,
                own_durability: private.own_durability,
                own_replica_count: private.own_replica_count,
                own_limits: Some(private.own_limits),
            };
            (volume.id, earlier)
        };
        let all: Vec<_> = self.volumes_of(lineage).map(earlier).collect();
        for (id, earlier) in all {
            self.volumes.set_earlier(id, Some(earlier));
            touched.volumes.insert(id);
        }
    }

    fn forget_earlier(&mut self, lineage: Lineage, touched: &mut Touched) {
        let volumes = self.map.volumes.of_lineage(lineage).map(|volume| volume.id);
        touched.volumes.extend(volumes.filter(|id| self.volumes.set_earlier(*id, None)));
    }

    /// The volumes of a lineage, without snapshots.
    pub fn volumes_of(&self, lineage: Lineage) -> impl Iterator<Item = &Volume> {
        self.map.volumes.writable_of(lineage)
    }

    /// Begins to move a lineage to another pool.
    pub(super) fn begin_move(
        &mut self,
        from: Lineage,
        pool: PoolId,
        marks: Option<Layer>,
        touched: &mut Touched,
    ) {
        // Lineages have the numbers of volumes.
        let to = self.next.volume;
        self.next.volume = VolumeId(to.0 + 1);
        self.map.lineage_end = lineage_of(self.next.volume);
        let one = Move {
            to: lineage_of(to),
            pool,
            stage: MoveStage::Announced,
            since: self.next_version(),
            turns: 0,
            marks,
        };
        self.map.moves.insert(from, one);
        touched.lineages.insert(from);
    }

    /// Begins the next stage of a move, unless that has happened already.
    pub(super) fn advance_move(
        &mut self,
        command: &AdvanceMove,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let from = Lineage(command.lineage);
        let stage = MoveStage::from_number(command.stage).ok_or(CommandError::Field { field: "stage" })?;
        let is_meant = |one: &Move| one.stage == stage && [0, one.since.0].contains(&command.since);
        let Some(one) = self.map.moves.get(&from).copied().filter(is_meant) else {
            return Ok(Reply::Done);
        };
        touched.lineages.insert(from);
        let next = match stage {
            MoveStage::Announced => MoveStage::Copying,
            MoveStage::Copying if one.marks.is_some() => {
                self.switch_part(from, one, touched);
                MoveStage::Done
            }
            MoveStage::Copying => {
                self.forget_earlier(from, touched);
                self.switch_to(from, one, touched);
                MoveStage::Done
            }
            MoveStage::Turning => {
                self.turn(from, one, touched);
                return Ok(Reply::Done);
            }
            MoveStage::Done => {
                self.map.moves.remove(&from);
                return Ok(Reply::Done);
            }
        };
        self.map.moves.insert(from, Move { stage: next, since: self.next_version(), ..one });
        Ok(Reply::Done)
    }

    /// Swaps the two ends of a move. The new epochs refuse all requests that were routed before.
    fn turn(&mut self, from: Lineage, one: Move, touched: &mut Touched) {
        let pool = self.map.volumes.of_lineage(from).next().expect("a move ends with its last volume").pool;
        self.switch_to(from, one, touched);
        self.map.moves.remove(&from);
        let (stage, since, turns) = (MoveStage::Copying, self.next_version(), one.turns.wrapping_add(1));
        self.map.moves.insert(one.to, Move { to: from, pool, stage, since, turns, marks: None });
        for id in [pool, one.pool].iter().flat_map(|pool| self.map.pools[pool].groups()) {
            let group = self.map.groups.get_mut(&id).expect("a pool has all its groups");
            group.epoch = group.epoch.next();
            touched.groups.insert(id);
        }
    }

    /// Gives all volumes and layers their new lineage.
    fn switch_to(&mut self, from: Lineage, Move { to, pool, .. }: Move, touched: &mut Touched) {
        let volumes: Vec<Volume> = self.map.volumes.of_lineage(from).cloned().collect();
        for volume in volumes {
            touched.volumes.insert(volume.id);
            self.map.volumes.insert(volume.id, Volume { lineage: to, pool, ..volume });
        }
        for (layer, parent) in Vec::from_iter(self.map.layers.of_lineage(from)) {
            self.remove_layer((from, layer), touched);
            self.set_layer((to, layer), parent, touched);
        }
        touched.lineages.insert(to);
    }

    /// Ends a move whose last volume was deleted.
    pub(super) fn drop_move(&mut self, lineage: Lineage, touched: &mut Touched) {
        let is_empty =
            |one: &Move| one.stage != MoveStage::Done && self.map.moving_volumes(lineage).next().is_none();
        if self.map.moves.get(&lineage).is_some_and(is_empty) {
            self.map.moves.remove(&lineage);
            touched.lineages.insert(lineage);
        }
    }
}

#[cfg(test)]
mod tests;
