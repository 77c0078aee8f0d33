//! A volume that this host gets by NVMe. Neither its staging nor its I/O needs xsan-pool. All functions block.
//!
//! A writer first gets its own export and connects. Then it looks for other hosts.
//! So of two hosts that stage a volume at once, at least one sees the other as connected, and gives way.

use std::fs::File;
use std::path::Path;

use tokio::runtime::Handle;
use xsan_client::ControlClient;
use xsan_client::OpenVolume;
use xsan_client::mapping::Initiator;
use xsan_client::view::nvme::HostView;
use xsan_protocol::proto::FileOwner;

use super::device::{Device, remove_file};
use super::format::Origin;
use crate::error::{At, Error, Result};
use crate::exports;
use crate::request::Capability;

/// A file in the staging directory, below the mount. It outlasts a boot, as the export does.
const MARK: &str = "exported-by-nvme";
/// The owner of a file that was never given one.
const FIRST_OWNER: FileOwner = FileOwner { uid: 0, gid: 0, mode: 0o600 };

pub struct Volume<'a> {
    pub client: &'a ControlClient,
    /// The name of this host.
    pub host: &'a str,
    pub name: &'a str,
}

fn run<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    Handle::current().block_on(work)
}

impl Volume<'_> {
    fn initiator(&self) -> Initiator {
        Initiator::of_this_host(Some(self.host))
    }

    pub fn attach(&self, links: &Path, staging: &Path, capability: &Capability) -> Result<Device> {
        std::fs::create_dir_all(staging).at(staging)?;
        File::create(staging.join(MARK)).and_then(|_| File::open(staging)?.sync_all()).at(staging)?;
        run(async {
            // The cluster refuses a second writing host.
            if !capability.is_read_only {
                self.check_alone(self.host, capability).await?;
            }
            let mapped = self.initiator().map(self.client, self.name, capability.is_read_only).await?;
            mapped
                .missing_paths
                .iter()
                .for_each(|path| tracing::warn!("{} lacks the path to {path}", self.name));
            let uuid = mapped.host.exports.first().map_or("", |export| &export.uuid);
            let device = Device::adopt(links, self.name, uuid, mapped.device.clone())?;
            if capability.is_read_only {
                return Ok(device);
            }
            // Another host may have begun at the same time.
            self.check_alone(HostView::of(&mapped.host).name, capability).await.map(|()| device)
        })
    }

    /// Ends the exports to absent hosts, and refuses a volume that another host is connected to, unless it is shared.
    async fn check_alone(&self, own: &str, capability: &Capability) -> Result<()> {
        // KubeVirt shares a disk only to migrate. So a shared writer fences the absent hosts too.
        let others = exports::end_absent(self.client, self.name, Some(own)).await?;
        if others.is_empty() || capability.is_shared {
            return Ok(());
        }
        Err(Error::InUse { id: self.name.to_owned(), nodes: others.join(", ") })
    }

    /// Flushes the device, and ends the export. A device that has failed must end too.
    pub fn end(&self) -> Result<()> {
        run(async { Ok(self.initiator().unmap(self.client, self.name, true).await.map(drop)?) })
    }

    /// Ends the export of a stage that has no device any more, as after a boot. Nothing is mounted at `staging`.
    pub fn end_marked(&self, staging: &Path) -> Result<()> {
        let mark = staging.join(MARK);
        if mark.exists() { self.end().and_then(|()| remove_file(&mark)) } else { Ok(()) }
    }

    /// The id of the volume, and the owner of its file.
    async fn owner(&self) -> Result<(u32, FileOwner)> {
        let (pool, file) = self.name.split_once('/').expect("the name has its pool");
        let mut found = self.client.list_pool(pool, file).await?;
        let id = found.files.pop().ok_or_else(|| Error::NotFound(format!("volume {}", self.name)))?.id;
        Ok((id, found.owners.remove(&id).unwrap_or(FIRST_OWNER)))
    }
}

impl Origin for Volume<'_> {
    fn group(&self) -> Result<u32> {
        // A snapshot is no file.
        if self.name.contains('@') { Ok(0) } else { run(async { Ok(self.owner().await?.1.gid) }) }
    }

    fn set_group(&self, gid: u32) -> Result<()> {
        run(async {
            let (id, owner) = self.owner().await?;
            Ok(self.client.set_file_owner(id, FileOwner { gid, ..owner }).await?)
        })
    }

    fn is_empty(&self) -> Result<bool> {
        run(async {
            let volume = OpenVolume::open(self.client, self.name).await?;
            let (mut extents, mut has_data) = (volume.changed_extents(0..volume.size_bytes()), false);
            while !has_data && let Some(extent) = extents.next().await? {
                has_data = extent.is_data;
            }
            volume.close().await;
            Ok(!has_data)
        })
    }

    fn empty(&self, size_bytes: u64) -> Result<()> {
        run(async {
            let volume = OpenVolume::open(self.client, self.name).await?;
            volume.zero(0, size_bytes).await?;
            volume.flush().await?;
            volume.close().await;
            Ok(())
        })
    }
}
