//! Local reads: an acting member serves the reads of its own node, which then need no network.
//! It also serves the other nodes of its room, and any gateway whose read is late at the primary.
//!
//! Every acknowledged write is in the journal of every acting member. So a member has the newest content of a page,
//! unless it has an entry for the page that it has not applied. It refuses every read that it is not sure of,
//! and the gateway sends that to the primary.
//!
//! The primary grants local reads for one map, in its appends and commits (see `primary::members`).
//! The member needs the very same map:
//! - With an older one, it would miss a new layer, or a block that has moved.
//! - With a newer one, it could read a snapshot, or serve a new client, before an earlier write has arrived.
//!
//! Invariant: no write is acknowledged without a member that may still serve. The leader settles an epoch only
//! after each removed member has confirmed its map, or surely has no lease.
//!
//! Source: Terrace and Freedman, "Object Storage on CRAQ", ATC '09.

use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, NodeId, VolumeHandle};
use xsan_formats::mutation::Mutation;
use xsan_formats::units::PageRange;

use super::action::{GroupOperation, Reply, Request, Urgency};
use super::context::{Context, ReadJob, ReadPurpose};
use super::follower::{Follower, Role};
use super::pace::ClientOperation;
use super::status::Stage;
use crate::store::{PageData, ReadError, ReadPages};

impl Follower {
    /// Serves a local read, and refuses all other requests.
    pub fn on_request(&mut self, context: &mut Context<'_>, request: Request) {
        let (id, refusal) = (request.id, Err(Code::NotPrimary));
        let GroupOperation::Read { key, pages } = request.operation else {
            return context.complete(id, refusal);
        };
        let Some((handle, found)) = self.locate(context, key, pages) else {
            return context.complete(id, refusal);
        };
        if request.urgency == Urgency::Urgent {
            context.shared.pace.on_urgent(context.now_ns);
        }
        let Some(key) = found.filter(|key| !self.replica.is_empty(context, *key, pages)) else {
            context.shared.counters.local_reads += 1;
            return context.answer(id, Reply::Data(None), context.now_ns, NodeId(0));
        };
        let (map, started_ns) = (context.shared.lineages.map_version(), context.now_ns);
        let purpose = ReadPurpose::Local { request: id, handle, map, started_ns };
        let job = ReadJob { group: self.id, tenure: 0, key, pages, purpose, attempt: 1 };
        if let Some(buffer) = request.buffer {
            context.read_into(self.replica.store, job, buffer);
        } else if !context.read(self.replica.store, job) {
            context.complete(id, Err(Code::Busy));
        }
    }

    fn may_serve(&self, context: &Context<'_>) -> bool {
        let has_same_map =
            |map| map == context.shared.lineages.map_version() || Mutation::LocalReadOtherMap.is_on();
        self.role == Role::Acting
            && !self.is_damaged
            && self.read_grant.is_some_and(has_same_map)
            && context.has_lease()
            && !context.shared.has_failed(self.replica.store)
    }

    /// Returns the volume, and the block in the layer that has these pages. `None`: the primary has to serve the read.
    fn locate(
        &self,
        context: &Context<'_>,
        key: BlockKey,
        pages: PageRange,
    ) -> Option<(VolumeHandle, Option<BlockKey>)> {
        let lineages = &context.shared.lineages;
        if !self.may_serve(context)
            || lineages.is_in_move(key.lineage) && !Mutation::LocalReadInMove.is_on()
            || self.replica.has_unapplied(key, pages) && !Mutation::LocalReadUnapplied.is_on()
        {
            return None;
        }
        let handle = lineages.resolve(key.lineage, key.token()).ok()?;
        let key = key.with_handle(handle);
        let Some(tree) = lineages.get(key.lineage) else {
            return (handle == VolumeHandle::FIRST).then_some((handle, Some(key)));
        };
        let stack = self.replica.stack(context, tree.clone(), tree.view(handle)?, key, pages);
        let [(layer, _)] = self.replica.runs(context, &stack, key, pages)[..] else { return None };
        Some((handle, layer.map(|layer| BlockKey { layer, ..key })))
    }

    /// A read of the store has ended. The primary serves and repairs damaged pages.
    pub fn on_read_done(
        &mut self,
        context: &mut Context<'_>,
        job: ReadJob,
        result: Result<ReadPages, ReadError>,
    ) {
        let ReadJob { key, pages, purpose: ReadPurpose::Local { request, map, started_ns, .. }, .. } = job
        else {
            unreachable!("`Group::on_read_done` passes only local reads")
        };
        let is_current = self.may_serve(context)
            && map == context.shared.lineages.map_version()
            && !self.replica.is_freed(context, key, pages);
        match result {
            Ok(read) if is_current => {
                context.shared.counters.local_reads += 1;
                context.sample(Stage::Read, started_ns);
                let (operation, now_ns) = (ClientOperation::Read { pages: pages.count }, context.now_ns);
                context.shared.pace.on_operation(now_ns, operation, now_ns.saturating_sub(started_ns));
                let data = PageData { bytes: read.buffer.freeze(), checksums: read.checksums };
                return context.answer(request, Reply::Data(Some(data)), started_ns, NodeId(0));
            }
            Err(ReadError::Damaged { .. }) => {
                tracing::warn!(group = %self.id, block = %key, ?pages, "a read met damaged pages here, asking the primary");
                self.report_damage(context, key, pages);
            }
            Ok(_) | Err(ReadError::Failed) => {}
        }
        context.complete(request, Err(Code::NotPrimary));
    }
}
