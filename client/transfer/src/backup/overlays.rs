//! Plans the restore of a volume. An overlay gets its backing files of the same point, and a header that names them.
//!
//! Invariants
//! - A restored overlay never builds on a file with other content than that of its point.
//! - A copy shares no backing file with the original, whose next commit would change it.
//! - A backing file is restored before its overlay. A repetition chooses the same names, and keeps finished files.

use xsan_client::overlay::{HEAD_BYTES, Need, backing_of, find_in_pools, need_in, spells};
use xsan_client::{Change, ControlClient, OpenVolume};
use xsan_protocol::error::Code;
use xsan_protocol::proto::HoldMode;

use super::compare::has_content;
use super::point::Point;
use super::repository::Repository;
use super::restore::{RestoreOptions, find_chain};
use crate::disk::{backing_name, check_same_tenant, head_on, pool_of};
use crate::error::backup::BackupError;
use crate::error::{About, TransferError};
use crate::job::unblocked;
use crate::monitor::Monitor;
use crate::writer::is_incomplete;

/// One volume to restore.
pub struct Step {
    pub name: String,
    pub chain: Vec<Point>,
    /// Its new first bytes.
    pub head: Option<Vec<u8>>,
}

pub struct Planner<'a> {
    pub client: &'a ControlClient,
    pub monitor: &'a Monitor,
    pub repository: &'a Repository,
    pub options: &'a RestoreOptions,
    /// It makes only the checks that read no volume.
    pub is_dry: bool,
}

/// The first bytes that the restore of a chain gives. It blocks.
fn saved_head(repository: &Repository, chain: &[Point]) -> Result<Vec<u8>, TransferError> {
    let end = chain.last().map_or(0, |point| point.size_bytes).min(HEAD_BYTES);
    let mut head = vec![0; end as usize];
    for point in chain {
        // The changes come in the order of their offsets.
        for change in point.changes(repository) {
            match change? {
                Change::Data { offset, data } if offset < end => {
                    head[offset as usize..].iter_mut().zip(data).for_each(|(byte, new)| *byte = new);
                }
                Change::Zero { offset, length } if offset < end => {
                    head[offset as usize..offset.saturating_add(length).min(end) as usize].fill(0);
                }
                _ => break,
            }
        }
    }
    Ok(head)
}

/// Whether the header of the overlay `above` names the file `base` itself. A symbolic link may lead elsewhere than at the backup.
async fn leads_to(above: &str, head: &[u8], base: &str) -> bool {
    let Some(path) = backing_of(head).filter(|path| spells(above, path, base)) else { return false };
    find_in_pools(above, &path).await.is_some_and(|found| found == base)
}

fn last(chain: &[Point]) -> &Point {
    chain.last().expect("a chain has its point")
}

fn incomplete(point: &Point, problem: String) -> TransferError {
    TransferError::DiskIncomplete { file: point.name(), problem }
}

