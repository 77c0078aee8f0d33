//! One open file, shared by its handles: its extents, and reads.
//!
//! Invariant: a read counts only if the file has lost no extent meanwhile. So a beat can confirm a cut at once.

use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use futures::future::try_join_all;
use xsan_meta_core::Call;
use xsan_meta_core::limits::PAGE;
use xsan_meta_core::proto::{FileContent, GetContent, Inode};
use xsan_protocol::error::Code;
use xsan_protocol::mutation::Mutation;

use super::OnChange;
use super::map::Piece;
use super::mapping::Mapping;
use super::runs::overlay;
use super::state::State;
use crate::session::Session;
use crate::{Result, lock};

pub struct Open {
    pub inode: u64,
    pub session: Arc<Session>,
    pub on_change: OnChange,
    /// It still had a name when it was opened. So the service keeps it until it is closed.
    pub is_protected: AtomicBool,
    state: Mutex<State>,
    pub mapping: Mapping,
    /// Held by each change of the content, and while the delegation comes or goes. It is taken before `flushing`.
    pub writing: tokio::sync::Mutex<()>,
    /// Held while writes go to the volume or to the service.
    pub flushing: tokio::sync::Mutex<()>,
}

/// Sends a change of delegations, locks or extents. Without an answer their state is unknown, so the session ends.
pub async fn decide<C: Call>(session: &Arc<Session>, call: C) -> Result<C::Output> {
    let result = session.call(None, call).await;
    if result.as_ref().is_err_and(|refusal| refusal.reason() == Code::Timeout) {
        session.end();
    }
    result
}

/// The sources of a read.
struct Plan {
    range: Range<u64>,
    pieces: Vec<Piece>,
    /// Data in memory. Later pieces replace earlier ones.
    newer: Vec<(u64, Bytes)>,
    generation: u64,
}

impl State {
    /// Fails with the first offset whose extents are not known.
    fn plan(&self, offset: u64, length: u64) -> std::result::Result<Plan, u64> {
        let range = offset..offset.saturating_add(length).min(self.size_bytes).max(offset);
        let pieces = self.map.pieces(range.clone())?;
        let inline = range.start..range.end.min(self.inline.len() as u64);
        let mut newer = Vec::new();
        if !inline.is_empty() {
            newer.push((inline.start, self.inline.slice(inline.start as usize..inline.end as usize)));
        }
        newer.extend(self.flying.iter().flat_map(|runs| runs.within(range.clone())));
        newer.extend(self.dirty.within(range.clone()));
        Ok(Plan { range, pieces, newer, generation: self.generation })
    }
}

impl Open {
    pub fn new(session: Arc<Session>, inode: u64, on_change: OnChange) -> Self {
        let state = Mutex::new(State::new(session.id, Arc::clone(&session.files.dirty_bytes)));
        Self {
            inode,
            session,
            on_change,
            is_protected: AtomicBool::new(false),
            state,
            mapping: Mapping::default(),
            writing: Default::default(),
            flushing: Default::default(),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub fn adopt(&self, inode: &Inode) {
        if self.state().adopt(inode) {
            (self.on_change)(self.inode);
        }
    }

    /// Fetches the extents from `offset` on.
    pub async fn load(&self, offset: u64) -> Result<Inode> {
        let offset = offset / PAGE * PAGE;
        let content = self.session.call(None, GetContent { inode: self.inode, offset }).await?;
        let inode = content.inode.clone().unwrap_or_default();
        self.adopt(&inode);
        self.state().learn(offset, content);
        Ok(inode)
    }

    pub fn on_delegation(&self, content: FileContent) {
        self.adopt(&content.inode.clone().unwrap_or_default());
        let mut state = self.state();
        (state.has_delegation, state.is_tail_clean) = (true, false);
        state.learn(0, content);
    }

    /// Calls `look` until the state has the extents that it asks for.
    pub async fn with_extents<T>(&self, look: impl Fn(&State) -> std::result::Result<T, u64>) -> Result<T> {
        loop {
            let found = look(&self.state());
            match found {
                Ok(found) => return Ok(found),
                Err(unknown) => drop(self.load(unknown).await?),
            }
        }
    }

    /// Returns the first piece of a range. A page with inline content counts as a piece with data.
    pub async fn first_piece(&self, range: Range<u64>) -> Result<(Range<u64>, bool)> {
        self.with_extents(|state| {
            let (piece, address) = state.map.first(range.clone()).ok_or(range.start)?;
            let is_inline = piece.start < PAGE && !state.inline.is_empty();
            Ok(if is_inline { (piece.start..piece.end.min(PAGE), true) } else { (piece, address.is_some()) })
        })
        .await
    }

    pub async fn read(&self, offset: u64, length: u64) -> Result<Bytes> {
        loop {
            if let Ok(_idle) = self.flushing.try_lock() {
                self.state().limit_map();
            }
            self.session.check_alive()?;
            let plan = self.with_extents(|state| state.plan(offset, length)).await?;
            let read = async |(range, address): (&Range<u64>, u64)| {
                Result::Ok((
                    range.start,
                    self.session.read_bytes((address..address + (range.end - range.start)).into()).await?,
                ))
            };
            let stored = plan.pieces.iter().filter_map(|(range, address)| Some((range, (*address)?)));
            let mut parts = try_join_all(stored.map(read).collect::<Vec<_>>()).await?;
            if self.state().generation != plan.generation && !Mutation::ReadUnchecked.is_on() {
                continue;
            }
            parts.extend(plan.newer);
            let length = (plan.range.end - offset) as usize;
            if let Some((_, whole)) = parts.pop_if(|(_, data)| data.len() == length) {
                return Ok(whole);
            }
            let mut buffer = vec![0; length];
            overlay(&mut buffer, offset, parts);
            return Ok(buffer.into());
        }
    }
}
