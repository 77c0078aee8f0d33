//! Lists and verifies the points of a repository. It needs no cluster.

use std::collections::{BTreeMap, BTreeSet};

use xsan_protocol::error::Code;

use super::chunks::read_tree;
use super::point::{Catalog, Point, added_since, count_points, exists};
use super::repository::{Place, Repository};
use super::{buckets, files, now_unix_ms, source};
use crate::error::TransferError;
use crate::error::backup::{Damage, RepositoryError};
use crate::job::unblocked;
use crate::monitor::Monitor;
use crate::saved::{PointInfo, SourceKind};

/// Parts without a point count as a running backup for this long.
const RUNNING_MS_MAX: u64 = 24 * 3600 * 1000;

/// The content of a repository.
#[derive(Debug)]
pub struct Listing {
    /// A text such as `repository /mnt/backups`.
    pub repository: String,
    /// By volume, and the oldest first.
    pub points: Vec<PointState>,
    /// Damaged files, and newest points that lack a volume.
    pub problems: Vec<TransferError>,
    /// The points that cannot be restored, including those that are too damaged to be listed.
    pub lost_count: usize,
}

#[derive(Clone, Debug)]
pub struct PointState {
    pub point: PointInfo,
    pub is_restorable: bool,
    /// The volumes of its backup that do not have this point, and its backing files whose point is broken.
    pub lacks: Vec<String>,
}

/// Lists the points of one volume, or of all. Their state follows from the names and sizes of their files.
pub async fn list(monitor: &Monitor, place: &Place, volume: Option<&str>) -> Result<Listing, TransferError> {
    let (monitor, place, volume) = (monitor.clone(), place.clone(), volume.map(str::to_owned));
    unblocked(move || read(&monitor, &place, volume.as_deref(), false)).await
}

/// Returns each source with the number of its points. It reads no file, so it is fast in a large repository.
pub async fn list_sources(
    monitor: &Monitor,
    place: &Place,
) -> Result<BTreeMap<String, usize>, TransferError> {
    let (monitor, place) = (monitor.clone(), place.clone());
    unblocked(move || count_points(&Repository::open(&monitor, &place)?)).await
}

/// Like [`list`], but checks every byte. It marks damaged points, so that no backup builds on them.
///
/// It reports no progress, and cannot be cancelled.
pub async fn verify(
    monitor: &Monitor,
    place: &Place,
    volume: Option<&str>,
) -> Result<Listing, TransferError> {
    let (monitor, place, volume) = (monitor.clone(), place.clone(), volume.map(str::to_owned));
    unblocked(move || read(&monitor, &place, volume.as_deref(), true)).await
}

