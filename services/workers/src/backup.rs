//! Makes one backup of a schedule, with the rights of this node.

use std::num::NonZero;
use std::sync::Arc;

use xsan_client::{ControlClient, Options};
use xsan_protocol::proto::{BackupPlan, BackupResult, BackupSchedule};
use xsan_rpc::Dialer;
use xsan_transfer::backup::{
    self, Batch, CreateOptions, Outcome, Passphrase, Place, S3Keys, S3Settings, Saved, Selection, SourceKind,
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

fn batch(plan: BackupPlan, surroundings: &Surroundings) -> Batch {
    let calendar = plan.calendar();
    let given = |text: String| Some(text).filter(|text| !text.is_empty());
    let keys = given(plan.access_key).zip(given(plan.secret_key));
    let variable = |name: &str| Some((name.to_owned(), given(std::env::var(name).ok()?)?));
    let proxies = HttpSettings::PROXY_VARIABLES.into_iter().filter_map(variable);
    let s3 = S3Settings {
        endpoint: given(plan.endpoint),
        region: given(plan.region),
        keys: keys.map(|(access_key_id, secret_access_key)| S3Keys {
            access_key_id,
            secret_access_key,
            session_token: None,
        }),
        http: HttpSettings {
            ca_bundle: given(plan.ca_bundle).map(Into::into),
            proxy_variables: proxies.collect(),
        },
    };
    let place = Place {
        repository: plan.repository.into(),
        s3,
        passphrase: given(plan.passphrase).map(Passphrase::new),
    };
    let options = CreateOptions {
        chain_max: u16::try_from(plan.chain_max).unwrap_or(u16::MAX),
        keep: NonZero::new(plan.keep),
        new_repository: plan.new_repository,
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
fn problem(Outcome { done, unsaved }: &Outcome<Vec<Saved>>) -> String {
    let failed = unsaved.first().map(|first| {
        let (count, cause) =
            (unsaved.iter().map(|one| one.sources.len()).sum::<usize>(), describe(&first.cause));
        match done.len() {
            0 => cause,
            saved => format!(
                "{count} of {} sources have no new point, first {}: {cause}",
                count + saved,
                first.sources[0]
            ),
        }
    });
    let lacking = done.iter().find_map(|Saved { point, .. }| {
        // The text of a guest has a remedy for each thing.
        let remedy = if point.kind == SourceKind::Guest { "" } else { "; move that into the same pool" };
        Some(format!("the point of {} lacks {}{remedy}", point.volume, point.missing.as_ref()?))
    });
    let kept = done.iter().find_map(|one| one.problem.as_ref()).map(describe);
    failed
        .or(lacking)
        .or(kept.map(|cause| format!("it is saved, but older points stay: {cause}")))
        .unwrap_or_default()
}

fn describe(error: &TransferError) -> String {
    format!("error {:?}: {error}", error.code())
}

pub async fn run(surroundings: Surroundings, schedule: BackupSchedule) {
    let (name, appointment) = (schedule.name().to_owned(), schedule.worker.unwrap_or_default().appointment);
    let client = ControlClient::new(vec![surroundings.control.into()], Options::default());
    let client = client.with_dialer(Dialer::Node(surroundings.trust.clone()));
    let (monitor, batch) =
        (Monitor::new(Arc::new(Log(name.clone()))), batch(schedule.plan.unwrap_or_default(), &surroundings));
    // If some sets have succeeded, the backup is not repeated early. Their further points would displace older ones.
    let (point, problem) = match backup::create_batch(&client, &monitor, batch).await {
        Ok(outcome) => {
            (outcome.done.first().map(|one| one.point.id.clone()).unwrap_or_default(), problem(&outcome))
        }
        Err(error) => (String::new(), describe(&error)),
    };
    tracing::info!(point, problem, "backup schedule {name} has ended a backup");
    let result = BackupResult { name, appointment, point, problem };
    // A refusal means that the schedule was deleted.
    let _ = report(|| async { surroundings.work.clone().report_backup(result.clone()).await }).await;
}
