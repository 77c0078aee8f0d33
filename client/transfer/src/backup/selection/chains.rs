//! Finds the backing files and the overlays of the selected sources.
//!
//! libvirt knows the chain of a running guest, whose file no other client can open. Without libvirt, the guest's holds stand
//! for it. Other files show their headers. Afterwards, the header in each snapshot decides whether its point is whole.
//!
//! A *template* is a volume that a selected guest and another one only read. It has a set of its own, which comes first.
//! So it is saved once, and each of its guests is frozen alone, and fails alone.
//!
//! Invariant: a guest can write any header to a raw disk. So only a known overlay leads into another pool.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use xsan_client::overlay::{Need, find_in_pools, may_be_image, need_of};
use xsan_client::{ControlClient, OpenVolume};
use xsan_protocol::proto::{CapturedGuest, HoldMode};

use super::{Resolver, holds, is_closed, is_written};
use crate::error::TransferError;

const HEADERS_AT_ONCE: usize = 8;
/// A file that does not answer must not delay the others for long.
const HEADER_WAIT: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub struct Chains {
    /// The sources that each overlay or guest builds on.
    bases: BTreeMap<String, BTreeSet<String>>,
    /// Whether libvirt has a file as a raw disk.
    is_raw: BTreeMap<String, bool>,
    /// The overlays outside the cluster, by their backing files.
    outside: BTreeMap<String, String>,
    /// The sources that only another one has brought into the backup.
    pub implicit: BTreeSet<String>,
    /// Those of them that are overlays on top of it.
    pub brought: BTreeSet<String>,
    /// The names of the guests that have each volume.
    users: BTreeMap<String, BTreeSet<String>>,
    pub templates: BTreeSet<String>,
}

/// The source that a file builds on, and the part of its disk that its set lacks.
type Needs = (Option<String>, Option<String>);

/// Returns the file that an image needs, in words and as the name that it would have in a pool.
async fn read_need(
    client: &ControlClient,
    name: &str,
) -> Result<Option<(String, Option<String>)>, TransferError> {
    let disk = OpenVolume::open(client, name).await?;
    let need = need_of(&disk).await;
    disk.close().await;
    let Some(need) = need? else { return Ok(None) };
    let file = if let Need::Backing(path) = &need { find_in_pools(name, path).await } else { None };
    Ok(Some((need.describe(), file)))
}

impl Chains {
    fn may_be_overlay(&self, source: &str) -> bool {
        self.is_raw.get(source).map_or_else(|| may_be_image(source), |is_raw| !is_raw && source.contains('/'))
    }

    /// All volumes that these sources build on.
    pub fn below<'a>(&'a self, sources: &'a [String]) -> Vec<String> {
        let (mut all, mut index) = (Vec::from_iter(sources), 0);
        while let Some(source) = all.get(index) {
            let bases = self.bases.get(*source).into_iter().flatten();
            all.extend(Vec::from_iter(bases.filter(|base| !all.contains(base))));
            index += 1;
        }
        all.drain(sources.len()..).cloned().collect()
    }

    /// The volumes of earlier sets that a set needs.
    pub fn templates_below(&self, set: &[String]) -> Vec<String> {
        self.below(set).into_iter().filter(|volume| self.templates.contains(volume)).collect()
    }

    /// Whether several guests have a volume.
    pub fn is_shared(&self, volume: &str) -> bool {
        self.users.get(volume).is_some_and(|guests| guests.len() > 1)
    }

    /// The overlays and guests whose points need that of a source, without those that it has brought.
    pub fn needed_by(&self, source: &str, all: &[String]) -> Vec<String> {
        let needs = |other: &&String| self.bases.get(*other).is_some_and(|bases| bases.contains(source));
        all.iter().filter(needs).filter(|other| !self.brought.contains(*other)).cloned().collect()
    }

    /// Checks the snapshot of a source, and those of its backing files, against its set.
    pub async fn needs(
        &self,
        client: &ControlClient,
        snapshot: &str,
        set: &[String],
    ) -> Result<Needs, TransferError> {
        let (source, own) = snapshot.split_once('@').unwrap_or((snapshot, ""));
        // Headers may name each other.
        let mut chain = vec![source.to_owned()];
        while let Some(file) = chain.last().filter(|file| self.may_be_overlay(file))
            && let Some((words, base)) = read_need(client, &format!("{file}@{own}")).await?
        {
            match base.filter(|base| set.contains(base)) {
                Some(base) if chain.contains(&base) => break,
                Some(base) => chain.push(base),
                None if chain.len() == 1 => return Ok((None, Some(words))),
                None => return Ok((Some(chain[1].clone()), Some(format!("what {file} needs, {words}")))),
            }
        }
        Ok((chain.get(1).cloned(), self.outside.get(source).cloned()))
    }
}

