//! Answers requests about policies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xsan_control_core::schedule;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, DeletePolicy, Reply, Reschedule, SetPolicy};
use xsan_control_core::state::error::Refusal;
use xsan_control_core::state::policy::is_built_in;
use xsan_control_raft::clock::unix_ms;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{Lineage, VolumeId};
use xsan_protocol::map::Volume;
use xsan_protocol::objects::{describe_volume, is_internal};
use xsan_protocol::policy::{Locality, Policy};
use xsan_protocol::proto;

use super::Context;
use super::error::ApiError;
use super::upgrade::check_level;
use crate::dispatch::handlers;
use crate::observe::fit::{refuse_stopped_pool, refuse_too_large};
use crate::observe::moves::{moving_to, plan};
use crate::observe::survey::Survey;
use crate::observe::usage::Usage;

/// A count of the data fails while a group changes its primary, so it is repeated.
const COUNT_ATTEMPTS: u32 = 3;
const COUNT_AGAIN: Duration = Duration::from_millis(500);

handlers! {
    ListPolicies => |node, r| list(node, r).await;
    CreatePolicy => |node, r| create(node, r).await;
    ChangePolicy => |node, r| Ok(change(node, r, Vec::new()).await?.after.unwrap_or_default());
    ApplyPolicyChange => |node, r| change(node, r.change.unwrap_or_default(), r.delete_snapshots).await;
    PlanPolicyChange => |node, r| plan_change(node, r).await;
    DeletePolicy => |node, r| delete(node, r).await;
    SetVolumePolicy => |node, r| set(node, r).await;
}

pub async fn list(
    context: &Context,
    _: proto::ListPoliciesRequest,
) -> Result<proto::ListPoliciesReply, ApiError> {
    let state = context.handle.state();
    let policies = state.policies().all().iter().map(|policy| status(&state, policy)).collect();
    Ok(proto::ListPoliciesReply { policies })
}

fn status(state: &ClusterState, policy: &Policy) -> proto::PolicyStatus {
    let (hidden, volumes): (Vec<_>, Vec<_>) =
        state.followers(&policy.name).partition(|volume| is_internal(&volume.name));
    let stores = state.catalog().stores.iter().filter(|store| !store.is_snapshot());
    proto::PolicyStatus {
        policy: Some(policy.into()),
        built_in: is_built_in(&policy.name),
        volumes: volumes.len() as u32,
        stores: stores.filter(|store| hidden.iter().any(|volume| volume.id.0 == store.data_volume)).count()
            as u32,
    }
}

pub async fn create(context: &Context, change: proto::PolicyChange) -> Result<proto::Policy, ApiError> {
    propose(context, Command::CreatePolicy(at_level(&context.handle.state(), change)?)).await
}

/// `delete_snapshots`: the snapshots that the new schedule may delete earlier than the old one.
pub async fn change(
    context: &Context,
    change: proto::PolicyChange,
    delete_snapshots: Vec<u32>,
) -> Result<proto::PolicyPlan, ApiError> {
    let name = change.name.clone();
    let command = Command::ChangePolicy(at_level(&context.handle.state(), change)?);
    check_fit(context, &command).await?;
    let state = context.handle.state();
    let before = state.policies().get(&name).map(|policy| status(&state, &policy));
    let snapshots = expiring(&state, &command, &delete_snapshots);
    let after = propose(context, sparing(&state, command, delete_snapshots)).await?;
    Ok(proto::PolicyPlan { before, after: Some(after), moves: Vec::new(), snapshots })
}

/// Lists the snapshots that a command would end earlier than their present schedules.
pub fn expiring(
    before: &ClusterState,
    command: &Command,
    delete_snapshots: &[u32],
) -> Vec<proto::ExpiringSnapshot> {
    let mut after = before.clone();
    after.apply(command);
    let named = BTreeSet::from_iter(delete_snapshots);
    let describe = |one: schedule::Shortened| proto::ExpiringSnapshot {
        id: one.snapshot.0,
        name: after
            .file_snapshot_of(one.snapshot)
            .map_or_else(|| after.map().volumes[&one.snapshot].name.clone(), |files| files.name),
        new_end_unix_ms: one.new_end_unix_ms,
        old_end_unix_ms: Some(one.old_end_unix_ms).filter(|end| *end != schedule::NEVER),
        is_spared: before.feature_level() >= FeatureLevel::GUARDS && !named.contains(&one.snapshot.0),
    };
    schedule::shortened(before, &after, unix_ms()).into_iter().map(describe).collect()
}

