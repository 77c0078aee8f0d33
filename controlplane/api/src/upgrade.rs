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
/// 120 `UpgradeUnfinished`: a node cannot follow, or joined meanwhile. 141 `OpenNotChosen`.
pub async fn finish(
    context: &Context,
    request: proto::FinishUpgradeRequest,
) -> Result<proto::FinishUpgradeReply, ApiError> {
    let survey = Survey::take(context).await;
    let level = next_level(&survey);
    if level > survey.state.feature_level() {
        let nodes = lacking(&survey);
        if !nodes.is_empty() {
            return Err(ApiError::UpgradeUnfinished { level, nodes });
        }
        if !survey.state.roster().is_secure() && !request.stays_open {
            let problem = "the cluster is open, so anyone who reaches a node can read and delete everything";
            let remedy = match survey.state.feature_level() >= FeatureLevel::SECURITY {
                true => "run xsan-cli cluster secure first, or add --stay-open",
                false => "add --stay-open, and then run xsan-cli cluster secure",
            };
            let (object, message) =
                ("cluster".to_owned(), xsan_protocol::health::with_remedy(problem, remedy));
            return Err(ApiError::Refused(Refusal { code: Code::OpenNotChosen, object, message }));
        }
        let nodes = survey.state.map().nodes.keys().map(|node| node.0).collect();
        context
            .propose(Command::RaiseFeatureLevel(RaiseFeatureLevel { level: level.to_message(), nodes }))
            .await?;
        tracing::info!(%level, "the upgrade is finished");
    }
    Ok(proto::FinishUpgradeReply { feature_level: level.number() })
}
