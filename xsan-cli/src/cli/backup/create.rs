//! `backup create`: takes snapshots, copies their changes, and deletes what is no longer needed.
//!
//! The snapshot of a point stays until a later point of that repository has all its volumes.
//!
//! Invariants
//! - No point is deleted before the new point exists for all volumes.
//! - A point is deleted before the one that it builds on. So each listed point can be restored, also after a kill.

mod clean;

use std::path::Path;

use serde_json::{Value, json};
use xsan_client::view::id;
use xsan_client::{ChangesHead, ControlClient, OpenVolume};
use xsan_nodekit::output::note;
use xsan_nodekit::random;
use xsan_nodekit::size::Amount;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{Durability, SnapshotStatus, TaskKind, Volume, VolumeStatus};

use super::identity::{Identity, SnapshotName};
use super::point::{Catalog, FILES_FORMAT, FORMAT, OwnValues, PartWriter, Point};
use super::repository::Repository;
use super::{Place, failure, files, source, view};
use crate::cli::diff::write_changes;
use crate::cli::job::{self, Job, unblocked};
use crate::cli::open::Progress;
use crate::cli::volume::has_policy;
use crate::failure::{About, Failure};
use crate::text::{compact_time, count, now_unix_ms};

/// The replicas of a new volume, unless its policy or the configuration names their number.
const REPLICAS_USUAL: u32 = 2;

#[derive(Clone, Debug, clap::Args)]
pub struct CreateOptions {
    /// Names of the volumes and file systems. NAME: always means a file system
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
    #[command(flatten)]
    place: Place,
    /// Copy all data, so that the new point needs no earlier one
    #[arg(long)]
    full: bool,
    /// Copy all data if a restore would otherwise need more points than this
    #[arg(long, value_name = "COUNT", default_value_t = 30, value_parser = clap::value_parser!(u16).range(1..))]
    chain_max: u16,
    /// Afterwards, delete the points of each volume that the newest COUNT points do not need [default: keep all]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Let --keep also delete the points of other volumes with the same name, such as one that this volume replaces,
    /// and the last point from before a loss of data
    #[arg(long, requires = "keep")]
    adopt: bool,
    /// Begin a further repository, or use one that this cluster does not know. Give it once, and not in a schedule
    #[arg(long)]
    new_repository: bool,
    /// Change nothing. Only show what would be copied, and which points and snapshots would be deleted
    #[arg(long)]
    dry_run: bool,
}

/// One command.
struct Run<'a> {
    client: &'a ControlClient,
    cluster: String,
    repository: Repository,
    identity: Identity,
    options: &'a CreateOptions,
    /// That of the new point.
    id: String,
}

pub async fn run(
    client: &ControlClient,
    mut options: CreateOptions,
    as_json: bool,
) -> Result<String, Failure> {
    for name in &mut options.volumes {
        *name = source::in_use(client, name).await?;
    }
    let run = Run::prepare(client, &options).await?;
    if options.dry_run {
        return run.describe(as_json).await;
    }
    let (repository, identity) = (run.repository.clone(), run.identity.clone());
    unblocked(move || identity.write(&repository)).await?;
    let names = Vec::from_iter(options.volumes.iter().map(|volume| run.snapshot_name(volume)));
    if let Err(cause) = source::take_snapshots(client, &names).await {
        let has_files = options.volumes.iter().any(|name| source::file_system(name).is_some());
        for volume in options.volumes.iter().filter(|_| has_files || cause.code() == Code::SnapshotUnflushed)
        {
            run.abandon(volume).await;
        }
        return Err(cause);
    }
    let mut saved = Vec::new();
    for volume in &options.volumes {
        match run.copy(volume).await {
            Ok(point) => saved.push(point),
            Err(cause) => {
                run.give_up(&saved).await;
                return Err(cause);
            }
        }
    }
    let (mut lines, mut views) = (Vec::new(), Vec::new());
    for (point, deleted) in saved.iter().zip(run.clean_up(&saved).await) {
        lines.push(match deleted.surplus.points.len() {
            0 => summary(point),
            number => format!("{}; {} deleted", summary(point), count(number as u64, "older point")),
        });
        for id in &deleted.unfinished {
            note(format_args!("note: the files of {}@{id} are deleted; its backup had failed", point.volume));
        }
        let mut view = view(point);
        (view["deleted"], view["deleted_snapshots"]) =
            (deleted.surplus.points.into(), deleted.snapshots.into());
        view["warning"] = deleted.problem.map(|problem| problem.to_string()).into();
        views.push(view);
    }
    Ok(if as_json { format!("{:#}", Value::from(views)) } else { lines.join("\n") })
}

