//! Simulated clients: they choose operations, and keep some in flight through the `gateway` of one host.
//!
//! The clients of a dead gateway move to another host. At the end of a run, they write and read every block.

mod cold;

use std::collections::{BTreeMap, BTreeSet};

use xsan_dataplane::disk::buffers::{Area, Buffer, Claim, slot_bytes};
use xsan_dataplane::replication::GroupOperation;
use xsan_dataplane::store::PageData;
use xsan_dataplane::volume::Route;
use xsan_formats::checksum::page_checksums;
use xsan_formats::ids::{BlockIndex, BlockKey, Layer, Lineage, VolumeHandle, VolumeId};
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange, SECTOR_SIZE};

use crate::check::{Access, CLONE, SectorRange, fill};
use crate::plan::{MS, Plan, SECOND, US};
use crate::world::{Event, TICK, World};

/// Longest time without free buffers, unless requests in flight or a hanging device hold them.
const STARVED_TICKS_MAX: u64 = SECOND / TICK;
/// Pages that read-only clients use.
/// They are few, so that writes stuck at a cut-off primary rarely block these reads.
const READ_PAGES: [u16; 4] = [1, 14, 30, 2];
const SECTORS_PER_PAGE: u16 = (PAGE_SIZE / SECTOR_SIZE as usize) as u16;
/// Number of blocks that the final check writes if the devices are too small for all blocks.
const BLOCKS_WRITTEN_FULL: u32 = 4;

pub struct Workload {
    /// Whether clients start new operations.
    pub running: bool,
    clients: Vec<Client>,
    /// The clone that clients use, and its handle.
    pub clone: Option<(VolumeId, VolumeHandle)>,
    /// Snapshots that an operator has asked to delete. Clients no longer read them.
    pub doomed: BTreeSet<VolumeHandle>,
    /// When each host last asked to open the volume.
    pub opened_at: BTreeMap<usize, u64>,
    /// Ticks for which a host has had no free buffer for its clients, by host and buffer size.
    starved_ticks: BTreeMap<(usize, usize), u64>,
}

struct Client {
    host: usize,
    in_flight: usize,
    /// The page that a read-only client reads; `None` for other clients.
    reads: Option<u16>,
}

impl Workload {
    pub fn new(plan: &Plan) -> Self {
        let client = |client: usize| {
            let reads = client.checked_sub(plan.clients).map(|reader| READ_PAGES[reader % READ_PAGES.len()]);
            Client { host: client % plan.nodes, in_flight: 0, reads }
        };
        let clients = (0..plan.clients + plan.readers).map(client);
        Self {
            running: false,
            clients: clients.collect(),
            clone: None,
            doomed: BTreeSet::new(),
            opened_at: BTreeMap::new(),
            starved_ticks: BTreeMap::new(),
        }
    }

    /// An operation of this client has ended.
    pub fn on_ended(&mut self, client: usize) {
        self.clients[client].in_flight -= 1;
    }

    /// The gateway of this host has died, so its clients wait for no buffers.
    pub fn on_gateway_lost(&mut self, host: usize) {
        self.starved_ticks.retain(|(starved, _), _| *starved != host);
    }

    /// The key of a block of the volume or the clone.
    fn key(&self, block: u32) -> BlockKey {
        match self.clone {
            Some((_, handle)) if block >= CLONE => key(block - CLONE).with_handle(handle),
            _ => key(block),
        }
    }

    /// The number of a block of the volume or the clone; `None` for one of a snapshot.
    fn block(&self, key: BlockKey) -> Option<u32> {
        match self.clone {
            _ if key.handle() == VolumeHandle::FIRST => Some(key.index.0),
            Some((_, handle)) if key.handle() == handle => Some(key.index.0 + CLONE),
            _ => None,
        }
    }
}

pub fn key(block: u32) -> BlockKey {
    BlockKey { lineage: Lineage(1), layer: Layer(0), index: BlockIndex(block) }
}

impl World {
    pub fn start_clients(&mut self) {
        for client in 0..self.workload.clients.len() {
            self.after(1 + client as u64, Event::Client { client });
        }
    }

