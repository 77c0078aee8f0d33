//! Formats and opens the stores that `devices` has planned.
//!
//! Used by `boot`, on the core of the shard that owns the store, and for added devices. Knows no cluster map.
//!
//! Invariants
//! - A store with damaged records, or with an unreadable device, is reported as failed. The other stores serve.
//! - A store behind its recorded progress is opened as damaged, and its replicas are not used as sources.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use xsan_common::config::size::Amount;
use xsan_common::config::{Device as Listed, Media, WriteCache};
use xsan_formats::error::Code;
use xsan_formats::ids::{ShardIndex, StoreId};
use xsan_formats::{map, proto};

use super::boot::BootError;
use super::failures::Failures;
use crate::disk::buffers::BufferPool;
use crate::disk::device::DeviceError;
use crate::disk::os;
use crate::disk::read_ahead::ReadAhead;
use crate::disk::region::Region;
use crate::store::{
    FormatError, FormatParameters, Growth, OpenError, Options, Recovered, Store, StoreMemory,
};

/// Smallest size of a store.
pub(super) const STORE_BYTES_MIN: u64 = 128 << 20;

/// A store to open.
#[derive(Clone, Debug)]
pub struct StorePlan {
    pub id: StoreId,
    pub capacity: Region,
    pub journal: Option<Region>,
    pub media: Media,
    /// Of the capacity device.
    pub write_cache: WriteCache,
    pub discards: bool,
    pub compress_after: Duration,
    pub memory: Arc<StoreMemory>,
    /// `None`: the store exists.
    pub format: Option<FormatParameters>,
    /// It is a part of a divided device, and has lost its superblocks.
    pub is_lost: bool,
    /// See `OpenStore::underuse`.
    pub underuse: Option<String>,
}

/// An open store with its devices.
#[derive(Debug)]
pub struct OpenStore {
    pub store: Store,
    pub recovered: Recovered,
    pub capacity: Region,
    pub journal: Option<Region>,
    pub media: Media,
    /// Space or settings that the format leaves unused. Each text continues a sentence that begins with the path.
    pub underuse: Vec<String>,
}

impl OpenStore {
    pub fn for_map(&self, shard: ShardIndex, failed_before: bool) -> map::Store {
        map::Store {
            id: self.store.id(),
            capacity_bytes: self.store.status().capacity_bytes,
            shard,
            device: self.capacity.file().path().display().to_string(),
            media: self.media.word().to_owned(),
            failed_before: failed_before || self.recovered.lost_end || self.recovered.is_damage_new,
            encrypted: self.capacity.cipher().is_some(),
            ..map::Store::default()
        }
    }
}

/// A store that cannot be opened, because its records are damaged or its device is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokenStore {
    /// `None` if the id could not be read.
    pub id: Option<StoreId>,
    pub device: String,
    media: Media,
    pub problem: String,
}

/// The result of opening the stores of a shard.
#[derive(Default)]
pub struct Opened {
    pub stores: Vec<OpenStore>,
    pub broken: Vec<BrokenStore>,
    /// The error of the first missing device. The process exits with it if no store is open.
    pub lost_device: Option<BootError>,
}

impl Opened {
    /// The stores as the cluster map describes them.
    pub fn for_map(&self, shard: ShardIndex, failed_before: &BTreeSet<StoreId>) -> Vec<map::Store> {
        let open =
            self.stores.iter().map(|open| open.for_map(shard, failed_before.contains(&open.store.id())));
        // A failed store stays in the map, so that the cluster recreates its replicas elsewhere.
        // A store without a readable id is missing from the map, which has the same effect.
        let named = self.broken.iter().filter_map(|broken| broken.id.map(|id| (id, broken)));
        let broken = named.map(|(id, broken)| map::Store {
            id,
            shard,
            device: broken.device.clone(),
            media: broken.media.word().to_owned(),
            failed: true,
            failed_before: failed_before.contains(&id),
            ..map::Store::default()
        });
        open.chain(broken).collect()
    }

