//! Keeper: stores the fragments of cold units for the members of their groups, and returns them.
//!
//! A keeper has no order of entries and no lease. Every request names exact versions, so a late or repeated one
//! does no harm. `cold` is the other side. `reads` returns fragments, and `upkeep` frees space without a request.
//!
//! Invariants
//! - A fragment is confirmed only from stable media, and never replaces a newer one.
//! - Fragments are taken and compared only in the epoch of this shard's map, and only if that lists the store.
//!   So no map that was outdated before can make `upkeep` empty them.

mod reads;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::cold::{FragmentGroup, Keeper};
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, GroupId, Seq, StoreId, Version};
use xsan_formats::map::Room;
use xsan_formats::units::PageRange;
use xsan_formats::wire::fragments::FragmentPart;
use xsan_formats::wire::header::{Header, Opcode, flags};
use xsan_formats::wire::replication::BlockDigest;
use zerocopy::IntoBytes;

use super::context::Context;
use super::learner::differing;
use super::{Action, Origin, frames};
use crate::disk::buffers::Claim;
use crate::hash::DeterministicMap;
use crate::net::frame::{Frame, Meta};
use crate::store::{CopyReserve, PageData, Record, StoreError, StoreEvent};

/// The reply to a request that concerns these units.
fn reply(request: &Header, units: u64, status: Option<Code>) -> Frame {
    let is_comparison = request.opcode == Opcode::CompareFragments;
    let opcode = if is_comparison { Opcode::CompareFragmentsReply } else { Opcode::FragmentsReply };
    let mut header = Header { opcode, flags: 0, status, ..*request };
    header.set_wide(units);
    Frame::new(header)
}

/// The reply that a shard gives in the place of a keeper to which it has no connection.
pub fn unreachable_reply(request: &Header) -> Frame {
    reply(request, u64::MAX, Some(Code::KeepersUnreachable))
}

/// A block of fragments in one of this shard's stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    store: StoreId,
    group: GroupId,
    key: BlockKey,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    from: Origin,
    header: Header,
}

impl Request {
    const fn place(&self) -> Place {
        Place { store: StoreId(self.header.wide()), group: self.header.group, key: self.header.key }
    }

    fn answer(&self, context: &mut Context<'_>, units: u64, status: Option<Code>) {
        context.out.push(Action::KeeperReply { to: self.from, frame: reply(&self.header, units, status) });
    }
}

/// An operation of a store that is in progress.
#[derive(Debug)]
enum Job {
    /// A fragment is stored or dropped. The request is answered afterwards.
    Push {
        unit: u8,
        version: Version,
        request: Option<Request>,
    },
    /// The reply leaves after this flush.
    Flush {
        to: Origin,
        frame: Frame,
    },
    Read {
        request: Request,
        parts: Vec<FragmentPart>,
        last_push: u64,
    },
    /// A fragment is read, to be stored in a gap.
    Shift {
        unit: u8,
        last_push: u64,
    },
}

/// The keepers on one shard.
#[derive(Debug, Default)]
pub(super) struct Keepers {
    jobs: DeterministicMap<u64, (Place, Job)>,
    /// Number of pushes in progress, for each group of fragments that has some.
    pushes: BTreeMap<(StoreId, GroupId), usize>,
    /// Groups of fragments that the map does not place in their store.
    surplus: BTreeSet<(StoreId, GroupId)>,
    /// Blocks that have lost fragments.
    thinned: BTreeSet<Place>,
    /// The job that moves a fragment into a gap.
    shifting: Option<u64>,
    /// The number of pages that reads have found damaged, for the unit of each fragment that is not yet replaced.
    damaged: BTreeMap<(Place, u8), u64>,
    /// The sum of those that are replaced.
    pub repaired_pages: BTreeMap<StoreId, u64>,
}

impl Keepers {
    pub fn on_request(&mut self, context: &mut Context<'_>, from: Origin, frame: Frame) {
        let request = Request { from, header: frame.header };
        if let Err(code) = self.start(context, request, frame) {
            context.shared.counters.frames_refused += u64::from(code == Code::FrameInvalid);
            request.answer(context, u64::MAX, Some(code));
        }
    }

