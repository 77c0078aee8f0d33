//! The checkers of the simulator. They share no code with the code that they check.
//!
//! Checked invariants
//! - Every sector is a linearizable register. `History` checks this and has tests with bad histories.
//! - After a power loss of all hosts, a sector holds its last flushed write or a newer one.
//! - Every snapshot shows the volume at one moment, and never changes.
//! - Replicas of an idle cluster are identical: blocks, versions and every byte.

use std::collections::BTreeMap;

use xsan_dataplane::io::{Device, DiskAction};
use xsan_dataplane::store::{Options, Store, StoreEvent, StoreView};
use xsan_dataplane::testing::{History, Span, value_of};
use xsan_formats::cold::Stub;
use xsan_formats::ids::{BlockKey, GroupId, NodeId, Version, VolumeHandle};
use xsan_formats::map::ClusterMap;
use xsan_formats::units::{PAGE_SIZE, PageRange, SECTOR_SIZE, UNITS_PER_BLOCK};

use crate::host::Host;

pub mod frames;
pub mod holdings;
mod snapshots;
pub mod stripes;

use snapshots::Snapshots;
use stripes::Fragments;

const SECTORS_PER_PAGE: u16 = (PAGE_SIZE / SECTOR_SIZE as usize) as u16;

/// Consecutive sectors of one block.
#[derive(Clone, Copy, Debug)]
pub struct SectorRange {
    pub block: u32,
    pub first: u16,
    pub count: u16,
}

impl SectorRange {
    fn sectors(self) -> impl Iterator<Item = Sector> {
        (self.first..self.first + self.count).map(move |sector| (self.block, sector))
    }
}

type Sector = (u32, u16);

/// The blocks of the clone have the numbers of the volume's blocks plus this one.
pub const CLONE: u32 = 1 << 16;

/// Fills `bytes` with the pattern that a write of `value` to these sectors stores.
pub fn fill(bytes: &mut [u8], range: SectorRange, value: u64) {
    xsan_dataplane::testing::fill(bytes, range.sectors().map(in_pattern), value);
}

/// The sector that the pattern names. A clone has the patterns of the volume.
fn in_pattern(sector: Sector) -> xsan_dataplane::testing::Sector {
    in_history((sector.0 % CLONE, sector.1))
}

fn in_history(sector: Sector) -> xsan_dataplane::testing::Sector {
    (u64::from(sector.0), sector.1 / SECTORS_PER_PAGE, sector.1 % SECTORS_PER_PAGE)
}

/// A client operation as the ledger sees it. Every write has a unique value; 0 stands for zeroes.
#[derive(Clone, Copy, Debug)]
pub enum Access {
    Read(SectorRange),
    Write {
        sectors: SectorRange,
        value: u64,
        /// Whether the write is on stable media when it is answered.
        durable: bool,
    },
    Flush,
    /// A read of the snapshot with this handle.
    ReadSnapshot(VolumeHandle, SectorRange),
}

/// One write of a sector, with the facts that matter after a power loss.
#[derive(Clone, Copy, Debug)]
struct Written {
    value: u64,
    span: Span,
    answered: bool,
    durable: bool,
    repeated: bool,
}

impl Written {
    /// The initial value of a sector.
    fn before_all(value: u64, moment: u64) -> Self {
        let span = Span { start: moment, end: moment };
        Self { value, span, answered: true, durable: true, repeated: false }
    }
}

/// Record of all client operations and their results. Its clock ticks at each start and end of an operation.
#[derive(Default)]
pub struct Ledger {
    clock: u64,
    in_flight: BTreeMap<u64, (u64, Access)>,
    /// Operations in flight that cannot take effect any more after this moment.
    fenced: BTreeMap<u64, u64>,
    history: History,
    /// Writes of each sector since the last power loss of all hosts.
    written: BTreeMap<Sector, Vec<Written>>,
    /// Start times of all successful flushes.
    flushed: Vec<u64>,
    /// Values that each sector may hold after a power loss, until a client reads it.
    possible: BTreeMap<Sector, Vec<u64>>,
    pub snapshots: Snapshots,
    /// Successful operations.
    pub answered: u64,
    /// Successful flushes and durable writes.
    pub stable: u64,
    pub failed: u64,
    pub longest_ns: u64,
    pub violation: Option<String>,
}

