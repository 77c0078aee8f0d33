//! The transport of this shard's volumes: it passes their requests to the shard's next turn.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use xsan_formats::error::{Code, Retry};
use xsan_formats::ids::{GroupId, MapVersion, NodeId, PoolId, ShardIndex, VolumeId};
use xsan_formats::limits::IO_TIMEOUT;
use xsan_formats::map::{Durability, Volume};

use super::{Admissions, Event, Handle, Identity, Message, Opened, Opens};
use crate::disk::os;
use crate::replication::{GroupOperation, Origin, Request, RequestId};
use crate::stats::slow::SlowLog;
use crate::stats::volumes::{Operation, PartTimes};
use crate::stats::{Counter, Stage, Stats};
use crate::volume::pending::PendingRequest;
use crate::volume::request::{Opener, Refusal};
use crate::volume::{Decision, ShardMap, Target, Transport, wire};

/// Interval of attempts to attach a volume while the control plane has no leader.
const OPEN_RETRY: Duration = Duration::from_millis(100);
/// Interval of checks whether the map contains an attached volume.
const MAP_WAIT: Duration = Duration::from_millis(2);
/// The control plane decides on a guest within 10 s. This limit is for a control process that hangs.
const ADMISSION_WAIT: Duration = Duration::from_secs(12);

pub struct ShardTransport {
    pub identity: Rc<Identity>,
    pub handle: Handle,
    pub opens: Opens,
    pub admissions: Admissions,
    pub stats: Rc<RefCell<Stats>>,
    pub slow: SlowLog,
    pub lease_until_ns: Arc<AtomicU64>,
}

impl Transport for ShardTransport {
    fn map(&self) -> ShardMap {
        self.handle.map()
    }

    fn send(&self, number: u64, to: Target, durability: Durability, operation: GroupOperation) {
        let id = RequestId { origin: Origin::Shard(self.identity.shard), number };
        let Target { group, epoch, urgency, .. } = to;
        let request = Request { id, group, epoch, durability, operation, urgency, buffer: None };
        self.handle.push(if to.node != self.identity.node {
            Event::Send { number, peer: (to.node, to.shard), frame: wire::request_frame(&request) }
        } else if to.shard != self.identity.shard {
            Event::SendMessage(to.shard, Message::Request(Box::new(request)))
        } else {
            Event::Request(request.into())
        });
    }

    fn send_flush(&self, number: u64, node: NodeId, shard: ShardIndex, pool: PoolId) {
        self.handle.push(if node != self.identity.node {
            Event::Send {
                number,
                peer: (node, shard),
                frame: wire::flush_frame(number, GroupId::new(pool, 0)),
            }
        } else if shard != self.identity.shard {
            Event::SendMessage(shard, Message::Flush { number, pool })
        } else {
            Event::Message(shard, Message::Flush { number, pool })
        });
    }

    fn node(&self) -> NodeId {
        self.identity.node
    }

    fn open(&self, name: &str, opener: Opener) -> Decision<Volume> {
        let wanted = (name.to_owned(), opener);
        Box::pin(open(self.handle.clone(), self.opens.clone(), wanted, IO_TIMEOUT))
    }

    fn begin_writing(&self, volume: VolumeId, opener: Opener) -> Decision<()> {
        let (handle, admissions) = (self.handle.clone(), self.admissions.clone());
        let counted = Message::CountWriter { volume, owner: opener.owner.clone(), begins: true };
        handle.push(Event::SendMessage(ShardIndex(0), counted));
        let tries = async move {
            loop {
                let ((number, call), opener) = (admissions.start(()), opener.clone());
                handle
                    .push(Event::SendMessage(ShardIndex(0), Message::AdmitWriter { number, volume, opener }));
                match call.await? {
                    Err(refusal) if refusal.code.retry() != Retry::Never => {
                        monoio::time::sleep(OPEN_RETRY).await
                    }
                    result => return result,
                }
            }
        };
        Box::pin(async {
            monoio::time::timeout(IO_TIMEOUT, tries).await.unwrap_or(Err(Code::Timeout.into()))
        })
    }

    fn end_writing(&self, volume: VolumeId, owner: &str) {
        let ended = Message::CountWriter { volume, owner: owner.to_owned(), begins: false };
        self.handle.push(Event::SendMessage(ShardIndex(0), ended));
    }