    /// The open stores that have lost records.
    pub fn damaged(&self) -> Vec<map::DamagedStore> {
        let damaged = self.stores.iter().filter(|open| open.recovered.damaged);
        damaged
            .map(|open| map::DamagedStore {
                store: open.store.id(),
                intact_groups: open.recovered.intact_groups(),
            })
            .collect()
    }
}

impl BrokenStore {
    pub fn without_id(device: &Listed, problem: String) -> Self {
        Self { id: None, device: device.path.display().to_string(), media: device.media, problem }
    }

    /// Logs an error that concerns only this store.
    pub fn lost(path: &Path, media: Media, error: &BootError) -> Self {
        let (device, code) = (path.display().to_string(), error.code());
        tracing::error!(code = code.number(), %device, "the store cannot be opened: {error}; {}", code.remedy());
        Self { id: None, device, media, problem: problem_of(error) }
    }

    pub fn message(&self) -> proto::StoreStatus {
        proto::StoreStatus {
            id: self.id.map_or(0, |id| id.0),
            device: self.device.clone(),
            media: self.media.word().to_owned(),
            failed: true,
            problem: self.problem.clone(),
            ..proto::StoreStatus::default()
        }
    }
}

/// Describes why a store is not open. The text continues a sentence that begins with its path.
pub fn problem_of(error: &BootError) -> String {
    match error {
        BootError::Foreign { content, .. } => content.clone(),
        _ => format!("cannot be opened: {error}"),
    }
}

