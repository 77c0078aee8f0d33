//! Usage: runs the slices in which a shard counts the space of volumes, and combines the answers on shard 0.
//!
//! `replication::usage` counts. The answers arrive in parts, so that no turn combines all of them.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use xsan_formats::ids::{Layer, Lineage, ShardIndex};
use xsan_formats::proto;

use super::{Event, Message, Shard};
use crate::disk::os;
use crate::disk::runtime::spawn;
use crate::replication::{LayerUsage, StoredUsage, UsagePart};

/// Most requests of the control process that are not answered yet.
const REQUESTS_MAX: usize = 64;

impl Shard {
    pub(super) fn request_usage(&mut self, number: u64, wanted: proto::UsageRequest) {
        self.driver.request_usage((number, wanted), os::boottime_ns());
        if !std::mem::replace(&mut self.is_counting, true) {
            self.handle.push(Event::CountUsage);
        }
    }

    pub(super) fn count_usage(&mut self) {
        let (part, wait_ns) = self.driver.count_usage(os::boottime_ns());
        if let Some(part) = part {
            self.send_message(ShardIndex(0), Message::Usage(part));
        }
        self.is_counting = wait_ns.is_some();
        if let Some(wait_ns) = wait_ns {
            let handle = self.handle.clone();
            spawn(async move {
                monoio::time::sleep(Duration::from_nanos(wait_ns)).await;
                handle.push(Event::CountUsage);
            });
        }
    }
}

/// The requests that not all shards have answered, by the number that their parts carry.
#[derive(Default)]
pub struct UsageRequests(HashMap<u64, Sum>);

#[derive(Default)]
struct Sum {
    request_id: u64,
    shards_left: usize,
    groups: u32,
    layers: BTreeMap<(Lineage, Layer), proto::LayerUsage>,
    stored_bytes: HashMap<u64, u64>,
    saved_bytes: HashMap<u64, u64>,
    cold_bytes: HashMap<u64, u64>,
}

impl UsageRequests {
    /// Adds a request of the control process. Returns `false` if too many wait.
    pub fn add(&mut self, number: u64, request_id: u64, shard_count: usize) -> bool {
        let has_room = self.0.len() < REQUESTS_MAX;
        if has_room {
            self.0.insert(number, Sum { request_id, shards_left: shard_count, ..Sum::default() });
        }
        has_room
    }

    /// Adds a part. After the last one, returns the id of the request and its reply.
    pub fn on_part(&mut self, part: UsagePart) -> Option<(u64, proto::UsageReply)> {
        let sum = self.0.get_mut(&part.number)?;
        let empty = |lineage: Lineage, layer: Layer| proto::LayerUsage {
            lineage: lineage.0,
            layer: layer.0,
            ..Default::default()
        };
        for (lineage, layer, bytes) in part.held {
            sum.layers.entry((lineage, layer)).or_insert(empty(lineage, layer)).held_bytes += bytes;
        }
        for LayerUsage { lineage, layer, used_bytes, freed_bytes } in part.layers {
            let all = sum.layers.entry((lineage, layer)).or_insert(empty(lineage, layer));
            all.used_bytes += used_bytes;
            all.freed_bytes += freed_bytes;
        }
        for StoredUsage { lineage, bytes, saved_bytes, cold_bytes } in part.stored {
            for (all, part) in [(&mut sum.saved_bytes, saved_bytes), (&mut sum.cold_bytes, cold_bytes)] {
                if part > 0 {
                    *all.entry(lineage.0).or_default() += part;
                }
            }
            *sum.stored_bytes.entry(lineage.0).or_default() += bytes;
        }
        sum.groups += part.groups?;
        sum.shards_left -= 1;
        if sum.shards_left > 0 {
            return None;
        }
        let Sum { request_id, groups, layers, stored_bytes, saved_bytes, cold_bytes, .. } =
            self.0.remove(&part.number)?;
        Some((
            request_id,
            proto::UsageReply {
                layers: layers.into_values().collect(),
                groups,
                stored_bytes,
                saved_bytes,
                cold_bytes,
            },
        ))
    }
}