    fn start(&mut self, context: &mut Context<'_>, request: Request, mut frame: Frame) -> Result<(), Code> {
        let (header, place) = (request.header, request.place());
        let fragments = FragmentGroup::of(header.group).ok_or(Code::FrameInvalid)?;
        if context.shared.has_failed(place.store) {
            return Err(Code::StoreFailed);
        }
        let list =
            || FragmentPart::list(frame.data.as_deref().unwrap_or_default()).map_err(|error| error.code());
        match (header.opcode, frame.meta) {
            (Opcode::GetFragments, _) => return self.start_reads(context, request, fragments, &list()?),
            (Opcode::DropFragments, _) => {
                let parts = list()?;
                for part in &parts {
                    let request = (parts.last() == Some(part)).then_some(request);
                    self.push(context, place, (part.unit(), part.version()), None, request);
                }
                self.on_thinned(place);
            }
            _ if !is_current(context, &request) => return Err(Code::StaleEpoch),
            (Opcode::PutFragment, _) if would_crowd(context, &request) => {
                context.note_stopped_cooling(place.store);
                let mut frame = reply(&header, u64::MAX, Some(Code::StorageFull));
                frame.header.flags = Room::Crowded.to_flags();
                context.out.push(Action::KeeperReply { to: request.from, frame });
            }
            (Opcode::PutFragment, _) if is_tier_full(context, &request, fragments.group) => {
                context.note_stopped_cooling(place.store);
                return Err(Code::StorageFull);
            }
            (Opcode::PutFragment, Meta::Fragment(part)) => {
                // Busy clients may delay cooling without end, but not a rebuild.
                if header.flags & flags::URGENT == 0
                    && context.stores.view(place.store).lacks_spare_journal(fragments.pages.into())
                {
                    return Err(Code::JournalFull);
                }
                admit(context, &request, fragments, part.unit())?;
                let data = frames::page_data(&mut frame, PageRange::new(0, fragments.pages.into()))
                    .ok_or(Code::FrameInvalid)?;
                self.push(context, place, (part.unit(), part.version()), Some(data), Some(request));
            }
            (Opcode::CompareFragments, _) => return self.compare(context, request, &frame),
            _ => return Err(Code::FrameInvalid),
        }
        Ok(())
    }

    fn add(&mut self, context: &mut Context<'_>, place: Place, job: Job) -> u64 {
        let token = context.shared.fresh_token();
        self.jobs.insert(token, (place, job));
        token
    }

    /// Stores a fragment, or without data drops it.
    fn push(
        &mut self,
        context: &mut Context<'_>,
        place: Place,
        (unit, version): (u8, Version),
        data: Option<PageData>,
        request: Option<Request>,
    ) -> u64 {
        let (token, Place { store, group, key }) =
            (self.add(context, place, Job::Push { unit, version, request }), place);
        *self.pushes.entry((store, group)).or_default() += 1;
        let record =
            Record::Push { token, group, key, unit, version, as_of: Seq(0), data, lost: 0, stub_checksum: 0 };
        context.out.push(Action::Append { store, record: record.into() });
        token
    }

    fn is_changing(&self, place: Place) -> bool {
        self.pushes.contains_key(&(place.store, place.group))
    }

    fn reply_after_flush(&mut self, context: &mut Context<'_>, request: Request, frame: Frame) {
        let token = self.add(context, request.place(), Job::Flush { to: request.from, frame });
        context.out.push(Action::Flush { store: request.place().store, token });
    }

