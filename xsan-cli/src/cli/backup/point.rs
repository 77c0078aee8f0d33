//! A point: one state of a volume in a repository.
//!
//! ```text
//! VOLUME/POINT.000000, VOLUME/POINT.000001, …   the parts: together one file of `client/src/changes.rs`
//! VOLUME/POINT.point                            a line of JSON, and a line with its SHA-256
//! VOLUME/POINT.broken                           empty; `verify` has found a damaged part
//! ```
//!
//! In the name of the folder, `=XX` stands for each byte that is no letter, digit, `.`, `_` or `-`.
//!
//! Invariants
//! - No file is ever changed. A point exists once its last file, the `.point`, exists.
//! - No byte is used before the SHA-256 of its file is checked.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor, Read, Write};
use std::sync::{Arc, Mutex, PoisonError};

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use xsan_client::{Change, ChangesError, ChangesReader};
use xsan_protocol::error::Code;

use super::failure;
use super::repository::Repository;
use crate::failure::Failure;

pub const FORMAT: u32 = 1;
const ENDING: &str = "point";
const BROKEN_ENDING: &str = "broken";
const PART_BYTES: usize = 32 << 20;

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Point {
    pub format: u32,
    pub volume: String,
    /// Tells apart volumes of the same name, such as those of two clusters.
    pub volume_created_unix_ms: u64,
    pub id: String,
    /// The point that the changes build on. `None`: they build on an empty volume.
    pub base: Option<String>,
    pub created_unix_ms: u64,
    pub size_bytes: u64,
    /// That of the snapshot that was copied.
    pub content_id: String,
    /// The policy of the volume, unless it was `default` or did not exist.
    pub policy: Option<String>,
    pub parts: Vec<Part>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Part {
    bytes: u64,
    sha256: String,
}

pub fn sha256(bytes: &[u8]) -> String {
    digest(&SHA256, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn folder(volume: &str) -> String {
    let encode = |(index, byte): (usize, u8)| match byte {
        b'.' if index == 0 => "=2E".to_owned(),
        _ if byte.is_ascii_alphanumeric() || b"._-".contains(&byte) => char::from(byte).to_string(),
        _ => format!("={byte:02X}"),
    };
    volume.bytes().enumerate().map(encode).collect()
}

/// The start of the names of all files of a point.
fn stem(volume: &str, id: &str) -> String {
    format!("{}/{id}.", folder(volume))
}

fn damaged(repository: &Repository, message: impl std::fmt::Display) -> Failure {
    failure(Code::BackupDamaged, repository.to_string(), message)
}

impl Point {
    fn file(&self) -> String {
        stem(&self.volume, &self.id) + ENDING
    }

    fn broken_file(&self) -> String {
        stem(&self.volume, &self.id) + BROKEN_ENDING
    }

    fn part_file(&self, index: usize) -> String {
        format!("{}{index:06}", stem(&self.volume, &self.id))
    }

    pub fn stored_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes).sum()
    }

    /// Makes the point exist. Its parts must be written.
    pub fn commit(&self, repository: &Repository) -> Result<(), Failure> {
        let line = serde_json::to_string(self).expect("it has only text and numbers");
        repository.put(&self.file(), format!("{line}\n{}\n", sha256(line.as_bytes())).as_bytes())
    }

    /// Returns `None` for a damaged file.
    fn decode(repository: &Repository, name: &str, content: &[u8]) -> Result<Option<Self>, Failure> {
        let lines = str::from_utf8(content).ok().and_then(|text| text.strip_suffix('\n')?.split_once('\n'));
        let Some((line, _)) = lines.filter(|(line, sum)| sha256(line.as_bytes()) == *sum) else {
            return Ok(None);
        };
        match serde_json::from_str::<Self>(line).ok().filter(|point| point.format == FORMAT) {
            Some(point) => Ok((point.file() == name).then_some(point)),
            None => Err(failure(
                Code::Unsupported,
                repository.to_string(),
                format_args!("{name} needs a newer xsan-cli"),
            )),
        }
    }

    /// Reads the changes. They end with the first error.
    pub fn changes(&self, repository: &Repository) -> Box<dyn Iterator<Item = Result<Change, Failure>>> {
        let problem = Arc::<Mutex<Option<Failure>>>::default();
        let (point, repository) = (self.clone(), repository.clone());
        let parts = PartReader {
            point,
            repository: repository.clone(),
            next: 0,
            present: Cursor::default(),
            problem: problem.clone(),
        };
        let file = self.file();
        let failed = move |error: ChangesError| {
            let cause = problem.lock().unwrap_or_else(PoisonError::into_inner).take();
            cause.unwrap_or_else(|| damaged(&repository, format_args!("the changes of {file}: {error}")))
        };
        match ChangesReader::new(parts) {
            Ok(changes) => Box::new(changes.map(move |change| change.map_err(&failed))),
            Err(error) => Box::new(std::iter::once(Err(failed(error)))),
        }
    }
}

struct PartReader {
    point: Point,
    repository: Repository,
    next: usize,
    present: Cursor<Vec<u8>>,
    /// The cause of the last error.
    problem: Arc<Mutex<Option<Failure>>>,
}

impl PartReader {
    fn fetch(&self, part: &Part) -> Result<Vec<u8>, Failure> {
        let name = self.point.part_file(self.next);
        match self.repository.get(&name)? {
            Some(content) if sha256(&content) == part.sha256 => Ok(content),
            Some(_) => Err(damaged(&self.repository, format_args!("{name} is damaged"))),
            None => Err(damaged(&self.repository, format_args!("{name} is missing"))),
        }
    }
}

impl Read for PartReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_used_up = self.present.position() == self.present.get_ref().len() as u64;
        if let Some(part) = self.point.parts.get(self.next).filter(|_| is_used_up) {
            let content = self.fetch(part).map_err(|failure| {
                *self.problem.lock().unwrap_or_else(PoisonError::into_inner) = Some(failure);
                io::ErrorKind::InvalidData
            })?;
            (self.present, self.next) = (Cursor::new(content), self.next + 1);
        }
        self.present.read(buffer)
    }
}

