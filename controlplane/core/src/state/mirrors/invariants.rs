//! The invariants of the records of mirrors. A load checks them too, since other code follows their references.

use xsan_formats::ids::VolumeId;
use xsan_formats::proto::{MemberCopy, Mirror, MirrorMember, MirrorRole};

use super::members::volumes_of;
use crate::state::ClusterState;
use crate::state::image::Key;
use crate::state::invariants::{Checked, rules_of};

impl ClusterState {
    /// Checks that everything that a mirror names exists.
    pub(in crate::state) fn check_mirror_references(&self) -> Checked {
        for mirror in self.mirrors.iter() {
            let rule = rules_of(Key::Mirror(mirror.number));
            let exists = |member: &MirrorMember| {
                member.volumes.len() == member.kind().volume_count()
                    && volumes_of(member).all(|id| self.map.volumes.get(&id).is_some())
            };
            rule("its members have their volumes", mirror.members.iter().all(exists))?;
            let has_snapshots = |copy: &MemberCopy| {
                let origins =
                    copy.snapshots.iter().map(|id| self.map.volumes.get(&VolumeId(*id))?.snapshot_of);
                mirror.member(copy.member).is_some_and(|member| origins.eq(volumes_of(member).map(Some)))
            };
            let mut copies = mirror.points.iter().flat_map(|point| &point.copies);
            rule("its points have snapshots of its members", copies.all(has_snapshots))?;
        }
        Ok(())
    }

    pub(in crate::state) fn check_mirrors(&self) -> Checked {
        self.check_mirror_references()?;
        self.mirrors.iter().try_for_each(|mirror| self.check_mirror(mirror))?;
        self.mirrors.check()
    }

    fn check_mirror(&self, mirror: &Mirror) -> Checked {
        let (rule, role) = (rules_of(Key::Mirror(mirror.number)), mirror.role());
        rule("its peer exists", self.peer(&mirror.peer).is_ok())?;
        rule(
            "its points are in order",
            mirror.history().is_sorted_by(|a, b| a.content().order() < b.content().order()),
        )?;
        rule("only a standby has a transfer", mirror.transfer.is_none() || role == MirrorRole::Standby)?;
        rule("it sends only in its own terms", !role.sends() || mirror.owns_term(mirror.term))?;
        rule(
            "its new point has a request for snapshots",
            mirror.taking.iter().all(|point| self.freezes.has(point.request)),
        )?;
        for member in &mirror.members {
            rule(
                "a member is partial only during a transfer",
                !member.is_partial || mirror.transfer.is_some(),
            )?;
            let store = self.store_of_member(member);
            rule(
                "exactly the primary's stores have services",
                store.is_none_or(|store| {
                    store.is_mirrored && store.is_standby == (role != MirrorRole::Primary)
                }),
            )?;
            let may_have_clients =
                matches!(role, MirrorRole::Primary | MirrorRole::Diverged) || member.is_partial;
            let is_closed = volumes_of(member).all(|id| self.map.volumes[&id].attached_nodes.is_empty());
            rule("only a worker has the volumes of a standby open", may_have_clients || is_closed)?;
        }
        Ok(())
    }
}
