//! Runs an import, restore or export as a task of the cluster, which holds its preconditions until it ends.
//!
//! Below feature level 5 there are no tasks. The work then runs without a hold, and the observer gets a note.
//!
//! Invariants
//! - A job succeeds only after the cluster has confirmed that its task lasted until the end.
//! - A job knows the addresses of all nodes, so it outlasts the one that its client was given.
//! - The work never blocks its thread on a pipe. Otherwise, it could not stop at a cancellation.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use xsan_client::{ClientError, ControlClient, OpenVolume, once_closed};
use xsan_protocol::error::Code;
use xsan_protocol::proto::change_in_task_request::Change;
use xsan_protocol::proto::{
    BeginTaskRequest, CreateSnapshotsRequest, ResizeVolumeRequest, RollBackVolumeRequest, Task, TaskKind,
    TaskOutcome,
};

use crate::error::{About, Left, TransferError};
use crate::monitor::{Cancellations, Monitor};

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// A report without an answer is sent again. The cluster ends a task after 30 s without one.
const REPORT_WAIT: Duration = Duration::from_secs(4);
/// How long to try to delete an incomplete volume. Its node may still be busy with the last requests.
const DELETE_WAIT: Duration = Duration::from_secs(15);

/// Describes the task of a command for [`Job::begin`].
pub fn request(kind: TaskKind, volume: &str, command: &str, file: Option<&Path>) -> BeginTaskRequest {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname");
    let host = host.as_deref().map_or("an unknown host", str::trim);
    let file = file.map_or_else(String::new, |file| format!(": {}", public_name(&file.to_string_lossy())));
    // The cluster cuts a long text, so the file comes last.
    let detail = format!("{command} on {host}{file}");
    BeginTaskRequest { kind: kind.into(), volume: volume.to_owned(), detail, ..BeginTaskRequest::default() }
}

/// Removes the password and the query of a URL, because every refused client sees the detail of a task.
fn public_name(file: &str) -> String {
    let Some((scheme, rest)) = file.split_once("://") else { return file.to_owned() };
    let rest = rest.split(['?', '#']).next().unwrap_or_default();
    let (server, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    format!("{scheme}://{}{path}", server.rsplit('@').next().unwrap_or_default())
}

/// The work of one command on one volume or snapshot.
pub struct Job<'a> {
    pub client: &'a ControlClient,
    pub monitor: &'a Monitor,
    pub volume: String,
    /// `None`: the cluster has no tasks.
    task: Option<Task>,
    /// Whether the job has created the volume.
    pub is_new: bool,
    /// Whether the volume has neither its old content nor its new one.
    is_incomplete: AtomicBool,
    /// See [`Job::keep_work`].
    keeps_work: AtomicBool,
    percent: Arc<AtomicU32>,
    cancellations: Mutex<Cancellations>,
}

impl<'a> Job<'a> {
    /// Begins the task, and creates the volume if the request says so. [`Job::run`] must follow.
    ///
    /// The task reports `percent` as its progress.
    pub async fn begin(
        client: &'a ControlClient,
        monitor: &'a Monitor,
        request: BeginTaskRequest,
        percent: Arc<AtomicU32>,
    ) -> Result<Self, TransferError> {
        let cancellations = Mutex::new(monitor.cancellations()?);
        let (volume, is_new) = (request.volume.clone(), request.create.is_some());
        client.learn_addresses().await.about("volume", &volume)?;
        let task = match once_closed(|| client.begin_task(request.clone())).await {
            Err(error) if matches!(error.code(), Code::UpgradeUnfinished | Code::Unsupported) => {
                if let Some(create) = request.create {
                    client.create_volume(create).await.about("volume", &volume)?;
                }
                monitor.note(format_args!(
                    "{volume} is not held until the upgrade of the cluster is finished; \
                     nothing else may change it while this command runs"
                ));
                None
            }
            begun => Some(begun.about("volume", &volume)?),
        };
        let is_incomplete = AtomicBool::new(task.as_ref().map_or(is_new, |task| task.is_incomplete));
        let keeps_work = AtomicBool::new(false);
        Ok(Self { client, monitor, volume, task, is_new, is_incomplete, keeps_work, percent, cancellations })
    }

