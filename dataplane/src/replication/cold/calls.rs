//! Calls: the requests of this shard that keepers have not answered yet, and the keepers that are silent or full.
//!
//! A fragment that a full journal refuses is sent again from here. So its batch keeps its turn, which slows cooling
//! down to the slowest keeper. Repeating whole batches would fill the other journals too, and hardly any would end.
//!
//! Invariant: each unit of a call gets exactly one final answer, at the latest `TIMEOUT_NS` after its last sending.

use std::collections::BTreeMap;

use xsan_formats::cold::{FragmentGroup, Keeper};
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, GroupId, NodeId, StoreId, Version};
use xsan_formats::map::Room;
use xsan_formats::units::PageRange;
use xsan_formats::wire::fragments::FragmentPart;
use xsan_formats::wire::header::Opcode;
use zerocopy::IntoBytes;

use super::Layout;
use crate::disk::buffers::Claim;
use crate::net::frame::{Frame, Meta};
use crate::replication::context::Context;
use crate::replication::{Action, frames};
use crate::store::PageData;

/// A read decodes instead of waiting after `LATE_FACTOR` times the mean time of reads, within these bounds.
/// With a fixed time, keepers that are all overloaded would get k times the reads.
const LATE_NS: (u64, u64) = (200_000_000, 2_000_000_000);
const LATE_FACTOR: u64 = 3;
/// Each answer has this part in the mean.
const MEAN_PART: u64 = 16;
const TIMEOUT_NS: u64 = 5_000_000_000;
/// For this long, a full journal makes a fragment wait instead of fail.
const RESEND_NS: u64 = 5_000_000_000;
/// Reads avoid a late or silent keeper for this long, unless it answers.
const AVOIDED_NS: u64 = 5_000_000_000;
/// A full keeper gets no further fragments for this long.
const FULL_NS: u64 = 500_000_000;
/// A keeper without a spare slot gets no further blocks for this long.
const CROWDED_NS: u64 = 10_000_000_000;

/// The receiver of a call's answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    Read(u64),
    /// An audit or a sweep. Each has a number of its own.
    Task(GroupId, u64),
}

#[derive(Debug)]
struct Call {
    caller: Caller,
    keeper: Keeper,
    index: usize,
    /// The keeper's store also has a replica of the group.
    is_member: bool,
    /// The list in the request.
    parts: Vec<FragmentPart>,
    /// A bit for each unit without an answer.
    awaited: u64,
    sent_ns: u64,
    deadline_ns: u64,
    is_late: bool,
    /// The request, if it stores a fragment.
    put: Option<Box<Frame>>,
    resend_ns: Option<u64>,
}

/// An answer for some units of a call.
#[derive(Debug)]
pub(super) struct Answer {
    pub caller: Caller,
    pub number: u64,
    /// The index of the keeper in the caller's layout.
    pub keeper: usize,
    pub units: u64,
    /// The entries of these units in the list of the request.
    pub parts: Vec<FragmentPart>,
    /// `None`: the keeper is late, and another answer follows.
    pub result: Option<Result<Frame, Code>>,
}

impl Call {
    fn answer(&self, number: u64, units: u64, result: Option<Result<Frame, Code>>) -> Answer {
        let parts = self.parts.iter().copied().filter(|part| units >> part.unit() & 1 == 1).collect();
        Answer { caller: self.caller, number, keeper: self.index, units, parts, result }
    }
}

/// The sender, keeper and block of a call.
#[derive(Clone, Copy)]
pub(super) struct Address<'a> {
    pub caller: Caller,
    pub layout: &'a Layout,
    pub keeper: usize,
    pub key: BlockKey,
}

impl Address<'_> {
    pub fn frame(&self, opcode: Opcode) -> Frame {
        let (layout, keeper) = (self.layout, self.layout.keepers[self.keeper]);
        let fragments = FragmentGroup::new(layout.group, layout.code, keeper.position);
        let mut frame = frames::frame(opcode, fragments.id(), layout.epoch);
        frame.header.key = self.key;
        frame.header.set_wide(keeper.store.0);
        frame
    }
}

/// The recent trouble of a keeper's store.
#[derive(Clone, Copy, Debug)]
struct Trouble {
    at_ns: u64,
    /// A call has failed, and was not only late.
    is_silent: bool,
}

