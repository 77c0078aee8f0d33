//! `xsan-cli backup schedule`: backups that the cluster makes by itself.

use std::time::Duration;

use clap::Subcommand;
use tokio::time::sleep;
use xsan_client::view::json;
use xsan_client::view::mirror::ScheduleView;
use xsan_client::{ClientError, ControlClient};
use xsan_common::process::exit;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::{BackupPlan, ListBackupSchedulesReply};
use xsan_transfer::backup;

use super::{Periods, Place, Sources};
use crate::cli::change::{compare, reported};
use crate::cli::mirror::milliseconds;
use crate::cli::transfer::{monitor, s3_settings};
use crate::cli::values;
use crate::failure::{About, Failure, Shown};
use crate::text::{Number, Text, age, interval, table};

const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// A backup is late when its period, half of another one, and this time have passed.
const LATE_MARGIN: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Let the cluster make a backup now, and then in each period. It stores the keys of S3 and the passphrase
    #[command(
        after_help = "Examples:\n  xsan-cli backup schedule create nightly vm-1 home: --repository s3://backups/lab --endpoint https://10.0.1.1:9000 --new-repository --at 02:00 --keep 30\n  \
        xsan-cli backup schedule create guests --guests all --repository /mnt/backups --new-repository --node node-001 --keep 14\n  \
        xsan-cli backup schedule create hourly db-data db-log --repository /mnt/backups --node node-001 --every 1h --key-file key"
    )]
    Create(Box<CreateOptions>),
    /// List the schedules, with their last backups
    #[command(after_help = "Example:\n  xsan-cli backup schedule list")]
    List,
    /// Make the next backup now, and wait for it. It exits with 1 if that fails
    #[command(after_help = "Example:\n  xsan-cli backup schedule run nightly")]
    Run {
        /// Name of the schedule
        name: String,
    },
    /// Delete a schedule. Its points stay, and so does the last snapshot of each volume
    #[command(after_help = "Example:\n  xsan-cli backup schedule delete nightly")]
    Delete {
        /// Name of the schedule
        name: String,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct CreateOptions {
    /// Name of the schedule
    name: String,
    #[command(flatten)]
    sources: Sources,
    #[command(flatten)]
    place: Place,
    /// The node that makes the backups. A directory needs it, and must be on its host [default: any]
    #[arg(long)]
    node: Option<String>,
    /// Time between two backups
    #[arg(long, value_name = "TIME", default_value = "1d", value_parser = values::interval)]
    every: Duration,
    /// A time of day in UTC at which a period begins
    #[arg(long, value_name = "HH:MM", default_value = "00:00", value_parser = time_of_day)]
    at: Duration,
    /// health warns when the last good backup is older [default: one and a half periods, and 10min]
    #[arg(long, value_name = "TIME", value_parser = values::interval)]
    late_after: Option<Duration>,
    /// After each backup, delete the points of this schedule that its newest COUNT points do not need [default: keep all]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    #[command(flatten)]
    periods: Periods,
    /// Copy all data if a restore would otherwise need more points than this
    #[arg(long, value_name = "COUNT", default_value_t = backup::CreateOptions::CHAIN_MAX_DEFAULT,
          value_parser = clap::value_parser!(u16).range(1..))]
    chain_max: u16,
    /// Let the first backup begin a repository in an empty place, or use one that this cluster does not know
    #[arg(long)]
    new_repository: bool,
    /// Without --key-file, also save encrypted sources. Their data is then READABLE in the repository
    #[arg(long)]
    allow_unencrypted: bool,
    /// Replace the schedule of this name
    #[arg(long)]
    replace: bool,
}

fn time_of_day(text: &str) -> Result<Duration, &'static str> {
    let number = |text: &str, end| text.parse::<u64>().ok().filter(|number| *number < end);
    let minutes =
        text.split_once(':').and_then(|(hour, minute)| Some(number(hour, 24)? * 60 + number(minute, 60)?));
    minutes.map(|minutes| Duration::from_secs(60 * minutes)).ok_or("write a time such as 02:30")
}

