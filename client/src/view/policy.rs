//! Views of policies.

use serde::Serialize;
use xsan_protocol::policy::{Compression, Locality, Media, Priority, Spread};
use xsan_protocol::proto::{MovePlan, PolicyStatus};

use super::cold::{cold_media, erasure};
use super::volume::{LimitsView, MoveView, durability};

/// A policy. `xsan-cli policy create --config` reads the same fields from a file.
#[derive(Clone, Debug, Serialize)]
pub struct PolicyView {
    pub name: String,
    pub replica_count: Option<u32>,
    pub min_replicas: Option<u32>,
    pub durability: &'static str,
    pub media: &'static str,
    pub failure_domain: &'static str,
    /// The replicas in one failure domain: 1, or 2 with `rooms`.
    pub per_domain: u32,
    pub rooms: Vec<String>,
    pub locality: &'static str,
    pub compression: &'static str,
    pub encrypted: bool,
    pub priority: &'static str,
    pub erasure: Option<String>,
    pub cold_media: Option<&'static str>,
    /// Null: the default time.
    pub cold_after_ms: Option<u64>,
    pub limits: LimitsView,
    pub snapshots: Vec<SnapshotRuleView>,
    pub built_in: bool,
    pub volumes: u32,
    /// The number of its object stores and file systems.
    pub stores: u32,
}

/// One rule of the schedule of snapshots.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct SnapshotRuleView {
    pub every_ms: u64,
    pub keep: u32,
}

impl PolicyView {
    /// Creates the view.
    pub fn of(status: &PolicyStatus) -> Self {
        let policy = status.policy.clone().unwrap_or_default();
        let if_set = |count: u32| (count != 0).then_some(count);
        Self {
            name: policy.name,
            replica_count: if_set(policy.replica_count),
            min_replicas: if_set(policy.min_replicas),
            durability: durability(policy.durability),
            media: media(policy.media),
            failure_domain: failure_domain(policy.spread),
            per_domain: if policy.rooms.is_empty() { 1 } else { 2 },
            rooms: policy.rooms,
            locality: locality(policy.locality),
            compression: compression(policy.compression),
            encrypted: policy.encrypted,
            priority: priority(policy.priority),
            erasure: erasure(policy.erasure),
            cold_media: cold_media(policy.cold_media),
            cold_after_ms: Some(policy.cold_after_ms).filter(|ms| *ms != 0),
            limits: LimitsView::of(&policy.limits.unwrap_or_default()),
            snapshots: policy
                .snapshots
                .iter()
                .map(|rule| SnapshotRuleView { every_ms: rule.every_ms, keep: rule.keep })
                .collect(),
            built_in: status.built_in,
            volumes: status.volumes,
            stores: status.stores,
        }
    }
}

/// A policy as it would be after a change, and the moves that would begin.
#[derive(Clone, Debug, Serialize)]
pub struct PlanView<'a> {
    #[serde(flatten)]
    pub policy: PolicyView,
    pub moves: Vec<MoveView<'a>>,
}

impl<'a> PlanView<'a> {
    /// Creates the view.
    pub fn of(after: &PolicyStatus, moves: &'a [MovePlan]) -> Self {
        Self { policy: PolicyView::of(after), moves: moves.iter().map(MoveView::of).collect() }
    }
}

/// Returns the word for the devices of a policy.
pub fn media(number: i32) -> &'static str {
    Media::from_message(number).map_or("of a newer release", Media::name)
}

/// Returns the word for the place of the primaries of a policy.
pub fn locality(number: i32) -> &'static str {
    Locality::from_message(number).map_or("of a newer release", Locality::name)
}

/// The name of a codec.
pub fn compression(number: i32) -> &'static str {
    Compression::from_message(number).map_or("of a newer release", Compression::name)
}

/// The name of a priority.
pub fn priority(number: i32) -> &'static str {
    Priority::from_message(number).map_or("of a newer release", Priority::name)
}

/// Returns the word for the places that keep the copies of a policy apart.
pub fn failure_domain(number: i32) -> &'static str {
    match Spread::from_message(number) {
        Some(Spread::Domains) => "configured",
        Some(Spread::Nodes) => "node",
        None => "of a newer release",
    }
}
