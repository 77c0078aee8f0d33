//! Requests facts that only the nodes themselves know, from all nodes in parallel and with a deadline.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use xsan_control_core::placement::space::Shortage;
use xsan_control_core::state::ClusterState;
use xsan_control_core::timing::{FLUSH_WAIT, GATHER_WAIT};
use xsan_control_guests::libvirt;
use xsan_control_raft::clock::unix_ms;
use xsan_control_raft::peer::ANSWER_WAIT;
use xsan_control_runtime::data_process::Question;
use xsan_control_runtime::events::EVENTS_MAX;
use xsan_protocol::calls;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{BlockIndex, NodeId, VolumeId};
use xsan_protocol::limits::{AUDIT_RECORDS_DEFAULT, AUDIT_RECORDS_MAX};
use xsan_protocol::map::{Group, Member, Node, Volume};
use xsan_protocol::proto;
use xsan_protocol::proto::link_message::Body;

use super::survey::Survey;
use super::{Context, keepers};

pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Returns this node's status. On the leader it includes the health of all nodes.
pub fn local_status(context: &Context) -> proto::LocalStatusReply {
    let health = context.leader.health(xsan_control_raft::clock::now());
    let shortage = if health.is_empty() { Shortage::default() } else { context.leader.shortage() };
    proto::LocalStatusReply {
        data: context.link.status(),
        map_version: context.handle.state().version().0,
        incarnation: context
            .link
            .answering(xsan_control_raft::clock::now())
            .map_or(0, |incarnation| incarnation.0),
        release: RELEASE.to_owned(),
        health,
        work: context.progress.report(),
        replicas_without_room: shortage.replicas,
        bytes_without_room: shortage.bytes,
        resync_bytes_per_second: context.link.resync_rate(),
        unix_ms: unix_ms(),
        scrub_bytes_per_second: context.link.scrub_rate(),
        feature_level: context.link.feature_level().to_message(),
        unreached: Vec::new(),
        applicants: context.security.applicants.list().into_iter().map(|one| one.name).collect(),
        broken_ports: context.probes.broken_ports(),
        service_waits: context.meta.waits(),
        state_saved: context.last_backup.get(),
        disks: context.smart.reports(),
        log_wait_ms: context.handle.log_wait().as_millis() as u64,
        has_asked_peers: context.asked_peers.has_ended(),
        awaits_all_nodes: context.handle.awaits_all_nodes(),
        directories: context.directories.space(),
        findings: [
            context.guests.findings(),
            context.meta.findings(context.handle.state().catalog()),
            context.problems.findings(),
        ]
        .concat(),
        page: context.page.get().map_or_else(String::new, |(address, has_certificate)| {
            let has_tls = *has_certificate || context.security.trust.view().roster.is_secure();
            format!("{}://{address}/", if has_tls { "https" } else { "http" })
        }),
    }
}

/// Returns this node's state once it shows all changes that the leader has answered. `None`: no leader answers.
pub async fn catch_up(context: &Context) -> Option<Arc<ClusterState>> {
    let (leader, address) = context.handle.leader()?;
    if leader == context.handle.node() {
        return context.handle.leadership().map(|_| context.handle.state());
    }
    let map = context
        .nodes
        .ask_at::<calls::GetMap>(&address, proto::GetMapRequest { only_nodes: true, ..Default::default() });
    let version = tokio::time::timeout(ANSWER_WAIT, map).await.ok()?.ok()?.version;
    let mut state = context.handle.watch_state();
    let reached = state.wait_for(|state| state.version().0 >= version);
    Some(Arc::clone(&*tokio::time::timeout(GATHER_WAIT, reached).await.ok()?.ok()?))
}

/// Returns the latencies and counters of this node's data process, or `None` if it does not answer.
pub async fn local_perf(
    context: &Context,
    request: proto::PerfStatsRequest,
) -> Option<proto::PerfStatsReply> {
    match context.link.ask(Question::Perf(request), GATHER_WAIT).await {
        Ok(Body::PerfStats(mut reply)) => {
            reply
                .nodes
                .iter_mut()
                .for_each(|node| node.waits = [context.link.waits(), context.meta.waits()].concat());
            Some(reply)
        }
        _ => None,
    }
}

