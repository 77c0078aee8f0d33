//! The points that one listing of a repository shows, and their chains.

use std::collections::{BTreeMap, BTreeSet};

use super::{ENDING, Maker, Part, Point, READING_ENDING, folder, id_of, is_point, stem};
use crate::backup::repository::Repository;
use crate::backup::stored::Listed;
use crate::error::TransferError;

/// A restore that has not ended after this time was killed.
const READING_MS_MAX: u64 = 7 * 24 * 3600 * 1000;

/// The points of some volumes, or of all.
pub struct Catalog {
    /// By volume, and the oldest first.
    pub points: Vec<Point>,
    /// The files of points that cannot be read.
    pub damaged: Vec<String>,
    /// The points from before the losses of volumes that were saved with those of the catalog.
    pub before_other_losses: BTreeSet<String>,
    /// With their sizes.
    pub(super) files: BTreeMap<String, Option<u64>>,
    by_file: BTreeMap<String, usize>,
}

impl Catalog {
    pub fn read(repository: &Repository, volume: Option<&str>) -> Result<Self, TransferError> {
        Self::of_files(repository, repository.list(volume.map(folder).as_deref())?, None)
    }

    /// Lists a volume again. No file ever changes, so only new points are read.
    pub fn read_again(&self, repository: &Repository, volume: &str) -> Result<Self, TransferError> {
        Self::of_files(repository, repository.list(Some(&folder(volume)))?, Some(self))
    }

    /// Reads the points of `volumes`, and the names of the files of all volumes that were saved with them, or need them.
    pub fn read_volumes(repository: &Repository, volumes: &[String]) -> Result<Self, TransferError> {
        let list = |volumes: BTreeSet<&String>| {
            let lists = volumes.into_iter().map(|volume| repository.list(Some(&folder(volume))));
            lists.collect::<Result<Vec<_>, _>>().map(|lists| lists.concat())
        };
        let mut catalog = Self::of_files(repository, list(volumes.iter().collect())?, None)?;
        let companions =
            catalog.points.iter().flat_map(|point| point.volumes.iter().chain(&point.ties.needed_by));
        let companions = BTreeSet::from_iter(companions.filter(|other| !volumes.contains(other)).cloned());
        catalog.files.extend(list(companions.iter().collect())?);
        for volume in &companions {
            let Some(name) = catalog.newest_id(volume).map(|id| stem(volume, id) + ENDING) else { continue };
            let Some(content) = repository.get(&name)? else { continue };
            let newest = Point::decode(repository, &name, &content)?;
            catalog.before_other_losses.extend(newest.into_iter().flat_map(|point| point.before_losses));
        }
        Ok(catalog)
    }

    fn of_files(
        repository: &Repository,
        files: Vec<Listed>,
        earlier: Option<&Self>,
    ) -> Result<Self, TransferError> {
        let files = BTreeMap::from_iter(files);
        let (mut points, mut damaged, mut missing) = (Vec::new(), Vec::new(), Vec::new());
        for name in files.keys().filter(|name| is_point(name)) {
            if let Some(point) = earlier.and_then(|earlier| earlier.points.get(*earlier.by_file.get(name)?)) {
                points.push(point.clone());
                continue;
            }
            let Some(content) = repository.get(name)? else {
                missing.push(name);
                continue;
            };
            match Point::decode(repository, name, &content)? {
                Some(point) => points.push(point),
                None => damaged.push(name.clone()),
            }
        }
        // Another command may have deleted a point. Then a second list lacks it.
        let folders = BTreeSet::from_iter(missing.iter().filter_map(|name| name.split('/').next()));
        for folder in folders {
            let listed = repository.list(Some(folder))?.into_iter().map(|(name, _)| name);
            damaged.extend(listed.filter(|name| missing.contains(&name)));
        }
        points.sort_by(|a, b| (&a.volume, a.created_unix_ms).cmp(&(&b.volume, b.created_unix_ms)));
        let by_file = points.iter().enumerate().map(|(index, point)| (point.file(), index)).collect();
        Ok(Self { points, damaged, before_other_losses: BTreeSet::new(), files, by_file })
    }

    /// Adds a point without parts, for a dry run. It must be the newest of its volume.
    pub fn assume(&mut self, point: Point) {
        self.files.insert(point.file(), None);
        self.by_file.insert(point.file(), self.points.len());
        self.points.push(point);
    }

    /// Lets `has` deny these points, which were deleted since the listing, or would be.
    pub fn assume_deleted(&mut self, volume: &str, ids: &[String]) {
        for id in ids {
            self.files.remove(&(stem(volume, id) + ENDING));
        }
    }

    /// Stand-ins for the damaged points in the catalog of one volume. They have only their names.
    pub fn damaged_points(&self, volume: &str) -> Vec<Point> {
        let ids = self.damaged.iter().filter_map(|name| id_of(name));
        ids.map(|id| Point { volume: volume.to_owned(), id: id.to_owned(), ..Point::default() }).collect()
    }

