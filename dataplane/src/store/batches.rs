//! Writes the queued records as one batch of the journal, and applies them when that batch is complete.
//!
//! `engine` calls it at the end of a turn, and for each completion of a batch.

use smallvec::SmallVec;
use xsan_formats::ids::{GroupId, Seq};

use super::cold::{pages_of_push, previous_of_push, reservation_of_push};
use super::engine::Store;
use super::group::Group;
use super::index::Change;
use super::interleave::is_sparse;
use super::journal::{BatchRecord, Item, Queued};
use super::operations::DeviceOperation;
use super::relog::RelogPlace;
use super::{Record, StoreEvent, departures};
use crate::group_map::GroupMap;
use crate::io::DeviceRole;

impl Store {
    pub(super) fn issue_batch(&mut self) {
        let groups = &mut self.groups;
        let batch = self.journal.next_batch(self.pool, |queued, position, data_position| {
            place(groups, queued, position, data_position)
        });
        let Some(batch) = batch else { return };
        self.counters.written_journal_bytes += batch.bytes as u64;
        self.counters.entry_bytes += batch.data_bytes as u64;
        let position = batch.position;
        let (device, offset) = (self.layout.journal_device, self.layout.journal_offset(position));
        self.operations.write(DeviceOperation::Batch { position }, device, offset, batch.parts);
        for (unit, bytes) in batch.placed {
            assert!(!self.units.is_free(unit), "placed data goes to a unit that was allocated for it");
            self.counters.written_capacity_bytes += bytes.len() as u64;
            self.placing.unflushed_bytes += bytes.len() as u64;
            let offset = self.layout.unit_offset(unit);
            self.operations.write(
                DeviceOperation::Batch { position },
                DeviceRole::Capacity,
                offset,
                vec![bytes],
            );
        }
    }

