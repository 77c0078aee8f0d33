//! The ids that Kubernetes stores, and the names in the cluster that they stand for. Their forms must never change.
//!
//! | id | object |
//! | --- | --- |
//! | `POOL/FILE` | the volume of this name |
//! | `fs:NAME` | the file system NAME |
//! | `fs:NAME:/PATH` | a directory of that file system |
//! | one of the first two with `@SNAPSHOT` | its snapshot |

use std::fmt;

use ring::digest::{SHA256, digest};

use crate::error::{Error, Result};

/// The longest name that is used unchanged. Those of Kubernetes have up to 45 bytes.
const NAME_BYTES_MAX: usize = 48;
/// With it, the id of a snapshot stays within the 128 bytes that CSI allows.
const POOL_BYTES_MAX: usize = 24;
const FILE_SYSTEM: &str = "fs:";
const _: () = assert!(FILE_SYSTEM.len() + POOL_BYTES_MAX + 2 * (1 + NAME_BYTES_MAX) <= 128);

/// A volume of Kubernetes, with its name in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeId {
    Block(String),
    /// It may be a snapshot, which can only be mounted, or `NAME:/PATH`.
    Files(String),
}

impl VolumeId {
    /// Returns `None` for text that no volume can have as its id.
    pub fn parse(id: &str) -> Option<Self> {
        if let Some(name) = id.strip_prefix(FILE_SYSTEM) {
            let (store, path) = split_directory(name);
            let is_valid =
                store.splitn(2, '@').all(is_plain) && path.is_none_or(|path| path.split('/').all(is_plain));
            return is_valid.then(|| Self::Files(name.to_owned()));
        }
        // The name becomes a path.
        let (pool, file) = id.split_once('/')?;
        (is_plain(pool) && is_plain(file)).then(|| Self::Block(id.to_owned()))
    }

    /// Parses the id of a request that needs its volume.
    pub fn of_request(id: &str) -> Result<Self> {
        Self::parse(given(id, "the id of the volume")?).ok_or_else(|| Error::NotFound(format!("volume {id}")))
    }

    pub fn name(&self) -> &str {
        let (Self::Block(name) | Self::Files(name)) = self;
        name
    }

    pub fn is_snapshot(&self) -> bool {
        self.name().contains('@')
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Block(name) => f.write_str(name),
            Self::Files(name) => write!(f, "{FILE_SYSTEM}{name}"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotId {
    pub volume: VolumeId,
    /// The part behind the `@`.
    pub name: String,
}

impl SnapshotId {
    pub fn parse(id: &str) -> Option<Self> {
        let (volume, name) = id.split_once('@').filter(|(_, name)| is_plain(name))?;
        let volume = VolumeId::parse(volume).filter(|volume| split_directory(volume.name()).1.is_none())?;
        Some(Self { volume, name: name.to_owned() })
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

/// Splits the name in `VolumeId::Files` into its file system, and the path of its directory if it is one.
pub fn split_directory(name: &str) -> (&str, Option<&str>) {
    name.split_once(":/").map_or((name, None), |(store, path)| (store, Some(path)))
}

pub fn given<'a>(text: &'a str, field: &'static str) -> Result<&'a str> {
    if text.is_empty() { Err(Error::Missing(field)) } else { Ok(text) }
}

/// Whether the cluster accepts the text as a name.
pub fn is_plain(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'))
}

/// Checks the name of the driver's libvirt pool.
pub fn pool(name: &str) -> std::result::Result<String, String> {
    if is_plain(name) && name.len() <= POOL_BYTES_MAX && !name.contains('.') {
        return Ok(name.to_owned());
    }
    Err(format!("a pool has a name of up to {POOL_BYTES_MAX} letters, digits, _ and -"))
}

/// Returns the name in the cluster for a name of CSI, which may be any text. Different names stay different.
pub fn short_name(name: &str) -> String {
    // A name with the form of a digest gets a digest too.
    if is_plain(name) && name.len() <= NAME_BYTES_MAX && !name.starts_with("sha256-") {
        return name.to_owned();
    }
    let hash = digest(&SHA256, name.as_bytes());
    format!("sha256-{}", hex_simd::encode_to_string(&hash.as_ref()[..20], hex_simd::AsciiCase::Lower))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_id_leads_out_of_the_pools() {
        for id in [
            "",
            "a",
            "../a",
            "a/..",
            "a/b/c",
            "/a",
            "a/",
            "a/b@c",
            "a/b\0",
            "fs:",
            "fs:-o",
            "fs:a@b@c",
            "fs:a:/",
            "fs:a:/..",
            "fs:a:/b/../c",
        ] {
            assert_eq!(VolumeId::parse(id), None, "{id:?}");
        }
        for id in ["k/pvc-1", "fs:k.pvc-1", "fs:home@monday", "fs:claims:/pvc-1"] {
            assert_eq!(VolumeId::parse(id).expect("it is valid").to_string(), id);
        }
    }

    #[test]
    fn names_keep_their_form() {
        let claim = "pvc-0f0e0d0c-0b0a-4908-8706-050403020100";
        assert_eq!(short_name(claim), claim);
        let hashed = short_name("a b");
        assert_eq!(hashed, "sha256-c8687a08aa5d6ed2044328fa6a697ab8e96dc342");
        assert_ne!(short_name(&hashed), hashed);
        assert!(short_name(&"a".repeat(128)).len() <= NAME_BYTES_MAX);
    }

    #[test]
    fn only_whole_volumes_and_file_systems_have_snapshots() {
        for id in ["k/pvc-1@monday", "fs:home@monday"] {
            assert_eq!(SnapshotId::parse(id).unwrap().to_string(), id);
        }
        for id in ["k/a", "k/a@", "@b", "k/a@b@c", "k/a@../b", "k/deleted:a@b", "fs:claims:/pvc-1@b"] {
            assert_eq!(SnapshotId::parse(id), None, "{id}");
        }
    }
}
