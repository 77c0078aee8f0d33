//! Deletes the snapshots, unfinished points and old points that a backup has made needless.
//!
//! Invariants
//! - Until the new point has all volumes, every point stays, and so does the snapshot of each complete one.
//! - The parts of an unfinished point are deleted only after its snapshot. A command that loses its snapshot fails.
//! - The snapshots of another maker stay for `MAKER_IDLE_MS_MAX`. So the backups of two makers can overlap.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;

use xsan_protocol::error::Code;

use super::{Deletions, MAKER_IDLE_MS_MAX, Run, entry, guests_first};
use crate::backup::identity::{SnapshotName, point_id_at};
use crate::backup::point::{Catalog, Maker, Point, delete_versions, exists};
use crate::backup::prune::{Rule, Surplus, is_still_surplus, surplus};
use crate::backup::repository::Repository;
use crate::backup::source;
use crate::error::TransferError;
use crate::exact::is_upgraded;
use crate::job::unblocked;
use crate::monitor::Notice;

/// The deletions for one volume: those that are planned, or those that were made.
#[derive(Default)]
pub struct Cleanup {
    pub snapshots: Vec<String>,
    /// The ids of points whose commands have failed.
    pub unfinished: BTreeSet<String>,
    pub surplus: Surplus,
    /// Why some were not made, or have freed no space.
    pub problem: Option<TransferError>,
}

impl Cleanup {
    pub fn into_deletions(self) -> Deletions {
        Deletions {
            points: self.surplus.points,
            unfinished: Vec::from_iter(self.unfinished),
            snapshots: self
                .snapshots
                .iter()
                .filter(|name| source::bucket_mark(name).is_none())
                .map(|name| source::in_cluster(name))
                .collect(),
        }
    }
}

/// Deletes the point of an overlay whose set has expired, unless a later point or a restore needs it.
fn delete_if_unneeded(
    repository: &Repository,
    overlay: &str,
    id: &str,
    now_unix_ms: u64,
) -> Result<(), TransferError> {
    let catalog = Catalog::read(repository, Some(overlay))?;
    let is_free = catalog.find(overlay, id).is_some_and(|point| !catalog.is_being_read(point, now_unix_ms))
        && catalog.of(overlay).all(|later| later.base.as_deref() != Some(id));
    if is_free {
        catalog.delete(repository, overlay, id)?;
        delete_versions(repository, overlay, |deleted| deleted == id)?;
    }
    Ok(())
}