    pub(super) fn on_batch(&mut self, position: u64) {
        // A batch has records of few groups, so searching a list is faster than a map.
        let mut durable = SmallVec::<(GroupId, Seq), 32>::new();
        let (groups, index, events) = (&mut self.groups, &mut self.index, &mut self.events);
        let (reservations, mut relearned) = (&mut self.reservations, false);
        let (payloads, pool) = (&mut self.payloads, self.pool);
        let (mut relogged, mut ended) = (Vec::new(), false);
        let placing = &mut self.placing;
        let (arrivals, policies, now_ns) = (&mut self.packer.arrivals, &self.policies, self.now_ns);
        self.journal.on_written(position, |record| match record {
            BatchRecord::Entry { group, seq, reset_count } => {
                let state = groups.get_mut(&group).expect("a group with entries in flight is kept");
                if state.reset_count != reset_count {
                    return;
                }
                let entry = state.entry_mut(seq).expect("an entry is not applied before it is durable");
                assert!(!entry.durable, "an entry becomes durable once");
                entry.durable = true;
                if seq <= state.acknowledged {
                    state.apply_ready(group, index, reservations, |change, bytes, replaced| {
                        arrivals.on_entry(policies, change, now_ns);
                        payloads.keep(change, bytes, replaced, pool);
                    });
                }
                match durable.iter_mut().rev().find(|(of, _)| *of == group) {
                    Some((_, newest)) => *newest = seq,
                    None => durable.push((group, seq)),
                }
            }
            BatchRecord::Relog { group, relog, place } => {
                let state = groups.get_mut(&group).expect("a group with entries in flight is kept");
                if state.on_copy_durable(relog, place) {
                    relogged.push(group);
                }
            }
            BatchRecord::Relogged { group, relog } => {
                let state = groups.get_mut(&group).expect("a group with entries in flight is kept");
                state.on_relog_end_durable(relog);
                ended = true;
            }
            BatchRecord::Push {
                token,
                position,
                group,
                key,
                pages,
                version,
                as_of,
                stub_checksum,
                reset_count,
                data,
                units,
            } => {
                let state = groups.get_mut(&group).expect("a group with pushes in flight is kept");
                if state.reset_count == reset_count {
                    state.acknowledged = state.acknowledged.max(as_of);
                    state.apply_ready(group, index, reservations, |change, bytes, replaced| {
                        arrivals.on_entry(policies, change, now_ns);
                        payloads.keep(change, bytes, replaced, pool);
                    });
                }
                let data = data.as_ref().map(|(position, checksums)| (*position, &checksums[..]));
                if data.is_some() {
                    reservations.release(group, key, reservation_of_push(group, pages.first_unit()));
                }
                let (previous_first, previous_last) = previous_of_push(version, stub_checksum);
                let change = Change {
                    position,
                    push: true,
                    group,
                    key,
                    pages,
                    version,
                    previous_first,
                    previous_last,
                    data,
                    units: &units,
                };
                index.apply(&change);
                payloads.keep(&change, None, &index.replaced, pool);
                if data.is_some() && (policies.has_compression() || is_sparse(change.version)) {
                    let fragment = index.get(group, key).and_then(|block| block.fragment(pages.first_unit()));
                    let pages = fragment.map_or(pages, |(_, cell)| cell);
                    arrivals.note(policies, (group, key), (pages, is_sparse(change.version)), now_ns);
                }
                events.push(StoreEvent::Pushed { token });
            }
            BatchRecord::Reset { position, group, last, reset_count } => {
                let state = groups.get_mut(&group).expect("the group was created when the reset was queued");
                let units = state.on_reset_durable(position, last, reset_count);
                placing.drop_units(group, position, &units);
                if group != departures::GROUP {
                    events.push(StoreEvent::Reset { group });
                    (relearned, ended) = (true, true);
                }
            }
        });
        if self.flushes.write_through().journal {
            self.journal.on_flushed(self.journal.durable);
            self.placing.unflushed_bytes = 0;
        }
        if relearned && self.damaged {
            self.damaged = self.groups.values().any(|group| group.damaged);
        }
        if ended {
            self.relog_schedule.look_now();
        }
        relogged.into_iter().for_each(|group| self.end_relog(group));
        self.events.extend(durable.iter().map(|&(group, seq)| StoreEvent::Durable { group, seq }));
    }
}

/// Records the journal position of a queued record that is now in a batch.
fn place(
    groups: &mut GroupMap<Box<Group>>,
    queued: &Queued,
    position: u64,
    data_position: u64,
) -> BatchRecord {
    let reset_count = queued.reset_count;
    match &queued.item {
        Item::Relog(entry, relog) => {
            let place = RelogPlace { seq: entry.version.seq, position, data_position };
            BatchRecord::Relog { group: entry.group, relog: *relog, place }
        }
        Item::Relogged { group, relog, .. } => BatchRecord::Relogged { group: *group, relog: *relog },
        Item::Record(Record::Entry(entry)) => {
            let state =
                groups.get_mut(&entry.group).expect("the group was created when the entry was queued");
            if state.reset_count == reset_count {
                let pending = state.entry_mut(entry.version.seq).expect("a queued entry is pending");
                pending.position = position;
                pending.data_position = data_position;
            }
            BatchRecord::Entry { group: entry.group, seq: entry.version.seq, reset_count }
        }
        Item::Record(Record::Push {
            token, group, key, unit, version, as_of, data, stub_checksum, ..
        }) => BatchRecord::Push {
            token: *token,
            position,
            group: *group,
            key: *key,
            pages: pages_of_push(*group, *unit),
            stub_checksum: *stub_checksum,
            version: *version,
            as_of: *as_of,
            reset_count,
            data: data.as_ref().map(|data| (data_position, data.checksums.clone())),
            units: queued.units.clone(),
        },
        Item::Record(Record::Reset { group, last }) => {
            BatchRecord::Reset { position, group: *group, last: *last, reset_count }
        }
    }
}
