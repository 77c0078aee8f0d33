//! Answers requests about policies. All of them need feature level `POLICIES`.

use std::collections::{BTreeMap, BTreeSet};

use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{Lineage, NodeId, StoreId};
use xsan_protocol::map::{MoveStage, Pool, Volume};
use xsan_protocol::policy::{Media, Policy, Spread};
use xsan_protocol::proto;

use super::error::ApiError;
use super::forecast::usage;
use super::maintenance::at_rate;
use super::survey::Survey;
use super::{Context, upgrade};
use crate::state::ClusterState;
use crate::state::command::{Command, Reply};
use crate::state::policy::is_built_in;

fn check_level(state: &ClusterState) -> Result<(), ApiError> {
    upgrade::check_level(state, FeatureLevel::POLICIES, "volumes can have policies")
}

/// # Errors
/// 120 `UpgradeUnfinished`: the cluster has no policies yet.
pub fn list(state: &ClusterState) -> Result<proto::ListPoliciesReply, ApiError> {
    check_level(state)?;
    let policies = state.policies().iter().map(|policy| status(state, policy)).collect();
    Ok(proto::ListPoliciesReply { policies })
}

fn status(state: &ClusterState, policy: &Policy) -> proto::PolicyStatus {
    proto::PolicyStatus {
        policy: Some(policy.into()),
        built_in: is_built_in(&policy.name),
        volumes: u32::try_from(state.followers(&policy.name).count()).unwrap_or(u32::MAX),
    }
}

/// Creates or changes a policy.
pub async fn propose(context: &Context, command: Command) -> Result<proto::Policy, ApiError> {
    check_level(&context.handle.state())?;
    match context.propose(command).await? {
        Reply::Policy(policy) => Ok(proto::Policy::from(&*policy)),
        _ => Err(ApiError::Unexpected),
    }
}

pub async fn delete(context: &Context, name: String) -> Result<proto::DeletePolicyReply, ApiError> {
    check_level(&context.handle.state())?;
    context.propose(Command::DeletePolicy { name }).await?;
    Ok(proto::DeletePolicyReply {})
}

/// Gives a volume another policy.
pub async fn set(
    context: &Context,
    request: proto::SetVolumePolicyRequest,
) -> Result<proto::SetVolumePolicyReply, ApiError> {
    let volume = context.volume_id(&request.name).await?;
    let state = context.handle.state();
    check_level(&state)?;
    let command = Command::SetPolicy { volume, policy: request.policy, related: request.related };
    if !request.dry_run {
        let volume = context.propose_volume(command).await?;
        let state = context.handle.state();
        let moves = state.map().moves.contains_key(&Lineage(volume.lineage));
        let moves = moves.then(|| proto::MovePlan {
            to: moving_to(&state, Lineage(volume.lineage)),
            ..Default::default()
        });
        return Ok(proto::SetVolumePolicyReply { volume: Some(volume), moves });
    }
    let (Reply::Volume(volume), mut moves) = dry_run(context, &state, &command).await? else {
        return Err(ApiError::Unexpected);
    };
    Ok(proto::SetVolumePolicyReply { volume: Some(proto::Volume::from(&*volume)), moves: moves.pop() })
}

/// Returns the effects of a change of a policy, without making it.
pub async fn plan_change(
    context: &Context,
    change: proto::PolicyChange,
) -> Result<proto::PolicyPlan, ApiError> {
    let state = context.handle.state();
    check_level(&state)?;
    let (Reply::Policy(after), moves) = dry_run(context, &state, &Command::ChangePolicy(change)).await?
    else {
        return Err(ApiError::Unexpected);
    };
    let before = state.policy(&after.name).map(|policy| status(&state, &policy));
    Ok(proto::PolicyPlan { before, after: Some(proto::Policy::from(&*after)), moves })
}

/// Applies a command to a copy of the state. Returns its reply, and the moves that it begins.
async fn dry_run(
    context: &Context,
    before: &ClusterState,
    command: &Command,
) -> Result<(Reply, Vec<proto::MovePlan>), ApiError> {
    let mut after = before.clone();
    let reply = after.apply(command).0;
    if let Reply::Refused(refusal) = reply {
        return Err(ApiError::Refused(refusal));
    }
    let survey = Survey::of_serving(context).await;
    let (map, mut moving) = (after.map(), BTreeMap::<_, Vec<&Volume>>::new());
    for (lineage, one) in map.moves.iter().filter(|(lineage, _)| !before.map().moves.contains_key(*lineage)) {
        for volume in before.map().volumes.of_lineage(*lineage) {
            moving.entry((volume.pool, one.pool)).or_default().push(volume);
        }
    }
    let plans = moving
        .iter()
        .map(|((from, to), volumes)| plan(&survey, &after, (&map.pools[from], &map.pools[to]), volumes));
    Ok((reply, plans.collect()))
}

/// Describes the replicas and devices of a pool, for example `3 replicas on ssd`.
fn describe(pool: &Pool) -> String {
    let devices = match pool.media {
        Media::Any => "any devices",
        media => media.name(),
    };
    let apart = match pool.spread {
        Spread::Domains => "",
        Spread::Nodes => ", whatever the failure domain",
    };
    let replicas = if pool.replica_count == 1 { "replica" } else { "replicas" };
    format!("{} {replicas} on {devices}{apart}", pool.replica_count)
}

/// Where the data of a lineage moves. Empty if it does not move.
pub fn moving_to(state: &ClusterState, lineage: Lineage) -> String {
    let one = state.map().moves.get(&lineage).filter(|one| one.stage != MoveStage::Done);
    one.map_or_else(String::new, |one| describe(&state.map().pools[&one.pool]))
}

/// Estimates the move of some volumes from one pool to another.
fn plan(
    survey: &Survey,
    after: &ClusterState,
    (from, to): (&Pool, &Pool),
    volumes: &[&Volume],
) -> proto::MovePlan {
    let usage = usage(survey);
    // The pool may have the data of other volumes too.
    let of_group = |group| usage.replicas.range((group, NodeId(0), StoreId(0))..).next();
    let of_pool = from.groups().filter_map(|group| of_group(group).filter(|((of, ..), _)| *of == group));
    let of_pool: u64 = of_pool.map(|(_, bytes)| *bytes).sum();
    let size = volumes.iter().fold(0u64, |sum, volume| sum.saturating_add(volume.size_bytes));
    let members: BTreeSet<(NodeId, StoreId)> = to
        .groups()
        .filter_map(|group| after.map().groups.get(&group))
        .flat_map(|group| group.members.iter().map(|member| (member.node, member.store)))
        .collect();
    let free = usage.stores.iter().filter(|(store, _)| members.contains(store));
    let rate = at_rate(survey);
    proto::MovePlan {
        from: describe(from),
        to: describe(to),
        bytes_max: of_pool.min(size).saturating_mul(u64::from(to.replica_count)),
        bytes_per_second: rate.bytes_per_second,
        rate_is_measured: rate.rate_is_measured,
        bytes_free: free.map(|(_, space)| space.capacity_bytes.saturating_sub(space.used_bytes)).sum(),
        volumes: volumes.iter().map(|volume| volume.name.clone()).collect(),
        replicas_before: u32::from(from.replica_count),
        replicas_after: u32::from(to.replica_count),
    }
}
