//! Backups of whole guests. A guest is the source `guest:NAME`, and the last member of the set of its volumes.
//!
//! Its point has one change: a [`Content`] as JSON. So it is packed, encrypted and verified like that of a volume,
//! also by release 0.4.0. `definition` reads and changes libvirt's XML.
//!
//! Invariant: the point of a guest is written after those of its volumes, and expires before them.

pub mod definition;
mod restore;
mod virsh;

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use xsan_client::{Change, ChangesHead, ChangesWriter, ControlClient};
use xsan_protocol::checksum::crc64;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{CapturedGuest, Volume, VolumeStatus};

use super::point::{PartWriter, Point};
use super::repository::Repository;
use crate::error::backup::{BackupError, Damage};
use crate::error::{About, TransferError};
pub use restore::{RestoredGuest, RestoredImage, plan_restore, restore_guest};
pub use virsh::libvirt_uri;

/// The node waits for its record, and then for libvirtd.
const DESCRIBE_WAIT: Duration = Duration::from_secs(20);

/// A guest as the selection has found it.
#[derive(Debug)]
pub struct Selected(pub CapturedGuest);

impl Selected {
    /// A number stands for the time of its creation. It tells apart guests of the same name, also in two clusters.
    pub fn like_volume(&self, cluster: &str) -> VolumeStatus {
        let created_unix_ms = crc64(format!("{cluster} {}", self.0.uuid).as_bytes()) >> 24;
        let volume = Volume { created_unix_ms, policy: "default".to_owned(), ..Volume::default() };
        VolumeStatus { volume: Some(volume), ..VolumeStatus::default() }
    }
}

/// It has no `Debug`, because the definition has passwords.
#[derive(Deserialize, Serialize)]
pub struct Content {
    pub name: String,
    pub uuid: String,
    pub definition: String,
    pub images: Vec<Image>,
}

/// A volume of a guest. It has a point with the same id.
#[derive(Default, Deserialize, Serialize)]
pub struct Image {
    pub volume: String,
    /// The path of a vhost-user socket has it. 0: it is only known as a backing file.
    pub id: u32,
    pub is_written: bool,
    /// Whether other guests have it too.
    pub is_shared: bool,
    /// The first bytes of an overlay, which name its backing file.
    pub head: Vec<u8>,
}

impl Content {
    /// Writes the part of a point. It blocks.
    pub fn write(&self, repository: &Repository, point: Point) -> Result<Point, TransferError> {
        let data = serde_json::to_vec(self).expect("it has only text and numbers");
        let size_bytes = data.len() as u64;
        let (volume, to) = (point.volume.clone(), point.id.clone());
        let head = ChangesHead { volume, from: String::new(), to, size_bytes, content_ids: [0; 2] };
        let parts = PartWriter::new(Point { size_bytes, ..point }, repository.clone());
        let written = ChangesWriter::new(parts.clone(), &head).and_then(|mut changes| {
            changes.add(&Change::Data { offset: 0, data }).and_then(|()| changes.finish())
        });
        let point = parts.end()?.expect("it ends once");
        written.map(|_| point).map_err(TransferError::System)
    }

    /// It blocks.
    fn read(repository: &Repository, point: &Point) -> Result<Self, TransferError> {
        let content = match &point.changes(repository).collect::<Result<Vec<_>, _>>()?[..] {
            [Change::Data { data, .. }] => serde_json::from_slice(data).ok(),
            _ => None,
        };
        content.ok_or_else(|| repository.damaged(Damage::Point { point: point.name() }))
    }
}

pub fn refusal(code: Code, guest: &str, problem: impl Into<String>) -> TransferError {
    BackupError::Guest { code, guest: guest.to_owned(), problem: problem.into() }.into()
}

/// Refuses a definition that no plain point may have.
pub fn check_no_password(guest: &str, definition: &str) -> Result<(), TransferError> {
    let problem = "its definition has a password, and its point would not be encrypted";
    if definition.contains(" passwd=") {
        Err(refusal(Code::BackupUnencrypted, guest, problem))
    } else {
        Ok(())
    }
}

/// Asks the present host of a guest, or else any node for its record. Also returns a client for the next such call.
pub async fn describe(
    client: &ControlClient,
    guest: &str,
) -> Result<(CapturedGuest, ControlClient), TransferError> {
    let known = client.get_guest(guest).await.about("guest", guest)?;
    let nodes = client.get_map_of_nodes().await?.nodes;
    let address = nodes.iter().find(|node| node.name == known.node).and_then(|node| {
        Some(SocketAddr::new(node.address.parse().ok()?, u16::try_from(node.control_port).ok()?))
    });
    if let Some(host) = address.map(|address| client.only_at(Some(address.into())))
        && host.get_map_of_nodes().await.is_ok()
        && let Ok(captured) = host.with_timeout_at_least(DESCRIBE_WAIT).capture_guest(guest, &[]).await
    {
        return Ok((captured, host));
    }
    let captured = client.with_timeout_at_least(DESCRIBE_WAIT).capture_guest(guest, &[]).await;
    Ok((captured.about("guest", guest)?, client.clone()))
}
