//! Applies a point, with those that it builds on, to a new volume.
//!
//! Invariant: the volume refuses clients until it has all data. A failure leaves it incomplete, if it has any.

use tokio::sync::mpsc;
use xsan_client::{Change, ControlClient, OpenVolume};
use xsan_protocol::error::Code;
use xsan_protocol::grpc::Boxed;
use xsan_protocol::proto::{CreateBucketRequest, Durability, TaskKind};

use super::clock::Clock;
use super::overlays::{Planner, Step};
use super::point::{Catalog, OwnValues, Point, exists, marking};
use super::repository::{Place, Repository};
use super::{buckets, files, guests, source};
use crate::error::backup::{BackupError, Damage, RepositoryError};
use crate::error::{About, TransferError};
use crate::job::{self, Job, unblocked};
use crate::monitor::{Meter, Monitor, Stage};
use crate::properties::VolumeProperties;
use crate::saved::{PointInfo, SourceKind};
use crate::writer::{Writer, is_incomplete};

pub const CHANGES_QUEUED: usize = 8;

#[derive(Clone)]
pub struct RestoreOptions {
    /// The volume, file system or bucket in the repository.
    pub volume: String,
    /// The id of the point. `None`: the newest.
    pub point: Option<String>,
    pub place: Place,
    /// That of the new volume, file system or bucket. `None`: that in the repository.
    pub name: Option<String>,
    /// Without a policy, the saved volume decides about the missing ones. File systems and buckets take only a policy.
    pub properties: VolumeProperties,
    /// A bucket also gets its access policy, ACLs, locks, expiry rules and notifications.
    pub with_rules: bool,
    /// The object store of a bucket. `None`: that of its policy.
    pub store: Option<String>,
    /// An overlay gets only its saved bytes, and no backing files. Its header still names the present ones.
    pub alone: bool,
}

