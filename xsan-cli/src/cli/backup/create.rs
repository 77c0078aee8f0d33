//! `backup create`: takes snapshots, copies their changes, and deletes what is no longer needed.
//!
//! The snapshot of a point is `backup-REPOSITORY-POINT`. It stays until a later point of that repository exists.
//!
//! Invariants
//! - Nothing is deleted before the new point exists.
//! - A point is deleted before the one that it builds on. So each listed point can be restored, also after a kill.
//! - The parts of an unfinished point are deleted only after its snapshot, which a running command holds.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;
use xsan_client::view::id;
use xsan_client::{ChangesHead, ControlClient, once_closed};
use xsan_nodekit::output::note;
use xsan_nodekit::random;
use xsan_nodekit::size::Amount;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{SnapshotStatus, TaskKind, Volume};

use super::point::{Catalog, FORMAT, PartWriter, Point, sha256};
use super::repository::Repository;
use super::{Place, failure, view};
use crate::cli::diff::write_changes;
use crate::cli::job::{self, Job, unblocked};
use crate::cli::open::{Progress, open};
use crate::cli::volume::has_policy;
use crate::failure::{About, Failure};
use crate::text::{compact_time, count, now_unix_ms};

#[derive(Clone, Debug, clap::Args)]
pub struct CreateOptions {
    /// Names of the volumes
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
    /// Let --keep also delete the points of other volumes with the same name, such as one that this volume replaces
    #[arg(long, requires = "keep")]
    adopt: bool,
}

/// One command.
struct Run<'a> {
    client: &'a ControlClient,
    repository: Repository,
    options: &'a CreateOptions,
    /// The start of the names of this repository's snapshots.
    prefix: String,
    id: String,
}

pub async fn run(client: &ControlClient, options: CreateOptions, as_json: bool) -> Result<String, Failure> {
    let repository = Repository::open(&options.place)?;
    let prefix = format!("backup-{:.6}-", sha256(repository.identity().as_bytes()));
    let id = format!("{}-{:04x}", compact_time(now_unix_ms()), random::number() as u16);
    let run = Run { client, repository, options: &options, prefix, id };
    for volume in &options.volumes {
        // These name a snapshot, a missing volume or an unusable repository before anything changes.
        client.list_snapshots(Some(volume)).await.about("volume", volume)?;
        run.catalog(volume).await?;
    }
    let names = Vec::from_iter(options.volumes.iter().map(|volume| run.snapshot_name(volume, &run.id)));
    if let Err(cause) = client.create_snapshots(&names).await.about("volume", &options.volumes.join(", ")) {
        for volume in options.volumes.iter().filter(|_| cause.code() == Code::SnapshotUnflushed) {
            run.abandon(volume).await;
        }
        return Err(cause);
    }
    let (mut lines, mut views) = (Vec::new(), Vec::new());
    for (index, volume) in options.volumes.iter().enumerate() {
        let point = match run.copy(volume).await {
            Ok(point) => point,
            Err(cause) => {
                lines.iter().for_each(note);
                for volume in &options.volumes[index..] {
                    run.abandon(volume).await;
                }
                if index + 1 < options.volumes.len() {
                    note(format_args!("no backup was made of {}", options.volumes[index..].join(", ")));
                }
                return Err(cause);
            }
        };
        let deleted = run.clean_up(&point).await.unwrap_or_else(|cause| {
            note(format_args!(
                "warning: the backup of {volume} is complete, but older points may be left: {cause}"
            ));
            Vec::new()
        });
        let kind = point
            .base
            .as_ref()
            .map_or_else(|| "all data".to_owned(), |base| format!("the changes since {base}"));
        let older = if deleted.is_empty() {
            String::new()
        } else {
            format!("; {} deleted", count(deleted.len() as u64, "older point"))
        };
        lines.push(format!("{volume}@{} has {kind}, {}{older}", point.id, Amount(point.stored_bytes())));
        views.push(view(&point));
        views[index]["deleted"] = deleted.into();
    }
    Ok(if as_json { format!("{:#}", Value::from(views)) } else { lines.join("\n") })
}

fn entry(status: &SnapshotStatus) -> Volume {
    status.snapshot.clone().unwrap_or_default()
}

