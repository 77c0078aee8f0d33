//! Brings the writes of an open file to the volume, and then to the service.
//!
//! Existing pages are overwritten in place. Holes get their extents only now, so that small writes share large ones.
//! A failure loses the writes that it meets. The state keeps its reason, and each handle reports it.
//!
//! Invariant: the service learns a size or an extent only when its data is on stable media.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use xsan_meta_core::limits::{LARGE_BYTES, PAGE, PUBLISH_EXTENTS_MAX};
use xsan_meta_core::proto::{FileExtent, GetQuota, Publish, Refusal, SetInode};
use xsan_protocol::error::Code;

use super::map::Piece;
use super::open::{Open, decide};
use super::room::Need;
use super::runs::{Runs, overlay};
use super::state::State;
use crate::Result;
use crate::session::Reservation;

/// Writes of one file in flight.
const DEPTH: usize = 32;

/// The result of a flush.
enum Placed {
    Inline(Bytes),
    /// The new extents.
    Extents(Vec<FileExtent>),
}

/// The pages of a range that its data does not cover completely, from the first to the last.
fn uncovered(range: &Range<u64>, data: &[(u64, Bytes)]) -> Option<Range<u64>> {
    let ends = [range.start].into_iter().chain(data.iter().map(|(at, data)| at + data.len() as u64));
    let starts = data.iter().map(|(at, _)| *at).chain([range.end]);
    let gaps = ends.zip(starts).filter(|(end, start)| end < start);
    let (first, last) = gaps.reduce(|(first, _), (_, last)| (first, last))?;
    Some(first / PAGE * PAGE..last.next_multiple_of(PAGE))
}

impl Open {
    fn fail(&self, refusal: Refusal) {
        if refusal.reason() == Code::StorageFull {
            self.session.files.room.on_refused();
        }
        if self.state().trial.is_none() {
            tracing::warn!(code = refusal.code, inode = self.inode, "writes are lost: {refusal}");
            self.session.on_writes_lost(self.inode, &refusal);
        }
        self.state().fail(refusal);
        (self.on_change)(self.inode);
    }

    /// Starts a flush in the background, unless one waits for its turn.
    pub fn flush_soon(self: &Arc<Self>) {
        self.queue(false);
    }

    /// The same for the publication of all writes.
    pub fn publish_soon(self: &Arc<Self>) {
        let has_changes = |state: &State| state.modified.is_some() || state.deferred.is_some();
        if has_changes(&self.state()) {
            self.queue(true);
        }
    }

