//! Control: shard 0's side of the link to the control process.
//!
//! The shard's turn drives it, and other shards reach it by messages. Knows no group, store or socket.
//! It passes each question of the control process to every shard and combines their reports into one answer.

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use xsan_common::rates::tenants::Tenants;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockIndex, BlockKey, GroupId, Layer, Lineage, MapVersion, ShardIndex, VolumeId};
use xsan_formats::map::{ClusterMap, MapError, Volume};
use xsan_formats::proto::link_message::Body;
use xsan_formats::proto::{self, LinkMessage};
use xsan_formats::searched::Searched;

use super::devices::{DeviceCommand, DeviceNews};
use super::link::{LinkEvent, LinkSender};
use super::message::{Message, Question, Report};
use super::usage::UsageRequests;
use crate::replication::{ScrubOrder, Weights};
use crate::stats::Stats;
use crate::volume::request::{Opener, Refusal};

/// The action that the shard must take after a link event or a message.
pub enum Outcome {
    Nothing,
    /// Ask every shard this question. The reports return with `number`.
    Ask {
        number: u64,
        question: Question,
    },
    /// Pass a newer map to every shard.
    Map(Arc<ClusterMap>),
    /// Pass the groups to scrub to every shard.
    Scrub {
        bytes_per_second: u64,
        deep_seconds: u64,
        orders: Arc<[ScrubOrder]>,
        weights: Weights,
    },
    /// Flush a volume, and answer with `Message::VolumeFlushed`.
    Flush {
        request_id: u64,
        volume: VolumeId,
    },
    /// Pass a command to the thread of the devices.
    Device(DeviceCommand),
    /// Send these messages to shards.
    Messages(Vec<(ShardIndex, Message)>),
}

/// A question that shards have not completely answered.
struct PendingQuestion {
    /// The control process's request, or `None` for the regular status.
    request_id: Option<u64>,
    waiting: usize,
    reports: Vec<Report>,
}

/// A request to open a volume that the control process has not answered.
struct Open {
    shard: ShardIndex,
    number: u64,
    name: String,
}

/// An attached volume whose client must still wait for the old sessions of the volume on this node.
///
/// The client may have reconnected after it closed an old session.
/// An old write that is still in flight could then overwrite newer writes.
struct Sweep {
    /// Number of shards that have not answered.
    waiting: usize,
    shard: ShardIndex,
    opened: Message,
}

pub struct Control {
    link: LinkSender,
    shard_count: usize,
    cluster_id: Rc<str>,
    lease_until_ns: Arc<AtomicU64>,
    tenants: Arc<Tenants>,
    next_number: u64,
    opens: HashMap<u64, Open>,
    /// Unanswered requests to admit a guest or a writer: the shard that asked, and its number for the request.
    admissions: HashMap<u64, (ShardIndex, u64)>,
    /// Number of open sessions of each volume, on all shards. Every status reports the volumes.
    /// The control process may have restarted since the last one.
    sessions: BTreeMap<VolumeId, u32>,
    /// For each volume and owner with writing sessions: its `OpenVolume::writer`, and the count of these sessions.
    writers: BTreeMap<(VolumeId, String), (u64, u32)>,
    /// The process stops. It then ends the sessions itself, and their clients may come back.
    pub is_stopping: bool,
    questions: HashMap<u64, PendingQuestion>,
    sweeps: HashMap<u64, Sweep>,
    usage: UsageRequests,
    /// Used space of every store, as last reported by its shard.
    space: BTreeMap<u64, proto::StoreSpace>,
    searched: Searched,
    /// The linked control process does not have the latest values of `space` or `searched`.
    space_pending: bool,
    /// The last map of the control process.
    map: Arc<ClusterMap>,
    /// The first parts of a change of the map.
    map_parts: Option<proto::MapChange>,
    /// The hello that lists the open stores, and the question whose status must precede it.
    /// Otherwise the node would be up with a status that has no stores.
    hello: Option<(u64, Box<proto::DataHello>)>,
    caches: Vec<proto::CacheStatus>,
    keys: Option<proto::KeyStatus>,
}

