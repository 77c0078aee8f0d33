//! Chooses the next step of a mirror at one site, from its state alone. So a new leader goes on where the last one stopped.

use xsan_formats::proto::mirror_command::Step;
use xsan_formats::proto::{Mirror, MirrorRole, MirrorTransfer, PointContent, Worker};

use super::transfers::is_ready;
use crate::state::ClusterState;

/// The pause before a transfer gets its next worker.
const RETRY_MS: u64 = 2000;

/// The point that the standby should copy next.
pub(super) fn wanted_offer(mirror: &Mirror) -> Option<&PointContent> {
    let is_free =
        mirror.role() == MirrorRole::Standby && mirror.transfer.is_none() && mirror.taking.is_none();
    let seen = mirror.peer_in_term().filter(|seen| is_free && seen.role().sends() && !mirror.is_paused())?;
    seen.offer.as_ref().filter(|offer| offer.order() > mirror.order() && mirror.point(offer.id).is_none())
}

impl ClusterState {
    /// `workers`: the nodes whose xsan-meta may work, the preferred ones first.
    ///
    /// The caller flushes the volumes of the point before it commits `Stabilize`.
    pub fn due_step(&self, mirror: &Mirror, unix_ms: u64, workers: &[u32]) -> Option<Step> {
        if mirror.taking.is_some() {
            return None;
        } else if let Some(point) = self.expired_point(mirror, unix_ms) {
            return Some(Step::Expire(point));
        } else if let Some(point) =
            mirror.points.iter().rfind(|point| !point.is_stable && self.is_intact(point))
        {
            return Some(Step::Stabilize(point.id()));
        }
        match (mirror.role(), &mirror.transfer) {
            (MirrorRole::Standby, _) if mirror.wants_promotion && self.last_point(mirror).is_some() => {
                Some(Step::Promote(true))
            }
            (MirrorRole::Standby, Some(transfer)) => {
                self.step_of_transfer(mirror, transfer, unix_ms, workers)
            }
            (MirrorRole::Standby, None) => wanted_offer(mirror).map(|offer| Step::BeginTransfer(offer.id)),
            (MirrorRole::Diverged, _) => None,
            _ => self.due_sequence(mirror, unix_ms).map(Step::TakePoint),
        }
    }

    fn step_of_transfer(
        &self,
        mirror: &Mirror,
        transfer: &MirrorTransfer,
        unix_ms: u64,
        workers: &[u32],
    ) -> Option<Step> {
        if is_ready(transfer) {
            return Some(Step::Commit(true));
        } else if mirror.is_paused() {
            return transfer.worker.map(|_| Step::Appoint(0));
        }
        let may_retry =
            unix_ms.abs_diff(transfer.failed_unix_ms) >= RETRY_MS && mirror.link_problem.is_empty();
        // Each attempt goes to another node, since the cause may be that node's.
        let index = (mirror.number as usize).wrapping_add(transfer.attempts as usize);
        let next = index.checked_rem(workers.len()).map(|index| workers[index]);
        match transfer.worker {
            Some(worker) if self.is_at_work(worker, workers) => None,
            Some(_) => Some(Step::Appoint(next.unwrap_or(0))),
            None => next.filter(|_| may_retry).map(Step::Appoint),
        }
    }

    /// Whether the appointed run of xsan-meta may go on.
    pub(in crate::state) fn is_at_work(&self, worker: Worker, workers: &[u32]) -> bool {
        workers.contains(&worker.node)
            && self.catalog.process(worker.node).is_some_and(|one| one.run == worker.run)
    }

    /// A point is taken only when the peer can copy it. So points that fall due meanwhile are skipped.
    fn due_sequence(&self, mirror: &Mirror, unix_ms: u64) -> Option<u64> {
        let seen = mirror.peer_in_term().filter(|seen| seen.role() == MirrorRole::Standby);
        let newest = mirror.history().next_back();
        let pending = newest.filter(|point| self.is_intact(point));
        let is_due = if mirror.role() == MirrorRole::Demoted {
            // A last point that the peer has got and lost must be replaced too.
            let is_lost =
                |id| seen.is_some_and(|seen| seen.order() >= mirror.order() && !seen.points.contains(&id));
            self.last_point(mirror).is_none_or(|point| !point.content().is_last || is_lost(point.id()))
        } else {
            let is_ready = seen
                .is_some_and(|seen| !seen.is_busy && (seen.order() >= mirror.order() || pending.is_none()));
            let is_old = newest
                .filter(|point| point.content().term == mirror.term)
                .is_none_or(|point| unix_ms.abs_diff(point.arrived_unix_ms) >= mirror.settings().every_ms);
            // The standby had the newest point, and has lost pages since.
            let is_lost = newest
                .is_some_and(|point| point.id() == mirror.confirmed && point.content().term == mirror.term)
                && seen.is_some_and(|seen| seen.points.is_empty());
            is_ready
                && mirror.link_problem.is_empty()
                && !mirror.is_paused()
                && (is_old || is_lost || mirror.is_due)
        };
        // A site that was restored from a saved state has lower sequences than its peer.
        is_due.then(|| mirror.order().1.max(seen.map_or(0, |seen| seen.newest_sequence)) + 1)
    }
}
