//! Keeps new volumes, clones, buckets and file systems off the nodes that are down.
//!
//! The usual placement stays as long as every group can serve, so that no data moves when a node returns.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use xsan_control_core::state::command::{Command, OnLiveNodes};
use xsan_control_core::timing::LEADER_WAIT;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto::NodeHealth;

use super::Context;
use super::error::ApiError;
use crate::observe::availability::Trial;
use crate::observe::survey::Survey;

/// How long a node that runs may take to get a lease, after a start or an election.
const LEASE_WAIT: Duration = Duration::from_secs(7);
/// How long a node may take to lose its lease after its death, or to be heard by a new leader.
const SETTLE_WAIT: Duration = Duration::from_millis(2500);
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// Returns the command to propose in place of `command`.
///
/// # Errors
/// 346 `GroupsDown`: parts of the new object would serve no I/O.
pub async fn on_live_nodes(context: &Context, command: Command) -> Result<Command, ApiError> {
    let mut first_look = None;
    loop {
        let mut survey = ask_leader(context).await?;
        let Some(trial) = Trial::of(&survey.state, &command) else { return Ok(command) };
        let may_return =
            |(node, health): (&NodeId, &NodeHealth)| !health.up && (health.heard || *node == survey.leader);
        let wait = if survey.health.iter().any(may_return) { LEASE_WAIT } else { SETTLE_WAIT };
        let is_settled = first_look.get_or_insert_with(Instant::now).elapsed() >= wait;
        // A node that has just died still has its lease, but does not answer.
        let needs_answers = trial.has_new_pool && !is_settled;
        if needs_answers {
            survey.answers = Survey::of_serving(context).await.answers;
        }
        let answers = |node| survey.answers.get(&node).is_some_and(|answer| answer.status.data.is_some());
        let serves = |node, store| survey.serves_store(node, store) && (!needs_answers || answers(node));
        let Some(refusal) = trial.refusal(serves) else { return Ok(command) };
        if is_settled {
            let down = survey.state.map().nodes.keys().filter(|node| !survey.serves(**node));
            let down = down.map(|node| node.0).collect();
            let avoiding =
                Command::OnLiveNodes(Box::new(OnLiveNodes { command: Some(Box::new(command.into())), down }));
            let works = survey.state.feature_level() >= FeatureLevel::GUARDS
                && trial.has_new_pool
                && Trial::of(&survey.state, &avoiding).is_some_and(|trial| trial.refusal(serves).is_none());
            return if works { Ok(avoiding) } else { Err(ApiError::Refused(refusal)) };
        }
        sleep(LOOK_AGAIN).await;
    }
}

/// Waits for a leader as long as a proposal would.
async fn ask_leader(context: &Context) -> Result<Survey, ApiError> {
    let answered = async {
        loop {
            let survey = Survey::of_leader(context).await;
            if !survey.health.is_empty() {
                return survey;
            }
            sleep(LOOK_AGAIN).await;
        }
    };
    timeout(LEADER_WAIT, answered).await.map_err(|_| ApiError::Raft(ProposeError::NoQuorum))
}
