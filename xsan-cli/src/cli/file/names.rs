//! `file mkdir`, `mv`, `rm`, `chmod` and `chown`. Like their namesakes, they print no text after a success.

use xsan_client::FileChange;
use xsan_client::view::json;
use xsan_protocol::error::Code;
use xsan_protocol::files::ROOT_INODE;
use xsan_protocol::proto::FileInfo;

use super::batch::{Batch, add};
use super::local::Caller;
use super::place::{Remote, last_name};
use super::values::{Mode, Owner};
use crate::cli::change::with_changed;
use crate::cli::confirm;
use crate::failure::Failure;

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct RemoveOptions {
    /// Remove directories too, with all below them. For the root, remove all its content
    #[arg(long, short, short_alias = 'R')]
    recursive: bool,
    /// Ignore names that do not exist
    #[arg(long, short, visible_alias = "if-present")]
    force: bool,
    /// Do not ask for confirmation before all files of a file system are removed
    #[arg(long, short)]
    yes: bool,
}

/// Changes the places one after another. With JSON, returns the list of the results.
///
/// `change` also returns whether it has changed anything.
async fn each(
    places: Vec<Remote>,
    as_json: bool,
    change: impl AsyncFn(&Remote) -> Result<(Remote, FileInfo, bool), Failure>,
) -> Result<String, Failure> {
    let (mut batch, mut views) = (Batch::new(as_json), Vec::new());
    for place in &places {
        let done = batch.check(change(place).await);
        views.extend(done.map(|(place, info, is_changed)| with_changed(place.view(&info), is_changed)));
        if batch.is_stopped {
            break;
        }
    }
    batch.finish().map(|_| if as_json { json(views) } else { String::new() })
}

pub async fn make_directories(places: Vec<Remote>, parents: bool, as_json: bool) -> Result<String, Failure> {
    let new = Caller::of_process().new_file(0o777);
    each(places, as_json, async |place| {
        let exists = parents && as_json && place.files.info(&place.path).await.is_ok();
        Ok((place.clone(), place.files.make_directory(&place.path, new, parents).await?, !exists))
    })
    .await
}

async fn apply(
    place: &Remote,
    old: &FileInfo,
    change: FileChange,
) -> Result<(Remote, FileInfo, bool), Failure> {
    let new = place.files.change(&place.path, change).await?;
    let is_changed = (old.mode, old.uid, old.gid) != (new.mode, new.uid, new.gid);
    Ok((place.clone(), new, is_changed))
}

pub async fn set_mode(places: Vec<Remote>, mode: &Mode, as_json: bool) -> Result<String, Failure> {
    let umask = Caller::of_process().umask;
    each(places, as_json, async |place| {
        let old = place.files.info(&place.path).await?;
        let permissions = Some(mode.apply(old.permissions(), old.is_directory(), umask));
        let change = FileChange { permissions, ..FileChange::default() };
        apply(place, &old, change).await
    })
    .await
}

pub async fn set_owner(
    places: Vec<Remote>,
    Owner { uid, gid }: Owner,
    as_json: bool,
) -> Result<String, Failure> {
    each(places, as_json, async |place| {
        let old = place.files.info(&place.path).await?;
        // As in Linux, a program does not run with the rights of its new owner.
        let is_privileged = !old.is_directory() && old.mode & 0o6000 != 0;
        let permissions = is_privileged.then_some(old.mode & 0o1777);
        let change = FileChange { uid, gid, permissions, ..FileChange::default() };
        apply(place, &old, change).await
    })
    .await
}

