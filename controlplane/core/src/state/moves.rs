//! Moves of volumes to other pools: see `xsan_protocol::map::Move`.
//!
//! The leader decides when the next stage begins (`crate::leader::moves`).

use xsan_protocol::ids::{Layer, Lineage, PoolId, VolumeId};
use xsan_protocol::map::{Move, MoveStage, Volume};

use super::command::Reply;
use super::error::StateError;
use super::{ClusterState, Touched, lineage_of};

impl ClusterState {
    /// Refuses a move of the data that a volume shares with others, unless they are to move too.
    pub(super) fn check_can_move(&self, volume: &Volume, related: bool) -> Result<(), StateError> {
        let name = || volume.name.clone();
        if self.map.moves.contains_key(&volume.lineage) {
            return Err(StateError::VolumeMoving { name: name() });
        }
        self.next.volume.0.checked_add(1).ok_or(StateError::IdsUsedUp { what: "volume" })?;
        let others = self.volumes_of(volume.lineage).filter(|other| other.id != volume.id);
        let others: Vec<String> = others.map(|other| other.name.clone()).collect();
        if related || others.is_empty() {
            return Ok(());
        }
        Err(StateError::DataShared { name: name(), others })
    }

    /// The volumes of a lineage, without snapshots.
    pub fn volumes_of(&self, lineage: Lineage) -> impl Iterator<Item = &Volume> {
        self.map.volumes.of_lineage(lineage).filter(|volume| volume.snapshot_of.is_none())
    }

    /// Begins to move a lineage to another pool. `check_can_move` has allowed it.
    pub(super) fn begin_move(&mut self, from: Lineage, pool: PoolId, touched: &mut Touched) {
        // Lineages have the numbers of volumes.
        let to = self.next.volume;
        self.next.volume = VolumeId(to.0 + 1);
        self.map.lineage_end = lineage_of(self.next.volume);
        let one = Move { to: lineage_of(to), pool, stage: MoveStage::Announced, since: self.next_version() };
        self.map.moves.insert(from, one);
        touched.lineages.insert(from);
    }

    /// Begins the next stage of a move, unless that has happened already.
    pub(super) fn advance_move(&mut self, from: Lineage, stage: MoveStage, touched: &mut Touched) -> Reply {
        let Some(one) = self.map.moves.get(&from).copied().filter(|one| one.stage == stage) else {
            return Reply::Done;
        };
        touched.lineages.insert(from);
        let next = match stage {
            MoveStage::Announced => MoveStage::Copying,
            MoveStage::Copying => {
                self.switch_to(from, one, touched);
                MoveStage::Done
            }
            MoveStage::Done => {
                self.map.moves.remove(&from);
                return Reply::Done;
            }
        };
        self.map.moves.insert(from, Move { stage: next, since: self.next_version(), ..one });
        Reply::Done
    }

    /// Gives all volumes and layers their new lineage.
    fn switch_to(&mut self, from: Lineage, Move { to, pool, .. }: Move, touched: &mut Touched) {
        let volumes: Vec<Volume> = self.map.volumes.of_lineage(from).cloned().collect();
        for volume in volumes {
            touched.volumes.insert(volume.id);
            self.map.volumes.insert(volume.id, Volume { lineage: to, pool, ..volume });
        }
        let layers = self.map.layers.range((from, Layer(0))..=(from, Layer(u32::MAX)));
        let layers: Vec<_> = layers.map(|((_, layer), parent)| (*layer, *parent)).collect();
        for (layer, parent) in layers {
            self.map.layers.remove(&(from, layer));
            self.map.layers.insert((to, layer), parent);
        }
        touched.lineages.insert(to);
    }

    /// Ends the move of a lineage whose last volume was deleted.
    pub(super) fn drop_move(&mut self, lineage: Lineage, touched: &mut Touched) {
        if self.map.volumes.of_lineage(lineage).next().is_none() && self.map.moves.remove(&lineage).is_some()
        {
            touched.lineages.insert(lineage);
        }
    }
}

#[cfg(test)]
mod tests;