    /// A client wakes up and starts an operation if its queue depth allows.
    pub fn client(&mut self, client: usize) {
        let least = if self.workload.running { 50 * US } else { 5 * MS };
        let wait = self.plan.think_ns / 2 + self.random.below(self.plan.think_ns + least);
        self.after(wait, Event::Client { client });
        let idle = self.workload.clients[client].in_flight < self.plan.depth;
        if !self.workload.running || !idle {
            return;
        }
        let Client { host, reads, .. } = self.workload.clients[client];
        let stays = self.present().any(|present| present == host) && !self.is_leaving(host);
        if self.plan.lasting.is_some() && (self.hosts[host].process.is_none() || self.token(host).is_none()) {
            // The client stays with its host.
            return self.gateways.stall_for_good(host);
        }
        if self.plan.one_gateway && stays && self.stays_together(client) {
            return;
        }
        if self.hosts[host].process.is_none()
            || !stays
            || (reads.is_none() && self.plan.lasting.is_none() && self.random.one_in(500))
        {
            self.workload.clients[client].host = self.random_host();
            return;
        }
        if self.token(host).is_none() {
            return self.open_volume(host);
        }
        let operation = match reads {
            Some(page) => {
                let key = key(self.block_served_by(host, client));
                Some(GroupOperation::Read { key, pages: PageRange::new(page, 1) })
            }
            None => self.random_operation(host),
        };
        if let Some(operation) = operation {
            self.workload.clients[client].in_flight += 1;
            self.submit_operation(Some(client), host, operation);
        }
    }

    /// Lets all clients follow the first one to its host, and closes the volume behind them.
    /// They mostly wait for a gateway that restarts. Returns whether the client does nothing else now.
    fn stays_together(&mut self, client: usize) -> bool {
        let (host, first) = (self.workload.clients[client].host, self.workload.clients[0].host);
        if self.plan.hops_often() && client > 0 && host == first && self.random.one_in(20) {
            self.workload.clients[client].host = self.random_host();
            return true;
        }
        if host != first && self.random.one_in(10) {
            self.workload.clients[client].host = first;
            return true;
        }
        let other = self.random_host();
        let is_used = self.gateways.uses(other) || self.workload.clients.iter().any(|one| one.host == other);
        if !is_used && self.random.one_in(4) {
            self.close_volume(other);
        }
        self.hosts[host].process.is_none() && !self.plan.seed.is_multiple_of(4)
    }

    /// The first block, counted from block number `client`, that the host serves itself according to its map:
    /// as primary for every other client, else as another member. Returns block number `client` if there is none.
    fn block_served_by(&self, host: usize, client: usize) -> u32 {
        let count = self.plan.blocks;
        let mut blocks = (0..count).map(|block| (block + client as u32) % count);
        let (Some(process), own) = (&self.hosts[host].process, self.hosts[host].node) else { return 0 };
        let serves = |block: &u32| {
            self.locate(host, key(*block)).is_some_and(|Route { group, .. }| match client % 2 {
                0 => process.map.route(group).is_some_and(|(node, ..)| node == own),
                _ => process.map.local_route(group, own).is_some(),
            })
        };
        blocks.find(serves).unwrap_or(client as u32 % count)
    }

    fn random_pages(&mut self) -> PageRange {
        if self.plan.cold.is_some() {
            return self.random_cold_pages(None);
        }
        let starts = [0, 1, 2, 13, 14, 15, 16, 30];
        let first = starts[self.random.index(starts.len())];
        match self.random.below(if self.plan.is_aged() { 60 } else { 10 }) {
            0 => PageRange::new(0, 16),
            1 => PageRange::new(first, 4),
            2 => PageRange::new(0, self.plan.pages_used),
            _ => PageRange::new(first, 1 + self.random.below(2) as u16),
        }
    }

    /// A buffer with the data of a write.
    /// Returns `None` if the pool is empty: a real gateway then stops reading from its clients.
    fn buffer(&mut self, host: usize, sectors: SectorRange, value: u64) -> Option<Buffer> {
        let pool = self.hosts[host].pool;
        let bytes = usize::from(sectors.count) * SECTOR_SIZE as usize;
        let Some(mut buffer) = pool.alloc_for(Claim::Client, bytes) else {
            self.workload.starved_ticks.entry((host, bytes)).or_insert(0);
            return None;
        };
        fill(&mut buffer, sectors, value);
        Some(buffer.freeze())
    }

