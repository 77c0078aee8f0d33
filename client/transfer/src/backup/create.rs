//! Makes the backup of one set: takes snapshots, copies their changes, and deletes what is no longer needed.
//!
//! The snapshot of a point stays until a later point of that repository and maker has all its volumes.
//!
//! Invariants
//! - No point is deleted before the new point exists for all volumes.
//! - A point is deleted before the one that it builds on. So each listed point can be restored, also after a kill.

mod batch;
mod clean;
mod guests;

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::{Path, PathBuf};

use xsan_client::view::id;
use xsan_client::{ChangesHead, ControlClient, OpenVolume};
use xsan_protocol::error::Code;
use xsan_protocol::proto::{Durability, SnapshotStatus, TaskKind, Volume, VolumeStatus};

use super::chunks::Target;
use super::clock::Clock;
use super::identity::{Identity, SnapshotName};
use super::packing::{Passphrase, Seal};
use super::point::{Catalog, FORMAT, Maker, OwnValues, PartWriter, Point, Ties};
use super::prune::last_before_loss;
use super::repository::{Place, Repository};
use super::selection::Resolved;
use super::{buckets, files, source};
use crate::diff::write_changes;
use crate::error::backup::{BackupError, Damage, Loss};
use crate::error::{About, TransferError};
use crate::job::{self, Job, unblocked};
use crate::monitor::{Monitor, Notice, Stage};
use crate::properties::has_policy;
use crate::saved::{PointInfo, SourceKind};
pub use batch::{Batch, Outcome, create, create_batch, plan, plan_batch};

/// The replicas of a new volume, unless its policy or the configuration names their number.
const REPLICAS_USUAL: u32 = 2;
/// A maker loses its snapshot to one that is this much newer. It has probably ended, and its snapshot would grow for good.
const MAKER_IDLE_MS_MAX: u64 = 40 * 24 * 3600 * 1000;

#[derive(Clone)]
pub struct CreateOptions {
    /// `NAME:` is a file system, and `NAME/` a bucket. A bare name means those only if no volume has it.
    pub volumes: Vec<String>,
    pub place: Place,
    /// Copy all data, so that the new points need no earlier ones.
    pub full: bool,
    /// Copy all data if a restore would otherwise need more points than this.
    pub chain_max: u16,
    /// Afterwards, delete the points of each volume that this many of its newest do not need. `None`: keep all.
    /// The points of schedules neither count nor expire.
    pub keep: Option<NonZero<u32>>,
    /// Let `keep` also delete the points of other volumes with the same name, and the last one before a loss of data.
    pub adopt: bool,
    /// Begin a repository, or use one that this cluster does not know. Set it for one backup only.
    pub new_repository: bool,
    /// Save encrypted sources although the place has no passphrase.
    pub allow_unencrypted: bool,
    /// Holds the tree of a file system or bucket until its data is saved.
    pub temporary_directory: PathBuf,
}

impl CreateOptions {
    pub const CHAIN_MAX_DEFAULT: u16 = 30;

    /// Copies only the changes where that is possible, and keeps all points.
    pub fn new(volumes: impl IntoIterator<Item = impl Into<String>>, place: Place) -> Self {
        Self {
            volumes: volumes.into_iter().map(Into::into).collect(),
            place,
            full: false,
            chain_max: Self::CHAIN_MAX_DEFAULT,
            keep: None,
            adopt: false,
            new_repository: false,
            allow_unencrypted: false,
            temporary_directory: "/tmp".into(),
        }
    }
}

/// The result of a backup for one volume.
#[derive(Debug)]
pub struct Saved {
    pub point: PointInfo,
    pub deleted: Deletions,
    /// Why some deletions were not made, or have freed no space.
    pub problem: Option<TransferError>,
}

/// The things of one volume that a backup has made needless.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deletions {
    /// The ids of expired points, the newest first.
    pub points: Vec<String>,
    /// The ids of points whose backups have failed.
    pub unfinished: Vec<String>,
    pub snapshots: Vec<String>,
}

/// The changes that a backup would make.
#[derive(Clone, Debug)]
pub struct Plan {
    /// A text such as `repository /mnt/backups`.
    pub repository: String,
    /// Whether the backup would write the file that identifies the repository.
    pub writes_identity: bool,
    pub volumes: Vec<Planned>,
}

#[derive(Clone, Debug)]
pub struct Planned {
    pub volume: String,
    /// The point that the new one would build on. `None`: it would have all data.
    pub base: Option<String>,
    pub deletions: Deletions,
}