    fn admit_guest(&self, volume: VolumeId, opener: Opener) -> Decision<()> {
        let (number, call) = self.admissions.start(());
        self.handle.push(Event::SendMessage(ShardIndex(0), Message::Admit { number, volume, opener }));
        Box::pin(async { monoio::time::timeout(ADMISSION_WAIT, call).await.unwrap_or(Err(Code::Timeout))? })
    }

    fn close(&self, volume: VolumeId) {
        close(&self.handle, volume);
    }

    fn now_ns(&self) -> u64 {
        os::boottime_ns()
    }

    fn has_lease(&self) -> bool {
        self.now_ns() < self.lease_until_ns.load(Ordering::Acquire)
    }

    fn observe(&self, volume: VolumeId, stage: Stage, bytes: u64, ns: u64) {
        let mut stats = self.stats.borrow_mut();
        stats.record(stage, ns);
        let (operation, bytes) = match stage {
            Stage::Read => (Operation::Read, bytes),
            Stage::Write => (Operation::Write, bytes),
            Stage::Zero => (Operation::Write, 0),
            Stage::Flush => (Operation::Flush, 0),
            _ => return,
        };
        let counter =
            if operation == Operation::Read { Counter::ClientReadBytes } else { Counter::ClientWrittenBytes };
        stats.add(counter, bytes);
        stats.volumes.record(volume, operation, bytes, ns);
    }

    fn observe_limited(&self, volume: VolumeId, ns: u64) {
        self.stats.borrow_mut().volumes.record_limited(volume, ns);
    }

    fn observe_failure(&self, volume: VolumeId, code: Code) {
        let mut stats = self.stats.borrow_mut();
        stats.add(Counter::FailedRequests, 1);
        stats.volumes.record_failure(volume);
        if code == Code::StorageFull {
            stats.volumes.record_full(volume, self.now_ns());
        }
    }

    fn observe_part(&self, volume: VolumeId, part: &PartTimes) {
        self.stats.borrow_mut().volumes.record_part(volume, part);
        if SlowLog::is_slow(part) {
            self.slow.add(&self.map(), volume, part, self.now_ns());
        }
    }
}

fn close(handle: &Handle, volume: VolumeId) {
    handle.push(Event::SendMessage(ShardIndex(0), Message::Close(volume)));
}

/// Attaches a volume within `limit`. The control process may hang or have no leader for any time.
async fn open(
    handle: Handle,
    opens: Opens,
    (name, opener): (String, Opener),
    limit: Duration,
) -> Result<Volume, Refusal> {
    let deadline_ns = os::boottime_ns() + limit.as_nanos() as u64;
    let tries = async {
        loop {
            let (number, call) = opens.start(());
            let (name, opener) = (name.clone(), opener.clone());
            handle.push(Event::SendMessage(ShardIndex(0), Message::Open { number, name, opener }));
            match (Opening { handle: &handle, call }).answer().await {
                Ok((attached, version)) => {
                    while handle.map().version < version {
                        monoio::time::sleep(MAP_WAIT).await;
                    }
                    return Ok(attached.keep());
                }
                Err(refusal) if refusal.code.retry() == Retry::Never || os::boottime_ns() >= deadline_ns => {
                    return Err(refusal);
                }
                Err(_) => monoio::time::sleep(OPEN_RETRY).await,
            }
        }
    };
    monoio::time::timeout(limit, tries).await.unwrap_or(Err(Code::Timeout.into()))
}

/// Handles the answer to an attach. If its client no longer waits, the volume is closed again.
pub fn on_opened(handle: &Handle, opens: &Opens, number: u64, result: Result<Opened, Refusal>) {
    if let Some(Ok(Ok(late))) = opens.offer(number, Ok(result)) {
        close(handle, late.0.id);
    }
}

/// An attach in progress. If it is dropped with an unused answer, it closes the volume.
struct Opening<'a> {
    handle: &'a Handle,
    call: PendingRequest<(), Result<Opened, Refusal>>,
}

impl<'a> Opening<'a> {
    async fn answer(mut self) -> Result<(Attached<'a>, MapVersion), Refusal> {
        let (volume, version) = *(&mut self.call).await??;
        Ok((Attached { handle: self.handle, volume: Some(volume) }, version))
    }
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        if let Some(Ok(Ok(opened))) = self.call.take() {
            close(self.handle, opened.0.id);
        }
    }
}

/// An attached volume that is closed when dropped, unless `keep` is called.
struct Attached<'a> {
    handle: &'a Handle,
    volume: Option<Volume>,
}