fn entry(status: &SnapshotStatus) -> Volume {
    status.snapshot.clone().unwrap_or_default()
}

fn snapshot_of<'a>(point: &Point, snapshots: &'a [SnapshotStatus]) -> Option<&'a SnapshotStatus> {
    snapshots.iter().find(|status| id(status.content_id) == point.content_id)
}

/// Describes why a volume may lack data that its newest point has. A schedule would replace that point with zeroes.
fn loss_since(point: &Point, snapshots: &[SnapshotStatus], status: &VolumeStatus) -> Option<String> {
    let is_of_point = |status: &SnapshotStatus| {
        SnapshotName::parse(&entry(status).name).is_some_and(|name| name.point == point.id)
    };
    match snapshot_of(point, snapshots) {
        _ if status.accepted_losses != point.accepted_losses => {
            Some(format!("it has lost data since point {}, and the loss was accepted", point.id))
        }
        // Only a loss gives a snapshot another content id.
        None if snapshots.iter().any(is_of_point) => {
            Some(format!("it has lost data since point {}, because a node was given up", point.id))
        }
        // A survivor that was down lacks the snapshot, and the writes before it.
        None if status.was_recovered => Some(format!(
            "the recovered cluster lacks the snapshot of point {}, so the volume may be older than that point",
            point.id
        )),
        _ => None,
    }
}

async fn own_values(client: &ControlClient, status: &VolumeStatus) -> Result<OwnValues, Failure> {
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
    })
}

fn kind(point: &Point) -> String {
    point.base.as_ref().map_or_else(|| "all data".to_owned(), |base| format!("the changes since {base}"))
}

fn summary(point: &Point) -> String {
    format!("{}@{} has {}, {}", point.volume, point.id, kind(point), Amount(point.stored_bytes()))
}

impl<'a> Run<'a> {
    /// Names a snapshot, a missing volume, or an unusable or wrong repository before anything changes.
    async fn prepare(client: &'a ControlClient, options: &'a CreateOptions) -> Result<Self, Failure> {
        let (repository, mut volumes) = (Repository::open(&options.place)?, Vec::new());
        for volume in &options.volumes {
            source::snapshots(client, volume).await?;
            volumes.extend(source::status(client, volume).await?.volume);
        }
        client.learn_addresses().await?;
        let cluster = client.cluster_status().await?.cluster_id;
        let snapshots =
            Vec::from_iter(source::all_snapshots(client).await?.iter().map(|one| entry(one).name));
        let (reader, own, is_new) = (repository.clone(), cluster.clone(), options.new_repository);
        let identity =
            unblocked(move || Identity::admit(&reader, &own, &volumes, &snapshots, is_new)).await?;
        let id = format!("{}-{:04x}", compact_time(now_unix_ms()), random::number() as u16);
        Ok(Self { client, cluster, repository, identity, options, id })
    }
}