fn open_volume(name: String, Opener { owner, pid, tcp_ends, is_unprivileged }: Opener, writer: u64) -> Body {
    let tcp_ends = tcp_ends.iter().map(ToString::to_string).collect();
    Body::OpenVolume(proto::OpenVolume { name, owner, pid, tcp_ends, writer, is_unprivileged })
}

impl Control {
    pub fn new(
        link: LinkSender,
        shard_count: usize,
        cluster_id: Rc<str>,
        lease_until_ns: Arc<AtomicU64>,
        tenants: Arc<Tenants>,
    ) -> Self {
        let (opens, questions, sessions) = (HashMap::new(), HashMap::new(), BTreeMap::new());
        Self {
            link,
            shard_count,
            cluster_id,
            lease_until_ns,
            tenants,
            next_number: 1,
            opens,
            admissions: HashMap::new(),
            sessions,
            writers: BTreeMap::new(),
            is_stopping: false,
            questions,
            sweeps: HashMap::new(),
            usage: UsageRequests::default(),
            space: BTreeMap::new(),
            searched: Default::default(),
            space_pending: false,
            map: Arc::default(),
            map_parts: None,
            hello: None,
            caches: Vec::new(),
            keys: None,
        }
    }

    fn number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }

    fn send(&self, request_id: u64, body: Body) -> bool {
        self.link.send(LinkMessage { request_id, body: Some(body) })
    }

    /// Sends a request to open a volume or to admit a guest. It fails at once if the link is down.
    fn request(&mut self, request_id: u64, body: Body) -> Outcome {
        if self.send(request_id, body) {
            Outcome::Nothing
        } else {
            self.refused(request_id, Code::NoQuorum.into())
        }
    }

    fn refused(&mut self, request_id: u64, refusal: Refusal) -> Outcome {
        if self.admissions.contains_key(&request_id) {
            self.admitted(request_id, Err(refusal))
        } else {
            self.opened(request_id, Err(refusal))
        }
    }

    fn admitted(&mut self, request_id: u64, result: Result<(), Refusal>) -> Outcome {
        let Some((shard, number)) = self.admissions.remove(&request_id) else { return Outcome::Nothing };
        Outcome::Messages(vec![(shard, Message::Admitted { number, result })])
    }

    /// Handles a message that only shard 0 accepts.
    pub fn on_message(&mut self, from: ShardIndex, message: Message) -> Outcome {
        match message {
            Message::Open { number, name, opener } => {
                let request_id = self.number();
                self.opens.insert(request_id, Open { shard: from, number, name: name.clone() });
                return self.request(request_id, open_volume(name, opener, 0));
            }
            Message::CountWriter { volume, owner, begins } => {
                return self.count_writer((volume, owner), begins);
            }
            Message::AdmitWriter { number, volume, opener } => {
                let request_id = self.number();
                self.admissions.insert(request_id, (from, number));
                let writer = self.writers.get(&(volume, opener.owner.clone()));
                return match self.map.volumes.get(&volume).zip(writer) {
                    Some((volume, (writer, _))) => {
                        self.request(request_id, open_volume(volume.name.clone(), opener, *writer))
                    }
                    None => self.refused(request_id, Code::VolumeNotFound.into()),
                };
            }
            Message::Admit { number, volume, opener: Opener { pid, is_unprivileged, .. } } => {
                let request_id = self.number();
                self.admissions.insert(request_id, (from, number));
                return self.request(
                    request_id,
                    Body::AdmitGuest(proto::AdmitGuest { volume: volume.0, pid, is_unprivileged }),
                );
            }
            Message::Close(volume) => self.close(volume),
            Message::Swept(number) => return self.swept(number),
            Message::Propose(proposals) => {
                // A proposal is lost while the link is down. Primaries repeat it until the map changes.
                self.send(0, Body::Proposals(proto::GroupProposals { proposals }));
            }
            Message::Report { number, report } => self.on_report(number, *report),
            Message::Devices(news) => {
                let (asked, DeviceNews { hello, caches }) = (self.ask_status(), *news);
                let stores = Vec::from_iter(
                    hello.process.iter().flat_map(|process| &process.stores).map(|store| store.id),
                );
                self.space.retain(|store, _| stores.contains(store));
                (self.hello, self.caches) = (Some((self.next_number, Box::new(hello))), caches);
                return asked;
            }
            Message::Keys(keys) => self.keys = Some(*keys),
            Message::DeviceChanged { request_id, reply } => _ = self.send(request_id, *reply),
            Message::VolumeFlushed { request_id, result } => {
                self.send(
                    request_id,
                    result.map_or_else(failure, |()| Body::FlushReply(proto::FlushReply {})),
                );
            }
            Message::Usage(part) => {
                if let Some((request_id, reply)) = self.usage.on_part(part) {
                    self.send(request_id, Body::UsageReply(reply));
                }
            }
            Message::StatusDue => return self.ask_status(),
            other => unreachable!("{other:?} is handled by every shard"),
        }
        Outcome::Nothing
    }

    /// Starts the regular status report.
    pub fn ask_status(&mut self) -> Outcome {
        self.ask(None, Question::Status)
    }

    fn ask(&mut self, request_id: Option<u64>, question: Question) -> Outcome {
        let number = self.number();
        self.questions
            .insert(number, PendingQuestion { request_id, waiting: self.shard_count, reports: Vec::new() });
        Outcome::Ask { number, question }
    }

    fn ask_usage(&mut self, request_id: u64, wanted: proto::UsageRequest) -> Outcome {
        let number = self.number();
        if self.usage.add(number, request_id, self.shard_count) {
            return self.to_all(|| Message::CountUsage(number, wanted));
        }
        self.send(request_id, failure(Code::Busy));
        Outcome::Nothing
    }

    pub fn on_link(&mut self, event: LinkEvent) -> Outcome {
        match event {
            LinkEvent::Down => {
                self.map_parts = None;
                self.usage = UsageRequests::default();
                // The next control process does not know the space yet.
                self.space_pending = true;
                let lost = self.opens.drain().map(|(_, open)| {
                    (open.shard, Message::Opened { number: open.number, result: Err(Code::NoQuorum.into()) })
                });
                let undecided = self.admissions.drain().map(|(_, (shard, number))| {
                    (shard, Message::Admitted { number, result: Err(Code::NoQuorum.into()) })
                });
                Outcome::Messages(lost.chain(undecided).collect())
            }
            LinkEvent::Message(message) => self.on_link_message(*message),
        }
    }

    fn on_link_message(&mut self, message: LinkMessage) -> Outcome {
        let request_id = message.request_id;
        match message.body {
            Some(Body::Lease(lease)) => {
                self.lease_until_ns.store(lease.until_boottime_ns, Ordering::Release);
                Outcome::Nothing
            }
            Some(Body::Map(map)) => self.on_map(ClusterMap::try_from(map)),
            Some(Body::MapChange(part)) => {
                let mut change = self.map_parts.take().unwrap_or_default();
                change.append(part);
                if !change.is_last {
                    self.map_parts = Some(change);
                    return Outcome::Nothing;
                }
                let is_whole = change.base == 0;
                let map = self.map.changed_by(change);
                if map.is_err() && !is_whole {
                    self.link.reconnect();
                }
                self.on_map(map)
            }
            Some(Body::Welcome(welcome)) => {
                assert!(*welcome.cluster_id == *self.cluster_id, "both processes read one node.json");
                Outcome::Nothing
            }
            Some(Body::OpenVolumeReply(reply)) => {
                let result = reply
                    .volume
                    .ok_or(Code::FrameInvalid)
                    .and_then(|volume| Volume::try_from(volume).map_err(|error| error.code()));
                let version = MapVersion(reply.map_version);
                self.opened(
                    request_id,
                    result.map(|volume| Box::new((volume, version))).map_err(Refusal::from),
                )
            }
            Some(Body::GuestAdmitted(_)) => self.admitted(request_id, Ok(())),
            Some(Body::Error(error)) => {
                let code =
                    u16::try_from(error.code).ok().and_then(Code::from_number).unwrap_or(Code::Internal);
                let message = Some(error.message).filter(|message| !message.is_empty());
                self.refused(request_id, Refusal { code, message })
            }
            Some(Body::ScrubOrders(wanted)) => {
                let order = |order: &proto::ScrubOrder| ScrubOrder {
                    group: GroupId(order.group),
                    deep: order.deep,
                    number: order.number,
                };
                let orders = wanted.orders.iter().map(order).collect();
                let weights = Weights::new(wanted.rebuild_weight, wanted.scrub_weight);
                Outcome::Scrub {
                    bytes_per_second: wanted.bytes_per_second,
                    deep_seconds: wanted.deep_interval_seconds,
                    orders,
                    weights,
                }
            }
            Some(Body::PerfStatsRequest(request)) => {
                let proto::PerfStatsRequest { reset_volumes, skips_volumes, .. } = request;
                self.ask(Some(request_id), Question::Perf { reset_volumes, skips_volumes })
            }
            Some(Body::FlushRequest(request)) => {
                Outcome::Flush { request_id, volume: VolumeId(request.volume) }
            }
            Some(Body::RenewSessions(renew)) => self.to_all(|| Message::Renew(VolumeId(renew.volume))),
            Some(Body::ChangeDevice(proto::ChangeDeviceRequest { change: Some(change), .. })) => {
                Outcome::Device(DeviceCommand::Change { request_id, change })
            }
            Some(Body::NvmeTable(table)) => {
                let table = Arc::new(table);
                self.to_all(|| Message::NvmeTable(table.clone()))
            }
            Some(Body::QuotaGrants(granted)) => {
                let now_ns = crate::disk::os::boottime_ns();
                self.tenants.on_grants(granted.grants, now_ns);
                let reports = proto::QuotaReports { uses: self.tenants.report(now_ns), ..Default::default() };
                self.send(request_id, Body::QuotaReports(reports));
                Outcome::Nothing
            }
            Some(Body::UsageRequest(wanted)) => self.ask_usage(request_id, wanted),
            Some(Body::Thaw(thaw)) => self.to_all(|| Message::Thaw(MapVersion(thaw.since))),
            Some(Body::BlockQuery(query)) => {
                let Ok(index) = u32::try_from(query.block_index) else { return Outcome::Nothing };
                let key = BlockKey {
                    lineage: Lineage(query.lineage),
                    layer: Layer(query.layer),
                    index: BlockIndex(index),
                };
                self.ask(Some(request_id), Question::Block { group: GroupId(query.group), key })
            }
            Some(Body::VhostSocketRequest(request)) => {
                let (volume, close, names_cluster) =
                    (VolumeId(request.volume), request.close, request.names_cluster);
                self.ask(Some(request_id), Question::VhostSocket { volume, close, names_cluster })
            }
            other => {
                tracing::warn!(?other, "the control process sent an unexpected message");
                Outcome::Nothing
            }
        }
    }

    fn on_map(&mut self, map: Result<ClusterMap, MapError>) -> Outcome {
        match map {
            Ok(map) => {
                self.map = Arc::new(map);
                Outcome::Map(self.map.clone())
            }
            Err(error) => {
                tracing::error!(code = %error.code(), %error, "the control process sent an invalid map; the old map stays in use");
                Outcome::Nothing
            }
        }
    }

    fn opened(&mut self, request_id: u64, result: Result<Box<(Volume, MapVersion)>, Refusal>) -> Outcome {
        let Some(Open { shard, number, .. }) = self.opens.remove(&request_id) else {
            return Outcome::Nothing;
        };
        let attached = result.as_ref().ok().map(|opened| opened.0.id);
        let opened = Message::Opened { number, result };
        let Some(volume) = attached else { return Outcome::Messages(vec![(shard, opened)]) };
        *self.sessions.entry(volume).or_default() += 1;
        let number = self.number();
        self.sweeps.insert(number, Sweep { waiting: self.shard_count, shard, opened });
        self.to_all(|| Message::Sweep { number, volume })
    }

    fn to_all(&self, message: impl Fn() -> Message) -> Outcome {
        Outcome::Messages((0..self.shard_count).map(|shard| (ShardIndex(shard as u16), message())).collect())
    }

    fn swept(&mut self, number: u64) -> Outcome {
        let Some(sweep) = self.sweeps.get_mut(&number) else { return Outcome::Nothing };
        sweep.waiting -= 1;
        if sweep.waiting > 0 {
            return Outcome::Nothing;
        }
        let Sweep { shard, opened, .. } = self.sweeps.remove(&number).expect("the entry was found above");
        Outcome::Messages(vec![(shard, opened)])
    }

    /// Ends a session. If the link is down, the next status reports the volumes that are still open.
    fn close(&mut self, volume: VolumeId) {
        let Some(count) = self.sessions.get_mut(&volume) else { return };
        *count -= 1;
        if *count == 0 {
            self.sessions.remove(&volume);
            self.send(
                0,
                Body::CloseVolume(proto::CloseVolume { volume: volume.0, is_stopping: self.is_stopping }),
            );
        }
    }

    /// The next status ends the right of an owner without writing sessions. The clients of a stopping process keep theirs.
    fn count_writer(&mut self, key: (VolumeId, String), begins: bool) -> Outcome {
        let unused = self.number();
        let (_, count) = self.writers.entry(key.clone()).or_insert((unused, 0));
        *count = if begins { *count + 1 } else { *count - 1 };
        if *count > 0 || self.is_stopping {
            return Outcome::Nothing;
        }
        self.writers.remove(&key);
        self.ask_status()
    }

    fn add_sessions(&self, status: &mut proto::DataStatus) {
        status.is_stopping = self.is_stopping;
        status.writers = self.writers.values().map(|(writer, _)| *writer).collect();
        status.open_volumes = self.sessions.keys().map(|volume| volume.0).collect();
        status.opening_volumes = self.opens.values().map(|open| open.name.clone()).collect();
    }

    /// Adds one shard's report. The last report completes the answer.
    fn on_report(&mut self, number: u64, report: Report) {
        let Some(asked) = self.questions.get_mut(&number) else { return };
        asked.reports.push(report);
        asked.waiting -= 1;
        if asked.waiting > 0 {
            return;
        }
        let mut asked = self.questions.remove(&number).expect("the entry was found above");
        self.send_space(&mut asked.reports);
        if let Some(mut body) = combine_reports(asked.reports) {
            if let Body::Status(status) = &mut body {
                self.add_sessions(status);
                status.caches.clone_from(&self.caches);
                status.keys.clone_from(&self.keys);
            }
            self.send(asked.request_id.unwrap_or(0), body);
        }
        if let Some((_, hello)) = self.hello.take_if(|(after, _)| *after == number) {
            self.link.on_stores_open(*hello);
        }
    }

    /// Sends the used space of all stores if any of it has changed or the control process is new.
    fn send_space(&mut self, reports: &mut [Report]) {
        let mut statuses = Vec::new();
        for report in reports {
            let Report::Status(status, space) = report else { return };
            statuses.push(&**status);
            self.space_pending |= !space.is_empty();
            self.space.extend(space.drain(..).map(|store| (store.store, store)));
        }
        let searched = Searched::of_shards(statuses.into_iter());
        self.space_pending |= searched != self.searched;
        self.searched = searched;
        if self.space_pending && !self.space.is_empty() {
            let stores = self.space.values().cloned().collect();
            let report = proto::SpaceReport::new(stores, &self.searched);
            self.space_pending = !self.send(0, Body::Space(report));
        }
    }
}

