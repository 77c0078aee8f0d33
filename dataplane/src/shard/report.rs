//! The shard's reports to the control plane: statistics, status, used space and the location of a block.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BlockKey, GroupId, Layer, Version, VolumeId};
use xsan_formats::proto;

use super::{BrokenStore, Devices, Question, Report, Shard};
use crate::disk::polling::Poller;
use crate::disk::write_cache::WriteCache;
use crate::disk::{allocations, os};
use crate::gateway::vhost::Gateway;
use crate::replication;
use crate::stats::volumes::AllVolumes;
use crate::stats::{Counter, Stage, Stats};
use crate::store::{Store, StoreSpace};

/// Shortest interval between two reports of the stores' used space.
const SPACE_INTERVAL_NS: u64 = 1_000_000_000;
/// The workload is measured in one of this many intervals, because that visits all groups.
const WORKLOAD_PERIODS: u64 = 10;

impl Shard {
    pub(super) fn answer(&mut self, question: Question) -> Report {
        match question {
            Question::Perf { reset_volumes, skips_volumes } => {
                let stats = self.stats_now(skips_volumes);
                if reset_volumes {
                    self.stats.borrow_mut().volumes = AllVolumes::default();
                }
                Report::Perf(Box::new(stats))
            }
            Question::Status => Report::Status(Box::new(self.status_now()), self.space_now()),
            Question::Block { group, key } => Report::Block(self.block_now(group, key)),
            Question::VhostSocket { volume, close, names_cluster } => {
                let is_own = self.vhost.has_socket(volume);
                let change = if close { Gateway::close } else { Gateway::open };
                Report::VhostSocket(is_own.then(|| change(&self.vhost, volume, names_cluster)))
            }
        }
    }

    /// Moves the samples of replication into the histograms.
    pub(super) fn record_latencies(&mut self) {
        let mut stats = self.stats.borrow_mut();
        for (stage, ns) in self.driver.replication.drain_latencies() {
            stats.record(stage_of(stage), ns);
        }
    }

