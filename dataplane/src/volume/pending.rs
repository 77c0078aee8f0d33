//! Pending requests: sent to primaries or to the control plane, and not yet answered.
//!
//! `volume` starts and awaits them, and `shard` completes them. Local to one shard.
//! A request's number carries a generation, so a late answer to a dropped request is ignored.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use xsan_formats::error::Code;
use xsan_formats::ids::{GroupId, Incarnation, NodeId};
use xsan_formats::map::ClusterMap;

use crate::replication::{Reply, Served};

/// The answer to a pending request.
#[derive(Debug)]
pub enum Answer {
    Reply(Reply, Served),
    /// The groups that a flush of a pool covered.
    Flushed(Vec<GroupId>),
}

/// The receiver of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// The primary of a group, in one incarnation of its node's data process.
    /// `read_ns`: the start of a read that another member may serve if it is late.
    Primary { node: NodeId, incarnation: Incarnation, group: GroupId, read_ns: Option<u64> },
    /// All groups of a pool that a shard of this node leads, for a flush. `group` is one of those that it needs.
    Pool { node: NodeId, incarnation: Incarnation, group: GroupId },
    /// A member that is not the primary, for a read that began at this time.
    Local { node: NodeId, since_ns: u64 },
}

enum Slot<D, A> {
    Free,
    Waiting { destination: D, waker: Option<Waker>, is_late: bool },
    Done(Result<A, Code>),
}

struct Table<D, A> {
    slots: Vec<(u32, Slot<D, A>)>,
    free: Vec<u32>,
}

/// Requests to destinations `D` that are answered with `A`. The shard's tasks share this handle.
pub struct PendingRequests<D = Destination, A = Answer>(Rc<RefCell<Table<D, A>>>);

impl<D, A> Default for PendingRequests<D, A> {
    fn default() -> Self {
        Self(Rc::new(RefCell::new(Table { slots: Vec::new(), free: Vec::new() })))
    }
}

impl<D, A> Clone for PendingRequests<D, A> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<D, A> PendingRequests<D, A> {
    /// Registers a new request. Returns its number, which the request carries, and the future of its answer.
    pub fn start(&self, destination: D) -> (u64, PendingRequest<D, A>) {
        let mut table = self.0.borrow_mut();
        let index = table.free.pop().unwrap_or_else(|| {
            table.slots.push((0, Slot::Free));
            (table.slots.len() - 1) as u32
        });
        let (generation, slot) = &mut table.slots[index as usize];
        assert!(matches!(slot, Slot::Free));
        *slot = Slot::Waiting { destination, waker: None, is_late: false };
        let number = u64::from(*generation) << 32 | u64::from(index);
        (number, PendingRequest { pending: self.clone(), number })
    }

    /// Completes request `number` with its answer. Does nothing if the request was dropped.
    pub fn complete(&self, number: u64, result: Result<A, Code>) {
        self.offer(number, result);
    }

    /// Like [`Self::complete`], but returns the answer if no request waits for it.
    pub fn offer(&self, number: u64, result: Result<A, Code>) -> Option<Result<A, Code>> {
        let mut table = self.0.borrow_mut();
        match table.slots.get_mut(number as u32 as usize) {
            Some((generation, slot @ Slot::Waiting { .. })) if u64::from(*generation) == number >> 32 => {
                let before = std::mem::replace(slot, Slot::Done(result));
                drop(table);
                if let Slot::Waiting { waker: Some(waker), .. } = before {
                    waker.wake();
                }
                None
            }
            _ => Some(result),
        }
    }

