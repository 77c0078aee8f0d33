//! Where the blocks of a volume are while its data moves to another pool.
//!
//! Requests go to the old pool first. Its primary answers `Moved` for a block that has moved.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use xsan_formats::error::{Code, Retry};
use xsan_formats::ids::{BlockIndex, BlockKey, GroupId, Lineage, PoolId};
use xsan_formats::map::{ClusterMap, Durability, Volume};
use xsan_formats::objects::is_internal;

use super::client::{BACKOFF, Context, VolumeClient};
use crate::replication::{GroupOperation, Urgency};

/// One direction of one move: the lineage that the data gets, and the number of reversals so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Direction(Lineage, u32);

/// Where a request for a block goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    pub group: GroupId,
    pub lineage: Lineage,
    /// The move of the volume when the route was chosen. An answer `Moved` holds only for this one.
    pub direction: Option<Direction>,
}

/// Blocks that primaries have reported as moved, by their lineage before the move.
#[derive(Clone, Default)]
pub struct MovedBlocks(Rc<RefCell<HashMap<Lineage, Moved>>>);

/// The blocks of a lineage that have moved in one direction.
type Moved = (Direction, HashSet<BlockIndex>);

fn direction(map: &ClusterMap, from: Lineage) -> Option<Direction> {
    map.moves.get(&from).map(|one| Direction(one.to, one.turns))
}

impl MovedBlocks {
    /// Returns the route to a volume's block.
    pub fn locate(&self, map: &ClusterMap, volume: &Volume, index: BlockIndex) -> Route {
        let moving = map.move_of(volume);
        let direction = moving.and_then(|_| direction(map, volume.lineage));
        let has_moved = || {
            let lineages = self.0.borrow();
            lineages
                .get(&volume.lineage)
                .is_some_and(|(of, moved)| Some(*of) == direction && moved.contains(&index))
        };
        let (lineage, pool) = match moving.filter(|_| has_moved()) {
            Some(one) => (one.to, one.pool),
            None => (volume.lineage, volume.pool),
        };
        Route { group: map.pools[&pool].group_of(lineage, index), lineage, direction }
    }

    /// Forgets the moves that have ended or turned.
    pub fn on_map(&self, map: &ClusterMap) {
        self.0.borrow_mut().retain(|lineage, (of, _)| Some(*of) == direction(map, *lineage));
    }

    /// Notes that a request on this route got the answer `Moved`. Returns whether the block has a new route now.
    pub fn add(&self, map: &ClusterMap, volume: &Volume, index: BlockIndex, route: Route) -> bool {
        self.on_map(map);
        let mut lineages = self.0.borrow_mut();
        let is_current = route.lineage == volume.lineage && route.direction == direction(map, volume.lineage);
        let Some(direction) = route.direction.filter(|_| is_current) else { return false };
        lineages.entry(volume.lineage).or_insert_with(|| (direction, HashSet::new())).1.insert(index);
        true
    }
}

impl VolumeClient {
    /// Returns the route to the request's block, after a change of the request's lineage if needed.
    ///
    /// # Errors
    /// - 304 `VolumeNotFound`: the volume was deleted.
    /// - 365 `StoreDataLost`: it is that of an object store or file system, and the block would read as zeroes.
    /// - 218 `BlocksLost`: the block is lost, and no operator has accepted that.
    pub(super) fn locate(&self, context: &Context, operation: &mut GroupOperation) -> Result<Route, Code> {
        let key = operation.key().expect("a flush has no block");
        let map = self.transport.map();
        let volume = map.volumes.get(&context.volume).ok_or(Code::VolumeNotFound)?;
        let route = self.moved.locate(&map, volume, key.index);
        let is_of_store = is_internal(&volume.name);
        // A store can still free space, so that objects and files can be deleted.
        let is_checked = !is_of_store || !matches!(operation, GroupOperation::Zero { .. });
        let may_have_moved = is_of_store || route.lineage != volume.lineage;
        if is_checked && is_of_store && map.was_emptied(volume, key.index, may_have_moved) {
            return Err(Code::StoreDataLost);
        }
        if is_checked && map.refuses_block(volume, key.index, may_have_moved) {
            return Err(Code::BlocksLost);
        }
        operation.set_lineage(route.lineage);
        Ok(route)
    }