    /// The shard's latencies and counters, including the values of its stores, connections and replication.
    fn stats_now(&mut self, skips_volumes: bool) -> Stats {
        self.record_latencies();
        let kept = self.stats.borrow();
        let mut stats = kept.without_volumes();
        if !skips_volumes {
            stats.volumes = kept.volumes.clone();
            // A request may have ended after the deletion of its volume.
            stats.volumes.retain(|volume| self.map.volumes.contains_key(&volume));
        }
        drop(kept);
        let [ran_ns, waited_ns, runs] = os::thread_times();
        // The kernel updates its time only now and then, and a counter must not shrink.
        let polled_ns = Poller::of_thread().map_or(0, |poller| poller.idle_ns());
        let ran_ns = ran_ns.saturating_sub(polled_ns).max(self.reported_work_ns.get());
        self.reported_work_ns.set(ran_ns);
        stats.add(Counter::PolledUs, polled_ns / 1000);
        stats.shards.push(proto::ShardPerf {
            shard: self.identity.shard.0.into(),
            core: os::present_core(),
            cpu_us: ran_ns / 1000,
            cpu_wait_us: waited_ns / 1000,
            far_requests: self.far_requests,
        });
        stats.add(Counter::CpuUs, ran_ns / 1000);
        stats.add(Counter::CpuWaitUs, waited_ns / 1000);
        stats.add(Counter::CpuRuns, runs);
        stats.add(Counter::Allocations, allocations::of_thread());
        stats.add(Counter::BufferWaits, self.buffers.refused_requests());
        // The gateways of all shards count together.
        if self.control.is_some() {
            let gateways = self.sharing.gateways();
            stats.add(Counter::BufferWaits, gateways.pool_waits.load(Ordering::Relaxed));
            stats.add(Counter::CopiedBytes, gateways.copied_bytes.load(Ordering::Relaxed));
        }
        let net = &self.connections.counters;
        stats.add(Counter::Sends, net.sends.get());
        stats.add(Counter::FramesSent, net.frames_sent.get());
        stats.add(Counter::FramesReceived, net.frames_received.get());
        stats.add(Counter::SentBytes, net.sent_bytes.get());
        stats.add(Counter::ReceivedBytes, net.received_bytes.get());
        stats.add(Counter::CopiedBytes, net.copied_bytes.get() + crate::net::records::copied_bytes());
        stats.add(Counter::ZeroCopyBytes, net.loans.sent_bytes.get());
        for store in self.driver.stores() {
            let counters = store.status().counters;
            stats.add(Counter::CopiedBytes, counters.copied_bytes);
            stats.add(Counter::EntryBytes, counters.entry_bytes);
            stats.add(Counter::WrittenBytes, counters.written_bytes());
            stats.add(Counter::ReadBytes, counters.read_bytes);
            stats.add(Counter::DeviceFlushes, counters.flushes);
            stats.add(Counter::CacheHits, counters.cache_hits);
            stats.add(Counter::CacheMisses, counters.cache_misses);
            stats.add(Counter::CacheErrors, counters.cache_errors);
            stats.add(Counter::MemoryHits, counters.memory_hits);
            stats.add(Counter::ChecksumLoads, counters.checksum_loads);
            stats.add(Counter::PackedUnits, counters.packed_units);
            stats.add(Counter::DiscardedBytes, counters.discarded_bytes);
            stats.add(Counter::ChecksumErrors, counters.checksum_errors);
            stats.add(Counter::RepairedPages, counters.repaired_pages);
        }
        let status = self.driver.replication.status();
        stats.add(Counter::RepairedPages, status.repaired_fragment_pages.values().sum());
        stats.add(Counter::GroupWrites, status.counters.writes);
        stats.add(Counter::GroupReads, status.counters.reads + status.counters.local_reads);
        stats.add(Counter::LocalReads, status.counters.local_reads);
        stats.add(Counter::ColdReads, status.counters.cold_reads);
        stats.add(Counter::DecodedUnits, status.counters.decoded_units);
        stats.add(Counter::CooledUnits, status.counters.cooled_units);
        stats.add(Counter::WarmedUnits, status.counters.warmed_units);
        stats.add(Counter::RebuiltFragments, status.counters.rebuilt_fragments);
        stats.add(Counter::DroppedFragments, status.counters.dropped_fragments);
        stats.add(Counter::ResyncBytesMoved, status.counters.resync_bytes_moved);
        stats.add(Counter::ReplacedPages, status.counters.pages_replaced);
        stats.add(Counter::Scrubs, status.counters.scrubs);
        stats.add(Counter::ScrubBytes, status.counters.scrub_bytes);
        stats.add(Counter::ScrubDamagedPages, status.counters.scrub_damaged_pages);
        stats.add(Counter::ScrubLostPages, status.counters.scrub_lost_pages);
        stats.add(Counter::ScrubDifferences, status.counters.scrub_differences);
        stats
    }

    fn status_now(&self) -> proto::DataStatus {
        let replication = self.driver.replication.status();
        let scrubs = self.driver.replication.scrub_status();
        let slow = |slow: &replication::SlowMember| proto::SlowMember {
            node: slow.node.0,
            us_p99: slow.us_p99,
            us_p99_peers: slow.us_p99_peers,
        };
        let written = self.stats.borrow_mut().volumes.written_lately(os::boottime_ns());
        let is_open_elsewhere = |volume: &VolumeId| {
            self.map.feature_level >= FeatureLevel::POLICIES
                && self.map.volumes.get(volume).is_some_and(|volume| volume.attached_nodes.len() > 1)
        };
        let open = self.driver.stores().map(|store| {
            let mut message = self.devices[&store.id()].message(store);
            message.repaired_pages += replication.repaired_fragment_pages.get(&store.id()).unwrap_or(&0);
            message
        });
        let stats = self.stats.borrow();
        let refused = stats.volumes.refused_lately(os::boottime_ns()).map(|(volume, age)| (volume.0, age));
        let mut status = proto::DataStatus {
            map_version: self.map.version.0,
            stores: open.chain(self.broken_stores.iter().map(BrokenStore::message)).collect(),
            resync_bytes_moved: replication.counters.resync_bytes_moved,
            resync_bytes_left: replication.resync_bytes_left,
            slow_members: replication.slow_members.iter().map(slow).collect(),
            scrub_bytes: replication.counters.scrub_bytes,
            missing_fragments: replication.missing_fragments.iter().map(missing_message).collect(),
            damage: replication.damage.clone(),
            waiting_merges: self.driver.replication.waiting_merges().map(|lineage| lineage.0).collect(),
            scrubs_running: scrubs.running.iter().map(scrub_report).collect(),
            scrubs_ended: scrubs.outcomes.iter().map(scrub_report).collect(),
            written_volumes: written.into_iter().filter(is_open_elsewhere).map(|volume| volume.0).collect(),
            has_peers: !self.peers.is_empty(),
            plain_clients: if self.control.is_some() {
                self.connections.guard.trust.plain_clients()
            } else {
                Vec::new()
            },
            failing_volumes: match self.control {
                Some(_) => self.client.take_failing_volumes().into_iter().map(|volume| volume.0).collect(),
                None => Vec::new(),
            },
            refused_seconds_ago: refused.collect(),
            waits: self.client.waiting_requests(),
            directory_problem: self.failures.problem().unwrap_or_default(),
            erasures: self.failures.erasure_reports(),
            merge_backlog: self.driver.replication.merge_backlog() as u64,
            vhost_volumes: self.vhost.connected().into_iter().map(|volume| volume.0).collect(),
            client_refusal: self.gateway.recent_refusal().map(Into::into),
            unlocked_buffers: self.ring.as_ref().and_then(|ring| ring.unlocked()).map(str::to_owned),
            no_io_uring: self.no_io_uring.as_ref().map(|no| format!("{}; {}", no.cause, no.remedy)),
            // Shard 0 adds the open volumes of all shards.
            ..self.driver.replication.searched().to_status()
        };
        if self.control.is_some() {
            self.nvme.report(&mut status);
            status.cores = Some(self.cores.report());
        }
        status
    }