    /// The points of a volume, the oldest first.
    pub fn of<'a>(&'a self, volume: &'a str) -> impl DoubleEndedIterator<Item = &'a Point> {
        self.points.iter().filter(move |point| point.volume == volume)
    }

    /// The newest point that may be of this maker, among those of the same volume as `like`.
    pub fn newest_of<'a>(&'a self, like: &'a Point, maker: &Maker) -> Option<&'a Point> {
        self.of(&like.volume).rfind(|point| {
            point.volume_created_unix_ms == like.volume_created_unix_ms && point.may_be_of(maker)
        })
    }

    pub fn find(&self, volume: &str, id: &str) -> Option<&Point> {
        self.by_file.get(&(stem(volume, id) + ENDING)).map(|index| &self.points[*index])
    }

    fn files_in(&self, start: String) -> impl Iterator<Item = &String> {
        self.files
            .range(start.clone()..)
            .map(|(name, _)| name)
            .take_while(move |name| name.starts_with(&start))
    }

    /// The id of a volume's newest point. If its points were not read, the names of the files decide.
    pub fn newest_id<'a>(&'a self, volume: &'a str) -> Option<&'a str> {
        let files = self.files_in(folder(volume) + "/").filter(|name| is_point(name));
        let by_name = || Some(files.last()?.split_once('/')?.1.rsplit_once('.')?.0);
        self.of(volume).next_back().map(|point| point.id.as_str()).or_else(by_name)
    }

    /// The volumes that the command of a point has named, but that do not have this point.
    pub fn lacks<'a>(&self, point: &'a Point) -> Vec<&'a str> {
        point.volumes.iter().map(String::as_str).filter(|volume| !self.has(volume, &point.id)).collect()
    }

    /// Returns the points that a restore applies, the full one first. The error names a file that they lack.
    pub fn chain<'a>(&'a self, point: &'a Point) -> Result<Vec<&'a Point>, String> {
        let (mut chain, mut next) = (Vec::new(), Some(point));
        while let Some(point) = next {
            let mut parts = (0..point.parts.len()).map(|index| point.part_file(index));
            if let Some(missing) = parts.find(|name| !self.files.contains_key(name)) {
                return Err(missing);
            }
            chain.push(point);
            let base = point.base.as_ref().map(|base| stem(&point.volume, base) + ENDING);
            // Points that name each other have no end.
            let find = |file: String| {
                self.by_file.get(&file).filter(|_| chain.len() <= self.points.len()).ok_or(file)
            };
            next = base.map(find).transpose()?.map(|index| &self.points[*index]);
        }
        chain.reverse();
        Ok(chain)
    }

    /// Like `chain`, but only if each part has its size, and the last `verify` has found none damaged.
    pub fn whole_chain<'a>(&'a self, point: &'a Point) -> Option<Vec<&'a Point>> {
        let is_whole = |point: &&Point| {
            let has_size = |(index, part): (usize, &Part)| {
                self.files[&point.part_file(index)].is_none_or(|bytes| bytes == part.bytes)
            };
            !self.files.contains_key(&point.broken_file()) && point.parts.iter().enumerate().all(has_size)
        };
        self.chain(point).ok().filter(|chain| chain.iter().all(is_whole))
    }

    /// Records the result of reading a point, so that no later point builds on a damaged one.
    pub fn mark(&self, repository: &Repository, point: &Point, is_broken: bool) -> Result<(), TransferError> {
        let file = point.broken_file();
        match (self.files.contains_key(&file), is_broken) {
            (false, true) => point.mark_broken(repository),
            (true, false) => repository.delete(&file),
            _ => Ok(()),
        }
    }

    /// Whether a restore may still read the point.
    pub fn is_being_read(&self, point: &Point, now_unix_ms: u64) -> bool {
        let start = stem(&point.volume, &point.id) + READING_ENDING;
        let mut times =
            self.files_in(start.clone()).filter_map(|name| name[start.len()..].parse::<u64>().ok());
        times.any(|begun| now_unix_ms.saturating_sub(begun) < READING_MS_MAX)
    }

    /// Whether a point has its `.point`, even a damaged one.
    pub fn has(&self, volume: &str, id: &str) -> bool {
        self.files.contains_key(&(stem(volume, id) + ENDING))
    }

    /// The points that have files, but no `.point`. One that is the base of another was finished, and has lost that file.
    pub fn unfinished(&self, volume: &str) -> BTreeSet<String> {
        let ids = self.files_in(folder(volume) + "/").filter_map(|name| id_of(name));
        let bases = BTreeSet::from_iter(self.of(volume).filter_map(|point| point.base.as_deref()));
        ids.filter(|id| !self.has(volume, id) && !bases.contains(id)).map(str::to_owned).collect()
    }

    /// Deletes all files of a point, finished or not. It stops existing before it loses a part.
    pub fn delete(&self, repository: &Repository, volume: &str, id: &str) -> Result<(), TransferError> {
        let own = Vec::from_iter(self.files_in(stem(volume, id)));
        // In this order, the files with words come before the parts.
        own.into_iter().rev().try_for_each(|name| repository.delete(name))
    }
}
