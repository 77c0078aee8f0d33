//! `xsan-cli node`: its arguments and their execution.

use clap::{Subcommand, ValueEnum};
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_client::view::node::{NodeView, PlanView};
use xsan_common::config::size;
use xsan_common::process::exit;
use xsan_protocol::placement::DEFAULT_FAILURE_DOMAIN;
use xsan_protocol::proto::move_guests_request::Guests;
use xsan_protocol::proto::{NodePlan, PlanJoinRequest, SetMaintenanceRequest, ShutDownRequest, Voting};

use super::vm::orders::{MoveOptions, move_guests};
use super::wait::WaitOption;
use crate::failure::{About, Failure, Shown};
use crate::text::count;

mod approval;
mod removal;
pub mod show;

#[derive(Clone, Debug, Subcommand)]
pub enum NodeCommand {
    /// List all nodes
    #[command(after_help = "Example:\n  xsan-cli node list")]
    List,
    /// Show one node and its stores
    #[command(after_help = "Example:\n  xsan-cli node info node-001")]
    Info {
        /// Name of the node, or its number
        id: String,
    },
    /// Start or end the maintenance of a node.
    /// A node in maintenance leads no group, and its replicas are not rebuilt elsewhere while it is down
    #[command(after_help = "Example:\n  xsan-cli node maintenance node-003 on --dry-run")]
    Maintenance {
        /// Name of the node, or its number
        id: String,
        /// on starts the maintenance, off ends it
        #[arg(value_enum, ignore_case = true)]
        state: Switch,
        /// Start the maintenance even if the I/O of some groups stops without the node
        #[arg(long)]
        force: bool,
        /// Change nothing. Only show the expected effect
        #[arg(long)]
        dry_run: bool,
    },
    /// Check that the cluster would serve all its data without a node. The exit code is 0 only if that is sure
    #[command(
        after_help = "Examples:\n  xsan-cli node safe-to-stop node-003\n  xsan-cli node safe-to-stop node-003 --wait 1h\n\n\
        The answer holds for one node. Before the next one, ask again."
    )]
    SafeToStop {
        /// Name of the node, or its number
        id: String,
        #[command(flatten)]
        wait: WaitOption,
    },
    /// Move all running virtual machines of a node to other hosts, by live migration
    #[command(after_help = "Examples:\n  xsan-cli node evacuate node-002 --dry-run\n  \
        xsan-cli node evacuate node-002\n  xsan-cli node evacuate node-002 --back\n\n\
        The migrations go on if the command ends. Run it again to wait for them.")]
    Evacuate {
        /// Name of the node, or its number
        id: String,
        /// Move the virtual machines that were evacuated from this node back to it
        #[arg(long)]
        back: bool,
        /// Move the others if some virtual machines cannot move
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: MoveOptions,
    },
    /// Tell the cluster that this host shuts down. The unit xsan-shutdown runs this before the virtual machines stop
    #[command(after_help = "Example:\n  xsan-cli node announce-shutdown\n\n\
        Its protected virtual machines return when the node starts again. Until then, none starts here.")]
    AnnounceShutdown,
    /// Choose whether a node should be one of the voters, whose majority the cluster needs
    #[command(
        after_help = "Examples:\n  xsan-cli node vote witness prefer\n  xsan-cli node vote laptop never"
    )]
    Vote {
        /// Name of the node, or its number
        id: String,
        #[arg(value_enum, ignore_case = true)]
        choice: Vote,
    },
    /// Estimate how much data would move to a new node. To join a node, run xsan-cli join on its host
    #[command(
        after_help = "Example:\n  xsan-cli node join --dry-run --capacity 4TiB --failure-domain rack-2"
    )]
    Join {
        /// Total size of all devices of the new node, for example 4TiB
        #[arg(long, value_parser = size::parse)]
        capacity: u64,
        /// Failure domain of the new node, as in its configuration
        #[arg(long, default_value = DEFAULT_FAILURE_DOMAIN)]
        failure_domain: String,
        /// Change nothing. Only show the expected effect
        #[arg(long, required = true)]
        dry_run: bool,
    },
    /// Admit a node that waits to join a secure cluster without a token
    #[command(
        after_help = "Examples:\n  xsan-cli node approve\n  xsan-cli node approve node-004\n  xsan-cli node approve --all"
    )]
    Approve(approval::ApproveOptions),
    /// Move the replicas of a node to other nodes, then remove the node from the cluster
    #[command(
        after_help = "Examples:\n  xsan-cli node remove node-004 --dry-run\n  xsan-cli node remove node-004 --wait\n  \
        xsan-cli node remove --cancel node-004\n  xsan-cli node remove node-004 --force    # the node is dead"
    )]
    Remove(RemoveOptions),
}