    /// The used space of each store whose use has changed. Reported at most once in each interval.
    fn space_now(&mut self) -> Vec<proto::StoreSpace> {
        // All shards report in the same interval, because shard 0 sends their answers as one message.
        let period = os::boottime_ns() / SPACE_INTERVAL_NS;
        if period == self.reported_space.period || self.map.feature_level < FeatureLevel::SPACE {
            return Vec::new();
        }
        self.reported_space.period = period;
        if period.is_multiple_of(WORKLOAD_PERIODS) {
            self.measure_workload();
        }
        let reported = &mut self.reported_space.changes;
        let changed = |store: &Store| {
            let replication = &self.driver.replication;
            let room = proto::StoreSpace {
                waiting_groups: replication.waiting_copies(store.id()).iter().map(|group| group.0).collect(),
                stops_cooling: replication.stops_cooling(store.id()),
                slots_percent: store.slots_percent(),
                memory_percent: store.memory_percent(),
                ..proto::StoreSpace::default()
            };
            let now = (store.space_changes(), room);
            (reported.insert(store.id(), now.clone()).as_ref() != Some(&now))
                .then(|| space_message(store, now.1))
        };
        self.driver.stores().filter_map(changed).collect()
    }

    /// The location of a block in this shard's store, or `None` if its group has no replica on this shard.
    fn block_now(&self, group: GroupId, key: BlockKey) -> Option<proto::BlockReplica> {
        let store = self.map.groups.get(&group)?.member(self.identity.node)?.store;
        let start = self.devices.get(&store)?.offset;
        let unit = |layer: Layer, location: crate::store::UnitLocation| {
            let Version { epoch, seq } = location.version.untagged();
            proto::UnitLocation {
                unit: u32::from(location.unit),
                version_epoch: epoch.0,
                version_seq: seq.0,
                device_offset: location.device_offset.map_or(0, |offset| start + offset),
                journalled_pages: u32::from(location.journalled_pages),
                layer: layer.0,
                cold: location.version.is_cold(),
                compression: location.packing.unwrap_or_default().codec.to_message(),
                packed_pages: location
                    .packing
                    .filter(|one| !one.is_interleaved())
                    .map_or(0, |one| one.pages.into()),
                rotation: location.packing.filter(|one| one.is_interleaved()).map(|one| one.first.into()),
            }
        };
        let open = self.driver.store(store)?;
        let below = |layer: &Layer| *self.map.layers.get(&(key.lineage, *layer))?;
        let mut units = BTreeMap::new();
        for layer in std::iter::successors(Some(key.layer), below) {
            for location in open.locate(group, BlockKey { layer, ..key }) {
                units.entry(location.unit).or_insert_with(|| unit(layer, location));
            }
        }
        Some(proto::BlockReplica {
            node: self.identity.node.0,
            store: store.0,
            device: self.devices.get(&store)?.path.clone(),
            reachable: true,
            encrypted: open.status().is_encrypted,
            units: units.into_values().collect(),
            ..proto::BlockReplica::default()
        })
    }
}