/// Returns where this node's data process stores a block, or `None` if it does not answer.
pub async fn local_block(context: &Context, query: proto::BlockQuery) -> Option<proto::BlockReplica> {
    match context.link.ask(Question::Block(query), GATHER_WAIT).await {
        Ok(Body::BlockReplica(replica)) => Some(replica),
        _ => None,
    }
}

/// Lets this node's data process flush a volume. Returns `None` if it does not succeed in time.
pub async fn local_flush(context: &Context, request: proto::FlushRequest) -> Option<proto::FlushReply> {
    match context.link.ask(Question::Flush(request), FLUSH_WAIT / 2).await {
        Ok(Body::FlushReply(reply)) => Some(reply),
        _ => None,
    }
}

/// Flushes a volume through this node, or else through another one. Returns whether that succeeded in time.
pub async fn flush(context: &Context, volume: VolumeId) -> bool {
    let (request, state) = (proto::FlushRequest { volume: volume.0 }, context.handle.state());
    let others: Vec<&Node> =
        state.map().nodes.values().filter(|node| node.id != context.handle.node()).collect();
    let attempts = async {
        if local_flush(context, request).await.is_some() {
            return true;
        }
        for node in others {
            if context.nodes.ask::<calls::LocalFlush>(node, request).await.is_some() {
                return true;
            }
        }
        false
    };
    tokio::time::timeout(FLUSH_WAIT, attempts).await.unwrap_or(false)
}

pub async fn status(context: &Context, node: &Node) -> Option<proto::LocalStatusReply> {
    if node.id == context.handle.node() {
        return Some(local_status(context));
    }
    context.nodes.ask::<calls::LocalStatus>(node, proto::LocalStatusRequest::default()).await
}

/// Returns those of these nodes that this one could not lead: they do not answer it, or their heartbeats do not arrive.
pub async fn local_unreached(context: &Context, nodes: &[u32]) -> Vec<u32> {
    let state = context.handle.state();
    let try_one = async |node: &Node| {
        let answers =
            tokio::time::timeout(GATHER_WAIT, status(context, node)).await.is_ok_and(|reply| reply.is_some());
        (!answers || !context.leader.hears(xsan_control_raft::clock::now(), node.id)).then_some(node.id.0)
    };
    let tried = state.map().nodes.values().filter(|node| nodes.contains(&node.id.0));
    join_all(tried.map(try_one)).await.into_iter().flatten().collect()
}

/// Returns those of these nodes that `voter` could not lead. `None`: it does not answer.
pub async fn unreached(context: &Context, voter: &Node, tries: Vec<u32>) -> Option<Vec<u32>> {
    if voter.id == context.handle.node() {
        return Some(local_unreached(context, &tries).await);
    }
    Some(context.nodes.ask::<calls::LocalStatus>(voter, proto::LocalStatusRequest { tries }).await?.unreached)
}

/// Returns the events of all present nodes, sorted by time. Each event has the time of its node's clock.
pub async fn events(context: &Context) -> proto::ListEventsReply {
    let state = context.handle.state();
    let ask = async |node: &Node| {
        if node.id == context.handle.node() {
            return Some(local_events(context));
        }
        context.nodes.ask::<calls::LocalEvents>(node, proto::ListEventsRequest {}).await
    };
    let nodes = || state.map().nodes.values();
    let replies = join_all(nodes().map(ask)).await;
    let mut all = proto::ListEventsReply::default();
    for (node, reply) in nodes().zip(replies) {
        match reply {
            Some(reply) => {
                let named = |event| proto::Event { seen_by: node.name.clone(), ..event };
                all.events.extend(reply.events.into_iter().map(named));
            }
            None => all.silent_nodes.push(node.name.clone()),
        }
    }
    all.events.sort_by_key(|event| event.unix_ms);
    let surplus = all.events.len().saturating_sub(EVENTS_MAX);
    all.events.drain(..surplus);
    all.left_out = u32::try_from(surplus).unwrap_or(u32::MAX);
    all
}

/// Returns this node's newest records of the audit.
pub async fn local_audit(
    context: &Context,
    request: proto::ListAuditRequest,
) -> std::io::Result<proto::ListAuditReply> {
    context.security.audit.flush().await;
    let data_dir = context.security.data_dir.clone();
    let read = move || xsan_trust::audit::read(&data_dir, audit_limit(&request), request.only_changes);
    Ok(proto::ListAuditReply { records: tokio::task::spawn_blocking(read).await??, silent_nodes: Vec::new() })
}