impl Run<'_> {
    /// Chooses the deletions. `new` is the volume's new point if that has all volumes.
    ///
    /// The catalog is read before the snapshots: a command has its snapshot from its first part until its point exists.
    pub(super) async fn plan(
        &self,
        catalog: &Catalog,
        volume: &str,
        new: Option<&Point>,
    ) -> Result<Cleanup, TransferError> {
        let snapshots = source::snapshots(self.client, volume).await?;
        let names = Vec::from_iter(snapshots.iter().map(|status| entry(status).name));
        let own = names.iter().position(|name| *name == self.snapshot_name(volume));
        // A later command may have deleted this one's snapshot.
        let earlier_count = own.unwrap_or(if self.is_dry { names.len() } else { 0 });
        let idle_before_ms = self.clock.reached_unix_ms().saturating_sub(MAKER_IDLE_MS_MAX);
        let oldest = point_id_at(idle_before_ms);
        let mut plan = Cleanup { unfinished: catalog.unfinished(volume), ..Cleanup::default() };
        if source::guest(volume).is_some() {
            // No snapshot shows whether its backup still runs. The part is small, so it can stay for long.
            plan.unfinished.retain(|id| *id < oldest);
        }
        for (index, name) in names.iter().enumerate() {
            let Some(taken) = SnapshotName::parse(name) else { continue };
            let is_needless = plan.unfinished.contains(taken.point)
                || match new {
                    Some(_) => self.identity.has_taken(&taken) || catalog.has(volume, taken.point),
                    None => {
                        catalog.newest_id(volume) != Some(taken.point)
                            && catalog
                                .find(volume, taken.point)
                                .is_some_and(|point| !catalog.lacks(point).is_empty())
                    }
                };
            // One node has stamped the snapshot, and the id of its point has the time of the voters.
            let is_idle = entry(&snapshots[index]).created_unix_ms < idle_before_ms && *taken.point < *oldest;
            let is_own = self.identity.is_of(&taken, &self.maker)
                || catalog.find(volume, taken.point).is_some_and(|point| point.may_be_of(&self.maker))
                || is_idle;
            if is_needless && is_own && index < earlier_count {
                plan.snapshots.push(name.clone());
            } else {
                plan.unfinished.remove(taken.point);
            }
        }
        if new.is_some() && self.maker.calendar.count() > 0 && !self.clock.is_agreed() {
            self.monitor
                .note(format_args!("no point of {volume} expires now, because the voters' time is unknown"));
        } else if let Some(new) = new.filter(|_| self.maker.newest_count().is_some()) {
            let schedules = match catalog.of(volume).any(|point| point.maker.is_none()) {
                true => self.schedules(volume, &names).await?,
                false => Some(Vec::new()),
            };
            plan.surplus = surplus(catalog, new, schedules.as_deref(), self.options.adopt);
            plan.surplus.notes.iter().for_each(|text| self.monitor.note(text));
        }
        Ok(plan)
    }

    /// The rules of the schedules that may save the volume in this repository. `None`: the caller may not see them.
    ///
    /// A repository has many addresses. So only the snapshots of a schedule prove that it uses another one.
    async fn schedules(
        &self,
        volume: &str,
        snapshots: &[String],
    ) -> Result<Option<Vec<Rule>>, TransferError> {
        if !is_upgraded(self.client).await? {
            return Ok(Some(Vec::new()));
        }
        let schedules = match self.client.list_backup_schedules().await {
            Err(error) if error.code() == Code::Denied => return Ok(None),
            reply => reply?.schedules,
        };
        let plans =
            schedules.into_iter().filter_map(|schedule| schedule.plan).filter(|plan| plan.covers(volume));
        let rules = plans.map(|plan| Rule {
            maker: Maker {
                keep: NonZero::new(plan.keep),
                calendar: plan.calendar(),
                schedule: Some(plan.name),
            },
            volumes: plan.volumes,
        });
        let applies = |rule: &Rule| {
            let taken = snapshots.iter().filter_map(|name| SnapshotName::parse(name));
            let taken = Vec::from_iter(taken.filter(|name| self.identity.is_of(name, &rule.maker)));
            taken.is_empty() || !taken.iter().all(|name| self.identity.is_unrelated(name))
        };
        Ok(Some(rules.filter(applies).collect()))
    }

    /// Cleans up for each volume that has a new point. Returns the deletions in the same order.
    pub(super) async fn clean_up(&self, saved: &[Point]) -> Vec<Cleanup> {
        let mut done = BTreeMap::new();
        let cleaned = async {
            let mut catalog = self.catalog_of_all().await?;
            // Another command may have deleted a point or its base meanwhile.
            let is_whole = |volume: &String| {
                catalog.find(volume, &self.id).is_some_and(|point| catalog.whole_chain(point).is_some())
            };
            let is_complete = self.options.volumes.iter().all(is_whole);
            for point in guests_first(saved) {
                let plan = self.plan(&catalog, &point.volume, is_complete.then_some(point)).await?;
                let cleanup = self.delete(&point.volume, plan).await;
                if source::guest(&point.volume).is_some() {
                    catalog.assume_deleted(&point.volume, &cleanup.surplus.points);
                }
                done.insert(&point.volume, cleanup);
            }
            Ok::<(), TransferError>(())
        };
        let mut problem = cleaned.await.err();
        let mut cleanup_of = |point: &Point| {
            done.remove(&point.volume)
                .unwrap_or_else(|| Cleanup { problem: problem.take(), ..Cleanup::default() })
        };
        let all = Vec::from_iter(saved.iter().map(&mut cleanup_of));
        for problem in all.iter().filter_map(|cleanup| cleanup.problem.as_ref()) {
            self.monitor.notify(Notice::SpaceNotFreed(problem));
        }
        all
    }

    /// Returns the deletions of the plan that were made.
    async fn delete(&self, volume: &str, mut plan: Cleanup) -> Cleanup {
        let mut done = Cleanup::default();
        for name in std::mem::take(&mut plan.snapshots) {
            if self.delete_snapshot(&name).await {
                done.snapshots.push(name);
            } else if let Some(taken) = SnapshotName::parse(&name) {
                plan.unfinished.remove(taken.point);
            }
        }
        let (repository, identity, volume, new) =
            (self.repository.clone(), self.identity.clone(), volume.to_owned(), self.id.clone());
        let clock = self.clock;
        unblocked(move || {
            let delete = || {
                identity.check(&repository)?;
                let mut catalog = Catalog::read(&repository, Some(&volume))?;
                for id in plan.unfinished.intersection(&catalog.unfinished(&volume)).cloned() {
                    if exists(&repository, &volume, &id)? {
                        continue;
                    }
                    catalog.delete(&repository, &volume, &id)?;
                    done.unfinished.insert(id);
                }
                for id in plan.surplus.points {
                    catalog = catalog.read_again(&repository, &volume)?;
                    if !is_still_surplus(&catalog, &volume, (&id, &new), clock.reached_unix_ms()) {
                        plan.surplus.expired_before = None;
                        continue;
                    }
                    let brought = catalog.find(&volume, &id).map(|point| point.ties.brought.clone());
                    for overlay in brought.iter().flatten().filter(|overlay| **overlay != volume) {
                        delete_if_unneeded(&repository, overlay, &id, clock.reached_unix_ms())?;
                    }
                    catalog.delete(&repository, &volume, &id)?;
                    done.surplus.points.push(id);
                }
                // The versions of younger points may be the way back from a deletion by mistake.
                delete_versions(&repository, &volume, |id| {
                    done.unfinished.contains(id)
                        || done.surplus.points.iter().any(|deleted| deleted == id)
                        || plan.surplus.expired_before.as_deref().is_some_and(|oldest| id < oldest)
                })
            };
            let problem = delete().err();
            Cleanup { problem, ..done }
        })
        .await
    }

    /// Deletes the new snapshot and parts after a failure. If that fails too, the next backup does it.
    pub(super) async fn abandon(&self, volume: &str) {
        let (name, has_snapshot) = (self.snapshot_name(volume), source::guest(volume).is_none());
        let (repository, volume, id) = (self.repository.clone(), volume.to_owned(), self.id.clone());
        let _ = unblocked(move || {
            let catalog = Catalog::read(&repository, Some(&volume))?;
            // A command that ran at the same time may have built on the point.
            if catalog.of(&volume).all(|point| point.base.as_ref() != Some(&id)) {
                catalog.delete(&repository, &volume, &id)?;
            }
            delete_versions(&repository, &volume, |deleted| deleted == id)
        })
        .await;
        if has_snapshot {
            self.delete_snapshot(&name).await;
        }
    }

    /// Returns whether it was deleted.
    async fn delete_snapshot(&self, name: &str) -> bool {
        let deleted = source::delete_snapshot(self.client, name).await;
        let is_missing = |code| {
            [Code::NotFound, Code::VolumeNotFound, Code::FileSystemNotFound, Code::BucketNotFound]
                .contains(&code)
        };
        if let Some(error) = deleted.as_ref().err().filter(|error| !is_missing(error.code())) {
            let name = source::in_cluster(name);
            self.monitor.note(format_args!("snapshot {name} stays until the next backup: {error}"));
        }
        deleted.is_ok()
    }
}