/// Opens the planned stores of a shard.
///
/// # Errors
/// A device exists but cannot be used.
pub fn open(
    plans: Vec<Result<StorePlan, BrokenStore>>,
    failures: &Failures,
    pool: &'static BufferPool,
) -> Result<Opened, BootError> {
    let mut opened = Opened::default();
    for plan in plans {
        let plan = match plan {
            Ok(plan) => plan,
            Err(broken) => {
                opened.broken.push(broken);
                continue;
            }
        };
        match open_store(&plan, failures, pool) {
            Ok(Ok(open)) => opened.stores.push(open),
            Ok(Err(broken)) => opened.broken.push(broken),
            Err(error) if is_lost(&error) => {
                opened.broken.push(BrokenStore::lost(plan.capacity.file().path(), plan.media, &error));
                opened.lost_device.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(opened)
}

/// Whether a device is missing, fails, or lacks its key. All other errors of a device are errors of the configuration.
pub fn is_lost(error: &BootError) -> bool {
    let source = match error {
        BootError::Device(DeviceError::Open { source, .. } | DeviceError::NeedsFlushes { source, .. })
        | BootError::Format { source: FormatError::Device(source), .. }
        | BootError::Open { source: OpenError::Device(FormatError::Device(source)), .. } => source,
        _ => return matches!(error, BootError::Key { .. }) || error.code() == Code::StoreMissing,
    };
    matches!(source.raw_os_error(), Some(libc::ENOENT | libc::ENXIO | libc::ENODEV | libc::EIO))
}

/// Opens a store, after its format if it is new.
///
/// # Errors
/// A device cannot be used.
pub fn open_store(
    plan: &StorePlan,
    failures: &Failures,
    pool: &'static BufferPool,
) -> Result<Result<OpenStore, BrokenStore>, BootError> {
    let StorePlan { id, capacity, journal, media, .. } = plan.clone();
    let path = capacity.file().path().to_owned();
    if plan.is_lost {
        let (device, problem) =
            (path.display().to_string(), format!("has lost the superblocks of store {id}"));
        tracing::error!(code = Code::StoreCorrupt.number(), %device, "the device {problem}");
        return Ok(Err(BrokenStore { id: Some(id), device, media, problem }));
    }
    let mut underuse = Vec::from_iter(plan.underuse.clone());
    if let Some(parameters) = &plan.format {
        tracing::info!(device = %path.display(), store = %id, is_encrypted = capacity.cipher().is_some(), "formatting a store");
        Store::format(&capacity, journal.as_ref().map(|device| device as _), parameters, pool)
            .map_err(|source| BootError::Format { path: path.clone(), source })?;
    } else {
        underuse.extend(grow(&capacity, pool));
    }
    if plan.write_cache == WriteCache::None {
        let declared = capacity.file().declare_write_through().map_err(BootError::Device);
        if declared.as_ref().is_err_and(is_lost) {
            failures.record_doubt(id);
        }
        declared?;
    }
    let mark = failures.mark(id).unwrap_or_else(|error| {
        tracing::error!(store = %id, %error, "cannot check whether the store is an older copy: its recorded progress is unreadable");
        None
    });
    let options = Options {
        now_ns: os::boottime_ns(),
        mark,
        is_rotational: media == Media::Hdd,
        discards: plan.discards,
        pack_after_ns: plan.compress_after.as_nanos() as u64,
        memory: Some(plan.memory.clone()),
        ..Options::default()
    };
    let opened = std::thread::scope(|scope| {
        let journal = journal.as_ref().map(|journal| ReadAhead::new(scope, journal, pool)).transpose()?;
        let capacity = ReadAhead::new(scope, &capacity, pool)?;
        Ok(Store::open(&capacity, journal.as_ref().map(|device| device as _), pool, options))
    });
    let opened = opened.map_err(|source| BootError::System { what: "starting a thread", source })?;
    if may_lack_writes(&opened) {
        failures.record_doubt(id);
    }
    let (store, recovered) = match opened {
        Ok(opened) => opened,
        Err(source) if source.code() == Code::StoreCorrupt => {
            let problem = format!("cannot be opened: {source}");
            let code = source.code();
            tracing::error!(code = code.number(), device = %path.display(), store = %id, "the store {problem}; {}", code.remedy());
            let device = path.display().to_string();
            return Ok(Err(BrokenStore { id: Some(id), device, media, problem }));
        }
        Err(source) => return Err(BootError::Open { path, source }),
    };
    if let Err(error) = failures.record_mark(id, store.mark()) {
        tracing::error!(store = %id, %error, "cannot record the store's progress in the data directory");
    }
    tracing::info!(device = %path.display(), store = %store.id(), groups = recovered.groups.len(), damaged = recovered.damaged, from_summary = recovered.has_used_summary, "store open");
    Ok(Ok(OpenStore { store, recovered, capacity, journal, media, underuse }))
}

/// Extends the store to the end of an enlarged device.
///
/// A store that cannot grow keeps its size. Returns the reason.
fn grow(capacity: &Region, pool: &'static BufferPool) -> Option<String> {
    // Only the last store could grow. The others would then be full long before the device.
    if capacity.is_part() {
        let unused = Amount(Store::unused_bytes(capacity, pool).ok()??);
        return Some(format!(
            "has {unused} of unused space, because a device with several stores does not grow"
        ));
    }
    let grown = Store::unused_bytes(capacity, pool).and_then(|unused| {
        unused.map_or(Ok(()), |bytes| capacity.file().allocate_end(bytes))?;
        // A format leaves a few units unused. A growth by only these units is not reported to the operator.
        Ok(Store::grow(capacity, pool)?.filter(|_| unused.is_some()))
    });
    match grown {
        Ok(growth) => {
            let Growth { before_bytes, after_bytes } = growth?;
            let (device, before, after) =
                (capacity.file().path().display(), Amount(before_bytes), Amount(after_bytes));
            tracing::info!(%device, "the device is larger than before: the store's capacity grows from {before} to {after}");
            None
        }
        Err(error) => Some(format!("is larger than its store, which cannot grow: {error}")),
    }
}

/// Whether the store may lack writes of an earlier incarnation.
///
/// Opening a store makes its last writes stable. If that fails, they may be missing at the next start.
pub(super) fn may_lack_writes(opened: &Result<(Store, Recovered), OpenError>) -> bool {
    match opened {
        Ok((_, recovered)) => recovered.lost_end || recovered.is_damage_new,
        Err(error) => matches!(error, OpenError::Device(FormatError::Device(_))),
    }
}

pub(super) fn wall_clock_ns() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64)
}