    fn compare(&mut self, context: &mut Context<'_>, request: Request, frame: &Frame) -> Result<(), Code> {
        let list = BlockDigest::list(frame.data.as_deref().unwrap_or_default()).ok();
        let list = list
            .filter(|list| !list.is_empty() && list.is_sorted_by(|a, b| a.key() < b.key()))
            .ok_or(Code::FrameInvalid)?;
        let place = request.place();
        // The store does not show a drop yet that an earlier map has caused.
        let shift = self.shifting.and_then(|token| self.jobs.get(&token));
        let shifts = matches!(shift, Some((other, Job::Push { .. })) if (other.store, other.group) == (place.store, place.group));
        if self.pushes.get(&(place.store, place.group)).is_some_and(|count| *count > usize::from(shifts)) {
            return Err(Code::Busy);
        }
        let (found, covered) = differing(context.stores.view(place.store), place.group, place.key, list);
        let mut frame = reply(&request.header, u64::MAX, None);
        frame.header.key = covered;
        if !found.is_empty() {
            frame.data = Some(context.buffer_with(Claim::Request, found.as_bytes()).ok_or(Code::Busy)?);
        }
        if request.header.flags & flags::FUA == 0 {
            context.out.push(Action::KeeperReply { to: request.from, frame });
        } else {
            self.reply_after_flush(context, request, frame);
        }
        Ok(())
    }

    /// Whether the event ends an operation of a keeper.
    #[inline]
    pub fn awaits(&self, event: &StoreEvent) -> bool {
        !self.jobs.is_empty() && token_of(event).is_some_and(|token| self.jobs.contains_key(&token))
    }

    pub fn on_store_event(&mut self, context: &mut Context<'_>, event: StoreEvent) {
        if let StoreEvent::Pushed { token } = event {
            return self.on_pushed(context, token, None);
        }
        let Some((place, job)) = token_of(&event).and_then(|token| self.jobs.remove(&token)) else { return };
        match (job, event) {
            (Job::Flush { to, frame }, _) => context.out.push(Action::KeeperReply { to, frame }),
            (Job::Read { request, parts, last_push }, StoreEvent::ReadDone { result, .. }) => {
                self.on_read(context, request, &parts, last_push, result);
            }
            (Job::Shift { unit, last_push }, StoreEvent::ReadDone { result, .. }) => {
                self.on_shift_read(context, place, (unit, last_push), result.ok());
            }
            (job, event) => unreachable!("{event:?} does not end {job:?}"),
        }
    }

    /// The store has applied a push, or has refused it.
    pub fn on_pushed(&mut self, context: &mut Context<'_>, token: u64, refusal: Option<Code>) {
        let Some((place, Job::Push { unit, version, request })) = self.jobs.remove(&token) else { return };
        if self.shifting.take_if(|shift| *shift == token).is_some() && refusal == Some(Code::StorageFull) {
            self.thinned.remove(&place);
        }
        let count = self.pushes.get_mut(&(place.store, place.group)).expect("`push` has counted it");
        *count -= 1;
        if *count == 0 {
            self.pushes.remove(&(place.store, place.group));
            self.on_settled(context, place, refusal.is_none());
        }
        if refusal.is_none()
            && let Some(pages) = self.damaged.remove(&(place, unit))
            && request.is_some_and(|request| request.header.opcode == Opcode::PutFragment)
        {
            *self.repaired_pages.entry(place.store).or_default() += pages;
        }
        let Some(request) = request else { return };
        match (refusal, request.header.flags & flags::URGENT) {
            (Some(Code::StorageFull), 0) => context.note_stopped_cooling(place.store),
            (Some(Code::StorageFull), _) => {
                context.note_waiting_copy(place.store, place.group, CopyReserve::Least)
            }
            _ => {}
        }
        if refusal.is_some() || request.header.opcode == Opcode::DropFragments {
            request.answer(context, u64::MAX, refusal);
        } else if context.stores.view(place.store).unit_version(place.group, place.key, unit) == version {
            self.reply_after_flush(context, request, reply(&request.header, u64::MAX, None));
        } else {
            request.answer(context, u64::MAX, Some(Code::Fenced));
        }
    }

