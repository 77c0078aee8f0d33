//! Removal of a node: asks for confirmation, shows the consequences and follows the progress.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use xsan_client::view::json;
use xsan_client::view::node::PlanView;
use xsan_client::{Address, ClientError, ControlClient, Refusal};
use xsan_common::logging::output::note;
use xsan_protocol::proto::{AgreedLosses, ClusterStatusReply, Node, NodePlan, NodeStatus, RemoveNodeRequest};

use super::{RemoveOptions, show};
use crate::cli::confirm;
use crate::failure::{About, Failure, Shown};

/// Time between two checks of a removal. The user reads the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time without an answer of the cluster. An election or the restart of a host ends earlier.
const SILENCE_MAX: Duration = Duration::from_secs(300);
/// Maximum time that a node's answer may be older than the leader's state.
const LAG_MAX: Duration = Duration::from_secs(10);
/// Maximum number of other nodes that are asked about a removal.
/// The number is small, so that unreachable nodes do not delay the nodes of --address for long.
const OTHERS_MAX: usize = 3;

pub async fn remove(client: &ControlClient, options: RemoveOptions, as_json: bool) -> Result<Shown, Failure> {
    let RemoveOptions { id, force, cancel, dry_run, wait, yes } = options;
    let mut request = RemoveNodeRequest { node: id.clone(), force, cancel, dry_run, agreed: None };
    if dry_run {
        let plan = client.remove_node(request).await.about("node", &id)?;
        let mut shown = super::dry_run(&plan, as_json);
        if force && !as_json {
            shown.text = show::plan_with_warning(&plan, show::unreplaced_keepers(&plan));
        }
        return Ok(shown);
    }
    if !cancel && !yes {
        let trial = RemoveNodeRequest { dry_run: true, ..request.clone() };
        let plan = client.remove_node(trial).await.about("node", &id)?;
        // A refused removal ends here. A moment later, the cluster might accept it without a confirmation.
        if let Some(refusal) = plan.refusal.clone().and_then(Refusal::from_detail) {
            return Err(ClientError::Refused(refusal).into());
        }
        if !confirm(&question(&plan, force))? {
            return Err(Failure::NotConfirmed);
        }
        // The request names the confirmed node and the confirmed losses. The cluster refuses larger losses.
        request.node = plan.node.to_string();
        let (groups_lost, groups_in_doubt) = (plan.groups_lost.len() as u32, plan.groups_in_doubt);
        request.agreed = Some(AgreedLosses { groups_lost, groups_in_doubt });
    }
    // The node must be looked up before the change, because a node without replicas leaves immediately.
    let (node, others) =
        if wait { find_node_and_others(client, &request.node).await? } else { Default::default() };
    let plan = client.remove_node(request).await.about("node", &id)?;
    let name = &plan.name;
    if wait {
        client.ask_first(others);
        wait_for_removal(client, Removal::new(node)).await?;
    }
    if as_json {
        return Ok(json(PlanView::of(&plan, false)).into());
    }
    let mut text = match (cancel, wait) {
        (true, _) => format!("node {name} stays in the cluster; its moved replicas return"),
        (false, true) => format!("node {name} is removed"),
        (false, false) => {
            format!("node {name} is leaving: {}; xsan-cli node list shows the progress", show::moves(&plan))
        }
    };
    if wait && !force {
        note(format_args!(
            "note: if {name} runs, it now erases its keys and devices; its log reports the end"
        ));
    }
    if force {
        text = format!("{}\n{text}", consequences(&plan));
    }
    Ok(text.into())
}

/// Describes the data and the redundancy that a forced removal gives up.
fn consequences(plan: &NodePlan) -> String {
    let warning = show::unreplaced_keepers(plan).map_or_else(String::new, |warning| format!("\n{warning}"));
    show::losses(plan) + &warning
}

fn question(plan: &NodePlan, force: bool) -> String {
    let losses = if force { format!("{}\n", consequences(plan)) } else { String::new() };
    let erasure = if force { "" } else { ", and erase its devices" };
    format!("{losses}Remove node {} ({}){erasure}?", plan.name, show::moves(plan))
}

