//! Hanging stores: a store whose device answers nothing leaves the acting sets, as if it had failed.
//!
//! 1. Its primaries propose their own demotion, and so hand their groups over.
//! 2. Its members refuse their primaries, which then find them silent and have them demoted.
//! 3. Its learners do not start before the device answers again. Then they catch up like any other.
//!
//! Meanwhile gateways send late reads to other members (`volume::client`), for which primaries grant local reads here.
//!
//! Invariant: a member that its group needs refuses nothing for long, because only one kind of operation may hang.

use std::collections::BTreeSet;

use xsan_formats::error::Code;
use xsan_formats::ids::StoreId;
use xsan_formats::wire::header::Opcode;

use super::context::{Context, ReadJob, ReadPurpose};
use super::follower::{Follower, Role};
use super::group::Group;
use super::{Action, Replication, Stores, frames};

/// After this time, a read is about to be sent to another member.
const READ_LATE_NS: u64 = 500_000_000;
/// A member that still acts after refusing for this long cannot be demoted, and answers again.
const REFUSING_MAX_NS: u64 = 1_500_000_000;

impl Replication {
    pub fn hangs(&self, store: StoreId) -> bool {
        self.shared.hanging.contains(&store)
    }

    /// The device of a store has begun to hang, or answers again.
    pub fn on_hanging_changed(
        &mut self,
        store: StoreId,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        self.begin(stores, now_ns, out);
        if self.shared.hanging.remove(&store) {
            return tracing::info!(%store, "the device answers again");
        }
        tracing::warn!(%store, "the device hangs; other replicas take over until it answers");
        self.shared.hanging.insert(store);
        let context = &mut Context { shared: &mut self.shared, stores, now_ns, out };
        for group in self.groups.values_mut().filter(|group| group.replica().store == store) {
            match group {
                Group::Primary(primary) => context.shared.ticking.insert(primary.id),
                Group::Follower(follower) => follower.on_store_hangs(context),
            }
        }
    }

    /// Lets the members serve the groups in which a read waits for this node's device.
    pub(super) fn grant_late_reads(&mut self, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        let late = |job: &mut ReadJob| match job.purpose {
            ReadPurpose::Client { started_ns, .. } if now_ns >= started_ns + READ_LATE_NS => Some(job.group),
            _ => None,
        };
        for group in BTreeSet::from_iter(self.shared.read_jobs().filter_map(late)) {
            self.with_primary(group, stores, now_ns, out, |primary, context| primary.grant_reads(context));
        }
    }
}

impl Follower {
    /// Tells the primary at once, as by the refusal of an entry. Otherwise the next write of each group would stall.
    fn on_store_hangs(&mut self, context: &mut Context<'_>) {
        self.refusing_since_ns = None;
        if let Some(fence) = self.fence.filter(|fence| fence.epoch == self.epoch && self.is_spare) {
            let mut refusal = frames::numbered(Opcode::AppendOk, self.id, self.epoch, 0);
            refusal.header.status = Some(Code::Busy);
            context.send(fence.primary, refusal);
        }
    }

    /// Whether to refuse the frame with which a primary takes this replica into use.
    pub(super) fn stays_out(&mut self, context: &Context<'_>, opcode: Opcode) -> bool {
        let begins_use = matches!(opcode, Opcode::Peer | Opcode::LearnStart);
        if !begins_use || !self.is_spare || !context.shared.hanging.contains(&self.replica.store) {
            return false;
        }
        let since_ns = *self.refusing_since_ns.get_or_insert(context.now_ns);
        self.role == Role::Learner || context.now_ns < since_ns + REFUSING_MAX_NS
    }
}