/// Combines the shards' reports, which are all of one kind, into one answer of the process.
fn combine_reports(reports: Vec<Report>) -> Option<Body> {
    let mut stats: Option<Stats> = None;
    let mut status: Option<proto::DataStatus> = None;
    let (mut block, mut socket) = (None, None);
    for report in reports {
        match report {
            Report::Perf(one) => match &mut stats {
                Some(all) => all.combine(&one),
                None => stats = Some(*one),
            },
            Report::Status(one, _) => match &mut status {
                Some(all) => add_status(all, *one),
                None => status = Some(*one),
            },
            // Only the shard that has the replica's store reports a block.
            Report::Block(one) => block = block.or(one),
            Report::VhostSocket(one) => socket = socket.or(one),
        }
    }
    if let Some(stats) = stats {
        let (latencies, counters) = stats.to_messages();
        let volumes = stats.volumes.to_messages();
        let node = proto::NodePerf {
            latencies,
            counters,
            volumes,
            shards: stats.shards,
            reachable: true,
            ..proto::NodePerf::default()
        };
        return Some(Body::PerfStats(proto::PerfStatsReply { nodes: vec![node] }));
    }
    if let Some(socket) = socket {
        return Some(match socket {
            Ok(path) => Body::VhostSocketReply(proto::VhostSocketReply { path }),
            Err(code) => failure(code),
        });
    }
    status.map(Body::Status).or(Some(Body::BlockReplica(block.unwrap_or_default())))
}

