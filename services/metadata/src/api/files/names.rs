//! Changes of directories by paths: new directories and links, renames and removals.

use bytes::Bytes;
use xsan_meta_core::files::{DIRECTORY, KIND, SET_IDS, SYMLINK};
use xsan_meta_core::proto::rename::Mode;
use xsan_meta_core::proto::{Inode, Link, MakeName, Rename, SetInode, Unlink};
use xsan_protocol::error::Code;
use xsan_protocol::files::FileKind;
use xsan_protocol::proto::{FileInfo, NewFile};

use super::path::{Found, Path};
use super::permissions::{READ, WRITE};
use super::put::Temporary;
use super::{Result, info, times};

/// Describes a new inode of a kind.
pub fn make_name(directory: u64, name: Bytes, kind: u32, new: &NewFile) -> MakeName {
    let &NewFile { permissions, umask, uid, gid, .. } = new;
    MakeName { directory, name, mode: kind | permissions & 0o7777, umask, uid, gid, ..MakeName::default() }
}

async fn make(path: &Path, make: MakeName, new: &NewFile) -> Result<Inode> {
    let times = times(new.accessed, new.modified)?;
    path.require_change(make.directory, None).await?;
    let inode = path.files.inode(make).await?;
    if times == SetInode::default() {
        return Ok(inode);
    }
    path.files.set_inode(SetInode { inode: inode.id, ..times }).await
}

fn last_name(path: &Path, found: &Found) -> Result<Bytes> {
    let reason = "the root, . and .. cannot be moved, replaced or removed";
    found.name.clone().ok_or_else(|| path.because(Code::InvalidArgument, reason))
}

async fn one_directory(path: &Path, new: &NewFile, may_exist: bool) -> Result<Inode> {
    let made = async {
        let found = path.resolve(false).await?;
        let name = found.name.clone().filter(|_| found.inode.is_none());
        let name = name.ok_or_else(|| path.refuse(Code::PathExists))?;
        make(path, make_name(found.directory(), name, DIRECTORY, new), new).await
    };
    match made.await {
        Err(refusal) if may_exist && [Code::PathExists, Code::NotADirectory].contains(&refusal.reason()) => {
            path.resolve(true).await?.inode.filter(Inode::is_directory).ok_or(refusal)
        }
        result => result,
    }
}

pub async fn make_directory(path: Path, new: NewFile, makes_parents: bool) -> Result<FileInfo> {
    let new = path.own(new);
    match one_directory(&path, &new, makes_parents).await {
        Err(refusal) if makes_parents && refusal.reason() == Code::PathNotFound => {}
        result => return result.map(info),
    }
    // As with `mkdir -p`, the owner can always use the directories on the way.
    let parent =
        NewFile { permissions: 0o777, umask: new.umask & 0o477, accessed: None, modified: None, ..new };
    let last = path.bytes.iter().rposition(|byte| *byte != b'/').unwrap_or(0);
    for end in (1..last).filter(|end| path.bytes[*end] == b'/') {
        one_directory(&path.beside(path.bytes.slice(..end))?, &parent, true).await?;
    }
    one_directory(&path, &new, true).await.map(info)
}

/// Lets `make` give a name in a directory to something that is no directory. The path names that afterwards.
async fn put_in_place<F: Future<Output = Result<Inode>>>(
    path: &Path,
    found: Found,
    replaces: bool,
    make: impl FnOnce(u64, Bytes) -> F,
) -> Result<FileInfo> {
    let name = found.name.clone().ok_or_else(|| path.refuse(Code::PathExists))?;
    if found.wants_directory && found.inode.is_none() {
        return Err(path.refuse(Code::NotADirectory));
    } else if found.inode.is_none() || !replaces {
        return make(found.directory(), name).await.map(info);
    }
    path.require_change(found.directory(), found.inode.as_ref()).await?;
    let temporary = Temporary::random(path, found.directory());
    let inode = make(found.directory(), temporary.name()).await?;
    temporary.rename(name).await.map(|()| info(inode))
}

