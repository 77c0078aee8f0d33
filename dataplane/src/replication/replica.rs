//! Replica: this node's copy of one group, with the newest entries of its journal.
//!
//! A replica passes entries to the store in order. It applies them once they are durable and acknowledged.
//! Entries stay in memory, with their data, until they are applied and every other replica has them.
//! So a new primary can send them to members that lack them.
//!
//! Used by `primary`, by `follower` and for leftovers. Knows no request and no other member.
//!
//! Invariants
//! - `pending` has no gap, and ends with `last`.
//! - `applied ≤ durable` and `applied ≤ acked`.
//! - An entry whose client requires stable media is confirmed only after a flush.

#[cfg(any(test, feature = "testing"))]
mod invariants;

use std::collections::VecDeque;

use xsan_formats::ids::{BlockKey, GroupId, Layer, Seq, StoreId, Version};
use xsan_formats::units::{PageRange, UNITS_PER_BLOCK};

use super::action::Action;
use super::context::Context;
use super::flush::FlushWaiter;
use super::lag::Lag;
use crate::store::{self, Entry, GroupTail, Record};

#[derive(Debug)]
pub(super) struct Replica {
    pub group: GroupId,
    pub store: StoreId,
    /// Whether this copy was created for a learner and has never acted.
    pub is_unfinished: bool,
    /// The newest entry of this replica.
    pub last: Version,
    /// The newest entry that the store's journal has.
    pub durable: Seq,
    /// The newest entry that this node knows to be acknowledged.
    pub acked: Seq,
    /// The newest entry that was passed to `Store::apply`.
    pub applied: Seq,
    /// Later entries are not applied for now, because a comparison of versions needs this state.
    pub apply_limit: Option<Seq>,
    /// `applied` at the start of `turn`. During that turn, the store's view does not show later entries.
    applied_before: Seq,
    /// The last turn that changed the state of the store.
    turn: u64,
    pending: VecDeque<Entry>,
    /// Version of the entry before `pending`, if it is known.
    base: Option<Version>,
    /// The store refused this entry. The next tick offers it again, with all later entries.
    refused: Option<Seq>,
    reset: ResetState,
    /// How long the journal has been missing received entries.
    lag: Lag,
    /// Entries that are confirmed only once they are on stable media.
    must_sync: VecDeque<Seq>,
    /// The flush in progress for this replica, and the newest entry that it covers.
    syncing: Option<(u64, Seq)>,
}

/// State of the last reset record, with which a replica drops the end of its journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResetState {
    /// The journal has the record, or no reset was needed.
    Done,
    Offered(Version),
    /// The store refused the record. The next tick offers it again, before any entry.
    Refused(Version),
}

/// Whether the entry is for any layer of this block.
fn is_of_block(entry: &Entry, key: BlockKey) -> bool {
    (entry.key.lineage, entry.key.index) == (key.lineage, key.index)
}

impl Replica {
    /// A replica as a store recovered it. `recovered` has the entries that are not applied.
    ///
    /// # Panics
    /// If the entries have a gap, or do not end with the tail.
    pub fn new(group: GroupId, store: StoreId, tail: GroupTail, recovered: Vec<Entry>) -> Self {
        let mut replica = Self {
            group,
            store,
            is_unfinished: false,
            last: tail.last,
            durable: tail.last.seq,
            acked: tail.acked,
            applied: tail.acked,
            apply_limit: None,
            applied_before: tail.acked,
            turn: 0,
            pending: VecDeque::new(),
            base: None,
            refused: None,
            reset: ResetState::Done,
            lag: Lag::default(),
            must_sync: VecDeque::new(),
            syncing: None,
        };
        match recovered.first() {
            None => replica.base = Some(tail.last),
            Some(first) => assert!(first.version.seq == tail.acked.next()),
        }
        for entry in recovered {
            if let Some(before) = replica.pending.back() {
                assert!(entry.version.seq == before.version.seq.next());
            }
            replica.pending.push_back(entry);
        }
        if let Some(newest) = replica.pending.back() {
            assert!(newest.version == tail.last);
            // The store does not know which entries require stable media, so all of them do.
            replica.must_sync.push_back(tail.last.seq);
        }
        replica
    }

    /// Adds the next entry to the journal. The entry is not applied yet.
    /// `sync`: the entry is confirmed only once it is on stable media.
    ///
    /// # Panics
    /// If the entry is not the next one.
    pub fn on_append(&mut self, context: &mut Context<'_>, entry: Entry, sync: bool) {
        assert!(entry.version.seq == self.last.seq.next(), "{} after {}", entry.version, self.last);
        assert!(entry.version.epoch >= self.last.epoch);
        if matches!(self.reset, ResetState::Refused(_)) {
            self.refused.get_or_insert(entry.version.seq);
        }
        if self.refused.is_none() {
            context
                .out
                .push(Action::Append { store: self.store, record: Record::Entry(entry.clone()).into() });
        }
        if sync {
            self.must_sync.push_back(entry.version.seq);
        }
        self.last = entry.version;
        self.pending.push_back(entry);
        context.shared.ticking.insert(self.group);
    }