async fn plan(client: &ControlClient, mut given: CreateOptions) -> Result<BackupPlan, Failure> {
    for source in &mut given.sources.volumes {
        *source = backup::find_source(client, &monitor(), source).await?;
    }
    let (passphrase, s3) = (given.place.passphrase()?, s3_settings(given.place.endpoint));
    let repository = given.place.repository.to_string_lossy().into_owned();
    let late_after =
        given.late_after.unwrap_or_else(|| given.every.saturating_add(given.every / 2 + LATE_MARGIN));
    let calendar = backup::Calendar::from(given.periods);
    let plan = BackupPlan {
        name: given.name,
        volumes: given.sources.volumes,
        guests: given.sources.guests,
        pools: given.sources.patterns.pool,
        prefixes: given.sources.patterns.prefix,
        all: given.sources.patterns.all,
        keep_daily: calendar.days,
        keep_weekly: calendar.weeks,
        keep_monthly: calendar.months,
        node: given.node.unwrap_or_default(),
        every_ms: milliseconds(given.every),
        phase_ms: milliseconds(given.at),
        late_after_ms: milliseconds(late_after),
        keep: given.keep.unwrap_or_default(),
        chain_max: given.chain_max.into(),
        new_repository: given.new_repository,
        allow_unencrypted: Some(given.allow_unencrypted),
        passphrase: passphrase.unwrap_or_default(),
        repository,
        ..BackupPlan::default()
    };
    if !plan.repository.contains("://") {
        return Ok(plan);
    }
    let Some((endpoint, keys)) = s3.endpoint.zip(s3.keys.filter(|keys| keys.session_token.is_none())) else {
        let message =
            "a bucket needs --endpoint, and lasting keys in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
        return Err(ClientError::refused(
            Code::InvalidArgument,
            format!("backup schedule {}", plan.name),
            message,
        )
        .into());
    };
    let ca_bundle = s3.http.ca_bundle.map(|path| std::path::absolute(&path).unwrap_or(path));
    Ok(BackupPlan {
        endpoint,
        region: s3.region.unwrap_or_default(),
        ca_bundle: ca_bundle.map(|path| path.to_string_lossy().into_owned()).unwrap_or_default(),
        access_key: keys.access_key_id,
        secret_key: keys.secret_access_key,
        ..plan
    })
}

/// For `--if-absent`: how a schedule differs from these options.
pub async fn differences(client: &ControlClient, command: &ScheduleCommand) -> Result<Vec<String>, Failure> {
    let ScheduleCommand::Create(given) = command else { return Ok(Vec::new()) };
    let asked = plan(client, (**given).clone()).await?;
    let mut all = client.list_backup_schedules().await?.schedules.into_iter();
    let present = all.find(|one| one.name() == asked.name).unwrap_or_default();
    let own = present.plan.unwrap_or_default();
    // A schedule of an earlier release lacks `allow_unencrypted`, and so does not differ in it.
    let fields = |plan: &BackupPlan, is_encrypted: bool| {
        serde_json::json!({
            "volumes": plan.volumes, "guests": plan.guests, "pools": plan.pools, "prefixes": plan.prefixes,
            "all": plan.all, "repository": plan.repository.trim_end_matches('/'), "node": plan.node,
            "every_ms": plan.every_ms, "at_ms": plan.phase_ms, "late_after_ms": plan.late_after_ms, "chain_max": plan.chain_max,
            "keep": plan.keep, "keep_daily": plan.keep_daily, "keep_weekly": plan.keep_weekly,
            "keep_monthly": plan.keep_monthly, "endpoint": plan.endpoint, "region": plan.region,
            "ca_bundle": plan.ca_bundle, "access_key": plan.access_key, "is_encrypted": is_encrypted,
            "allow_unencrypted": own.allow_unencrypted.and(plan.allow_unencrypted),
        })
    };
    let mut found =
        compare(&fields(&own, present.is_encrypted), &fields(&asked, !asked.passphrase.is_empty()));
    if found.is_empty() && (present.is_encrypted || !own.access_key.is_empty()) {
        // No reply has the secrets. But the cluster accepts an equal plan without a change, and refuses any other.
        let same = BackupPlan { secret_key: asked.secret_key, passphrase: asked.passphrase, ..own };
        match client.set_backup_schedule(same, false).await {
            Err(error) if error.code() == Code::AlreadyExists => {
                found.push("its passphrase or secret key differs".into())
            }
            reply => drop(reply.about("backup schedule", &asked.name)?),
        }
    }
    Ok(found)
}