    /// Runs the work, and ends the task. Drops the work when the caller or the cluster cancels it.
    pub async fn run<T>(
        &self,
        work: impl Future<Output = Result<T, TransferError>>,
    ) -> Result<T, TransferError> {
        let mut cancellations = self.cancellations.lock().await;
        let Some(task) = &self.task else {
            return match cancellations.unless_cancelled(work).await {
                Err(cause) if self.is_incomplete() => Err(self.failed(self.clean_up().await, cause)),
                result => result,
            };
        };
        let mut reports = JoinSet::new();
        reports.spawn(report_until_ended(self.client.clone(), task.number, Arc::clone(&self.percent)));
        let watched = async {
            tokio::select! {
                result = work => result,
                Some(Ok(ended)) = reports.join_next() => Err(ended.into()),
            }
        };
        let mut cause = match cancellations.unless_cancelled(watched).await {
            Ok(done) => match self.client.end_task(task.number, true).await {
                Err(ended) if ended.code() == Code::TaskEnded => ended.into(),
                result => return result.about("volume", &self.volume).map(|_| done),
            },
            Err(cause) => cause,
        };
        // A cancellation fences the connections, so the work may fail before a report does.
        if !matches!(cause.code(), Code::TaskEnded | Code::Interrupted)
            && let Some(ended) = report(self.client, task.number, &self.percent).await
        {
            cause = ended.into();
        }
        // A volume that has filled the cluster would stop the writes of all others.
        let is_undone = matches!(cause.code(), Code::TaskEnded | Code::Interrupted | Code::StorageFull);
        if cause.code() == Code::StorageFull {
            cause = self.full_quota().await.unwrap_or(cause);
        }
        let end = async {
            Ok::<_, TransferError>(match self.keeps_work.load(Ordering::Relaxed) && !is_undone {
                true => self.client.interrupt_task(task.number).await?,
                false => self.client.end_task(task.number, false).await?,
            })
        };
        let left = match cancellations.unless_cancelled(end).await {
            Ok(TaskOutcome::Kept | TaskOutcome::Reversing) => return Err(cause),
            Ok(TaskOutcome::Deleted) => Left::Deleted,
            Ok(TaskOutcome::RolledBack) => Left::RolledBack,
            Ok(TaskOutcome::Incomplete) => Left::Incomplete,
            // The cancel command has already reported the outcome.
            Err(error) if error.code() == Code::TaskEnded || !task.writes() => return Err(cause),
            Err(_) => Left::Unknown,
        };
        Err(self.failed(left, cause))
    }

    /// NBD has one error for a full pool and a full quota.
    async fn full_quota(&self) -> Option<TransferError> {
        let statuses = timeout(REPORT_WAIT, self.client.list_tenant_quotas()).await.ok()?.ok()?;
        let mut quotas = statuses.into_iter().filter_map(|status| status.quota);
        let full = quotas.find(|quota| quota.is_full && self.volume.starts_with(&quota.prefix))?;
        Some(TransferError::QuotaFull { volume: self.volume.clone(), prefix: full.prefix })
    }

    fn failed(&self, left: Left, cause: TransferError) -> TransferError {
        TransferError::Unfinished { volume: self.volume.clone(), left, cause: Box::new(cause) }
    }

    /// Deletes the volume of a failed job without a task, if the job has created it.
    async fn clean_up(&self) -> Left {
        if !self.is_new {
            return Left::Unprotected;
        }
        let begin = Instant::now();
        loop {
            match self.client.delete_volume_now(&self.volume).await {
                Ok(()) => return Left::Deleted,
                Err(error) if error.code() == Code::VolumeAttached && begin.elapsed() < DELETE_WAIT => {
                    sleep(DELETE_WAIT / 60).await;
                }
                Err(error) => {
                    self.monitor.note(format_args!("volume {} cannot be deleted: {error}", self.volume));
                    return Left::Unprotected;
                }
            }
        }
    }