#[derive(Clone, Debug, clap::Args)]
pub struct RemoveOptions {
    /// Name of the node, or its number
    pub id: String,
    /// Remove a dead node without moving its data. Data that only this node holds is LOST
    #[arg(long, conflicts_with = "cancel")]
    pub force: bool,
    /// Cancel an earlier removal
    #[arg(long, conflicts_with = "wait")]
    pub cancel: bool,
    /// Change nothing. Only show the expected effect
    #[arg(long, conflicts_with_all = ["cancel", "wait"])]
    pub dry_run: bool,
    /// Show the progress, and return when the node has left the cluster
    #[arg(long)]
    pub wait: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    On,
    Off,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Vote {
    /// The cluster decides, and spreads the voters over the failure domains
    Auto,
    /// The node gets a vote before other nodes do
    Prefer,
    /// The node gives up its vote, as soon as three other nodes can vote
    Never,
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: NodeCommand, as_json: bool) -> Result<Shown, Failure> {
    let text = match command {
        NodeCommand::List => {
            let status = client.cluster_status().await?;
            for waits in status
                .findings
                .iter()
                .filter(|finding| finding.code == xsan_protocol::health::Check::NodeWaits.code())
            {
                xsan_common::logging::output::note(format_args!("note: {}; {}", waits.message, waits.remedy));
            }
            if as_json {
                json(Vec::from_iter(status.nodes.iter().map(NodeView::of)))
            } else {
                show::nodes(&status.nodes)
            }
        }
        NodeCommand::Info { id } => {
            let node = client.get_node(&id).await.about("node", &id)?;
            if as_json {
                json(NodeView::of(&node))
            } else {
                show::node(&node, client.get_map_of_nodes().await?.is_secure)
            }
        }
        NodeCommand::Maintenance { id, state, force, dry_run } => {
            return maintenance(client, id, state, force, dry_run, as_json).await;
        }
        NodeCommand::SafeToStop { id, wait } => {
            let ask = async || {
                let plan = client.plan_stop(&id).await.about("node", &id)?;
                let shown = dry_run(&plan, as_json);
                Ok(if as_json { shown } else { Shown { text: show::stop(&plan), ..shown } })
            };
            return wait.until_done(ask).await;
        }
        NodeCommand::Join { capacity: capacity_bytes, failure_domain, dry_run: _ } => {
            let plan = client.plan_join(PlanJoinRequest { capacity_bytes, failure_domain }).await?;
            return Ok(dry_run(&plan, as_json));
        }
        NodeCommand::Vote { id, choice } => {
            let (voting, effect) = match choice {
                Vote::Auto => (Voting::Auto, "votes if the cluster needs it"),
                Vote::Prefer => (Voting::Prefer, "votes before other nodes, once three nodes can vote"),
                Vote::Never => (Voting::Never, "does not vote, once three other nodes can"),
            };
            client.set_voting(&id, voting).await.about("node", &id)?;
            match as_json {
                true => json(NodeView::of(&client.get_node(&id).await.about("node", &id)?)),
                false => format!("node {id} {effect}; xsan-cli node info shows whether it is a voter"),
            }
        }
        NodeCommand::Evacuate { id, back, force, options } => {
            let guests = if back { Guests::BackToNode(id) } else { Guests::FromNode(id) };
            return move_guests(client, (guests, String::new(), force), options, as_json).await;
        }
        NodeCommand::AnnounceShutdown => {
            let guests = client.shut_down(ShutDownRequest::default()).await?.guests;
            match as_json {
                true => json(serde_json::json!({ "guests": guests })),
                false => format!(
                    "the shutdown is announced; {} here",
                    count(guests.len() as u64, "running virtual machine")
                ),
            }
        }
        NodeCommand::Approve(options) => approval::run(client, options, as_json).await?,
        NodeCommand::Remove(options) => return removal::remove(client, options, as_json).await,
    };
    Ok(text.into())
}

async fn maintenance(
    client: &ControlClient,
    id: String,
    state: Switch,
    force: bool,
    dry_run: bool,
    as_json: bool,
) -> Result<Shown, Failure> {
    let on = state == Switch::On;
    let request = SetMaintenanceRequest { node: id.clone(), on, force, dry_run };
    let plan = client.set_maintenance(request).await.about("node", &id)?;
    if dry_run {
        return Ok(self::dry_run(&plan, as_json));
    }
    let name = &plan.name;
    let done = if on {
        let leads = match plan.primary_groups {
            0 => "it leads no group".to_owned(),
            primaries => format!("other nodes take over as primary of {}", count(primaries, "group")),
        };
        let held = if plan.keeper_groups == 0 { "replicas" } else { "replicas and fragments" };
        format!(
            "node {name} is in maintenance; {leads}, and its {held} are not rebuilt elsewhere while it is down{}",
            show::open_volumes(&plan)
        )
    } else {
        format!("node {name} is no longer in maintenance")
    };
    Ok(if as_json { json(PlanView::of(&plan, false)) } else { done }.into())
}

/// Shows the expected effect of a change. A refusal sets the exit code, so that scripts can detect it.
pub fn dry_run(plan: &NodePlan, as_json: bool) -> Shown {
    let text = if as_json { json(PlanView::of(plan, true)) } else { show::plan(plan) };
    Shown { text, exit_code: if plan.refusal.is_some() { exit::REFUSED } else { exit::DONE } }
}
