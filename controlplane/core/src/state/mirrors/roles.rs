//! Failovers and rejoins.
//!
//! A planned failover from A to B
//! 1. B asks A to demote itself. A fences its clients in the same commit.
//! 2. A takes a last point, and B copies it.
//! 3. B is promoted with that point, in its next term.
//! 4. A hears of this term and of this point, and becomes the standby.
//!
//! To serve again instead, A asks B to raise its term. The last point of the old term then no longer promotes B.
//! Each site has terms of its own, so two forced promotions never have the same.

use xsan_formats::ids::VolumeId;
use xsan_formats::mutation::Mutation;
use xsan_formats::proto::mirror_command::ForcePromotion;
use xsan_formats::proto::{Mirror, MirrorPoint, MirrorRole, MirrorSummary};

use super::members::volumes_of;
use super::{Edit, Result, busy, check_idle, check_role, refused};
use crate::state::ClusterState;
use crate::state::uses::Intent;

/// Begins the name of the snapshots that a rejoin takes.
const DIVERGED_PREFIX: &str = "diverged-";

/// Refuses a command that was made in an earlier term.
fn check_term(edit: &Edit) -> Result {
    if edit.command.term == edit.mirror.term { Ok(()) } else { Err(busy(&edit.mirror)) }
}

impl ClusterState {
    /// The point with which a planned failover promotes the standby.
    pub(super) fn last_point<'a>(&'a self, mirror: &'a Mirror) -> Option<&'a MirrorPoint> {
        let is_last = |point: &&MirrorPoint| point.content().is_last && point.content().term == mirror.term;
        self.usable_points(mirror)
            .next_back()
            .filter(|point| is_last(point) || Mutation::PromotedWithoutLast.is_on())
    }

    /// Refuses to stop a site whose volumes a guest, an NVMe host or a task uses.
    pub fn check_no_guests(&self, mirror: &Mirror) -> Result {
        let mut volumes = mirror.members.iter().flat_map(volumes_of);
        volumes.try_for_each(|id| self.admit(&self.map.volumes[&id], Intent::StopSite))
    }

    /// Fences all clients for good. Their caches will not fit the content that the volumes have when they serve again.
    fn stop_clients(&mut self, edit: &mut Edit) {
        let touched = &mut *edit.touched;
        for member in &edit.mirror.members {
            for id in volumes_of(member) {
                for host in Vec::from_iter(self.map.volumes[&id].exports().iter().map(|export| export.host)) {
                    self.remove_export(id, host, touched);
                }
                self.outdate_clients(id, touched);
                self.holds.lose(id, |_| true, touched);
                self.locks.clear(id);
                self.volumes.edit(id).is_reserved = false;
                self.fence_all(id, touched);
            }
            self.set_standby(member, true, touched);
        }
    }

    /// Carries out the peer's call. It never makes a site writable.
    pub(super) fn demote(&mut self, edit: &mut Edit, is_forced: bool) -> Result {
        check_term(edit)?;
        match edit.mirror.role() {
            MirrorRole::Standby => {
                let mirror = &mut edit.mirror;
                // The next term that belongs to the peer.
                mirror.term += 1 + u64::from(!mirror.owns_term(mirror.term));
                mirror.wants_promotion = false;
            }
            _ if is_forced => {
                self.stop_clients(edit);
                edit.mirror.set_role(MirrorRole::Diverged);
            }
            MirrorRole::Primary => {
                self.check_no_guests(&edit.mirror)?;
                self.add_covered(edit)?;
                if self.keeps_whole() {
                    self.check_no_guests(&edit.mirror)?;
                }
                self.check_may_send(&edit.mirror).and_then(|()| self.check_size(edit))?;
                self.stop_clients(edit);
                edit.mirror.set_role(MirrorRole::Demoted);
            }
            MirrorRole::Demoted => {}
            MirrorRole::Diverged => {
                return Err(refused(&edit.mirror, "it has diverged, and sends no last point; give --force"));
            }
        }
        Ok(())
    }

