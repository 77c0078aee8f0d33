//! `xsan-cli policy`: create, show, change and delete policies.

use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use serde_json::json;
use xsan_client::ControlClient;
use xsan_client::view::policy::{
    PlanView, PolicyView, compression, failure_domain, locality, media, priority,
};
use xsan_client::view::snapshot::RescheduledView;
use xsan_client::view::volume::durability;
use xsan_client::view::{json, value};
use xsan_common::config;
use xsan_common::logging::output::note;
use xsan_protocol::limits::REPLICAS_MAX;
use xsan_protocol::policy;
use xsan_protocol::proto::{
    ErasureCode, ExpiringSnapshot, LimitsChange, Policy, PolicyChange, PolicyStatus, SnapshotRules,
};

use super::change::compare;
use super::properties::{Durability, LimitOptions, limits_change};
use super::schedule::{ScheduleOptions, with_snapshots};
use super::values::{cold_after, erasure, snapshot_rules};
use super::volume::show;
use super::{cold, dry_run};
use crate::failure::{About, Failure};
use crate::text::{Number, Text, count, facts, interval, join, table};

#[derive(Clone, Debug, Subcommand)]
pub enum PolicyCommand {
    /// List all policies
    #[command(after_help = "Example:\n  xsan-cli policy list")]
    List,
    /// Show one policy
    #[command(after_help = "Example:\n  xsan-cli policy info gold")]
    Info {
        #[command(flatten)]
        name: PolicyName,
    },
    /// Create a policy
    #[command(
        after_help = "Examples:\n  xsan-cli policy create gold --replica-count 3 --media ssd --iops-max 5000\n  \
        xsan-cli policy create bulk --replica-count 3 --erasure 4+2 --cold-after 1h\n  \
        xsan-cli policy create tiered --media ssd --cold-media hdd\n  \
        xsan-cli policy create --name gold --config gold.json\n  \
        xsan-cli --json policy info gold > gold.json\n\n\
        The file has the fields that --json policy info prints. Options replace its values."
    )]
    Create(PolicyOptions),
    /// Change a policy, and the volumes that follow it
    #[command(
        after_help = "Example:\n  xsan-cli policy set gold --iops-max 10000 --durability every-write\n\n\
        Values that a volume was given by itself stay, for example with volume qos.\n\
        If the policy then asks for other replicas, devices, codes, locality or encryption, the data of its volumes moves there."
    )]
    Set {
        #[command(flatten)]
        options: PolicyOptions,
        /// Change nothing. Only show the changes, the data that would move, and the snapshots that would end early
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        schedule: ScheduleOptions,
    },
    /// Delete a policy that no volume follows
    #[command(after_help = "Example:\n  xsan-cli policy delete gold")]
    Delete {
        #[command(flatten)]
        name: PolicyName,
    },
}

/// The name of a policy, given as an argument or with --name.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct PolicyName {
    /// Name of the policy
    #[arg(value_name = "NAME")]
    argument: Option<String>,
    /// Name of the policy
    #[arg(long = "name", value_name = "NAME")]
    option: Option<String>,
}

