//! Reads at members other than the primary: first at a near one, and at any one if the primary is late.
//!
//! A member refuses each read that it is not sure of (`replication::local_reads`), so the gateway may ask any of them.

use std::cell::Cell;

use xsan_formats::error::Code;
use xsan_formats::ids::{Epoch, GroupId, NodeId, ShardIndex};

use super::{Context, Target, VolumeClient};
use crate::net::race::race;
use crate::replication::GroupOperation;
use crate::volume::pending::{Answer, Destination, PendingRequest};

/// A read that takes this long goes to another replica.
pub(super) const READ_WAIT_MAX_NS: u64 = 1_000_000_000;
/// After a late read at a near member, all reads go to the primaries for this long.
pub(super) const LOCAL_PAUSE_NS: u64 = 30_000_000_000;

impl VolumeClient {
    /// Sends the reads that wait too long to other replicas. The shard calls this regularly.
    pub fn redirect_late_reads(&self) {
        let now_ns = self.transport.now_ns();
        let is_late = |since_ns: u64| now_ns >= since_ns + READ_WAIT_MAX_NS;
        self.pending.fail_where(Code::Timeout, |destination| {
            let Destination::Local { node, since_ns } = *destination else { return false };
            if is_late(since_ns) && self.local_from_ns(node).replace(now_ns + LOCAL_PAUSE_NS) <= now_ns {
                tracing::warn!(%node, "a replica answers reads slowly; they go to the primaries for a while");
            }
            is_late(since_ns)
        });
        self.pending
            .mark_late(|to| matches!(*to, Destination::Primary { read_ns: Some(ns), .. } if is_late(ns)));
    }

    fn local_from_ns(&self, node: NodeId) -> &Cell<u64> {
        &self.local_from_ns[usize::from(node != self.transport.node())]
    }

    /// Tries a read on this node's own replica, or on one in its room. `None`: the primary has to serve it.
    pub(super) async fn read_locally(
        &self,
        context: &Context,
        group: GroupId,
        read: &GroupOperation,
        since_ns: u64,
    ) -> Option<(NodeId, Answer)> {
        let own = self.transport.node();
        let member = self.routes.borrow_mut().of(&self.transport.map(), own, group)?.local?;
        if since_ns < self.local_from_ns(member.0).get() {
            return None;
        }
        Some((member.0, self.ask_member(context, group, member, read, since_ns).await.ok()?))
    }

    fn ask_member(
        &self,
        context: &Context,
        group: GroupId,
        (node, shard, epoch): (NodeId, ShardIndex, Epoch),
        read: &GroupOperation,
        since_ns: u64,
    ) -> PendingRequest {
        let (number, call) = self.pending.start(Destination::Local { node, since_ns });
        let target = Target { group, epoch, node, shard, urgency: context.urgency };
        self.transport.send(number, target, context.durability, read.clone());
        call
    }

    /// Asks each other acting member once, while the primary may still answer. Returns the first answer with its node.
    ///
    /// The read is not sent to the primary again, because each copy would keep a buffer on a device that hangs.
    pub(super) async fn read_late(
        &self,
        context: &Context,
        group: GroupId,
        read: &GroupOperation,
        (primary, call): (NodeId, PendingRequest),
    ) -> (NodeId, Result<Answer, Code>) {
        let map = self.transport.map();
        let acting = map.groups.get(&group).into_iter().flat_map(|group| group.acting());
        let members = Vec::from_iter(acting.filter_map(|member| {
            map.local_route(group, member.node).map(|(shard, epoch)| (member.node, shard, epoch))
        }));
        let elsewhere = async {
            for member in members {
                let asked = self.ask_member(context, group, member, read, self.transport.now_ns());
                if let Ok(answer) = asked.await {
                    return (member.0, Ok(answer));
                }
            }
            std::future::pending().await
        };
        race(async { (primary, call.await) }, elsewhere).await
    }
}