fn list(reply: &ListBackupSchedulesReply, as_json: bool) -> String {
    let views = Vec::from_iter(reply.schedules.iter().map(|one| ScheduleView::of(one, reply.unix_ms)));
    let row = |view: &ScheduleView| {
        let last = view.point.as_ref().map_or_else(|| "-".to_owned(), |_| age(view.age_ms));
        let state = view
            .problem
            .as_ref()
            .map_or_else(|| view.state.to_owned(), |problem| format!("{}: {problem}", view.state));
        vec![view.name.clone(), view.saves(), view.repository.clone(), interval(view.every_ms), last, state]
    };
    let columns = [
        Text("SCHEDULE"),
        Text("SAVES"),
        Text("REPOSITORY"),
        Number("EVERY"),
        Number("LAST BACKUP"),
        Text("STATE"),
    ];
    match views.is_empty() {
        _ if as_json => json(views),
        true => "no schedules".to_owned(),
        false => table(&columns, views.iter().map(row)),
    }
}

/// Asks for a backup, and waits for its end. It stops if the schedule's node is down.
async fn run_now(client: &ControlClient, name: &str, as_json: bool) -> Result<Shown, Failure> {
    const START_LOOKS_MAX: u32 = 120;
    let refusal = |code, text: &str| {
        ClientError::refused(
            code,
            format!("backup schedule {name}"),
            &format!("backup schedule {name}: {text}"),
        )
    };
    // A backup that runs already has an earlier content.
    let runs = |reply: ListBackupSchedulesReply| {
        reply.schedules.iter().any(|one| one.name() == name && one.worker.is_some())
    };
    while runs(client.list_backup_schedules().await?) {
        sleep(LOOK_INTERVAL).await;
    }
    let begun = client.run_backup_schedule(name).await.about("backup schedule", name)?;
    let (attempts, mut idle_looks) = (begun.schedules.first().map_or(0, |one| one.attempts), 0);
    client.learn_addresses().await?;
    loop {
        sleep(LOOK_INTERVAL).await;
        let reply = client.list_backup_schedules().await?;
        let now = reply
            .schedules
            .iter()
            .find(|one| one.name() == name)
            .ok_or_else(|| refusal(Code::NotFound, "it was deleted"))?;
        idle_looks = if now.worker.is_some() { 0 } else { idle_looks + 1 };
        if now.attempts > attempts {
            let view = ScheduleView::of(now, reply.unix_ms);
            let text = match &view.problem {
                _ if as_json => json(&view),
                Some(problem) => format!("backup schedule {name}: {problem}"),
                None => format!("backup schedule {name} has saved point {}", now.point),
            };
            return Ok(Shown {
                text,
                exit_code: if view.problem.is_none() { exit::DONE } else { exit::REFUSED },
            });
        } else if idle_looks > START_LOOKS_MAX {
            let node = now.plan.as_ref().map(|plan| &plan.node).filter(|node| !node.is_empty());
            let who =
                node.map_or_else(|| "no node has".to_owned(), |node| format!("its node {node} has not"));
            return Err(refusal(Code::ServiceAbsent, &format!("{who} begun the backup; it stays due")).into());
        }
    }
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: ScheduleCommand, as_json: bool) -> Result<Shown, Failure> {
    Ok(Shown::from(match command {
        ScheduleCommand::Create(given) => {
            let (name, replaces) = (given.name.clone(), given.replace);
            let plan = plan(client, *given).await?;
            // A node of release 0.4.0 would ignore these options.
            if plan.needs_whole_copies() {
                client.require_level(FeatureLevel::WHOLE_COPIES, &format!("backup schedule {name}")).await?;
            }
            let reply = client.set_backup_schedule(plan, replaces).await.about("backup schedule", &name)?;
            let view = ScheduleView::of(&reply.schedules.first().cloned().unwrap_or_default(), reply.unix_ms);
            let text = format!(
                "backup schedule {name} is set; xsan-cli backup schedule run {name} waits for its first backup"
            );
            reported(view, text, !reply.is_unchanged, as_json)
        }
        ScheduleCommand::List => list(&client.list_backup_schedules().await?, as_json),
        ScheduleCommand::Run { name } => return run_now(client, &name, as_json).await,
        ScheduleCommand::Delete { name } => {
            client.delete_backup_schedule(&name).await.about("backup schedule", &name)?;
            if as_json {
                json(serde_json::json!({ "deleted": name }))
            } else {
                format!("backup schedule {name} deleted")
            }
        }
    }))
}
