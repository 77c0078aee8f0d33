//! Waits for pools that get another number of groups.

use std::time::Duration;

use anyhow::Result;

use super::{Cluster, RESYNC_DEADLINE};
use crate::support::wait::{Look, until};

impl Cluster {
    /// Waits until a volume has begun to leave its first pool.
    pub fn wait_first_move(&self) -> Result<()> {
        until("a volume to move", RESYNC_DEADLINE, || {
            let map = self.control().map()?;
            let has_moved =
                map.volumes.iter().any(|one| one.snapshot_of == 0 && one.lineage > map.volumes.len() as u64);
            Ok(if has_moved || !map.moves.is_empty() {
                Look::Done(())
            } else {
                Look::NotYet(format!("{:?}", map.pools))
            })
        })
    }

    /// Waits until all volumes are in pools with this many groups.
    pub fn wait_group_count(&self, count: u32, deadline: Duration) -> Result<()> {
        until("the volumes to get their groups", deadline, || {
            let map = self.control().map()?;
            let has_count = |id| map.pools.iter().any(|pool| (pool.id, pool.group_count) == (id, count));
            Ok(match map.moves.is_empty() && map.volumes.iter().all(|volume| has_count(volume.pool)) {
                true => Look::Done(()),
                false => Look::NotYet(format!("{:?}, {:?}", map.pools, map.moves)),
            })
        })
    }
}
