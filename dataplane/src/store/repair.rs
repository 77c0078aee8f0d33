//! Rewrites damaged pages with data from another replica.
//!
//! A page of a packed unit cannot be rewritten in place. It goes to a plain unit, and destage unpacks the rest.
//! `arrivals` then has the unit packed again.
//!
//! Invariant: repairs and destage cycles never run at the same time.
//! So repair and destage never write the same pages, and neither the journal nor a unit is freed during a repair.

use std::collections::VecDeque;

use xsan_formats::checksum::crc32c;
use xsan_formats::ids::{BlockKey, GroupId};
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange};

use super::engine::Store;
use super::index::Place;
use super::operations::DeviceOperation;
use super::{PageData, StoreEvent};
use crate::hash::DeterministicMap;

#[derive(Debug)]
struct Repair {
    token: u64,
    group: GroupId,
    key: BlockKey,
    pages: PageRange,
    data: PageData,
    left: usize,
    /// Pages that leave their packed unit.
    unpacked: Vec<u16>,
}

#[derive(Debug, Default)]
pub struct Repairs {
    waiting: VecDeque<Repair>,
    running: DeterministicMap<u64, Repair>,
    next_repair: u64,
}

impl Repairs {
    /// Whether no repair waits or is in flight, so that destage may write.
    pub fn are_done(&self) -> bool {
        self.waiting.is_empty() && self.running.is_empty()
    }

    pub fn is_waiting(&self, group: GroupId, key: BlockKey) -> bool {
        self.waiting.iter().any(|repair| (repair.group, repair.key) == (group, key))
    }
}

impl Store {
    /// Rewrites damaged pages if `data` matches the expected checksums. Ends with `Repaired { token }`.
    ///
    /// Pages that were overwritten since are not changed.
    ///
    /// # Panics
    /// Panics if the length of `data` does not match `pages`. This is a bug in the caller.
    pub fn repair(&mut self, token: u64, group: GroupId, key: BlockKey, pages: PageRange, data: PageData) {
        assert!(data.bytes.len() == pages.bytes());
        assert!(data.checksums.len() == usize::from(pages.count));
        if !self.failed {
            self.repairs.waiting.push_back(Repair {
                token,
                group,
                key,
                pages,
                data,
                left: 0,
                unpacked: Vec::new(),
            });
        }
    }

    pub(super) fn issue_repairs(&mut self) {
        if !self.destage.is_idle() {
            return;
        }
        while let Some(mut repair) = self.repairs.waiting.pop_front() {
            let units = repair.pages.units().fold(0, |units, unit| units | 1 << unit);
            if let Some(id) = self.index.id_of(repair.group, repair.key)
                && self.index.block(id).unloaded(units) != 0
            {
                self.repairs.waiting.push_front(repair);
                return self.load_checksums(id, None);
            }
            let number = self.repairs.next_repair;
            self.repairs.next_repair += 1;
            for (index, page) in repair.pages.pages().enumerate() {
                let mut place = self.index.place(repair.group, repair.key, page);
                let Some(checksum) = place.checksum() else { continue };
                let bytes = repair.data.bytes.slice(index * PAGE_SIZE..(index + 1) * PAGE_SIZE);
                if checksum != repair.data.checksums[index] || crc32c(&bytes) != checksum {
                    continue;
                }
                if matches!(place, Place::Packed { .. }) {
                    let (units, position) = (&mut self.units, self.journal.durable);
                    let unit = (usize::from(page) / PAGES_PER_UNIT) as u8;
                    // In a store without any free unit, the page stays damaged until a later repair.
                    let Some(capacity) =
                        self.index.make_plain(repair.group, repair.key, unit, position, || units.allocate())
                    else {
                        continue;
                    };
                    place = Place::Capacity {
                        page: u64::from(capacity) * PAGES_PER_UNIT as u64
                            + u64::from(page) % PAGES_PER_UNIT as u64,
                        checksum,
                    };
                    repair.unpacked.push(page);
                }
                let (device, offset) = self.source(place).expect("a page with a checksum is on a device");
                self.operations.write(
                    DeviceOperation::Repair { repair: number },
                    device,
                    offset,
                    vec![bytes],
                );
                repair.left += 1;
            }
            self.counters.repaired_pages += repair.left as u64;
            if repair.left == 0 {
                self.events.push(StoreEvent::Repaired { token: repair.token, pages: repair.pages });
            } else {
                self.repairs.running.insert(number, repair);
            }
        }
    }

    pub(super) fn on_repair_written(&mut self, number: u64) {
        let repair =
            self.repairs.running.get_mut(&number).expect("a repair is kept until its writes complete");
        repair.left -= 1;
        if repair.left == 0 {
            let Repair { token, group, key, pages, unpacked, .. } =
                self.repairs.running.remove(&number).expect("it was found");
            self.index.on_pages_unpacked(group, key, &unpacked);
            if !unpacked.is_empty() {
                self.packer.arrivals.note(&self.policies, (group, key), (pages, false), self.now_ns);
            }
            self.index.resume_destage(group, key);
            self.events.push(StoreEvent::Repaired { token, pages });
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Repairs {
    pub fn writes_in_flight(&self) -> usize {
        self.running.values().map(|repair| repair.left).sum()
    }
}