    pub(super) fn await_promotion(&mut self, edit: &mut Edit) -> Result {
        check_term(edit)?;
        check_role(&edit.mirror, MirrorRole::Standby)?;
        edit.mirror.wants_promotion = true;
        edit.mirror.transfer.take_if(|transfer| transfer.is_verification);
        Ok(())
    }

    pub(super) fn promote(&mut self, edit: &mut Edit) -> Result {
        let mirror = &edit.mirror;
        let point = self
            .last_point(mirror)
            .filter(|_| mirror.wants_promotion && mirror.role() == MirrorRole::Standby);
        let Some(id) = point.map(MirrorPoint::id) else { return Ok(()) };
        let term = mirror.next_term(mirror.term);
        self.roll_back_mirror(edit, id)?;
        self.become_primary(edit, term);
        Ok(())
    }

    pub(super) fn force_promotion(&mut self, edit: &mut Edit, force: &ForcePromotion) -> Result {
        if edit.mirror.role() == MirrorRole::Primary {
            return Ok(());
        }
        check_term(edit)?;
        check_idle(&edit.mirror)?;
        match (edit.mirror.role(), force.point) {
            (MirrorRole::Standby, 0) => return Err(refused(&edit.mirror, "this site has no complete point")),
            (MirrorRole::Standby, id) => {
                self.roll_back_mirror(edit, id)?;
                self.begin_branches(edit);
            }
            (_, 0) => {}
            _ => {
                return Err(refused(&edit.mirror, "only a standby rolls back to a point; leave out --point"));
            }
        }
        self.become_primary(edit, edit.mirror.next_term(edit.mirror.term.max(force.peer_term)));
        Ok(())
    }

    /// The stores go back to an earlier point. The ids of the versions since then must never name other content.
    /// Like the terms, the odd branches belong to the founder.
    fn begin_branches(&mut self, edit: &mut Edit) {
        let stores = edit.mirror.members.iter().filter_map(|member| Some(self.store_of_member(member)?.id));
        for id in Vec::from_iter(stores) {
            for store in self.change_catalog(edit.touched).stores.iter_mut().filter(|store| store.id == id) {
                store.branch =
                    store.branch.saturating_add(1 + u32::from(edit.mirror.owns_term(store.branch.into())));
            }
        }
    }

    /// Gives all volumes the content of a point.
    fn roll_back_mirror(&mut self, edit: &mut Edit, id: u64) -> Result {
        let point = edit.mirror.point(id).cloned().ok_or_else(|| busy(&edit.mirror))?;
        let has_transfer = edit.mirror.transfer.is_some();
        self.abandon_transfer(edit)?;
        for snapshot in point.copies.iter().flat_map(|copy| &copy.snapshots).copied().map(VolumeId) {
            let volume = self.map.volumes[&snapshot].snapshot_of.expect("a copy has snapshots");
            if self.map.volumes[&volume].frozen.is_some() {
                return Err(busy(&edit.mirror));
            } else if !(has_transfer && Mutation::PartialPromoted.is_on()) {
                self.fence_all(volume, edit.touched);
                self.return_to(snapshot, edit.touched)?;
            }
        }
        self.follow_content(&mut edit.mirror, point.content(), self.keeps_whole(), edit.touched);
        let mirror = &mut edit.mirror;
        mirror.promoted_from = id;
        let newest = mirror.history().next_back().map_or(0, MirrorPoint::id);
        mirror.confirmed = newest;
        Ok(())
    }

    fn become_primary(&mut self, edit: &mut Edit, term: u64) {
        self.move_leftovers_out(edit);
        let mirror = &mut edit.mirror;
        if mirror.role() == MirrorRole::Standby {
            // An intruder may have taken them out, and then their older snapshots are the only good ones.
            for id in
                Vec::from_iter(mirror.members.iter().filter(|member| member.has_left).map(|member| member.id))
            {
                self.release_keeping(mirror, id, |_| true, edit.touched);
            }
            if self.keeps_whole() {
                mirror.own_files = self.covered_outsiders(mirror).map(|volume| volume.id.0).collect();
                mirror.promoted_unix_ms = edit.command.unix_ms;
            }
            self.accept_losses_of(mirror);
            mirror.settings.get_or_insert_default().is_paused = false;
        } else {
            mirror.promoted_from = 0;
        }
        mirror.set_role(MirrorRole::Primary);
        (mirror.term, mirror.wants_promotion, mirror.problem) = (term, false, String::new());
        mirror.members.iter().for_each(|member| self.set_standby(member, false, edit.touched));
    }