fn audit_limit(request: &proto::ListAuditRequest) -> usize {
    (if request.limit == 0 { AUDIT_RECORDS_DEFAULT } else { request.limit.min(AUDIT_RECORDS_MAX) }) as usize
}

/// Returns the newest records of all nodes, sorted by time.
pub async fn audit(context: &Context, request: proto::ListAuditRequest) -> proto::ListAuditReply {
    let state = context.handle.state();
    let ask = async |node: &Node| {
        if node.id == context.handle.node() {
            return local_audit(context, request).await.ok();
        }
        context.nodes.ask::<calls::LocalAudit>(node, request).await
    };
    let (nodes, mut all) = (|| state.map().nodes.values(), proto::ListAuditReply::default());
    for (node, reply) in nodes().zip(join_all(nodes().map(ask)).await) {
        let named = |record| proto::AuditRecord { node: node.name.clone(), ..record };
        match reply {
            Some(reply) => all.records.extend(reply.records.into_iter().map(named)),
            None => all.silent_nodes.push(node.name.clone()),
        }
    }
    all.records.sort_by_key(|record| record.unix_ms);
    all.records.drain(..all.records.len().saturating_sub(audit_limit(&request)));
    all
}

/// Describes this node's keys, and the plain clients of all its processes.
pub async fn local_roster(context: &Context, version: u64) -> proto::LocalRosterReply {
    let mut report = context.security.report(version).await;
    report.plain_clients.extend(context.link.status().unwrap_or_default().plain_clients);
    report.plain_clients.extend(context.meta.plain_clients());
    report
}

/// Returns that description for each node of `state`, once it has saved the roster of `state`.
pub async fn rosters(context: &Context, state: &ClusterState) -> Vec<Option<proto::LocalRosterReply>> {
    let request = proto::LocalRosterRequest { version: state.roster().version };
    let ask = async |node: &Node| {
        if node.id == context.handle.node() {
            return Some(local_roster(context, request.version).await);
        }
        context.nodes.ask::<calls::LocalRoster>(node, request).await
    };
    join_all(state.map().nodes.values().map(ask)).await
}

/// Lists the guests on this host that use volumes.
pub async fn local_guests(context: &Context) -> proto::ListGuestsReply {
    let listed = libvirt::list().await;
    let (state, paths) = (context.handle.state(), context.guests.paths());
    let node = state.node_name(context.handle.node());
    let guests = match listed {
        Ok(guests) => guests,
        Err(error) => {
            let silent = vec![proto::SilentHost { node, reason: error.to_string() }];
            return proto::ListGuestsReply { guests: Vec::new(), silent };
        }
    };
    let guests = guests.iter().map(|guest| proto::Guest {
        name: guest.name.clone(),
        node: node.clone(),
        state: guest.state.name().to_owned(),
        disks: paths.describe(state.map(), guest),
        has_saved_memory: guest.has_saved_memory,
        status: None,
    });
    let guests = guests.filter(|guest| !guest.disks.is_empty()).collect();
    proto::ListGuestsReply { guests, silent: Vec::new() }
}

/// Returns the guests of all hosts. `wait`: how long the libvirtd of this host may take.
pub async fn guests(context: &Context, wait: Duration) -> proto::ListGuestsReply {
    let state = context.handle.state();
    let ask = async |node: &Node| {
        if node.id == context.handle.node() {
            return tokio::time::timeout(wait, local_guests(context)).await.ok();
        }
        context.nodes.ask::<calls::LocalGuests>(node, proto::ListGuestsRequest {}).await
    };
    let nodes = || state.map().nodes.values();
    let mut all = proto::ListGuestsReply::default();
    for (node, reply) in nodes().zip(join_all(nodes().map(ask)).await) {
        let reason = "the node does not answer, or has an older release".to_owned();
        let silent = || vec![proto::SilentHost { node: node.name.clone(), reason }];
        let reply =
            reply.unwrap_or_else(|| proto::ListGuestsReply { silent: silent(), ..Default::default() });
        all.guests.extend(reply.guests);
        all.silent.extend(reply.silent);
    }
    all.guests.sort_by(|one, other| (&one.name, &one.node).cmp(&(&other.name, &other.node)));
    all
}

