//! A point: one state of a volume, file system or bucket in a repository.
//!
//! ```text
//! VOLUME/POINT.000000, VOLUME/POINT.000001, …   the parts, see `packing`: one file of `client/src/changes.rs`; or see `chunks`
//! VOLUME/POINT.point                            a line of JSON, and a line with its SHA-256
//! VOLUME/POINT.broken                           empty; `verify` or a restore has found a damaged part
//! VOLUME/POINT.reading-TIME                     empty; a restore began then, in milliseconds of Unix time
//! .xsan/ID                                      names the repository; see `identity`
//! ```
//!
//! In the name of the folder, `=XX` stands for each byte that is no letter, digit, `.`, `_` or `-`.
//!
//! Invariants
//! - No file is ever changed. A point exists once its last file, the `.point`, exists.
//! - No byte is used before the SHA-256 of its file is checked.

mod catalog;

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read, Write};
use std::num::NonZero;
use std::sync::{Arc, Mutex, PoisonError};

use ring::aead::LessSafeKey;
use serde::{Deserialize, Serialize};
use xsan_client::{Change, ChangesError, ChangesReader};
use xsan_protocol::error::Code;

use super::Calendar;
use super::packing::{Seal, pack, sha256, unpack};
use super::repository::Repository;
use super::stored::FILE_BYTES_MAX;
use crate::error::TransferError;
use crate::error::backup::{Damage, RepositoryError};
use crate::monitor::Monitor;
use crate::saved::{PointInfo, SourceKind};
pub use catalog::Catalog;

/// Its parts are packed. Release 0.3.0 refuses it, and wrote format 1, whose parts are plain.
pub const FORMAT: u32 = 4;
const ENDING: &str = "point";
const BROKEN_ENDING: &str = "broken";
const READING_ENDING: &str = "reading-";
const PART_BYTES: usize = 32 << 20;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Point {
    pub format: u32,
    pub volume: String,
    /// Tells apart volumes of the same name, such as those of two clusters.
    pub volume_created_unix_ms: u64,
    /// The id of the volume's cluster. Release 0.3.0 did not write it.
    #[serde(default)]
    pub cluster: Option<String>,
    /// All volumes of the command, whose points have the same id. Release 0.3.0 did not write them.
    #[serde(default)]
    pub volumes: Vec<String>,
    pub id: String,
    /// The point that the changes build on. `None`: they build on an empty volume.
    pub base: Option<String>,
    pub created_unix_ms: u64,
    pub size_bytes: u64,
    /// That of the snapshot that was copied.
    pub content_id: String,
    /// The policy of the volume, unless it was `default` or did not exist.
    pub policy: Option<String>,
    #[serde(default)]
    pub own_values: OwnValues,
    /// The last point from before each time that the volume has lost data. `--keep` spares these.
    #[serde(default)]
    pub before_losses: Vec<String>,
    /// That of `VolumeStatus`.
    #[serde(default)]
    pub accepted_losses: u32,
    pub parts: Vec<Part>,
    /// Of a file system or bucket: the index of the first part with its tree.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tree_part: Option<usize>,
    /// `None`: its parts are not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seal: Option<Seal>,
    /// Releases before 0.5.0 did not write it.
    #[serde(default)]
    pub maker: Option<Maker>,
    /// The source that this overlay builds on. It is one of `volumes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backing: Option<String>,
    /// The things outside the cluster that the disk or the guest needs too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<String>,
    /// Why the disks of this guest are as after a power failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_frozen: Option<String>,
    #[serde(default)]
    pub ties: Ties,
}

/// The relations of a point to the others of its set, as far as they decide when it expires.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Ties {
    /// The command has not asked for this source, so its rule lets only such points expire.
    pub is_implicit: bool,
    /// It stays as long as one of these overlays or guests has its point.
    pub needed_by: Vec<String>,
    /// The overlays that the set has brought. Their points go with it, because an overlay may exist for one backup only.
    pub brought: Vec<String>,
}

/// A schedule, or all manual backups together. Each maker has its own chains and snapshots, and its own rule.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Maker {
    pub schedule: Option<String>,
    /// `None`: it keeps all points, unless `calendar` keeps some.
    pub keep: Option<NonZero<u32>>,
    pub calendar: Calendar,
}