/// The backup of one set.
struct Run<'a> {
    client: &'a ControlClient,
    monitor: &'a Monitor,
    cluster: String,
    clock: Clock,
    begun_unix_ms: u64,
    repository: Repository,
    identity: Identity,
    options: CreateOptions,
    maker: Maker,
    resolved: &'a Resolved,
    /// The points of the templates that the set needs. They have the same id.
    templates: Vec<Point>,
    /// The sources of the set, and these templates.
    members: Vec<String>,
    /// The points before the snapshots were taken.
    earlier: Catalog,
    /// That of the new point.
    id: String,
    /// Whether it only plans, and so takes no snapshots.
    is_dry: bool,
}

fn entry(status: &SnapshotStatus) -> Volume {
    status.snapshot.clone().unwrap_or_default()
}

/// The order of expiry. The point of a guest keeps those of its volumes.
fn guests_first(points: &[Point]) -> Vec<&Point> {
    let mut points = Vec::from_iter(points);
    points.sort_by_key(|point| source::guest(&point.volume).is_none());
    points
}

fn snapshot_of<'a>(point: &Point, snapshots: &'a [SnapshotStatus]) -> Option<&'a SnapshotStatus> {
    snapshots.iter().find(|status| id(status.content_id) == point.content_id)
}

/// Finds why a volume may lack data that its newest point has. A schedule would replace that point with zeroes.
fn loss_since(point: &Point, snapshots: &[SnapshotStatus], status: &VolumeStatus) -> Option<Loss> {
    let is_of_point = |status: &SnapshotStatus| {
        SnapshotName::parse(&entry(status).name).is_some_and(|name| name.point == point.id)
    };
    match snapshot_of(point, snapshots) {
        _ if status.accepted_losses != point.accepted_losses => {
            Some(Loss::Accepted { point: point.id.clone() })
        }
        // Only a loss gives a snapshot another content id.
        None if snapshots.iter().any(is_of_point) => Some(Loss::NodeGivenUp { point: point.id.clone() }),
        // A survivor that was down lacks the snapshot, and the writes before it.
        None if status.was_recovered => Some(Loss::Recovered { point: point.id.clone() }),
        _ => None,
    }
}

async fn own_values(client: &ControlClient, status: &VolumeStatus) -> Result<OwnValues, TransferError> {
    let volume = status.volume.clone().unwrap_or_default();
    let policies = client.list_policies().await.about("policy", &volume.policy)?;
    let policy = policies.into_iter().filter_map(|one| one.policy).find(|one| one.name == volume.policy);
    let policy = policy.unwrap_or_default();
    let usual_count = if policy.replica_count == 0 { REPLICAS_USUAL } else { policy.replica_count };
    Ok(OwnValues {
        replica_count: u8::try_from(status.replica_count)
            .ok()
            .filter(|count| u32::from(*count) > usual_count),
        is_every_write: volume.durability() == Durability::EveryWrite
            && policy.durability() != Durability::EveryWrite,
        access: volume.access,
        is_encrypted: policy.encrypted || status.is_encrypted,
    })
}

