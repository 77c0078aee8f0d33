//! Finishes an upgrade: raises the feature level once every node can follow.

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, RaiseFeatureLevel};
use xsan_control_core::state::error::Refusal;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto;

use super::Context;
use super::error::ApiError;
use crate::dispatch::handlers;
use crate::observe::levels::{lacking, next_level};
use crate::observe::survey::Survey;

handlers! {
    FinishUpgrade => |node, r| finish(node, r).await;
}

/// Refuses a change that needs a higher feature level. `what` names the change, for example `volumes can be renamed`.
///
/// # Errors
/// 120 `UpgradeUnfinished`.
pub fn check_level(state: &ClusterState, level: FeatureLevel, what: &str) -> Result<(), ApiError> {
    if state.feature_level() >= level {
        return Ok(());
    }
    let message = format!("{what} once the upgrade of the cluster is finished");
    let object = "cluster".to_owned();
    Err(ApiError::Refused(Refusal { code: Code::UpgradeUnfinished, object, message }))
}

/// # Errors
/// 120 `UpgradeUnfinished`: a node cannot follow, or joined meanwhile.
pub async fn finish(
    context: &Context,
    _: proto::FinishUpgradeRequest,
) -> Result<proto::FinishUpgradeReply, ApiError> {
    let survey = Survey::take(context).await;
    let level = next_level(&survey);
    if level > survey.state.feature_level() {
        let nodes = lacking(&survey);
        if !nodes.is_empty() {
            return Err(ApiError::UpgradeUnfinished { level, nodes });
        }
        let nodes = survey.state.map().nodes.keys().map(|node| node.0).collect();
        context
            .propose(Command::RaiseFeatureLevel(RaiseFeatureLevel { level: level.to_message(), nodes }))
            .await?;
        tracing::info!(%level, "the upgrade is finished");
    }
    Ok(proto::FinishUpgradeReply { feature_level: level.number() })
}
