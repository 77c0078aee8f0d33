//! Decides whether a place has the repository that is meant, and names the snapshots of its points.
//!
//! A repository is known by the name of its file `.xsan/ID`. Commands that begin it together each write one.
//! The cluster remembers it in the snapshot of the last point: `backup-PLACE-ID-POINT`. `PLACE` is a hash of the address.
//! A schedule replaces the second half of `ID` with a hash of its name. So its snapshot is known before its point exists.
//! The form stays, because release 0.4.0 must recognise the snapshots of running backups too.
//! Release 0.3.0 wrote no such file, and its snapshots are `backup-PLACE-POINT`.
//!
//! Invariants
//! - Only the operator begins a repository.
//! - Once the volumes or the place have had a backup, only the operator makes another repository known.

use time::UtcDateTime;
use xsan_common::host::random;
use xsan_protocol::proto::Volume;

use super::packing::sha256;
use super::point::{Catalog, Maker, has_points, is_hex, is_point_id};
use super::repository::Repository;
use super::stored::IDENTITY_FOLDER;
use crate::error::TransferError;
use crate::error::backup::RepositoryError;
use crate::monitor::Monitor;

const TEXT: &[u8] = b"The name of this file identifies a repository of xsan-cli backup.\n";
const PLACE_DIGITS: usize = 6;
const ID_DIGITS: usize = 12;
const TAG_DIGITS: usize = 6;

/// The parts of the name of a snapshot that a backup has taken.
pub struct SnapshotName<'a> {
    pub volume: &'a str,
    place: &'a str,
    /// `None`: release 0.3.0 has taken it.
    repository: Option<&'a str>,
    pub point: &'a str,
}

fn tag(maker: &Maker) -> Option<String> {
    maker.schedule.as_ref().map(|name| sha256(name.as_bytes())[..TAG_DIGITS].to_owned())
}

/// Returns an id such as `20261121-043000-7c1e`.
pub fn point_id_at(unix_ms: u64) -> String {
    let now = UtcDateTime::from_unix_timestamp((unix_ms / 1000).cast_signed()).unwrap_or(UtcDateTime::MAX);
    let (year, month, day) = (now.year(), u8::from(now.month()), now.day());
    let (hour, minute, second) = now.as_hms();
    format!("{year:04}{month:02}{day:02}-{hour:02}{minute:02}{second:02}-{:04x}", random::number() as u16)
}

impl<'a> SnapshotName<'a> {
    pub fn parse(name: &'a str) -> Option<Self> {
        let (volume, rest) = name.split_once("@backup-")?;
        let (place, rest) = rest.split_once('-').filter(|(place, _)| is_hex(place, PLACE_DIGITS))?;
        let (repository, point) = match rest.split_once('-') {
            Some((id, point)) if is_hex(id, ID_DIGITS) => (Some(id), point),
            _ => (None, rest),
        };
        is_point_id(point).then_some(Self { volume, place, repository, point })
    }

    /// Whether it was taken for the repository with these ids.
    fn is_for(&self, ids: &[String]) -> bool {
        self.repository.is_some_and(|own| ids.iter().any(|id| id.starts_with(&own[..ID_DIGITS - TAG_DIGITS])))
    }
}

/// One repository at one place.
#[derive(Clone)]
pub struct Identity {
    place: String,
    /// Sorted, and never empty.
    ids: Vec<String>,
    /// Whether the repository has its file.
    pub is_written: bool,
}

fn read_ids(repository: &Repository) -> Result<Vec<String>, TransferError> {
    let files = repository.list(Some(IDENTITY_FOLDER))?;
    let ids = files.iter().filter_map(|(name, _)| Some(name.split_once('/')?.1.to_owned()));
    let mut ids = Vec::from_iter(ids.filter(|id| is_hex(id, ID_DIGITS)));
    ids.sort();
    Ok(ids)
}