impl Planner<'_> {
    /// Returns the volumes that the restore of `chain` as `name` must make, in their order.
    pub async fn plan(&self, chain: &[Point], name: &str) -> Result<Vec<Step>, TransferError> {
        let (top, mut steps) = (last(chain), Vec::new());
        if self.options.alone {
            return Ok(vec![Step { name: name.to_owned(), chain: chain.to_vec(), head: None }]);
        }
        let files = self.files(chain).await?;
        if files.len() > 1 {
            if pool_of(name).is_none() {
                return Err(incomplete(
                    top,
                    "it is an overlay, so its new name must be that of a pool's file".to_owned(),
                ));
            } else if self.is_free(name).await? != Some(true) {
                return Err(BackupError::VolumeExists { volume: name.to_owned() }.into());
            }
        }
        // The new name of the file below, and whether the saved headers lead to it.
        let mut below: Option<(String, bool)> = None;
        for (depth, (chain, head)) in files.into_iter().enumerate().rev() {
            let saved = last(&chain).volume.clone();
            if let Some((base, is_kept @ true)) = &mut below {
                *is_kept = leads_to(&saved, &head, base).await;
            }
            let may_keep_name = name == top.volume && below.as_ref().is_none_or(|(_, is_kept)| *is_kept);
            let names = match depth {
                0 => vec![name.to_owned()],
                _ => Vec::from_iter(
                    may_keep_name.then(|| saved.clone()).into_iter().chain([backing_name(name, depth)]),
                ),
            };
            let mut chosen = None;
            for name in &names {
                let head = match &below {
                    Some((base, is_kept)) if !is_kept || *name != saved => {
                        head_on(&head, &saved, name, base)?
                    }
                    _ => None,
                };
                let step = Step { name: name.clone(), chain: chain.clone(), head };
                let is_missing = if depth == 0 { Some(true) } else { self.is_missing(&step).await? };
                if let Some(is_missing) = is_missing {
                    steps.extend(is_missing.then_some(step));
                    chosen = Some(name.clone());
                    break;
                }
            }
            let chosen =
                chosen.ok_or_else(|| BackupError::VolumeExists { volume: backing_name(name, depth) })?;
            if depth > 0 && chosen != saved {
                check_same_tenant(self.client, (&top.volume, name), &saved).await?;
            }
            if depth > 0 {
                self.monitor.note(format_args!("{name} gets its backing file {saved} as {chosen}"));
            }
            let is_kept = chosen == saved;
            below = Some((chosen, is_kept));
        }
        Ok(steps)
    }

    /// The points of all files of a disk, each with its first bytes if it is an overlay. The top comes first.
    async fn files(&self, chain: &[Point]) -> Result<Vec<(Vec<Point>, Vec<u8>)>, TransferError> {
        let (monitor, repository, options, mut chain) =
            (self.monitor.clone(), self.repository.clone(), self.options.clone(), chain.to_vec());
        unblocked(move || {
            let mut files = Vec::<(Vec<Point>, Vec<u8>)>::new();
            loop {
                let point = last(&chain).clone();
                // Releases before 0.5.0 recorded neither a maker, nor the needs of a file.
                let may_need = point.backing.is_some() || point.missing.is_some() || point.maker.is_none();
                let head = if may_need && pool_of(&point.volume).is_some() {
                    saved_head(&repository, &chain)?
                } else {
                    Vec::new()
                };
                let need = need_in(&head).as_ref().map(Need::describe);
                files.push((chain, head));
                let is_new = |base: &&String| files.iter().all(|(chain, _)| last(chain).volume != **base);
                let Some(base) = point.backing.as_ref().filter(is_new) else {
                    return need.map_or(Ok(files), |need| {
                        Err(incomplete(&point, format!("the backup lacks {need}")))
                    });
                };
                let wanted =
                    RestoreOptions { volume: base.clone(), point: Some(point.id.clone()), ..options.clone() };
                chain = match find_chain(&monitor, &repository, &wanted, "") {
                    Err(error) if error.code() == Code::NotFound => {
                        return Err(incomplete(&point, format!("its backing file {base} lacks this point")));
                    }
                    found => found?.0,
                };
            }
        })
        .await
    }

    /// Whether a restore may make a volume with this name. `None`: the volume exists, and cannot be compared now.
    async fn is_free(&self, name: &str) -> Result<Option<bool>, TransferError> {
        let status = match self.client.get_volume(name).await {
            Err(error) if error.code() == Code::VolumeNotFound => return Ok(Some(true)),
            found => found.about("volume", name)?,
        };
        let mut holds = status.holds.iter().filter_map(|one| one.hold.as_ref());
        let is_busy = status.state == "standby" || holds.any(|hold| hold.mode() != HoldMode::Read);
        Ok((!is_busy).then(|| is_incomplete(&status)))
    }

    /// Whether a backing file must be restored, or else has its content already. `None`: its name is taken.
    async fn is_missing(&self, step: &Step) -> Result<Option<bool>, TransferError> {
        match self.is_free(&step.name).await? {
            Some(false) if self.is_dry => {
                self.monitor.note(format_args!(
                    "volume {} exists, and is used only if it has the saved content",
                    step.name
                ));
                Ok(Some(false))
            }
            Some(false) => {
                let disk = OpenVolume::open(self.client, &step.name).await?;
                let is_equal = has_content(&disk, self.repository, &step.chain, step.head.clone()).await;
                disk.close().await;
                Ok(is_equal?.then_some(false))
            }
            known => Ok(known),
        }
    }
}
