//! Policy commands: create, show, change and delete policies.

use serde_json::{Value, json};
use xsan_client::ControlClient;
use xsan_nodekit::config;
use xsan_protocol::policy::{Media, Spread};
use xsan_protocol::proto::{LimitsChange, Policy, PolicyChange, PolicyStatus};

use super::args::{PolicyCommand, PolicyOptions};
use super::{dry_run, json as fields, limits_change, show};
use crate::failure::{About, Failure};
use crate::text::{Number, Text, count, facts, table};

pub async fn run(client: &ControlClient, command: PolicyCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        PolicyCommand::List => {
            let policies = client.list_policies().await?;
            let json = || Value::from_iter(policies.iter().map(status_fields));
            Ok(if as_json { format!("{:#}", json()) } else { list(&policies) })
        }
        PolicyCommand::Info { name } => describe(client, name.get(), as_json).await,
        PolicyCommand::Create(options) => {
            let policy = client.create_policy(change(&options)?).await.about("policy", options.name.get())?;
            changed(client, &policy, as_json, "created").await
        }
        PolicyCommand::Set { options, dry_run: true } => {
            let name = options.name.get();
            let plan = client.plan_policy_change(change(&options)?).await.about("policy", name)?;
            let before = plan.before.unwrap_or_default();
            let after = PolicyStatus { policy: plan.after, ..before };
            if as_json {
                let mut value = status_fields(&after);
                value["moves"] = plan.moves.iter().map(dry_run::move_fields).collect();
                return Ok(format!("{value:#}"));
            }
            let object = format!("policy {name} with {}", count(before.volumes, "volume"));
            Ok(dry_run::describe(&object, [&before, &after].map(status_facts), &plan.moves))
        }
        PolicyCommand::Set { options, dry_run: false } => {
            let policy = client.change_policy(change(&options)?).await.about("policy", options.name.get())?;
            changed(client, &policy, as_json, "changed").await
        }
        PolicyCommand::Delete { name } => {
            let name = name.get();
            client.delete_policy(name).await.about("policy", name)?;
            let deleted = json!({ "deleted": name });
            Ok(if as_json { format!("{deleted:#}") } else { format!("policy {name} deleted") })
        }
    }
}

/// Returns the values in the file of a policy, replaced by those of the options.
fn change(options: &PolicyOptions) -> Result<PolicyChange, Failure> {
    let name = options.name.get();
    let mut change = match &options.config {
        None => PolicyChange { name: name.to_owned(), ..PolicyChange::default() },
        Some(file) => {
            let (change, warnings) = config::read_policy(file, name).map_err(Failure::File)?;
            warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
            change
        }
    };
    let PolicyOptions { name: _, config: _, replica_count, min_replicas, durability, media, .. } = options;
    change.replica_count = replica_count.map(u32::from).or(change.replica_count);
    change.min_replicas = min_replicas.map(u32::from).or(change.min_replicas);
    change.durability = durability.map(|durability| durability.number()).or(change.durability);
    change.media = media.map(|media| media.number()).or(change.media);
    change.spread = options.failure_domain.map(|domain| domain.number()).or(change.spread);
    let (own, from_file) = (limits_change(options.limits), change.limits.unwrap_or_default());
    change.limits = Some(LimitsChange {
        iops_max: own.iops_max.or(from_file.iops_max),
        iops_burst: own.iops_burst.or(from_file.iops_burst),
        iops_min: own.iops_min.or(from_file.iops_min),
        rate_max: own.rate_max.or(from_file.rate_max),
        rate_burst: own.rate_burst.or(from_file.rate_burst),
    });
    Ok(change)
}

async fn describe(client: &ControlClient, name: &str, as_json: bool) -> Result<String, Failure> {
    let policies = client.list_policies().await.about("policy", name)?;
    let is_it = |status: &&PolicyStatus| status.policy.as_ref().is_some_and(|policy| policy.name == name);
    let status = policies.iter().find(is_it);
    let status = status.ok_or_else(|| Failure::PolicyNotFound { name: name.to_owned() })?;
    Ok(if as_json { format!("{:#}", status_fields(status)) } else { facts(&status_facts(status)) })
}