impl Run<'_> {
    fn snapshot_name(&self, volume: &str, id: &str) -> String {
        format!("{volume}@{}{id}", self.prefix)
    }

    async fn catalog(&self, volume: &str) -> Result<Catalog, Failure> {
        let (repository, volume) = (self.repository.clone(), volume.to_owned());
        unblocked(move || Catalog::read(&repository, Some(&volume))).await
    }

    /// Returns the volume's newest point with its snapshot, if the next one can build on them.
    ///
    /// An older one will not do: its snapshot was deleted, and returns with later data if the cluster is restored.
    fn base<'a>(
        &self,
        catalog: &'a Catalog,
        snapshots: &'a [SnapshotStatus],
        volume_created_unix_ms: u64,
        was_recovered: bool,
    ) -> Result<Option<(&'a Point, &'a SnapshotStatus)>, Failure> {
        let newest =
            catalog.points.iter().rfind(|point| point.volume_created_unix_ms == volume_created_unix_ms);
        let Some(point) = newest.filter(|_| !self.options.full) else { return Ok(None) };
        let found = snapshots.iter().find(|status| id(status.content_id) == point.content_id);
        // Only a loss gives a snapshot another content id. A schedule would replace the last good point with zeroes.
        let name = self.snapshot_name(&point.volume, &point.id);
        let loss = match found {
            None if snapshots.iter().any(|status| entry(status).name == name) => {
                Some(format!("it has lost data since point {}, because a node was given up", point.id))
            }
            // A survivor that was down lacks the snapshot, and the writes before it.
            None if was_recovered => Some(format!(
                "the recovered cluster lacks the snapshot of point {}, so the volume may be older than that point",
                point.id
            )),
            _ => None,
        };
        if let Some(message) = loss {
            return Err(Failure::Host {
                code: Code::ContentDiffers,
                object: format!("volume {}", point.volume),
                message,
                remedy: "restore that point; or add --full once, to save the volume as it is".to_owned(),
            });
        }
        let is_short = |chain: Vec<&Point>| chain.len() < usize::from(self.options.chain_max);
        Ok(found.filter(|_| catalog.whole_chain(point).is_some_and(is_short)).map(|status| (point, status)))
    }

    /// Copies the new snapshot of a volume.
    async fn copy(&self, volume: &str) -> Result<Point, Failure> {
        let (name, catalog) = (self.snapshot_name(volume, &self.id), self.catalog(volume).await?);
        let snapshots = self.client.list_snapshots(Some(volume)).await.about("volume", volume)?;
        let own = snapshots.iter().find(|status| entry(status).name == name);
        let own = own.ok_or_else(|| {
            failure(Code::NotFound, format!("snapshot {name}"), "another command has deleted it")
        })?;
        let status = self.client.get_volume(volume).await.about("volume", volume)?;
        if status.volume.as_ref().is_some_and(|entry| entry.has_lost_blocks) {
            return Err(failure(Code::BlocksLost, format!("volume {volume}"), Code::BlocksLost.what()));
        }
        let Volume { created_unix_ms: volume_created_unix_ms, policy, .. } =
            status.volume.unwrap_or_default();
        let has_own_policy = policy != "default" && has_policy(self.client, &policy).await?;
        let base = self.base(&catalog, &snapshots, volume_created_unix_ms, status.was_recovered)?;
        if status.has_lost_data && base.is_none() {
            note(format_args!("warning: volume {volume} has lost data, because a node was given up"));
        }
        let since = base.map(|(_, status)| entry(status).name);
        let point = Point {
            format: FORMAT,
            volume: volume.to_owned(),
            volume_created_unix_ms,
            id: self.id.clone(),
            base: base.map(|(point, _)| point.id.clone()),
            // The order of the points decides which are kept, so a clock that went back must not change it.
            created_unix_ms: entry(own)
                .created_unix_ms
                .max(catalog.points.last().map_or(0, |last| last.created_unix_ms + 1)),
            size_bytes: entry(own).size_bytes,
            content_id: id(own.content_id),
            policy: has_own_policy.then_some(policy),
            parts: Vec::new(),
        };
        let head = ChangesHead {
            volume: volume.to_owned(),
            from: point.base.clone().unwrap_or_default(),
            to: point.id.clone(),
            size_bytes: point.size_bytes,
            content_ids: [base.map_or(0, |(_, status)| status.content_id), own.content_id],
        };
        let (progress, parts) =
            (&mut Progress::new("copied"), PartWriter::new(point, self.repository.clone()));
        let mut request =
            job::request(TaskKind::Export, &name, "backup create", Some(&self.options.place.repository));
        request.snapshots = since.iter().chain([&name]).cloned().collect();
        let job = Job::begin(self.client, request, progress).await?;
        let work = async {
            let disk = open(self.client, &name, since.as_deref()).await?;
            write_changes(&disk, &head, Box::new(parts.clone()), Path::new(&name), progress).await?;
            disk.close().await;
            Ok(())
        };
        let (copied, repository) = (job.run(work).await, self.repository.clone());
        unblocked(move || {
            let point = parts.end()?.expect("it ends once");
            copied?;
            // Another command may have deleted the base, or the parts of a command that it took for dead.
            if let Err(file) = Catalog::read(&repository, Some(&point.volume))?.chain(&point) {
                return Err(failure(
                    Code::BackupDamaged,
                    repository.to_string(),
                    format_args!("{file} was deleted during the backup"),
                ));
            }
            point.commit(&repository).map(|()| point)
        })
        .await
    }

    /// Deletes the new snapshot and parts after a failure. If that fails too, the next backup does it.
    async fn abandon(&self, volume: &str) {
        let name = self.snapshot_name(volume, &self.id);
        let (repository, volume, id) = (self.repository.clone(), volume.to_owned(), self.id.clone());
        let _ =
            unblocked(move || Catalog::read(&repository, Some(&volume))?.delete(&repository, &volume, &id))
                .await;
        if let Err(error) = once_closed(|| self.client.delete_snapshot(&name)).await {
            note(format_args!("note: snapshot {name} stays until the next backup: {error}"));
        }
    }

    /// Deletes earlier snapshots, unfinished points, and points beyond `--keep`. Returns the ids of the last.
    async fn clean_up(&self, new: &Point) -> Result<Vec<String>, Failure> {
        let volume = new.volume.clone();
        // The order matters: a command has its snapshot before its first part, and until its point exists.
        let mut ended = self.catalog(&volume).await?.unfinished(&volume);
        let start = self.snapshot_name(&volume, "");
        let snapshots = self.client.list_snapshots(Some(&volume)).await.about("volume", &volume)?;
        let mut is_earlier = true;
        for status in &snapshots {
            is_earlier &= id(status.content_id) != new.content_id;
            let name = entry(status).name;
            let Some(id) = name.strip_prefix(&start) else { continue };
            if !is_earlier {
                ended.remove(id);
            } else if let Err(error) = once_closed(|| self.client.delete_snapshot(&name)).await {
                note(format_args!("note: snapshot {name} stays until the next backup: {error}"));
                ended.remove(id);
            }
        }
        let (repository, keep) = (self.repository.clone(), self.options.keep);
        let origin = (!self.options.adopt).then_some(new.volume_created_unix_ms);
        unblocked(move || {
            let catalog = Catalog::read(&repository, Some(&volume))?;
            let unfinished = ended.into_iter().filter(|id| !catalog.has(&volume, id));
            let is_own = |point: &&Point| origin.is_none_or(|origin| point.volume_created_unix_ms == origin);
            let (own, foreign): (Vec<_>, Vec<_>) = catalog.points.iter().partition(is_own);
            if keep.is_some() && !foreign.is_empty() {
                let points = count(foreign.len() as u64, "point");
                note(format_args!(
                    "note: without --adopt, --keep spares {points} of another volume named {volume}"
                ));
            }
            let surplus = keep.map_or_else(Vec::new, |keep| surplus(&catalog, &own, keep as usize));
            unfinished.chain(surplus.clone()).try_for_each(|id| catalog.delete(&repository, &volume, &id))?;
            Ok(surplus)
        })
        .await
    }
}

/// Those of `points` that the newest whole ones do not need, the newest first.
fn surplus(catalog: &Catalog, points: &[&Point], keep: usize) -> Vec<String> {
    let chains =
        Vec::from_iter(points.iter().rev().filter_map(|point| catalog.whole_chain(point)).take(keep));
    // A broken point that is younger than all kept ones may still be repaired from a copy.
    let oldest_ms =
        chains.iter().flatten().map(|point| point.created_unix_ms).min().filter(|_| chains.len() == keep);
    let younger =
        points.iter().copied().filter(|point| oldest_ms.is_none_or(|oldest| point.created_unix_ms >= oldest));
    let needed: BTreeSet<&String> = younger
        .flat_map(|point| catalog.chain(point).unwrap_or_else(|_| vec![point]))
        .map(|point| &point.id)
        .collect();
    points.iter().rev().filter(|point| !needed.contains(&point.id)).map(|point| point.id.clone()).collect()
}