impl Ledger {
    pub fn begin(&mut self, number: u64, access: Access) {
        self.clock += 1;
        self.in_flight.insert(number, (self.clock, access));
    }

    /// Records a successful operation. `data` is the result of a read; `None` stands for zeroes.
    pub fn answered(&mut self, number: u64, data: Option<&[u8]>, repeated: bool) {
        let Some((start, access)) = self.in_flight.remove(&number) else {
            return self.violation = Some(format!("operation {number} was answered twice"));
        };
        self.clock += 1;
        self.answered += 1;
        // The answer may arrive late, but a write has taken effect before the fence.
        // A read that the primary accepted earlier may wait there, and return newer data.
        let fenced = self.fenced.remove(&number).filter(|_| matches!(access, Access::Write { .. }));
        let span = Span { start, end: fenced.unwrap_or(self.clock) };
        match access {
            Access::Read(range) => {
                for (index, sector) in range.sectors().enumerate() {
                    let offset = index * SECTOR_SIZE as usize;
                    let bytes = data.map(|data| &data[offset..offset + SECTOR_SIZE as usize]);
                    match bytes.map_or(Ok(0), |bytes| value_of(bytes, in_pattern(sector))) {
                        Ok(value) => self.record_read(sector, value, span),
                        Err(violation) => self.violation = Some(violation),
                    }
                }
            }
            Access::Write { sectors, value, durable } => {
                self.stable += u64::from(durable);
                self.record_write(sectors, Written { value, span, answered: true, durable, repeated });
            }
            Access::ReadSnapshot(handle, range) => {
                for (index, sector) in range.sectors().enumerate() {
                    let offset = index * SECTOR_SIZE as usize;
                    let bytes = data.map(|data| &data[offset..offset + SECTOR_SIZE as usize]);
                    let value = bytes.map_or(Ok(0), |bytes| value_of(bytes, in_pattern(sector)));
                    if let Err(violation) = value.and_then(|value| self.snapshots.read(handle, sector, value))
                    {
                        self.violation = Some(violation);
                    }
                }
            }
            Access::Flush => {
                self.stable += 1;
                self.flushed.push(start);
            }
        }
    }

    fn record_read(&mut self, sector: Sector, value: u64, span: Span) {
        if let Some(possible) = self.possible.remove(&sector) {
            if !possible.contains(&value) {
                self.violation = Some(format!(
                    "block {} sector {} holds {value} after a power loss; \
                     the flushed and newer values are {possible:?}",
                    sector.0, sector.1
                ));
            }
            // The first value read after the power loss is the sector's new initial value.
            let begin = Written::before_all(value, 1);
            self.history.wrote(in_history(sector), value, begin.span);
            self.written.entry(sector).or_default().push(begin);
        }
        self.history.read(in_history(sector), value, span);
    }

    fn record_write(&mut self, range: SectorRange, written: Written) {
        for sector in range.sectors() {
            // No client has read the sector since the power loss, so this write is one more possible value.
            if let Some(possible) = self.possible.get_mut(&sector) {
                possible.push(written.value);
            }
            if written.repeated {
                self.history.wrote_repeatedly(in_history(sector), written.value, written.span);
            } else {
                self.history.wrote(in_history(sector), written.value, written.span);
            }
            self.written.entry(sector).or_default().push(written);
        }
    }

    /// Records that a fence ends these operations. Unless they have taken effect by now, they never will.
    pub fn fence(&mut self, operations: Vec<u64>) {
        self.clock += 1;
        for number in operations {
            self.fenced.entry(number).or_insert(self.clock);
        }
    }

    /// Records a failed operation. A failed write may still take effect at any later time, or never.
    pub fn failed(&mut self, number: u64, repeated: bool) {
        let Some((start, access)) = self.in_flight.remove(&number) else { return };
        self.clock += 1;
        self.failed += 1;
        let fenced = self.fenced.remove(&number);
        if let Access::Write { sectors, value, .. } = access {
            let span = Span { start, end: u64::MAX };
            self.record_write(sectors, Written { value, span, answered: false, durable: false, repeated });
            // All zeroes look the same, so it is unknown which of them a read returned.
            if let Some(moment) = fenced.filter(|_| value != 0) {
                sectors.sectors().for_each(|sector| self.history.rest_one(in_history(sector), value, moment));
            }
        }
    }