const fn stage_of(stage: replication::Stage) -> Stage {
    match stage {
        replication::Stage::JournalLocal => Stage::JournalLocal,
        replication::Stage::Acknowledge => Stage::Acknowledge,
        replication::Stage::Read => Stage::PrimaryRead,
        replication::Stage::Peering => Stage::Peering,
        replication::Stage::SnapshotHold => Stage::SnapshotHold,
    }
}

fn scrub_report(scrub: &replication::ScrubOutcome) -> proto::ScrubReport {
    let (order, found) = (scrub.order, scrub.findings);
    proto::ScrubReport {
        order: Some(proto::ScrubOrder { group: order.group.0, deep: order.deep, number: order.number }),
        findings: Some(proto::ScrubFindings {
            blocks: found.blocks,
            bytes: found.bytes,
            damaged_pages: found.damaged_pages,
            mended_pages: found.repaired_pages,
            lost_pages: found.lost_pages,
            differences: found.differences,
            rebuilt_replicas: found.rebuilt_replicas,
            skipped_units: found.skipped_units,
            is_partial: found.is_partial,
            lost_lineages: found
                .lost_lineages
                .map(|(first, last)| proto::LineageRange { first: first.0, last: last.0 }),
        }),
    }
}

fn missing_message(missing: &replication::MissingFragments) -> proto::MissingFragments {
    proto::MissingFragments {
        group: missing.group.0,
        positions: missing.positions.into(),
        lost_units: missing.lost_units,
        lost_lineages: missing.lost_lineages.iter().map(|lineage| lineage.0).collect(),
    }
}

fn space_message(store: &Store, room: proto::StoreSpace) -> proto::StoreSpace {
    let StoreSpace { capacity_bytes, used_bytes, replicas } = store.space();
    let replica = |(group, bytes): (GroupId, u64)| proto::ReplicaSpace { group: group.0, bytes };
    proto::StoreSpace {
        store: store.id().0,
        capacity_bytes,
        used_bytes,
        replicas: replicas.into_iter().map(replica).collect(),
        ..room
    }
}

impl Devices {
    fn write_cache(&self) -> proto::WriteCache {
        match self.write_caches.last() {
            _ if self
                .write_caches
                .iter()
                .any(|cache| matches!(cache, WriteCache::Declared(_) | WriteCache::Overridden(_))) =>
            {
                proto::WriteCache::NoneDeclared
            }
            Some(WriteCache::Reported(_)) => proto::WriteCache::NoneReported,
            _ => proto::WriteCache::Volatile,
        }
    }

    fn message(&self, store: &Store) -> proto::StoreStatus {
        let status = store.status();
        proto::StoreStatus {
            id: store.id().0,
            device: self.path.clone(),
            media: self.media.word().to_owned(),
            capacity_bytes: status.capacity_bytes,
            used_bytes: status.shown_bytes,
            journal_bytes: status.journal_bytes,
            journal_used_bytes: status.journal_used_bytes,
            failed: status.failed,
            checksum_errors: status.counters.checksum_errors,
            repaired_pages: status.counters.repaired_pages,
            problem: self.failure.clone(),
            underuse: self.underuse.clone(),
            write_cache: self.write_cache().into(),
            write_us_p99: self.writes.p99().map(|ns| ns / 1000),
            cache_device: self.cache_path.clone().unwrap_or_default(),
            encrypted: status.is_encrypted,
            // The control process takes it from the map.
            leaving: false,
            saved_bytes: status.saved_bytes,
            read_cache_device: self.read_cache.as_ref().map(|(path, _)| path.clone()).unwrap_or_default(),
            read_cache_bytes: status.read_cache_bytes,
            read_cache_used_bytes: status.read_cache_used_bytes,
            hanging_device: store
                .hanging_device()
                .and_then(|role| self.path_of(role))
                .cloned()
                .unwrap_or_default(),
            further_ids: Vec::new(),
            fullest_percent: None,
        }
    }
}
