//! Makes one backup of a schedule, with the rights of this node. `restore` uses its repository in the same way.

use std::num::NonZero;
use std::sync::Arc;

use xsan_protocol::error::Code;
use xsan_protocol::health::advise;
use xsan_protocol::proto::{BackupPlan, BackupResult, BackupSchedule};
use xsan_transfer::backup::{
    self, BackupError, Batch, CreateOptions, Outcome, Passphrase, Place, S3Keys, S3Settings, Saved,
    Selection, SourceKind,
};
use xsan_transfer::{HttpSettings, Monitor, Notice, Observer, TransferError};

use super::{Surroundings, report};

/// Writes the notices of a backup to the log.
struct Log(String);

impl Observer for Log {
    fn on_notice(&self, notice: Notice<'_>) {
        match notice {
            Notice::Note(text) => tracing::info!("backup schedule {}: {text}", self.0),
            Notice::Warning(text) => tracing::warn!("backup schedule {}: {text}", self.0),
            // The result has these.
            _ => {}
        }
    }
}

pub fn place(plan: &BackupPlan) -> Place {
    let given = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    let keys = given(&plan.access_key).zip(given(&plan.secret_key));
    let variable = |name: &str| Some((name.to_owned(), given(&std::env::var(name).ok()?)?));
    let proxies = HttpSettings::PROXY_VARIABLES.into_iter().filter_map(variable);
    let s3 = S3Settings {
        endpoint: given(&plan.endpoint),
        region: given(&plan.region),
        keys: keys.map(|(access_key_id, secret_access_key)| S3Keys {
            access_key_id,
            secret_access_key,
            session_token: None,
        }),
        http: HttpSettings {
            ca_bundle: given(&plan.ca_bundle).map(Into::into),
            proxy_variables: proxies.collect(),
        },
    };
    Place {
        repository: (&plan.repository).into(),
        s3,
        passphrase: given(&plan.passphrase).map(Passphrase::new),
    }
}

fn batch(plan: BackupPlan, surroundings: &Surroundings) -> Batch {
    let (calendar, place) = (plan.calendar(), place(&plan));
    let options = CreateOptions {
        chain_max: u16::try_from(plan.chain_max).unwrap_or(u16::MAX),
        keep: NonZero::new(plan.keep),
        new_repository: plan.new_repository,
        allow_unencrypted: plan.allow_unencrypted != Some(false),
        temporary_directory: surroundings.data_dir.clone(),
        ..CreateOptions::new(plan.volumes, place)
    };
    Batch {
        options,
        selection: Selection {
            guests: plan.guests,
            pools: plan.pools,
            prefixes: plan.prefixes,
            all: plan.all,
        },
        calendar,
        schedule: Some(plan.name),
    }
}

/// The worst problem of a backup. Empty: it has none.
fn problem(Outcome { done, unsaved }: &Outcome<Vec<Saved>>, plan: &BackupPlan) -> String {
    let failed = unsaved.first().map(|first| {
        let count = unsaved.iter().map(|one| one.sources.len()).sum::<usize>();
        let start = match done.len() {
            0 => String::new(),
            saved => format!(
                "{count} of {} sources have no new point, first {}: ",
                count + saved,
                first.sources[0]
            ),
        };
        describe(&start, &first.cause, plan)
    });
    let lacking = done.iter().find_map(|Saved { point, .. }| {
        let problem = format!("the point of {} lacks {}", point.volume, point.missing.as_ref()?);
        // The text of a guest has a remedy for each thing.
        Some(match point.kind {
            SourceKind::Guest => problem,
            _ => advise(Code::PointPartial, &problem, "move that into the same pool"),
        })
    });
    let kept = done.iter().find_map(|one| one.problem.as_ref());
    let kept = kept.map(|cause| describe("it is saved, but older points stay: ", cause, plan));
    failed.or(lacking).or(kept).unwrap_or_default()
}

fn describe(start: &str, error: &TransferError, plan: &BackupPlan) -> String {
    advise(error.code(), &format!("{start}{error}"), &remedy(error, plan))
}

/// The usual remedies name the variables and options of a command, which a schedule does not have.
pub fn remedy(error: &TransferError, plan: &BackupPlan) -> String {
    const NEW: &str = "mount the right disk, or correct the schedule's repository; to begin or use a repository \
        at this place, repeat xsan-cli backup schedule create with --new-repository --replace";
    match (error, error.code()) {
        (TransferError::Backup(BackupError::LostData { .. }), _) => {
            "restore that point; or check the data, and save it once with xsan-cli backup create --full"
                .to_owned()
        }
        (_, Code::RepositoryUnusable) if plan.repository.contains("://") => {
            format!(
                "check that each node reaches {}, and trusts its certificate by the schedule's AWS_CA_BUNDLE, a file on each host; \
                also check the bucket and the key",
                plan.endpoint
            )
        }
        (_, Code::RepositoryUnusable) => {
            format!(
                "check that the node's host has the directory {}, with write access and free space",
                plan.repository
            )
        }
        (_, Code::RepositoryMissing | Code::RepositoryUnknown) => NEW.to_owned(),
        (_, Code::BackupUnencrypted) => {
            "repeat xsan-cli backup schedule create with --replace and --key-file; to store the data unencrypted, \
            give --allow-unencrypted instead"
                .to_owned()
        }
        (_, Code::PassphraseNeeded) => {
            "give the schedule the passphrase of its points; to change that, first run \
            xsan-cli backup create --full with the new one"
                .to_owned()
        }
        (_, code) => code.remedy().to_owned(),
    }
}

pub async fn run(surroundings: Surroundings, schedule: BackupSchedule) {
    let (name, appointment) = (schedule.name().to_owned(), schedule.worker.unwrap_or_default().appointment);
    let (client, plan) = (surroundings.client(), schedule.plan.unwrap_or_default());
    let (monitor, batch) = (Monitor::new(Arc::new(Log(name.clone()))), batch(plan.clone(), &surroundings));
    // If some sets have succeeded, the backup is not repeated early. Their further points would displace older ones.
    let (point, problem) = match backup::create_batch(&client, &monitor, batch).await {
        Ok(outcome) => (
            outcome.done.first().map(|one| one.point.id.clone()).unwrap_or_default(),
            problem(&outcome, &plan),
        ),
        Err(error) => (String::new(), describe("", &error, &plan)),
    };
    // Nodes take turns, and only one of them may lack a file or a route.
    let is_any = plan.node.is_empty() && !problem.is_empty();
    let problem = if is_any { format!("at {}: {problem}", surroundings.node) } else { problem };
    tracing::info!(point, problem, "backup schedule {name} has ended a backup");
    let result = BackupResult { name, appointment, point, problem };
    // A refusal means that the schedule was deleted.
    let _ = report(|| async { surroundings.work.clone().report_backup(result.clone()).await }).await;
}