impl Run<'_> {
    /// Saves all volumes at one point in time, and each file system at one of its own. Returns them in their order.
    async fn save(&self) -> Result<Vec<(Point, Saved)>, TransferError> {
        let (repository, identity, volumes) =
            (self.repository.clone(), self.identity.clone(), &self.options.volumes);
        // A refusal for a later volume would leave points of the first ones, with each repetition.
        if volumes.len() > 1 {
            self.next_points().await?;
        }
        unblocked(move || identity.write(&repository)).await?;
        let mut captured = BTreeMap::new();
        if let Err(cause) = Box::pin(self.take_snapshots(&mut captured)).await {
            let has_others = volumes.iter().any(|name| SourceKind::of(name) != SourceKind::Volume);
            if has_others || cause.code() == Code::SnapshotUnflushed {
                for volume in volumes {
                    self.abandon(volume).await;
                }
            }
            return Err(cause);
        }
        let mut saved = Vec::new();
        for volume in volumes {
            let copied = match captured.remove(volume) {
                Some(guest) => Box::pin(self.save_guest(volume, guest, &saved)).await,
                None => Box::pin(self.copy(volume)).await,
            };
            match copied {
                Ok(point) => saved.push(point),
                Err(cause) => {
                    self.give_up(&saved).await;
                    return Err(cause);
                }
            }
        }
        let cleanups = self.clean_up(&saved).await;
        let reports = saved.into_iter().zip(cleanups).map(|(point, mut cleanup)| {
            let (info, problem) = (PointInfo::of(&point), cleanup.problem.take());
            (point, Saved { point: info, problem, deleted: cleanup.into_deletions() })
        });
        Ok(reports.collect())
    }

    /// Makes the checks of `save`, and returns its decisions.
    async fn foresee(&self) -> Result<Vec<Planned>, TransferError> {
        let (mut catalog, points) = self.next_points().await?;
        source::check_snapshots(self.client, &self.snapshot_names()).await?;
        let now_unix_ms = self.clock.now_unix_ms();
        let points = Vec::from_iter(
            points
                .into_iter()
                .map(|point| Point { created_unix_ms: point.created_unix_ms.max(now_unix_ms), ..point }),
        );
        points.iter().for_each(|point| catalog.assume(point.clone()));
        let mut volumes = Vec::new();
        for point in guests_first(&points) {
            let deletions = self.plan(&catalog, &point.volume, Some(point)).await?.into_deletions();
            if source::guest(&point.volume).is_some() {
                catalog.assume_deleted(&point.volume, &deletions.points);
            }
            volumes.push(Planned { volume: point.volume.clone(), base: point.base.clone(), deletions });
        }
        Ok(volumes)
    }

    fn snapshot_name(&self, volume: &str) -> String {
        self.identity.snapshot_name(volume, &self.id, &self.maker)
    }

    /// A guest itself has no snapshot.
    fn snapshot_names(&self) -> Vec<String> {
        let others = self.options.volumes.iter().filter(|source| source::guest(source).is_none());
        others.map(|source| self.snapshot_name(source)).collect()
    }

    /// Checks that the repository is still there, and reads the points of a volume.
    async fn catalog(&self, volume: &str) -> Result<Catalog, TransferError> {
        let (repository, identity, volume) =
            (self.repository.clone(), self.identity.clone(), volume.to_owned());
        unblocked(move || {
            identity.check(&repository).and_then(|()| Catalog::read(&repository, Some(&volume)))
        })
        .await
    }

    async fn catalog_of_all(&self) -> Result<Catalog, TransferError> {
        let (repository, volumes) = (self.repository.clone(), self.options.volumes.clone());
        unblocked(move || Catalog::read_volumes(&repository, &volumes)).await
    }

    /// Ends a command that has saved only its first volumes. Their new points stay, and show that they lack the others.
    async fn give_up(&self, saved: &[Point]) {
        let unsaved = &self.options.volumes[saved.len()..];
        for point in saved {
            self.monitor.notify(Notice::PointKept(&PointInfo::of(point)));
        }
        for volume in unsaved {
            self.abandon(volume).await;
        }
        if !saved.is_empty() {
            self.clean_up(saved).await;
        }
        if self.options.volumes.len() > 1 {
            self.monitor.notify(Notice::VolumesUnsaved(unsaved));
        }
    }

    /// Returns this maker's newest point with its snapshot, if the next one can build on them. `newest` is of any maker.
    ///
    /// An older one will not do: its snapshot was deleted, and returns with later data if the cluster is restored.
    /// Neither will one whose snapshot another maker may have deleted, or one from before a loss.
    fn base<'a>(
        &self,
        catalog: &'a Catalog,
        newest: &'a Point,
        snapshots: &'a [SnapshotStatus],
    ) -> Option<(&'a Point, &'a SnapshotStatus)> {
        let own = catalog.newest_of(newest, &self.maker)?;
        let is_current = own.id == newest.id
            || own.maker.is_some()
                && newest.created_unix_ms - own.created_unix_ms < MAKER_IDLE_MS_MAX
                && (&own.before_losses, own.accepted_losses)
                    == (&newest.before_losses, newest.accepted_losses);
        let is_short = catalog.whole_chain(own)?.len() < usize::from(self.options.chain_max);
        Some((own, snapshot_of(own, snapshots).filter(|_| is_current && is_short && !self.options.full)?))
    }

    /// Chooses the key of the next point. Only `full` changes the passphrase of a maker, or ends its encryption.
    ///
    /// A schedule has no such option, so it may follow a later manual point that is full. A new maker follows `newest`.
    async fn seal_after(
        &self,
        catalog: &Catalog,
        newest: Option<&Point>,
    ) -> Result<Option<Seal>, TransferError> {
        let (mut last, mut manual) = (None, None);
        if let Some(newest) = newest.filter(|_| !self.options.full) {
            let own = catalog.newest_of(newest, &self.maker);
            let is_later = |point: &&Point| {
                own.is_none_or(|own| point.base.is_none() && point.created_unix_ms > own.created_unix_ms)
            };
            manual = catalog.newest_of(newest, &Maker::default()).filter(is_later).cloned();
            last = Some(own.unwrap_or(newest).clone());
        }
        let repository = self.repository.clone();
        unblocked(move || {
            let passphrase = repository.passphrase.as_ref();
            let is_alike =
                |point: Point| point.key(&repository).is_ok_and(|key| key.is_some() == passphrase.is_some());
            match last.map(|point| point.key(&repository).map(|_| point.seal)) {
                Some(Ok(Some(seal))) => Ok(Some(seal)),
                Some(Err(refusal)) if !manual.is_some_and(is_alike) => Err(refusal),
                _ => Ok(passphrase.map(Passphrase::new_seal)),
            }
        })
        .await
    }

    /// Describes the next points of all volumes, or refuses one. Also returns the present points.
    async fn next_points(&self) -> Result<(Catalog, Vec<Point>), TransferError> {
        let (catalog, mut points) = (self.catalog_of_all().await?, Vec::new());
        for volume in &self.options.volumes {
            let snapshots = source::snapshots(self.client, volume).await?;
            points.push(self.next_point(volume, &catalog, &snapshots).await?.0);
        }
        Ok((catalog, points))
    }

    /// Describes the next point of a volume without its content. Also returns the snapshot that it builds on.
    async fn next_point<'a>(
        &self,
        volume: &'a str,
        catalog: &'a Catalog,
        snapshots: &'a [SnapshotStatus],
    ) -> Result<(Point, Option<&'a SnapshotStatus>), TransferError> {
        let status = match self.resolved.guests.get(volume) {
            Some(guest) => guest.like_volume(&self.cluster),
            None => source::status(self.client, volume).await?,
        };
        let chains = &self.resolved.chains;
        if status.volume.as_ref().is_some_and(|entry| entry.has_lost_blocks) {
            return Err(TransferError::BlocksLost { volume: volume.to_owned() });
        }
        let own_values = own_values(self.client, &status).await?;
        let Volume { created_unix_ms: volume_created_unix_ms, policy, .. } =
            status.volume.clone().unwrap_or_default();
        let has_own_policy = policy != "default" && has_policy(self.client, &policy).await?;
        let newest = catalog.of(volume).rfind(|point| point.volume_created_unix_ms == volume_created_unix_ms);
        let mut before_losses = newest
            .filter(|_| !self.options.adopt)
            .map(|point| point.before_losses.clone())
            .unwrap_or_default();
        if let Some(point) = newest
            && let Some(loss) = loss_since(point, snapshots, &status)
        {
            if !self.options.full {
                return Err(BackupError::LostData { volume: volume.to_owned(), loss }.into());
            }
            // `catalog` may lack the files of the other volumes.
            before_losses.extend(last_before_loss(&self.earlier, point));
        }
        let base = newest.and_then(|newest| self.base(catalog, newest, snapshots));
        let seal = self.seal_after(catalog, newest).await?;
        let base = base.filter(|(point, _)| point.seal == seal);
        // Other makers may have saved later states while this backup copied its first volumes.
        let last = catalog
            .of(volume)
            .rfind(|point| point.may_be_of(&self.maker) || self.earlier.has(volume, &point.id));
        let is_taken = snapshots.iter().any(|status| entry(status).name == self.snapshot_name(volume));
        if status.has_lost_data && base.is_none() && (is_taken || self.is_dry) {
            self.monitor.warn(format_args!(
                "{} has lost data, because a node was given up",
                source::describe(volume)
            ));
        }
        let point = Point {
            format: FORMAT,
            volume: volume.to_owned(),
            volume_created_unix_ms,
            cluster: Some(self.cluster.clone()),
            volumes: self.members.clone(),
            id: self.id.clone(),
            base: base.map(|(point, _)| point.id.clone()),
            // The order of the points decides which are kept, so a clock that went back must not change it.
            created_unix_ms: last.map_or(0, |last| last.created_unix_ms + 1),
            size_bytes: 0,
            content_id: String::new(),
            policy: has_own_policy.then_some(policy),
            own_values,
            before_losses,
            accepted_losses: status.accepted_losses,
            parts: Vec::new(),
            tree_part: None,
            seal,
            maker: Some(self.maker.clone()),
            backing: None,
            missing: None,
            not_frozen: None,
            ties: Ties {
                is_implicit: chains.implicit.contains(volume),
                needed_by: chains.needed_by(volume, &self.resolved.sets.concat()),
                brought: self
                    .options
                    .volumes
                    .iter()
                    .filter(|one| chains.brought.contains(*one))
                    .cloned()
                    .collect(),
            },
        };
        Ok((point, base.map(|(_, status)| status)))
    }

    /// Copies the new snapshot of a volume.
    async fn copy(&self, volume: &str) -> Result<Point, TransferError> {
        let (name, catalog) = (self.snapshot_name(volume), self.catalog(volume).await?);
        let snapshots = source::snapshots(self.client, volume).await?;
        let own = snapshots.iter().find(|status| entry(status).name == name);
        let own = own.ok_or_else(|| BackupError::SnapshotDeleted { snapshot: name.clone() })?;
        let (point, base) = self.next_point(volume, &catalog, &snapshots).await?;
        let (backing, missing) = self.resolved.chains.needs(self.client, &name, &self.members).await?;
        if let Some(missing) = &missing {
            self.monitor.warn(format_args!("the point of {volume} lacks {missing}"));
        }
        let point = Point {
            backing,
            missing,
            created_unix_ms: self
                .clock
                .checked(entry(own).created_unix_ms, self.begun_unix_ms)
                .max(point.created_unix_ms),
            size_bytes: entry(own).size_bytes,
            content_id: id(own.content_id),
            ..point
        };
        let target = |point: Point| {
            let chain = point.base.as_ref().and_then(|id| catalog.whole_chain(catalog.find(volume, id)?));
            let (monitor, repository, temporary_directory) =
                (self.monitor, &self.repository, self.options.temporary_directory.as_path());
            Target { monitor, repository, point, chain: chain.unwrap_or_default(), temporary_directory }
        };
        let point = match (source::file_system(volume), source::bucket(volume)) {
            (Some(_), _) => files::save(self.client, &source::in_cluster(&name), target(point)).await?,
            (_, Some(bucket)) => {
                buckets::save(self.client, bucket, &self.identity.file(), target(point)).await?
            }
            _ => self.copy_changes(point, own, base).await?,
        };
        let point = self.commit(point).await?;
        // Another command deletes the snapshot, looks for the point, and then deletes the parts.
        // So it spares them if the snapshot has outlasted the commit.
        let snapshots = source::snapshots(self.client, volume).await?;
        if snapshots.iter().all(|status| entry(status).name != name) {
            return Err(BackupError::SnapshotDeleted { snapshot: name }.into());
        }
        Ok(point)
    }

    /// Makes a point exist whose parts are written.
    async fn commit(&self, point: Point) -> Result<Point, TransferError> {
        let (repository, identity) = (self.repository.clone(), self.identity.clone());
        unblocked(move || {
            identity.check(&repository)?;
            // Another command may have deleted the base, or the parts of a command that it took for dead.
            let catalog = Catalog::read(&repository, Some(&point.volume))?;
            let damage = match catalog.chain(&point) {
                Err(file) => Damage::DeletedDuringBackup { file },
                Ok(_) if catalog.whole_chain(&point).is_none() => {
                    Damage::CutDuringBackup { point: point.name() }
                }
                Ok(_) => return point.commit(&repository).map(|()| point),
            };
            Err(repository.damaged(damage))
        })
        .await
    }

    /// Writes the parts of a volume's point.
    async fn copy_changes(
        &self,
        point: Point,
        own: &SnapshotStatus,
        base: Option<&SnapshotStatus>,
    ) -> Result<Point, TransferError> {
        let (name, since) = (entry(own).name, base.map(|status| entry(status).name));
        let head = ChangesHead {
            volume: point.volume.clone(),
            from: point.base.clone().unwrap_or_default(),
            to: point.id.clone(),
            size_bytes: point.size_bytes,
            content_ids: [base.map_or(0, |status| status.content_id), own.content_id],
        };
        let (progress, parts) =
            (&self.monitor.meter(Stage::BackUpVolume), PartWriter::new(point, self.repository.clone()));
        let mut request =
            job::request(TaskKind::Export, &name, "backup create", Some(&self.options.place.repository));
        request.snapshots = since.iter().chain([&name]).cloned().collect();
        let job = Job::begin(self.client, self.monitor, request, progress.percent()).await?;
        let work = async {
            let disk = OpenVolume::open_since(self.client, &name, since.as_deref()).await?;
            write_changes(
                self.client,
                (&disk, since.as_deref()),
                &head,
                parts.clone(),
                Path::new(&name),
                progress,
            )
            .await?;
            disk.close().await;
            Ok(())
        };
        let copied = job.run(work).await;
        let point = unblocked(move || parts.end()).await?.expect("it ends once");
        copied.map(|()| point)
    }
}
