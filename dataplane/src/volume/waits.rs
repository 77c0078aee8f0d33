//! The client requests of a shard that have no answer yet, and what each waits for.
//!
//! Statistics count a request when it ends, so they show nothing of one that hangs. `health` and `why` use this table.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use xsan_formats::error::Code;
use xsan_formats::ids::{GroupId, NodeId, VolumeId};
use xsan_formats::proto::WaitingRequest;

/// Younger requests are not reported.
const REPORTED_AFTER_NS: u64 = 300_000_000;
/// A request that ran out of time or was slowed is reported for this long. By then its repetition is a finding itself.
const ENDED_FOR_NS: u64 = 10_000_000_000;

#[derive(Clone, Copy, Debug)]
struct Entry {
    volume: VolumeId,
    since_ns: u64,
    node: NodeId,
    group: GroupId,
    /// The error of the last attempt.
    code: Option<Code>,
    /// It waits while replicas leave a crowded store.
    is_slowed: bool,
}

#[derive(Default)]
struct Table {
    slots: Vec<Option<Entry>>,
    free: Vec<usize>,
    /// The last request of each volume that ran out of time, the last one that was slowed, and when their waits ended.
    ended: BTreeMap<(VolumeId, bool), (Entry, u64)>,
}

/// Clones share the table.
#[derive(Clone, Default)]
pub struct Waits(Rc<RefCell<Table>>);

/// One part of a request. It leaves the table when this is dropped.
pub struct Wait<'a> {
    waits: &'a Waits,
    slot: usize,
}

impl Waits {
    pub fn begin(&self, volume: VolumeId, since_ns: u64) -> Wait<'_> {
        let mut table = self.0.borrow_mut();
        let slot = table.free.pop().unwrap_or_else(|| {
            table.slots.push(None);
            table.slots.len() - 1
        });
        let (node, group) = (NodeId(0), GroupId(0));
        table.slots[slot] = Some(Entry { volume, since_ns, node, group, code: None, is_slowed: false });
        Wait { waits: self, slot }
    }

    /// The oldest request of each volume for each node that it waits for, and the recent failures and delays.
    pub fn report(&self, now_ns: u64) -> Vec<WaitingRequest> {
        let mut table = self.0.borrow_mut();
        table.ended.retain(|_, (_, end_ns)| now_ns.saturating_sub(*end_ns) < ENDED_FOR_NS);
        let mut oldest = BTreeMap::new();
        for entry in table.slots.iter().flatten().filter(|entry| now_ns >= entry.since_ns + REPORTED_AFTER_NS)
        {
            let (first, count) = oldest.entry((entry.volume, entry.node)).or_insert((entry, 0));
            *count += 1;
            if entry.since_ns < first.since_ns {
                *first = entry;
            }
        }
        let message = |entry: &Entry, end_ns: u64, count| WaitingRequest {
            volume: entry.volume.0,
            store: 0,
            node: entry.node.0,
            group: entry.group.0,
            waited_ms: end_ns.saturating_sub(entry.since_ns) / 1_000_000,
            code: entry.code.map_or(0, |code| code.number().into()),
            count,
            has_failed: count == 0 && !entry.is_slowed,
            is_slowed: entry.is_slowed,
        };
        let ended = table.ended.values().map(|(entry, end_ns)| message(entry, *end_ns, 0));
        oldest.into_values().map(|(entry, count)| message(entry, now_ns, count)).chain(ended).collect()
    }
}

impl Wait<'_> {
    fn change(&self, change: impl FnOnce(&mut Entry)) {
        change(
            self.waits.0.borrow_mut().slots[self.slot].as_mut().expect("the slot is taken until the drop"),
        );
    }

    /// Notes the receiver of the present attempt. Node 0: the group has no primary.
    pub fn on_sent(&self, node: NodeId, group: GroupId) {
        self.change(|entry| (entry.node, entry.group, entry.is_slowed) = (node, group, false));
    }

    pub fn on_refused(&self, code: Code) {
        self.change(|entry| entry.code = Some(code));
    }

    pub fn on_timeout(&self, now_ns: u64) {
        self.remember(now_ns, |_| {});
    }

    /// The write waits until `end_ns` for replicas that leave. Each such wait is short, but a guest's queue adds them up.
    pub fn on_slowed(&self, end_ns: u64) {
        self.change(|entry| entry.is_slowed = true);
        // The record is only a mark. With a duration, it would count as a request that still waits.
        self.remember(end_ns, |entry| entry.since_ns = end_ns);
    }

    fn remember(&self, end_ns: u64, change: impl FnOnce(&mut Entry)) {
        let mut table = self.waits.0.borrow_mut();
        let mut entry = table.slots[self.slot].expect("the slot is taken until the drop");
        change(&mut entry);
        table.ended.insert((entry.volume, entry.is_slowed), (entry, end_ns));
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let mut table = self.waits.0.borrow_mut();
        table.slots[self.slot] = None;
        table.free.push(self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn the_oldest_request_is_reported_until_a_while_after_its_failure() {
        let waits = Waits::default();
        let [old, young, fresh] = [0, 5, 12].map(|since| waits.begin(VolumeId(1), since * SECOND));
        [&old, &young, &fresh].into_iter().for_each(|wait| wait.on_sent(NodeId(3), GroupId(7)));
        old.on_refused(Code::GroupInactive);
        let brief = |seconds| {
            let report = waits.report(seconds * SECOND).into_iter();
            Vec::from_iter(report.map(|wait| (wait.node, wait.waited_ms, wait.count, wait.has_failed)))
        };
        assert_eq!(brief(12), [(3, 12_000, 2, false)]);
        old.on_timeout(30 * SECOND);
        drop((old, young, fresh));
        assert_eq!(brief(39), [(3, 30_000, 0, true)]);
        assert_eq!(brief(40), []);
    }

    #[test]
    fn a_slowed_write_is_reported_after_its_answer_and_not_as_a_failure() {
        let waits = Waits::default();
        waits.begin(VolumeId(1), SECOND).on_slowed(3 * SECOND);
        let report = waits.report(12 * SECOND);
        assert!(matches!(
            report[..],
            [WaitingRequest { waited_ms: 0, is_slowed: true, has_failed: false, .. }]
        ));
        assert_eq!(waits.report(13 * SECOND), []);
    }
}
