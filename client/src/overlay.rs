//! Overlays: files of pools in the format qcow2 that need a backing file.
//!
//! A guest can write any header to a raw disk. So a name from here may select a further volume, but never a file of a host.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::spawn_blocking;
pub use xsan_protocol::guests::may_be_image;

use crate::volume::{Readable, VolumeError};

/// The limit of QEMU.
const NAME_BYTES_MAX: u64 = 1023;
/// A VMDK that begins with this text has all data in other files.
const VMDK_TEXT: &[u8] = b"# Disk DescriptorFile";
/// A path may lead into a mount that hangs.
const PATH_WAIT: Duration = Duration::from_secs(20);

/// As many symbolic links as Linux follows in one path.
const LINKS_MAX: usize = 40;
/// QEMU puts the name of a backing file within this many bytes.
pub const HEAD_BYTES: u64 = 4096;
/// QEMU reads no header beyond this: the first cluster of qcow2, or the text of a VMDK.
const LONG_HEAD_BYTES: u64 = 2 << 20;
/// Stands among the paths of a header that may go on behind [`HEAD_BYTES`]: that header may name any file.
pub const MORE_PATHS: &str = "/";

/// The other file that an image needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Need {
    Backing(String),
    /// It has only the tables, and another file has the data.
    DataFile,
    /// It is an overlay in the format QED or VMDK.
    Unfollowed,
}

impl Need {
    /// The words for it in a point, or in a refusal.
    pub fn describe(&self) -> String {
        match self {
            Self::Backing(path) => format!("its backing file {}", path.escape_debug()),
            Self::DataFile => "its data file".to_owned(),
            Self::Unfollowed => "its backing file, which XSAN follows only for qcow2".to_owned(),
        }
    }

    /// The problem of a command that has found no volume for it.
    pub fn why_not_followed(&self) -> String {
        match self {
            Self::Backing(_) => format!(
                "{} is not in its pool, or is a link; put it there, and name it directly with qemu-img rebase -u",
                self.describe()
            ),
            Self::DataFile => {
                "it has a data file; copy the disk to one file with qemu-img convert".to_owned()
            }
            Self::Unfollowed => format!("it needs {}", self.describe()),
        }
    }
}

/// The header of an overlay has no room for another name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoRoom;

/// The offset and the length of the backing file's name. `None`: the image is no qcow2, or has none.
fn name_in(head: &[u8]) -> Option<(u64, u64)> {
    let offset = u64::from_be_bytes(*head.strip_prefix(b"QFI\xfb")?.get(4..)?.first_chunk()?);
    let length = u64::from(u32::from_be_bytes(*head.get(16..)?.first_chunk()?));
    (offset != 0 && (1..=NAME_BYTES_MAX).contains(&length)).then_some((offset, length))
}

/// The name of the backing file, if the first bytes of an image have it.
pub fn backing_of(head: &[u8]) -> Option<String> {
    let (offset, length) = name_in(head)?;
    let name = head.get(usize::try_from(offset).ok()?..)?.get(..length as usize)?;
    Some(String::from_utf8_lossy(name).into_owned())
}

/// Returns the beginning of an overlay with another backing file, if that differs. `rename` gets the present path.
pub fn rebased(head: &[u8], rename: impl FnOnce(&str) -> String) -> Result<Option<Vec<u8>>, NoRoom> {
    let (offset, length) = name_in(head).ok_or(NoRoom)?;
    let start = usize::try_from(offset).map_err(|_| NoRoom)?;
    let old = head.get(start..).and_then(|rest| rest.get(..length as usize)).ok_or(NoRoom)?;
    let new = rename(&String::from_utf8_lossy(old));
    if new.as_bytes() == old {
        return Ok(None);
    }
    // The name ends the first cluster's content, and tables may begin in the second one.
    let cluster_bits = u32::from_be_bytes(*head.get(20..).and_then(<[u8]>::first_chunk).ok_or(NoRoom)?);
    if start + new.len() > head.len().min(1 << cluster_bits.min(21)) || new.len() as u64 > NAME_BYTES_MAX {
        return Err(NoRoom);
    }
    let mut head = head.to_vec();
    head[start..][..length as usize].fill(0);
    head[start..][..new.len()].copy_from_slice(new.as_bytes());
    head[16..20].copy_from_slice(&(new.len() as u32).to_be_bytes());
    Ok(Some(head))
}

/// Whether the header of a qcow2 image names a data file.
pub fn has_data_file(head: &[u8]) -> bool {
    head.starts_with(b"QFI\xfb") && head.len() >= 80 && head[7] >= 3 && head[79] & 4 != 0
}

/// QED has a feature bit for a backing file, and a sparse VMDK names its parent in the text behind its header.
fn other_backing_of(head: &[u8]) -> Option<String> {
    if head.starts_with(b"QED\0") && head.get(16)? & 1 != 0 {
        let number = |at: usize| Some(u32::from_le_bytes(*head.get(at..)?.first_chunk()?) as usize);
        let name = head.get(number(56)?..).and_then(|rest| rest.get(..number(60)?));
        return Some(String::from_utf8_lossy(name.unwrap_or_default()).into_owned());
    }
    let is_vmdk = head.starts_with(b"KDMV") || head.starts_with(VMDK_TEXT);
    let text = is_vmdk.then(|| String::from_utf8_lossy(head))?;
    Some(text.split_once("parentFileNameHint")?.1.split('"').nth(1).unwrap_or_default().to_owned())
}