    /// A store has failed or is closed. Its requests end by the timeouts of their senders.
    pub fn stop_using(&mut self, store: StoreId) {
        self.jobs.retain(|_, (place, _)| place.store != store);
        self.pushes.retain(|(of, _), _| *of != store);
        self.surplus.retain(|(of, _)| *of != store);
        self.thinned.retain(|place| place.store != store);
        self.damaged.retain(|(place, _), _| place.store != store);
        self.shifting.take_if(|token| !self.jobs.contains_key(token));
    }
}

const fn token_of(event: &StoreEvent) -> Option<u64> {
    match event {
        StoreEvent::Pushed { token } | StoreEvent::Flushed { token } | StoreEvent::ReadDone { token, .. } => {
            Some(*token)
        }
        _ => None,
    }
}

/// Cooling frees units, but takes slots. With sparse blocks it would fill a store, so it stops at the fill limit.
/// A fragment that is rebuilt is `URGENT`: see `admit`.
fn would_crowd(context: &Context<'_>, request: &Request) -> bool {
    let Place { store, group, key } = request.place();
    let percent = context.shared.lineages.map().fill_limit_percent;
    request.header.flags & flags::URGENT == 0
        && context.stores.view(store).lacks_spare_slot(group, key, percent)
}

/// Cooling frees nothing in a cold tier. So it leaves room there for rebuilds, and for repairs of packed fragments.
fn is_tier_full(context: &Context<'_>, request: &Request, group: GroupId) -> bool {
    let (map, store) = (context.shared.lineages.map(), request.place().store);
    request.header.flags & flags::URGENT == 0
        && context.stores.view(store).is_full_for_copies(CopyReserve::Small)
        && map.pools[&group.pool()].is_tiered()
        && map.groups[&group].members.iter().all(|member| member.store != store)
}

/// Checks whether the store has packed enough of the earlier fragments, and has room for one that is rebuilt.
///
/// `replication::room` gives the reasons. The sender repeats a fragment after `JournalFull`.
fn admit(
    context: &mut Context<'_>,
    request: &Request,
    fragments: FragmentGroup,
    unit: u8,
) -> Result<(), Code> {
    let Place { store, group, key } = request.place();
    if context.waits_for_packing(store, key.lineage) {
        return Err(Code::JournalFull);
    }
    let Some(limit) = context.shared.fill_limit().filter(|_| request.header.flags & flags::URGENT != 0)
    else {
        return Ok(());
    };
    let (view, map) = (context.stores.view(store), context.shared.lineages.map());
    let replaces = view.fragment(group, key, unit).is_some();
    if replaces && !view.is_packed(group, key) {
        return Ok(());
    }
    let is_own = |keeper: &&Keeper| (keeper.store, keeper.position) == (store, fragments.position);
    let is_incoming = map.groups[&fragments.group].keepers.iter().filter(is_own).any(|one| one.is_incoming);
    let reserve = if is_incoming || replaces { limit } else { CopyReserve::Small };
    let has_replicas = || map.groups.values().flat_map(|group| &group.members).any(|one| one.store == store);
    let is_borrowed = replaces && view.packs(key.lineage);
    if is_borrowed || !is_incoming && view.is_full_for_copies(reserve) && !has_replicas() {
        // The store itself knows its last reserve.
        let waits = view.admit_copy(group, key, unit, CopyReserve::Least) == Err(StoreError::JournalFull);
        return if waits { Err(Code::JournalFull) } else { Ok(()) };
    }
    let admitted = context.admit_copy((store, group), (key, unit), reserve);
    admitted.map_err(|code| if code == Code::Busy { Code::JournalFull } else { code })
}

/// Whether this shard's map has the epoch of the request, and lists the store as its keeper.
fn is_current(context: &Context<'_>, request: &Request) -> bool {
    let Some(fragments) = FragmentGroup::of(request.header.group) else { return false };
    context.shared.lineages.map().groups.get(&fragments.group).is_some_and(|group| {
        let own = (request.place().store, fragments.position);
        group.epoch == request.header.epoch
            && group.keepers.iter().any(|keeper| (keeper.store, keeper.position) == own)
    })
}