impl RestoreOptions {
    /// Restores the newest point under its own name.
    pub fn new(volume: impl Into<String>, place: Place) -> Self {
        Self {
            volume: volume.into(),
            point: None,
            place,
            name: None,
            properties: VolumeProperties::default(),
            with_rules: false,
            store: None,
            alone: false,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Restored {
    /// That of the new volume, file system or bucket.
    pub name: String,
    pub point: PointInfo,
    /// The volumes of the same backup that cannot be restored to this point.
    pub lacks: Vec<String>,
}

/// Makes a new volume, file system or bucket from a point. It never replaces a complete one.
///
/// An overlay also gets its backing files.
///
/// # Errors
/// [`TransferError::Unfinished`] names the state of a volume that was created before the failure.
pub async fn restore(
    client: &ControlClient,
    monitor: &Monitor,
    options: RestoreOptions,
) -> Result<Restored, TransferError> {
    let status = client.cluster_status().await?;
    let clock = Clock::of(&status);
    let (repository, chain, lacks) = open_chain(monitor, &options, status.cluster_id).await?;
    let point = chain.last().expect("a chain has its point");
    // The future is large, and a caller's debug build copies it on the stack.
    let work = Box::pin(restore_chain(client, monitor, &repository, &chain, &options));
    let name = while_reading(monitor, clock, &repository, point, work).await?;
    Ok(Restored { name, point: PointInfo::of(point), lacks })
}

/// The result of a dry run of a restore.
pub struct RestorePlan {
    pub point: PointInfo,
    /// That of the new volume, file system or bucket. `None`: the default.
    pub policy: Option<String>,
    /// An earlier restore has left a volume or bucket with the name incomplete. Otherwise the name must be free.
    pub continues: bool,
    /// That of a guest, as it was saved.
    pub definition: Option<String>,
}

/// Checks that the point of a restore has all its files, and that a guest fits this host. It changes nothing.
///
/// The caller checks the name of a new volume, file system or bucket, by a dry run of its creation.
pub fn plan_restore<'a>(
    client: &'a ControlClient,
    monitor: &'a Monitor,
    options: RestoreOptions,
) -> Boxed<'a, Result<RestorePlan, TransferError>> {
    Box::pin(async move {
        if source::guest(&options.volume).is_some() {
            return guests::plan_restore(client, monitor, options).await;
        }
        let cluster = client.cluster_status().await?.cluster_id;
        let (repository, chain, _) = open_chain(monitor, &options, cluster).await?;
        let point = chain.last().expect("a chain has its point");
        let name = options.name.as_deref().unwrap_or(&point.volume);
        let continues = match SourceKind::of(&point.volume) {
            SourceKind::Volume => {
                let planner =
                    Planner { client, monitor, repository: &repository, options: &options, is_dry: true };
                planner.plan(&chain, name).await?;
                client.get_volume(name).await.is_ok_and(|status| is_incomplete(&status))
            }
            SourceKind::Bucket => {
                let name = source::bucket(name).unwrap_or(name);
                buckets::check(client, monitor, &repository, &chain, name, options.with_rules).await?
            }
            _ => {
                files::check_free(client, source::file_system(name).unwrap_or(name)).await.map(|()| false)?
            }
        };
        let policy = choose_policy(client, point, options.properties.policy.as_ref()).await?;
        Ok(RestorePlan { point: PointInfo::of(point), policy, continues, definition: None })
    })
}

/// Returns the repository, the points to apply, and the volumes that the last one lacks.
async fn open_chain(
    monitor: &Monitor,
    options: &RestoreOptions,
    cluster: String,
) -> Result<(Repository, Vec<Point>, Vec<String>), TransferError> {
    let (own_monitor, wanted) = (monitor.clone(), options.clone());
    let (repository, (chain, lacks)) = unblocked(move || {
        let repository = Repository::open(&own_monitor, &wanted.place)?;
        find_chain(&own_monitor, &repository, &wanted, &cluster).map(|found| (repository, found))
    })
    .await?;
    Ok((repository, chain, lacks))
}

/// Keeps `--keep` from deleting a point during the work.
pub async fn while_reading<T>(
    monitor: &Monitor,
    clock: Clock,
    repository: &Repository,
    point: &Point,
    work: impl Future<Output = Result<T, TransferError>>,
) -> Result<T, TransferError> {
    let (mark, repository) = (mark_reading(monitor, clock, repository, point).await, repository.clone());
    let result = match check_unexpired(&repository, point).await {
        Ok(()) => work.await,
        Err(cause) => Err(cause),
    };
    if let Some(file) = mark
        && let Err(cause) = unblocked(move || repository.delete(&file)).await
    {
        monitor.note(format_args!("--keep spares the restored point for a week: {cause}"));
    }
    result
}

/// `--keep` may have deleted the point just before it got the mark of this restore.
async fn check_unexpired(repository: &Repository, point: &Point) -> Result<(), TransferError> {
    let (repository, point) = (repository.clone(), point.clone());
    unblocked(move || match exists(&repository, &point.volume, &point.id)? {
        true => Ok(()),
        false => Err(repository.error(RepositoryError::NoPoint { wanted: point.name() })),
    })
    .await
}

/// Returns the new name.
async fn restore_chain(
    client: &ControlClient,
    monitor: &Monitor,
    repository: &Repository,
    chain: &[Point],
    options: &RestoreOptions,
) -> Result<String, TransferError> {
    let point = chain.last().expect("a chain has its point");
    let mut name = options.name.as_deref().unwrap_or(&point.volume);
    let kind = SourceKind::of(&point.volume);
    if let Some(guest) = source::guest(&point.volume) {
        let problem = format!("restore it with --guest {guest}");
        return Err(
            BackupError::Guest { code: Code::InvalidArgument, guest: guest.to_owned(), problem }.into()
        );
    } else if (options.with_rules || options.store.is_some()) && kind != SourceKind::Bucket {
        return Err(BackupError::OnlyForBuckets { volume: point.volume.clone() }.into());
    } else if kind != SourceKind::Volume {
        name = source::file_system(name).or(source::bucket(name)).unwrap_or(name);
        if (VolumeProperties { policy: None, ..options.properties.clone() }).is_any_given() {
            return Err(BackupError::OnlyPolicy { kind, name: name.to_owned() }.into());
        }
        let policy =
            choose_policy(client, point, options.properties.policy.as_ref()).await?.unwrap_or_default();
        if kind == SourceKind::Bucket {
            let store = options.store.clone().unwrap_or_default();
            let request = CreateBucketRequest { name: name.to_owned(), policy, store, ..Default::default() };
            buckets::restore(client, monitor, repository, chain, request, options.with_rules).await?;
        } else {
            files::restore(client, monitor, repository, chain, name, &policy).await?;
        }
    } else {
        let planner = Planner { client, monitor, repository, options, is_dry: false };
        for Step { name, chain, head } in planner.plan(chain, name).await? {
            restore_volume(client, monitor, repository, &chain, options, (&name, head)).await?;
        }
    }
    Ok(name.to_owned())
}

/// Makes the volume `name`. `head` replaces its first bytes.
pub async fn restore_volume(
    client: &ControlClient,
    monitor: &Monitor,
    repository: &Repository,
    chain: &[Point],
    options: &RestoreOptions,
    (name, head): (&str, Option<Vec<u8>>),
) -> Result<(), TransferError> {
    let (point, progress) = (chain.last().expect("a chain has its point"), &monitor.meter(Stage::Restore));
    let job = begin(client, monitor, options, point, name, progress).await?;
    job.run(fill(&job, repository, chain, head, progress)).await
}

/// Begins the task, which creates the volume `name`.
async fn begin<'a>(
    client: &'a ControlClient,
    monitor: &'a Monitor,
    options: &RestoreOptions,
    point: &Point,
    name: &str,
    progress: &Meter,
) -> Result<Job<'a>, TransferError> {
    let request = job::request(TaskKind::Import, name, "backup restore", Some(&options.place.repository));
    let given = &options.properties;
    let policy = choose_policy(client, point, given.policy.as_ref()).await?;
    // A policy that the user names decides about everything but the access.
    let own = match given.policy {
        Some(_) => OwnValues { access: point.own_values.access, ..OwnValues::default() },
        None => point.own_values,
    };
    let durability = given.durability.or(own.is_every_write.then_some(Durability::EveryWrite));
    let begin = |replica_count| {
        let properties = VolumeProperties { replica_count, policy: policy.clone(), durability, access: None };
        let mut request = request.clone();
        let create = request.create.insert(properties.request(name, point.size_bytes));
        create.access = given.access.map_or(own.access, i32::from);
        create.access_is_given = given.access.is_some();
        Job::begin(client, monitor, request, progress.percent())
    };
    let mut begun = begin(given.replica_count.or(own.replica_count)).await;
    if let (Err(cause), None, Some(count)) = (&begun, given.replica_count, own.replica_count)
        && cause.code() == Code::TooFewNodes
    {
        monitor.warn(format_args!("this cluster is too small for the {count} replicas of the saved volume"));
        begun = begin(None).await;
    }
    begun.map_err(|cause| match cause.code() {
        Code::VolumeExists => BackupError::VolumeExists { volume: name.to_owned() }.into(),
        _ => cause,
    })
}