impl PolicyName {
    pub fn get(&self) -> &str {
        self.argument.as_deref().or(self.option.as_deref()).expect("clap requires one of them")
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct PolicyOptions {
    #[command(flatten)]
    pub name: PolicyName,
    /// JSON file with values of the policy
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Number of copies of all data, each on another node
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=REPLICAS_MAX as i64))]
    pub replica_count: Option<u8>,
    /// Number of copies that must be up for I/O [default: 2 of 3 or 4 copies, 3 of 5, 1 of 1 or 2]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=REPLICAS_MAX as i64))]
    pub min_replicas: Option<u8>,
    /// Point at which a write counts as complete
    #[arg(long, value_enum, ignore_case = true)]
    pub durability: Option<Durability>,
    /// Devices for the data. Others are used while the cluster has too few of these
    #[arg(long, value_enum, ignore_case = true)]
    pub media: Option<Media>,
    /// Code of cold data: 2+1, 4+1, 2+2, 4+2 or none. It needs K+M failure domains, and at least M+1 replicas
    #[arg(long, value_name = "K+M", value_parser = erasure)]
    pub erasure: Option<ErasureCode>,
    /// Devices for cold data, with --media ssd. Data that is read often returns to the SSDs
    #[arg(long, value_enum, ignore_case = true)]
    pub cold_media: Option<ColdMedia>,
    /// Time without a write after which data is cold, from 1s to 30d [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = cold_after)]
    pub cold_after: Option<u64>,
    /// Places that keep the copies apart
    #[arg(long, value_enum, ignore_case = true)]
    pub failure_domain: Option<FailureDomain>,
    /// Copies in each failure domain. 2 is for two rooms, and needs --replica-count 4 [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=2))]
    pub per_domain: Option<u8>,
    /// Nodes that order the writes of a volume
    #[arg(long, value_enum, ignore_case = true)]
    pub locality: Option<Locality>,
    /// Codec for data that was not written for ten minutes
    #[arg(long, value_enum, ignore_case = true)]
    pub compression: Option<Compression>,
    /// Keep the data only on encrypted stores; --encrypted=false ends that
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = clap::builder::BoolishValueParser::new())]
    pub encrypted: Option<bool>,
    /// Share of its volumes, together with all others of that priority, while a device is the limit
    #[arg(long, value_enum, ignore_case = true)]
    pub priority: Option<Priority>,
    /// Snapshots of each volume: periods with the number to keep, such as 1h:24,1d:7, or off
    #[arg(long, value_name = "PERIOD:COUNT,…", value_parser = snapshot_rules)]
    pub snapshots: Option<SnapshotRules>,
    #[command(flatten)]
    pub limits: LimitOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Media {
    Any,
    #[value(alias = "nvme")]
    Ssd,
    Hdd,
}