    /// Reports a violation if clients of a host wait too long for buffers.
    pub fn watch_starved(&mut self, host: usize) {
        let waiting = self.workload.starved_ticks.range((host, 0)..(host + 1, 0));
        let waiting: Vec<usize> = waiting.map(|((_, bytes), _)| *bytes).collect();
        // Buffers of a hanging device operation cannot be freed, and later requests wait behind it.
        let hangs = self.hosts[host].device_hangs(self.now);
        for bytes in waiting {
            let lacks = self.lacks_buffers(host, bytes);
            let entry = self.workload.starved_ticks.entry((host, bytes));
            let ticks = *entry.and_modify(|ticks| *ticks += u64::from(!hangs)).or_default();
            if !lacks {
                self.workload.starved_ticks.remove(&(host, bytes));
            } else if ticks > STARVED_TICKS_MAX {
                let pool = self.hosts[host].pool;
                let what = format!("clients of host {host} wait for buffers of {bytes} bytes in {pool:?}");
                self.ledger.violation = Some(what);
            }
        }
    }

    /// Whether clients lack a buffer for a reason other than the requests in flight.
    /// Buffers that these requests hold on this host count as free.
    fn lacks_buffers(&self, host: usize, bytes: usize) -> bool {
        let Some(process) = &self.hosts[host].process else { return false };
        let leads = |group| process.map.route(group).is_some_and(|(node, ..)| node == self.hosts[host].node);
        let mut requests = 0;
        for (gateway, group, operation) in self.gateways.on_blocks() {
            let held = match operation {
                GroupOperation::Write { data, .. } => data.bytes.len(),
                GroupOperation::WriteSectors { bytes, .. } => bytes.len(),
                GroupOperation::Read { pages, .. } => pages.bytes(),
                _ => continue,
            };
            if gateway == host || leads(group) {
                requests += slot_bytes(held);
            }
        }
        // A chunk counts whole, so that scattered buffers are found too.
        let pool = self.hosts[host].pool;
        let others = (pool.arena().1 - pool.empty_bytes()).saturating_sub(requests);
        pool.alloc_for(Claim::Client, bytes).is_none()
            && others > pool.room_for(Some(Claim::Client), Area::Large) / 2
    }

    fn random_operation(&mut self, host: usize) -> Option<GroupOperation> {
        let mut block = self.random.below(u64::from(self.plan.blocks)) as u32;
        if self.workload.clone.is_some() && self.random.one_in(2) {
            block += CLONE;
        }
        let pages = self.random_pages();
        self.random_operation_on(host, block, pages)
    }

    fn random_operation_on(&mut self, host: usize, block: u32, pages: PageRange) -> Option<GroupOperation> {
        let key = self.workload.key(block);
        let fua = self.random.one_in(8) && self.plan.fua;
        let operation = match self.random.below(12) {
            0..4 => GroupOperation::Read { key, pages },
            4 => GroupOperation::Zero { key, pages, fua },
            5 if self.plan.cold.is_some_and(|cold| !cold.flushes) => GroupOperation::Zero { key, pages, fua },
            5 => self.may_flush(host).then_some(GroupOperation::Flush)?,
            6..8 => {
                let count = 1 + self.random.below(3) as u16;
                let first = pages.first * SECTORS_PER_PAGE + self.random.below(6) as u16;
                self.sector_write(host, SectorRange { block, first, count }, fua)?
            }
            _ => self.page_write(host, block, pages, fua)?,
        };
        Some(operation)
    }

    pub fn page_write(
        &mut self,
        host: usize,
        block: u32,
        pages: PageRange,
        fua: bool,
    ) -> Option<GroupOperation> {
        let bytes = self.buffer(host, sectors_of(block, pages), self.gateways.next_number())?;
        let checksums = page_checksums(&bytes);
        let key = self.workload.key(block);
        Some(GroupOperation::Write { key, pages, data: PageData { bytes, checksums }, fua })
    }

    fn sector_write(&mut self, host: usize, sectors: SectorRange, fua: bool) -> Option<GroupOperation> {
        let bytes = self.buffer(host, sectors, self.gateways.next_number())?;
        let offset = u32::from(sectors.first) * SECTOR_SIZE;
        let key = self.workload.key(sectors.block);
        Some(GroupOperation::WriteSectors { key, offset, bytes, fua })
    }

    /// Pages of each block to zero when space is needed. Only zeroing whole units frees space.
    const fn pages_zeroed(&self) -> u16 {
        self.plan.pages_used.next_multiple_of(PAGES_PER_UNIT as u16)
    }

    /// Zeroes every `nth` block to free space.
    pub fn zero_blocks(&mut self, nth: usize) {
        for block in (0..self.plan.blocks).step_by(nth) {
            let host = self.random_host();
            let pages = PageRange::new(0, self.pages_zeroed());
            self.submit_operation(None, host, GroupOperation::Zero { key: key(block), pages, fua: false });
        }
    }

