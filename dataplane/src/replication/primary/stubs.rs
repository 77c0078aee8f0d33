//! Stubs: the entries that make a unit cold and hot again. `cold` decides when, and moves the data.
//!
//! Both entries keep the content of their unit. So they may change any layer, even that of a snapshot.
//! Trims and writes of whole units need nothing from here: see `store::version_after`.
//!
//! Invariant: no entry writes data to a part of a stub. The write waits until the unit is hot.

use xsan_formats::cold::Stub;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, Version};
use xsan_formats::map::Durability;
use xsan_formats::mutation::Mutation;
use xsan_formats::units::PageRange;

use super::Primary;
use super::layers::{Copy, CopyCause};
use super::requests::{Waiting, target_of};
use crate::replication::GroupOperation;
use crate::replication::context::{Context, ReadPurpose};
use crate::store::{Entry, PageData, ReadPages};

/// For this long after a stub was made, writes wait for space instead of failing.
const FREES_NS: u64 = 3_000_000_000;
/// They wait at most this long, which is well below the timeout of their gateways.
const WAIT_NS_MAX: u64 = 10_000_000_000;

impl Primary {
    /// Whether this primary may work on cold data now.
    pub fn may_cool(&self, context: &Context<'_>) -> bool {
        self.is_active()
            && self.serves()
            && self.settling.is_settled()
            && context.has_lease()
            && !context.shared.has_failed(self.replica.store)
    }

    /// A version that is at least that of every entry so far.
    pub const fn position(&self) -> Version {
        Version::new(self.epoch, self.replica.last.seq)
    }

    /// Returns whether all entries up to this version are stable. If not, the members flush.
    pub fn make_stable(&mut self, context: &mut Context<'_>, version: Version) -> bool {
        let inherited = self.settling.inherited();
        let needed = if version.epoch < self.epoch { inherited } else { version.seq.max(inherited) };
        let is_stable = self.settling.is_settled() && self.flushes.is_flushed(needed);
        if !is_stable && needed <= self.replica.acked {
            self.maybe_start_round(context);
        }
        is_stable
    }

    /// Whether an entry may replace the unit now, because it has this version and no push or move reads it.
    fn may_replace(&self, context: &Context<'_>, (key, unit): (BlockKey, u8), version: Version) -> bool {
        let is_unchanged = self.replica.unit_version(context, key, unit) == version
            || Mutation::StubAfterWrite.is_on() && !version.is_cold();
        is_unchanged
            && self.is_active()
            && self.serves()
            && !self.is_pushing(key, PageRange::of_unit(unit))
            && !self.is_moving(key)
    }

    /// Replaces a unit whose fragments are stored. Returns `false` if it has changed, or is about to.
    pub fn make_stub(
        &mut self,
        context: &mut Context<'_>,
        (key, unit): (BlockKey, u8),
        version: Version,
        checksum: u32,
    ) -> bool {
        let pages = PageRange::of_unit(unit);
        let awaits_it = |waiting: &Waiting| {
            target_of(&waiting.request.operation).is_some_and(|target| target.writes_to(key, pages))
        };
        let is_wanted =
            self.is_changing(key) || self.waiting.iter().any(awaits_it) || !self.takes_writes_of(key, pages);
        if is_wanted
            || !self.may_replace(context, (key, unit), version)
            || self.admit_write(context, key, pages, false).is_err()
        {
            return false;
        }
        let present = (0..)
            .zip(self.held(context, key, pages))
            .fold(0, |all, (page, is_held)| all | u16::from(is_held) << page);
        let (previous_first, previous_last) =
            Stub { version: version.with_tag(present), checksum }.to_previous();
        let entry = Entry { previous_first, previous_last, ..self.next_entry(context, key, pages, None) };
        self.submit(context, None, entry, false);
        context.shared.counters.cooled_units += 1;
        context.shared.frees_until_ns = context.now_ns + FREES_NS;
        true
    }