/// Applies the points of a chain to the job's volume.
async fn fill(
    job: &Job<'_>,
    repository: &Repository,
    chain: &[Point],
    head: Option<Vec<u8>>,
    progress: &Meter,
) -> Result<(), TransferError> {
    job.begin_writing().await?;
    let (disk, total, mut done) = (job.open(None).await?, chain.iter().map(Point::plain_bytes).sum(), 0);
    for point in chain {
        let report = |bytes| {
            job.keep_work();
            done += bytes;
            progress.at(done, Some(total));
        };
        let applied = apply(job.monitor, repository, point, &disk, report).await;
        marking(job.monitor, repository, point, applied)?;
    }
    if let Some(data) = head {
        let mut writer = Writer::new(job.monitor, &disk);
        writer.add(Change::Data { offset: 0, data }).await?;
        writer.finish().await?;
    }
    disk.close().await;
    Ok(())
}

/// Writes the file that keeps other backups from deleting a point, and returns its name.
///
/// A repository that can only be read is no reason to refuse a restore.
async fn mark_reading(
    monitor: &Monitor,
    clock: Clock,
    repository: &Repository,
    point: &Point,
) -> Option<String> {
    let (repository, file) = (repository.clone(), point.reading_file(clock.now_unix_ms()));
    let unprotected = |cause: &TransferError| {
        monitor.note(format_args!("a backup with --keep may delete this point during the restore: {cause}"));
    };
    unblocked(move || repository.put(&file, &[]).map(|()| file)).await.inspect_err(unprotected).ok()
}

