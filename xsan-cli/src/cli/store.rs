//! The parts that `bucket` and `fs` share: both lie in an object store, which has a policy and a service.

use xsan_client::ControlClient;
use xsan_common::logging::output::note;
use xsan_protocol::proto::{
    ExpiringSnapshot, Footprint, MovePlan, ObjectStoreStatus, SetStorePolicyRequest, StoreKind,
};

use super::dry_run;
use super::schedule::ScheduleOptions;
use crate::failure::{About, Failure};
use crate::text::count;

#[derive(Clone, Debug, clap::Args)]
pub struct PolicyOptions {
    /// Name of the policy
    #[arg(long, value_name = "NAME")]
    pub policy: String,
    /// Go on although the policy takes replicas or the encryption away
    #[arg(long)]
    pub lower_protection: bool,
    /// Change nothing. Only show what would change, and what would move
    #[arg(long)]
    pub dry_run: bool,
}

/// A store before and after a change of its policy.
pub struct Change {
    before: ObjectStoreStatus,
    pub after: ObjectStoreStatus,
    pub moves: Vec<MovePlan>,
    pub snapshots: Vec<ExpiringSnapshot>,
    is_dry_run: bool,
}

/// Gives a store another policy. `name` is that of one of its buckets, or of the file system, which has a `schedule`.
pub async fn set_policy(
    client: &ControlClient,
    before: ObjectStoreStatus,
    name: &str,
    PolicyOptions { policy, lower_protection, dry_run }: PolicyOptions,
    related: bool,
    schedule: Option<ScheduleOptions>,
) -> Result<Change, Failure> {
    let kind = before.kind();
    let (name, delete_snapshots) = (name.to_owned(), Vec::new());
    let mut request = SetStorePolicyRequest {
        kind: kind.into(),
        name,
        policy,
        dry_run,
        related,
        delete_snapshots,
        lowers_protection: lower_protection,
    };
    if let Some(schedule) = schedule.filter(|_| !dry_run) {
        let trial = SetStorePolicyRequest { dry_run: true, ..request.clone() };
        let snapshots = client.name_file_snapshots(Some(&before.name)).await?;
        // A dry run asks all nodes.
        if !snapshots.is_empty() {
            let plan = client.set_store_policy(trial).await.about(kind.noun(), &before.name)?;
            request.delete_snapshots = schedule.decide(&plan.snapshots)?;
        }
    }
    let reply = client.set_store_policy(request).await.about(kind.noun(), &before.name)?;
    let snapshots = match schedule.filter(|_| dry_run) {
        Some(schedule) => schedule.planned(reply.snapshots),
        None => reply.snapshots,
    };
    Ok(Change {
        before,
        after: reply.store.unwrap_or_default(),
        moves: reply.moves,
        snapshots,
        is_dry_run: dry_run,
    })
}

impl Change {
    pub fn text(&self) -> String {
        let (store, after) = (self.after.describe(), &self.after);
        if self.is_dry_run {
            let facts = [&self.before, after].map(|store| vec![("Policy", store.policy.clone())]);
            dry_run::describe(&store, facts, &self.moves)
        } else if after.moving_to.is_empty() {
            format!("{store} has policy {}", after.policy)
        } else {
            let (policy, to) = (&after.policy, &after.moving_to);
            format!("{store} has policy {policy}, and moves to {to}; xsan-cli task list shows the progress")
        }
    }
}

/// Describes the policy of a store, with its replicas and its move.
pub fn policy(store: &ObjectStoreStatus) -> String {
    let to =
        if store.moving_to.is_empty() { String::new() } else { format!(", moving to {}", store.moving_to) };
    format!("{} ({}{to})", store.policy, count(store.replica_count, "replica"))
}

/// Counts the data of a store. A failure is only noted, because the other facts help to find its cause.
pub async fn footprint(client: &ControlClient, kind: StoreKind, name: &str) -> Option<Footprint> {
    let measured = client.measure_store(kind, name).await;
    measured
        .inspect_err(|error| {
            note(format_args!("note: the space is unknown: error {}: {error}", error.code().number()))
        })
        .ok()
}