/// Lets a command that may change schedules spare all other snapshots than the named ones, if the cluster can.
pub fn sparing(state: &ClusterState, command: Command, delete_snapshots: Vec<u32>) -> Command {
    if state.feature_level() < FeatureLevel::GUARDS {
        return command;
    }
    let command = Some(Box::new(command.into()));
    Command::Reschedule(Box::new(Reschedule { command, unix_ms: unix_ms(), delete_snapshots }))
}

/// Returns the change with only the fields of the cluster's feature level.
///
/// Policy files name default values, which all policies have below their level.
fn at_level(state: &ClusterState, change: proto::PolicyChange) -> Result<proto::PolicyChange, ApiError> {
    if change.snapshots.as_ref().is_some_and(|snapshots| !snapshots.rules.is_empty()) {
        check_level(state, FeatureLevel::SCHEDULES, "snapshots can be scheduled")?;
    }
    if change.locality.is_some_and(|number| number != Locality::Any.to_message()) {
        check_level(state, FeatureLevel::HOMES, "volumes can have a home")?;
    }
    if change.locality == Some(Locality::Auto.to_message()) {
        check_level(state, FeatureLevel::AUTO_HOMES, "policies can have the locality auto")?;
    }
    if change.per_domain.is_some_and(|count| count != 1) {
        check_level(state, FeatureLevel::ROOMS, "policies can keep two replicas in a failure domain")?;
    }
    if (change.compression(), change.encrypted(), change.priority()) != Default::default() {
        check_level(
            state,
            FeatureLevel::DATA_OPTIONS,
            "policies can have compression, encryption and a priority",
        )?;
    }
    if (change.erasure.unwrap_or_default(), change.cold_media(), change.cold_after_ms()) != Default::default()
    {
        check_level(state, FeatureLevel::ERASURE_CODES, "policies can have erasure codes and tiers")?;
    }
    if state.feature_level() >= FeatureLevel::FIFTH {
        return Ok(change);
    }
    Ok(proto::PolicyChange {
        locality: None,
        snapshots: None,
        compression: None,
        encrypted: None,
        priority: None,
        erasure: None,
        cold_media: None,
        cold_after_ms: None,
        per_domain: None,
        ..change
    })
}

async fn propose(context: &Context, command: Command) -> Result<proto::Policy, ApiError> {
    match context.propose(command).await? {
        Reply::Policy(policy) => Ok(proto::Policy::from(&*policy)),
        _ => Err(ApiError::Unexpected),
    }
}

pub async fn delete(
    context: &Context,
    request: proto::DeletePolicyRequest,
) -> Result<proto::DeletePolicyReply, ApiError> {
    context.propose(Command::DeletePolicy(DeletePolicy { name: request.name })).await?;
    Ok(proto::DeletePolicyReply {})
}

