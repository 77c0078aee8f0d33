//! The backup of a whole selection: it checks the repository once, and then saves one set after the other.
//!
//! Invariants
//! - A set that fails stops no other, unless the user has interrupted it.
//! - No data of an encrypted source reaches the repository unencrypted, unless the user has allowed that.

use xsan_client::ControlClient;
use xsan_protocol::error::Code;
use xsan_protocol::grpc::Boxed;

use super::{CreateOptions, Plan, Run, Saved, entry};
use crate::backup::Calendar;
use crate::backup::clock::Clock;
use crate::backup::guests::{Selected, check_no_password};
use crate::backup::identity::{Identity, point_id_at};
use crate::backup::point::{Catalog, Maker, Point, sealed_throughout};
use crate::backup::repository::Repository;
use crate::backup::selection::{Resolved, Selection, Unsaved, is_missing, resolve};
use crate::backup::source;
use crate::error::TransferError;
use crate::error::backup::BackupError;
use crate::job::unblocked;
use crate::monitor::Monitor;

/// A backup with more sources or rules than [`CreateOptions`] has.
#[derive(Clone)]
pub struct Batch {
    pub options: CreateOptions,
    pub selection: Selection,
    /// It keeps points beside those of `options.keep`. Without that count, only the newest one stays too.
    pub calendar: Calendar,
    /// The cluster's schedule that makes the points. Only it builds on them, and lets them expire.
    pub schedule: Option<String>,
}

impl From<CreateOptions> for Batch {
    fn from(options: CreateOptions) -> Self {
        Self { options, selection: Selection::default(), calendar: Calendar::default(), schedule: None }
    }
}

/// The result for the sets that have succeeded, and the failures of the others.
#[derive(Debug)]
pub struct Outcome<T> {
    pub done: T,
    pub unsaved: Vec<Unsaved>,
}

impl<T> Outcome<T> {
    fn or_first_failure(self) -> Result<T, TransferError> {
        self.unsaved.into_iter().next().map_or(Ok(self.done), |first| Err(first.cause))
    }
}

/// Saves all volumes at one point in time, and each file system at one of its own. Returns them in their order.
///
/// Backing files and overlays follow them. The parent of a libvirt pool stands for its files.
///
/// # Errors
/// The points of the first volumes may stay: see [`crate::Notice::PointKept`]. No older point of these is deleted then.
pub fn create<'a>(
    client: &'a ControlClient,
    monitor: &'a Monitor,
    options: CreateOptions,
) -> Boxed<'a, Result<Vec<Saved>, TransferError>> {
    Box::pin(async move { create_batch(client, monitor, options.into()).await?.or_first_failure() })
}

/// Makes the checks of [`create`], and returns its decisions. It changes nothing.
pub async fn plan(
    client: &ControlClient,
    monitor: &Monitor,
    options: CreateOptions,
) -> Result<Plan, TransferError> {
    plan_batch(client, monitor, options.into()).await?.or_first_failure()
}

/// Like [`create`]. Sources that need not fit together are saved one after the other, and fail alone.
pub fn create_batch<'a>(
    client: &'a ControlClient,
    monitor: &'a Monitor,
    batch: Batch,
) -> Boxed<'a, Result<Outcome<Vec<Saved>>, TransferError>> {
    Box::pin(async move {
        let (mut job, mut done) = (Prepared::new(client, monitor, batch).await?, Vec::new());
        for set in job.resolved.sets.clone() {
            match async { job.run(&set, false).await?.save().await }.await {
                Ok(saved) => {
                    job.identity.is_written = true;
                    for (point, saved) in saved {
                        job.templates.extend(
                            Some(point).filter(|one| job.resolved.chains.templates.contains(&one.volume)),
                        );
                        done.push(saved);
                    }
                }
                Err(cause) => job.on_failure(set, cause)?,
            }
        }
        Ok(Outcome { done, unsaved: job.resolved.unsaved })
    })
}