/// Describes a policy after a change. It succeeds even if the cluster does not answer any more.
async fn changed(
    client: &ControlClient,
    policy: &Policy,
    as_json: bool,
    done: &str,
) -> Result<String, Failure> {
    let name = &policy.name;
    let shown = describe(client, name, as_json).await.unwrap_or_else(|failure| {
        eprintln!("note: policy {name} is {done}, but its volumes cannot be shown: {failure}");
        let status = PolicyStatus { policy: Some(policy.clone()), ..PolicyStatus::default() };
        if as_json { format!("{:#}", status_fields(&status)) } else { facts(&status_facts(&status)) }
    });
    Ok(if as_json { shown } else { format!("policy {name} {done}\n\n{shown}") })
}

fn media(number: i32) -> &'static str {
    Media::from_message(number).map_or("of a newer release", Media::name)
}

fn failure_domain(number: i32) -> &'static str {
    match Spread::from_message(number) {
        Some(Spread::Domains) => "configured",
        Some(Spread::Nodes) => "node",
        None => "of a newer release",
    }
}

/// Describes a policy. `nodekit::config` reads the same fields from a file.
fn status_fields(status: &PolicyStatus) -> Value {
    let policy = status.policy.clone().unwrap_or_default();
    let if_set = |count: u32| (count != 0).then_some(count);
    json!({
        "name": policy.name,
        "replica_count": if_set(policy.replica_count),
        "min_replicas": if_set(policy.min_replicas),
        "durability": show::durability(policy.durability),
        "media": media(policy.media),
        "failure_domain": failure_domain(policy.spread),
        "limits": fields::limits(&policy.limits.unwrap_or_default()),
        "built_in": status.built_in,
        "volumes": status.volumes,
    })
}

fn replicas(policy: &Policy) -> String {
    if policy.replica_count == 0 { "default".into() } else { policy.replica_count.to_string() }
}

fn list(policies: &[PolicyStatus]) -> String {
    let rows = policies.iter().map(|status| {
        let policy = status.policy.clone().unwrap_or_default();
        vec![
            policy.name.clone(),
            replicas(&policy),
            show::durability(policy.durability).to_owned(),
            media(policy.media).to_owned(),
            show::limits(&policy.limits.unwrap_or_default()),
            status.volumes.to_string(),
        ]
    });
    let columns = [
        Text("POLICY"),
        Number("REPLICAS"),
        Text("DURABILITY"),
        Text("DEVICES"),
        Text("LIMITS"),
        Number("VOLUMES"),
    ];
    table(&columns, rows)
}

fn status_facts(status: &PolicyStatus) -> Vec<(&'static str, String)> {
    let policy = status.policy.clone().unwrap_or_default();
    let built_in = if status.built_in { " (built in)" } else { "" };
    let needed = match policy.min_replicas {
        0 => String::new(),
        min => format!(" ({min} needed for I/O)"),
    };
    vec![
        ("Policy", format!("{}{built_in}", policy.name)),
        ("Replicas", format!("{}{needed}", replicas(&policy))),
        ("Durability", show::durability(policy.durability).into()),
        ("Devices", media(policy.media).into()),
        ("Failure domain", failure_domain(policy.spread).into()),
        ("Limits", show::limits(&policy.limits.unwrap_or_default())),
        ("Volumes", status.volumes.to_string()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    use super::super::args::{Args, Command};

    #[test]
    fn options_replace_the_values_of_the_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("gold.json");
        let status = PolicyStatus {
            policy: Some(Policy { name: "gold".into(), replica_count: 3, ..Policy::default() }),
            ..PolicyStatus::default()
        };
        std::fs::write(&file, status_fields(&status).to_string()).expect("a file");
        let file = file.to_str().expect("a plain path");
        let args = ["xsan-cli", "policy", "create", "--name", "gold", "--config", file, "--media", "ssd"];
        let Command::Policy { command: PolicyCommand::Create(options) } = Args::parse_from(args).command
        else {
            panic!("another command");
        };
        let change = change(&options).expect("the output of policy info is a valid file");
        assert_eq!((change.replica_count, change.media), (Some(3), Some(Media::Ssd.to_message())));
        assert_eq!(change.limits, Some(LimitsChange::default()));
    }
}