fn read(
    monitor: &Monitor,
    place: &Place,
    volume: Option<&str>,
    reads_all: bool,
) -> Result<Listing, TransferError> {
    let repository = Repository::open(monitor, place)?;
    let volume = volume.map(|volume| source::saved(&repository, volume)).transpose()?;
    let catalog = match &volume {
        Some(volume) => read_with_backing_files(&repository, volume)?,
        None => Catalog::read(&repository, None)?,
    };
    let is_asked = |point: &&Point| volume.as_ref().is_none_or(|volume| *volume == point.volume);
    let below = catalog.points.iter().filter(is_asked).flat_map(|point| needed_points(&catalog, point));
    let below = below.filter_map(|point| catalog.chain(point).ok()).flatten();
    let below = BTreeSet::from_iter(below.map(|point| (&point.volume, &point.id)));
    let is_needed = |point: &&Point| is_asked(point) || below.contains(&(&point.volume, &point.id));
    if reads_all && catalog.points.is_empty() && catalog.damaged.is_empty() {
        let error =
            volume.map_or(RepositoryError::NothingToVerify, |wanted| RepositoryError::NoPoint { wanted });
        return Err(repository.error(error));
    }
    let damaged = |file: &String| repository.damaged(Damage::File { file: file.clone() });
    let mut problems = Vec::from_iter(catalog.damaged.iter().map(damaged));
    let (mut broken, mut deleted) = (BTreeSet::new(), BTreeSet::new());
    for point in catalog.points.iter().filter(|point| reads_all && is_needed(point)) {
        match verify_point(point, &repository) {
            // `--keep` of another command has deleted it meanwhile.
            Err(_) if !exists(&repository, &point.volume, &point.id)? => {
                deleted.insert((&point.volume, &point.id));
                continue;
            }
            Err(error) if error.code() == Code::BackupDamaged => {
                problems.push(error);
                broken.insert((&point.volume, &point.id));
            }
            result => result?,
        }
        if let Err(cause) = catalog.mark(&repository, point, broken.contains(&(&point.volume, &point.id))) {
            monitor.warn(format_args!("the next backup will not know this result: {cause}"));
        }
    }
    if !deleted.is_empty()
        && catalog.points.iter().filter(is_asked).all(|one| deleted.contains(&(&one.volume, &one.id)))
    {
        return Err(repository.error(RepositoryError::DeletedMeanwhile));
    }
    let sealed = catalog.points.iter().filter(|point| reads_all && point.seal.is_some());
    let (opened, mut closed): (Vec<_>, Vec<_>) =
        sealed.map(|point| point.key(&repository)).partition(Result::is_ok);
    if let Some(Err(wrong)) = closed.pop() {
        if repository.passphrase.is_some() && opened.is_empty() {
            return Err(wrong);
        }
        monitor.note(
            "some encrypted points were checked only by their checksums; their --key-file also opens them",
        );
    }
    if reads_all {
        for file in added_since(&repository, &catalog, volume.as_deref())? {
            monitor.warn(format_args!("{file} was written meanwhile, and its point is not verified"));
        }
    }
    // A point that builds on a deleted one is not whole.
    broken.extend(&deleted);
    let is_restorable = |point: &Point| {
        let chain = if reads_all { catalog.chain(point).ok() } else { catalog.whole_chain(point) };
        chain.is_some_and(|chain| chain.iter().all(|one| !broken.contains(&(&one.volume, &one.id))))
    };
    let state = |point: &Point| {
        let mut lacks = Vec::from_iter(catalog.lacks(point).into_iter().map(str::to_owned));
        // An overlay is useless unless each file below it can be restored.
        for above in [point].into_iter().chain(backing_points(&catalog, point)) {
            let is_saved = |base: &&String| above.volumes.contains(base) && !lacks.contains(base);
            let is_lost = |base: &&String| !catalog.find(base, &above.id).is_some_and(is_restorable);
            lacks.extend(above.backing.as_ref().filter(is_saved).filter(is_lost).cloned());
        }
        // So is a guest, unless each of its volumes can.
        let is_lost = |other: &&Point| !is_restorable(other) && !lacks.contains(&other.volume);
        let lost = Vec::from_iter(needed_points(&catalog, point).into_iter().filter(is_lost));
        lacks.extend(lost.into_iter().map(|other| other.volume.clone()));
        PointState { point: PointInfo::of(point), is_restorable: is_restorable(point), lacks }
    };
    let present =
        catalog.points.iter().filter(is_asked).filter(|point| !deleted.contains(&(&point.volume, &point.id)));
    let points = Vec::from_iter(present.map(state));
    problems
        .extend(partial_points(monitor, &catalog, &points).into_iter().map(|error| repository.error(error)));
    for volume in BTreeSet::from_iter(catalog.points.iter().map(|point| &point.volume)) {
        note_unfinished(monitor, &catalog, volume);
    }
    let lost_count = points.iter().filter(|state| !state.is_restorable).count() + catalog.damaged.len();
    Ok(Listing { repository: repository.to_string(), points, problems, lost_count })
}