/// Returns the data of the groups that this node leads, or `None` if its data process does not answer.
pub async fn local_usage(context: &Context, wanted: proto::UsageRequest) -> Option<proto::UsageReply> {
    if context.link.feature_level() < FeatureLevel::USAGE_REPORTS {
        return None;
    }
    match context.link.ask(Question::Usage(wanted), GATHER_WAIT).await {
        Ok(Body::UsageReply(reply)) => Some(reply),
        _ => None,
    }
}

/// Returns the data of the groups that a node leads.
pub async fn usage(context: &Context, node: &Node, wanted: proto::UsageRequest) -> Option<proto::UsageReply> {
    if node.id == context.handle.node() {
        return local_usage(context, wanted).await;
    }
    context.nodes.ask::<calls::LocalUsage>(node, wanted).await
}

/// Returns the events that this node recorded while it led.
pub fn local_events(context: &Context) -> proto::ListEventsReply {
    proto::ListEventsReply { events: context.leader.events(), ..Default::default() }
}

pub async fn perf(
    context: &Context,
    state: &ClusterState,
    nodes: &[&Node],
    request: &proto::PerfStatsRequest,
) -> proto::PerfStatsReply {
    let ask = async |node: &Node| {
        let reply = if node.id == context.handle.node() {
            local_perf(context, request.clone()).await
        } else {
            context.nodes.ask::<calls::LocalPerf>(node, request.clone()).await
        };
        let reachable = reply.is_some();
        let mut first = reply.and_then(|reply| reply.nodes.into_iter().next()).unwrap_or_default();
        first.volumes.retain_mut(|perf| {
            let volume = state.map().volumes.get(&VolumeId(perf.volume));
            perf.name = volume.map_or_else(String::new, |volume| volume.name.clone());
            volume.is_some()
        });
        proto::NodePerf { node: node.id.0, name: node.name.clone(), reachable, ..first }
    };
    proto::PerfStatsReply { nodes: join_all(nodes.iter().map(|node| ask(node))).await }
}

pub async fn locate(
    context: &Context,
    state: &ClusterState,
    volume: &Volume,
    index: BlockIndex,
) -> Option<proto::LocateBlockReply> {
    let pool = state.map().pools.get(&volume.pool)?;
    let id = pool.group_of(volume.lineage, index);
    let group = state.map().groups.get(&id)?;
    let query = proto::BlockQuery {
        group: id.0,
        lineage: volume.lineage.0,
        layer: volume.top.0,
        block_index: u64::from(index.0),
    };
    let replicas = group.members.iter().map(|member| replica(context, state, group, member, query));
    let keepers = match pool.code {
        Some(code) => keepers::describe(&Survey::of_serving(context).await, code, group),
        None => Vec::new(),
    };
    Some(proto::LocateBlockReply {
        lineage: volume.lineage.0,
        layer: volume.top.0,
        block_index: u64::from(index.0),
        group: id.0,
        epoch: group.epoch.0,
        replicas: join_all(replicas).await,
        code: pool.code.map(|code| code.to_message()),
        was_emptied: state.map().was_emptied(volume, index, false),
        keepers,
    })
}

async fn replica(
    context: &Context,
    state: &ClusterState,
    group: &Group,
    member: &Member,
    query: proto::BlockQuery,
) -> proto::BlockReplica {
    let node = state.map().nodes.get(&member.node);
    let found = match node {
        Some(node) if node.id == context.handle.node() => local_block(context, query).await,
        Some(node) => context.nodes.ask::<calls::LocalBlock>(node, query).await,
        None => None,
    };
    let stores = node.and_then(|node| node.data.as_ref()).map_or(&[][..], |data| &data.stores);
    let store = stores.iter().find(|store| store.id == member.store);
    proto::BlockReplica {
        node: member.node.0,
        node_name: node.map_or_else(String::new, |node| node.name.clone()),
        role: role(group, member.node, member.learner).to_owned(),
        store: member.store.0,
        device: store.map(|store| store.device.clone()).unwrap_or_default(),
        encrypted: store.is_some_and(|store| store.encrypted),
        reachable: found.as_ref().is_some_and(|found| found.reachable),
        units: found.map(|found| found.units).unwrap_or_default(),
    }
}

fn role(group: &Group, node: NodeId, learner: bool) -> &'static str {
    match learner {
        true => "learner",
        false if group.primary == Some(node) => "primary",
        false => "secondary",
    }
}
