//! An open volume or snapshot that outlasts the failure of its node.
//!
//! Requests run on a [`Disk`]. After its connection is lost, `connect` opens another one, and they are sent again.
//!
//! Invariants
//! - No request is sent on a new connection while an unanswered change of the old one can still be carried out.
//! - A flush succeeds only if all changes that were answered before it are on stable media.
//!   A flush covers the changes of all connections. But a lost connection may mean that hosts have lost power.
//!   So after one, the flush also checks that no host has booted since the oldest unflushed change.

mod changes;
mod connect;
mod error;
mod link;

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;
use xsan_protocol::proto::Node;
use xsan_protocol::units::SECTOR_SIZE;

use crate::control::ControlClient;
use crate::disk::{DISK_REQUEST_MAX, Disk, DiskError, Extent};
pub use changes::{ChangedExtents, Readable};
use connect::{Connector, RECONNECT_WAIT};
pub use error::VolumeError;
use link::Link;

/// Longest range of one request that carries no data.
const RANGE_MAX: u64 = 1 << 30;

/// An open volume or snapshot. Clones share its connection, and any number of requests may be in flight.
///
/// Offsets and lengths are multiples of 512. Requests that are in flight together have no order.
#[derive(Clone)]
pub struct OpenVolume {
    shared: Arc<Shared>,
}

struct Shared {
    name: String,
    size_bytes: u64,
    control: ControlClient,
    connector: tokio::sync::Mutex<Connector>,
    unflushed: Mutex<Unflushed>,
}

/// The changes that were answered and are not known to be on stable media.
#[derive(Default)]
struct Unflushed {
    /// Counts the answered changes.
    count: u64,
    /// For each connection with such changes, oldest first.
    connections: Vec<Written>,
}

struct Written {
    /// The nodes when the connection was opened. The pointer identifies the connection.
    nodes: Arc<Vec<Node>>,
    /// `Unflushed::count` after its last change.
    count: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    None,
    Unflushed,
    Stable,
}

impl fmt::Debug for OpenVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenVolume").field("name", &self.shared.name).finish_non_exhaustive()
    }
}

impl OpenVolume {
    /// Opens `VOLUME`, `VOLUME@SNAPSHOT` or `VOLUME~OWNER` through the first node that answers.
    pub async fn open(control: &ControlClient, export: &str) -> Result<Self, VolumeError> {
        Self::open_since(control, export, None).await
    }