/// Returns the given policy, or else that of the saved volume.
///
/// It must exist. Only a given policy may end the encryption of the volume.
pub async fn choose_policy(
    client: &ControlClient,
    point: &Point,
    given: Option<&String>,
) -> Result<Option<String>, TransferError> {
    let (chosen, volume) = (given.or(point.policy.as_ref()), point.volume.clone());
    let policy = chosen.map_or("default", String::as_str).to_owned();
    let all = client.list_policies().await.about("policy", &policy)?;
    let found = all.into_iter().filter_map(|status| status.policy).find(|one| one.name == policy);
    Err(TransferError::Backup(match (found, given) {
        (None, Some(_)) => BackupError::PolicyMissing { policy },
        (None, None) if chosen.is_some() => BackupError::SavedPolicyMissing { policy, volume },
        (Some(found), None) if point.own_values.is_encrypted && !found.encrypted => {
            BackupError::PolicyPlain { policy, volume }
        }
        _ => return Ok(chosen.cloned()),
    }))
}

/// Returns the points to apply, and the volumes that the last one lacks.
pub fn find_chain(
    monitor: &Monitor,
    repository: &Repository,
    options: &RestoreOptions,
    cluster: &str,
) -> Result<(Vec<Point>, Vec<String>), TransferError> {
    let id = options.point.as_deref();
    let wanted = id.map_or_else(|| options.volume.clone(), |id| format!("{}@{id}", options.volume));
    let volume = &source::saved(repository, &options.volume)?;
    let catalog = Catalog::read_volumes(repository, std::slice::from_ref(volume))?;
    let found = catalog.points.iter().rev().find(|point| id.is_none_or(|id| id == point.id));
    // Ids begin with their second, by the clock of their maker.
    let second = |id: &str| id.rsplit_once('-').map(|(time, _)| time.to_owned());
    let damaged = catalog.damaged_points(volume).pop().filter(|_| id.is_none());
    let older =
        damaged.filter(|damaged| found.is_some_and(|newest| second(&damaged.id) < second(&newest.id)));
    if let Some(name) = older.as_ref().map(Point::name) {
        monitor.warn(format_args!(
            "{name} is damaged, and is older by its name; xsan-cli backup delete removes it"
        ));
    }
    match (found, id, catalog.damaged.last().filter(|_| older.is_none())) {
        // An older point must never take the place of the newest without a word.
        (_, None, Some(file)) => {
            Err(repository.damaged(Damage::MaybeNewest { file: file.clone(), volume: volume.clone() }))
        }
        (Some(point), ..) => match catalog.chain(point) {
            Ok(chain) => {
                if id.is_none() {
                    check_origin(monitor, repository, &catalog, point, cluster)?;
                    super::list::note_unfinished(monitor, &catalog, volume);
                }
                if let Some(before) = point.before_losses.last() {
                    let id = &point.id;
                    monitor.warn(format_args!(
                        "{volume} has lost data before point {id}; the last point before that was {volume}@{before}"
                    ));
                }
                if let Some(missing) = &point.missing {
                    monitor.warn(format_args!("{} lacks {missing}", point.name()));
                }
                point.key(repository)?;
                if point.seal.is_none() && repository.passphrase.is_some() {
                    monitor.warn(format_args!(
                        "{} is not encrypted, so the passphrase does not prove its origin",
                        point.name()
                    ));
                }
                Ok((chain.into_iter().cloned().collect(), note_lacking(monitor, &catalog, point)))
            }
            Err(file) => Err(repository.damaged(Damage::Chain { point: point.name(), file })),
        },
        (None, Some(id), _) if catalog.has(volume, id) => {
            Err(repository.damaged(Damage::Point { point: wanted }))
        }
        (None, ..) => Err(repository.error(RepositoryError::NoPoint { wanted })),
    }
}

