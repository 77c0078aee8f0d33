//! Deletes points of a repository for an operator. It needs no cluster.
//!
//! Invariant: a point is deleted before the one that it builds on. So each listed point can be restored, also after a kill.

use std::collections::BTreeSet;

use super::point::{Catalog, Point, delete_versions};
use super::repository::{Place, Repository};
use super::{now_unix_ms, source};
use crate::error::TransferError;
use crate::error::backup::RepositoryError;
use crate::job::unblocked;
use crate::monitor::Monitor;
use crate::saved::PointInfo;

#[derive(Clone)]
pub struct DeleteOptions {
    pub place: Place,
    /// `NAME:` is a file system, and `NAME/` a bucket.
    pub volume: String,
    /// Their ids. `None`: all points of the volume.
    pub points: Option<Vec<String>>,
    /// Also delete the points that build on these.
    pub with_later: bool,
    /// Only return the points.
    pub is_dry: bool,
}

/// Returns the deleted points, the newest first.
pub async fn delete(monitor: &Monitor, options: DeleteOptions) -> Result<Vec<PointInfo>, TransferError> {
    let monitor = monitor.clone();
    unblocked(move || {
        let repository = Repository::open(&monitor, &options.place)?;
        // A bare name is only a volume. Else a repeated command would delete the file system of that name.
        let volume = source::normal_form(&options.volume);
        let mut catalog = Catalog::read(&repository, Some(&volume))?;
        let doomed = choose(&catalog, &volume, &options).map_err(|error| repository.error(error))?;
        let may_build_on = |damaged: &Point| {
            doomed.iter().all(|point| point.id != damaged.id)
                && doomed.iter().any(|point| point.id < damaged.id)
        };
        for damaged in catalog.damaged_points(&volume).into_iter().filter(may_build_on) {
            let name = damaged.name();
            monitor.warn(format_args!(
                "the file of {name} is damaged; if you repair it, it may need these points"
            ));
        }
        for overlay in BTreeSet::from_iter(doomed.iter().flat_map(|point| &point.ties.needed_by)) {
            let theirs = Catalog::read(&repository, Some(overlay))?;
            let needed = doomed.iter().filter(|point| point.ties.needed_by.contains(overlay));
            for point in needed.filter(|point| theirs.has(overlay, &point.id)) {
                let (name, id) = (point.name(), &point.id);
                monitor.warn(format_args!("{overlay}@{id} is an overlay, and is useless without {name}"));
            }
        }
        if let Some(id) = catalog.unfinished(&volume).pop_last().filter(|_| options.points.is_none()) {
            monitor.note(format_args!(
                "the files of {volume}@{id} stay, because they are no point; unless its backup is running, delete them by hand"
            ));
        }
        if !options.is_dry {
            for point in &doomed {
                // A restore or a backup may have begun meanwhile.
                catalog = catalog.read_again(&repository, &volume)?;
                let one = DeleteOptions {
                    points: Some(vec![point.id.clone()]),
                    with_later: false,
                    ..options.clone()
                };
                choose(&catalog, &volume, &one).map_err(|error| repository.error(error))?;
                catalog.delete(&repository, &volume, &point.id)?;
            }
            delete_versions(&repository, &volume, |id| doomed.iter().any(|point| point.id == id))?;
        }
        Ok(doomed.iter().map(PointInfo::of).collect())
    })
    .await
}

fn choose(catalog: &Catalog, volume: &str, options: &DeleteOptions) -> Result<Vec<Point>, RepositoryError> {
    let damaged = catalog.damaged_points(volume);
    let points = || damaged.iter().chain(catalog.of(volume));
    let all = || points().map(|point| point.id.clone()).collect();
    let mut ids = BTreeSet::from_iter(options.points.clone().unwrap_or_else(all));
    if let Some(id) = ids.iter().find(|id| points().all(|point| point.id != **id)) {
        return Err(RepositoryError::NoPoint { wanted: format!("{volume}@{id}") });
    } else if ids.is_empty() {
        return Err(RepositoryError::NoPoint { wanted: volume.to_owned() });
    }
    let origins = BTreeSet::from_iter(catalog.of(volume).map(|point| point.volume_created_unix_ms));
    if options.points.is_none() && origins.len() > 1 {
        return Err(RepositoryError::Namesakes { volume: volume.to_owned() });
    }
    for point in catalog.of(volume) {
        if let Some(base) = point.base.as_ref().filter(|base| ids.contains(*base) && !ids.contains(&point.id))
        {
            if !options.with_later {
                return Err(RepositoryError::BuiltOn {
                    point: format!("{volume}@{base}"),
                    later: point.name(),
                });
            }
            ids.insert(point.id.clone());
        }
    }
    let doomed = Vec::from_iter(points().rev().filter(|point| ids.contains(&point.id)).cloned());
    match doomed.iter().find(|point| catalog.is_being_read(point, now_unix_ms())) {
        Some(point) => Err(RepositoryError::BeingRead { point: point.name() }),
        None => Ok(doomed),
    }
}