impl Maker {
    /// How many of its newest points it keeps. `None`: all.
    pub fn newest_count(&self) -> Option<usize> {
        let has_calendar = self.calendar != Calendar::default();
        self.keep.map(|keep| keep.get() as usize).or(has_calendar.then_some(1))
    }
}

/// The values that protect a volume more than its policy does.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct OwnValues {
    pub replica_count: Option<u8>,
    pub is_every_write: bool,
    /// The number of `Access` in the API.
    pub access: i32,
    /// Its policy may have another meaning in the cluster of the restore.
    pub is_encrypted: bool,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Part {
    bytes: u64,
    sha256: String,
    /// Its length before `packing`. `None`: it is not packed.
    #[serde(default)]
    plain_bytes: Option<u32>,
}

fn folder(volume: &str) -> String {
    let encode = |(index, byte): (usize, u8)| match byte {
        b'.' if index == 0 => "=2E".to_owned(),
        _ if byte.is_ascii_alphanumeric() || b"._-".contains(&byte) => char::from(byte).to_string(),
        _ => format!("={byte:02X}"),
    };
    volume.bytes().enumerate().map(encode).collect()
}

/// The volume of a folder. `None`: no backup has made that folder.
fn volume_of(name: &str) -> Option<String> {
    let mut parts = name.split('=');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok().filter(|volume| folder(volume) == name)
}

/// Counts the points of each volume, by the names of their files.
pub fn count_points(repository: &Repository) -> Result<BTreeMap<String, usize>, TransferError> {
    let mut counts = BTreeMap::new();
    for (name, _) in repository.list(None)?.iter().filter(|(name, _)| is_point(name)) {
        if let Some(volume) = name.split('/').next().and_then(volume_of) {
            *counts.entry(volume).or_default() += 1;
        }
    }
    Ok(counts)
}

/// The start of the names of all files of a point.
fn stem(volume: &str, id: &str) -> String {
    format!("{}/{id}.", folder(volume))
}

/// Whether a file is the last one of a point. A bucket may have further repositories below this one.
fn is_point(name: &str) -> bool {
    name.matches('/').count() == 1 && name.rsplit_once('.').is_some_and(|(_, ending)| ending == ENDING)
}

/// The point that a file belongs to, finished or not.
fn id_of(name: &str) -> Option<&str> {
    let (id, rest) = name.split_once('/')?.1.split_once('.')?;
    let is_own = [ENDING, BROKEN_ENDING, READING_ENDING].iter().any(|ending| rest.starts_with(ending))
        || rest.starts_with(|first: char| first.is_ascii_digit());
    (is_own && is_point_id(id)).then_some(id)
}

/// Whether any volume has a point.
pub fn has_points(repository: &Repository) -> Result<bool, TransferError> {
    Ok(repository.list(None)?.iter().any(|(name, _)| is_point(name)))
}

/// Returns an encrypted point if no volume has a plain one as its newest.
pub fn sealed_throughout(repository: &Repository) -> Result<Option<Point>, TransferError> {
    let mut names = Vec::from_iter(
        repository.list(None)?.into_iter().map(|(name, _)| name).filter(|name| is_point(name)),
    );
    names.sort();
    let mut sealed = None;
    for name in names.chunk_by(|a, b| a.split('/').next() == b.split('/').next()).filter_map(<[String]>::last)
    {
        // The file may belong to another user or a later release. That must not stop the backups of other volumes.
        let content = repository.get(name).ok().flatten();
        match content.and_then(|content| Point::decode(repository, name, &content).ok()?) {
            Some(point) if point.seal.is_none() => return Ok(None),
            point => sealed = point.or(sealed),
        }
    }
    Ok(sealed)
}

/// Whether a point has its last file. Unlike a catalog, it does not trust a list, which may be outdated.
pub fn exists(repository: &Repository, volume: &str, id: &str) -> Result<bool, TransferError> {
    Ok(repository.get(&(stem(volume, id) + ENDING))?.is_some())
}