    fn queue(self: &Arc<Self>, publishes: bool) {
        // A steady writer always has a flush waiting, and must still publish.
        if std::mem::replace(&mut self.state().is_queued[usize::from(publishes)], true) {
            return;
        }
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let _flushing = this.flushing.lock().await;
            this.state().is_queued[usize::from(publishes)] = false;
            this.flush_held().await;
            if publishes {
                this.publish_held(false).await;
            }
        });
    }

    /// Puts the writes so far on stable media.
    pub async fn flush(&self) {
        let begun = self.state().flushes_begun;
        let _flushing = self.flushing.lock().await;
        // A flush that began meanwhile had these writes. Another one would carry only a few newer ones.
        if self.state().flushes_ended <= begun {
            self.flush_held().await;
        }
    }

    /// Makes the writes so far stable, and visible to other clients.
    pub async fn publish(&self) {
        let _flushing = self.flushing.lock().await;
        self.flush_held().await;
        self.publish_held(false).await;
    }

    /// Keeps a change of attributes for the next publication, if it may. Otherwise the caller sends it.
    pub async fn defer(&self, set: SetInode) -> bool {
        // A write that is published later would replace the time.
        let follows = |state: &State| set.modified.is_some() || state.deferred.is_some();
        let is_concerned = |state: &State| state.may_defer(&set) || follows(state);
        if !is_concerned(&self.state()) {
            return false;
        }
        let _flushing = self.flushing.lock().await;
        if let Some(mut state) = Some(self.state()).filter(|state| state.may_defer(&set)) {
            state.defer(set, crate::now());
            return true;
        }
        self.flush_held().await;
        self.publish_held(false).await;
        false
    }

    /// Publishes all writes, and releases the delegation.
    pub async fn give_up(&self) {
        let (_writing, _flushing) = (self.writing.lock().await, self.flushing.lock().await);
        self.flush_held().await;
        if self.state().has_only_delegation() {
            self.session.files.release_delegation(&self.session, self.inode).await;
            self.state().has_delegation = false;
        }
        // A refused publication keeps the delegation. The second one has no writes.
        for _ in 0..2 {
            if self.state().has_delegation {
                self.publish_held(true).await;
            }
        }
        self.state().has_delegation = false;
    }

    async fn flush_held(&self) {
        let (runs, size_bytes, modified, number) = {
            let mut state = self.state();
            if !std::mem::take(&mut state.has_news) {
                return;
            }
            let runs = Arc::new(state.dirty.take());
            state.flying = Some(Arc::clone(&runs));
            state.flushes_begun += 1;
            (runs, state.size_bytes, state.modified, state.flushes_begun)
        };
        let placed = match self.write_runs(&runs, size_bytes).await {
            Ok(placed) => placed,
            Err(refusal) => return self.fail(refusal),
        };
        let state = &mut *self.state();
        state.flushes_ended = number;
        match placed {
            Placed::Inline(bytes) => (state.inline, state.stored.has_inline) = (bytes, true),
            Placed::Extents(extents) => {
                if extents.first().is_some_and(|first| first.offset == 0) {
                    (state.inline, state.stored.has_inline) = (Bytes::new(), false);
                }
                extents.iter().for_each(|extent| state.map.insert(*extent));
                state.stored.extents.extend(extents);
            }
        }
        (state.flying, state.stored.size_bytes, state.stored.modified) = (None, size_bytes, modified);
    }

    async fn write_runs(&self, runs: &Runs, size_bytes: u64) -> Result<Placed> {
        let mut pieces = Vec::new();
        for span in runs.spans() {
            pieces.extend(self.with_extents(|state| state.map.pieces(span.clone())).await?);
        }
        let inline = self.state().inline.clone();
        if size_bytes <= PAGE && pieces == [(0..PAGE, None)] {
            let mut bytes = inline.to_vec();
            bytes.resize(size_bytes as usize, 0);
            overlay(&mut bytes, 0, runs.within(0..size_bytes));
            return Ok(Placed::Inline(bytes.into()));
        }
        let reservation = Reservation::new(Arc::clone(&self.session));
        let targets = place(&reservation, pieces).await?;
        let writes: Vec<_> = targets
            .iter()
            .map(|(target, is_new)| self.write_pages(runs, *target, is_new.then_some(&inline)))
            .collect();
        // Even after an error, each write ends here. The reservation gives its extents back only then.
        let results: Vec<_> = stream::iter(writes).buffer_unordered(DEPTH).collect().await;
        results.into_iter().collect::<Result<()>>()?;
        drop(reservation.take_written());
        for (_, is_new) in &targets {
            self.session.files.room.on_met(if *is_new { Need::NewPages } else { Need::OldPages });
        }
        let mut extents: Vec<FileExtent> = Vec::new();
        for (new, _) in targets.into_iter().filter(|(_, is_new)| *is_new) {
            match extents.last_mut().filter(|last| last.is_continued_by(new)) {
                Some(last) => last.length += new.length,
                None => extents.push(new),
            }
        }
        Ok(Placed::Extents(extents))
    }

    /// `inline` is given for new pages. The other bytes of existing ones come from the volume.
    async fn write_pages(&self, runs: &Runs, target: FileExtent, inline: Option<&Bytes>) -> Result<()> {
        let range = target.offset..target.end();
        let data: Vec<_> = runs.within(range.clone()).collect();
        if let [(_, whole)] = &data[..]
            && whole.len() as u64 == target.length
        {
            return self.session.write(target.address, whole).await;
        }
        let older = match (inline, uncovered(&range, &data)) {
            (Some(inline), _) => (range.start == 0).then(|| (0, inline.clone())),
            (None, Some(pages)) => {
                Some((pages.start, self.session.read(target.within(pages).place()).await?))
            }
            (None, None) => None,
        };
        let mut buffer = vec![0; target.length as usize];
        overlay(&mut buffer, range.start, older.into_iter().chain(data));
        self.session.write(target.address, &buffer).await
    }

    async fn publish_held(&self, releases_delegation: bool) {
        self.publish_once(releases_delegation).await;
        // A deferred change outlasts the refusal of the writes.
        if self.state().deferred.is_some() {
            self.publish_once(releases_delegation).await;
            self.state().deferred = None;
        }
    }

    async fn publish_once(&self, releases_delegation: bool) {
        let (mut stored, mut inline, change) = {
            let state = self.state();
            let inline = state.stored.has_inline.then(|| state.inline.clone());
            (state.stored.clone(), inline, state.deferred)
        };
        if stored.modified.is_none() && change.is_none() && !releases_delegation {
            return;
        }
        stored.extents.sort_unstable_by_key(|extent| extent.offset);
        loop {
            let extents: Vec<_> =
                stored.extents.drain(..stored.extents.len().min(PUBLISH_EXTENTS_MAX)).collect();
            let from = extents.first().map_or(0, |first| first.offset);
            let is_last = stored.extents.is_empty();
            let end = extents.last().filter(|_| !is_last).map_or(u64::MAX, |last| last.end());
            let publish = Publish {
                inode: self.inode,
                extents,
                inline: inline.take(),
                size_bytes: stored.size_bytes.min(end).max(self.state().inode.size_bytes),
                modified: stored.modified,
                releases_token: releases_delegation && is_last,
                // Other clients never see the content without it.
                change,
            };
            let takes_space = publish.inline.is_some() || !publish.extents.is_empty();
            match decide(&self.session, publish).await {
                Ok(inode) => {
                    if takes_space {
                        self.session.files.room.on_met(Need::Database);
                    }
                    self.state().on_published(inode, is_last, releases_delegation);
                    if is_last {
                        return;
                    }
                }
                Err(refusal) => {
                    let mut refused = self.state().drop_stored();
                    refused.retain(|extent| extent.offset >= from);
                    self.session.discard(refused.into_iter().map(FileExtent::place));
                    // A release without writes loses nothing.
                    if stored.modified.is_some() || change.is_some() {
                        self.fail(refusal.clone());
                    }
                    // A directory above it may have got its first quota.
                    if refusal.reason() == Code::QuotaExceeded
                        && let Ok(quota) = self.session.call(None, GetQuota { inode: self.inode }).await
                    {
                        self.state().inode.quota = quota.directory;
                    }
                    return;
                }
            }
        }
    }
}

