//! Views of volumes, of their limits, and of moves of their data.

use serde::{Serialize, Serializer};
use xsan_protocol::proto::{Access, ClusterMap, Durability, Limits, MovePlan, Node, Volume, VolumeStatus};

use super::cold::{FootprintView, failures_survived};
use super::node::endpoint;
use super::vm::HoldView;
use super::{id, unless_empty};
use crate::Extent;

/// A volume. The fields are sorted by name, because `list_json` does not sort them.
#[derive(Clone, Debug, Serialize)]
pub struct VolumeView<'a> {
    /// They lost their connection with their node, and may come back.
    pub absent_clients: Option<&'a [String]>,
    pub access: &'static str,
    pub attached: Option<&'a [String]>,
    pub compression: &'static str,
    pub created_unix_ms: u64,
    pub durability: &'static str,
    pub footprint: Option<FootprintView>,
    /// The guests of libvirt that have it, also those that are shut off.
    pub guests: Option<&'a [String]>,
    /// A node with the only copy of some parts was given up.
    pub has_lost_data: bool,
    pub holds: Option<Vec<HoldView<'a>>>,
    pub home: Option<&'a str>,
    pub id: u32,
    pub layer: u32,
    pub limits: Option<LimitsView>,
    pub lineage: String,
    pub locked_by: Option<&'a [String]>,
    pub min_replicas: Option<u32>,
    pub moving_to: Option<&'a str>,
    pub name: String,
    /// The NVMe hosts that it is exported to.
    pub nvme_hosts: Option<&'a [String]>,
    pub owner: Option<String>,
    pub policy: String,
    /// The volume follows no policy, whatever its name is.
    pub policy_is_label: Option<bool>,
    pub pool: u32,
    pub priority: &'static str,
    pub replica_count: Option<u32>,
    /// Capacity that compression saves in one replica of the volume, its snapshots and its clones.
    pub saved_bytes: Option<u64>,
    pub size_bytes: u64,
    pub state: Option<&'a str>,
    pub used_bytes: Option<u64>,
}

impl<'a> VolumeView<'a> {
    /// Creates the view.
    pub fn of(status: &'a VolumeStatus) -> Self {
        Self::new(status.volume.clone().unwrap_or_default(), Some(status))
    }

    fn new(volume: Volume, status: Option<&'a VolumeStatus>) -> Self {
        Self {
            absent_clients: status.map(|status| &status.absent_clients[..]),
            nvme_hosts: status.map(|status| &status.nvme_hosts[..]),
            policy_is_label: status.map(|status| status.policy_is_label),
            access: access_name(&volume),
            attached: status.map(|status| &status.attached[..]),
            created_unix_ms: volume.created_unix_ms,
            durability: durability(volume.durability),
            footprint: status.and_then(|status| status.footprint.as_ref()).map(FootprintView::of),
            guests: status.map(|status| &status.guests[..]),
            holds: status.map(|status| status.holds.iter().map(HoldView::of).collect()),
            home: status.and_then(|status| unless_empty(&status.home)),
            id: volume.id,
            layer: volume.layer,
            limits: volume.limits.as_ref().map(LimitsView::of),
            lineage: id(volume.lineage),
            locked_by: status.map(|status| &status.locked_by[..]),
            min_replicas: status.map(|status| status.min_replicas),
            moving_to: status.and_then(|status| unless_empty(&status.moving_to)),
            name: volume.name,
            owner: (!volume.owner.is_empty()).then_some(volume.owner),
            policy: volume.policy,
            pool: volume.pool,
            replica_count: status.map(|status| status.replica_count),
            size_bytes: volume.size_bytes,
            state: status.map(|status| status.state.as_str()),
            used_bytes: status.and_then(|status| status.used_bytes),
            compression: super::policy::compression(volume.compression),
            saved_bytes: status.and_then(|status| status.saved_bytes),
            priority: super::policy::priority(volume.priority),
            has_lost_data: status.is_some_and(|status| status.has_lost_data),
        }
    }
}

/// Returns a list of volumes as indented JSON. A tree of values for thousands of them is slow to build and to free.
pub fn list_json(volumes: &[VolumeStatus]) -> String {
    let mut text = serde_json::Serializer::pretty(Vec::new());
    text.collect_seq(volumes.iter().map(VolumeView::of)).expect("values can be written to memory");
    String::from_utf8(text.into_inner()).expect("JSON is UTF-8")
}

/// A volume with the addresses where it can be opened.
#[derive(Clone, Debug, Serialize)]
pub struct InfoView<'a> {
    #[serde(flatten)]
    pub volume: VolumeView<'a>,
    pub nbd: Option<Vec<String>>,
}

impl<'a> InfoView<'a> {
    /// Creates the view. `map` needs only the nodes.
    pub fn of(status: &'a VolumeStatus, map: &ClusterMap) -> Self {
        let volume = VolumeView::of(status);
        Self { nbd: Some(nbd_addresses(map, &volume.name)), volume }
    }

