//! The actions on schedules of backups, and the restore of a point from the repository of one.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::json;
use xsan_client::view::mirror::ScheduleView;
use xsan_client::view::value;
use xsan_control_raft::trial::Trial;
use xsan_protocol::proto::{
    self, BackupPlan, BackupScheduleName, ListBackupSchedulesReply, RestorePointReply,
};

use super::fields::Fields;
use super::{Action, Outcome, change};
use crate::caller::{Caller, Failure, call};
use crate::repositories::{Repository, plan_of};

/// The defaults of `xsan-cli backup schedule create`.
const EVERY_MS: u64 = 86_400_000;
const LATE_MARGIN_MS: u64 = 600_000;
const CHAIN_MAX: u32 = 30;
/// The page waits a little longer.
const RESTORE_WAIT: Duration = Duration::from_secs(120);

fn schedule(reply: &ListBackupSchedulesReply) -> Outcome {
    Ok(value(reply.schedules.first().map(|one| ScheduleView::of(one, reply.unix_ms))))
}

const fn usual_late_ms(every_ms: u64) -> u64 {
    every_ms.saturating_add(every_ms / 2 + LATE_MARGIN_MS)
}

fn read<T: DeserializeOwned>(fields: &mut Fields, field: &str, into: &mut T) -> Result<(), Failure> {
    if let Some(given) = fields.optional(field)? {
        *into = given;
    }
    Ok(())
}

/// Sets the schedule. A field that the request lacks keeps its value in `plan`.
async fn set(mut action: Action, mut plan: BackupPlan, replaces: bool) -> Outcome {
    let (fields, was_usual) = (&mut action.fields, plan.late_after_ms == usual_late_ms(plan.every_ms));
    let kept = |plan: &BackupPlan| (plan.keep, plan.calendar());
    let was_kept = kept(&plan);
    let lists = [
        ("volumes", &mut plan.volumes),
        ("guests", &mut plan.guests),
        ("pools", &mut plan.pools),
        ("prefixes", &mut plan.prefixes),
    ];
    let texts = [
        ("repository", &mut plan.repository),
        ("node", &mut plan.node),
        ("endpoint", &mut plan.endpoint),
        ("region", &mut plan.region),
        ("ca_bundle", &mut plan.ca_bundle),
        ("access_key", &mut plan.access_key),
        ("secret_key", &mut plan.secret_key),
        ("passphrase", &mut plan.passphrase),
    ];
    let counts = [
        ("keep", &mut plan.keep),
        ("keep_daily", &mut plan.keep_daily),
        ("keep_weekly", &mut plan.keep_weekly),
        ("keep_monthly", &mut plan.keep_monthly),
    ];
    lists.into_iter().try_for_each(|(field, into)| read(fields, field, into))?;
    texts.into_iter().try_for_each(|(field, into)| read(fields, field, into))?;
    counts.into_iter().try_for_each(|(field, into)| read(fields, field, into))?;
    read(fields, "all", &mut plan.all)?;
    read(fields, "new_repository", &mut plan.new_repository)?;
    plan.allow_unencrypted = fields.optional("allow_unencrypted")?;
    read(fields, "every_ms", &mut plan.every_ms)?;
    read(fields, "at_ms", &mut plan.phase_ms)?;
    if was_usual || plan.late_after_ms <= plan.every_ms {
        plan.late_after_ms = usual_late_ms(plan.every_ms);
    }
    // Periods alone keep only the newest point beside theirs, although an empty count otherwise means all.
    if plan.keep == 0 && plan.calendar() != Default::default() && kept(&plan) != was_kept {
        let problem = "needs a number of newest points too; all other points are then deleted";
        return Err(super::fields::invalid("a schedule that keeps days, weeks or months", &problem));
    }
    let has_keys = ![&plan.endpoint, &plan.access_key, &plan.secret_key].iter().any(|text| text.is_empty());
    if plan.repository.contains("://") && !has_keys {
        return Err(super::fields::invalid(
            "a repository in S3",
            &"needs an endpoint, an access key and a secret key",
        ));
    }
    schedule(&change!(
        action,
        SetBackupSchedule,
        proto::SetBackupScheduleRequest { plan: Some(plan), replaces }
    ))
}

