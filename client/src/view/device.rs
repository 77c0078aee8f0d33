//! JSON views of devices, and of the nodes that discovery finds.

use serde::Serialize;
use xsan_protocol::proto::{Beacon, CacheStatus, DiskReport, NodeStatus};

use super::node::StoreView;

/// A device of a node.
#[derive(Clone, Debug, Serialize)]
pub struct DeviceView<'a> {
    pub node: &'a str,
    #[serde(flatten)]
    pub role: RoleView<'a>,
    /// `None`: the node has not asked the disk.
    pub disk: Option<DiskView<'a>>,
}

/// The report of a disk about itself. A value of `None` is unknown.
#[derive(Clone, Debug, Serialize)]
pub struct DiskView<'a> {
    pub model: Option<&'a str>,
    pub serial: Option<&'a str>,
    /// Of its rated endurance. It may exceed 100.
    pub wear_percent: Option<u32>,
    pub celsius: Option<u32>,
    pub media_errors: Option<u64>,
    /// Its signs of a coming failure.
    pub warnings: &'a [String],
    pub is_too_hot: bool,
    /// Why the last attempt to ask it has failed.
    pub problem: Option<&'a str>,
}

impl<'a> DiskView<'a> {
    /// Creates the view.
    pub fn of(report: &'a DiskReport) -> Self {
        let known = |text: &'a str| Some(text).filter(|text| !text.is_empty());
        Self {
            model: known(&report.model),
            serial: known(&report.serial),
            wear_percent: report.wear_percent,
            celsius: report.celsius,
            media_errors: report.media_errors,
            warnings: &report.warnings,
            is_too_hot: report.is_too_hot,
            problem: known(&report.problem),
        }
    }
}

/// The fields of a device that depend on its role.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "role", rename_all = "lowercase")]
pub enum RoleView<'a> {
    Capacity(Box<StoreView<'a>>),
    Cache {
        device: &'a str,
        media: &'a str,
        size_bytes: u64,
        /// It has held no plain data since its format.
        encrypted: bool,
        journals: u32,
        /// Journals that new stores can get.
        free_journals: u32,
        read_cache_bytes: u64,
        problem: Option<&'a str>,
    },
    /// The device is removed, and may still have data.
    Erasing {
        device: &'a str,
        percent: u32,
        /// Why the erasure has stopped.
        problem: Option<&'a str>,
    },
}

impl<'a> DeviceView<'a> {
    /// The removed devices of a node that are not erased yet.
    pub fn erasing(status: &'a NodeStatus) -> impl Iterator<Item = Self> {
        let node = status.node.as_ref().map_or("", |node| &node.name);
        status.erasures.iter().map(move |erasure| {
            let problem = Some(&*erasure.problem).filter(|problem| !problem.is_empty());
            Self {
                node,
                role: RoleView::Erasing { device: &erasure.device, percent: erasure.percent, problem },
                disk: None,
            }
        })
    }

    /// The devices of a node. Its cache devices are unknown while it does not answer.
    pub fn of(status: &'a NodeStatus) -> impl Iterator<Item = Self> {
        let node = status.node.as_ref().map_or("", |node| &node.name);
        let stores = status
            .stores
            .iter()
            .map(|store| RoleView::Capacity(StoreView::of(store, status.used_bytes.is_some()).into()));
        let cache = |cache: &'a CacheStatus| RoleView::Cache {
            device: &cache.device,
            media: &cache.media,
            size_bytes: cache.size_bytes,
            encrypted: cache.encrypted,
            journals: cache.journals,
            free_journals: cache.free_journals,
            read_cache_bytes: cache.read_cache_bytes,
            problem: Some(&*cache.problem).filter(|problem| !problem.is_empty()),
        };
        let devices = status
            .stores
            .iter()
            .map(|store| &store.device)
            .chain(status.caches.iter().map(|cache| &cache.device));
        let disks =
            devices.map(|device| status.disks.iter().find(|disk| disk.device == *device).map(DiskView::of));
        stores.chain(status.caches.iter().map(cache)).zip(disks).map(move |(role, disk)| Self {
            node,
            role,
            disk,
        })
    }
}

/// A node that announces itself.
#[derive(Clone, Debug, Serialize)]
pub struct BeaconView<'a> {
    pub cluster_id: &'a str,
    pub node: &'a str,
    pub address: &'a str,
    pub secure: bool,
}

impl<'a> BeaconView<'a> {
    /// Creates the view.
    pub fn of(beacon: &'a Beacon) -> Self {
        Self {
            cluster_id: &beacon.cluster_id,
            node: &beacon.node,
            address: &beacon.address,
            secure: beacon.is_secure,
        }
    }
}
