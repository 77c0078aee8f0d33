//! `xsan-cli cluster`: its arguments and their execution.

use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use xsan_client::ControlClient;
use xsan_client::view::cluster::{SettingsView, StatusView};
use xsan_client::view::json;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::ChangeSettingsRequest;

use super::values::{interval, interval_or_off, percent, rate};
use crate::failure::{Failure, Shown};

mod backup;
mod secure;
pub mod show;
mod upgrade;

#[derive(Clone, Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show health, nodes, free space and running repairs
    #[command(after_help = "Example:\n  xsan-cli cluster status")]
    Status,
    /// Change a setting of the whole cluster
    #[command(after_help = "Examples:\n  xsan-cli cluster set down-out-interval 600s\n  \
        xsan-cli cluster set scrub-rate 50MiB\n  xsan-cli cluster set deep-scrub-interval 7d\n  \
        xsan-cli cluster set slow-nodes demote\n  xsan-cli cluster set fill-limit 90%")]
    Set {
        #[command(subcommand)]
        setting: Setting,
    },
    /// Make the cluster secure: nodes and clients must then authenticate. Guests on local sockets notice nothing.
    /// On a secure cluster, the command replaces all earlier options
    #[command(after_help = "Examples:\n  xsan-cli cluster secure --dry-run\n  \
        xsan-cli cluster secure --yes --allow 10.0.5.0/24=tenant:ci-")]
    Secure(secure::SecureOptions),
    /// Replace the authority, by which clients recognise the nodes. No connection is interrupted
    #[command(after_help = "Example:\n  xsan-cli cluster rotate")]
    Rotate,
    /// Print the certificate of the authority, for clients of S3
    #[command(after_help = "Example:\n  xsan-cli cluster authority > xsan-ca.pem")]
    Authority,
    /// Save the state of the cluster. With it and their devices, nodes that have all lost their data directories return
    #[command(after_help = backup::HELP)]
    Backup(backup::BackupOptions),
    /// Shut down all virtual machines that use volumes, then stop all nodes. At their next start, the virtual machines return
    #[command(
        after_help = "Examples:\n  xsan-cli cluster shutdown --dry-run\n  xsan-cli cluster shutdown --yes\n\n\
        A virtual machine that does not shut down within 2 minutes is saved. The hosts stay on."
    )]
    Shutdown(super::vm::orders::ShutdownOptions),
    /// Show or finish an upgrade of all nodes to a new release
    Upgrade {
        #[command(subcommand)]
        command: upgrade::UpgradeCommand,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub enum Setting {
    /// Set how long a node may be down before its replicas are rebuilt on other nodes
    #[command(after_help = "Example:\n  xsan-cli cluster set down-out-interval 30min")]
    DownOutInterval {
        /// Time, for example 600s, 10min, 2h or 1d
        #[arg(value_parser = interval)]
        value: Duration,
    },
    /// Choose how to treat nodes that are much slower than the others
    #[command(after_help = "Example:\n  xsan-cli cluster set slow-nodes demote")]
    SlowNodes {
        #[arg(ignore_case = true)]
        value: SlowNodes,
    },
    /// Choose whether policies and ACLs can make buckets public
    #[command(after_help = "Example:\n  xsan-cli cluster set public-access block")]
    PublicAccess {
        #[arg(ignore_case = true)]
        value: PublicAccess,
    },
    /// Set how far new replicas may fill a store. The rest stays free for writes of clients
    #[command(after_help = "Example:\n  xsan-cli cluster set fill-limit 90%")]
    FillLimit {
        /// Percentage, for example 90%
        #[arg(value_parser = percent)]
        value: u32,
    },
    /// Let rebuilds and moves of data end sooner, at the cost of busy clients
    #[command(after_help = "Example:\n  xsan-cli cluster set rebuild-weight 8")]
    RebuildWeight {
        /// From 1, which spares clients most, to 100
        value: u32,
    },
    /// Let scrubs end sooner, at the cost of busy clients. They stay below scrub-rate
    #[command(after_help = "Example:\n  xsan-cli cluster set scrub-weight 4")]
    ScrubWeight {
        /// From 1, which spares clients most, to 100
        value: u32,
    },
    /// Set how long the writers of a volume with locality home or auto stay on another node before its data follows
    #[command(after_help = "Example:\n  xsan-cli cluster set home-delay 6h")]
    HomeDelay {
        /// Time, for example 10min, 1h or 7d
        #[arg(value_parser = interval)]
        value: Duration,
    },
    /// Set how long a pool must need more groups, or fewer, before its volumes move to them
    #[command(
        after_help = "Examples:\n  xsan-cli cluster set group-count-delay 1d\n  xsan-cli cluster set group-count-delay off"
    )]
    GroupCountDelay {
        /// Time, for example 10min or 1d, or the word off
        #[arg(value_parser = interval_or_off)]
        value: Duration,
    },
    /// Set how long a link that was broken must work before the cluster uses it again. Each relapse doubles the time
    #[command(after_help = "Example:\n  xsan-cli cluster set link-trust-delay 2min")]
    LinkTrustDelay {
        /// Time, from 2s to 1h
        #[arg(value_parser = interval)]
        value: Duration,
    },
    /// Set how long a node must be without a lease before its protected virtual machines restart elsewhere. They pause at half
    #[command(after_help = "Example:\n  xsan-cli cluster set guest-restart-delay 2min")]
    GuestRestartDelay {
        /// Time, from 10s to 1h
        #[arg(value_parser = interval)]
        value: Duration,
    },
    /// Set the time between two scrubs of each group, which compare its replicas
    #[command(
        after_help = "Examples:\n  xsan-cli cluster set scrub-interval 12h\n  xsan-cli cluster set scrub-interval off"
    )]
    ScrubInterval {
        /// Time, for example 12h or 1d, or the word off
        #[arg(value_parser = interval_or_off)]
        value: Duration,
    },
    /// Set the time between two deep scrubs of each group, which read every page of every replica
    #[command(after_help = "Example:\n  xsan-cli cluster set deep-scrub-interval 7d")]
    DeepScrubInterval {
        /// Time, for example 7d, or the word off
        #[arg(value_parser = interval_or_off)]
        value: Duration,
    },
    /// Limit how much data per second scrubs read in each shard, which is one thread per CPU core.
    /// The other replicas of a group read the same amount
    #[command(after_help = "Example:\n  xsan-cli cluster set scrub-rate 50MiB")]
    ScrubRate {
        /// Data per second, for example 50MiB
        #[arg(value_parser = rate)]
        value: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SlowNodes {
    /// Only report slow nodes. Clients wait for them
    Report,
    /// Clients do not wait for slow nodes, unless too few replicas would remain.
    /// Slow nodes still receive every write
    Demote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PublicAccess {
    /// Each bucket decides. A new one blocks public access
    Allow,
    /// Each bucket decides. A new one does not block public access, so the ACL of an upload can publish its object
    AllowNew,
    /// Requests without a signature are refused, and so are new public policies and ACLs. Old ones have no effect
    Block,
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: ClusterCommand, as_json: bool) -> Result<Shown, Failure> {
    let text = match command {
        ClusterCommand::Status => {
            let status = client.cluster_status().await?;
            Ok(if as_json { json(StatusView::of(&status)) } else { show::cluster_status(&status) })
        }
        ClusterCommand::Set { setting } => {
            if let Setting::PublicAccess { value } = setting {
                // A node of an older release would ignore it.
                let is_new = value == PublicAccess::AllowNew;
                let level = if is_new { FeatureLevel::SAFE_DEFAULTS } else { FeatureLevel::BUCKET_RULES };
                client.require_level(level, "setting public-access").await?;
            }
            if matches!(setting, Setting::GuestRestartDelay { .. }) {
                client.require_level(FeatureLevel::GUESTS, "setting guest-restart-delay").await?;
            }
            let settings = client.change_settings(change(&setting)).await?;
            Ok(if as_json { json(SettingsView::of(&settings)) } else { show::settings(&settings) })
        }
        ClusterCommand::Secure(options) => secure::secure(client, options, as_json).await,
        ClusterCommand::Backup(options) => backup::run(client, &options, as_json).await,
        ClusterCommand::Shutdown(options) => {
            return super::vm::orders::shut_down(client, options, as_json).await;
        }
        ClusterCommand::Rotate => secure::rotate(client, as_json).await,
        ClusterCommand::Authority => secure::authority(client, as_json).await,
        ClusterCommand::Upgrade { command } => upgrade::run(client, command, as_json).await,
    };
    text.map(Shown::from)
}

fn change(setting: &Setting) -> ChangeSettingsRequest {
    let ms = |value: &Duration| u64::try_from(value.as_millis()).expect("the argument is in bounds");
    let mut change = ChangeSettingsRequest::default();
    match setting {
        Setting::DownOutInterval { value } => change.down_out_interval_ms = ms(value),
        Setting::SlowNodes { value } => change.demote_slow_nodes = Some(*value == SlowNodes::Demote),
        Setting::PublicAccess { value } => {
            change.blocks_public_access = Some(*value == PublicAccess::Block);
            change.unblocks_new_buckets = *value == PublicAccess::AllowNew;
        }
        Setting::FillLimit { value } => change.fill_limit_percent = *value,
        Setting::RebuildWeight { value } => change.rebuild_weight = Some(*value),
        Setting::ScrubWeight { value } => change.scrub_weight = Some(*value),
        Setting::LinkTrustDelay { value } => change.link_trust_delay_ms = Some(ms(value)),
        Setting::GroupCountDelay { value } => change.group_count_delay_ms = Some(ms(value)),
        Setting::GuestRestartDelay { value } => change.guest_restart_delay_ms = Some(ms(value)),
        Setting::HomeDelay { value } => change.home_delay_ms = Some(ms(value)),
        Setting::ScrubInterval { value } => change.scrub_interval_ms = Some(ms(value)),
        Setting::DeepScrubInterval { value } => change.deep_scrub_interval_ms = Some(ms(value)),
        Setting::ScrubRate { value } => change.scrub_bytes_per_second = Some(*value),
    }
    change
}