/// Writes the parts of a new point. `flush` ends a part. Clones share the point.
#[derive(Clone)]
pub struct PartWriter(Arc<Mutex<Writing>>);

struct Writing {
    /// `None`: the work has ended, and a thread that is late must write nothing more.
    point: Option<Point>,
    repository: Repository,
    waiting: Vec<u8>,
    problem: Option<Failure>,
}

impl PartWriter {
    pub fn new(point: Point, repository: Repository) -> Self {
        Self(Arc::new(Mutex::new(Writing {
            point: Some(point),
            repository,
            waiting: Vec::new(),
            problem: None,
        })))
    }

    /// Returns the point with its parts, or the error of the repository. It waits for a part that is being written.
    pub fn end(&self) -> Result<Option<Point>, Failure> {
        let mut writing = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let point = writing.point.take();
        writing.problem.take().map_or(Ok(point), Err)
    }
}

impl Write for PartWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut writing = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        writing.waiting.extend_from_slice(bytes);
        let is_full = writing.waiting.len() >= PART_BYTES;
        drop(writing);
        if is_full { self.flush().map(|()| bytes.len()) } else { Ok(bytes.len()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        let Writing { point, repository, waiting, problem } =
            &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let point = point.as_mut().filter(|_| problem.is_none()).ok_or(io::ErrorKind::BrokenPipe)?;
        if waiting.is_empty() {
            return Ok(());
        }
        *problem = repository.put(&point.part_file(point.parts.len()), waiting).err();
        point.parts.push(Part { bytes: waiting.len() as u64, sha256: sha256(waiting) });
        waiting.clear();
        if problem.is_some() { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    }
}

/// The points of one volume, or of all.
pub struct Catalog {
    /// By volume, and the oldest first.
    pub points: Vec<Point>,
    /// The files of points that cannot be read.
    pub damaged: Vec<String>,
    files: BTreeSet<String>,
    by_file: BTreeMap<String, usize>,
}

impl Catalog {
    pub fn read(repository: &Repository, volume: Option<&str>) -> Result<Self, Failure> {
        let files = BTreeSet::from_iter(repository.list(volume.map(folder).as_deref())?);
        let (mut points, mut damaged) = (Vec::new(), Vec::new());
        // A bucket may have further repositories below this one.
        let is_point = |name: &&String| {
            name.matches('/').count() == 1
                && name.rsplit_once('.').is_some_and(|(_, ending)| ending == ENDING)
        };
        for name in files.iter().filter(is_point) {
            // Another command may have deleted it.
            let Some(content) = repository.get(name)? else { continue };
            match Point::decode(repository, name, &content)? {
                Some(point) => points.push(point),
                None => damaged.push(name.clone()),
            }
        }
        points.sort_by(|a, b| (&a.volume, a.created_unix_ms).cmp(&(&b.volume, b.created_unix_ms)));
        let by_file = points.iter().enumerate().map(|(index, point)| (point.file(), index)).collect();
        Ok(Self { points, damaged, files, by_file })
    }

    /// Returns the points that a restore applies, the full one first. The error names a file that they lack.
    pub fn chain<'a>(&'a self, point: &'a Point) -> Result<Vec<&'a Point>, String> {
        let (mut chain, mut next) = (Vec::new(), Some(point));
        while let Some(point) = next {
            let mut parts = (0..point.parts.len()).map(|index| point.part_file(index));
            if let Some(missing) = parts.find(|name| !self.files.contains(name)) {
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

    /// Like `chain`, but only if the last `verify` has found none of the points damaged.
    pub fn whole_chain<'a>(&'a self, point: &'a Point) -> Option<Vec<&'a Point>> {
        self.chain(point)
            .ok()
            .filter(|chain| chain.iter().all(|one| !self.files.contains(&one.broken_file())))
    }

    /// Records the result of reading a point, so that no later point builds on a damaged one.
    pub fn mark(&self, repository: &Repository, point: &Point, is_broken: bool) -> Result<(), Failure> {
        let file = point.broken_file();
        match (self.files.contains(&file), is_broken) {
            (false, true) => repository.put(&file, &[]),
            (true, false) => repository.delete(&file),
            _ => Ok(()),
        }
    }

    /// Whether a point has its `.point`, even a damaged one.
    pub fn has(&self, volume: &str, id: &str) -> bool {
        self.files.contains(&(stem(volume, id) + ENDING))
    }

    /// The points that have files, but no `.point`. The catalog must be that of one volume.
    pub fn unfinished(&self, volume: &str) -> BTreeSet<String> {
        let id = |name: &String| {
            let (id, rest) = name.split_once('/')?.1.split_once('.')?;
            let is_own = rest.starts_with(ENDING) || rest.starts_with(|first: char| first.is_ascii_digit());
            let has_form =
                id.chars().all(|one| one == '-' || one.is_ascii_hexdigit()) && id.matches('-').count() == 2;
            (is_own && has_form && !self.has(volume, id)).then(|| id.to_owned())
        };
        self.files.iter().filter_map(id).collect()
    }

    /// Deletes all files of a point, finished or not. It stops existing before it loses a part.
    pub fn delete(&self, repository: &Repository, volume: &str, id: &str) -> Result<(), Failure> {
        let stem = stem(volume, id);
        let own = Vec::from_iter(self.files.range(stem.clone()..).take_while(|name| name.starts_with(&stem)));
        own.into_iter().rev().try_for_each(|name| repository.delete(name))
    }
}

#[cfg(test)]
mod tests {
    use xsan_client::{ChangesHead, ChangesWriter};

    use super::*;

    #[test]
    fn every_flipped_bit_is_found() {
        let directory = tempfile::tempdir().expect("a directory");
        let repository = Repository::Directory(directory.path().into());
        let (volume, id) = ("pool/../a b".to_owned(), "p".to_owned());
        let head = ChangesHead {
            volume: volume.clone(),
            from: String::new(),
            to: id.clone(),
            size_bytes: 512,
            content_ids: [0; 2],
        };
        let point = Point {
            format: FORMAT,
            volume_created_unix_ms: 0,
            volume,
            id,
            base: None,
            created_unix_ms: 1,
            size_bytes: 512,
            content_id: String::new(),
            policy: None,
            parts: Vec::new(),
        };
        let parts = PartWriter::new(point, repository.clone());
        let mut changes = ChangesWriter::new(parts.clone(), &head).expect("writable");
        changes
            .add(&Change::Data { offset: 0, data: vec![7; 8] })
            .and_then(|()| changes.finish())
            .expect("writable");
        parts.end().expect("written").expect("a point").commit(&repository).expect("writable");
        let is_whole = || {
            let catalog = Catalog::read(&repository, None).expect("readable");
            matches!(&catalog.points[..], [point] if point.changes(&repository).all(|change| change.is_ok()))
        };
        let names = BTreeSet::from_iter(repository.list(None).expect("readable"));
        assert!(names.iter().eq(["pool=2F..=2Fa=20b/p.000000", "pool=2F..=2Fa=20b/p.point"]), "{names:?}");
        for path in names.iter().map(|name| directory.path().join(name)) {
            let content = std::fs::read(&path).expect("readable");
            for bit in 0..8 * content.len() {
                let mut changed = content.clone();
                changed[bit / 8] ^= 1 << (bit % 8);
                std::fs::write(&path, changed).expect("writable");
                assert!(!is_whole(), "bit {bit} of {}", path.display());
            }
            std::fs::write(&path, content).expect("writable");
            assert!(is_whole());
        }
    }
}
