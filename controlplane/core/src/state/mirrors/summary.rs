//! The summary of a mirror that a site gives its peer, and its effect there.
//!
//! A summary comes from another cluster, whose operator may be an intruder. So it is bounded and checked as a whole.

use prost::Message;
use xsan_formats::checksum::crc64;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::limits::{
    GUEST_DEFINITION_BYTES_MAX, MIRROR_GUESTS_MAX, MIRROR_MEMBERS_MAX, MIRROR_POINTS_MAX, NAME_BYTES_MAX,
    VOLUME_BYTES_MAX,
};
use xsan_formats::objects::bucket_name_problem;
use xsan_formats::proto::mirror_command::Hear;
use xsan_formats::proto::{
    Conflicts, MemberKind, Mirror, MirrorCommand, MirrorPoint, MirrorRole, MirrorSummary, PointContent,
    PointItem,
};
use xsan_formats::units::SECTOR_SIZE;

use super::clones::have_valid_origins;
use super::patterns::check_patterns;
use super::points::POINT_PREFIX;
use super::{Edit, Result, bounded, check_settings};
use crate::state::command::CommandError;
use crate::state::error::StateError;
use crate::state::invariants::are_distinct;
use crate::state::snapshots::is_snapshot_name;
use crate::state::{ClusterState, check_name};

/// A summary must fit into one command of Raft, which has at most 1 MiB.
const SUMMARY_BYTES_MAX: usize = 960 << 10;
pub(super) const OFFER_BYTES_MAX: usize = 900 << 10;
/// Terms, sequences and ids of buckets stay below this, so that no sum of them overflows.
const COUNTER_END: u64 = 1 << 56;

fn is_size(size_bytes: u64) -> bool {
    size_bytes <= VOLUME_BYTES_MAX && size_bytes.is_multiple_of(SECTOR_SIZE.into())
}

fn is_valid_item(item: &PointItem) -> bool {
    let Ok(kind) = MemberKind::try_from(item.kind) else { return false };
    let has_buckets = item.buckets.iter().all(|bucket| {
        kind == MemberKind::ObjectStore
            && bucket_name_problem(&bucket.name).is_none()
            && bucket.id <= item.last_bucket_id
            && Conflicts::try_from(bucket.conflicts).is_ok()
    });
    is_size(item.size_bytes)
        && (kind == MemberKind::Volume || item.size_bytes == VOLUME_BYTES_MAX && item.pool.is_none())
        && item.name.len() <= NAME_BYTES_MAX
        && item.pool.as_ref().is_none_or(|pool| is_size(pool.size_bytes))
        && item.last_bucket_id < COUNTER_END
        && has_buckets
        && are_distinct(item.buckets.iter().map(|bucket| bucket.id))
}

fn is_valid_offer(offer: &PointContent, summary: &MirrorSummary) -> bool {
    offer.id != 0
        && offer.name.starts_with(POINT_PREFIX)
        && is_snapshot_name(&offer.name)
        && offer.term <= summary.term
        && offer.sequence < COUNTER_END
        && offer.items.len() <= MIRROR_MEMBERS_MAX
        && offer.items.iter().all(is_valid_item)
        && are_distinct(offer.items.iter().map(|item| item.member))
        && have_valid_origins(&offer.items)
        && offer.patterns.as_ref().is_none_or(|patterns| check_patterns(&summary.name, patterns).is_ok())
        && offer.guests.len() <= MIRROR_GUESTS_MAX
        && offer.pools.iter().all(|pool| check_name("libvirt pool", pool).is_ok())
}

/// Refuses a summary that no site of this release would send.
pub fn check_summary(summary: &MirrorSummary) -> std::result::Result<(), StateError> {
    let is_valid = summary.encoded_len() <= SUMMARY_BYTES_MAX
        && MirrorRole::try_from(summary.role).is_ok()
        && [summary.term, summary.newest_term, summary.newest_sequence].iter().all(|one| *one < COUNTER_END)
        && summary.points.len() <= MIRROR_POINTS_MAX
        && summary.problem == bounded(&summary.problem)
        && summary.offer.as_ref().is_none_or(|offer| is_valid_offer(offer, summary))
        && summary.definitions.iter().all(|one| {
            one.xml.len() <= GUEST_DEFINITION_BYTES_MAX && one.digest == crc64(one.xml.as_bytes())
        });
    check_name("mirror", &summary.name)?;
    check_settings(&summary.name, &summary.settings.unwrap_or_default())?;
    if is_valid { Ok(()) } else { Err(CommandError::Field { field: "summary" }.into()) }
}

/// Drops the fields that 0.4.0 does not know. Until the upgrade is finished, all nodes must record the same.
fn as_released(mut summary: MirrorSummary) -> MirrorSummary {
    if let Some(settings) = &mut summary.settings {
        (settings.keep_daily, settings.keep_weekly, settings.keep_monthly) = (0, 0, 0);
    }
    if let Some(offer) = &mut summary.offer {
        offer.patterns = None;
        offer.items.iter_mut().for_each(|item| item.origin = 0);
    }
    summary
}