    /// Fails all waiting requests that `lost` selects with `code`, because their answers cannot arrive.
    pub fn fail_where(&self, code: Code, mut lost: impl FnMut(&D) -> bool) {
        let mut wakers = Vec::new();
        for (_, slot) in &mut self.0.borrow_mut().slots {
            if let Slot::Waiting { destination, waker, .. } = slot
                && lost(destination)
            {
                wakers.extend(waker.take());
                *slot = Slot::Done(Err(code));
            }
        }
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Ends [`PendingRequest::unless_late`] for the selected requests. They still wait for their answers.
    pub fn mark_late(&self, is_selected: impl Fn(&D) -> bool) {
        let mut wakers = Vec::new();
        for (_, slot) in &mut self.0.borrow_mut().slots {
            if let Slot::Waiting { destination, waker, is_late: is_late @ false } = slot
                && is_selected(destination)
            {
                *is_late = true;
                wakers.extend(waker.take());
            }
        }
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Whether request `number` waits for its answer.
    pub fn is_waiting(&self, number: u64) -> bool {
        let table = self.0.borrow();
        let slot = table.slots.get(number as u32 as usize);
        matches!(slot, Some((generation, Slot::Waiting { .. })) if u64::from(*generation) == number >> 32)
    }

    /// Number of requests that have not been dropped.
    pub fn count(&self) -> usize {
        let table = self.0.borrow();
        table.slots.len() - table.free.len()
    }
}

impl PendingRequests {
    /// Fails requests whose destination can no longer carry them out, according to `map`.
    ///
    /// - A request to a group fails when the group has another primary.
    ///   The old primary can answer only with an error: its lease has ended or it has taken the new epoch.
    /// - A request to a primary that stays is never dropped.
    ///   It would be sent a second time, and its first copy could land late.
    /// - A flush of a pool fails alike, because its node may be out of reach. Flushes may be repeated.
    /// - A local read always fails. Its replica may have left the group because its device hangs.
    pub fn on_map(&self, map: &ClusterMap) {
        let runs = |node, incarnation| {
            let data = map.nodes.get(&node).and_then(|node| node.data.as_ref());
            data.is_some_and(|data| data.incarnation == incarnation)
        };
        self.fail_where(Code::StaleEpoch, |destination| match *destination {
            Destination::Primary { node, incarnation, group, .. }
            | Destination::Pool { node, incarnation, group } => {
                !runs(node, incarnation) || map.route(group).is_none_or(|(primary, ..)| primary != node)
            }
            Destination::Local { .. } => true,
        });
    }
}

/// The future of one answer. Dropping it drops the request.
pub struct PendingRequest<D = Destination, A = Answer> {
    pending: PendingRequests<D, A>,
    number: u64,
}

impl<D, A> PendingRequest<D, A> {
    /// Takes the answer if it has arrived and the future has not returned it.
    pub fn take(&mut self) -> Option<Result<A, Code>> {
        let mut table = self.pending.0.borrow_mut();
        match &mut table.slots[self.number as u32 as usize].1 {
            Slot::Done(result) => Some(std::mem::replace(result, Err(Code::Internal))),
            _ => None,
        }
    }

    /// Waits for the answer. `None`: the request was marked as late before.
    pub fn unless_late(&mut self) -> impl Future<Output = Option<Result<A, Code>>> {
        std::future::poll_fn(|context| match Pin::new(&mut *self).poll(context) {
            Poll::Pending => match self.pending.0.borrow().slots[self.number as u32 as usize].1 {
                Slot::Waiting { is_late: true, .. } => Poll::Ready(None),
                _ => Poll::Pending,
            },
            answer => answer.map(Some),
        })
    }
}

impl<D, A> Future for PendingRequest<D, A> {
    type Output = Result<A, Code>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(result) = self.take() {
            return Poll::Ready(result);
        }
        let mut table = self.pending.0.borrow_mut();
        match &mut table.slots[self.number as u32 as usize].1 {
            Slot::Waiting { waker, .. } => *waker = Some(context.waker().clone()),
            _ => unreachable!("a pending request keeps its slot until it is dropped"),
        }
        Poll::Pending
    }
}

impl<D, A> Drop for PendingRequest<D, A> {
    fn drop(&mut self) {
        let mut table = self.pending.0.borrow_mut();
        let index = self.number as u32;
        let (generation, slot) = &mut table.slots[index as usize];
        *generation = generation.wrapping_add(1);
        *slot = Slot::Free;
        table.free.push(index);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use xsan_formats::ids::{BootId, Epoch, Lineage, MapVersion};
    use xsan_formats::map::{Group, Member, Store};

    use super::*;
    use crate::testing::node_of_map;

    const DESTINATION: Destination = Destination::Primary {
        node: NodeId(1),
        incarnation: Incarnation(7),
        group: GroupId(3),
        read_ns: None,
    };

    fn poll(request: &mut PendingRequest) -> Poll<Result<Answer, Code>> {
        Pin::new(request).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn an_answer_reaches_its_request_once() {
        let pending = PendingRequests::default();
        let (number, mut request) = pending.start(DESTINATION);
        assert!(poll(&mut request).is_pending());
        assert!(pending.offer(number, Ok(Answer::Reply(Reply::Done, Served::default()))).is_none());
        assert!(!pending.is_waiting(number));
        assert!(pending.offer(number, Err(Code::Busy)).is_some());
        assert!(matches!(poll(&mut request), Poll::Ready(Ok(Answer::Reply(Reply::Done, _)))));
    }

    #[test]
    fn an_answer_to_a_dropped_request_is_ignored() {
        let pending = PendingRequests::default();
        let (old, request) = pending.start(DESTINATION);
        drop(request);
        let (new, mut request) = pending.start(DESTINATION);
        assert_ne!(old, new);
        assert!(pending.is_waiting(new) && !pending.is_waiting(old));
        assert!(pending.offer(old, Ok(Answer::Reply(Reply::Done, Served::default()))).is_some());
        assert!(poll(&mut request).is_pending());
        assert_eq!(pending.count(), 1);
    }

    fn map(primary: NodeId) -> ClusterMap {
        let node = node_of_map(NodeId(1), Incarnation(7), vec![Store::default()]);
        let id = GroupId(3);
        let (store, incarnation, boot_id) = (Store::default().id, Incarnation(7), BootId(1));
        let member = Member { node: primary, store, incarnation, boot_id, learner: false, damaged: false };
        let (members, former, dropped) = (vec![member], Vec::new(), Vec::new());
        let group = Group {
            id,
            epoch: Epoch(1),
            primary: Some(primary),
            members,
            former,
            dropped,
            lost_in: MapVersion(0),
            emptied_below: Lineage(0),
            keepers: Vec::new(),
        };
        ClusterMap {
            nodes: [(NodeId(1), node)].into_iter().collect(),
            groups: [(id, group)].into_iter().collect(),
            ..ClusterMap::default()
        }
    }

    /// A flush at a node that was cut off waited 10 s, until its connection broke.
    /// The cluster map had named another primary long before.
    #[test]
    fn a_flush_at_a_node_without_primaries_fails() {
        let pending = PendingRequests::default();
        let (_, mut flush) = pending.start(Destination::Pool {
            node: NodeId(1),
            incarnation: Incarnation(7),
            group: GroupId(3),
        });
        pending.on_map(&map(NodeId(1)));
        assert!(poll(&mut flush).is_pending());
        pending.on_map(&map(NodeId(2)));
        assert!(matches!(poll(&mut flush), Poll::Ready(Err(Code::StaleEpoch))));
    }

    #[test]
    fn a_lost_connection_fails_only_its_own_requests() {
        let pending = PendingRequests::default();
        let (_, mut lost) = pending.start(DESTINATION);
        let (_, mut kept) = pending.start(Destination::Local { node: NodeId(1), since_ns: 0 });
        pending.fail_where(Code::GroupInactive, |destination| *destination == DESTINATION);
        assert!(matches!(poll(&mut lost), Poll::Ready(Err(Code::GroupInactive))));
        assert!(poll(&mut kept).is_pending());
    }
}
