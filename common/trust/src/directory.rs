//! The directory `security` in a node's data directory. A node of an open cluster has none.
//!
//! | file | content |
//! | --- | --- |
//! | `node.key` | the node's private key |
//! | `authority-FINGERPRINT.key` | the private key of an authority |
//! | `roster` | the CRC-64 of the rest, 8 bytes little-endian, then a protobuf `Roster` |
//!
//! Invariants
//! - The directory appears at once, with the node's key and a roster. So a missing roster is damage, and opens nothing.
//! - Only the node's user can read the files.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use prost::Message;
use xsan_formats::checksum::crc64;
use xsan_formats::proto::Roster;

use crate::keys::{Key, hex, is_fingerprint, random};

const NODE_KEY: &str = "node.key";
const ROSTER: &str = "roster";
const STALE: &str = "stale";

/// The keys and the roster of one node.
#[derive(Clone, Debug)]
pub struct Directory(PathBuf);

/// Changes whenever the roster's file is replaced.
pub(crate) type Stamp = (u64, i64, i64, u64);

impl Directory {
    /// The directory of the node with this data directory. It need not exist.
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.join("security"))
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Whether the node has a key.
    pub fn exists(&self) -> io::Result<bool> {
        self.0.try_exists()
    }

    /// Creates the directory. A founder also has the key of the `authority`.
    pub fn create(&self, key: &Key, roster: &Roster, authority: Option<&Key>) -> io::Result<()> {
        let aside = Self(self.0.with_extension("new"));
        aside.remove()?;
        DirBuilder::new().mode(0o700).create(&aside.0)?;
        write_private(&aside.0.join(NODE_KEY), key.to_pem().as_bytes())?;
        authority.map_or(Ok(()), |key| aside.save_authority(key))?;
        aside.save_roster(roster)?;
        fs::rename(&aside.0, &self.0)?;
        sync_parent(&self.0)
    }

    /// Marks the roster, if there is one, as possibly older than that of the cluster. A node does so at its start.
    pub fn mark_stale(&self) -> io::Result<()> {
        unless_missing(fs::write(self.0.join(STALE), [])).map(drop)
    }

    /// Removes that mark, after the newest roster was saved.
    pub fn mark_current(&self) -> io::Result<()> {
        unless_missing(fs::remove_file(self.0.join(STALE))).map(drop)
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.0.join(STALE).try_exists().unwrap_or(true)
    }

    /// Deletes the directory, if it exists.
    pub fn remove(&self) -> io::Result<()> {
        unless_missing(fs::remove_dir_all(&self.0)).map(drop)
    }

    /// Reads the key of the node.
    pub fn node_key(&self) -> io::Result<Key> {
        read_key(&self.0.join(NODE_KEY))
    }

    /// Reads the roster.
    pub fn roster(&self) -> io::Result<Roster> {
        let file = self.0.join(ROSTER);
        let content = read(&file)?;
        let checked =
            content.split_first_chunk().filter(|(crc, rest)| u64::from_le_bytes(**crc) == crc64(rest));
        checked.and_then(|(_, rest)| Roster::decode(rest).ok()).ok_or_else(|| damaged(&file, "is damaged"))
    }

    /// Replaces the roster.
    pub fn save_roster(&self, roster: &Roster) -> io::Result<()> {
        let message = roster.encode_to_vec();
        write_private(&self.0.join(ROSTER), &[&crc64(&message).to_le_bytes()[..], &message].concat())
    }

    pub(crate) fn stamp(&self) -> Option<Stamp> {
        let file = fs::metadata(self.0.join(ROSTER)).ok()?;
        Some((file.ino(), file.mtime(), file.mtime_nsec(), file.len()))
    }

    fn authority_file(&self, fingerprint: &str) -> Option<PathBuf> {
        is_fingerprint(fingerprint).then(|| self.0.join(format!("authority-{fingerprint}.key")))
    }

    /// Reads the key of an authority. `None`: the node has to fetch it from another one.
    pub fn authority(&self, fingerprint: &str) -> Option<Key> {
        read_key(&self.authority_file(fingerprint)?).ok().filter(|key| key.fingerprint() == fingerprint)
    }

    /// Adds the key of an authority.
    pub fn save_authority(&self, key: &Key) -> io::Result<()> {
        let file = self.authority_file(&key.fingerprint()).expect("it is a fingerprint");
        write_private(&file, key.to_pem().as_bytes())
    }

    /// Deletes the key of an authority that was replaced.
    pub fn remove_authority(&self, fingerprint: &str) -> io::Result<()> {
        self.authority_file(fingerprint)
            .map_or(Ok(()), |file| unless_missing(fs::remove_file(file)).map(drop))
    }
}

/// Replaces a file at once and durably, by one that only its owner can read.
pub fn write_private(file: &Path, content: &[u8]) -> io::Result<()> {
    let mut aside = file.as_os_str().to_owned();
    aside.push(format!(".{}.new", hex(&random::<4>())));
    let mut new = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&aside)?;
    let written =
        new.write_all(content).and_then(|()| new.sync_all()).and_then(|()| fs::rename(&aside, file));
    if written.is_err() {
        // The first error says more.
        let _ = fs::remove_file(&aside);
    }
    written.and_then(|()| sync_parent(file))
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(std::path::absolute(path)?.parent().unwrap_or(path))?.sync_all()
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn damaged(file: &Path, problem: &str) -> io::Error {
    let name = file.file_name().unwrap_or_default().display();
    io::Error::new(ErrorKind::InvalidData, format!("its file {name} {problem}"))
}

fn read(file: &Path) -> io::Result<Vec<u8>> {
    unless_missing(fs::read(file))?.ok_or_else(|| damaged(file, "is missing"))
}

fn read_key(file: &Path) -> io::Result<Key> {
    Key::from_pem(&String::from_utf8_lossy(&read(file)?)).ok_or_else(|| damaged(file, "is damaged"))
}