/// The files of the points that a catalog lacks, because they were made since it was read.
pub fn added_since(
    repository: &Repository,
    catalog: &Catalog,
    volume: Option<&str>,
) -> Result<Vec<String>, TransferError> {
    let names = repository.list(volume.map(folder).as_deref())?.into_iter().map(|(name, _)| name);
    Ok(names.filter(|name| is_point(name) && !catalog.files.contains_key(name)).collect())
}

/// Frees the space of those deleted points of a volume whose id `is_meant`.
pub fn delete_versions(
    repository: &Repository,
    volume: &str,
    is_meant: impl Fn(&str) -> bool,
) -> Result<(), TransferError> {
    repository.delete_versions(&folder(volume), |name| id_of(name).is_some_and(&is_meant))
}

impl Point {
    /// As `VOLUME@POINT`.
    pub fn name(&self) -> String {
        format!("{}@{}", self.volume, self.id)
    }

    /// Whether this maker has made it, or may have made it under an earlier release.
    pub fn may_be_of(&self, maker: &Maker) -> bool {
        self.maker.as_ref().is_none_or(|own| own.schedule == maker.schedule)
    }

    fn file(&self) -> String {
        stem(&self.volume, &self.id) + ENDING
    }

    fn broken_file(&self) -> String {
        stem(&self.volume, &self.id) + BROKEN_ENDING
    }

    /// The file that keeps `--keep` from deleting the point, for a restore that begins now.
    pub fn reading_file(&self, now_unix_ms: u64) -> String {
        format!("{}{READING_ENDING}{now_unix_ms}", stem(&self.volume, &self.id))
    }

    /// Keeps later points from building on this one.
    pub fn mark_broken(&self, repository: &Repository) -> Result<(), TransferError> {
        repository.put(&self.broken_file(), &[])
    }

    fn part_file(&self, index: usize) -> String {
        format!("{}{index:06}", stem(&self.volume, &self.id))
    }

