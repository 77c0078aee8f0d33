//! The addresses of the data volume. Each page is in exactly one state.
//!
//! ```text
//! free ──allocate──► owned by a session ──put──► in a part ──reclaim──► dirty
//!   ▲                  │        ▲                                         │
//!   └─────zeroed───────┘        └───────────────for zeroing───────────────┘
//! ```
//!
//! Each state but "in a part" is a table of disjoint ranges. The key of a range has its end, and the record its start.
//!
//! Invariants
//! - Free pages read as zeroes, and no request in flight writes to them.
//! - Only its owner writes to a page. The pages of an ended session are dirty.

use std::ops::Range;

use xsan_formats::error::Code;
use xsan_formats::limits::VOLUME_BYTES_MAX;
use xsan_formats::mutation::Mutation;
use xsan_formats::units::UNIT_SIZE;

use crate::error::{Fault, Stop};
use crate::keys::{self, DIRTY, FREE_LARGE, FREE_SMALL, SPACE_END};
use crate::limits::{ALLOCATION_BYTES_MAX, EXTENTS_MAX, LARGE_BYTES, PAGE, RECLAIM_STEPS};
use crate::proto::allocate::Purpose;
use crate::proto::{Allocate, Extent, Number, Refusal, Release};
use crate::tables::Transaction;

impl Extent {
    /// The address behind the last byte.
    pub const fn end(self) -> u64 {
        self.offset.saturating_add(self.length)
    }

    /// Adds this extent to a list. Extends the last one instead, if this one follows it.
    pub fn append_to(self, extents: &mut Vec<Self>) {
        match extents.last_mut().filter(|last| last.end() == self.offset) {
            Some(last) => last.length += self.length,
            None => extents.push(self),
        }
    }
}

impl From<Range<u64>> for Extent {
    fn from(range: Range<u64>) -> Self {
        Self { offset: range.start, length: range.end - range.start }
    }
}

/// The first range of a table that ends behind `address`.
fn first(txn: &Transaction, table: &[u8], address: u64) -> Result<Option<Range<u64>>, Fault> {
    let found = txn.first::<Number>(table, &keys::with(table, address.saturating_add(1)))?;
    Ok(found.map(|(key, start)| start.value..keys::last_number(&key)))
}

fn insert(txn: &mut Transaction, table: &[u8], range: Range<u64>) {
    let table = match table {
        FREE_SMALL | FREE_LARGE if range.end - range.start >= LARGE_BYTES => FREE_LARGE,
        FREE_LARGE => FREE_SMALL,
        table => table,
    };
    if !range.is_empty() {
        txn.put_number(keys::with(table, range.end), range.start);
    }
}

/// Removes `part` from a range of the table.
fn cut(txn: &mut Transaction, table: &[u8], range: &Range<u64>, part: &Range<u64>) {
    txn.delete(keys::with(table, range.end));
    insert(txn, table, range.start..part.start);
    insert(txn, table, part.end..range.end);
}

/// Removes the neighbours of a range from the tables, and returns it joined with them.
fn join(txn: &mut Transaction, tables: &[&[u8]], mut range: Range<u64>) -> Result<Range<u64>, Fault> {
    for table in tables {
        if let Some(start) = txn.number(&keys::with(table, range.start))? {
            txn.delete(keys::with(table, range.start));
            range.start = start;
        }
        if let Some(next) = first(txn, table, range.end)?.filter(|next| next.start == range.end) {
            txn.delete(keys::with(table, next.end));
            range.end = next.end;
        }
    }
    Ok(range)
}

fn add(txn: &mut Transaction, table: &[u8], range: Range<u64>) -> Result<(), Fault> {
    let joined = join(txn, &[table], range)?;
    insert(txn, table, joined);
    Ok(())
}

fn free(txn: &mut Transaction, range: Range<u64>) -> Result<(), Fault> {
    let joined = join(txn, &[FREE_SMALL, FREE_LARGE], range)?;
    if txn.number(SPACE_END)? == Some(joined.end) {
        txn.put_number(SPACE_END.to_vec(), joined.start);
    } else {
        insert(txn, FREE_SMALL, joined);
    }
    Ok(())
}

/// Takes an extent whose data no reader needs any more.
pub fn discard(txn: &mut Transaction, extent: Extent) -> Result<(), Fault> {
    let range = extent.offset..extent.end();
    if Mutation::DirtyExtentFreed.is_on() { free(txn, range) } else { add(txn, DIRTY, range) }
}

pub fn has_dirty(txn: &Transaction) -> Result<bool, Fault> {
    Ok(first(txn, DIRTY, 0)?.is_some())
}

/// Takes extents from their owner.
pub fn take(txn: &mut Transaction, session: u64, extents: &[Extent]) -> Result<(), Stop> {
    let table = keys::owned(session);
    for extent in extents {
        let part = extent.offset..extent.end();
        let is_pages = !part.is_empty() && (part.start | part.end).is_multiple_of(PAGE);
        let holds = |range: &Range<u64>| is_pages && range.start <= part.start && part.end <= range.end;
        let Some(range) = first(txn, &table, part.start)?.filter(holds) else {
            let reason = format!("it does not own the addresses {part:?}");
            return Err(Refusal::because(Code::Internal, format!("session {session}"), reason).into());
        };
        cut(txn, &table, &range, &part);
    }
    Ok(())
}

