//! Finishes an upgrade: raises the feature level once every node can follow.
//!
//! A node's level is the lower of the levels of its two processes.
//! A node that does not answer counts as unable to follow, because its next release is unknown.

use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto;

use super::Context;
use super::error::ApiError;
use super::survey::Survey;
use crate::state::ClusterState;
use crate::state::command::Command;
use crate::state::error::Refusal;

/// Returns the highest level that a node can follow, or `None` if it does not answer or its stores are not open.
pub fn level_of(survey: &Survey, node: NodeId) -> Option<FeatureLevel> {
    let answer = survey.answers.get(&node)?;
    answer.status.data.as_ref()?;
    Some(FeatureLevel::from_message(answer.status.feature_level))
}

/// Returns the highest level that any node can follow: the target of the upgrade.
/// A node without a data process counts too. Otherwise an upgrade could look finished while all nodes start.
pub fn next_level(survey: &Survey) -> FeatureLevel {
    let levels =
        survey.answers.values().map(|answer| FeatureLevel::from_message(answer.status.feature_level));
    levels.max().unwrap_or_default().max(survey.state.feature_level())
}

/// Lists the nodes that cannot follow the next level, each with the reason.
pub fn lacking(survey: &Survey) -> Vec<String> {
    let next = next_level(survey);
    let nodes = survey.state.map().nodes.values();
    nodes
        .filter_map(|node| match level_of(survey, node.id) {
            Some(level) if level >= next => None,
            Some(level) => Some(format!("{} runs a release of level {level}", node.name)),
            None if survey.answers.contains_key(&node.id) => {
                Some(format!("{} has not opened its stores", node.name))
            }
            None => Some(format!("{} does not answer", node.name)),
        })
        .collect()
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
pub async fn finish(context: &Context) -> Result<proto::FinishUpgradeReply, ApiError> {
    let survey = Survey::take(context).await;
    let level = next_level(&survey);
    if level > survey.state.feature_level() {
        let nodes = lacking(&survey);
        if !nodes.is_empty() {
            return Err(ApiError::UpgradeUnfinished { level, nodes });
        }
        let nodes = survey.state.map().nodes.keys().copied().collect();
        context.propose(Command::RaiseFeatureLevel { level, nodes }).await?;
        tracing::info!(%level, "the upgrade is finished");
    }
    Ok(proto::FinishUpgradeReply { feature_level: level.number() })
}

#[cfg(test)]
mod tests;
