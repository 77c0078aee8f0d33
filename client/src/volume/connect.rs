//! Opens the connections of a volume, one after the other.
//!
//! The node of a lost connection may still have a write. That write must not overtake its repetition:
//! 1. The old connection is closed. A live node then finishes or cancels its requests, and detaches the volume.
//! 2. The volume is opened at another node. The cluster first fences the attachments of nodes without a lease.
//! 3. The new connection is used only once the old attachment has ended in one of these ways.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use xsan_protocol::error::Code;
use xsan_protocol::grpc::Boxed;
use xsan_protocol::proto::{Access, Node, Task, Volume};

use super::VolumeError;
use super::link::{Attachment, Link};
use crate::address::Address;
use crate::control::ControlClient;
use crate::disk::{Disk, DiskError};
use crate::error::ClientError;

/// How long a request waits for a new connection.
pub const RECONNECT_WAIT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub struct Connector {
    pub name: String,
    export: String,
    /// The snapshot that extents are compared with.
    since: Option<String>,
    /// Knows the addresses of all nodes, also if the program has named only one.
    pub control: ControlClient,
    /// The first connection's id and handle of the volume, and its size. A snapshot has no id here.
    identity: Option<(Option<(u32, u32)>, u64)>,
    link: Option<Arc<Link>>,
    /// The node of the last connection that was lost.
    lost_node: Option<u32>,
    /// The attachment of a lost connection with unanswered changes.
    unsettled: Option<Attachment>,
}

impl Connector {
    /// Opens the first connection. Also returns the size of the volume.
    pub async fn open(
        control: &ControlClient,
        export: &str,
        since: Option<&str>,
    ) -> Result<(Self, u64), VolumeError> {
        let name = export.split('~').next().unwrap_or_default().to_owned();
        let (export, since, control) = (export.to_owned(), since.map(str::to_owned), control.separate());
        let mut connector = Self {
            name,
            export,
            since,
            control,
            identity: None,
            link: None,
            lost_node: None,
            unsettled: None,
        };
        let size_bytes = connector.connect().await?.disk.size_bytes;
        Ok((connector, size_bytes))
    }

    /// The connection, unless it is lost.
    pub fn present(&self) -> Option<&Arc<Link>> {
        self.link.as_ref().filter(|link| !link.is_lost())
    }

    /// Returns the connection. After its loss, tries to open another one until `deadline`.
    pub async fn link(&mut self, deadline: Instant) -> Result<Arc<Link>, VolumeError> {
        if let Some(link) = self.present() {
            return Ok(Arc::clone(link));
        }
        if let Some(lost) = self.link.take() {
            self.lost_node = Some(lost.attachment.node.id);
            self.unsettled = lost.has_unanswered().then(|| lost.attachment.clone());
        }
        let mut last = self.disk_error(std::io::Error::from(std::io::ErrorKind::TimedOut).into());
        while let Ok(result) = timeout_at(deadline, self.connect()).await {
            match result {
                Ok(link) => return Ok(link),
                Err(error) if error.code() == Code::ClientOutdated => {
                    return Err(VolumeError::Replaced { volume: self.name.clone() });
                }
                Err(error)
                    if matches!(
                        error.code(),
                        Code::VolumeNotFound
                            | Code::Standby
                            | Code::Fenced
                            | Code::Denied
                            | Code::CredentialsNeeded
                    ) =>
                {
                    return Err(error);
                }
                Err(error) => last = error,
            }
            sleep(RETRY_INTERVAL).await;
        }
        Err(last)
    }

    pub async fn close(self) {
        if let Some(link) = self.link.and_then(Arc::into_inner) {
            link.disk.close().await;
        }
    }