    /// Records that no operation is in progress. Unanswered writes have taken effect by now, or never will.
    pub fn settle(&mut self) {
        self.clock += 1;
        self.history.rest(self.clock);
        for written in self.written.values_mut().flatten() {
            written.span.end = written.span.end.min(self.clock);
        }
    }

    /// Records that a request for snapshots begins now.
    pub fn begin_snapshot(&mut self, request: u64) {
        self.clock += 1;
        self.snapshots.begin(request, self.clock);
    }

    /// Records that a snapshot was taken since its request began.
    pub fn end_snapshot(&mut self, request: u64, handle: VolumeHandle) {
        self.clock += 1;
        self.snapshots.end(request, handle, self.clock);
    }

    /// Records that the clone now exists. It has the content of a snapshot that was read completely.
    pub fn begin_clone(&mut self, values: impl Iterator<Item = (Sector, u64)>) {
        for ((block, sector), value) in values.filter(|(_, value)| *value != 0) {
            self.history.wrote(in_history((block + CLONE, sector)), value, Span { start: 1, end: 1 });
        }
    }

    /// Checks what clients read and wrote in the clone, and forgets it.
    pub fn forget_clone(&mut self) {
        let is_clone = |sector: &Sector| sector.0 >= CLONE;
        if let Err(violation) = self.history.take_blocks(u64::from(CLONE)).check() {
            self.violation = Some(format!("clone: {violation}"));
        }
        self.written.retain(|sector, _| !is_clone(sector));
    }

    /// Checks that some order of all operations explains the results of all reads.
    pub fn check(&self) -> Result<(), String> {
        self.history.check()?;
        for (handle, content) in &self.snapshots.contents {
            if let Some(taken) = content.taken.filter(|_| !content.values.is_empty()) {
                self.check_snapshot(taken, &content.values)
                    .map_err(|violation| format!("snapshot {handle}: {violation}"))?;
            }
        }
        Ok(())
    }

    /// Checks that the volume had all these values at one moment within `taken`.
    fn check_snapshot(&self, taken: Span, values: &BTreeMap<Sector, u64>) -> Result<(), String> {
        let is_known = |sector: &Sector| !self.possible.contains_key(sector);
        let begun = |(sector, value): (&Sector, &u64)| {
            let written =
                self.written.get(sector)?.iter().find(|write| write.value == *value && *value != 0)?;
            Some((written.span.start, *sector, *value))
        };
        let newest = values.iter().filter(|(sector, _)| is_known(sector)).filter_map(begun).max();
        let (start, sector, value) = newest.unwrap_or((0, (0, 0), 0));
        if start > taken.end {
            return Err(format!(
                "taken {taken:?}, but sector {sector:?} has {value}, written from {start} on"
            ));
        }
        let moment = Span { start: taken.start.max(start), end: taken.end };
        let mut history = self.history.clone();
        for (sector, value) in values.iter().filter(|(sector, _)| is_known(sector)) {
            history.read(in_history(*sector), *value, moment);
        }
        history.check()
    }

    /// Records a power loss of all hosts. A new history starts with the values that each sector may hold.
    pub fn blackout(&mut self) {
        self.forget_clone();
        if let Err(violation) = self.check() {
            self.violation = Some(violation);
        }
        let flushed = self.flushed.iter().copied().max().unwrap_or(0);
        let durable = |write: &Written| write.answered && (write.durable || write.span.end < flushed);
        // Sectors without a read since the last power loss keep their possible values.
        let mut possible = std::mem::take(&mut self.possible);
        for (sector, writes) in std::mem::take(&mut self.written) {
            let mut all = writes;
            let before = possible.remove(&sector).unwrap_or_else(|| vec![0]);
            if !all.iter().any(|write| write.span.end <= 1) {
                all.extend(before.iter().map(|value| Written::before_all(*value, 0)));
            }
            let seen = self.history.last_seen(in_history(sector));
            // A write is replaced if it ended before a durable write of another value started.
            // It is also replaced if it ended before a read started that returned another durable value.
            // Each write is compared only with the latest of these. Comparing all pairs took minutes.
            let others = || all.iter().filter(|other| durable(other));
            let written_last = others().map(|other| other.span.start).max();
            let is_seen = |other: &Written| Some((*seen.get(&other.value)?, other.value));
            let mut seen_last: Vec<_> =
                others().filter(|other| other.value != 0).filter_map(is_seen).collect();
            seen_last.sort_unstable_by(|a, b| b.cmp(a));
            seen_last.dedup();
            let replaced = |write: &Written| {
                let seen = seen_last.iter().find(|(_, value)| *value != write.value);
                written_last.is_some_and(|start| write.span.end < start)
                    || seen.is_some_and(|(start, _)| write.span.end < *start)
            };
            let left = all.iter().filter(|write| !replaced(write)).map(|write| write.value).collect();
            possible.insert(sector, left);
        }
        self.possible = possible;
        self.history = History::default();
        self.snapshots.blackout();
        self.flushed.clear();
    }

