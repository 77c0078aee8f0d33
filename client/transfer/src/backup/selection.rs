//! Finds the sources of a backup at each run, and divides them into *sets*. Each set is saved at one point in time.
//!
//! These belong to one set: the sources that a command names, an overlay and its backing file, and the disks that a
//! running guest writes. A set fails as a whole, and stops no other.
//!
//! Invariant: a selected file brings its backing files, and the overlays on top of it. A point names what it still lacks.
//! A selected guest brings its disks and their backing files, but no other overlay of those.

mod chains;
mod guests;

use std::collections::BTreeMap;

use xsan_client::ControlClient;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{Hold, HoldMode, VolumeStatus};
use xsan_protocol::selection::Patterns;

use super::guests::Selected;
use super::source;
use crate::error::TransferError;
use crate::error::backup::BackupError;
use crate::monitor::Monitor;
use crate::saved::SourceKind;
pub use chains::Chains;

/// The sources of a backup beside those that it names.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// All files of these libvirt pools.
    pub pools: Vec<String>,
    /// All volumes, file systems and buckets whose names begin with one of these.
    pub prefixes: Vec<String>,
    pub all: bool,
    /// The names or UUIDs of whole guests. `all` stands for each one that has a volume.
    pub guests: Vec<String>,
}

impl Selection {
    pub fn patterns(&self) -> Patterns<'_> {
        Patterns { pools: &self.pools, prefixes: &self.prefixes, all: self.all }
    }
}

/// Sources that have got no point, and why.
#[derive(Debug)]
pub struct Unsaved {
    pub sources: Vec<String>,
    pub cause: TransferError,
}

#[derive(Debug, Default)]
pub struct Resolved {
    /// The named sources begin their set, in their order. A guest follows its volumes, and its set follows its templates.
    pub sets: Vec<Vec<String>>,
    pub named: Vec<String>,
    pub chains: Chains,
    pub unsaved: Vec<Unsaved>,
    /// By the names of their sources.
    pub guests: BTreeMap<String, Selected>,
}

/// Sources in the order of their arrival, joined into sets.
#[derive(Default)]
struct Sets {
    indexes: BTreeMap<String, usize>,
    /// Each source, with an earlier one of its set or with itself.
    all: Vec<(String, usize)>,
}

impl Sets {
    /// Returns whether it is new.
    fn add(&mut self, source: &str) -> bool {
        let is_new = !self.indexes.contains_key(source);
        if is_new {
            self.indexes.insert(source.to_owned(), self.all.len());
            self.all.push((source.to_owned(), self.all.len()));
        }
        is_new
    }

    fn first_of(&self, source: &str) -> usize {
        let mut index = self.indexes[source];
        while self.all[index].1 != index {
            index = self.all[index].1;
        }
        index
    }

    /// Adds `other` to the set of `known`. Returns whether it is new.
    fn join(&mut self, known: &str, other: &str) -> bool {
        let is_new = self.add(other);
        let (a, b) = (self.first_of(known), self.first_of(other));
        self.all[a.max(b)].1 = a.min(b);
        is_new
    }

    fn sources(&self) -> Vec<String> {
        self.all.iter().map(|(source, _)| source.clone()).collect()
    }

    fn into_lists(self) -> Vec<Vec<String>> {
        let mut sets = BTreeMap::<usize, Vec<String>>::new();
        self.all
            .iter()
            .for_each(|(source, _)| sets.entry(self.first_of(source)).or_default().push(source.clone()));
        sets.into_values().collect()
    }
}

pub fn is_missing(error: &TransferError) -> bool {
    [Code::VolumeNotFound, Code::FileSystemNotFound, Code::BucketNotFound].contains(&error.code())
}

fn holds(status: &VolumeStatus) -> impl Iterator<Item = &Hold> {
    status.holds.iter().filter_map(|one| one.hold.as_ref()).filter(|hold| !hold.is_lost)
}

fn is_written(status: &VolumeStatus) -> bool {
    holds(status).any(|hold| hold.mode() != HoldMode::Read)
}

/// Whether it takes no snapshots now.
fn is_closed(status: &VolumeStatus) -> bool {
    ["standby", "incomplete"].contains(&status.state.as_str())
}

fn pool_of(status: &VolumeStatus) -> Option<&str> {
    status.volume.as_ref().map(|volume| volume.libvirt_pool.as_str()).filter(|pool| !pool.is_empty())
}

struct Resolver<'a> {
    client: &'a ControlClient,
    monitor: &'a Monitor,
    volumes: BTreeMap<String, VolumeStatus>,
    sets: Sets,
    found: Resolved,
}