impl Resolver<'_> {
    fn is_only_read(&self, name: &str) -> bool {
        self.volumes.get(name).is_some_and(|status| holds(status).next().is_some() && !is_written(status))
    }

    /// Learns the chains of all guests.
    async fn ask_guests(&mut self) {
        // A tenant may not ask, and a host may be silent. Then only the holds are known.
        let guests = self.client.list_guests().await.map(|reply| reply.guests).unwrap_or_default();
        let chains = &mut self.found.chains;
        for (guest, disk) in guests.iter().flat_map(|guest| guest.disks.iter().map(move |disk| (guest, disk)))
        {
            chains.is_raw.insert(disk.volume.clone(), disk.format == "raw");
            for volume in disk.backing.iter().chain([&disk.volume]) {
                chains.users.entry(volume.clone()).or_default().insert(guest.name.clone());
            }
            for (above, base) in std::iter::once(&disk.volume).chain(&disk.backing).zip(&disk.backing) {
                if above.is_empty() {
                    chains.outside.insert(
                        base.clone(),
                        format!("the overlay of disk {} of guest {}", disk.target, guest.name),
                    );
                } else {
                    chains.bases.entry(above.clone()).or_default().insert(base.clone());
                }
            }
        }
        let mut others = BTreeMap::<_, [Vec<&String>; 2]>::new();
        for (name, status) in &self.volumes {
            for hold in holds(status).filter(|hold| guests.iter().all(|guest| guest.name != hold.guest)) {
                others.entry((&hold.guest, &hold.uuid)).or_default()
                    [usize::from(hold.mode() != HoldMode::Read)]
                .push(name);
            }
        }
        for ((guest, _), [read, written]) in others {
            for name in read.iter().filter(|_| written.is_empty()) {
                chains.outside.insert((*name).clone(), format!("any overlay that guest {guest} has on it"));
            }
            for name in written {
                if chains.may_be_overlay(name) {
                    chains.bases.entry(name.clone()).or_default().extend(read.iter().copied().cloned());
                }
            }
        }
    }

    /// The backing file that the header of a file names, if the file can be opened.
    async fn base_in_header(&self, file: &str) -> Option<String> {
        let chains = &self.found.chains;
        let status = self.volumes.get(file).filter(|_| chains.may_be_overlay(file))?;
        if is_closed(status) || is_written(status) || status.used_bytes == Some(0) {
            return None;
        }
        let read = tokio::time::timeout(HEADER_WAIT, read_need(self.client, file)).await;
        let Ok(Ok(need)) = read else {
            self.monitor
                .note(format_args!("{file} cannot be read now, so it is not known whether it is an overlay"));
            return None;
        };
        let is_known =
            chains.is_raw.contains_key(file) || chains.bases.contains_key(file) || file.ends_with(".qcow2");
        let is_near = |base: &String| base.split('/').next() == file.split('/').next();
        need?.1.filter(|base| self.volumes.contains_key(base) && (is_known || is_near(base)))
    }

    async fn read_headers(&mut self, mut files: Vec<String>, read: &mut BTreeSet<String>) {
        files.retain(|file| read.insert(file.clone()));
        for some in files.chunks(HEADERS_AT_ONCE) {
            let bases = join_all(Vec::from_iter(some.iter().map(|file| self.base_in_header(file)))).await;
            for (file, base) in some.iter().zip(bases) {
                self.found.chains.bases.entry(file.clone()).or_default().extend(base);
            }
        }
    }

    /// Follows the images of the selected guests to the ends of their chains.
    async fn find_templates(&mut self, guests: &[(String, CapturedGuest)], read: &mut BTreeSet<String>) {
        let mut written = BTreeSet::new();
        for (source, guest) in guests {
            let source = std::slice::from_ref(source);
            let images = guest.images.iter().map(|image| image.volume.clone());
            self.found.chains.bases.insert(source[0].clone(), images.collect());
            written.extend(guest.images.iter().filter(|image| image.is_written).map(|image| &image.volume));
            while !self.found.chains.below(source).iter().all(|volume| read.contains(volume)) {
                self.read_headers(self.found.chains.below(source), read).await;
            }
            for volume in self.found.chains.below(source) {
                self.found.chains.users.entry(volume).or_default().insert(guest.name.clone());
            }
        }
        let chains = &mut self.found.chains;
        let mut all = chains.below(&Vec::from_iter(guests.iter().map(|(source, _)| source.clone())));
        all.retain(|volume| {
            chains.is_shared(volume)
                && !written.contains(volume)
                && self.volumes.get(volume).is_some_and(|status| !is_written(status))
        });
        chains.templates.extend(all);
    }

    /// Adds the overlays of the selected sources, then the guests, and then the backing files of all.
    /// Other overlays of those stay out.
    pub(super) async fn follow_chains(&mut self, guests: Vec<(String, CapturedGuest)>) {
        let (mut next, mut read) = (self.sets.sources(), BTreeSet::new());
        next.retain(|name| {
            self.volumes.contains_key(name) && (name.contains('/') || self.is_only_read(name))
        });
        if next.is_empty() && guests.is_empty() {
            return;
        }
        self.ask_guests().await;
        self.find_templates(&guests, &mut read).await;
        // A file that a guest writes has no overlay.
        if next.iter().any(|name| !is_written(&self.volumes[name])) {
            self.read_headers(self.volumes.keys().cloned().collect(), &mut read).await;
        }
        let mut overlays = BTreeMap::<String, Vec<String>>::new();
        for (file, bases) in
            self.found.chains.bases.iter().filter(|(file, _)| self.volumes.contains_key(*file))
        {
            bases.iter().for_each(|base| overlays.entry(base.clone()).or_default().push(file.clone()));
        }
        while let Some(base) = next.pop() {
            for overlay in overlays.remove(&base).unwrap_or_default() {
                if self.bring(&base, &overlay, "an overlay") {
                    self.found.chains.brought.insert(overlay.clone());
                    next.push(overlay);
                }
            }
        }
        for (source, guest) in guests {
            self.add_guest(source, guest);
        }
        next = self.sets.sources();
        while !next.is_empty() {
            self.read_headers(next.clone(), &mut read).await;
            for file in std::mem::take(&mut next) {
                for base in self.found.chains.bases.get(&file).cloned().unwrap_or_default() {
                    if self.volumes.contains_key(&base) && self.bring(&file, &base, "a backing file") {
                        next.push(base);
                    }
                }
            }
        }
    }

    /// Adds `other` to the set of a source, unless only one of them is a template. Returns whether it is new in the backup.
    pub(super) fn join(&mut self, source: &str, other: &str) -> bool {
        let templates = &self.found.chains.templates;
        let is_new = match templates.contains(source) == templates.contains(other) {
            true => self.sets.join(source, other),
            false => self.sets.add(other),
        };
        self.found.chains.implicit.extend(is_new.then(|| other.to_owned()));
        is_new
    }

    /// Like `join`, with a note.
    fn bring(&mut self, source: &str, other: &str, relation: &str) -> bool {
        let is_new = self.join(source, other);
        if is_new {
            self.monitor.note(format_args!("{other} is {relation} of {source}, and is saved with it"));
        }
        is_new
    }
}