    /// Like [`OpenVolume::open`]. With `since`, the full name of a snapshot, extents also show the changes since then.
    pub async fn open_since(
        control: &ControlClient,
        export: &str,
        since: Option<&str>,
    ) -> Result<Self, VolumeError> {
        let (connector, size_bytes) = Connector::open(control, export, since).await?;
        let shared = Shared {
            name: connector.name.clone(),
            size_bytes,
            control: connector.control.clone(),
            connector: connector.into(),
            unflushed: Mutex::default(),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// The size when the volume was opened.
    pub fn size_bytes(&self) -> u64 {
        self.shared.size_bytes
    }

    /// The NBD address of the node that serves the volume now, or `None` after its connection was lost.
    pub async fn address(&self) -> Option<SocketAddr> {
        self.shared.connector.lock().await.present()?.disk.address
    }

    /// Reads `length` bytes.
    pub async fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>, VolumeError> {
        self.check(offset, length as u64)?;
        let mut data = Vec::new();
        while data.len() < length {
            let (at, count) =
                (offset + data.len() as u64, (length - data.len()).min(DISK_REQUEST_MAX) as u32);
            let (part, _) =
                self.request(Effect::None, |disk| async move { disk.read(at, count).await }).await?;
            if data.is_empty() { data = part } else { data.extend_from_slice(&part) }
        }
        Ok(data)
    }

    /// See [`Disk::extents`].
    pub async fn extents(&self, offset: u64, length: u32) -> Result<Vec<Extent>, VolumeError> {
        Ok(self.request(Effect::None, |disk| async move { disk.extents(offset, length).await }).await?.0)
    }

    /// See [`Disk::outline`].
    pub async fn outline(&self, offset: u64) -> Result<Vec<Extent>, VolumeError> {
        Ok(self.request(Effect::None, |disk| async move { disk.outline(offset).await }).await?.0)
    }

    /// Writes data. It is on stable media after the next [`OpenVolume::flush`].
    pub async fn write(&self, offset: u64, data: &[u8]) -> Result<(), VolumeError> {
        self.write_with(Effect::Unflushed, offset, data).await
    }

    /// Like [`OpenVolume::write`], but the data is on stable media before the answer (FUA).
    pub async fn write_stable(&self, offset: u64, data: &[u8]) -> Result<(), VolumeError> {
        self.write_with(Effect::Stable, offset, data).await
    }

    async fn write_with(&self, effect: Effect, offset: u64, data: &[u8]) -> Result<(), VolumeError> {
        self.check(offset, data.len() as u64)?;
        for (index, part) in data.chunks(DISK_REQUEST_MAX).enumerate() {
            let at = offset + (index * DISK_REQUEST_MAX) as u64;
            let write = |disk: Disk| async move {
                if effect == Effect::Stable {
                    disk.write_stable(at, part).await
                } else {
                    disk.write(at, part).await
                }
            };
            self.request(effect, write).await?;
        }
        Ok(())
    }

    /// Makes a range read as zeroes, and frees its space. Like a write, it needs a flush.
    pub async fn zero(&self, offset: u64, length: u64) -> Result<(), VolumeError> {
        self.check(offset, length)?;
        for at in (offset..offset + length).step_by(RANGE_MAX as usize) {
            let count = (offset + length - at).min(RANGE_MAX) as u32;
            self.request(Effect::Unflushed, |disk| async move { disk.zero(at, count).await }).await?;
        }
        Ok(())
    }

    /// Puts all changes that were answered before on stable media.
    ///
    /// # Errors
    /// [`VolumeError::Unflushed`]: changes since the last flush may be lost, so write them again.
    /// It is reported once, to the flushes that are in progress.
    /// If the gateway has seen the loss, every flush fails with [`VolumeError::Disk`] until [`OpenVolume::reopen`].
    pub async fn flush(&self) -> Result<(), VolumeError> {
        let (count, written) = {
            let unflushed = self.unflushed();
            (unflushed.count, Vec::from_iter(unflushed.connections.iter().map(|one| Arc::clone(&one.nodes))))
        };
        let ((), nodes) = self.request(Effect::None, |disk| async move { disk.flush().await }).await?;
        let mut booted = None;
        if let Some(oldest) = written.iter().find(|written| !Arc::ptr_eq(written, &nodes)) {
            let volume = self.shared.name.clone();
            let answer = self.shared.control.booted_since(oldest).await;
            booted = answer.map_err(|source| VolumeError::Cluster { volume, source })?;
        }
        self.unflushed().connections.retain(|written| written.count > count);
        booted.map_or(Ok(()), |node| Err(VolumeError::Unflushed { volume: self.shared.name.clone(), node }))
    }

    /// Prepares the repetition of all changes since the last flush, after a flush has failed.
    ///
    /// The next request opens another connection, and the next flush reports only the loss of later changes.
    pub async fn reopen(&self) {
        if let Some(link) = self.shared.connector.lock().await.present() {
            link.abandon();
            link.disk.disconnect().await;
        }
        self.unflushed().connections.clear();
    }

    /// Closes the connection, if no clone uses it. It does not flush.
    pub async fn close(self) {
        if let Ok(shared) = Arc::try_unwrap(self.shared) {
            shared.connector.into_inner().close().await;
        }
    }

    fn check(&self, offset: u64, length: u64) -> Result<(), VolumeError> {
        let (volume, size_bytes) = (|| self.shared.name.clone(), self.shared.size_bytes);
        if offset.checked_add(length).is_none_or(|end| end > size_bytes) {
            Err(VolumeError::OutOfRange { volume: volume(), offset, length, size_bytes })
        } else if !(offset | length).is_multiple_of(SECTOR_SIZE.into()) {
            Err(VolumeError::Unaligned { volume: volume(), offset, length })
        } else {
            Ok(())
        }
    }

    /// Sends a request until a node answers it. Returns the answer, and the `nodes` of its connection.
    async fn request<T, Fut>(
        &self,
        effect: Effect,
        send: impl Fn(Disk) -> Fut,
    ) -> Result<(T, Arc<Vec<Node>>), VolumeError>
    where
        Fut: Future<Output = Result<T, DiskError>>,
    {
        let mut deadline = None;
        loop {
            let until = deadline.unwrap_or_else(|| Instant::now() + RECONNECT_WAIT);
            let link: Arc<Link> = self.shared.connector.lock().await.link(until).await?;
            let answer = link.run(&self.shared.control, effect != Effect::None, &send).await;
            let failed = |source| VolumeError::Disk { volume: self.shared.name.clone(), source };
            match answer {
                Ok(answer) => {
                    if effect == Effect::Unflushed {
                        self.unflushed().add(&link.nodes);
                    }
                    return Ok((answer, Arc::clone(&link.nodes)));
                }
                Err(error) if !link.is_ended_by(&error) => return Err(failed(error)),
                Err(error) if Instant::now() >= *deadline.get_or_insert(Instant::now() + RECONNECT_WAIT) => {
                    return Err(failed(error));
                }
                Err(_) => {}
            }
        }
    }

    fn unflushed(&self) -> MutexGuard<'_, Unflushed> {
        self.shared.unflushed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Unflushed {
    fn add(&mut self, nodes: &Arc<Vec<Node>>) {
        self.count += 1;
        match self.connections.iter_mut().find(|written| Arc::ptr_eq(&written.nodes, nodes)) {
            Some(written) => written.count = self.count,
            None => self.connections.push(Written { nodes: Arc::clone(nodes), count: self.count }),
        }
    }
}

/// Returns a node whose host may have booted between the two lists. It may have lost unflushed changes.
pub fn booted_node(before: &[Node], now: &[Node]) -> Option<String> {
    let boot = |node: &Node| node.data.as_ref().map(|data| (node.id, data.boot_id));
    let has_booted = |node: &&Node| boot(node).is_some() && !before.iter().any(|old| boot(old) == boot(node));
    now.iter().find(has_booted).map(|node| node.name.clone())
}

#[cfg(test)]
mod tests {
    use xsan_protocol::proto::DataProcess;

    use super::*;

    fn node(id: u32, incarnation: u64, boot_id: u64) -> Node {
        let data = Some(DataProcess { incarnation, boot_id, ..DataProcess::default() });
        Node { id, name: format!("node-{id}"), data, ..Node::default() }
    }

    #[test]
    fn only_a_new_boot_puts_unflushed_changes_in_doubt() {
        let before = [node(1, 1, 10), node(2, 1, 20)];
        assert_eq!(booted_node(&before, &[node(1, 2, 10), node(2, 1, 20)]), None);
        assert_eq!(booted_node(&before, &[node(1, 1, 10), node(2, 2, 21)]).as_deref(), Some("node-2"));
        assert_eq!(booted_node(&before, &[node(3, 1, 10)]).as_deref(), Some("node-3"));
    }
}