    /// Whether a write that finds no room should be tried again, because cooling is about to free some.
    pub(super) fn waits_for_cooling(&self, context: &mut Context<'_>) -> bool {
        let (shared, now_ns) = (&mut *context.shared, context.now_ns);
        if !shared.has_code(self.id) || now_ns >= shared.frees_until_ns {
            return false;
        }
        shared.without_room.retain(|_, (_, last_ns)| now_ns < *last_ns + FREES_NS);
        let (first_ns, last_ns) = shared.without_room.entry(self.id).or_insert((now_ns, now_ns));
        *last_ns = now_ns;
        now_ns < *first_ns + WAIT_NS_MAX
    }

    /// Writes the content of a stub to the replicas, unless the unit has changed.
    ///
    /// # Errors
    /// A member has no room.
    pub fn make_hot(
        &mut self,
        context: &mut Context<'_>,
        (key, unit): (BlockKey, u8),
        version: Version,
        data: PageData,
    ) -> Result<(), Code> {
        if self.may_replace(context, (key, unit), version) {
            let pages = PageRange::of_unit(unit);
            self.admit_write(context, key, pages, true)?;
            self.sequence(context, None, key, pages, Some(data), false, Durability::OnFlush);
            context.shared.counters.warmed_units += 1;
        }
        Ok(())
    }

    /// Lets `cold` know if the entry may leave fragments without their stub.
    pub(super) fn note_replaced_stubs(&self, context: &mut Context<'_>, entry: &Entry) {
        let edges = [entry.previous_first, entry.previous_last];
        assert!(
            entry.data.is_none() || !edges.iter().any(|version| version.is_cold()),
            "a write to a part of a stub"
        );
        let is_replaced = |unit| {
            entry.pages.covers_unit(unit) && self.replica.unit_version(context, entry.key, unit).is_cold()
        };
        if edges.iter().any(|version| version.is_cold()) || entry.pages.units().any(is_replaced) {
            context.shared.replaced_stubs.insert(self.id);
        }
    }

    /// A stub to a part of which the operation writes data. `block_of` returns the block that has a unit.
    pub(super) fn stub_to_warm(
        &self,
        context: &Context<'_>,
        operation: &GroupOperation,
        block_of: impl Fn(u8) -> Option<BlockKey>,
    ) -> Option<(BlockKey, u8)> {
        let has_data =
            matches!(operation, GroupOperation::Write { .. } | GroupOperation::WriteSectors { .. });
        if !has_data || !context.shared.has_code(self.id) {
            return None;
        }
        let pages = target_of(operation)?.pages;
        let edges = pages.units().filter(|unit| !pages.covers_unit(*unit));
        let mut edges = edges.filter_map(|unit| Some((block_of(unit)?, unit)));
        edges.find(|(key, unit)| self.replica.unit_version(context, *key, *unit).is_cold())
    }

    /// Starts to read a stub, to write it hot. The write waits for it.
    pub(super) fn warm_for(
        &mut self,
        context: &mut Context<'_>,
        (from, unit): (BlockKey, u8),
        waiting: Waiting,
    ) -> Option<Waiting> {
        let (request, pages) = (waiting.request.id, PageRange::of_unit(unit));
        let key = waiting.request.operation.key().expect("a write has a block");
        let version = self.replica.unit_version(context, from, unit);
        let is_shown = self.replica.unit_version_after(context, from, unit, self.replica.applied) == version;
        if !is_shown
            || self.is_pushing(from, pages)
            || self.copies.iter().any(|copy| copy.key == key && copy.unit == unit)
        {
            return Some(waiting);
        }
        if !context.read(self.replica.store, self.read_job(from, pages, ReadPurpose::Warm { key, version })) {
            context.complete(request, Err(Code::Busy));
            return None;
        }
        self.copies.push(Copy { cause: CopyCause::Request(request), key, unit });
        Some(waiting)
    }

    /// The stub was read from the block `from`. If it has changed meanwhile, the waiting write starts again.
    pub(super) fn finish_warming(
        &mut self,
        context: &mut Context<'_>,
        (key, from): (BlockKey, BlockKey),
        pages: PageRange,
        version: Version,
        read: ReadPages,
    ) {
        let (unit, data) =
            (pages.first_unit(), PageData { bytes: read.buffer.freeze(), checksums: read.checksums });
        match self.make_hot(context, (from, unit), version, data) {
            Ok(()) => self.copies.retain(|copy| copy.key != key || copy.unit != unit),
            Err(code) => self.fail_copy_of(context, key, pages, code),
        }
    }
}