/// The bytes of an open volume that may be the header of an image.
pub async fn head_of(disk: &impl Readable) -> Result<Vec<u8>, VolumeError> {
    let start = start_of(disk, HEAD_BYTES).await?;
    if may_go_on(&start) { start_of(disk, LONG_HEAD_BYTES).await } else { Ok(start) }
}

async fn start_of(disk: &impl Readable, bytes_max: u64) -> Result<Vec<u8>, VolumeError> {
    match disk.size_bytes().min(bytes_max) {
        0 => Ok(Vec::new()),
        bytes => disk.read(0, bytes as usize).await,
    }
}

/// Whether a header may name files behind its first [`HEAD_BYTES`]. A text can grow without a change of those.
fn may_go_on(head: &[u8]) -> bool {
    head.starts_with(VMDK_TEXT) || name_in(head).is_some_and(|(offset, length)| offset > HEAD_BYTES - length)
}

/// The data file of a qcow2 image.
fn data_file_of(head: &[u8]) -> Option<String> {
    let number = |at: usize| Some(u32::from_be_bytes(*head.get(at..)?.first_chunk()?) as usize);
    // Extensions follow the header. Each has a type, a length, and data that is padded to 8 bytes.
    let next = |at: &usize| Some(at + 8 + number(at + 4)?.next_multiple_of(8));
    let mut extensions = std::iter::successors(number(100).filter(|_| has_data_file(head)), next);
    let at = extensions.find(|at| head.get(*at..).is_some_and(|rest| rest.starts_with(b"DATA")))?;
    Some(String::from_utf8_lossy(head.get(at + 8..)?.get(..number(at + 4)?)?).into_owned())
}

/// The extents of a VMDK that is only text.
fn extents_of(head: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(head.strip_prefix(VMDK_TEXT).unwrap_or_default());
    let extents = text.lines().filter(|line| line.starts_with("RW ") || line.starts_with("RDONLY "));
    extents.filter_map(|line| Some(line.split('"').nth(1)?.to_owned())).collect()
}

/// The paths of all files that the header of a qcow2, QED or VMDK image names: its backing file and its data files.
pub fn paths_in_header(head: &[u8]) -> BTreeSet<String> {
    let single = [backing_of(head), other_backing_of(head), data_file_of(head)];
    let names = single.into_iter().flatten().chain(extents_of(head));
    names.map(|name| path_in(&name)).filter(|path| !path.is_empty()).collect()
}

/// The paths in the first [`HEAD_BYTES`] of an image, with [`MORE_PATHS`] if these may not be all.
pub fn paths_to_record(start: &[u8]) -> BTreeSet<String> {
    let head = &start[..start.len().min(HEAD_BYTES as usize)];
    let mut paths = paths_in_header(head);
    paths.extend(may_go_on(head).then(|| MORE_PATHS.to_owned()));
    paths
}

/// The other file that an image with these first bytes needs.
pub fn need_in(head: &[u8]) -> Option<Need> {
    if has_data_file(head) || head.starts_with(VMDK_TEXT) {
        return Some(Need::DataFile);
    }
    let is_unfollowed = other_backing_of(head).is_some() || may_go_on(head);
    backing_of(head).map(Need::Backing).or(is_unfollowed.then_some(Need::Unfollowed))
}

/// Reads the header of a volume.
pub async fn need_of(disk: &impl Readable) -> Result<Option<Need>, VolumeError> {
    Ok(need_in(&head_of(disk).await?))
}

/// The name that the backing file of the volume `above` has, if it is in a pool.
pub async fn find_in_pools(above: &str, path: &str) -> Option<String> {
    let (above, path) = (above.to_owned(), path.to_owned());
    tokio::time::timeout(PATH_WAIT, spawn_blocking(move || pool_file(&above, &path))).await.ok()?.ok()?
}

/// Like [`find_in_pools`], for a snapshot that is used later.
///
/// A symbolic link may lead elsewhere by then. So the path itself must name the file, and its pool unless that is the overlay's own.
pub async fn find_by_lasting_name(above: &str, path: &str) -> Option<String> {
    let (found, spelled) = (find_in_pools(above, path).await?, Path::new(above).with_file_name(path));
    let (pool, file) = found.split_once('/')?;
    let is_pool_of = |path: &Path| path.parent().is_some_and(|directory| directory.ends_with(pool));
    (spelled.ends_with(file) && (is_pool_of(&spelled) || is_pool_of(above.as_ref()))).then_some(found)
}

/// Whether a path in the header of `above` ends with the pool and the name of `base`.
pub fn spells(above: &str, path: &str, base: &str) -> bool {
    last_two_names(&Path::new(above).with_file_name(path)).is_some_and(|name| name == base)
}