    /// Confirms the present content, with all pushed units, only once it is on stable media.
    /// This needs a new flush: a flush in progress may have started before a unit was pushed.
    pub fn sync_all(&mut self, context: &mut Context<'_>) {
        self.syncing = None;
        self.mark_unsynced(self.last.seq);
        self.maybe_sync(context);
    }

    fn mark_unsynced(&mut self, through: Seq) {
        if through > Seq(0) && self.must_sync.back() != Some(&through) {
            self.must_sync.push_back(through);
        }
    }

    /// The journal has the entries up to `seq`. Starts a flush if one of them requires stable media.
    pub fn on_durable(&mut self, context: &mut Context<'_>, seq: Seq) {
        assert!(seq <= self.last.seq, "durable {seq} beyond {}", self.last);
        self.durable = self.durable.max(seq);
        self.maybe_sync(context);
        self.maybe_apply(context);
    }

    /// Flushes the store if an entry in the journal waits for a flush.
    pub fn maybe_sync(&mut self, context: &mut Context<'_>) {
        let wanted = self.must_sync.front().is_some_and(|first| *first <= self.durable);
        if wanted && self.syncing.is_none() {
            let ticket = context.shared.fresh_token();
            self.syncing = Some((ticket, self.durable));
            context.flush(self.store, FlushWaiter::Replica { group: self.group, ticket });
        }
    }

    /// The flush `ticket` ended. The entries that were in the journal at its start are on stable media.
    pub fn on_stable(&mut self, context: &mut Context<'_>, ticket: u64) {
        let Some((current, through)) = self.syncing else { return };
        if current != ticket {
            return;
        }
        self.syncing = None;
        while self.must_sync.front().is_some_and(|first| *first <= through) {
            self.must_sync.pop_front();
        }
        self.maybe_sync(context);
    }

    /// The newest entry that this replica confirms to the primary.
    /// All entries up to it are in the journal, and on stable media where that is required.
    pub fn confirmed(&self) -> Seq {
        match self.must_sync.front() {
            Some(first) if *first <= self.durable => Seq(first.0 - 1),
            _ => self.durable,
        }
    }

    /// The entries up to `acked` are acknowledged, so the store may apply them.
    /// Entries that this replica has not received do not count. Later frames repeat their acknowledgement.
    /// Before that, a new primary may give the same seqs to other entries.
    pub fn on_acked(&mut self, context: &mut Context<'_>, acked: Seq) {
        self.acked = self.acked.max(acked.min(self.last.seq));
        self.maybe_apply(context);
    }

    /// Applies all entries that are durable, acknowledged and within `apply_limit`.
    pub fn maybe_apply(&mut self, context: &mut Context<'_>) {
        let mut through = self.acked.min(self.durable);
        if let Some(limit) = self.apply_limit {
            through = through.min(limit);
        }
        if through <= self.applied {
            return;
        }
        self.mark_view_stale(context.shared.turn);
        self.applied = through;
        context.out.push(Action::Apply { store: self.store, group: self.group, through });
        context.shared.ticking.insert(self.group);
    }

    /// An action of this turn changes the store. The store's view shows the change only in the next turn.
    pub fn mark_view_stale(&mut self, turn: u64) {
        if self.turn != turn {
            self.turn = turn;
            self.applied_before = self.applied;
        }
    }

    /// Whether the store's view shows the effects of all earlier actions.
    pub fn is_view_fresh(&self, turn: u64) -> bool {
        self.turn != turn
    }

    /// The newest entry that the store's view shows in this turn.
    fn visible(&self, turn: u64) -> Seq {
        if self.turn == turn { self.applied_before } else { self.applied }
    }