pub(super) async fn create_schedule(mut action: Action) -> Outcome {
    let plan = BackupPlan {
        name: action.fields.text("name")?,
        every_ms: EVERY_MS,
        late_after_ms: usual_late_ms(EVERY_MS),
        chain_max: CHAIN_MAX,
        ..BackupPlan::default()
    };
    set(action, plan, false).await
}

pub(super) async fn change_schedule(mut action: Action) -> Outcome {
    let plan = plan_of(&action.caller, &action.fields.text("name")?).await?;
    set(action, plan, true).await
}

pub(super) async fn run_schedule(mut action: Action) -> Outcome {
    let name = action.fields.text("name")?;
    schedule(&change!(action, RunBackupSchedule, BackupScheduleName { name }))
}

pub(super) async fn delete_schedule(mut action: Action) -> Outcome {
    let name = action.fields.text("name")?;
    change!(action, DeleteBackupSchedule, BackupScheduleName { name: name.clone() });
    Ok(json!({ "deleted": name }))
}

/// Makes a dry run of the creation with which a restore begins.
async fn try_creation(caller: Caller, name: String, found: &RestorePointReply) -> Result<(), Failure> {
    let (trial, point, policy) =
        (Trial::default(), found.point.clone().unwrap_or_default(), found.policy.clone());
    let caller = Caller { context: caller.context.for_trial(&trial), ..caller };
    let create = async {
        match point.kind.as_str() {
            "volume" => {
                let (volume, size_bytes) = (name.clone(), point.size_bytes);
                let create =
                    Some(proto::CreateVolumeRequest { name, policy, size_bytes, ..Default::default() });
                let kind = proto::TaskKind::Import.into();
                call!(
                    caller,
                    BeginTask,
                    proto::BeginTaskRequest { kind, volume, create, ..Default::default() }
                );
            }
            "bucket" if found.continues => {}
            "bucket" => drop(call!(
                caller,
                CreateBucket,
                proto::CreateBucketRequest { name, policy, ..Default::default() }
            )),
            "file system" => drop(call!(
                caller,
                CreateFileSystem,
                proto::CreateFileSystemRequest { name, policy, ..Default::default() }
            )),
            _ => {}
        }
        Ok::<(), Failure>(())
    };
    trial.run(Box::pin(create)).await.transpose().map(drop)
}

pub(super) async fn restore(mut action: Action) -> Outcome {
    let (dry_run, fields) = (action.is_trial(), &mut action.fields);
    let (schedule, host): (_, String) = (fields.text("schedule")?, fields.or_default("on")?);
    let mut request = proto::RestorePointRequest {
        plan: None,
        source: fields.text("source")?,
        point: fields.text("point")?,
        name: fields.text("new_name")?,
        policy: fields.or_default("policy")?,
        with_rules: fields.flag("with_rules")?,
        dry_run,
    };
    fields.finish()?;
    let mut repository = Repository::open(&action.caller, &schedule, &host, RESTORE_WAIT).await?;
    let (name, text) = (request.name.clone(), format!("schedule: {schedule:?}, {request:?}"));
    request.plan = Some(repository.plan.clone());
    let audited = if dry_run { None } else { Some(action.audit("RestorePoint", text).await) };
    let reply = repository.service.restore_point(request).await;
    let remedy = if dry_run { "try again" } else { "look under Tasks and Events whether the restore runs" };
    let reply = reply.map(tonic::Response::into_inner).map_err(|status| repository.failure(status, remedy));
    if let Some(audited) = audited {
        audited.end(reply.as_ref().err().map(Failure::code));
    }
    let reply = reply?;
    if dry_run {
        try_creation(action.caller, name.clone(), &reply).await?;
    }
    Ok(json!({
        "name": name, "node": repository.node, "is_running": reply.is_running, "notes": reply.notes,
        "continues": reply.continues, "definition": reply.definition,
    }))
}