pub async fn rename(sources: Vec<Remote>, target: Remote, as_json: bool) -> Result<String, Failure> {
    if let Some(source) = sources.iter().find(|source| source.file_system != target.file_system) {
        let reason = format!("mv cannot reach file system {}; use get, put and rm", target.file_system);
        return Err(source.because(Code::InvalidArgument, &reason));
    }
    let is_into = target.takes_sources(sources.len()).await?;
    let destination = |source: &Remote| match last_name(&source.path).filter(|_| is_into) {
        Some(name) => target.join(name),
        None => target.clone(),
    };
    let mut destinations = std::collections::HashSet::new();
    if let Some(second) = sources.iter().find(|source| !destinations.insert(destination(source).path)) {
        return Err(
            second.because(Code::InvalidArgument, "it would replace another source with the same name")
        );
    }
    each(sources, as_json, async |source| {
        let (info, to) = (source.files.link_info(&source.path).await?, destination(source));
        source.files.rename(&source.path, &to.path, true).await?;
        let is_changed = to.path != source.path;
        Ok((to, info, is_changed))
    })
    .await
}

pub async fn remove(places: Vec<Remote>, options: RemoveOptions, as_json: bool) -> Result<String, Failure> {
    let (mut batch, mut trees) = (Batch::new(as_json), Vec::new());
    // All questions precede the first removal.
    for place in places {
        match removable(&place, options).await {
            Err(failure)
                if options.force
                    && matches!(failure.code(), Code::PathNotFound | Code::FileSystemNotFound) => {}
            result => trees.extend(batch.check(result).map(|info| (place, info))),
        }
        if batch.is_stopped {
            return batch.finish().map(|_| String::new());
        }
    }
    for (root, _) in trees.iter().filter(|(_, info)| info.inode == ROOT_INODE && !options.yes) {
        if !confirm(&format!("Remove all files of file system {}?", root.file_system))? {
            return Err(Failure::NotConfirmed);
        }
    }
    let is_changed = !trees.is_empty();
    for tree in trees {
        remove_tree(&mut batch, tree).await;
    }
    batch.finish().map(|totals| if as_json { json(with_changed(totals, is_changed)) } else { String::new() })
}

/// Describes a place that the user has named, unless `rm` must refuse it.
async fn removable(place: &Remote, options: RemoveOptions) -> Result<FileInfo, Failure> {
    // With its slash, a link would stand for the directory that it points to.
    let bare = &place.path[..place.path.iter().rposition(|byte| *byte != b'/').map_or(0, |last| last + 1)];
    if !bare.is_empty() && last_name(bare).is_none() {
        return Err(place.because(Code::InvalidArgument, ". and .. cannot be removed"));
    }
    let mut info = place.files.link_info(&place.path).await?;
    if bare.len() < place.path.len() {
        info = place.files.link_info(bare).await?;
    }
    match info.is_directory() {
        true if !options.recursive => {
            Err(place.because(Code::IsADirectory, "it is a directory; -r removes it"))
        }
        false if bare.len() < place.path.len() => {
            Err(place.because(Code::NotADirectory, "it is a link; name it without the slash"))
        }
        _ => Ok(info),
    }
}

/// A name that another client has removed meanwhile is no error.
fn unless_missing<T: Default>(result: Result<T, impl Into<Failure>>) -> Result<T, Failure> {
    match result.map_err(Into::into) {
        Err(failure) if failure.code() == Code::PathNotFound => Ok(T::default()),
        result => result,
    }
}

async fn remove_tree(batch: &mut Batch, top: (Remote, FileInfo)) {
    let (mut pending, mut directories) = (vec![top], Vec::new());
    while let Some((place, info)) = pending.pop().filter(|_| !batch.is_stopped) {
        if !info.is_directory() {
            batch
                .start(async move { unless_missing(place.files.remove(&place.path).await).map(|()| info) })
                .await;
        } else if let Some(entries) = batch.check(unless_missing(place.entries(info.inode).await)) {
            pending.extend(entries.into_iter().map(|(name, info)| (place.join(&name), info)));
            directories.extend((info.inode != ROOT_INODE).then_some((place, info)));
        }
    }
    batch.wait().await;
    while let Some((place, info)) = directories.pop().filter(|_| !batch.is_stopped) {
        match unless_missing(place.files.remove_directory(&place.path).await) {
            Ok(()) => add(&mut batch.totals, &info),
            // The error of its content says more.
            Err(failure) if failure.code() == Code::DirectoryNotEmpty && batch.has_failed() => {}
            failed => drop(batch.check(failed)),
        }
    }
}
