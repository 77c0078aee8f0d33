//! Keeps the node's files in step with the roster of the cluster state.
//!
//! Invariants
//! - The node's key is durable before the cluster learns of it.
//! - The file never gets an older roster. It may be ahead of the state, which cannot arrive without it:
//!   a node that has missed the join of the present leader would refuse that leader for ever.

use std::io;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};
use xsan_control_raft::peer::answer_in_time;
use xsan_protocol::proto::change_roster::Change;
use xsan_protocol::proto::{self, NodeKey, Roster, Stage};
use xsan_trust::Key;

use super::{Security, client_of, command};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// A node that gets no lease for this long asks the others for news.
const SILENCE_MAX: Duration = Duration::from_secs(1);

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

impl Security {
    /// Follows the cluster state. Never returns.
    pub async fn keep(self) {
        let mut state = self.handle.watch_state();
        loop {
            let roster = state.borrow_and_update().roster().clone();
            let version = roster.version;
            let is_done = self.step(roster).await.unwrap_or_else(|error| {
                let path = self.directory().path().display().to_string();
                xsan_common::warn_limited!(path, "the node cannot follow the cluster's keys: {error}");
                false
            });
            let changed = state.wait_for(|state| state.roster().version != version);
            let wait = if is_done { Duration::MAX } else { RETRY_INTERVAL };
            if timeout(wait, changed).await.is_ok_and(|changed| changed.is_err()) {
                return std::future::pending().await;
            }
        }
    }

    /// Returns whether nothing is left to do for this roster.
    async fn step(&self, roster: Roster) -> io::Result<bool> {
        let node = self.handle.node().0;
        if self.trust.view().key().is_none() {
            if roster.stage() == Stage::Open {
                return Ok(true);
            } else if roster.node(node).is_some() {
                return Err(io::Error::other("the cluster has a key for this node, but the node has none"));
            }
            let (directory, first) = (self.directory(), roster.clone());
            if !directory.exists()? {
                blocking(move || directory.create(&Key::generate(), &first, None)).await?;
            }
        }
        self.save(roster).await?;
        let view = self.trust.view();
        let (roster, key) = (&view.roster, view.key().expect("`save` has read it").fingerprint());
        match roster.node(node) {
            Some(entry) if entry.key != key => {
                return Err(io::Error::other("the cluster has another key for this node"));
            }
            None if roster.stage() == Stage::Enrolling => {
                let own = NodeKey { node, key, ..NodeKey::default() };
                return Ok(self.handle.propose(command(Change::Enrol(own))).await.is_ok());
            }
            _ => {}
        }
        let mut is_done = true;
        if roster.stage() == Stage::Switching {
            let sealed = self.beats.nodes();
            for other in roster.nodes.iter().filter(|other| !sealed.contains(&other.node)) {
                self.beats.agree_with(other.node);
                is_done = false;
            }
        }
        for authority in roster.authority.iter().chain(&roster.next_authority) {
            is_done &= self.directory().authority(&authority.key).is_some()
                || self.fetch_authority(&authority.key).await?;
        }
        self.trust.refresh();
        Ok(is_done)
    }

    /// Uses a roster at once, and saves it. Only then is the key of a replaced authority deleted.
    async fn save(&self, roster: Roster) -> io::Result<()> {
        let _saving = self.saving.lock().await;
        let (version, directory) = (roster.version, self.directory());
        if version <= *self.saved.borrow() {
            return Ok(());
        }
        self.trust.use_roster(roster.clone())?;
        blocking(move || {
            let earlier =
                directory.roster().ok().filter(|earlier| earlier.authority_key() != roster.authority_key());
            directory.save_roster(&roster)?;
            earlier.map_or(Ok(()), |earlier| directory.remove_authority(earlier.authority_key()))
        })
        .await?;
        self.saved.send_replace(version);
        Ok(())
    }

    /// Asks all nodes, and takes the first answer. Returns whether there was one.
    async fn fetch_authority(&self, fingerprint: &str) -> io::Result<bool> {
        let ask = async |node: &NodeKey| {
            let request = proto::FetchAuthorityRequest { key: fingerprint.to_owned() };
            let reply =
                answer_in_time(client_of(&self.channels, node).ok_or(())?.fetch_authority(request)).await;
            Key::from_pem(&reply.ok_or(())?.private_key)
                .filter(|key| key.fingerprint() == fingerprint)
                .ok_or(())
        };
        let view = self.trust.view();
        let asked: Vec<_> = view.roster.nodes.iter().map(|node| Box::pin(ask(node))).collect();
        if asked.is_empty() {
            return Ok(false);
        }
        let Ok((key, _)) = futures::future::select_ok(asked).await else { return Ok(false) };
        self.save_authority(key).await.map(|()| true)
    }

    /// Makes the key of an authority durable on this node.
    pub async fn save_authority(&self, key: Key) -> io::Result<()> {
        let directory = self.directory();
        blocking(move || directory.save_authority(&key)).await
    }

    /// While the node gets no lease, asks the others for a newer roster, and whether it was removed. Never returns.
    pub async fn end_isolation(self) {
        loop {
            sleep(SILENCE_MAX).await;
            let view = self.trust.view();
            if !view.roster.dials_tls() || self.beats.take_granted() {
                continue;
            }
            let ask = async |node: &NodeKey| {
                self.beats.agree_with(node.node);
                let request = proto::FetchRosterRequest { known: view.roster.version };
                answer_in_time(client_of(&self.channels, node)?.fetch_roster(request)).await?.roster
            };
            let newest = join_all(view.roster.nodes.iter().map(ask)).await.into_iter().flatten();
            if let Some(roster) = newest.max_by_key(|roster| roster.version)
                && let Err(error) = self.save(roster).await
            {
                xsan_common::warn_limited!("the roster of another node is not saved: {error}");
            }
        }
    }
}