impl Identity {
    /// Checks that a backup of `volumes` may go to the repository. It changes nothing.
    ///
    /// `snapshots` are the names of all in the cluster. They must be listed first, since a command takes them last.
    /// `is_new`: the operator has said so.
    pub fn admit(
        monitor: &Monitor,
        (repository, catalog): (&Repository, &Catalog),
        cluster: &str,
        volumes: &[Volume],
        snapshots: &[String],
        is_new: bool,
    ) -> Result<Self, TransferError> {
        let (mut place, mut ids) = (sha256(repository.address().as_bytes()), read_ids(repository)?);
        place.truncate(PLACE_DIGITS);
        let taken = || snapshots.iter().filter_map(|name| SnapshotName::parse(name));
        let is_saved = |volume: &Volume| {
            // A volume that was replaced has taken the snapshots with it.
            catalog.of(&volume.name).any(|point| {
                point.volume_created_unix_ms == volume.created_unix_ms
                    || point.cluster.as_deref() == Some(cluster)
            })
        };
        let is_known = volumes.iter().any(is_saved) || taken().any(|name| name.is_for(&ids));
        let earlier = taken()
            .filter(|name| name.place == place || volumes.iter().any(|volume| volume.name == name.volume))
            .max_by_key(|name| (name.place == place, name.point));
        if is_known && is_new {
            monitor.warn(format_args!(
                "{repository} is not new; with --new-repository, a backup does not notice a missing disk"
            ));
        }
        if !is_known && !is_new {
            let earlier =
                earlier.map(|name| (format!("{}@{}", name.volume, name.point), name.place == place));
            // Release 0.3.0 wrote points, but no identity.
            let is_empty = ids.is_empty() && catalog.points.is_empty() && !has_points(repository)?;
            match earlier {
                None if is_empty => return Err(repository.error(RepositoryError::Absent)),
                Some((point, is_same_place)) if is_empty => {
                    return Err(repository.error(RepositoryError::Missing { point, is_same_place }));
                }
                Some((point, is_same_place)) if !ids.is_empty() => {
                    return Err(repository.error(RepositoryError::Unknown { point, is_same_place }));
                }
                _ => {}
            }
        }
        let is_written = !ids.is_empty();
        if !is_written {
            ids.push(format!("{:0ID_DIGITS$x}", random::number() >> (64 - 4 * ID_DIGITS)));
        }
        Ok(Self { place, ids, is_written })
    }

    /// Gives a new or adopted repository its file.
    pub fn write(&self, repository: &Repository) -> Result<(), TransferError> {
        if self.is_written { Ok(()) } else { repository.put(&self.file(), TEXT) }
    }

    pub fn file(&self) -> String {
        format!("{IDENTITY_FOLDER}/{}", self.ids[0])
    }

    /// Checks that the place still has this repository. A disk may be unmounted at any time.
    pub fn check(&self, repository: &Repository) -> Result<(), TransferError> {
        let ids = read_ids(repository)?;
        if ids.contains(&self.ids[0]) {
            return Ok(());
        }
        Err(repository.error(RepositoryError::Changed { is_replaced: !ids.is_empty() }))
    }

    pub fn snapshot_name(&self, volume: &str, point: &str, maker: &Maker) -> String {
        let tag = tag(maker).unwrap_or_default();
        format!("{volume}@backup-{}-{}{tag}-{point}", self.place, &self.ids[0][..ID_DIGITS - tag.len()])
    }

    /// Whether a snapshot has the name that this maker would give it. Those of earlier releases count as manual.
    pub fn is_of(&self, name: &SnapshotName, maker: &Maker) -> bool {
        match tag(maker) {
            Some(tag) => name.repository.is_some_and(|id| id.ends_with(&tag)),
            None => !name.is_for(&self.ids) || self.ids.iter().any(|id| name.repository == Some(id.as_str())),
        }
    }

    /// Whether a snapshot was taken for another repository at another place.
    pub fn is_unrelated(&self, name: &SnapshotName) -> bool {
        name.place != self.place && !name.is_for(&self.ids)
    }

    /// Whether a snapshot was taken for this repository at this place. A copy at another place has its own.
    pub fn has_taken(&self, name: &SnapshotName) -> bool {
        name.place == self.place && name.is_for(&self.ids)
    }
}

#[cfg(test)]
mod tests {
    use xsan_protocol::error::Code;

    use super::*;
    use crate::backup::point::tests::point;

    const POINT: &str = "20261121-043000-7c1e";

    fn admit(repository: &Repository, volume: &str, snapshots: &[String]) -> Result<Identity, Code> {
        admit_as(repository, volume, snapshots, false)
    }