    fn connect(&mut self) -> Boxed<'_, Result<Arc<Link>, VolumeError>> {
        Box::pin(async move {
            let (mut nodes, volume) = self.look().await?;
            let mut addresses = match self.lost_node {
                None => self.control.gateways().await.map_err(|source| self.cluster_error(source))?,
                Some(lost) => {
                    nodes.sort_by_key(|node| node.id == lost);
                    nodes.iter().filter_map(nbd_address).collect()
                }
            };
            if let Some(old) = self.unsettled.as_ref().filter(|old| !has_ended(old, &nodes, volume.as_ref()))
            {
                // A connection to that node would keep its attachment.
                addresses.retain(|address| Some(*address) != nbd_address(&old.node));
                if addresses.is_empty() {
                    return Err(self.unsettled_error(old));
                }
            } else {
                self.unsettled = None;
            }
            let disk = Disk::open_any_with(
                &self.control.dialer().await,
                &addresses,
                &self.export,
                self.since.as_deref(),
            )
            .await
            .map_err(|source| self.disk_error(source))?;
            let (nodes, volume) = self.look().await?;
            if let Some(old) = self.unsettled.as_ref().filter(|old| !has_ended(old, &nodes, volume.as_ref()))
            {
                return Err(self.unsettled_error(old));
            }
            let content = volume.as_ref().map(|volume| (volume.id, volume.layer));
            let (first_content, first_bytes) = *self.identity.get_or_insert((content, disk.size_bytes));
            if content != first_content || disk.size_bytes < first_bytes {
                return Err(VolumeError::Replaced { volume: self.name.clone() });
            }
            let node = nodes.iter().find(|node| nbd_address(node) == disk.address).cloned();
            let node =
                node.ok_or_else(|| self.disk_error(DiskError::Protocol("its node has left the cluster")))?;
            // The questions about a node that hangs should go to the others.
            let others = nodes.iter().filter(|other| other.id != node.id);
            self.control.ask_first(others.filter_map(control_address).collect());
            let attachment =
                Attachment { token: volume.as_ref().and_then(|volume| token(volume, node.id)), node };
            // The volume of a task cannot be taken over, and the cluster refuses its opens once the task has ended.
            let is_of_task =
                self.export.split_once('~').is_some_and(|(_, owner)| Task::number_of_owner(owner).is_some());
            let is_exclusive =
                !is_of_task && volume.is_some_and(|volume| volume.access() == Access::Exclusive);
            self.unsettled = None;
            Ok(Arc::clone(self.link.insert(Arc::new(Link::new(disk, attachment, nodes, is_exclusive)))))
        })
    }

    /// Returns the nodes, and the volume unless it is a snapshot.
    async fn look(&self) -> Result<(Vec<Node>, Option<Volume>), VolumeError> {
        // That map may be large. But unlike the status of a volume, it does not wait for a node that hangs.
        if self.lost_node.is_some() && !self.name.contains('@') {
            let map = self.control.get_map_of_volumes().await.map_err(|source| self.cluster_error(source))?;
            if let Some(volume) = map.volumes.into_iter().find(|volume| volume.name == self.name) {
                return Ok((map.nodes, Some(volume)));
            }
        }
        let nodes = self.control.get_map_of_nodes().await.map_err(|source| self.cluster_error(source))?.nodes;
        if self.name.contains('@') {
            return Ok((nodes, None));
        }
        let status =
            self.control.get_volume(&self.name).await.map_err(|source| self.cluster_error(source))?;
        Ok((nodes, status.volume))
    }

    fn cluster_error(&self, source: ClientError) -> VolumeError {
        VolumeError::Cluster { volume: self.name.clone(), source }
    }

    fn disk_error(&self, source: DiskError) -> VolumeError {
        VolumeError::Disk { volume: self.name.clone(), source }
    }

    fn unsettled_error(&self, old: &Attachment) -> VolumeError {
        VolumeError::Unsettled { volume: self.name.clone(), node: old.node.name.clone() }
    }
}

/// Whether primaries refuse all requests of an attachment. A new data process fences those of its predecessor.
fn has_ended(old: &Attachment, nodes: &[Node], volume: Option<&Volume>) -> bool {
    let incarnation = |node: &Node| node.data.as_ref().map(|data| data.incarnation);
    let is_restarted =
        nodes.iter().any(|node| node.id == old.node.id && incarnation(node) > incarnation(&old.node));
    let present = volume.and_then(|volume| token(volume, old.node.id));
    is_restarted || present.is_none() || old.token.is_some_and(|token| Some(token) < present)
}

/// The fencing token of a node's attachment, if it has one.
fn token(volume: &Volume, node: u32) -> Option<u32> {
    let index = volume.attached_nodes.iter().position(|attached| *attached == node)?;
    Some(volume.attached_as.get(index).copied().unwrap_or(volume.layer))
}

fn socket(node: &Node, port: u32) -> Option<SocketAddr> {
    Some(SocketAddr::new(node.address.parse().ok()?, port.try_into().ok()?))
}

fn nbd_address(node: &Node) -> Option<SocketAddr> {
    socket(node, node.data.as_ref()?.nbd_port)
}

fn control_address(node: &Node) -> Option<Address> {
    socket(node, node.control_port).map(Address::from)
}

#[cfg(test)]
mod tests {
    use xsan_protocol::proto::DataProcess;

    use super::*;

    #[test]
    fn an_attachment_ends_with_its_token_or_its_process() {
        let node = |incarnation| {
            let data = Some(DataProcess { incarnation, ..DataProcess::default() });
            Node { id: 1, data, ..Node::default() }
        };
        let attached = |node, token| Volume {
            attached_nodes: vec![node],
            attached_as: vec![token],
            ..Volume::default()
        };
        let old = Attachment { node: node(5), token: Some(7) };
        assert!(!has_ended(&old, &[node(5)], Some(&attached(1, 7))));
        assert!(has_ended(&old, &[node(6)], Some(&attached(1, 7))));
        assert!(has_ended(&old, &[node(5)], Some(&attached(1, 8))));
        assert!(has_ended(&old, &[node(5)], Some(&attached(2, 8))));
        assert!(!has_ended(&Attachment { token: None, ..old }, &[node(5)], Some(&attached(1, 8))));
    }
}