    /// Entries that the store's view does not show yet.
    pub fn unseen(&self, turn: u64) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries_from(self.visible(turn).next())
    }

    /// The entries from `seq` on that are still in memory.
    pub fn entries_from(&self, seq: Seq) -> impl DoubleEndedIterator<Item = &Entry> {
        let first = self.pending.front().map_or(seq.0, |entry| entry.version.seq.0);
        let skip = (seq.0.saturating_sub(first) as usize).min(self.pending.len());
        self.pending.range(skip..)
    }

    /// Whether all entries from `seq` to the last are in memory and can be sent.
    pub fn has_from(&self, seq: Seq) -> bool {
        seq > self.last.seq || self.pending.front().is_some_and(|first| first.version.seq <= seq)
    }

    /// Version of the entry at `seq`, if it is known.
    pub fn version_at(&self, seq: Seq) -> Option<Version> {
        if seq == self.last.seq {
            return Some(self.last);
        }
        let first = self.pending.front()?.version.seq;
        if seq.next() == first {
            return self.base;
        }
        let index = seq.0.checked_sub(first.0)? as usize;
        self.pending.get(index).map(|entry| entry.version)
    }

    /// The newest unacknowledged entry that changes one of these pages.
    pub fn newest_unacked(&self, key: BlockKey, pages: PageRange) -> Option<Seq> {
        self.entries_from(self.acked.next())
            .rev()
            .find(|entry| entry.key == key && entry.pages.overlaps(pages))
            .map(|entry| entry.version.seq)
    }

    /// The newest unacknowledged entry that changes one of these pages, in any layer of the block.
    pub fn newest_unacked_of_block(&self, key: BlockKey, pages: PageRange) -> Option<Seq> {
        self.entries_from(self.acked.next())
            .rev()
            .find(|entry| is_of_block(entry, key) && entry.pages.overlaps(pages))
            .map(|entry| entry.version.seq)
    }

    /// Whether an entry that is not applied changes one of these pages, in any layer of the block.
    ///
    /// Above layer 0, an entry may change its whole unit: one page makes a whiteout, which hides the layers below.
    pub fn has_unapplied(&self, key: BlockKey, pages: PageRange) -> bool {
        let changes = |entry: &Entry| match entry.key.layer {
            Layer(0) => entry.pages.overlaps(pages),
            _ => pages.units().any(|unit| entry.pages.overlaps(PageRange::of_unit(unit))),
        };
        self.entries_from(self.applied.next()).any(|entry| is_of_block(entry, key) && changes(entry))
    }

    /// Version that `unit` will have once all present entries are applied.
    /// The store computes versions by the same rule.
    pub fn unit_version(&self, context: &Context<'_>, key: BlockKey, unit: u8) -> Version {
        self.unit_version_after(context, key, unit, self.last.seq)
    }

    /// Version that `unit` has once the entries up to `through` are applied.
    pub fn unit_version_after(
        &self,
        context: &Context<'_>,
        key: BlockKey,
        unit: u8,
        through: Seq,
    ) -> Version {
        let view = context.stores.view(self.store);
        let mut version = view.unit_version(self.group, key, unit);
        for entry in self.unseen(context.shared.turn).take_while(|entry| entry.version.seq <= through) {
            if entry.key == key && entry.pages.units().contains(&unit) {
                version = version_after(entry, unit, version);
            }
        }
        version
    }

    /// Like `unit_version_after`, for all units of a block.
    pub fn unit_versions_after(
        &self,
        context: &Context<'_>,
        key: BlockKey,
        through: Seq,
    ) -> [Version; UNITS_PER_BLOCK] {
        let mut versions = context.stores.view(self.store).unit_versions(self.group, key);
        let unseen = self.unseen(context.shared.turn).take_while(|entry| entry.version.seq <= through);
        for entry in unseen.filter(|entry| entry.key == key) {
            for unit in entry.pages.units() {
                let version = &mut versions[usize::from(unit)];
                *version = version_after(entry, unit, *version);
            }
        }
        versions
    }

    /// Drops entries up to `floor` from memory, if the store's view shows them.
    pub fn trim(&mut self, turn: u64, floor: Seq) {
        let floor = floor.min(self.visible(turn));
        while let Some(entry) = self.pending.front()
            && entry.version.seq <= floor
        {
            self.base = Some(entry.version);
            self.pending.pop_front();
        }
    }

    /// Memory of the acknowledged entries that are kept for other replicas.
    pub fn retained_bytes(&self) -> usize {
        let acknowledged = self.pending.iter().take_while(|entry| entry.version.seq <= self.acked);
        acknowledged.map(held_bytes).sum()
    }

    /// Memory of all entries of this replica.
    pub fn held_bytes(&self) -> usize {
        self.pending.iter().map(held_bytes).sum()
    }

    /// Notes how far the journal is behind the received entries.
    pub fn watch(&mut self, now_ns: u64) {
        self.lag.watch(self.durable, self.last.seq, now_ns);
    }

    /// Whether the journal still lacks entries that were received some time ago.
    pub fn is_late(&self, now_ns: u64) -> bool {
        self.lag.is_late(now_ns)
    }

    /// The store has withdrawn the entries after `last`, as if this replica had never received them.
    /// Other replicas that have them know whether they are acknowledged.
    ///
    /// # Panics
    /// If the journal already had one of these entries.
    pub fn on_withdrawn(&mut self, last: Version) {
        assert!(
            last.seq >= self.durable,
            "entries after {last} were withdrawn, but {} is durable",
            self.durable
        );
        while self.pending.pop_back_if(|entry| entry.version.seq > last.seq).is_some() {}
        let marks = self.must_sync.len();
        self.must_sync.retain(|seq| *seq <= last.seq);
        if self.must_sync.len() < marks {
            // A dropped mark may also have stood for earlier entries.
            self.mark_unsynced(last.seq);
        }
        self.refused = None;
        self.last = last;
        self.acked = self.acked.min(last.seq);
    }

    /// Whether this replica needs ticks: it has entries in memory, or a refused reset.
    pub fn is_busy(&self) -> bool {
        !self.pending.is_empty() || matches!(self.reset, ResetState::Refused(_))
    }

    /// Whether the store is writing no entry and no reset of this replica.
    pub fn is_journal_idle(&self) -> bool {
        let no_entry = self.durable == self.last.seq || self.refused == Some(self.durable.next());
        no_entry && self.reset == ResetState::Done
    }

    /// Drops all unapplied entries and continues after `last`, because this replica becomes a learner.
    /// The dropped entries may return after a restart until the journal has the reset record.
    /// So the replica takes no entry before `on_reset`.
    ///
    /// # Panics
    /// If the store still writes a record of the replica. Its completion would look like that of a later one.
    pub fn reset(&mut self, context: &mut Context<'_>, last: Version) {
        assert!(self.is_journal_idle());
        self.mark_view_stale(context.shared.turn);
        self.pending.clear();
        self.must_sync.clear();
        self.syncing = None;
        self.refused = None;
        self.reset = ResetState::Offered(last);
        self.lag = Lag::default();
        self.apply_limit = None;
        self.base = Some(last);
        self.last = last;
        self.durable = last.seq;
        self.acked = last.seq;
        self.applied = last.seq;
        self.applied_before = last.seq;
        context.out.push(Action::Append {
            store: self.store,
            record: Record::Reset { group: self.group, last }.into(),
        });
    }

    /// Frees the memory of this replica, because its store has failed.
    /// The next recovery of the store shows which entries it has.
    pub fn discard(&mut self) {
        self.pending.clear();
        self.must_sync.clear();
        self.refused = None;
        self.reset = ResetState::Done;
    }

    /// Handles an entry that the store refused. The next tick offers it again, with all later entries.
    pub fn on_refused(&mut self, context: &mut Context<'_>, seq: Seq) {
        if seq > self.durable && seq <= self.last.seq {
            self.refused = Some(self.refused.map_or(seq, |refused| refused.min(seq)));
            context.shared.ticking.insert(self.group);
        }
    }

    pub fn on_reset_refused(&mut self, context: &mut Context<'_>) {
        if let ResetState::Offered(last) = self.reset {
            self.reset = ResetState::Refused(last);
        }
        context.shared.ticking.insert(self.group);
    }

    /// The journal has the reset record.
    pub fn on_reset(&mut self) {
        self.reset = ResetState::Done;
    }

    /// Whether the journal has the last reset record. Until then this learner has not started.
    pub fn takes_entries(&self) -> bool {
        self.reset == ResetState::Done
    }

    /// Whether the store refused an entry that is not offered again yet.
    pub fn has_refused_entry(&self) -> bool {
        self.refused.is_some()
    }

    /// Offers the refused records to the store again.
    pub fn retry_refused(&mut self, context: &mut Context<'_>) {
        if context.shared.has_failed(self.store) {
            return;
        }
        if let ResetState::Refused(last) = self.reset {
            self.reset = ResetState::Offered(last);
            let record = Record::Reset { group: self.group, last };
            context.out.push(Action::Append { store: self.store, record: record.into() });
        }
        if let Some(from) = self.refused.take() {
            for entry in self.entries_from(from) {
                context
                    .out
                    .push(Action::Append { store: self.store, record: Record::Entry(entry.clone()).into() });
            }
        }
    }
}

fn held_bytes(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.data.as_ref().map_or(0, |data| data.bytes.held_bytes())
}

/// Version of `unit` after `entry` is applied to version `before`.
/// After a partial write the version is known only if primary and replica had the same version before.
pub(super) fn version_after(entry: &Entry, unit: u8, before: Version) -> Version {
    let previous = if unit == entry.pages.first_unit() { entry.previous_first } else { entry.previous_last };
    let written = || {
        store::version_after(
            entry.version,
            entry.data.is_some(),
            store::unit_bits(entry.pages, unit),
            previous,
            before,
        )
    };
    entry.stub().map_or_else(written, |stub| stub.version)
}