    fn begin(repository: &Repository, volume: &str) -> Identity {
        assert_eq!(admit(repository, volume, &[]).err(), Some(Code::RepositoryMissing), "it begins unasked");
        admit_as(repository, volume, &[], true).expect("the operator has asked for it")
    }

    fn admit_as(
        repository: &Repository,
        volume: &str,
        snapshots: &[String],
        is_new: bool,
    ) -> Result<Identity, Code> {
        let catalog = Catalog::read(repository, Some(volume)).expect("readable");
        let volume = Volume { name: volume.to_owned(), created_unix_ms: 7, ..Volume::default() };
        Identity::admit(&Monitor::default(), (repository, &catalog), "lab", &[volume], snapshots, is_new)
            .map_err(|error| error.code())
    }

    #[test]
    fn a_place_is_refused_once_it_or_the_volume_has_had_another_repository() {
        let directories = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let [first, second] = directories
            .each_ref()
            .map(|one| Repository::from(crate::backup::repository::Files::Directory(one.path().into())));
        let identity = begin(&first, "vm");
        let taken = [identity.snapshot_name(
            "vm",
            POINT,
            &Maker { schedule: Some("nightly".into()), ..Maker::default() },
        )];
        for (repository, volume) in [(&first, "vm"), (&first, "other"), (&second, "vm")] {
            assert_eq!(admit(repository, volume, &taken).err(), Some(Code::RepositoryMissing));
        }
        assert_eq!(identity.check(&first).map_err(|error| error.code()), Err(Code::RepositoryMissing));
        identity.write(&first).expect("writable");
        assert!(admit(&first, "other", &taken).is_ok() && identity.check(&first).is_ok());

        begin(&second, "other").write(&second).expect("writable");
        assert!(admit(&second, "vm", &["vm@backup-of-monday".to_owned()]).is_ok());
        assert_eq!(admit(&second, "vm", &taken).err(), Some(Code::RepositoryUnknown));
        point("vm", POINT, 8).commit(&second).expect("writable");
        assert_eq!(
            admit(&second, "vm", &taken).err(),
            Some(Code::RepositoryUnknown),
            "only the name is the same"
        );
        point("vm", POINT, 7).commit(&second).expect("writable");
        assert!(admit(&second, "vm", &taken).is_ok(), "it has a point of this volume");
    }

    #[test]
    fn the_name_of_a_snapshot_shows_its_maker_and_its_repository() {
        let identity =
            Identity { place: "0a1b2c".into(), ids: vec!["0123456789ab".into()], is_written: true };
        let makers = [None, Some("nightly"), Some("hourly")]
            .map(|name| Maker { schedule: name.map(String::from), ..Maker::default() });
        for maker in &makers {
            let text = identity.snapshot_name("vm", POINT, maker);
            let name = SnapshotName::parse(&text).expect("of a backup");
            assert!(identity.has_taken(&name));
            assert!(
                makers.iter().all(|other| identity.is_of(&name, other) == (other.schedule == maker.schedule))
            );
        }
    }

    #[test]
    fn a_repository_of_the_last_release_is_adopted() {
        let directory = tempfile::tempdir().expect("a directory");
        let repository =
            Repository::from(crate::backup::repository::Files::Directory(directory.path().into()));
        let taken = [format!("vm@backup-0a1b2c-{POINT}")];
        assert_eq!(admit(&repository, "vm", &taken).err(), Some(Code::RepositoryMissing));
        point("other", POINT, 1).commit(&repository).expect("writable");
        assert!(admit(&repository, "vm", &taken).is_ok_and(|identity| !identity.is_written));
    }

    #[test]
    fn commands_that_begin_a_repository_together_both_go_on() {
        let directory = tempfile::tempdir().expect("a directory");
        let repository =
            Repository::from(crate::backup::repository::Files::Directory(directory.path().into()));
        let both = ["a", "b"].map(|volume| (volume, begin(&repository, volume)));
        both.iter().for_each(|(_, identity)| identity.write(&repository).expect("writable"));
        for (volume, identity) in both {
            let taken = [identity.snapshot_name(volume, POINT, &Maker::default())];
            let next = admit(&repository, volume, &taken).expect("known");
            assert!(identity.check(&repository).is_ok());
            assert!(next.has_taken(&SnapshotName::parse(&taken[0]).expect("of a backup")));
        }
    }
}