pub async fn make_symlink(path: Path, new: NewFile, target: Vec<u8>, replaces: bool) -> Result<FileInfo> {
    let (found, new) = (path.resolve(false).await?, &path.own(new));
    if target.contains(&0) {
        return Err(path.because(Code::InvalidArgument, "the target of a link has no zero byte"));
    }
    let link = |directory, name| {
        make(&path, MakeName { target: target.into(), ..make_name(directory, name, SYMLINK, new) }, new)
    };
    put_in_place(&path, found, replaces, link).await
}

pub async fn make_special(path: Path, new: NewFile, kind: u32, device: u32) -> Result<FileInfo> {
    match FileKind::of(kind) {
        FileKind::Pipe | FileKind::Socket => {}
        FileKind::CharacterDevice | FileKind::BlockDevice if path.is_root() => {}
        FileKind::CharacterDevice | FileKind::BlockDevice => return Err(path.deny("make a device")),
        _ => return Err(path.because(Code::InvalidArgument, "its kind is no pipe, socket or device")),
    }
    let (found, new) = (path.resolve(false).await?, &path.own(new));
    let special = |directory, name| {
        make(&path, MakeName { device, ..make_name(directory, name, kind & KIND, new) }, new)
    };
    put_in_place(&path, found, true, special).await
}

/// As with `fs.protected_hardlinks`, a user needs the file's ownership, or a plain file that it may read and write.
pub async fn link(path: &Path, inode: Inode) -> Result<FileInfo> {
    let found = path.resolve(false).await?;
    if found.inode.as_ref().is_some_and(|present| present.id == inode.id) {
        return Ok(info(inode));
    } else if !path.is_owner(&inode) {
        if !inode.is_regular() || inode.mode & SET_IDS != 0 {
            return Err(path.deny("link to a special or privileged file of another owner"));
        }
        path.require(&inode, READ | WRITE, "link to the file of another owner").await?;
    }
    let link = |directory, name| async move {
        path.require_change(directory, None).await?;
        path.files.inode(Link { inode: inode.id, directory, name }).await
    };
    put_in_place(path, found, true, link).await
}

/// An error names the path that has caused it.
pub async fn rename(from: &Path, to: &Path, replaces: bool) -> Result<()> {
    let source = from.resolve(false).await.map_err(|refusal| from.name_in(refusal))?;
    let moved = source.inode.as_ref().ok_or_else(|| from.refuse(Code::PathNotFound))?;
    let target = to.resolve(false).await.map_err(|refusal| to.name_in(refusal))?;
    if target.wants_directory && !moved.is_directory() {
        return Err(to.refuse(Code::NotADirectory));
    }
    from.require_change(source.directory(), Some(moved)).await?;
    to.require_change(target.directory(), target.inode.as_ref()).await?;
    if moved.is_directory() && source.directory() != target.directory() {
        from.require(moved, WRITE, "move it to another directory").await?;
    }
    // Without the check above, a name that appears meanwhile must not be replaced.
    let replaces = replaces && (from.is_root() || target.inode.is_some());
    let rename = Rename {
        directory: source.directory(),
        name: last_name(from, &source)?,
        new_directory: target.directory(),
        new_name: last_name(to, &target)?,
        mode: if replaces { Mode::Replace } else { Mode::NoReplace }.into(),
    };
    from.files.call(rename).await.map(drop).map_err(|refusal| match refusal.reason() {
        Code::PathNotFound => from.name_in(refusal),
        _ => to.name_in(refusal),
    })
}

pub async fn remove(path: Path, is_directory: bool) -> Result<()> {
    let found = path.resolve(false).await?;
    if let Some(inode) = &found.inode {
        path.require_change(found.directory(), Some(inode)).await?;
    } else if !path.is_root() {
        return Err(path.refuse(Code::PathNotFound));
    }
    let unlink = Unlink { directory: found.directory(), name: last_name(&path, &found)?, is_directory };
    path.files.call(unlink).await.map(drop)
}