/// Like [`plan`], for [`create_batch`].
pub fn plan_batch<'a>(
    client: &'a ControlClient,
    monitor: &'a Monitor,
    batch: Batch,
) -> Boxed<'a, Result<Outcome<Plan>, TransferError>> {
    Box::pin(async move {
        let (mut job, mut volumes) = (Prepared::new(client, monitor, batch).await?, Vec::new());
        for set in job.resolved.sets.clone() {
            match async { job.run(&set, true).await?.foresee().await }.await {
                Ok(planned) => volumes.extend(planned),
                Err(cause) => job.on_failure(set, cause)?,
            }
        }
        let (repository, writes_identity) = (job.repository.to_string(), !job.identity.is_written);
        Ok(Outcome { done: Plan { repository, writes_identity, volumes }, unsaved: job.resolved.unsaved })
    })
}

/// Refuses the first plain point of an encrypted repository, because the key was probably forgotten.
fn check_plain(monitor: &Monitor, repository: &Repository, catalog: &Catalog) -> Result<(), TransferError> {
    if repository.passphrase.is_some() || catalog.points.iter().any(|point| point.seal.is_none()) {
        return Ok(());
    }
    // A folder of another user must not stop the backup.
    let sealed = sealed_throughout(repository).unwrap_or_else(|cause| {
        monitor.warn(format_args!("the new points are not encrypted, but others may be: {cause}"));
        None
    });
    sealed.map_or(Ok(()), |point| point.key(repository).map(drop))
}

/// The parts that all sets share.
struct Prepared<'a> {
    client: &'a ControlClient,
    monitor: &'a Monitor,
    batch: Batch,
    resolved: Resolved,
    cluster: String,
    clock: Clock,
    repository: Repository,
    identity: Identity,
    /// The id of all points, if sets build on each other.
    common_id: Option<String>,
    /// The new points of templates.
    templates: Vec<Point>,
}

impl<'a> Prepared<'a> {
    /// Names a snapshot, a missing volume, or an unusable or wrong repository before anything changes.
    async fn new(
        client: &'a ControlClient,
        monitor: &'a Monitor,
        batch: Batch,
    ) -> Result<Self, TransferError> {
        let wanted = (&batch.options.volumes[..], &batch.selection);
        let mut resolved = Box::pin(resolve(client, monitor, wanted, batch.schedule.is_some())).await?;
        if resolved.sets.is_empty() {
            return Err(resolved.unsaved.pop().map_or(BackupError::NothingSelected.into(), |one| one.cause));
        }
        let (place, monitor_copy) = (batch.options.place.clone(), monitor.clone());
        let repository = unblocked(move || Repository::open_to_write(&monitor_copy, &place)).await?;
        let (sources, mut volumes, mut snapshots) = (resolved.sets.concat(), Vec::new(), Vec::new());
        for source in sources.iter().filter(|source| !resolved.guests.contains_key(*source)) {
            let found = async {
                Ok::<_, TransferError>((
                    source::snapshots(client, source).await?,
                    source::status(client, source).await?,
                ))
            };
            match found.await {
                Ok((own, status)) => {
                    snapshots.extend(own);
                    volumes.extend(status.volume);
                }
                Err(cause)
                    if resolved.sets.len() == 1
                        || batch.schedule.is_none() && resolved.named.contains(source) =>
                {
                    return Err(cause);
                }
                // Its set fails later.
                Err(_) => {}
            }
        }
        client.learn_addresses().await?;
        let status = client.cluster_status().await?;
        let (clock, cluster) = (Clock::of(&status), status.cluster_id);
        snapshots.extend(source::snapshots_of_backups(client).await?);
        let snapshots = Vec::from_iter(snapshots.iter().map(|one| entry(one).name));
        let (reader, own, monitor_copy) = (repository.clone(), cluster.clone(), monitor.clone());
        let (is_new, is_full) = (batch.options.new_repository, batch.options.full);
        let identity = unblocked(move || {
            let catalog = Catalog::read_volumes(&reader, &sources)?;
            let identity =
                Identity::admit(&monitor_copy, (&reader, &catalog), &own, &volumes, &snapshots, is_new)?;
            if identity.is_written && !is_full {
                check_plain(&monitor_copy, &reader, &catalog)?;
            }
            Ok::<_, TransferError>(identity)
        })
        .await?;
        let common_id = (!resolved.chains.templates.is_empty()).then(|| point_id_at(clock.now_unix_ms()));
        Ok(Self {
            client,
            monitor,
            batch,
            resolved,
            cluster,
            clock,
            repository,
            identity,
            common_id,
            templates: Vec::new(),
        })
    }