/// Returns the node with this name or number, and addresses of some other nodes.
///
/// The processes of the node end with its removal, so other nodes must report the progress.
async fn find_node_and_others(client: &ControlClient, id: &str) -> Result<(Node, Vec<Address>), Failure> {
    let node = client.get_node(id).await.about("node", id)?.node.unwrap_or_default();
    let others = other_addresses(&client.cluster_status().await?.nodes, node.id);
    Ok((node, others))
}

fn other_addresses(nodes: &[NodeStatus], id: u32) -> Vec<Address> {
    let answering = nodes.iter().filter(|status| status.state != "down").filter_map(|s| s.node.as_ref());
    let address = |node: &Node| {
        let port = u16::try_from(node.control_port).ok()?;
        Some(Address::from(SocketAddr::new(node.address.parse().ok()?, port)))
    };
    answering.filter(|node| node.id != id).filter_map(address).take(OTHERS_MAX).collect()
}

/// Shows the progress of a removal on stderr until the node has left the cluster.
async fn wait_for_removal(client: &ControlClient, mut removal: Removal) -> Result<(), Failure> {
    let mut shown = String::new();
    while let Some(line) = removal.on_answer(client.cluster_status().await, Instant::now())? {
        if line != shown {
            note(&line);
            shown = line;
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
    Ok(())
}

/// The state of a removal, according to the cluster's answers.
struct Removal {
    node: Node,
    /// Start of the time without an answer of the cluster.
    silent_since: Option<Instant>,
    /// Start of the time in which the cluster reports that the node stays.
    stays_since: Option<Instant>,
}

impl Removal {
    fn new(node: Node) -> Self {
        Self { node, silent_since: None, stays_since: None }
    }

    /// Evaluates an answer that arrived at `now`. Returns the progress, or `None` if the node has left.
    fn on_answer(
        &mut self,
        answer: Result<ClusterStatusReply, ClientError>,
        now: Instant,
    ) -> Result<Option<String>, Failure> {
        let name = &self.node.name;
        let status = match answer {
            Ok(status) => status,
            Err(source) if now - *self.silent_since.get_or_insert(now) >= SILENCE_MAX => {
                return Err(Failure::RemovalUnobserved { node: name.clone(), source });
            }
            Err(_) => {
                return Ok(Some(format!("the cluster does not answer; the removal of {name} continues")));
            }
        };
        self.silent_since = None;
        let is_it = |status: &&NodeStatus| status.node.as_ref().is_some_and(|node| node.id == self.node.id);
        let Some(node) = status.nodes.iter().find(is_it) else { return Ok(None) };
        if node.leaving {
            self.stays_since = None;
        } else if now - *self.stays_since.get_or_insert(now) >= LAG_MAX {
            return Err(Failure::RemovalCancelled { node: name.clone() });
        }
        Ok(Some(show::progress(node, &status.groups.unwrap_or_default())))
    }
}

#[cfg(test)]
mod tests {
    use xsan_common::process::exit;

    use super::*;
    use crate::sample;

    fn removal() -> (Removal, Instant) {
        (Removal::new(sample::node(2)), Instant::now())
    }

    fn answer(leaving: bool) -> Result<ClusterStatusReply, ClientError> {
        let mut status = sample::cluster_status();
        status.nodes[1].leaving = leaving;
        Ok(status)
    }

    fn silence() -> Result<ClusterStatusReply, ClientError> {
        let addresses = other_addresses(&sample::cluster_status().nodes, 2);
        Err(ClientError::Unreachable { addresses, reason: "connection refused".into() })
    }

    #[test]
    fn a_removal_ends_when_no_node_has_its_number() {
        let (mut removal, now) = removal();
        let line = removal
            .on_answer(answer(true), now)
            .expect("the removal continues")
            .expect("the node is still in the cluster");
        assert!(line.starts_with("256 replicas left"), "{line}");
        let mut gone = sample::cluster_status();
        gone.nodes.remove(1);
        // The host may join again under its old name.
        gone.nodes[1].node.as_mut().expect("a node").name = "node-002".into();
        assert_eq!(removal.on_answer(Ok(gone), now).expect("the removal succeeds"), None);
    }

    /// `--wait` never returned after `--cancel` in another terminal.
    #[test]
    fn a_cancelled_removal_is_a_failure_but_outdated_answers_are_tolerated() {
        let (mut removal, now) = removal();
        removal.on_answer(answer(false), now).expect("this node does not know of the removal yet");
        removal.on_answer(answer(true), now + LAG_MAX).expect("the removal continues");
        removal.on_answer(answer(false), now + LAG_MAX * 2).expect("another node has an older state");
        let failure =
            removal.on_answer(answer(false), now + LAG_MAX * 3).expect_err("the removal was cancelled");
        assert_eq!(failure.exit_code(), 1);
        assert_eq!(failure.to_string(), "node node-002 stays in the cluster: its removal was cancelled");
    }

    /// One missing answer ended a wait of hours.
    #[test]
    fn the_wait_for_a_silent_cluster_is_limited() {
        let (mut removal, now) = removal();
        let line = removal
            .on_answer(silence(), now)
            .expect("the wait is not over yet")
            .expect("the node may still be in the cluster");
        assert_eq!(line, "the cluster does not answer; the removal of node-002 continues");
        removal.on_answer(answer(true), now + SILENCE_MAX).expect("the cluster answers");
        removal.on_answer(silence(), now + SILENCE_MAX).expect("the wait is not over yet");
        let failure = removal
            .on_answer(silence(), now + SILENCE_MAX * 2)
            .expect_err("the cluster was silent for too long");
        assert_eq!(failure.exit_code(), exit::NO_ANSWER, "it may end well");
        let words = "nothing answers (connection refused); the removal of node node-002 continues";
        assert!(failure.to_string().ends_with(words), "{failure}");
    }

    /// The question did not warn that the last good copy of some data might be lost.
    #[test]
    fn the_question_names_the_losses_of_force() {
        let plan = NodePlan { name: "node-003".into(), groups_in_doubt: 256, ..NodePlan::default() };
        assert!(
            question(&plan, true).starts_with("AT RISK: 256 groups may lose writes"),
            "{}",
            question(&plan, true)
        );
        assert_eq!(
            question(&plan, false),
            "Remove node node-003 (no replica to move), and erase its devices?"
        );
    }

    #[test]
    fn lost_fragments_are_not_described_as_zeros() {
        let plan = NodePlan {
            name: "n3".into(),
            groups_lost: vec![7],
            cold_groups_lost: 1,
            volumes_lost: vec!["vm".into()],
            keeper_moves: 2,
            ..NodePlan::default()
        };
        let text = question(&plan, true);
        assert!(text.starts_with("LOST: the cold data of 1 group"), "{text}");
        assert!(text.contains("parts of vm will fail\nRemove node n3 (2 keepers and"), "{text}");
    }

    #[test]
    fn a_forced_removal_names_the_keepers_that_nothing_replaces() {
        let plan = NodePlan { node: 2, keeper_groups: 256, moves: 41, ..NodePlan::default() };
        let text = question(&plan, true);
        assert!(
            text.contains("256 groups lack another failure domain") && text.contains("balancing"),
            "{text}"
        );
        let text = question(&NodePlan { keeper_moves: 256, groups: 41, ..plan }, true);
        assert!(!text.contains("AT RISK") && !text.contains("balancing"), "{text}");
    }

    #[test]
    fn only_other_live_nodes_are_asked_about_a_removal() {
        let shown = |id| {
            other_addresses(&sample::cluster_status().nodes, id).iter().map(Address::to_string).collect()
        };
        let (of_2, of_3): (Vec<_>, Vec<_>) = (shown(2), shown(3));
        assert_eq!(of_2, ["127.0.0.1:8080"]);
        assert_eq!(of_3, ["127.0.0.1:8080", "127.0.0.2:8080"]);
    }
}