fn checked(heard: &Hear) -> Result<&MirrorSummary> {
    let summary = heard.summary.as_ref().ok_or(CommandError::Field { field: "summary" })?;
    check_summary(summary).map(|()| summary)
}

impl ClusterState {
    pub fn summary(&self, mirror: &Mirror) -> MirrorSummary {
        let is_lacked = |point: &&MirrorPoint| {
            let order = point.content().order();
            mirror.role().sends() && mirror.peer_in_term().is_some_and(|seen| seen.order() < order)
        };
        let offer = self.usable_points(mirror).next_back().filter(is_lacked).map(|point| {
            let mut content = point.content().clone();
            content.items.retain(|item| point.copy_of(item.member).is_some());
            self.name_origins(point, &mut content.items);
            content
        });
        let is_offered =
            |digest| offer.iter().flat_map(|offer| &offer.guests).any(|guest| guest.definition == digest);
        let (newest_term, newest_sequence) = mirror.order();
        MirrorSummary {
            id: mirror.id,
            name: mirror.name.clone(),
            role: mirror.role,
            term: mirror.term,
            is_new: mirror.seen.is_none(),
            settings: mirror.settings,
            points: self.usable_points(mirror).map(MirrorPoint::id).collect(),
            newest_term,
            newest_sequence,
            promoted_from: mirror.promoted_from,
            definitions: mirror.definitions.iter().filter(|one| is_offered(one.digest)).cloned().collect(),
            offer,
            is_busy: mirror.transfer.is_some(),
            percent: mirror.transfer.as_ref().map_or(0, |transfer| transfer.percent()),
            // A standby that cannot ask gets no points, even if the primary reaches it.
            problem: match mirror.own_problem() {
                "" if mirror.role() == MirrorRole::Standby && !mirror.link_problem.is_empty() => {
                    mirror.link_problem.clone()
                }
                "" => self.standby_problem(mirror).unwrap_or_default(),
                own => own.to_owned(),
            },
        }
    }

    /// The standby of a mirror that the peer has just created. One that an operator has deleted here stays deleted.
    pub(super) fn new_standby(&self, command: &MirrorCommand, heard: &Hear) -> Result<Option<Mirror>> {
        let seen = checked(heard)?;
        if !seen.is_new || seen.role() != MirrorRole::Primary {
            return Ok(None);
        }
        let names = [seen.name.clone(), format!("{}.{}", heard.peer, seen.name)];
        let name =
            names.into_iter().find(|name| self.mirrors.named(name).is_err() && name.len() <= NAME_BYTES_MAX);
        let mut mirror =
            self.new_mirror(command, &name.unwrap_or_else(|| format!("{:016x}", seen.id)), &heard.peer)?;
        // Later, only this site decides when it reports the mirror as late.
        mirror.settings.get_or_insert_default().late_after_ms =
            seen.settings.unwrap_or_default().late_after_ms;
        Ok(Some(mirror))
    }

    pub(super) fn hear(&mut self, edit: &mut Edit, heard: &Hear) -> Result {
        let seen = checked(heard)?;
        if heard.peer != edit.mirror.peer || seen.id != edit.mirror.id {
            return Err(CommandError::Field { field: "summary" }.into());
        } else if seen.term > edit.mirror.term {
            self.on_higher_term(edit, seen);
        }
        let mut known = if self.keeps_whole() { seen.clone() } else { as_released(seen.clone()) };
        if self.feature_level() < FeatureLevel::SAFE_DEFAULTS {
            let items = known.offer.iter_mut().flat_map(|offer| &mut offer.items);
            items.flat_map(|item| &mut item.buckets).for_each(|bucket| bucket.begins_blocked = false);
            known.offer.iter_mut().flat_map(|offer| &mut offer.guests).for_each(|guest| guest.images.clear());
        }
        (edit.mirror.seen, edit.mirror.link_problem) = (Some(known), String::new());
        let mirror = &mut edit.mirror;
        if seen.term < mirror.term {
            return Ok(());
        } else if mirror.role().sends() && seen.role() == MirrorRole::Standby {
            let index_of = |id| mirror.points.iter().position(|point| point.id() == id);
            let common = self.common_point(mirror).map(MirrorPoint::id);
            let newer = common.filter(|id| index_of(*id) > index_of(mirror.confirmed));
            mirror.confirmed = newer.unwrap_or(mirror.confirmed);
        } else if mirror.role() == MirrorRole::Standby && seen.role().sends() {
            let (own, theirs) = (mirror.settings.get_or_insert_default(), seen.settings.unwrap_or_default());
            (own.every_ms, own.bytes_per_second) = (theirs.every_ms, theirs.bytes_per_second);
            // A summary from before the transfer's point does not list that point either.
            let is_void = mirror.transfer.as_ref().is_some_and(|transfer| {
                let mut needed = [transfer.base, transfer.content().id].into_iter().filter(|id| *id != 0);
                seen.order() >= transfer.content().order()
                    && !transfer.is_complete()
                    && needed.any(|id| !seen.points.contains(&id))
            });
            if is_void && mirror.taking.is_none() {
                self.abandon_transfer(edit)?;
            }
        }
        Ok(())
    }
}