    /// Refuses a set that has an encrypted source, if its points would be plain.
    async fn check_secrecy(&self, set: &[String]) -> Result<(), TransferError> {
        if self.repository.passphrase.is_some() || self.batch.options.allow_unencrypted {
            return Ok(());
        }
        for Selected(guest) in set.iter().filter_map(|source| self.resolved.guests.get(source)) {
            check_no_password(&guest.name, &guest.definition)?;
        }
        let policies = self.client.list_policies().await?.into_iter().filter_map(|status| status.policy);
        let encrypted = Vec::from_iter(policies.filter(|policy| policy.encrypted).map(|policy| policy.name));
        for source in set.iter().filter(|source| source::guest(source).is_none()) {
            // A clone keeps the stores of its origin, even if that policy is gone.
            let status = source::status(self.client, source).await?;
            if status.is_encrypted || status.volume.is_some_and(|volume| encrypted.contains(&volume.policy)) {
                return Err(BackupError::Unencrypted { volume: source.clone() }.into());
            }
        }
        Ok(())
    }

    async fn run(&self, set: &[String], is_dry: bool) -> Result<Run<'_>, TransferError> {
        self.check_secrecy(set).await?;
        let Batch { options, calendar, schedule, .. } = &self.batch;
        let (repository, volumes) = (self.repository.clone(), set.to_vec());
        let below = self.resolved.chains.templates_below(set);
        let templates =
            Vec::from_iter(self.templates.iter().filter(|point| below.contains(&point.volume)).cloned());
        let is_unsaved = |volume: &&String| !is_dry && templates.iter().all(|point| point.volume != **volume);
        if let Some(volume) = below.iter().find(is_unsaved) {
            return Err(BackupError::TemplateUnsaved { volume: volume.clone() }.into());
        }
        Ok(Run {
            client: self.client,
            monitor: self.monitor,
            cluster: self.cluster.clone(),
            clock: self.clock,
            begun_unix_ms: self.clock.now_unix_ms(),
            repository: self.repository.clone(),
            identity: self.identity.clone(),
            options: CreateOptions { volumes: set.to_vec(), ..options.clone() },
            maker: Maker { schedule: schedule.clone(), keep: options.keep, calendar: *calendar },
            resolved: &self.resolved,
            templates,
            members: [set, &below].concat(),
            earlier: unblocked(move || Catalog::read_volumes(&repository, &volumes)).await?,
            id: self.common_id.clone().unwrap_or_else(|| point_id_at(self.clock.now_unix_ms())),
            is_dry,
        })
    }

    /// Returns the error if it ends the whole backup.
    fn on_failure(&mut self, sources: Vec<String>, cause: TransferError) -> Result<(), TransferError> {
        let is_unwanted = is_missing(&cause)
            || cause.code() == Code::Standby
            || matches!(cause, TransferError::Backup(BackupError::RepositoryInside { .. }));
        match &sources[..] {
            _ if matches!(cause, TransferError::Interrupted) => return Err(cause),
            [source] if is_unwanted && !self.resolved.named.contains(source) => {
                self.monitor.note(format_args!("{source} is left out: {cause}"));
            }
            _ => self.resolved.unsaved.push(Unsaved { sources, cause }),
        }
        Ok(())
    }
}