    /// Describes a volume after a change. Fields that the reply does not contain are null.
    pub fn of_changed(volume: &Volume) -> Self {
        Self { volume: VolumeView::new(volume.clone(), None), nbd: None }
    }
}

/// A volume as it would be with another policy, and the move that would begin.
#[derive(Clone, Debug, Serialize)]
pub struct PlanView<'a> {
    #[serde(flatten)]
    pub volume: InfoView<'a>,
    pub moves: Option<MoveView<'a>>,
}

impl<'a> PlanView<'a> {
    /// Creates the view.
    pub fn of(volume: &Volume, moves: Option<&'a MovePlan>) -> Self {
        Self { volume: InfoView::of_changed(volume), moves: moves.map(MoveView::of) }
    }
}

/// A changed range of a volume.
#[derive(Clone, Debug, Serialize)]
pub struct ExtentView {
    pub offset: u64,
    pub length: u64,
    /// `data` or `zero`.
    pub content: &'static str,
}

impl ExtentView {
    /// Creates the view.
    pub fn of(extent: &Extent) -> Self {
        Self {
            offset: extent.offset,
            length: extent.length,
            content: if extent.is_data { "data" } else { "zero" },
        }
    }
}

/// A planned move of data to other devices.
#[derive(Clone, Debug, Serialize)]
pub struct MoveView<'a> {
    pub from: &'a str,
    pub to: &'a str,
    pub bytes_max: u64,
    pub bytes_free: u64,
    /// The free space of the new cold tier, if there is one.
    pub cold_bytes_free: Option<u64>,
    pub bytes_per_second: u64,
    pub rate_is_measured: bool,
    pub volumes: &'a [String],
    /// The space of all replicas and fragments, before compression.
    pub raw_bytes_before: Option<u64>,
    /// Once all data has cooled.
    pub raw_bytes_after: Option<u64>,
    /// While all moved data is still hot.
    pub raw_bytes_peak: Option<u64>,
    pub failures_survived_before: u32,
    pub failures_survived_after: u32,
}

impl<'a> MoveView<'a> {
    /// Creates the view.
    pub fn of(plan: &'a MovePlan) -> Self {
        Self {
            from: &plan.from,
            to: &plan.to,
            bytes_max: plan.bytes_max,
            bytes_free: plan.bytes_free,
            cold_bytes_free: plan.cold_bytes_free,
            bytes_per_second: plan.bytes_per_second,
            rate_is_measured: plan.rate_is_measured,
            volumes: &plan.volumes,
            raw_bytes_before: plan.raw_bytes_before,
            raw_bytes_after: plan.raw_bytes_after,
            raw_bytes_peak: plan.raw_bytes_peak,
            failures_survived_before: failures_survived(plan.replicas_before, plan.code_before),
            failures_survived_after: failures_survived(plan.replicas_after, plan.code_after),
        }
    }
}

/// The limits of a volume or policy. The fields are sorted by name, like those of `VolumeView`.
#[derive(Clone, Debug, Serialize)]
pub struct LimitsView {
    pub burst_bytes: Option<u64>,
    pub bytes_per_second_max: Option<u64>,
    pub iops_burst: Option<u64>,
    pub iops_max: Option<u64>,
    pub iops_min: Option<u64>,
}

impl LimitsView {
    /// Creates the view.
    pub fn of(limits: &Limits) -> Self {
        let if_set = |limit: u64| (limit != 0).then_some(limit);
        Self {
            burst_bytes: if_set(limits.rate_burst),
            bytes_per_second_max: if_set(limits.rate_max),
            iops_burst: if_set(limits.iops_burst),
            iops_max: if_set(limits.iops_max),
            iops_min: if_set(limits.iops_min),
        }
    }
}

/// Returns the addresses where a volume can be opened: all nodes whose data process has registered.
pub fn nbd_addresses(map: &ClusterMap, volume: &str) -> Vec<String> {
    let scheme = if map.is_secure { "nbds" } else { "nbd" };
    let uri = |node: &Node| {
        let data = node.data.as_ref()?;
        Some(format!("{scheme}://{}/{volume}", endpoint(&node.address, data.nbd_port)))
    };
    map.nodes.iter().filter_map(uri).collect()
}

/// Returns the word for a number of `proto::Durability`.
pub fn durability(number: i32) -> &'static str {
    match Durability::try_from(number) {
        Ok(Durability::OnFlush) => "on-flush",
        Ok(Durability::EveryWrite) => "every-write",
        Err(_) => "of a newer release",
    }
}

/// Returns the word for the clients that may open a volume.
pub fn access_name(volume: &Volume) -> &'static str {
    match volume.access() {
        Access::Any => "any",
        Access::Shared => "shared",
        Access::Exclusive => "exclusive",
        Access::OneWriter => "one-writer",
    }
}