    /// Checks that a block on a device holds the values that clients read last.
    /// Clients must have read all its sectors since the last write.
    pub fn check_block(&self, block: u32, pages: u16, content: Option<&BlockContent>) -> Result<(), String> {
        for sector in (0..pages * SECTORS_PER_PAGE).map(|sector| (block, sector)) {
            let seen = self.history.last_seen(in_history(sector));
            let Some((read, _)) = seen.into_iter().max_by_key(|(_, start)| *start) else {
                return Err(format!("no client has read sector {sector:?}"));
            };
            let offset = usize::from(sector.1 % SECTORS_PER_PAGE) * SECTOR_SIZE as usize;
            let page = content.and_then(|content| content.pages.get(&(sector.1 / SECTORS_PER_PAGE)));
            let bytes = page.map(|page| &page[offset..offset + SECTOR_SIZE as usize]);
            let held = bytes.map_or(Ok(0), |bytes| value_of(bytes, in_pattern(sector)))?;
            if held != read {
                return Err(format!("sector {sector:?} holds {held}, but the last read returned {read}"));
            }
        }
        Ok(())
    }

    /// Checks that clients have read every sector since the last power loss.
    pub fn check_all_read(&mut self) -> Result<(), String> {
        match self.possible.first_key_value() {
            Some((sector, _)) => Err(format!("no client has read sector {sector:?} since the power loss")),
            None => Ok(()),
        }
    }
}

/// The content of a block in one store.
#[derive(Debug, PartialEq)]
pub struct BlockContent {
    versions: [Version; UNITS_PER_BLOCK],
    /// Pages that are not zero.
    pages: BTreeMap<u16, Vec<u8>>,
    /// The cold units. `stripes` adds their pages.
    stubs: BTreeMap<u8, Stub>,
}

/// The content of one store, by group and block.
pub type StoreContent = BTreeMap<GroupId, BTreeMap<BlockKey, BlockContent>>;

/// Joins the layers of one block of the volume, in a cluster without snapshots.
///
/// # Errors
/// Several layers hold the same unit, although clients read only one of them.
pub fn join_layers(
    blocks: &BTreeMap<BlockKey, BlockContent>,
    key: BlockKey,
) -> Result<Option<BlockContent>, String> {
    let mut joined: Option<BlockContent> = None;
    let layers = blocks.iter().filter(|(of, _)| (of.lineage, of.index) == (key.lineage, key.index));
    for (of, content) in layers {
        let whole = joined.get_or_insert_with(|| BlockContent {
            versions: [Version::ZERO; UNITS_PER_BLOCK],
            pages: BTreeMap::new(),
            stubs: BTreeMap::new(),
        });
        for (unit, version) in content.versions.iter().enumerate().filter(|(_, held)| **held != Version::ZERO)
        {
            if whole.versions[unit] != Version::ZERO {
                return Err(format!(
                    "block {of}: an older layer still holds unit {unit}, which nothing reads"
                ));
            }
            whole.versions[unit] = *version;
        }
        whole.pages.extend(content.pages.iter().map(|(page, bytes)| (*page, bytes.clone())));
    }
    Ok(joined)
}