fn failure(code: Code) -> Body {
    Body::Error(proto::LinkError { code: code.number().into(), ..Default::default() })
}

fn add_status(all: &mut proto::DataStatus, one: proto::DataStatus) {
    // The process reports the newest map version that *every* shard uses.
    all.map_version = all.map_version.min(one.map_version);
    all.stores.extend(one.stores);
    all.resync_bytes_moved += one.resync_bytes_moved;
    all.resync_bytes_left += one.resync_bytes_left;
    all.slow_members.extend(one.slow_members);
    all.scrub_bytes += one.scrub_bytes;
    all.scrubs_running.extend(one.scrubs_running);
    all.missing_fragments.extend(one.missing_fragments);
    all.damage.extend(one.damage);
    all.waiting_merges.extend(one.waiting_merges);
    all.scrubs_ended.extend(one.scrubs_ended);
    all.written_volumes.extend(one.written_volumes);
    all.waits.extend(one.waits);
    all.has_peers |= one.has_peers;
    all.failing_volumes.extend(one.failing_volumes);
    for (volume, seconds) in one.refused_seconds_ago {
        let least = all.refused_seconds_ago.entry(volume).or_insert(seconds);
        *least = seconds.min(*least);
    }
    // All shards share the records.
    (all.directory_problem, all.erasures) = (one.directory_problem, one.erasures);
    all.vhost_volumes.extend(one.vhost_volumes);
    all.plain_clients.extend(one.plain_clients);
    (all.no_io_uring, all.client_refusal) = (one.no_io_uring, one.client_refusal);
    all.unlocked_buffers = all.unlocked_buffers.take().or(one.unlocked_buffers);
    // Only shard 0 reports these.
    all.nvme = all.nvme.take().or(one.nvme);
    all.cores = all.cores.take().or(one.cores);
    all.nvme_problem += &one.nvme_problem;
    all.nvme_stranded.extend(one.nvme_stranded);
    all.nvme_twins.extend(one.nvme_twins);
    all.searched = all.searched.min(one.searched);
    all.unfinished.extend(&one.unfinished);
    all.merge_backlog = all.merge_backlog.max(one.merge_backlog);
}

#[cfg(test)]
mod tests;
