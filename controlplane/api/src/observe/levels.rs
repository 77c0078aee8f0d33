//! The feature levels that the nodes can follow.
//!
//! A node's level is the lower of the levels of its two processes.
//! A node that does not answer counts as unable to follow, because its next release is unknown.

use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::NodeId;

use super::survey::Survey;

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

#[cfg(test)]
mod tests;
