//! Answers requests about the whole cluster: its map, its settings, its statistics and its logs.

use std::time::Duration;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, SettingsChange};
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto;
use xsan_trust::Caller;

use super::error::ApiError;
use super::upgrade::check_level;
use super::{Context, find_node};
use crate::client_addresses::for_caller;
use crate::dispatch::handlers;
use crate::observe::{fan_out, history, logs, status};

handlers! {
    ClusterStatus => |node, _, by| Ok(for_caller(node, by, status::of_cluster(node).await));
    GetMap => |node, r, by| Ok(for_caller(node, by, get_map(node, r).await?));
    PerfStats => |node, r, by| perf_stats(node, &by.caller, r).await;
    GetHistory => |node, _| Ok(history::of_cluster(node).await);
    ReadLogs => |node, r| read_logs(node, r).await;
    ChangeSettings => |node, r| change_settings(node, r).await;
    Health => |node, _| Ok(proto::HealthReply { findings: status::findings(node).await });
    ListEvents => |node, _| Ok(fan_out::events(node).await);
    ListAudit => |node, r| Ok(fan_out::audit(node, r).await);
}

async fn get_map(context: &Context, request: proto::GetMapRequest) -> Result<proto::ClusterMap, ApiError> {
    let state = if request.is_current { context.current().await? } else { context.handle.state() };
    Ok(map(&state, request))
}

pub fn map(state: &ClusterState, request: proto::GetMapRequest) -> proto::ClusterMap {
    if !request.only_nodes && !request.skips_snapshots {
        return xsan_control_raft::blocking(|| state.map().into());
    }
    let nodes = state.map().nodes.values().map(proto::Node::from).collect();
    proto::ClusterMap {
        nodes,
        volumes: state.map().volumes.writable().take_while(|_| !request.only_nodes).map(Into::into).collect(),
        version: state.version().0,
        feature_level: state.feature_level().to_message(),
        is_secure: state.roster().is_secure(),
        ..proto::ClusterMap::default()
    }
}

pub async fn perf_stats(
    context: &Context,
    caller: &Caller,
    request: proto::PerfStatsRequest,
) -> Result<proto::PerfStatsReply, ApiError> {
    if request.reset_volumes && !matches!(caller.role(), proto::Role::Operator | proto::Role::Node) {
        return Err(ApiError::denied(caller, "reset the statistics"));
    }
    let state = context.handle.state();
    let nodes = match &request.node {
        None => state.map().nodes.values().collect(),
        Some(name) => vec![find_node(&state, name)?],
    };
    Ok(fan_out::perf(context, &state, &nodes, &request).await)
}

pub async fn read_logs(
    context: &Context,
    request: proto::ReadLogsRequest,
) -> Result<proto::ReadLogsReply, ApiError> {
    Ok(logs::of_node(context, find_node(&context.handle.state(), &request.node)?).await)
}

pub async fn change_settings(
    context: &Context,
    request: proto::ChangeSettingsRequest,
) -> Result<proto::ClusterSettings, ApiError> {
    let state = context.handle.state();
    if request.rebuild_weight.or(request.scrub_weight).is_some() {
        check_level(&state, FeatureLevel::POLICIES, "weights can be set")?;
    }
    if request.link_trust_delay_ms.is_some() {
        check_level(&state, FeatureLevel::GUARDS, "link-trust-delay can be set")?;
    }
    if request.group_count_delay_ms.is_some() {
        check_level(&state, FeatureLevel::GROUP_COUNTS, "group-count-delay can be set")?;
    }
    if request.guest_restart_delay_ms.is_some() {
        check_level(&state, FeatureLevel::GUESTS, "guest-restart-delay can be set")?;
    }
    if request
        .guest_restart_delay_ms
        .is_some_and(|ms| Duration::from_millis(ms) < state.settings().guest_restart_delay)
    {
        // That node would pause its guests by the longer delay, after their restart.
        let survey = crate::observe::survey::Survey::of_leader(context).await;
        let is_cut = |guest: &&proto::GuestRecord| {
            guest.is_wanted && guest.is_active() && !survey.serves(xsan_protocol::ids::NodeId(guest.node))
        };
        if let Some(guest) = state.guests().iter().find(is_cut) {
            let problem = "its node is down, and would not learn of a shorter guest-restart-delay; wait, or use xsan-cli vm start --force";
            return Err(xsan_control_core::state::error::StateError::GuestRefused {
                name: guest.name().to_owned(),
                problem: problem.to_owned(),
            }
            .into());
        }
    }
    if request.home_delay_ms.is_some() {
        check_level(&state, FeatureLevel::HOMES, "home-delay can be set")?;
    }
    if request.blocks_public_access.is_some() {
        check_level(&state, FeatureLevel::BUCKET_RULES, "public-access can be set")?;
    }
    if request.unblocks_new_buckets {
        check_level(&state, FeatureLevel::SAFE_DEFAULTS, "new buckets block public access")?;
    }
    let interval = request.down_out_interval_ms;
    let change = SettingsChange {
        down_out_interval: (interval != 0).then(|| Duration::from_millis(interval)),
        scrub_bytes_per_second: request.scrub_bytes_per_second,
        scrub_interval: request.scrub_interval_ms.map(Duration::from_millis),
        deep_scrub_interval: request.deep_scrub_interval_ms.map(Duration::from_millis),
        demote_slow_nodes: request.demote_slow_nodes,
        rebuild_weight: request.rebuild_weight,
        scrub_weight: request.scrub_weight,
        link_trust_delay: request.link_trust_delay_ms.map(Duration::from_millis),
        group_count_delay: request.group_count_delay_ms.map(Duration::from_millis),
        guest_restart_delay: request.guest_restart_delay_ms.map(Duration::from_millis),
        home_delay: request.home_delay_ms.map(Duration::from_millis),
        fill_limit_percent: fill_limit(&state, request.fill_limit_percent)?,
    };
    context.propose(Command::ChangeSettings(change.into())).await?;
    if let Some(is_blocked) = request.blocks_public_access {
        let unblocks_new_buckets = request.unblocks_new_buckets;
        let block = proto::command::BlockPublicAccess { is_blocked, unblocks_new_buckets };
        context.propose(Command::BlockPublicAccess(block)).await?;
    }
    Ok(status::settings(&context.handle.state()))
}

/// Returns the requested fill limit, or `None` if the request does not change it.
///
/// # Errors
/// 120 `UpgradeUnfinished`, 2 `InvalidArgument`.
fn fill_limit(state: &ClusterState, percent: u32) -> Result<Option<u8>, ApiError> {
    if percent == 0 {
        return Ok(None);
    }
    check_level(state, FeatureLevel::SPACE, "fill-limit can be set")?;
    let invalid = |_| ApiError::Invalid { field: "fill-limit", object: "cluster".to_owned() };
    u8::try_from(percent).map(Some).map_err(invalid)
}