impl Media {
    pub const fn number(self) -> i32 {
        match self {
            Self::Any => policy::Media::Any,
            Self::Ssd => policy::Media::Ssd,
            Self::Hdd => policy::Media::Hdd,
        }
        .to_message()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ColdMedia {
    #[value(alias = "off", alias = "any")]
    None,
    Hdd,
}

impl ColdMedia {
    const fn number(self) -> i32 {
        match self {
            Self::None => Media::Any,
            Self::Hdd => Media::Hdd,
        }
        .number()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FailureDomain {
    /// The failure domains that the nodes were configured with, for example racks
    Configured,
    /// Only the nodes
    Node,
}

impl FailureDomain {
    pub const fn number(self) -> i32 {
        match self {
            Self::Configured => policy::Spread::Domains,
            Self::Node => policy::Spread::Nodes,
        }
        .to_message()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Compression {
    /// Data that is compressed already stays so until it is written
    #[value(alias = "off")]
    None,
    /// Fast to read
    Lz4,
    /// Smaller, and slower to read
    Zstd,
}

impl Compression {
    const fn number(self) -> i32 {
        match self {
            Self::None => policy::Compression::None,
            Self::Lz4 => policy::Compression::Lz4,
            Self::Zstd => policy::Compression::Zstd,
        }
        .to_message()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Priority {
    /// A quarter of the normal share
    Low,
    Normal,
    /// Four times the normal share
    High,
}

impl Priority {
    const fn number(self) -> i32 {
        match self {
            Self::Low => policy::Priority::Low,
            Self::Normal => policy::Priority::Normal,
            Self::High => policy::Priority::High,
        }
        .to_message()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Locality {
    /// All nodes
    Any,
    /// The node whose clients write to the volume. It also holds a copy of all its data
    Home,
    /// Like home, for a volume without clones that a guest or another program on a node uses; otherwise any
    Auto,
}

impl Locality {
    pub const fn number(self) -> i32 {
        match self {
            Self::Any => policy::Locality::Any,
            Self::Home => policy::Locality::Home,
            Self::Auto => policy::Locality::Auto,
        }
        .to_message()
    }
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: PolicyCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        PolicyCommand::List => {
            let policies = client.list_policies().await?;
            let views = policies.iter().map(PolicyView::of);
            Ok(if as_json { json(Vec::from_iter(views)) } else { list(&policies) })
        }
        PolicyCommand::Info { name } => {
            let status = find(client, name.get()).await?;
            Ok(if as_json { json(PolicyView::of(&status)) } else { facts(&status_facts(&status)) })
        }
        PolicyCommand::Create(options) => {
            let policy = client.create_policy(change(&options)?).await.about("policy", options.name.get())?;
            let status = status_after(client, policy, "created").await;
            Ok(if as_json { json(PolicyView::of(&status)) } else { changed(&status, "created") })
        }
        PolicyCommand::Set { options, dry_run: true, schedule } => {
            let name = options.name.get();
            let plan = client.plan_policy_change(change(&options)?).await.about("policy", name)?;
            let before = plan.before.unwrap_or_default();
            let after = PolicyStatus { policy: plan.after, ..before };
            let snapshots = schedule.planned(plan.snapshots);
            if as_json {
                return Ok(json(RescheduledView::of(PlanView::of(&after, &plan.moves), &snapshots)));
            }
            let object = match (count(before.volumes, "volume"), before.stores) {
                (volumes, 0) => format!("policy {name} with {volumes}"),
                (volumes, stores) => {
                    format!("policy {name} with {volumes} and {} of objects or files", count(stores, "store"))
                }
            };
            Ok(with_snapshots(
                dry_run::describe(&object, [&before, &after].map(status_facts), &plan.moves),
                &snapshots,
            ))
        }
        PolicyCommand::Set { options, dry_run: false, schedule } => {
            let (policy, snapshots) = set(client, change(&options)?, schedule).await?;
            let status = status_after(client, policy, "changed").await;
            Ok(match as_json {
                true => json(RescheduledView::of(PolicyView::of(&status), &snapshots)),
                false => with_snapshots(changed(&status, "changed"), &snapshots),
            })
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
            warnings.iter().for_each(|warning| note(format_args!("warning: {warning}")));
            change
        }
    };
    let PolicyOptions { name: _, config: _, replica_count, min_replicas, durability, media, .. } = options;
    change.replica_count = replica_count.map(u32::from).or(change.replica_count);
    change.min_replicas = min_replicas.map(u32::from).or(change.min_replicas);
    change.durability = durability.map(|durability| durability.number()).or(change.durability);
    change.media = media.map(|media| media.number()).or(change.media);
    change.erasure = options.erasure.or(change.erasure);
    change.cold_media = options.cold_media.map(ColdMedia::number).or(change.cold_media);
    change.cold_after_ms = options.cold_after.or(change.cold_after_ms);
    change.spread = options.failure_domain.map(|domain| domain.number()).or(change.spread);
    change.per_domain = options.per_domain.map(u32::from).or(change.per_domain);
    change.locality = options.locality.map(|locality| locality.number()).or(change.locality);
    change.compression = options.compression.map(Compression::number).or(change.compression);
    change.encrypted = options.encrypted.or(change.encrypted);
    change.priority = options.priority.map(Priority::number).or(change.priority);
    change.snapshots = options.snapshots.clone().or(change.snapshots);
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

/// For `--if-absent`: the values that these options would change. The cluster knows how they combine.
pub async fn differences(client: &ControlClient, options: &PolicyOptions) -> Result<Vec<String>, Failure> {
    let plan = client.plan_policy_change(change(options)?).await.about("policy", options.name.get())?;
    let before = plan.before.unwrap_or_default();
    let after = PolicyStatus { policy: plan.after, ..before };
    Ok(compare(&value(PolicyView::of(&before)), &value(PolicyView::of(&after))))
}

/// Changes a policy. Also returns the snapshots that its new schedule ends earlier than the old one.
async fn set(
    client: &ControlClient,
    change: PolicyChange,
    schedule: ScheduleOptions,
) -> Result<(Policy, Vec<ExpiringSnapshot>), Failure> {
    let name = &change.name.clone();
    if change.snapshots.as_ref().is_some_and(|snapshots| !snapshots.rules.is_empty()) {
        let plan = client.plan_policy_change(change.clone()).await.about("policy", name)?;
        // Nodes of earlier releases list none, and do not know the next call.
        if !plan.snapshots.is_empty() {
            let reply = client.apply_policy_change(change, schedule.decide(&plan.snapshots)?).await;
            return reply
                .about("policy", name)
                .map(|reply| (reply.after.unwrap_or_default(), reply.snapshots));
        }
    }
    Ok((client.change_policy(change).await.about("policy", name)?, Vec::new()))
}

async fn find(client: &ControlClient, name: &str) -> Result<PolicyStatus, Failure> {
    let policies = client.list_policies().await.about("policy", name)?;
    let is_it = |status: &PolicyStatus| status.policy.as_ref().is_some_and(|policy| policy.name == name);
    policies.into_iter().find(is_it).ok_or_else(|| Failure::PolicyNotFound { name: name.to_owned() })
}

/// Returns the status of a policy after a change, even if the cluster does not answer any more.
async fn status_after(client: &ControlClient, policy: Policy, done: &str) -> PolicyStatus {
    let name = policy.name.clone();
    find(client, &name).await.unwrap_or_else(|failure| {
        note(format_args!("note: policy {name} is {done}, but its volumes cannot be shown: {failure}"));
        PolicyStatus { policy: Some(policy), ..PolicyStatus::default() }
    })
}

fn changed(status: &PolicyStatus, done: &str) -> String {
    let name = status.policy.as_ref().map_or("", |policy| &policy.name);
    format!("policy {name} {done}\n\n{}", facts(&status_facts(status)))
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
            durability(policy.durability).to_owned(),
            media(policy.media).to_owned(),
            locality(policy.locality).to_owned(),
            show::limits(&policy.limits.unwrap_or_default()),
            status.volumes.to_string(),
            status.stores.to_string(),
            cold::rule_of(&policy).unwrap_or_default(),
        ]
    });
    let columns = [
        Text("POLICY"),
        Number("REPLICAS"),
        Text("DURABILITY"),
        Text("DEVICES"),
        Text("LOCALITY"),
        Text("LIMITS"),
        Number("VOLUMES"),
        Number("STORES"),
        Text("COLD DATA"),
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
    let domains = match &policy.rooms[..] {
        [] => failure_domain(policy.spread).into(),
        rooms => format!("2 replicas in each of {}", rooms.join(" and ")),
    };
    vec![
        ("Policy", format!("{}{built_in}", policy.name)),
        ("Replicas", format!("{}{needed}", replicas(&policy))),
        ("Durability", durability(policy.durability).into()),
        ("Devices", media(policy.media).into()),
        ("Cold data", cold::rule_of(&policy).unwrap_or_else(|| "stays in the replicas".into())),
        ("Failure domain", domains),
        ("Locality", locality(policy.locality).into()),
        ("Compression", compression(policy.compression).into()),
        ("Encrypted", if policy.encrypted { "required" } else { "not required" }.into()),
        ("Priority", priority(policy.priority).into()),
        ("Limits", show::limits(&policy.limits.unwrap_or_default())),
        (
            "Snapshots",
            match &policy.snapshots[..] {
                [] => "none".into(),
                rules => join(
                    rules
                        .iter()
                        .map(|rule| format!("the last {} of every {}", rule.keep, interval(rule.every_ms))),
                ),
            },
        ),
        ("Volumes", status.volumes.to_string()),
        ("Stores", format!("{} of objects or files", status.stores)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    use crate::cli::{Args, Command};

    #[test]
    fn options_replace_the_values_of_the_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("gold.json");
        let status = PolicyStatus {
            policy: Some(Policy {
                name: "gold".into(),
                replica_count: 3,
                erasure: erasure("4+2").ok(),
                cold_media: ColdMedia::Hdd.number(),
                cold_after_ms: 5000,
                ..Policy::default()
            }),
            ..PolicyStatus::default()
        };
        std::fs::write(&file, json(PolicyView::of(&status))).expect("a file");
        let file = file.to_str().expect("a plain path");
        let args = ["xsan-cli", "policy", "create", "--name", "gold", "--config", file, "--media", "ssd"];
        let Command::Policy { command: PolicyCommand::Create(options) } = Args::parse_from(args).command
        else {
            panic!("another command");
        };
        let change = change(&options).expect("the output of policy info is a valid file");
        assert_eq!((change.replica_count, change.media), (Some(3), Some(policy::Media::Ssd.to_message())));
        assert_eq!(change.limits, Some(LimitsChange::default()));
        assert_eq!(change.erasure, Some(ErasureCode { data: 4, parity: 2 }));
        assert_eq!((change.cold_media, change.cold_after_ms), (Some(Media::Hdd.number()), Some(5000)));
    }

    #[test]
    fn unknown_codes_and_long_times_are_refused() {
        assert_eq!(erasure("None"), Ok(ErasureCode::default()));
        for text in ["3+1", "1+2", "0+0", "4", ""] {
            assert_eq!(erasure(text).expect_err(text), "is not one of 2+1, 4+1, 2+2, 4+2, none");
        }
        assert_eq!((cold_after("1s"), cold_after("31d")), (Ok(1000), Err("is longer than 30 days".into())));
    }
}
