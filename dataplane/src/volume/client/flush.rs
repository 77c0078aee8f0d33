//! Flushes of a volume. Its blocks are in all groups of its pool, and `dirty` knows which ones need a flush.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use xsan_formats::error::Code;
use xsan_formats::ids::{GroupId, Incarnation, MapVersion, NodeId, PoolId, ShardIndex, VolumeId};
use xsan_formats::map::{ClusterMap, Durability, Pool};

use super::{BACKOFF, Context, VolumeClient};
use crate::disk::runtime::spawn;
use crate::replication::{GroupOperation, Urgency};
use crate::volume::dirty::{knows_pools, sole_writer_since};
use crate::volume::ledger::Connection;
use crate::volume::pending::{Answer, Destination};
use crate::volume::request::{BlockReply, Client};

impl VolumeClient {
    /// Flushes a volume for the control plane. No client needs to have it open.
    pub async fn flush_volume(&self, volume: VolumeId) -> Result<(), Code> {
        let map = self.transport.map();
        let volume = map.volumes.get(&volume).ok_or(Code::VolumeNotFound)?;
        self.flush_groups(&self.context(volume, Client::default()), &|pool| pool.groups().collect(), &|_| {
            true
        })
        .await
    }

    /// # Errors
    /// 364 `WritesUnflushed`: a group may have lost writes. The error lasts for the connection, because QEMU repeats a failed flush.
    pub(super) async fn flush(&self, context: &Context) -> Result<BlockReply, Code> {
        let (version, sole_since) = self.wait_for_pools(context).await?;
        let dirty = self.dirty.with(context.volume, Arc::clone);
        let cover = dirty.begin_flush(version, sole_since);
        if !cover.is_empty() {
            // Another writer, or another shard of this node, may know a larger size.
            let may_skip = |group| sole_since.is_some() && !cover.is_dirty(group);
            self.flush_groups(context, &|pool| cover.groups(pool), &may_skip).await?;
            dirty.on_flushed(&cover);
        }
        let Some(is_first) = context.client.connection().get().and_then(Connection::on_flush) else {
            return Ok(BlockReply::Done);
        };
        if let Some(volume) = self.transport.map().volumes.get(&context.volume).filter(|_| is_first) {
            tracing::error!(
                code = Code::WritesUnflushed.number(),
                volume = volume.name,
                "unflushed writes may be lost, so flushes fail; stop the guest, start it again, and check its file systems"
            );
        }
        Err(Code::WritesUnflushed)
    }

    /// A discard has skipped holes. They may come from another one that is not flushed yet, so they count as written.
    pub(super) async fn on_holes_skipped(
        &self,
        context: &Context,
        sent_in: MapVersion,
        fua: bool,
    ) -> Result<(), Code> {
        let groups =
            Vec::from_iter(self.transport.map().pools.get(&context.pool).into_iter().flat_map(Pool::groups));
        self.dirty
            .with(context.volume, |dirty| groups.iter().for_each(|group| dirty.on_written(*group, sent_in)));
        if fua || !context.client.connection().get().is_none_or(Connection::may_leave_unflushed) {
            self.flush_groups(context, &|pool| pool.groups().collect(), &|_| false).await?;
        }
        Ok(())
    }

    /// Flushes the volumes that got no write for some seconds, so that a later loss does not concern their clients.
    ///
    /// The shard calls this regularly. A flush that fails is due again.
    pub fn flush_idle(&self) {
        for (volume, dirty) in self.dirty.ledger.take_due() {
            let this = self.clone();
            spawn(async move {
                let map = this.transport.map();
                let volume = map.volumes.get(&volume).ok_or(Code::VolumeNotFound)?;
                let (context, cover) = (this.context(volume, Client::default()), dirty.begin_own_flush());
                drop(map);
                this.wait_for_pools(&context).await?;
                this.flush_groups(&context, &|pool| cover.groups(pool), &|group| !cover.is_dirty(group))
                    .await?;
                dirty.on_flushed(&cover);
                Ok::<(), Code>(())
            });
        }
    }

    /// The volumes whose flushes fail for a client, or have failed since the last call.
    pub fn take_failing_volumes(&self) -> Vec<VolumeId> {
        self.dirty.ledger.take_failing()
    }

    /// Waits for a map that has all pools with writes. Returns its version, and since when only this node writes.
    async fn wait_for_pools(&self, context: &Context) -> Result<(MapVersion, Option<MapVersion>), Code> {
        let (mut backoff, wait) = (BACKOFF, self.begin_wait(context));
        loop {
            let (map, node, has_lease) =
                (self.transport.map(), self.transport.node(), self.transport.has_lease());
            let volume = map.volumes.get(&context.volume).ok_or(Code::VolumeNotFound)?;
            if knows_pools(volume, node, has_lease) {
                return Ok((map.version, sole_writer_since(&map, volume, node).filter(|_| has_lease)));
            }
            self.pause_waiting(&mut backoff, context, Code::StaleEpoch, wait.as_ref()).await?;
        }
    }

