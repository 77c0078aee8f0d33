//! Flushes of a volume. Its blocks are in all groups of its pool, so every primary of the pool takes part.

use std::collections::{BTreeSet, HashSet};

use xsan_protocol::error::Code;
use xsan_protocol::ids::{GroupId, NodeId, PoolId, ShardIndex, VolumeId};
use xsan_protocol::map::{Durability, Pool};

use super::{Backoff, Context, VolumeClient};
use crate::replication::GroupOperation;
use crate::volume::pending::{Answer, Destination, PendingRequest};
use crate::volume::request::{BlockReply, Client};

impl VolumeClient {
    /// Flushes a volume for the control plane. No client needs to have it open.
    pub async fn flush_volume(&self, volume: VolumeId) -> Result<(), Code> {
        let map = self.transport.map();
        let volume = map.volumes.get(&volume).ok_or(Code::VolumeNotFound)?;
        self.flush(&self.context(volume, Client::default())).await.map(drop)
    }

    pub(super) async fn flush(&self, context: &Context) -> Result<BlockReply, Code> {
        for pool in self.pools(context) {
            self.flush_pool(context, pool).await?;
        }
        Ok(BlockReply::Done)
    }

    /// Flushes every group of a pool.
    ///
    /// Each primary reports the groups it has flushed, and the missing groups are asked for again.
    async fn flush_pool(&self, context: &Context, pool: PoolId) -> Result<(), Code> {
        let mut missing: HashSet<GroupId> =
            self.transport.map().pools.get(&pool).into_iter().flat_map(Pool::groups).collect();
        let mut backoff = Backoff::new();
        loop {
            let map = self.transport.map();
            if map.has_removed(pool) {
                // Its data has moved, and was on stable media before it was freed.
                return Ok(());
            }
            let shards: BTreeSet<_> = missing
                .iter()
                .filter_map(|group| map.route(*group))
                .map(|(node, shard, _)| (node, shard))
                .collect();
            let pending: Vec<PendingRequest> = shards
                .into_iter()
                .filter_map(|(node, shard)| {
                    let incarnation = map.nodes[&node].data.as_ref()?.incarnation;
                    let (number, call) = self.pending.start(Destination { node, incarnation, group: None });
                    self.transport.send_flush(number, node, shard, pool);
                    Some(call)
                })
                .collect();
            let mut refusal = Code::GroupInactive;
            for call in pending {
                match call.await {
                    Ok(Answer::Flushed(covered)) => covered.iter().for_each(|group| {
                        missing.remove(group);
                    }),
                    Ok(Answer::Reply(..)) => return Err(Code::FrameInvalid),
                    Err(code) => refusal = code,
                }
            }
            if missing.is_empty() {
                return Ok(());
            }
            self.pause(&mut backoff, context, refusal).await?;
        }
    }

    /// Flushes every group of `pool` of which this shard is primary, for another shard's flush.
    ///
    /// `flushed` lists the groups that need no flush, in order. Returns the flushed groups.
    pub async fn flush_own(
        &self,
        pool: PoolId,
        own: (NodeId, ShardIndex),
        flushed: Vec<GroupId>,
    ) -> Vec<GroupId> {
        let map = self.transport.map();
        let Some(groups) = map.pools.get(&pool).map(Pool::groups) else { return Vec::new() };
        let mine = |group: &GroupId| {
            flushed.binary_search(group).is_err()
                && map.route(*group).is_some_and(|(node, shard, _)| (node, shard) == own)
        };
        let pending: Vec<_> = groups
            .filter(mine)
            .filter_map(|group| {
                Some((group, self.start(group, (Durability::OnFlush, false), GroupOperation::Flush)?))
            })
            .collect();
        let mut covered = flushed;
        for (group, (_, call)) in pending {
            if call.await.is_ok() {
                covered.push(group);
            }
        }
        covered
    }
}