/// Gives each hole among the pieces its extents. Returns all places, each with whether it is new.
async fn place(reservation: &Arc<Reservation>, pieces: Vec<Piece>) -> Result<Vec<(FileExtent, bool)>> {
    let holes = pieces.iter().filter(|(_, address)| address.is_none());
    let mut missing: u64 = holes.map(|(range, _)| range.end - range.start).sum();
    let (is_large, mut targets) = (missing >= LARGE_BYTES, Vec::new());
    for (mut range, address) in pieces {
        while !range.is_empty() {
            let (offset, bytes) = (range.start, range.end - range.start);
            let place = match address {
                Some(address) => (address..address + bytes).into(),
                None if is_large => reservation.next_large(bytes, missing - bytes).await?,
                None => reservation.next_small(bytes).await?,
            };
            missing -= if address.is_none() { place.length } else { 0 };
            range.start += place.length;
            targets.push((
                FileExtent { offset, length: place.length, address: place.offset },
                address.is_none(),
            ));
        }
    }
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A flush reads these pages first. If one were missing, the flush would destroy its old bytes.
    #[test]
    fn every_page_with_a_gap_is_uncovered() {
        for (written, expected) in [
            (&[(4096, 16384)][..], None),
            (&[(4096, 5000), (5000, 16384)], None),
            (&[(4097, 16384)], Some(4096..8192)),
            (&[(4096, 16383)], Some(12288..16384)),
            (&[(4096, 9000), (9001, 16384)], Some(8192..12288)),
            (&[(4097, 16383)], Some(4096..16384)),
        ] {
            let data =
                written.iter().map(|&(start, end)| (start, Bytes::from(vec![1; (end - start) as usize])));
            assert_eq!(uncovered(&(4096..16384), &Vec::from_iter(data)), expected, "{written:?}");
        }
    }
}
