//! Answers requests about lost data: its ranges, and the operator's decision to go on without it.

use std::collections::BTreeSet;

use xsan_control_core::state::Departure;
use xsan_control_core::state::command::{AcceptLoss, Command, WishScrubs};
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_control_raft::clock::unix_ms;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::error::Code;
use xsan_protocol::ids::{BlockIndex, GroupId, NodeId, VolumeId};
use xsan_protocol::map::{ClusterMap, Node, Volume};
use xsan_protocol::proto::{self, StoreKind};
use xsan_protocol::units::{BLOCK_SIZE, PAGE_SIZE};

use super::buckets::newest;
use super::error::ApiError;
use super::{Context, find_volume, stores};
use crate::dispatch::handlers;
use crate::observe::losses::Losses;
use crate::observe::missing;
use crate::observe::survey::Survey;

handlers! {
    ListMissing => |node, r| list_missing(node, r).await;
    AcceptLoss => |node, r| accept(node, r).await;
}

pub async fn list_missing(
    context: &Context,
    request: proto::ListMissingRequest,
) -> Result<proto::ListMissingReply, ApiError> {
    let survey = Survey::of_serving(context).await;
    if survey.health.is_empty() {
        return Err(ApiError::Raft(ProposeError::NoQuorum));
    }
    Ok(missing::ranges(&survey, find_volume(&survey.state, &request.name)?, request.offset))
}

/// # Errors
/// 365 `StoreDataLost`: the store has an emptied group, so it cannot know what is left of its objects or files.
pub async fn accept(
    context: &Context,
    request: proto::AcceptLossRequest,
) -> Result<proto::AcceptLossReply, ApiError> {
    let proto::AcceptLossRequest { name, kind, groups: agreed, .. } = request;
    let is_trial = context.handle.is_trial();
    newest(context).await;
    let id = if kind.is_none() { Some(context.volume_id(&name).await?) } else { None };
    let state = context.handle.state();
    let map = state.map();
    let volumes: Vec<&Volume> = match kind.map(StoreKind::try_from) {
        None => vec![id.and_then(|id| map.volumes.get(&id)).ok_or(ApiError::VolumeNotFound { name })?],
        Some(Err(_)) => return Err(ApiError::Invalid { field: "kind", object: name }),
        Some(Ok(kind)) => {
            let store = stores::find(&state, kind, &name)?;
            if store.has_lost_data {
                return Err(ApiError::Refused(StateError::StoreDataLost { store: store.describe() }.into()));
            }
            // Open snapshots of a file system are clones of its volumes.
            let lineages =
                [store.data_volume, store.metadata_volume].map(|id| map.volumes[&VolumeId(id)].lineage);
            lineages.into_iter().flat_map(|lineage| state.volumes_of(lineage)).collect()
        }
    };
    let recorded = volumes.iter().filter(|volume| !volume.lost_groups.is_empty());
    let lost = BTreeSet::from_iter(recorded.flat_map(|volume| map.lost_groups(volume)));
    let agreed_groups = BTreeSet::from_iter(agreed.iter().copied().map(GroupId));
    let groups = if is_trial { lost.clone() } else { &lost & &agreed_groups };
    let mut reply =
        proto::AcceptLossReply { groups: groups.iter().map(|group| group.0).collect(), ..Default::default() };
    if let Some(id) = id {
        reply.bytes = if groups.is_empty() { 0 } else { bytes_in(map, volumes[0], &groups) };
        reply.snapshots = state.snapshots_of(id).map(|snapshot| snapshot.name.clone()).collect();
    }
    if is_trial {
        // A standby gets its pages from the primary.
        if id.is_some() && !state.is_repaired_by_peer(volumes[0].id) {
            let damaged = damaged_ranges(&Survey::current(context).await, volumes[0]);
            // The blocks can be accepted without the pages.
            reply.damaged = if groups.is_empty() { damaged? } else { damaged.unwrap_or_default() };
        }
        return Ok(reply);
    }
    let all = (groups == lost).then_some(GroupId::ALL.0);
    let accept = AcceptLoss {
        volumes: volumes.iter().map(|volume| volume.id.0).collect(),
        groups: reply.groups.iter().copied().chain(all).collect(),
    };
    context.handle.propose_and_apply(Command::AcceptLoss(accept)).await?;
    let is_own = |pages: &proto::LostPages| volumes.iter().any(|volume| volume.lineage.0 == pages.lineage);
    let damaged = map.groups.keys().filter(|group| state.histories().damage(**group).iter().any(is_own));
    let wish = Some(proto::ScrubWish { deep: true, unix_ms: unix_ms() });
    context
        .propose(Command::WishScrubs(WishScrubs { groups: damaged.map(|group| group.0).collect(), wish }))
        .await?;
    Ok(reply)
}