impl Attached<'_> {
    fn keep(mut self) -> Volume {
        self.volume.take().expect("`keep` runs once")
    }
}

impl Drop for Attached<'_> {
    fn drop(&mut self) {
        if let Some(volume) = &self.volume {
            close(self.handle, volume.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;

    use xsan_formats::ids::{Lineage, VolumeHandle};

    use super::*;
    use crate::disk::driver::Driver;
    use crate::disk::runtime::{Runtime, spawn};

    const LIMIT: Duration = Duration::from_millis(150);

    fn opened(version: u64) -> Opened {
        let volume = Volume {
            id: VolumeId(7),
            name: "disk".to_owned(),
            lineage: Lineage(1),
            handle: VolumeHandle::FIRST,
            size_bytes: 1 << 30,
            pool: PoolId(1),
            durability: Durability::OnFlush,
            policy: String::new(),
            created_unix_ms: 0,
            attached_nodes: Vec::new(),
            limits: Default::default(),
            ..Volume::default()
        };
        Box::new((volume, MapVersion(version)))
    }

    /// The requests sent to shard 0: the numbers of opens, and the number of closed volumes.
    fn asked(handle: &Handle) -> (Vec<u64>, usize) {
        let (mut opens, mut closes) = (Vec::new(), 0);
        for event in handle.0.events.borrow_mut().drain(..) {
            match event {
                Event::SendMessage(_, Message::Open { number, .. }) => opens.push(number),
                Event::SendMessage(_, Message::Close(VolumeId(7))) => closes += 1,
                _ => panic!("an unexpected request was sent"),
            }
        }
        (opens, closes)
    }

    fn run<F: Future>(work: F) -> F::Output {
        Runtime::new(Driver::IoUring).unwrap().block_on(work)
    }

    /// The control process accepted an attach and never answered, and the client waited for ever.
    #[test]
    fn an_attach_ends_in_time_and_a_late_answer_closes_the_volume() {
        run(async {
            let (handle, opens) = (Handle::new(), Opens::default());
            let ended = open(handle.clone(), opens.clone(), ("disk".to_owned(), Opener::default()), LIMIT);
            let ended = monoio::time::timeout(10 * LIMIT, ended).await.expect("an attach has a time limit");
            assert_eq!(ended.unwrap_err().code, Code::Timeout);
            let (asked_opens, closes) = asked(&handle);
            assert_eq!((asked_opens.len(), closes, opens.count()), (1, 0, 0));
            on_opened(&handle, &opens, asked_opens[0], Ok(opened(0)));
            assert_eq!(asked(&handle), (vec![], 1));
            on_opened(&handle, &opens, asked_opens[0], Err(Code::NotFound.into()));
            assert_eq!(asked(&handle), (vec![], 0));
        });
    }

    #[test]
    fn an_attach_that_is_answered_in_time_is_kept() {
        run(async {
            let (handle, opens) = (Handle::new(), Opens::default());
            let ended =
                spawn(open(handle.clone(), opens.clone(), ("disk".to_owned(), Opener::default()), LIMIT));
            monoio::time::sleep(LIMIT / 10).await;
            on_opened(&handle, &opens, asked(&handle).0[0], Ok(opened(0)));
            assert_eq!(ended.await.unwrap().id, VolumeId(7));
            assert_eq!(asked(&handle), (vec![], 0));
        });
    }

    #[test]
    fn an_attach_is_undone_if_its_map_does_not_arrive() {
        run(async {
            let (handle, opens) = (Handle::new(), Opens::default());
            let ended =
                spawn(open(handle.clone(), opens.clone(), ("disk".to_owned(), Opener::default()), LIMIT));
            monoio::time::sleep(LIMIT / 10).await;
            on_opened(&handle, &opens, asked(&handle).0[0], Ok(opened(9)));
            let ended = monoio::time::timeout(10 * LIMIT, ended).await.expect("an attach has a time limit");
            assert_eq!(ended.unwrap_err().code, Code::Timeout);
            assert_eq!(asked(&handle), (vec![], 1));
        });
    }

    #[test]
    fn an_attach_that_is_dropped_with_its_answer_is_undone() {
        run(async {
            let (handle, opens) = (Handle::new(), Opens::default());
            let (number, call) = opens.start(());
            let opening = Opening { handle: &handle, call };
            on_opened(&handle, &opens, number, Ok(opened(0)));
            assert_eq!(asked(&handle), (vec![], 0));
            drop(opening);
            assert_eq!(asked(&handle), (vec![], 1));
        });
    }
}