    /// Writes to every block on an idle cluster, with each kind of write and a flush.
    /// If the devices are too small for all blocks, zeroes all blocks first and writes only some.
    pub fn write_everything(&mut self) -> Result<(), String> {
        self.open_everywhere()?;
        self.ledger.settle();
        let mut blocks = 0..self.plan.blocks;
        if self.plan.is_full() {
            self.zero_blocks(1);
            self.run_until(60 * SECOND, Self::is_quiet)?;
            self.check_destage()?;
            blocks.end = blocks.end.min(BLOCKS_WRITTEN_FULL);
        }
        let (answered, mut writes) = (self.ledger.answered, 0);
        for block in blocks {
            let host = self.random_host();
            let sectors = SectorRange { block, first: 5 * SECTORS_PER_PAGE + 3, count: 2 };
            // A write's value is its operation number.
            // So each write is built only after the previous one was submitted.
            for step in 0..4 {
                let operation = match step {
                    0 => self.page_write(host, block, PageRange::new(1, 3), false),
                    1 => self.sector_write(host, sectors, true),
                    2 => Some(GroupOperation::Zero {
                        key: key(block),
                        pages: PageRange::new(8, 2),
                        fua: false,
                    }),
                    _ => Some(GroupOperation::Flush),
                };
                let operation = operation.ok_or("a client gets no buffer on an idle cluster")?;
                self.submit_operation(None, host, operation);
                writes += 1;
            }
            self.run_until(60 * SECOND, Self::is_quiet)?;
        }
        let written = self.ledger.answered - answered;
        if written < writes {
            return Err(format!("only {written} of {writes} writes and flushes succeeded without faults"));
        }
        Ok(())
    }

    /// Starts to read every page that clients use. Returns the number of reads.
    pub fn submit_reads(&mut self) -> u64 {
        let mut reads = 0;
        for block in 0..self.plan.blocks {
            let host = self.random_host();
            for first in (0..self.pages_zeroed()).step_by(12) {
                reads += 1;
                let pages = PageRange::new(first, 12);
                self.submit_operation(None, host, GroupOperation::Read { key: key(block), pages });
            }
        }
        reads
    }

    /// Reads every page that clients use, on an idle cluster.
    pub fn read_everything(&mut self) -> Result<(), String> {
        self.open_everywhere()?;
        self.ledger.settle();
        let answered = self.ledger.answered;
        let reads = self.submit_reads();
        self.run_until(60 * SECOND, World::is_quiet)?;
        let read = self.ledger.answered - answered;
        if read < reads {
            return Err(format!("only {read} of {reads} reads succeeded without faults"));
        }
        self.ledger.check_all_read()
    }

    /// Describes an operation for the ledger.
    pub fn access_of(&self, operation: &GroupOperation, value: u64) -> Access {
        let every_write = self.plan.every_write;
        let block = operation.key().and_then(|key| self.workload.block(key));
        let write = |sectors, value, fua| Access::Write { sectors, value, durable: fua || every_write };
        match (operation, block) {
            (GroupOperation::Read { key, pages }, None) => {
                Access::ReadSnapshot(key.handle(), sectors_of(key.index.0, *pages))
            }
            (GroupOperation::Read { pages, .. }, Some(block)) => Access::Read(sectors_of(block, *pages)),
            (GroupOperation::Write { pages, fua, .. }, Some(block)) => {
                write(sectors_of(block, *pages), value, *fua)
            }
            (GroupOperation::Zero { pages, fua, .. }, Some(block)) => {
                write(sectors_of(block, *pages), 0, *fua)
            }
            (GroupOperation::WriteSectors { offset, bytes, fua, .. }, Some(block)) => {
                let first = (*offset / SECTOR_SIZE) as u16;
                let count = (bytes.len() / SECTOR_SIZE as usize) as u16;
                write(SectorRange { block, first, count }, value, *fua)
            }
            (GroupOperation::Flush, _) => Access::Flush,
            _ => unreachable!("clients write to no snapshot, and send no block status requests"),
        }
    }
}

const fn sectors_of(block: u32, pages: PageRange) -> SectorRange {
    SectorRange { block, first: pages.first * SECTORS_PER_PAGE, count: pages.count * SECTORS_PER_PAGE }
}