#[derive(Debug, Default)]
pub(super) struct Calls {
    open: BTreeMap<u64, Call>,
    troubles: BTreeMap<StoreId, Trouble>,
    /// The time at which each store last refused a fragment for lack of room.
    /// A store has more room for groups of which it is a member, so these count separately.
    full_ns: BTreeMap<(StoreId, bool), u64>,
    /// The time at which each store last refused a new block, for lack of a spare slot.
    crowded_ns: BTreeMap<StoreId, u64>,
    /// Stores with a full journal. They get no new batch until this time, or until they take a fragment.
    jammed_until_ns: BTreeMap<StoreId, u64>,
    mean_read_ns: u64,
}

impl Calls {
    pub fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether the last call to the store has ended without an answer.
    pub fn is_silent(&self, store: StoreId) -> bool {
        self.troubles.get(&store).is_some_and(|trouble| trouble.is_silent)
    }

    pub fn is_avoided(&self, store: StoreId, now_ns: u64) -> bool {
        self.troubles.get(&store).is_some_and(|trouble| now_ns < trouble.at_ns + AVOIDED_NS)
    }

    pub fn is_full(&self, layout: &Layout, keeper: &Keeper, now_ns: u64) -> bool {
        self.full_ns
            .get(&(keeper.store, layout.members.contains(&keeper.store)))
            .is_some_and(|at_ns| now_ns < at_ns + FULL_NS)
    }

    /// Whether the keeper has taken no fragment since it was last full.
    pub fn was_full(&self, layout: &Layout, keeper: &Keeper) -> bool {
        self.full_ns.contains_key(&(keeper.store, layout.members.contains(&keeper.store)))
    }

    pub fn is_jammed(&self, store: StoreId, now_ns: u64) -> bool {
        self.jammed_until_ns.get(&store).is_some_and(|until_ns| now_ns < *until_ns)
    }

    pub fn is_crowded(&self, store: StoreId, now_ns: u64) -> bool {
        self.crowded_ns.get(&store).is_some_and(|at_ns| now_ns < at_ns + CROWDED_NS)
    }

    /// Sends a request about these parts, or without any about the whole group. Returns its number.
    pub fn send(
        &mut self,
        context: &mut Context<'_>,
        to: Address<'_>,
        mut frame: Frame,
        parts: Vec<FragmentPart>,
    ) -> u64 {
        let (number, keeper) = (context.shared.fresh_token(), to.layout.keepers[to.keeper]);
        let awaited =
            parts.iter().map(|part| 1 << part.unit()).reduce(|all, unit| all | unit).unwrap_or(u64::MAX);
        let (caller, index, sent_ns) = (to.caller, to.keeper, context.now_ns);
        let is_member = to.layout.members.contains(&keeper.store);
        frame.header.request_id = number;
        let put = (frame.header.opcode == Opcode::PutFragment).then(|| Box::new(frame.clone()));
        self.open.insert(
            number,
            Call {
                caller,
                keeper,
                index,
                is_member,
                parts,
                awaited,
                sent_ns,
                deadline_ns: sent_ns + TIMEOUT_NS,
                is_late: false,
                put,
                resend_ns: None,
            },
        );

        context.out.push(Action::AskKeeper { node: keeper.node, store: keeper.store, frame });
        number
    }

    /// Like `send`, with the parts as the data of the frame. `None`: no buffer is free.
    pub fn send_list(
        &mut self,
        context: &mut Context<'_>,
        to: Address<'_>,
        mut frame: Frame,
        parts: Vec<FragmentPart>,
    ) -> Option<u64> {
        frame.data = Some(context.buffer_with(Claim::Replication, parts.as_bytes())?);
        Some(self.send(context, to, frame, parts))
    }

    pub fn put(
        &mut self,
        context: &mut Context<'_>,
        to: Address<'_>,
        (unit, version): (u8, Version),
        data: PageData,
        flags: u16,
    ) -> u64 {
        let part = FragmentPart::new(unit, version, PageRange::new(0, data.checksums.len() as u16));
        let (meta, checksums, data) = (Meta::Fragment(part), Some(data.checksums), Some(data.bytes));
        let mut frame = to.frame(Opcode::PutFragment).with_meta(meta).with_data(checksums, data);
        frame.header.flags = flags;
        self.send(context, to, frame, vec![part])
    }