    /// Takes the answer that a block has moved. Returns whether the request can be sent again at once.
    pub(super) fn on_moved(&self, context: &Context, key: BlockKey, route: Route) -> bool {
        let map = self.transport.map();
        map.volumes.get(&context.volume).is_some_and(|volume| self.moved.add(&map, volume, key.index, route))
    }

    /// The pools that may have writes of a volume.
    pub(super) fn pools(&self, context: &Context) -> Vec<PoolId> {
        let map = self.transport.map();
        let Some(volume) = map.volumes.get(&context.volume) else { return vec![context.pool] };
        let moves_to = map.move_of(volume).map(|one| one.pool).filter(|pool| *pool != volume.pool);
        [volume.pool].into_iter().chain(moves_to).collect()
    }

    /// Carries out an operation that places a part of a moving block in its new group.
    ///
    /// # Errors
    /// The part was refused for good, or the time is over. No copy of the operation can take effect any more.
    pub async fn place(&self, operation: GroupOperation) -> Result<(), Code> {
        let key = operation.key().expect("a part belongs to a block");
        let deadline_ns = self.deadline_ns(&super::request::Client::default());
        let mut backoff = BACKOFF;
        loop {
            let map = self.transport.map();
            let one = map.moves.to(key.lineage).map(|(_, one)| one);
            let pool = one.and_then(|one| map.pools.get(&one.pool)).ok_or(Code::Fenced)?;
            let group = pool.group_of(key.lineage, key.index);
            let outcome =
                match self.start(group, (Durability::EveryWrite, Urgency::Normal), operation.clone(), None) {
                    Some((_, call)) => call.await,
                    None => Err(Code::GroupInactive),
                };
            match outcome {
                Ok(_) => return Ok(()),
                Err(code) if code.retry() == Retry::Never => return Err(code),
                Err(_) if self.transport.now_ns() >= deadline_ns => return Err(Code::Timeout),
                Err(_) => monoio::time::sleep(backoff.next_delay()).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use xsan_formats::ids::{MapVersion, VolumeId};
    use xsan_formats::map::{Move, MoveStage, Pool};

    use super::*;

    #[test]
    fn a_block_is_sought_in_its_new_pool_once_it_has_moved() {
        let pool = |id| Pool { id: PoolId(id), group_count: 4, ..Pool::default() };
        let volume = Volume { id: VolumeId(1), lineage: Lineage(1), pool: PoolId(1), ..Volume::default() };
        let mut map = ClusterMap {
            pools: [1, 2].into_iter().map(|id| (PoolId(id), pool(id))).collect(),
            ..ClusterMap::default()
        };
        let (moved, index) = (MovedBlocks::default(), BlockIndex(7));
        let early = moved.locate(&map, &volume, index);
        assert!(!moved.add(&map, &volume, index, early), "a newer map explains the answer");
        let (to, since) = (Lineage(9), MapVersion(1));
        let one = Move { to, pool: PoolId(2), stage: MoveStage::Copying, since, turns: 0, marks: None };
        map.moves.insert(Lineage(1), one);
        let first = moved.locate(&map, &volume, index);
        assert_eq!(first.lineage, Lineage(1));
        assert!(moved.add(&map, &volume, index, first));
        let second = moved.locate(&map, &volume, index);
        assert_eq!((second.group.pool(), second.lineage), (PoolId(2), to));
        assert!(!moved.add(&map, &volume, index, second), "this answer comes from the new pool");
        assert_eq!(moved.locate(&map, &volume, BlockIndex(8)).lineage, Lineage(1));

        // After two reversals the block may be back, so neither the note nor a late answer counts.
        map.moves.insert(Lineage(1), Move { turns: 2, ..one });
        assert_eq!(moved.locate(&map, &volume, index).lineage, Lineage(1));
        assert!(!moved.add(&map, &volume, index, first));
    }
}