    /// `may_skip`: the group has no write behind the end that the volume has in this shard's map.
    async fn flush_groups(
        &self,
        context: &Context,
        needed: &dyn Fn(&Pool) -> Vec<GroupId>,
        may_skip: &dyn Fn(GroupId) -> bool,
    ) -> Result<(), Code> {
        for pool in self.pools(context) {
            let groups = self.transport.map().pools.get(&pool).map(needed).unwrap_or_default();
            self.flush_pool(context, pool, groups.into_iter().collect(), may_skip).await?;
        }
        Ok(())
    }

    /// Flushes some groups of a pool.
    ///
    /// Each primary reports the groups it has flushed, and the missing groups are asked for again.
    async fn flush_pool(
        &self,
        context: &Context,
        pool: PoolId,
        mut missing: BTreeSet<GroupId>,
        may_skip: &dyn Fn(GroupId) -> bool,
    ) -> Result<(), Code> {
        let (mut backoff, mut is_first, wait) = (BACKOFF, true, self.begin_wait(context));
        loop {
            let map = self.transport.map();
            if map.has_removed(pool) {
                // Its data has moved, and was on stable media before it was freed.
                return Ok(());
            }
            let shards: BTreeMap<_, _> = missing
                .iter()
                .filter_map(|group| map.route(*group).map(|(node, shard, _)| ((node, shard), *group)))
                .collect();
            let pending: Vec<_> = shards
                .into_iter()
                .filter_map(|((node, shard), group)| {
                    let incarnation = map.nodes[&node].data.as_ref()?.incarnation;
                    let (number, call) = self.pending.start(Destination::Pool { node, incarnation, group });
                    self.transport.send_flush(number, node, shard, pool);
                    Some((node, incarnation, group, call))
                })
                .collect();
            let mut refusal = Code::GroupInactive;
            for (node, incarnation, group, call) in pending {
                wait.iter().for_each(|wait| wait.on_sent(node, group));
                match call.await {
                    Ok(Answer::Flushed(covered)) => {
                        let map = self.transport.map();
                        for group in covered {
                            if missing.contains(&group) && is_member(&map, group, node, incarnation) {
                                missing.remove(&group);
                            }
                        }
                    }
                    Ok(Answer::Reply(..)) => return Err(Code::FrameInvalid),
                    Err(code) => refusal = code,
                }
            }
            // A group that has stopped does not concern a volume without a block in it.
            if !missing.is_empty() && std::mem::take(&mut is_first) {
                let map = self.transport.map();
                let volume = map.volumes.get(&context.volume).filter(|volume| volume.pool == pool);
                if let Some(own) = volume.and_then(|volume| map.groups_with_blocks(volume)) {
                    missing.retain(|group| own.contains(group) || !may_skip(*group));
                }
            }
            let Some(&first) = missing.first() else { return Ok(()) };
            let primary = map.route(first).map_or(NodeId(0), |(node, ..)| node);
            wait.iter().for_each(|wait| wait.on_sent(primary, first));
            self.pause_waiting(&mut backoff, context, refusal, wait.as_ref()).await?;
        }
    }

    /// Flushes the groups that this shard leads, for another shard's flush.
    ///
    /// `flushed` lists the groups that need no flush, in order. Returns the flushed groups.
    pub async fn flush_own(
        &self,
        led: Vec<GroupId>,
        own: (NodeId, ShardIndex),
        flushed: Vec<GroupId>,
    ) -> Vec<GroupId> {
        let map = self.transport.map();
        let mine = |group: &GroupId| {
            flushed.binary_search(group).is_err()
                && map.route(*group).is_some_and(|(node, shard, _)| (node, shard) == own)
        };
        let pending: Vec<_> = led
            .into_iter()
            .filter(mine)
            .filter_map(|group| {
                Some((
                    group,
                    self.start(group, (Durability::OnFlush, Urgency::Normal), GroupOperation::Flush, None)?,
                ))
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

/// Whether the map has this data process as a member of the group.
///
/// If it answers for the group without being one, the map is old. It may then lack a loss of the group.
fn is_member(map: &ClusterMap, group: GroupId, node: NodeId, incarnation: Incarnation) -> bool {
    let member = map.groups.get(&group).and_then(|group| group.member(node));
    member.is_some_and(|member| !member.learner && member.incarnation == incarnation)
}