    /// Follows a peer that has a higher term.
    pub(super) fn on_higher_term(&mut self, edit: &mut Edit, seen: &MirrorSummary) {
        let mirror = &mut edit.mirror;
        let has_yielded = seen.role() == MirrorRole::Standby && mirror.owns_term(seen.term);
        let has_all = mirror
            .point(seen.promoted_from)
            .is_some_and(|point| point.content().is_last && point.content().term == mirror.term);
        match mirror.role() {
            MirrorRole::Demoted if has_yielded => return self.become_primary(edit, seen.term),
            MirrorRole::Demoted if has_all => mirror.set_role(MirrorRole::Standby),
            MirrorRole::Demoted | MirrorRole::Primary => {
                // Clients that have a volume open go on: their operator decides which site is right.
                mirror.set_role(MirrorRole::Diverged);
                mirror.members.iter().for_each(|member| self.set_standby(member, true, edit.touched));
            }
            MirrorRole::Standby | MirrorRole::Diverged => {}
        }
        (mirror.term, mirror.wants_promotion, mirror.is_due) = (seen.term, false, false);
    }

    /// The injected bug: a demoted site takes the silence of its peer for its consent.
    pub(super) fn maybe_resume_unasked(&mut self, edit: &mut Edit) {
        if Mutation::ResumedUnasked.is_on() && edit.mirror.role() == MirrorRole::Demoted {
            self.become_primary(edit, edit.mirror.next_term(edit.mirror.term));
        }
    }

    /// Saves the diverged content in snapshots. The commit that creates them makes the site the standby.
    pub(super) fn rejoin_mirror(&mut self, edit: &mut Edit) -> Result {
        let mirror = &edit.mirror;
        if mirror.role() == MirrorRole::Standby
            || mirror.taking.as_ref().is_some_and(|point| point.is_diverged)
        {
            return Ok(());
        }
        check_role(mirror, MirrorRole::Diverged)?;
        check_term(edit)?;
        if mirror.peer_in_term().is_none_or(|seen| seen.role() != MirrorRole::Primary) {
            // A node without a leader answers with the state from before the failover.
            let problem = format!(
                "{} has not answered as the primary; repeat this when its health is ok; only if its mirror status \
                 shows another role, promote one of the sites with --force first",
                mirror.peer
            );
            return Err(refused(mirror, problem));
        }
        self.check_no_guests(mirror)?;
        if mirror
            .members
            .iter()
            .filter_map(|member| self.store_of_member(member))
            .any(|store| store.has_locks)
        {
            self.check_store_count()?;
        }
        self.stop_clients(edit);
        self.begin_branches(edit);
        // The peer may still have a member that has left here, and would overwrite it.
        edit.mirror.members.iter_mut().for_each(|member| member.has_left = false);
        let content = Some(self.present_content(edit, DIVERGED_PREFIX));
        self.begin_point(edit, MirrorPoint { content, is_diverged: true, ..MirrorPoint::default() })
    }

    /// Keeps each diverged object store with locks as a store of its own, whose service enforces them.
    /// Otherwise a forced failover, a rejoin and the deletion of its point would remove locked versions.
    pub(super) fn save_diverged_locks(&mut self, edit: &mut Edit) -> Result {
        while let Some(point) = edit.mirror.points.iter_mut().find(|point| point.has_unsaved_locks) {
            point.has_unsaved_locks = false;
            let (ending, point) = (format!("-{DIVERGED_PREFIX}{:04x}", point.id() as u16), point.clone());
            for item in point.content().items.iter().filter(|item| item.has_locks) {
                if let Some((kind, copy)) = item.kind().store_kind().zip(point.copy_of(item.member)) {
                    self.copy_store(edit, kind, item, copy, &ending)?;
                }
            }
        }
        Ok(())
    }
}
