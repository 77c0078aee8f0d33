//! The promises of a mirror. They are checked after each commit that changes a site.

use std::collections::BTreeMap;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::Command;
use xsan_protocol::proto::MirrorPoint;
use xsan_protocol::proto::MirrorRole::{self, Demoted, Diverged, Primary, Standby};
use xsan_protocol::proto::mirror_command::Step;

use super::World;
use super::site::{Content, MIRROR};
use crate::Event;

/// The past, as the checks need it.
#[derive(Default)]
pub struct Record {
    pub writes: u64,
    /// The content of the volumes when each point was begun.
    moments: BTreeMap<u64, Content>,
    /// The content with which the primary of each term was demoted.
    endings: BTreeMap<u64, Content>,
    /// A promotion was forced, and the sites have not agreed since.
    is_split: bool,
    has_base: bool,
}

fn is_part_of(part: &Content, whole: &Content) -> bool {
    part.iter().all(|(member, pages)| whole.get(member) == Some(pages))
}

impl World {
    pub(super) fn check(&mut self, site: usize, before: &ClusterState, command: &Command) {
        let Some(mirror) = self.sites[site].mirror().cloned() else { return };
        let old = before.mirrors().with_id(MIRROR).unwrap_or(&mirror);
        if let Some(point) = mirror.taking.as_ref().filter(|point| !point.is_received && old.taking.is_none())
        {
            self.record.moments.insert(point.id(), self.sites[site].content(&self.sites[site].state));
        }
        for point in &mirror.points {
            let (content, moment) = (self.sites[site].content_in(point), &self.record.moments[&point.id()]);
            let is_new = old.point(point.id()).is_none();
            let is_right =
                if is_new && !point.is_received { content == *moment } else { is_part_of(&content, moment) };
            assert!(is_right, "a point is not one moment: it has {content:?} instead of {moment:?}");
            if is_new && point.is_received {
                self.count(Event::PointReceived);
                self.record.has_base |=
                    self.sites[1 - site].mirror().is_some_and(|theirs| theirs.point(point.id()).is_some());
            }
        }
        let step = if let Command::ChangeMirror(change) = command { change.step.as_ref() } else { None };
        self.check_role(site, before, (old.role(), mirror.role()), step);
        self.record.is_split &= self.agreed_primary().is_none();
        if self.sites.iter().all(|site| site.is_writable()) {
            assert!(self.record.is_split, "both sites are writable without force");
            self.count(Event::BothWritable);
        }
        // An operator may give up a point that the standby is about to get.
        let is_given_up = |point: &MirrorPoint| point.is_damaged;
        self.record.has_base &=
            !self.sites.iter().flat_map(|site| site.mirror()).flat_map(|one| &one.points).any(is_given_up);
        let theirs = self.sites[1 - site].mirror();
        let is_common = |point: &MirrorPoint| theirs.is_some_and(|theirs| theirs.point(point.id()).is_some());
        assert!(
            mirror.history().any(is_common) || !self.record.has_base,
            "the sites have lost their last common point"
        );
    }

    /// Checks the content that a commit leaves in a site's volumes.
    fn check_role(
        &mut self,
        site: usize,
        before: &ClusterState,
        roles: (MirrorRole, MirrorRole),
        step: Option<&Step>,
    ) {
        let own = &self.sites[site];
        let (Some(old), Some(mirror)) = (before.mirrors().with_id(MIRROR), own.mirror()) else { return };
        let content = own.content(&own.state);
        let is_forced = matches!(step, Some(Step::ForcePromotion(_)));
        self.record.is_split |= is_forced && roles.0 != roles.1;
        match (roles, step) {
            ((Standby, Primary), Some(Step::ForcePromotion(force))) => {
                let moment = &self.record.moments[&force.point];
                assert!(
                    is_part_of(&content, moment),
                    "a forced failover gives {content:?} instead of {moment:?}"
                );
                if old.transfer.is_some() {
                    self.count(Event::ForcedInTransfer);
                }
            }
            ((Standby, Primary), _) => {
                assert_eq!(
                    Some(&content),
                    self.record.endings.get(&old.term),
                    "a planned failover has lost writes"
                );
                self.count(Event::PlannedFailover);
            }
            ((Standby, _), _) => {}
            ((Primary, Demoted), _) => drop(self.record.endings.insert(mirror.term, content)),
            ((from, Standby), _) => {
                let is_saved = mirror.points.iter().any(|point| is_part_of(&content, &own.content_in(point)));
                assert!(is_saved, "a site is the standby, although no point has its content");
                if from == Diverged {
                    self.count(Event::Rejoined);
                }
            }
            (_, _) => {
                let earlier = own.content(before);
                let is_kept =
                    content.iter().all(|(member, pages)| earlier.get(member).is_none_or(|old| old == pages));
                assert!(is_kept, "a commit has changed the content of a site that is no standby");
                if roles == (Demoted, Primary) && !is_forced {
                    self.count(Event::FailoverUndone);
                }
            }
        }
    }
}