/// Opens a host's store and reads all its blocks and fragments. Also returns the used bytes that the store reports.
/// Returns only the fragments if the store reports damage and the simulator has damaged it.
///
/// # Errors
/// The store does not open, a page is unreadable, or an undamaged store reports damage.
pub fn read_store(host: &Host) -> Result<(Option<(StoreContent, u64)>, Fragments), String> {
    let cache = host.cache.as_ref().map(|device| device as &dyn Device);
    let opened = Store::open(&host.capacity, cache, host.pool, Options::default());
    let (mut store, recovered) = opened.map_err(|error| format!("node {}: {error}", host.node))?;
    let mut fragments = Fragments::new();
    for group in store.fragment_groups() {
        for name @ (key, unit, _) in Vec::from_iter(crate::cold::units_of(&store, group)) {
            let (_, pages) = store.fragment(group, key, unit).ok_or("a listed fragment has no pages")?;
            fragments.insert((group, name), read_pages(&mut store, host, group, key, pages)?);
        }
    }
    if recovered.damaged {
        let wrong_report = || format!("node {}: an undamaged store reports damage", host.node);
        return if host.damage_allowed { Ok((None, fragments)) } else { Err(wrong_report()) };
    }
    for group in &recovered.groups {
        store.apply(group.group, group.tail.last.seq);
    }
    let used_bytes = store.status().used_bytes;
    let mut contents = StoreContent::new();
    for group in &recovered.groups {
        let mut after = None;
        loop {
            let blocks = store.blocks_after(group.group, after, 64);
            let Some((last, _)) = blocks.last() else { break };
            after = Some(*last);
            for (key, _) in blocks {
                let content = read_block(&mut store, host, group.group, key)?;
                contents.entry(group.group).or_default().insert(key, content);
            }
        }
    }
    Ok((Some((contents, used_bytes)), fragments))
}

fn read_block(store: &mut Store, host: &Host, group: GroupId, key: BlockKey) -> Result<BlockContent, String> {
    let versions = store.unit_versions(group, key);
    let (mut pages, mut stubs) = (BTreeMap::new(), BTreeMap::new());
    for unit in (0..UNITS_PER_BLOCK as u8).filter(|unit| versions[usize::from(*unit)] != Version::ZERO) {
        let range = PageRange::of_unit(unit);
        if let Some(stub) = store.stub(group, key, unit) {
            stubs.insert(unit, stub);
            continue;
        }
        let bytes = read_pages(store, host, group, key, range)?;
        for (index, page) in bytes.as_chunks::<PAGE_SIZE>().0.iter().enumerate() {
            if page.iter().any(|byte| *byte != 0) {
                pages.insert(range.first + index as u16, page.to_vec());
            }
        }
    }
    Ok(BlockContent { versions, pages, stubs })
}

fn read_pages(
    store: &mut Store,
    host: &Host,
    group: GroupId,
    key: BlockKey,
    range: PageRange,
) -> Result<Vec<u8>, String> {
    let buffer = host.pool.alloc(range.bytes()).expect("the pool is large");
    store.read(1, None, group, key, range, buffer);
    let read = loop {
        let (mut actions, mut events) = (Vec::new(), Vec::new());
        store.end_turn(&mut actions);
        for action in actions {
            // Only reads run, so that this check does not change the store.
            if matches!(action, DiskAction::Read { .. }) {
                store.on_disk(host.device(action.device()).carry_out(action, 0));
            }
        }
        store.take_events(&mut events);
        if let Some(StoreEvent::ReadDone { result, .. }) =
            events.into_iter().find(|event| matches!(event, StoreEvent::ReadDone { .. }))
        {
            break result;
        }
    };
    let read = read.map_err(|error| format!("node {} block {key} {range:?}: {error:?}", host.node))?;
    Ok(read.buffer[..range.bytes()].to_vec())
}

/// Checks that all replicas of each group are identical.
pub fn compare_replicas(map: &ClusterMap, contents: &BTreeMap<NodeId, StoreContent>) -> Result<(), String> {
    let nothing = BTreeMap::new();
    for group in map.groups.values() {
        let of = |node: NodeId| contents[&node].get(&group.id).unwrap_or(&nothing);
        let mut members = group.acting().map(|member| member.node).filter(|node| contents.contains_key(node));
        let Some(first) = members.next() else { continue };
        for other in members {
            let (a, b) = (of(first), of(other));
            if !a.keys().eq(b.keys()) {
                return Err(format!("group {}: nodes {first} and {other} hold different blocks", group.id));
            }
            for (key, content) in a {
                let theirs = &b[key];
                if content.versions != theirs.versions {
                    return Err(format!("block {key}: versions differ on nodes {first} and {other}"));
                }
                if content != theirs {
                    return Err(format!("block {key}: content differs on nodes {first} and {other}"));
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