/// Gives a volume another policy.
pub async fn set(
    context: &Context,
    request: proto::SetVolumePolicyRequest,
) -> Result<proto::SetVolumePolicyReply, ApiError> {
    let volume = context.volume_id(&request.name).await?;
    let state = context.handle.state();
    let mut of_pool = proto::SetVolumePolicyReply::default();
    if let Some(parent) = state.map().volumes.get(&volume).filter(|one| !one.libvirt_pool.is_empty()) {
        of_pool.files = state.files_following(parent).map(|file| file.name.clone()).collect();
        let count = |file: &Volume| u32::from(state.map().pools[&state.destination(file)].replica_count);
        let others = state.pool_files(&parent.libvirt_pool).filter(|file| {
            !request.policy.is_empty() && file.policy != request.policy
                || ![0, count(file)].contains(&request.replica_count)
        });
        let others = others.filter(|file| of_pool.files.binary_search(&file.name).is_err());
        of_pool.other_files = others.map(|file| file.name.clone()).collect();
    }
    let proto::SetVolumePolicyRequest { policy, related, replica_count, .. } = request;
    if replica_count != 0 {
        check_level(&state, FeatureLevel::OWN_COUNTS, "the replica count of a volume can change alone")?;
    }
    let command = Command::SetPolicy(SetPolicy { volume: volume.0, policy, related, replica_count });
    // The usual remedy is that for a policy.
    if replica_count != 0
        && let Err(refusal @ Refusal { code: Code::DataShared, .. }) = state.tried(&command)
    {
        let remedy = "add --related to change all of them; or first copy the volume out with xsan-cli volume flatten --copy";
        let message = xsan_protocol::health::with_remedy(&refusal.message, remedy);
        return Err(ApiError::Refused(Refusal { message, ..refusal }));
    }
    if !request.lowers_protection {
        check_protection(&state, &command, replica_count != 0)?;
    }
    if !context.handle.is_trial() {
        check_fit(context, &command).await?;
        let state = context.handle.state();
        let snapshots = expiring(&state, &command, &request.delete_snapshots);
        let volume = context.propose_volume(sparing(&state, command, request.delete_snapshots)).await?;
        let state = context.handle.state();
        let to = state.map().volumes.get(&VolumeId(volume.id)).map(|volume| moving_to(&state, volume));
        let moves = to.filter(|to| !to.is_empty()).map(|to| proto::MovePlan { to, ..Default::default() });
        return Ok(proto::SetVolumePolicyReply { volume: Some(volume), moves, snapshots, ..of_pool });
    }
    let (Reply::Volume(volume), mut moves) = plan_moves(context, &state, &command).await? else {
        return Err(ApiError::Unexpected);
    };
    let snapshots = expiring(&state, &command, &request.delete_snapshots);
    Ok(proto::SetVolumePolicyReply {
        volume: Some(proto::Volume::from(&*volume)),
        moves: moves.pop(),
        snapshots,
        ..of_pool
    })
}

/// Returns the effects of a change of a policy, without making it.
pub async fn plan_change(
    context: &Context,
    change: proto::PolicyChange,
) -> Result<proto::PolicyPlan, ApiError> {
    let state = context.handle.state();
    let command = Command::ChangePolicy(at_level(&state, change)?);
    let (Reply::Policy(after), moves) = plan_moves(context, &state, &command).await? else {
        return Err(ApiError::Unexpected);
    };
    let before = state.policies().get(&after.name).map(|policy| status(&state, &policy));
    let snapshots = expiring(&state, &command, &[]);
    Ok(proto::PolicyPlan { before, after: Some(proto::Policy::from(&*after)), moves, snapshots })
}

/// Refuses a command that begins a move whose data does not fit, or whose new pool cannot serve.
///
/// While the data cannot be counted, a move begins anyway. It then stops at the fill limit, and can be reversed.
/// The copy of a clone cannot, so it is refused.
pub async fn check_fit(context: &Context, command: &Command) -> Result<(), ApiError> {
    if fits(context, command).await? {
        return Ok(());
    }
    if let Command::LeaveFamily(leave) = command {
        let state = context.handle.state();
        let name = state.map().volumes.get(&VolumeId(leave.volume)).map_or("", |volume| &volume.name);
        let object = format!("volume {name}");
        let message = format!("the data of {object} cannot be counted, because some groups do not answer");
        return Err(ApiError::Refused(Refusal { code: Code::GroupInactive, object, message }));
    }
    tracing::warn!("a move begins without a check of its size, because some groups do not answer");
    Ok(())
}

/// Like `check_fit`. Returns `false` if the data cannot be counted.
pub async fn fits(context: &Context, command: &Command) -> Result<bool, ApiError> {
    let begins_move = |before: &ClusterState| {
        let mut after = before.clone();
        after.apply(command);
        after.map().moves.keys().any(|lineage| !before.map().moves.contains_key(lineage)).then_some(after)
    };
    if begins_move(&context.handle.state()).is_none() {
        return Ok(true);
    }
    for _ in 0..COUNT_ATTEMPTS {
        let (survey, usage) = tokio::join!(Survey::of_serving(context), Usage::count(context));
        let Some(after) = begins_move(&survey.state) else { return Ok(true) };
        if let Some(refusal) = refuse_stopped_pool(&survey, &after) {
            return Err(ApiError::Refused(refusal));
        }
        if usage.stored_bytes(Lineage(0)).is_some() {
            let stored = |lineage| usage.stored(lineage).unwrap_or_default();
            let moving = |lineage| usage.moving(after.map(), lineage).unwrap_or_default();
            let refusal = refuse_too_large(&survey, &after, stored, moving);
            return refusal.map_or(Ok(true), |refusal| Err(ApiError::Refused(refusal)));
        }
        tokio::time::sleep(COUNT_AGAIN).await;
    }
    Ok(false)
}