    /// Returns `None` for a reply that is repeated or came after the timeout, and if the request is sent again.
    pub fn on_reply(&mut self, frame: Frame, now_ns: u64) -> Option<Answer> {
        let header = frame.header;
        let call = self.open.get_mut(&header.request_id)?;
        let waited_ns = now_ns.saturating_sub(call.sent_ns);
        let store = call.keeper.store;
        match (header.status, call.caller) {
            (None, Caller::Read(_)) => {
                self.mean_read_ns = (self.mean_read_ns * (MEAN_PART - 1) + waited_ns) / MEAN_PART
            }
            _ if call.put.is_none() => {}
            (None, _) => {
                self.jammed_until_ns.remove(&store);
                self.full_ns.retain(|of, at_ns| *of != (store, call.is_member) || *at_ns >= call.sent_ns);
            }
            (Some(Code::JournalFull), _) => {
                self.jammed_until_ns.insert(store, now_ns + LATE_NS.0 + waited_ns);
                if waited_ns < RESEND_NS {
                    let resend_ns = now_ns + waited_ns / 4;
                    (call.resend_ns, call.deadline_ns) = (Some(resend_ns), resend_ns + TIMEOUT_NS);
                    return None;
                }
            }
            (Some(_), _) => {}
        }
        // The data of a reply belongs to all its units, so none of them may be left out.
        if header.wide() & !call.awaited != 0 && frame.checksums.is_some() {
            return None;
        }
        if header.status == Some(Code::StorageFull) && Room::from_flags(header.flags) == Room::Crowded {
            self.crowded_ns.insert(call.keeper.store, now_ns);
        }
        self.end(header.request_id, header.wide(), header.status.map_or(Ok(frame), Err), now_ns)
    }

    fn end(&mut self, number: u64, units: u64, result: Result<Frame, Code>, now_ns: u64) -> Option<Answer> {
        let call = self.open.get_mut(&number).filter(|call| call.awaited & units != 0)?;
        let store = call.keeper.store;
        match result {
            Err(Code::KeepersUnreachable | Code::StoreFailed) => {
                self.troubles.insert(store, Trouble { at_ns: now_ns, is_silent: true });
            }
            Err(Code::StorageFull) => _ = self.full_ns.insert((store, call.is_member), now_ns),
            _ => _ = self.troubles.remove(&store),
        }
        let answer = call.answer(number, call.awaited & units, Some(result));
        call.awaited &= !units;
        if call.awaited == 0 {
            self.open.remove(&number);
        }
        Some(answer)
    }

    fn fail_where(&mut self, now_ns: u64, has_failed: impl Fn(&Call) -> bool) -> Vec<Answer> {
        let failed = self.open.iter().filter(|(_, call)| has_failed(call));
        let numbers = Vec::from_iter(failed.map(|(number, _)| *number));
        numbers
            .into_iter()
            .filter_map(|number| self.end(number, u64::MAX, Err(Code::KeepersUnreachable), now_ns))
            .collect()
    }

    pub fn on_peer_lost(&mut self, node: NodeId, now_ns: u64) -> Vec<Answer> {
        self.fail_where(now_ns, |call| call.keeper.node == node)
    }

    /// Frees the fragments of tasks that have ended, because clients need the buffers.
    pub fn forget_puts(&mut self, is_waiting: impl Fn(Caller) -> bool) {
        self.open.retain(|_, call| call.put.is_none() || is_waiting(call.caller));
    }

    /// Sends the refused fragments again whose pause is over.
    pub fn resend(&mut self, now_ns: u64, out: &mut Vec<Action>) {
        for Call { keeper, put, resend_ns, .. } in self.open.values_mut() {
            if let (Some(frame), Some(_)) = (put, resend_ns.take_if(|at_ns| now_ns >= *at_ns)) {
                out.push(Action::AskKeeper {
                    node: keeper.node,
                    store: keeper.store,
                    frame: Frame::clone(frame),
                });
            }
        }
    }

    /// Returns the calls that have timed out, and those that have become late.
    pub fn on_tick(&mut self, now_ns: u64) -> Vec<Answer> {
        let mut answers = self.fail_where(now_ns, |call| now_ns >= call.deadline_ns);
        let late_ns = (LATE_FACTOR * self.mean_read_ns).clamp(LATE_NS.0, LATE_NS.1);
        for (number, call) in self.open.iter_mut().take_while(|(_, call)| now_ns >= call.sent_ns + late_ns) {
            if std::mem::replace(&mut call.is_late, true) {
                continue;
            }
            if matches!(call.caller, Caller::Read(_)) {
                let late = Trouble { at_ns: now_ns, is_silent: false };
                self.troubles.entry(call.keeper.store).or_insert(late).at_ns = now_ns;
            }
            answers.push(call.answer(*number, call.awaited, None));
        }
        answers
    }
}

#[cfg(test)]
mod tests;
