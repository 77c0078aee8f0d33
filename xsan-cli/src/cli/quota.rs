//! `xsan-cli quota`: the limits of tenants, by the prefix of their names.

use std::io::{self, IsTerminal};

use clap::{Args, Subcommand};
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_client::view::quota::TenantQuotaView;
use xsan_common::config::size::Amount;
use xsan_common::logging::output::note;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::SetTenantQuotaRequest;

use super::properties::{count_or_off, rate_or_off};
use super::{confirm, values};
use crate::failure::{About, Failure};
use crate::text::{Number, Text, table};

#[derive(Clone, Debug, Subcommand)]
pub enum QuotaCommand {
    /// Create or change the quota of a prefix. One without limits only measures the use
    #[command(
        after_help = "Examples:\n  xsan-cli quota set web- --used 200GiB --provisioned 1TiB\n  xsan-cli quota set web- --iops-max 5000 --names off"
    )]
    Set(SetOptions),
    /// List the quotas with their use. A tenant sees its own
    #[command(after_help = "Example:\n  xsan-cli quota list")]
    List,
    /// Remove all limits of a prefix. Its data stays
    #[command(after_help = "Example:\n  xsan-cli quota delete web-")]
    Delete {
        /// Prefix of the quota
        prefix: String,
    },
}

#[derive(Clone, Debug, Args)]
pub struct SetOptions {
    /// Start of the names of the tenant's volumes, buckets and file systems
    prefix: String,
    /// Data of one replica, with snapshots, or off. Beyond it, all writes fail
    #[arg(long, value_name = "SIZE", value_parser = values::quota)]
    used: Option<u64>,
    /// Sum of the sizes of the volumes, or off
    #[arg(long, value_name = "SIZE", value_parser = values::quota)]
    provisioned: Option<u64>,
    /// Number of volumes, snapshots, buckets and file systems, or off
    #[arg(long, value_name = "COUNT", value_parser = count_or_off)]
    names: Option<u64>,
    /// Operations per second through all nodes, or off
    #[arg(long, value_name = "COUNT", value_parser = count_or_off)]
    iops_max: Option<u64>,
    /// Data per second through all nodes, for example 200MB, or off
    #[arg(long, value_name = "SIZE", value_parser = rate_or_off)]
    rate_max: Option<u64>,
    /// Longest object lock in compliance mode, which no operator can end, or off
    #[arg(long, value_name = "DAYS", value_parser = count_or_off)]
    lock_days: Option<u64>,
    /// Show the quota beside the present use, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask if the tenant may have used the new quota up already
    #[arg(long, short)]
    yes: bool,
}

fn list(views: &[TenantQuotaView]) -> String {
    let (size, number) = (|bytes| Amount(bytes).to_string(), |count: u64| count.to_string());
    let of = |used: String, max: Option<String>| {
        max.map_or_else(|| used.clone(), |max| format!("{used} of {max}"))
    };
    let has_locks = views.iter().any(|view| view.lock_days_max.is_some());
    let row = |view: &TenantQuotaView| {
        let mut row = vec![
            view.prefix.clone(),
            of(view.used_bytes.map_or_else(|| "?".to_owned(), size), view.used_bytes_max.map(size)),
            of(size(view.provisioned_bytes), view.provisioned_bytes_max.map(size)),
            of(number(view.names), view.names_max.map(number)),
            view.iops_max.map_or_else(|| "-".to_owned(), number),
            view.rate_max.map_or_else(|| "-".to_owned(), |rate| size(rate) + "/s"),
            if view.is_full { "full" } else { view.used_bytes.map_or("unknown", |_| "ok") }.to_owned(),
        ];
        row.extend(has_locks.then(|| view.lock_days_max.map_or_else(|| "-".to_owned(), number)));
        row
    };
    let mut columns = vec![
        Text("PREFIX"),
        Number("USED"),
        Number("PROVISIONED"),
        Number("NAMES"),
        Number("IOPS MAX"),
        Number("RATE MAX"),
        Text("STATE"),
    ];
    columns.extend(has_locks.then_some(Number("LOCK DAYS")));
    if views.is_empty() { "no quotas".to_owned() } else { table(&columns, views.iter().map(row)) }
}

/// Warns that one of two prefixes covers all names of the other.
pub fn warn_of_overlap(one: &str, other: &str) {
    let (short, long) = (one.min(other), one.max(other));
    note(format_args!("warning: the prefix {short} also covers all names that begin with {long}"));
}

async fn set(client: &ControlClient, options: SetOptions, as_json: bool) -> Result<String, Failure> {
    let SetOptions { prefix, used, provisioned, names, iops_max, rate_max, lock_days, dry_run, yes } =
        options;
    // A node of release 0.4.0 would ignore it.
    if lock_days.is_some() {
        client.require_level(FeatureLevel::WHOLE_COPIES, &format!("quota {prefix}")).await?;
    }
    let send = async |dry_run| {
        let request = SetTenantQuotaRequest {
            prefix: prefix.clone(),
            used_bytes_max: used,
            provisioned_bytes_max: provisioned,
            names_max: names,
            iops_max,
            rate_max,
            lock_days_max: lock_days,
            dry_run,
        };
        client
            .set_tenant_quota(request)
            .await
            .about("quota", &prefix)
            .map(|status| TenantQuotaView::of(&status))
    };
    let mut view = send(true).await?;
    view.overlaps.iter().for_each(|other| warn_of_overlap(&prefix, other));
    let doubt = match view.used_bytes {
        _ if yes || used.unwrap_or(0) == 0 => None,
        None => {
            io::stdin().is_terminal().then_some("is not counted yet. Beyond this quota, all its writes fail")
        }
        Some(_) => view.is_full.then_some("has used this quota up already, so all its writes will fail"),
    };
    doubt.into_iter().for_each(|doubt| note(format_args!("{prefix} {doubt}")));
    match doubt {
        _ if dry_run => note("nothing was changed: dry run"),
        Some(_) if !confirm("Set it?")? => return Err(Failure::NotConfirmed),
        _ => view = send(false).await?,
    }
    Ok(if as_json { json(view) } else { list(&[view]) })
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: QuotaCommand, as_json: bool) -> Result<String, Failure> {
    Ok(match command {
        QuotaCommand::Set(options) => set(client, options, as_json).await?,
        QuotaCommand::List => {
            let views = Vec::from_iter(client.list_tenant_quotas().await?.iter().map(TenantQuotaView::of));
            if as_json { json(views) } else { list(&views) }
        }
        QuotaCommand::Delete { prefix } => {
            client.delete_tenant_quota(&prefix).await.about("quota", &prefix)?;
            if as_json {
                json(serde_json::json!({ "deleted": prefix }))
            } else {
                format!("quota {prefix} deleted")
            }
        }
    })
}