/// Refuses a command that takes the encryption of a volume away, or replicas that the request does not name.
pub fn check_protection(before: &ClusterState, command: &Command, names_count: bool) -> Result<(), ApiError> {
    let Ok((after, _)) = before.tried(command) else { return Ok(()) };
    let moves = after.map().moves.iter().filter(|(lineage, _)| !before.map().moves.contains_key(*lineage));
    for (lineage, one) in moves {
        let is_moved = |volume: &&Volume| one.marks.is_none() || after.map().volumes[&volume.id].is_leaving;
        let Some(volume) = before.map().volumes.of_lineage(*lineage).find(is_moved) else { continue };
        let (from, to) = (&before.map().pools[&volume.pool], &after.map().pools[&one.pool]);
        let loss = if from.encrypted && !to.encrypted {
            "its encryption".to_owned()
        } else if to.replica_count < from.replica_count && !names_count {
            format!("{} of its {} replicas", from.replica_count - to.replica_count, from.replica_count)
        } else {
            continue;
        };
        let object = describe_volume(&volume.name);
        let message = format!("with this policy, {object} would lose {loss}");
        return Err(ApiError::Refused(Refusal { code: Code::ProtectionLowered, object, message }));
    }
    Ok(())
}

/// Applies a command to a copy of the state. Returns its reply, and the moves that it begins.
pub async fn plan_moves(
    context: &Context,
    before: &ClusterState,
    command: &Command,
) -> Result<(Reply, Vec<proto::MovePlan>), ApiError> {
    let (after, reply) = before.tried(command).map_err(ApiError::Refused)?;
    check_fit(context, command).await?;
    let survey = Survey::of_serving(context).await;
    let (map, mut moving) = (after.map(), BTreeMap::<_, Vec<&Volume>>::new());
    for (lineage, one) in map.moves.iter().filter(|(lineage, _)| !before.map().moves.contains_key(*lineage)) {
        let moves = |volume: &&Volume| one.marks.is_none() || map.volumes[&volume.id].is_leaving;
        for volume in before.map().volumes.of_lineage(*lineage).filter(moves) {
            moving.entry((volume.pool, one.pool)).or_default().push(volume);
        }
    }
    let usage = if moving.is_empty() { Usage::default() } else { Usage::count(context).await };
    let plans = moving.iter().map(|((from, to), volumes)| {
        plan(&survey, &after, (&map.pools[from], &map.pools[to]), volumes, |lineage| {
            usage.moving(map, lineage)
        })
    });
    Ok((reply, plans.collect()))
}

#[cfg(test)]
mod tests {
    use xsan_control_core::sample;

    use super::*;

    #[test]
    fn a_code_is_refused_before_the_upgrade_is_finished() {
        let old = sample::at_level(&sample::state(3, 3), FeatureLevel::POLICIES);
        let with_code = |data, parity| {
            let erasure = Some(proto::ErasureCode { data, parity });
            at_level(&old, proto::PolicyChange { erasure, ..Default::default() })
                .map_err(|error| error.code())
        };
        assert_eq!(with_code(2, 1), Err(Code::UpgradeUnfinished));
        assert_eq!(with_code(0, 0), Ok(proto::PolicyChange::default()));
    }

    #[test]
    fn only_the_locality_home_needs_its_feature_level() {
        let new = sample::state(3, 3);
        let old = sample::at_level(&new, FeatureLevel::POLICIES);
        let locality = |state, locality: Locality| {
            let change = proto::PolicyChange { locality: Some(locality.to_message()), ..Default::default() };
            at_level(state, change).map(|change| change.locality)
        };
        assert!(matches!(locality(&new, Locality::Home), Ok(Some(_))));
        assert!(matches!(locality(&old, Locality::Any), Ok(None)));
        let refused = locality(&old, Locality::Home);
        assert!(
            matches!(refused, Err(ApiError::Refused(refusal)) if refusal.code == Code::UpgradeUnfinished)
        );
    }
}