    pub fn stored_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes).sum()
    }

    /// Makes the point exist. Its parts must be written.
    pub fn commit(&self, repository: &Repository) -> Result<(), TransferError> {
        let line = serde_json::to_string(self).expect("it has only text and numbers");
        let (name, content) = (self.file(), format!("{line}\n{}\n", sha256(line.as_bytes())).into_bytes());
        repository.put(&name, &content)?;
        // A server may report an error in the body of a success.
        match repository.get(&name)? {
            Some(found) if found == content => Ok(()),
            _ => Err(repository.error(RepositoryError::NotStored { file: name })),
        }
    }

    /// Returns `None` for a damaged file.
    fn decode(repository: &Repository, name: &str, content: &[u8]) -> Result<Option<Self>, TransferError> {
        let lines = str::from_utf8(content).ok().and_then(|text| text.strip_suffix('\n')?.split_once('\n'));
        let Some((line, _)) = lines.filter(|(line, sum)| sha256(line.as_bytes()) == *sum) else {
            return Ok(None);
        };
        match serde_json::from_str::<Self>(line).ok().filter(|point| (1..=FORMAT).contains(&point.format)) {
            Some(point) => Ok((point.file() == name).then_some(point)),
            None => Err(repository.error(RepositoryError::FormatNewer { file: name.to_owned() })),
        }
    }

    /// The length of its parts before they were packed.
    pub fn plain_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.plain_bytes.map_or(part.bytes, u64::from)).sum()
    }

    /// The key of its parts, if they are encrypted. It blocks for a moment.
    pub fn key(&self, repository: &Repository) -> Result<Option<LessSafeKey>, TransferError> {
        let Some(seal) = &self.seal else { return Ok(None) };
        let (point, is_wrong) = (self.name(), repository.passphrase.is_some());
        let key = repository.passphrase.as_ref().and_then(|passphrase| passphrase.key(seal));
        key.map(Some).ok_or_else(|| repository.error(RepositoryError::PassphraseNeeded { point, is_wrong }))
    }

    /// Reads a part, checks it, and unpacks it.
    pub fn part(&self, repository: &Repository, index: usize) -> Result<Vec<u8>, TransferError> {
        let (key, stored, name) =
            (self.key(repository)?, self.stored_part(repository, index)?, self.part_file(index));
        let plain = match self.parts[index].plain_bytes {
            None => key.is_none().then_some(stored),
            Some(length) if u64::from(length) > FILE_BYTES_MAX => None,
            Some(length) => unpack(stored, &name, key.as_ref(), length as usize),
        };
        plain.ok_or_else(|| repository.damaged(Damage::File { file: name }))
    }

    pub fn stored_part(&self, repository: &Repository, index: usize) -> Result<Vec<u8>, TransferError> {
        let name = self.part_file(index);
        match repository.get(&name)? {
            Some(content) if self.parts.get(index).is_some_and(|part| sha256(&content) == part.sha256) => {
                Ok(content)
            }
            Some(_) => Err(repository.damaged(Damage::File { file: name })),
            None => Err(repository.damaged(Damage::FileMissing { file: name })),
        }
    }

    /// Writes a further part.
    pub fn add_part(&mut self, repository: &Repository, content: &[u8]) -> Result<(), TransferError> {
        let name = self.part_file(self.parts.len());
        let packed = pack(content, &name, self.key(repository)?.as_ref()).map_err(TransferError::System)?;
        repository.put(&name, &packed)?;
        let plain_bytes = Some(u32::try_from(content.len()).expect("a part is short"));
        self.parts.push(Part { bytes: packed.len() as u64, sha256: sha256(&packed), plain_bytes });
        Ok(())
    }

    /// Reads the changes. They end with the first error.
    pub fn changes(
        &self,
        repository: &Repository,
    ) -> Box<dyn Iterator<Item = Result<Change, TransferError>>> {
        let problem = Arc::<Mutex<Option<TransferError>>>::default();
        let (point, repository) = (self.clone(), repository.clone());
        let parts = PartReader {
            point,
            repository: repository.clone(),
            next: 0,
            present: Cursor::default(),
            problem: problem.clone(),
        };
        let file = self.file();
        let failed = move |source: ChangesError| {
            let cause = problem.lock().unwrap_or_else(PoisonError::into_inner).take();
            cause.unwrap_or_else(|| repository.damaged(Damage::Changes { file: file.clone(), source }))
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
    problem: Arc<Mutex<Option<TransferError>>>,
}

impl Read for PartReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_used_up = self.present.position() == self.present.get_ref().len() as u64;
        if is_used_up && self.next < self.point.parts.len() {
            let content = self.point.part(&self.repository, self.next).map_err(|error| {
                *self.problem.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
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
    problem: Option<TransferError>,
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
    pub fn end(&self) -> Result<Option<Point>, TransferError> {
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
        *problem = point.add_part(repository, waiting).err();
        waiting.clear();
        if problem.is_some() { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
pub mod tests;

impl PointInfo {
    pub(super) fn of(point: &Point) -> Self {
        Self {
            volume: point.volume.clone(),
            kind: SourceKind::of(&point.volume),
            id: point.id.clone(),
            base: point.base.clone(),
            created_unix_ms: point.created_unix_ms,
            size_bytes: point.size_bytes,
            stored_bytes: point.stored_bytes(),
            is_encrypted: point.seal.is_some(),
            cluster: point.cluster.clone(),
            volume_created_unix_ms: point.volume_created_unix_ms,
            before_losses: point.before_losses.clone(),
            schedule: point.maker.as_ref().and_then(|maker| maker.schedule.clone()),
            backing: point.backing.clone(),
            missing: point.missing.clone(),
            not_frozen: point.not_frozen.clone(),
        }
    }
}

/// The date, the time and a random number.
const POINT_DIGITS: [usize; 3] = [8, 6, 4];

pub fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether a text has the form of the id of a point.
pub fn is_point_id(text: &str) -> bool {
    text.split('-').count() == POINT_DIGITS.len()
        && text.split('-').zip(POINT_DIGITS).all(|(part, digits)| is_hex(part, digits))
}

/// Keeps later backups from building on a point whose read has found damage.
pub fn marking<T>(
    monitor: &Monitor,
    repository: &Repository,
    point: &Point,
    read: Result<T, TransferError>,
) -> Result<T, TransferError> {
    if read.as_ref().is_err_and(|cause| cause.code() == Code::BackupDamaged)
        && let Err(cause) = point.mark_broken(repository)
    {
        monitor.warn(format_args!("the next backup may build on the damaged point: {cause}"));
    }
    read
}
