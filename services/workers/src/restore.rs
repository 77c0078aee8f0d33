//! Lists and restores the points in the repository of a schedule, for the page. It runs the code of `xsan-cli backup`.
//!
//! Only nodes may call it. The page has checked that its user is an operator, who could add a node anyway.
//!
//! Invariant: a restore does not end with its call. Its volumes have tasks, and an event records its end.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::{Request, Response, Status};
use xsan_protocol::error::Code;
use xsan_protocol::grpc::Answer;
use xsan_protocol::health::advise;
use xsan_protocol::proto::backups_server::Backups;
use xsan_protocol::proto::{
    BackupPlan, ListPointsReply, ListPointsRequest, RecordEventRequest, RestorePointReply,
    RestorePointRequest, SavedPoint, SavedSource,
};
use xsan_protocol::status::status;
use xsan_transfer::backup::{self, BackupError, PointState, RestoreOptions, SourceKind};
use xsan_transfer::{Monitor, Notice, Observer, TransferError};

use crate::Surroundings;
use crate::backup::place;

/// Most refusals come within this time, and so reach the user's dialog.
const END_WAIT: Duration = Duration::from_secs(10);
const NOTES_MAX: usize = 20;
/// Lists, dry runs and restores at one time. A repository that hangs keeps a thread for each, also after its call has ended.
const RUNNING_MAX: usize = 32;
static PLACES: Semaphore = Semaphore::const_new(RUNNING_MAX);

pub struct Server(pub Surroundings);

/// Collects the notices of one call.
#[derive(Default)]
struct Notes(Mutex<Vec<String>>);