/// `is_scheduled`: a named source that is missing does not stop the others.
pub async fn resolve(
    client: &ControlClient,
    monitor: &Monitor,
    (names, selection): (&[String], &Selection),
    is_scheduled: bool,
) -> Result<Resolved, TransferError> {
    let (mut found, mut parents, mut needs_list) = (Resolved::default(), Vec::new(), false);
    for name in names {
        let name = source::in_use(client, monitor, name).await?;
        match source::status(client, &name).await {
            Ok(status) => {
                let is_file = name.contains('/') && SourceKind::of(&name) == SourceKind::Volume;
                needs_list |= is_file || holds(&status).next().is_some() && !is_written(&status);
                parents.extend(pool_of(&status).map(str::to_owned));
            }
            Err(cause) if is_scheduled && is_missing(&cause) => {
                found.unsaved.push(Unsaved { sources: vec![name], cause });
                continue;
            }
            // The backup reports that.
            Err(_) => {}
        }
        found.named.push(name);
    }
    if !needs_list && parents.is_empty() && selection.patterns().is_empty() && selection.guests.is_empty() {
        found.sets.extend(Some(found.named.clone()).filter(|named| !named.is_empty()));
        return Ok(found);
    }
    let listed = client.list_volumes().await?.into_iter();
    let volumes = listed.filter_map(|status| Some((status.volume.as_ref()?.name.clone(), status))).collect();
    let mut resolver = Resolver { client, monitor, volumes, sets: Sets::default(), found };
    resolver.select(selection, &parents).await?;
    let disks = resolver.find_guests(&selection.guests).await?;
    resolver.follow_chains(disks).await;
    resolver.join_disks();
    let (mut sets, found) = (resolver.sets.into_lists(), resolver.found);
    sets.iter_mut().for_each(|set| set.sort_by_key(|source| found.guests.contains_key(source)));
    sets.sort_by_cached_key(|set| !found.chains.templates_below(set).is_empty());
    Ok(Resolved { sets, ..found })
}

impl Resolver<'_> {
    fn files_of<'a>(&'a self, pool: &str) -> impl Iterator<Item = &'a String> + use<'a> {
        let start = format!("{pool}/");
        self.volumes
            .range(start.clone()..)
            .map(|(name, _)| name)
            .take_while(move |name| name.starts_with(&start))
    }

    /// Whether it is the parent of a pool with files, and has no data of its own.
    fn stands_for_files(&self, name: &str) -> bool {
        self.volumes.get(name).is_some_and(|status| {
            status.used_bytes == Some(0)
                && pool_of(status).is_some_and(|pool| self.files_of(pool).next().is_some())
        })
    }

    /// `parents`: the pools of the named sources that are parents.
    async fn select(&mut self, selection: &Selection, parents: &[String]) -> Result<(), TransferError> {
        let mut named = std::mem::take(&mut self.found.named);
        named.retain(|name| !self.stands_for_files(name));
        for name in &named {
            self.sets.add(name);
            self.sets.join(&named[0], name);
        }
        self.found.named = named;
        let mut wanted = Vec::new();
        for pool in &selection.pools {
            if !self.volumes.values().any(|status| pool_of(status) == Some(pool)) {
                let cause = BackupError::PoolMissing { pool: pool.clone() }.into();
                self.found.unsaved.push(Unsaved { sources: vec![format!("libvirt pool {pool}")], cause });
            }
            wanted.extend(self.files_of(pool).cloned());
        }
        if selection.all || !selection.prefixes.is_empty() {
            let mut all = source::stores_and_buckets(self.client).await?;
            all.splice(..0, self.volumes.keys().filter(|name| !self.stands_for_files(name)).cloned());
            for prefix in
                selection.prefixes.iter().filter(|one| !all.iter().any(|name| name.starts_with(*one)))
            {
                self.monitor.warn(format_args!("no name begins with {prefix}"));
            }
            all.retain(|name| selection.patterns().cover(name));
            wanted.extend(all);
        }
        let direct_count = wanted.len();
        wanted.extend(parents.iter().flat_map(|pool| self.files_of(pool)).cloned());
        for (index, name) in wanted.into_iter().enumerate() {
            match self.volumes.get(&name).filter(|status| is_closed(status)) {
                Some(status) => self
                    .monitor
                    .note(format_args!("volume {name} is left out, because it is {}", status.state)),
                None if self.sets.add(&name) && index >= direct_count => {
                    self.found.chains.implicit.extend([name])
                }
                None => {}
            }
        }
        Ok(())
    }

    /// The selected disks of a running guest must fit together.
    fn join_disks(&mut self) {
        let mut firsts = BTreeMap::new();
        for source in self.sets.sources() {
            for hold in self
                .volumes
                .get(&source)
                .into_iter()
                .flat_map(holds)
                .filter(|one| one.mode() != HoldMode::Read)
            {
                self.sets.join(firsts.entry(&hold.uuid).or_insert_with(|| source.clone()), &source);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_keep_the_order_of_their_sources() {
        let mut sets = Sets::default();
        assert!(["a", "b", "c", "d"].iter().all(|source| sets.add(source)));
        assert!(!sets.join("d", "b") && sets.join("c", "e") && !sets.join("e", "a"));
        assert_eq!(sets.into_lists(), [&["a", "c", "e"][..], &["b", "d"]]);
    }
}