impl Run<'_> {
    fn snapshot_name(&self, volume: &str) -> String {
        self.identity.snapshot_name(volume, &self.id)
    }

    /// Checks that the repository is still there, and reads the points of a volume.
    async fn catalog(&self, volume: &str) -> Result<Catalog, Failure> {
        let (repository, identity, volume) =
            (self.repository.clone(), self.identity.clone(), volume.to_owned());
        unblocked(move || {
            identity.check(&repository).and_then(|()| Catalog::read(&repository, Some(&volume)))
        })
        .await
    }

    async fn catalog_of_all(&self) -> Result<Catalog, Failure> {
        let (repository, volumes) = (self.repository.clone(), self.options.volumes.clone());
        unblocked(move || Catalog::read_volumes(&repository, &volumes)).await
    }

    /// The dry run.
    async fn describe(&self, as_json: bool) -> Result<String, Failure> {
        let (mut catalog, mut points) = (self.catalog_of_all().await?, Vec::new());
        for volume in &self.options.volumes {
            let snapshots = source::snapshots(self.client, volume).await?;
            points.push(self.next_point(volume, &catalog, &snapshots).await?.0);
        }
        points.iter().for_each(|point| catalog.assume(point.clone()));
        let (mut lines, mut views) = (Vec::new(), Vec::new());
        if !self.identity.is_written {
            lines.push(format!("{} would get its identity", self.repository));
        }
        for point in &points {
            let volume = &point.volume;
            let plan = self.plan(&catalog, volume, Some(point)).await?;
            lines.push(format!("the new point of {volume} would have {}", kind(point)));
            lines.extend(plan.surplus.points.iter().map(|id| format!("  would delete point {volume}@{id}")));
            lines.extend(
                plan.unfinished.iter().map(|id| format!("  would delete unfinished point {volume}@{id}")),
            );
            let snapshots = Vec::from_iter(plan.snapshots.iter().map(|name| source::in_cluster(name)));
            lines.extend(snapshots.iter().map(|name| format!("  would delete snapshot {name}")));
            views.push(json!({
                "volume": volume, "base": point.base, "dry_run": true,
                "deleted": plan.surplus.points, "deleted_snapshots": snapshots,
            }));
        }
        Ok(if as_json { format!("{:#}", Value::from(views)) } else { lines.join("\n") })
    }

    /// Ends a command that has saved only its first volumes. Their new points stay, and show that they lack the others.
    async fn give_up(&self, saved: &[Point]) {
        let unsaved = &self.options.volumes[saved.len()..];
        saved.iter().map(summary).for_each(note);
        for volume in unsaved {
            self.abandon(volume).await;
        }
        if !saved.is_empty() {
            self.clean_up(saved).await;
        }
        if self.options.volumes.len() > 1 {
            note(format_args!("no backup was made of {}, so no point was deleted", unsaved.join(", ")));
        }
    }

    /// Returns the volume's newest point with its snapshot, if the next one can build on them.
    ///
    /// An older one will not do: its snapshot was deleted, and returns with later data if the cluster is restored.
    fn base<'a>(
        &self,
        catalog: &'a Catalog,
        newest: &'a Point,
        snapshots: &'a [SnapshotStatus],
    ) -> Option<(&'a Point, &'a SnapshotStatus)> {
        let is_short = catalog.whole_chain(newest)?.len() < usize::from(self.options.chain_max);
        Some((newest, snapshot_of(newest, snapshots).filter(|_| is_short && !self.options.full)?))
    }

    /// Describes the next point of a volume without its content. Also returns the snapshot that it builds on.
    async fn next_point<'a>(
        &self,
        volume: &'a str,
        catalog: &'a Catalog,
        snapshots: &'a [SnapshotStatus],
    ) -> Result<(Point, Option<&'a SnapshotStatus>), Failure> {
        let status = source::status(self.client, volume).await?;
        if status.volume.as_ref().is_some_and(|entry| entry.has_lost_blocks) {
            return Err(failure(Code::BlocksLost, format!("volume {volume}"), Code::BlocksLost.what()));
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
            && let Some(message) = loss_since(point, snapshots, &status)
        {
            if !self.options.full {
                return Err(Failure::Host {
                    code: Code::ContentDiffers,
                    object: source::describe(volume),
                    message,
                    remedy: "restore that point; or add --full once, to save the volume as it is".to_owned(),
                });
            }
            // The newest point may be partial or broken, and then an earlier one is the way back.
            let own = catalog.of(volume).filter(|own| own.volume_created_unix_ms == volume_created_unix_ms);
            let good =
                own.rev().find(|own| catalog.whole_chain(own).is_some() && catalog.lacks(own).is_empty());
            before_losses.extend(good.filter(|good| good.id != point.id).map(|good| good.id.clone()));
            before_losses.push(point.id.clone());
        }
        let base = newest.and_then(|newest| self.base(catalog, newest, snapshots));
        if status.has_lost_data && base.is_none() {
            note(format_args!(
                "warning: {} has lost data, because a node was given up",
                source::describe(volume)
            ));
        }
        let point = Point {
            format: if source::file_system(volume).is_some() { FILES_FORMAT } else { FORMAT },
            volume: volume.to_owned(),
            volume_created_unix_ms,
            cluster: Some(self.cluster.clone()),
            volumes: self.options.volumes.clone(),
            id: self.id.clone(),
            base: base.map(|(point, _)| point.id.clone()),
            // The order of the points decides which are kept, so a clock that went back must not change it.
            created_unix_ms: catalog.of(volume).next_back().map_or(0, |last| last.created_unix_ms + 1),
            size_bytes: 0,
            content_id: String::new(),
            policy: has_own_policy.then_some(policy),
            own_values,
            before_losses,
            accepted_losses: status.accepted_losses,
            parts: Vec::new(),
            tree_part: None,
        };
        Ok((point, base.map(|(_, status)| status)))
    }

    /// Copies the new snapshot of a volume.
    async fn copy(&self, volume: &str) -> Result<Point, Failure> {
        let (name, catalog) = (self.snapshot_name(volume), self.catalog(volume).await?);
        let snapshots = source::snapshots(self.client, volume).await?;
        let own = snapshots.iter().find(|status| entry(status).name == name);
        let own = own.ok_or_else(|| {
            failure(Code::NotFound, format!("snapshot {name}"), "another command has deleted it")
        })?;
        let (point, base) = self.next_point(volume, &catalog, &snapshots).await?;
        let point = Point {
            created_unix_ms: entry(own).created_unix_ms.max(point.created_unix_ms),
            size_bytes: entry(own).size_bytes,
            content_id: id(own.content_id),
            ..point
        };
        let point = match source::file_system(volume) {
            Some(_) => {
                let base = point.base.as_ref().and_then(|id| catalog.whole_chain(catalog.find(volume, id)?));
                files::save(
                    self.client,
                    &source::in_cluster(&name),
                    &self.repository,
                    point,
                    base.unwrap_or_default(),
                )
                .await?
            }
            None => self.copy_changes(point, own, base).await?,
        };
        let (repository, identity) = (self.repository.clone(), self.identity.clone());
        unblocked(move || {
            identity.check(&repository)?;
            // Another command may have deleted the base, or the parts of a command that it took for dead.
            let catalog = Catalog::read(&repository, Some(&point.volume))?;
            let problem = match catalog.chain(&point) {
                Err(file) => format!("{file} was deleted during the backup"),
                Ok(_) if catalog.whole_chain(&point).is_none() => {
                    format!("a file of {}@{} or of its base is cut or damaged", point.volume, point.id)
                }
                Ok(_) => return point.commit(&repository).map(|()| point),
            };
            Err(failure(Code::BackupDamaged, repository.to_string(), problem))
        })
        .await
    }

    /// Writes the parts of a volume's point.
    async fn copy_changes(
        &self,
        point: Point,
        own: &SnapshotStatus,
        base: Option<&SnapshotStatus>,
    ) -> Result<Point, Failure> {
        let (name, since) = (entry(own).name, base.map(|status| entry(status).name));
        let head = ChangesHead {
            volume: point.volume.clone(),
            from: point.base.clone().unwrap_or_default(),
            to: point.id.clone(),
            size_bytes: point.size_bytes,
            content_ids: [base.map_or(0, |status| status.content_id), own.content_id],
        };
        let (progress, parts) =
            (&mut Progress::new("copied"), PartWriter::new(point, self.repository.clone()));
        let mut request =
            job::request(TaskKind::Export, &name, "backup create", Some(&self.options.place.repository));
        request.snapshots = since.iter().chain([&name]).cloned().collect();
        let job = Job::begin(self.client, request, progress).await?;
        let work = async {
            let disk = OpenVolume::open_since(self.client, &name, since.as_deref()).await?;
            write_changes(&disk, &head, Box::new(parts.clone()), Path::new(&name), progress).await?;
            disk.close().await;
            Ok(())
        };
        let copied = job.run(work).await;
        let point = unblocked(move || parts.end()).await?.expect("it ends once");
        copied.map(|()| point)
    }
}