pub fn release(txn: &mut Transaction, session: u64, release: &Release) -> Result<(), Stop> {
    take(txn, session, &release.zeroed)?;
    take(txn, session, &release.dirty)?;
    release.zeroed.iter().try_for_each(|extent| free(txn, extent.offset..extent.end()))?;
    Ok(release.dirty.iter().try_for_each(|extent| discard(txn, *extent))?)
}

/// Takes all extents of a session that can no longer write.
pub fn release_all(txn: &mut Transaction, session: u64) -> Result<(), Fault> {
    let (table, mut address) = (keys::owned(session), 0);
    while let Some(range) = first(txn, &table, address)? {
        address = range.end;
        txn.delete(keys::with(&table, range.end));
        discard(txn, range.into())?;
    }
    Ok(())
}

/// Gives a session the lowest suitable addresses.
pub fn allocate(txn: &mut Transaction, session: u64, wanted: &Allocate) -> Result<Vec<Extent>, Stop> {
    // A store writes whole units without its journal, so large extents consist of these.
    let (tables, step): (&[&[u8]], u64) = match wanted.purpose() {
        Purpose::Small => (&[FREE_SMALL, FREE_LARGE], PAGE),
        Purpose::Large => (&[FREE_LARGE], UNIT_SIZE as u64),
        Purpose::Zeroing => (&[DIRTY], PAGE),
        Purpose::Gaps => (&[], PAGE),
    };
    let mut missing = wanted.bytes.clamp(step, ALLOCATION_BYTES_MAX).next_multiple_of(step);
    let mut ranges = Vec::new();
    for table in tables {
        let mut address = 0;
        while missing > 0 && ranges.len() < EXTENTS_MAX {
            let Some(range) = first(txn, table, address)? else { break };
            let start = range.start.next_multiple_of(step);
            let part = start..(range.end / step * step).min(start + missing);
            cut(txn, table, &range, &part);
            (address, missing) = (range.end, missing - (part.end - part.start));
            ranges.push(part);
        }
    }
    if wanted.purpose() == Purpose::Zeroing {
        add_free_rest_of_units(txn, &mut ranges)?;
    } else if wanted.purpose() == Purpose::Gaps {
        ranges = take_gaps(txn, missing)?;
    } else if missing > 0 && ranges.len() < EXTENTS_MAX {
        let unused = txn.number(SPACE_END)?.unwrap_or(0);
        let start = unused.next_multiple_of(step);
        let end = start + missing;
        if end > VOLUME_BYTES_MAX {
            let reason = "its objects take 1 PiB, which is the limit; create buckets in another store";
            return Err(Refusal::because(Code::StorageFull, "object store", reason).into());
        }
        txn.put_number(SPACE_END.to_vec(), end);
        if unused < start {
            free(txn, unused..start)?;
        }
        ranges.push(start..end);
    }
    ranges.sort_by_key(|range| range.start);
    let mut extents = Vec::new();
    ranges.into_iter().for_each(|range| Extent::from(range).append_to(&mut extents));
    let owned = keys::owned(session);
    extents.iter().try_for_each(|extent| add(txn, &owned, extent.offset..extent.end()))?;
    Ok(extents)
}

/// Takes up to `missing` bytes of the free pages whose units have other pages in use.
fn take_gaps(txn: &mut Transaction, mut missing: u64) -> Result<Vec<Range<u64>>, Fault> {
    let (unit, mut gaps, mut visits) = (UNIT_SIZE as u64, Vec::new(), 0);
    for table in [FREE_SMALL, FREE_LARGE] {
        let mut address = 0;
        while missing > 0 && gaps.len() < EXTENTS_MAX && visits < RECLAIM_STEPS {
            let Some(range) = first(txn, table, address)? else { break };
            let head = range.start..range.start.next_multiple_of(unit).min(range.end);
            let gap = if head.is_empty() { range.end / unit * unit..range.end } else { head };
            let part = gap.start..gap.end.min(gap.start + missing);
            if !part.is_empty() {
                cut(txn, table, &range, &part);
                gaps.push(part.clone());
            }
            (address, missing, visits) = (part.end, missing - (part.end - part.start), visits + 1);
        }
    }
    Ok(gaps)
}

/// Takes the free pages that share a unit with these ranges. A store frees a unit only if it is zeroed at once.
fn add_free_rest_of_units(txn: &mut Transaction, ranges: &mut Vec<Range<u64>>) -> Result<(), Fault> {
    let unit = UNIT_SIZE as u64;
    for index in 0..ranges.len() {
        let units = ranges[index].start / unit * unit..ranges[index].end.next_multiple_of(unit);
        for table in [FREE_SMALL, FREE_LARGE] {
            while let Some(range) = first(txn, table, units.start)?.filter(|range| range.start < units.end) {
                let part = range.start.max(units.start)..range.end.min(units.end);
                cut(txn, table, &range, &part);
                ranges.push(part);
            }
        }
        if let Some(end) = txn.number(SPACE_END)?.filter(|end| *end < units.end) {
            txn.put_number(SPACE_END.to_vec(), units.end);
            ranges.push(end..units.end);
        }
    }
    Ok(())
}