/// The file of a pool that a path in the header of `above` leads to now, through any links and mounts. It blocks.
pub fn pool_file(above: &str, path: &str) -> Option<String> {
    let whole = Path::new(above).parent()?.join(path);
    match whole.is_absolute().then(|| whole.canonicalize()) {
        Some(Ok(real)) => last_two_names(&path_in_fuse(&real)?),
        // This host may have no mount of the pools, and those of a standby do not show its files.
        Some(Err(_)) => {
            let follow = |link: &PathBuf| Some(link.with_file_name(fs::read_link(link).ok()?));
            last_two_names(&std::iter::successors(Some(whole), follow).take(LINKS_MAX).last()?)
        }
        None => last_two_names(&whole),
    }
}

/// The path or export that QEMU opens for the name of a backing file, which may be JSON or an address of NBD.
pub fn path_in(name: &str) -> String {
    fn find(value: &serde_json::Value) -> Option<String> {
        value.as_object()?.iter().find_map(|(key, value)| match (key.rsplit('.').next()?, value.as_str()) {
            ("filename", Some(name)) => Some(path_in(name)),
            ("export", Some(name)) => name.split('~').next().map(str::to_owned),
            _ => find(value),
        })
    }
    let export = || match name.split_once(':')? {
        ("nbd", rest) if let Some((_, export)) = rest.split_once(":exportname=") => Some(export.to_owned()),
        (scheme, rest) if scheme.starts_with("nbd") => {
            let (_, export) = rest.strip_prefix("//").unwrap_or(rest).split('?').next()?.split_once('/')?;
            Some(String::from_utf8_lossy(&urlencoding::decode_binary(export.as_bytes())).into_owned())
        }
        _ => None,
    };
    let json = || find(&serde_json::from_str(name.strip_prefix("json:")?).ok()?);
    let without_owner = |export: String| export.split('~').next().map(str::to_owned);
    export().and_then(without_owner).or_else(json).unwrap_or_else(|| name.to_owned())
}

/// The name that a path has in a pool, if it has no symbolic links.
pub fn last_two_names(path: &Path) -> Option<String> {
    Some(format!("{}/{}", path.parent()?.file_name()?.to_str()?, path.file_name()?.to_str()?))
}

/// The path of a file from the root of its FUSE file system, of which a bind mount shows only a part.
fn path_in_fuse(real: &Path) -> Option<PathBuf> {
    let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
    String::from_utf8_lossy(&mounts).lines().filter(|line| line.contains(" - fuse")).rev().find_map(|line| {
        let mut paths = line.split(' ').skip(3).map(|field| PathBuf::from(field.replace("\\040", " ")));
        let (root, point) = (paths.next()?, paths.next()?);
        Some(root.join(real.strip_prefix(point).ok()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_nbd_name_their_backing_file() {
        for name in [
            "p/t",
            r#"json:{"driver":"qcow2","file":{"driver":"file","filename":"p/t"}}"#,
            r#"json:{"file.driver":"nbd","file.export":"p/t"}"#,
            "nbd+unix:///p/t?socket=/run/nbd.sock",
            "nbds://host:10809/p/t",
            "nbd://host/p%2Ft%7Eowner",
            "nbd:host:10809:exportname=p/t~owner",
            "nbd:host:10809:exportname=p/t",
        ] {
            assert_eq!(path_in(name), "p/t", "{name}");
        }
    }

    #[test]
    fn a_header_names_all_its_files() {
        let text =
            "# Disk DescriptorFile\nparentFileNameHint=\"base\"\nRW 8 SPARSE \"one\"\nRW 8 SPARSE \"two\"\n";
        assert_eq!(paths_in_header(text.as_bytes()), ["base", "one", "two"].map(str::to_owned).into());
        assert!(paths_to_record(text.as_bytes()).contains(MORE_PATHS));
        assert!(paths_to_record(&text.as_bytes()[1..]).is_empty());
    }

    #[test]
    fn a_new_backing_file_must_fit_into_the_first_cluster() {
        let mut head =
            [&b"QFI\xfb\0\0\0\x03"[..], &500_u64.to_be_bytes(), &[0, 0, 0, 4, 0, 0, 0, 9]].concat();
        head.resize(HEAD_BYTES as usize, 0);
        head[500..504].copy_from_slice(b"base");
        assert_eq!(rebased(&head, str::to_owned), Ok(None));
        assert_eq!(rebased(&head, |_| "x".repeat(13)), Err(NoRoom));
        let new = rebased(&head, |_| "b".to_owned()).expect("it fits").expect("it differs");
        assert_eq!((name_in(&new), &new[500..504]), (Some((500, 1)), &b"b\0\0\0"[..]));
    }

    #[test]
    fn absolute_and_relative_paths_name_files_of_pools() {
        for path in ["/run/xsan/pools/p/base", "base", "./base", "../p/base"] {
            assert_eq!(pool_file("p/top@s", path).as_deref(), Some("p/base"), "{path}");
        }
        assert_eq!(pool_file("p/top@s", "/base"), None);
    }
}