/// The ranges with pages that nothing can repair.
///
/// # Errors
/// They must not be overwritten now, because a client or a node that is down may still have their data.
fn damaged_ranges(survey: &Survey, volume: &Volume) -> Result<Vec<proto::ByteRange>, ApiError> {
    let (state, name) = (&survey.state, volume.name.clone());
    let ranges = Losses::new(survey).of(volume).pages.into_iter().filter_map(|pages| {
        let block = u64::from(pages.block) * BLOCK_SIZE as u64;
        let [offset, end] =
            [pages.first, pages.last + 1].map(|page| block + u64::from(page) * PAGE_SIZE as u64);
        (offset < volume.size_bytes)
            .then(|| proto::ByteRange { offset, length: end.min(volume.size_bytes) - offset })
    });
    let ranges = Vec::from_iter(ranges);
    if ranges.is_empty() {
        return Ok(ranges);
    }
    let mut nodes = state.attached(volume);
    nodes.extend(state.holds().valid(volume.id).map(|hold| state.node_name(NodeId(hold.node))));
    nodes.sort();
    nodes.dedup();
    if !nodes.is_empty() {
        return Err(ApiError::Refused(StateError::VolumeAttached { name, nodes }.into()));
    }
    let is_awaited = |node: &&Node| {
        let stores = survey.answers.get(&node.id).and_then(|answer| answer.status.data.as_ref());
        let is_whole =
            survey.serves(node.id) && stores.is_some_and(|data| data.stores.iter().all(|one| !one.failed));
        let learns = || {
            state.groups().any(|(_, group)| {
                !state.histories().damage(group.id).is_empty()
                    && group.learners().any(|learner| learner.node == node.id)
            })
        };
        state.nodes().departure(node.id) != Departure::Lost && (!is_whole || learns())
    };
    let Some(awaited) = state.map().nodes.values().find(is_awaited) else { return Ok(ranges) };
    let message = format!(
        "node {} may have intact pages of volume {name}, but it is down, has a failed store, or is being brought up \
         to date; first follow xsan-cli health",
        awaited.name
    );
    Err(ApiError::Refused(Refusal { code: Code::NodeNeeded, object: format!("volume {name}"), message }))
}

/// The bytes of a volume's blocks in these groups. Above 1 TiB, the first one gives their share.
fn bytes_in(map: &ClusterMap, volume: &Volume, groups: &BTreeSet<GroupId>) -> u64 {
    let counted = volume.size_bytes.min(1 << 40);
    let is_lost = |offset: &u64| {
        let index = BlockIndex((offset / BLOCK_SIZE as u64) as u32);
        map.pools_with_data(volume).any(|(pool, lineage)| groups.contains(&pool.group_of(lineage, index)))
    };
    let lost = (0..counted).step_by(BLOCK_SIZE).filter(is_lost);
    let bytes: u64 = lost.map(|offset| (counted - offset).min(BLOCK_SIZE as u64)).sum();
    (u128::from(bytes) * u128::from(volume.size_bytes) / u128::from(counted.max(1))) as u64
}