/// Refuses to guess among volumes of the same name that were saved side by side, or in several other clusters.
fn check_origin(
    monitor: &Monitor,
    repository: &Repository,
    catalog: &Catalog,
    newest: &Point,
    cluster: &str,
) -> Result<(), TransferError> {
    let volume = &newest.volume;
    let (own, others): (Vec<_>, Vec<_>) =
        catalog.of(volume).partition(|point| point.volume_created_unix_ms == newest.volume_created_unix_ms);
    let is_rival = |other: &&&Point| match (&newest.cluster, &other.cluster) {
        (Some(origin), Some(its_origin)) if origin != its_origin => origin != cluster,
        _ => other.created_unix_ms > own[0].created_unix_ms,
    };
    let describe = |point: &Point| match &point.cluster {
        Some(cluster) => format!("{volume}@{} of cluster {cluster}", point.id),
        None => format!("{volume}@{}", point.id),
    };
    if let Some(other) = others.iter().rfind(is_rival) {
        let (volume, newest, other) = (volume.clone(), describe(newest), describe(other));
        return Err(repository.error(RepositoryError::Ambiguous { volume, newest, other }));
    }
    if let Some(other) = others.last() {
        monitor
            .note(format_args!("{} is the newest point of another volume with this name", describe(other)));
    }
    Ok(())
}

/// Warns that the other volumes cannot be restored to the same moment. Returns them.
fn note_lacking(monitor: &Monitor, catalog: &Catalog, point: &Point) -> Vec<String> {
    let lacks = catalog.lacks(point);
    if !lacks.is_empty() {
        let has_all = |other: &&Point| point.volumes.iter().all(|volume| catalog.has(volume, &other.id));
        let complete = catalog.of(&point.volume).rfind(has_all);
        let complete =
            complete.map_or("no point has all".to_owned(), |other| format!("point {} has all", other.id));
        monitor.warn(format_args!("point {} lacks {}; {complete} its volumes", point.id, lacks.join(", ")));
    }
    lacks.into_iter().map(str::to_owned).collect()
}

/// Writes the changes of one point, and flushes them. `report` gets the bytes of each change.
///
/// An earlier point may be larger than the disk. Where a volume has grown, its changes cover the whole new range.
async fn apply(
    monitor: &Monitor,
    repository: &Repository,
    point: &Point,
    disk: &OpenVolume,
    mut report: impl FnMut(u64),
) -> Result<(), TransferError> {
    let ((sender, mut changes), repository, point) =
        (mpsc::channel(CHANGES_QUEUED), repository.clone(), point.clone());
    let read =
        unblocked(move || point.changes(&repository).all(|change| sender.blocking_send(change).is_ok()));
    let write = async {
        let mut writer = Writer::new(monitor, disk);
        while let Some(change) = changes.recv().await {
            let room = |offset| disk.size_bytes().saturating_sub(offset);
            match change? {
                Change::Data { offset, mut data } => {
                    report(data.len() as u64);
                    data.truncate(room(offset).min(data.len() as u64) as usize);
                    if !data.is_empty() {
                        writer.add(Change::Data { offset, data }).await?;
                    }
                }
                Change::Zero { offset, length } if room(offset) > 0 => {
                    writer.add(Change::Zero { offset, length: length.min(room(offset)) }).await?;
                }
                Change::Zero { .. } => {}
            }
        }
        writer.finish().await
    };
    tokio::try_join!(async { Ok(read.await) }, write).map(drop)
}