impl Notes {
    fn all(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Observer for Notes {
    fn on_notice(&self, notice: Notice<'_>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Notice::Note(text) | Notice::Warning(text) = notice
            && all.len() < NOTES_MAX
            && !all.iter().any(|known| known == text)
        {
            all.push(text.to_owned());
        }
    }
}

fn describe(error: &TransferError, plan: &BackupPlan) -> String {
    let remedy = match (error, error.code()) {
        (TransferError::Backup(BackupError::InTheWay { .. }), _) => {
            "restore a copy under another name".to_owned()
        }
        (
            TransferError::Backup(BackupError::PolicyMissing { .. } | BackupError::SavedPolicyMissing { .. }),
            _,
        ) => "create that policy, or choose another one".to_owned(),
        (TransferError::Repository { .. }, Code::NotFound | Code::BackupDamaged) => {
            "choose another point".to_owned()
        }
        (TransferError::Backup(BackupError::PolicyNamesBucket { .. }), _) => {
            "restore it under its own name, or without its rules".to_owned()
        }
        (TransferError::Backup(BackupError::BucketIncomplete { mark, .. }), _) => {
            format!(
                "repeat that restore, whose point and choice of rules the object {mark} names; or choose another name"
            )
        }
        (TransferError::Backup(BackupError::FileSystemIncomplete { .. }), _) => {
            "wait for it; if Events shows that its node has stopped, delete the file system and restore again"
                .to_owned()
        }
        (TransferError::Backup(BackupError::Guest { .. }), _) => {
            "follow the message, or choose another host".to_owned()
        }
        (_, Code::DiskIncomplete) => {
            "follow the message; xsan-cli backup restore --alone gives only the bytes of this file".to_owned()
        }
        (_, Code::PassphraseNeeded) => {
            "run xsan-cli backup restore with the --key-file of that point".to_owned()
        }
        _ => crate::backup::remedy(error, plan),
    };
    advise(error.code(), &error.to_string(), &remedy)
}

fn failed(error: &TransferError, plan: &BackupPlan) -> Status {
    status(error.code(), error.object(), &describe(error, plan))
}

/// Starts work that outlasts its call, and returns its result.
fn detached<T: Send + 'static>(
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<impl Future<Output = Result<T, Status>>, Status> {
    let place = PLACES.try_acquire().map_err(|_| {
        let problem = format!("the node has {RUNNING_MAX} restores and lists of points in progress");
        status(
            Code::Busy,
            "backups".to_owned(),
            &advise(Code::Busy, &problem, "wait, or check whether a repository hangs"),
        )
    })?;
    let task = tokio::spawn(async move { (work.await, place).0 });
    Ok(async { task.await.expect("a panic ends the process") })
}

fn saved_point(PointState { point, is_restorable, mut lacks }: PointState) -> SavedPoint {
    lacks.extend(point.missing);
    SavedPoint {
        id: point.id,
        kind: point.kind.noun().to_owned(),
        created_unix_ms: point.created_unix_ms,
        size_bytes: point.size_bytes,
        stored_bytes: point.stored_bytes,
        schedule: point.schedule.unwrap_or_default(),
        is_encrypted: point.is_encrypted,
        is_restorable,
        lacks,
        not_frozen: point.not_frozen.unwrap_or_default(),
    }
}

async fn list(plan: &BackupPlan, source: &str) -> Result<ListPointsReply, TransferError> {
    let (notes, place) = (Arc::<Notes>::default(), place(plan));
    let (monitor, mut reply) = (Monitor::new(notes.clone()), ListPointsReply::default());
    if source.is_empty() {
        let view = |(name, count): (String, usize)| SavedSource {
            kind: SourceKind::of(&name).noun().to_owned(),
            name,
            point_count: count as u32,
        };
        reply.sources = backup::list_sources(&monitor, &place).await?.into_iter().map(view).collect();
    } else {
        let listing = backup::list(&monitor, &place, Some(source)).await?;
        reply.points = listing.points.into_iter().map(saved_point).collect();
        reply.problems = listing.problems.iter().map(ToString::to_string).collect();
    }
    reply.problems.extend(notes.all());
    Ok(reply)
}

/// Adds an event about the thing that a restore makes. `what` follows its name.
async fn record(surroundings: &Surroundings, options: &RestoreOptions, kind: &str, what: String) {
    let noun = SourceKind::of(&options.volume).noun();
    let object = format!("{noun} {}", options.name.as_deref().unwrap_or_default());
    tracing::info!("{object} {what}");
    let event = RecordEventRequest { kind: kind.to_owned(), object, what, ..RecordEventRequest::default() };
    // Only the control process of this node is asked, and that refuses no event.
    let _ = crate::report(|| async { surroundings.link.clone().record_event(event.clone()).await }).await;
}

/// Restores, and records the start and the result. A kill leaves only the first of these events.
async fn restore(
    surroundings: Surroundings,
    plan: BackupPlan,
    options: RestoreOptions,
    notes: Arc<Notes>,
) -> Result<(), Status> {
    let (client, monitor) = (surroundings.client(), Monitor::new(notes.clone()));
    let origin = format!("{}@{}", options.volume, options.point.as_deref().unwrap_or_default());
    record(&surroundings, &options, "restore-begun", format!("is being restored from {origin}")).await;
    let result = match SourceKind::of(&options.volume) {
        SourceKind::Guest => {
            backup::restore_guest(&client, &monitor, options.clone(), &backup::libvirt_uri()).await.map(drop)
        }
        _ => Box::pin(backup::restore(&client, &monitor, options.clone())).await.map(drop),
    };
    let (kind, what) = match &result {
        Ok(()) => ("restore-ended", format!("is restored from {origin}")),
        Err(error) => {
            ("restore-failed", format!("is not restored from {origin}: {}", describe(error, &plan)))
        }
    };
    record(&surroundings, &options, kind, [vec![what], notes.all()].concat().join("; ")).await;
    result.map_err(|error| failed(&error, &plan))
}

#[tonic::async_trait]
impl Backups for Server {
    async fn list_points(&self, request: Request<ListPointsRequest>) -> Answer<ListPointsReply> {
        let ListPointsRequest { plan, source } = request.into_inner();
        let plan = plan.unwrap_or_default();
        let work = async move { list(&plan, &source).await.map_err(|error| failed(&error, &plan)) };
        detached(work)?.await.map(Response::new)
    }

    async fn restore_point(&self, request: Request<RestorePointRequest>) -> Answer<RestorePointReply> {
        let RestorePointRequest { plan, source, point, name, policy, with_rules, dry_run } =
            request.into_inner();
        let (plan, notes) = (plan.unwrap_or_default(), Arc::<Notes>::default());
        let mut options = RestoreOptions::new(source, place(&plan));
        (options.point, options.name, options.with_rules) = (Some(point), Some(name), with_rules);
        options.properties.policy = Some(policy).filter(|policy| !policy.is_empty());
        if dry_run {
            let (client, monitor) = (self.0.client(), Monitor::new(notes.clone()));
            let work = async move {
                backup::plan_restore(&client, &monitor, options).await.map_err(|error| failed(&error, &plan))
            };
            let found = detached(work)?.await?;
            return Ok(Response::new(RestorePointReply {
                is_running: false,
                notes: notes.all(),
                point: Some(saved_point(PointState {
                    point: found.point,
                    is_restorable: true,
                    lacks: Vec::new(),
                })),
                policy: found.policy.unwrap_or_default(),
                continues: found.continues,
                definition: found.definition.unwrap_or_default(),
            }));
        }
        let work = detached(restore(self.0.clone(), plan, options, notes.clone()))?;
        let is_running = match timeout(END_WAIT, work).await {
            Ok(ended) => ended.map(|()| false)?,
            Err(_) => true,
        };
        Ok(Response::new(RestorePointReply {
            is_running,
            notes: notes.all(),
            ..RestorePointReply::default()
        }))
    }
}