/// Reads the points of a volume, and those of the files that it builds on.
fn read_with_backing_files(repository: &Repository, volume: &str) -> Result<Catalog, TransferError> {
    let mut volumes = vec![volume.to_owned()];
    loop {
        let catalog = Catalog::read_volumes(repository, &volumes)?;
        let bases = catalog
            .points
            .iter()
            .flat_map(|point| point.backing.iter().chain(volumes_of_guest(point)))
            .cloned();
        let new = BTreeSet::from_iter(bases.filter(|base| !volumes.contains(base)));
        if new.is_empty() {
            return Ok(catalog);
        }
        volumes.extend(new);
    }
}

/// The points of the same backup for the files below an overlay, from the top.
fn backing_points<'a>(catalog: &'a Catalog, point: &'a Point) -> impl Iterator<Item = &'a Point> {
    let below = |point: &&'a Point| catalog.find(point.backing.as_ref()?, &point.id);
    // Files that name each other have no end.
    std::iter::successors(below(&point), below).take(point.volumes.len())
}

/// Nothing, unless it is the point of a guest.
fn volumes_of_guest(point: &Point) -> impl Iterator<Item = &String> {
    point.volumes.iter().filter(|other| source::guest(&point.volume).is_some() && **other != point.volume)
}

/// The points of the same backup without which this one is useless.
fn needed_points<'a>(catalog: &'a Catalog, point: &'a Point) -> Vec<&'a Point> {
    let of_guest = volumes_of_guest(point).filter_map(|volume| catalog.find(volume, &point.id));
    of_guest.chain(backing_points(catalog, point)).collect()
}

/// Returns an error for each newest point that lacks a volume or a backing file, unless its backup may still be running.
fn partial_points(monitor: &Monitor, catalog: &Catalog, states: &[PointState]) -> Vec<RepositoryError> {
    let mut errors = Vec::new();
    // An older one is no problem: a later backup has made up for it, or its other volumes have expired.
    let newest = states.chunk_by(|a, b| a.point.volume == b.point.volume).filter_map(<[PointState]>::last);
    for PointState { point, lacks, .. } in newest {
        let (name, missing) = (format!("{}@{}", point.volume, point.id), point.missing.clone());
        if lacks.is_empty() {
            errors.extend(
                missing.map(|missing| RepositoryError::PointPartial { point: name, lacks: vec![missing] }),
            );
            continue;
        }
        let may_run = now_unix_ms().saturating_sub(point.created_unix_ms) < RUNNING_MS_MAX
            && lacks.iter().any(|volume| catalog.unfinished(volume).contains(&point.id));
        if may_run {
            monitor.note(format_args!(
                "{name} lacks {}; its backup is running, or was killed",
                lacks.join(", ")
            ));
        } else {
            errors.push(RepositoryError::PointPartial { point: name, lacks: lacks.clone() });
        }
    }
    errors
}

/// Names the files that are newer than the newest point of a volume.
pub fn note_unfinished(monitor: &Monitor, catalog: &Catalog, volume: &str) {
    if let Some(id) =
        catalog.unfinished(volume).pop_last().filter(|id| Some(id.as_str()) > catalog.newest_id(volume))
    {
        monitor.note(format_args!(
            "the newer {volume}@{id} is no point; its backup is running or has failed, or its last file is lost"
        ));
    }
}

/// Reads all files of a point, and checks them. Without its passphrase, it checks only their checksums.
fn verify_point(point: &Point, repository: &Repository) -> Result<(), TransferError> {
    if point.key(repository).is_err() {
        return (0..point.parts.len()).try_for_each(|index| point.stored_part(repository, index).map(drop));
    }
    match point.tree_part {
        Some(first) => {
            (0..first).try_for_each(|index| point.part(repository, index).map(drop))?;
            match SourceKind::of(&point.volume) {
                SourceKind::Bucket => read_tree::<buckets::Entry>(repository, point, drop),
                _ => read_tree::<files::Entry>(repository, point, drop),
            }
        }
        None => point.changes(repository).try_for_each(|change| change.map(drop)),
    }
}