    /// Whether the volume lacks a defined content. An earlier command may have left it so.
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete.load(Ordering::Relaxed)
    }

    /// From now on, a failure leaves the volume incomplete with the data so far. A cancellation still undoes the work.
    pub fn keep_work(&self) {
        self.keeps_work.store(true, Ordering::Relaxed);
    }

    /// The name of the NBD export at which an import or restore opens its volume.
    pub fn export(&self) -> String {
        self.task
            .as_ref()
            .map_or_else(|| self.volume.clone(), |task| format!("{}~{}", self.volume, task.owner()))
    }

    /// Opens the volume of an import or restore.
    pub async fn open(&self, since: Option<&str>) -> Result<OpenVolume, TransferError> {
        Ok(OpenVolume::open_since(self.client, &self.export(), since).await?)
    }

    /// Marks the volume as incomplete. This must precede its first change.
    pub async fn begin_writing(&self) -> Result<(), TransferError> {
        if let Some(task) = &self.task {
            let percent = self.percent.load(Ordering::Relaxed);
            self.client.report_task(task.number, percent, true).await.about("volume", &self.volume)?;
        }
        self.is_incomplete.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Gives the volume another size. The job's connections must be flushed and closed.
    pub async fn resize(&self, size_bytes: u64, allow_shrink: bool) -> Result<(), TransferError> {
        let request = ResizeVolumeRequest { name: self.volume.clone(), size_bytes, allow_shrink };
        let Some(task) = &self.task else {
            let resized = once_closed(|| self.client.resize_volume(request.clone())).await;
            return resized.about("volume", &self.volume).map(drop);
        };
        let mut is_noted = false;
        loop {
            match self.client.change_in_task(task.number, Change::Resize(request.clone())).await {
                Err(error) if error.code() == Code::VolumeErasing => {
                    if !std::mem::replace(&mut is_noted, true) {
                        self.monitor
                            .note(format_args!("volume {} grows once its erasure has ended", self.volume));
                    }
                    sleep(REPORT_INTERVAL).await;
                }
                result => return result.about("volume", &self.volume).map(drop),
            }
        }
    }

    /// Gives the volume that an earlier task has left incomplete the content of one of its snapshots.
    pub async fn roll_back(&self, snapshot: &str) -> Result<(), TransferError> {
        let task = self.task.as_ref().expect("only a task finds a volume incomplete");
        let change = Change::RollBack(RollBackVolumeRequest { snapshot: snapshot.to_owned(), alone: true });
        self.client.change_in_task(task.number, change).await.about("snapshot", snapshot)?;
        self.is_incomplete.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Takes the snapshot that a restore has led to. The volume is complete afterwards.
    pub async fn take_snapshot(&self, name: &str, content_id: u64) -> Result<(), TransferError> {
        let names = vec![name.to_owned()];
        self.is_incomplete.store(false, Ordering::Relaxed);
        let taken = match &self.task {
            Some(task) => {
                let change = Change::Snapshots(CreateSnapshotsRequest { names, content_id });
                self.client.change_in_task(task.number, change).await
            }
            None => self.client.create_snapshots_of_copies(&names, content_id).await,
        };
        if self.task.is_none() && taken.as_ref().is_err_and(|error| error.code() != Code::SnapshotUnflushed) {
            self.monitor.note(format_args!(
                "all changes are imported; only the snapshot is missing: xsan-cli snapshot create {name}; \
                the next import then needs --trust-base"
            ));
        }
        taken.about("snapshot", name).map(drop)
    }

    /// Takes a snapshot that a failure rolls back to. Its name is `start` and the id of the task, if there is one.
    pub async fn save_content(&self, start: &str) -> Result<Option<String>, TransferError> {
        let Some(task) = &self.task else { return Ok(None) };
        let name = format!("{start}{}", task.id());
        self.take_snapshot(&name, 0).await.map(|()| Some(name))
    }

    /// Takes snapshots of `volumes` at one point in time, which end with an export. Each call needs another number of volumes.
    ///
    /// Returns the ending that makes the name of a volume that of its snapshot. It is empty without a task.
    pub async fn take_own_snapshots(&self, volumes: &[String]) -> Result<String, TransferError> {
        let Some(task) = &self.task else { return Ok(String::new()) };
        let ending = format!("@{}-{}", task.id(), volumes.len());
        let names = volumes.iter().map(|volume| format!("{volume}{ending}")).collect();
        let change = Change::Snapshots(CreateSnapshotsRequest { names, content_id: 0 });
        match self.client.change_in_task(task.number, change).await {
            // They exist, and need not outlast a power failure. So an export works while a node is down.
            Err(error) if error.code() == Code::SnapshotUnflushed => Ok(ending),
            taken => taken.about("volume", &self.volume).map(|_| ending),
        }
    }
}

/// Sends one report. Returns the error that says that the task has ended. The next report makes up for other errors.
async fn report(client: &ControlClient, task: u64, percent: &AtomicU32) -> Option<ClientError> {
    let sent = timeout(REPORT_WAIT, client.report_task(task, percent.load(Ordering::Relaxed), false)).await;
    sent.ok()?.err().filter(|error| error.code() == Code::TaskEnded)
}

async fn report_until_ended(client: ControlClient, task: u64, percent: Arc<AtomicU32>) -> ClientError {
    loop {
        let next = tokio::time::Instant::now() + REPORT_INTERVAL;
        if let Some(ended) = report(&client, task, &percent).await {
            return ended;
        }
        tokio::time::sleep_until(next).await;
    }
}

/// Runs a call that may block for any time, such as a write to a pipe, on another thread.
pub async fn unblocked<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(call).await.expect("a panic ends the process")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_detail_of_a_task_has_no_secret_of_a_url() {
        assert_eq!(public_name("https://me:secret@host/a@b.img?token=1"), "https://host/a@b.img");
        assert_eq!(public_name("/images/a@b?.img"), "/images/a@b?.img");
    }
}
