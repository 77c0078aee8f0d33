//! Opens and formats the stores of a node when its data process starts.
//!
//! Used by `boot`, on the core of the shard that owns the store. Knows no cluster map.
//!
//! Invariants
//! - A device is formatted only if it is empty or named with `--force-format`.
//! - The devices of a store are all formatted, or none is.
//! - A store with damaged records, or with a missing or unreadable device, is reported as failed.
//!   The other stores serve.
//! - A store is opened only on the node that formatted it.
//!   Another node would treat its replicas as obsolete and delete them.
//! - A store behind its recorded progress is opened as damaged, and its replicas are not used as sources.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use xsan_nodekit::config::{Media, NodeConfig, Role, WriteCache};
use xsan_nodekit::size::Amount;
use xsan_protocol::disk::FORMAT_VERSION;
use xsan_protocol::error::Code;
use xsan_protocol::ids::{ClusterId, NodeId, ShardIndex, StoreId};
use xsan_protocol::{map, proto};

use super::boot::BootError;
use super::failures::Failures;
use crate::disk::buffers::BufferPool;
use crate::disk::device::{DeviceError, DeviceOptions, FileDevice};
use crate::disk::os;
use crate::disk::read_ahead::ReadAhead;
use crate::store::{Content, FormatError, FormatParameters, Growth, OpenError, Options, Recovered, Store};

/// Smallest size of a store.
pub(super) const STORE_BYTES_MIN: u64 = 128 << 20;
/// Longest wait for a missing device.
const DEVICE_WAIT: Duration = Duration::from_secs(5);
const DEVICE_RETRY: Duration = Duration::from_millis(100);
/// Memory of a shard for payloads that wait for destage. Only used pages take memory.
const PAYLOAD_BYTES: usize = 16 << 20;

/// A device of a store, as the configuration describes it.
#[derive(Clone, Debug)]
struct DevicePlan {
    options: DeviceOptions,
    /// The operator named the device with `--force-format`, so it is formatted whatever it holds.
    force_format: bool,
    write_cache: WriteCache,
}

/// A store to open.
#[derive(Clone, Debug)]
pub struct StorePlan {
    capacity: DevicePlan,
    cache: Option<DevicePlan>,
    media: Media,
    /// Whether an empty device is formatted, and a missing file created.
    may_create: bool,
}

/// The stores of a node: one for each capacity device, or one for each file if no devices are configured.
pub fn plan(config: &NodeConfig) -> Vec<StorePlan> {
    plan_with(config, true)
}

/// Like `plan`, but it leaves empty devices as they are.
pub fn plan_existing(config: &NodeConfig) -> Vec<StorePlan> {
    plan_with(config, false)
}

fn plan_with(config: &NodeConfig, may_create: bool) -> Vec<StorePlan> {
    let device = |path: &Path, write_cache: Option<WriteCache>| DevicePlan {
        write_cache: write_cache.unwrap_or(config.storage.write_cache),
        options: DeviceOptions::new(path).minimum(STORE_BYTES_MIN),
        force_format: config.force_format.iter().any(|forced| forced == path),
    };
    if config.storage.devices.is_empty() {
        let file = |path: PathBuf| {
            let mut capacity = device(&path, None);
            capacity.options = capacity.options.create(config.dataplane.file_size);
            StorePlan { capacity, cache: None, media: Media::Ssd, may_create }
        };
        return config
            .store_files()
            .into_iter()
            .filter(|path| may_create || path.exists())
            .map(file)
            .collect();
    }
    let of_role = |role| config.storage.devices.iter().filter(move |device| device.role == role);
    let mut caches = of_role(Role::Cache).map(|cache| device(&cache.path, cache.write_cache));
    of_role(Role::Capacity)
        .map(|capacity| StorePlan {
            capacity: device(&capacity.path, capacity.write_cache),
            cache: caches.next(),
            media: capacity.media,
            may_create,
        })
        .collect()
}

/// An open store with its devices.
pub struct OpenStore {
    pub store: Store,
    pub recovered: Recovered,
    pub capacity: FileDevice,
    pub cache: Option<FileDevice>,
    pub media: Media,
}

/// A store that cannot be opened, because its records are damaged or its device is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokenStore {
    /// `None` if the id could not be read.
    id: Option<StoreId>,
    device: String,
    media: Media,
    problem: String,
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
        let open = self.stores.iter().map(|open| map::Store {
            id: open.store.id(),
            capacity_bytes: open.store.status().capacity_bytes,
            shard,
            device: open.capacity.path().display().to_string(),
            media: media_name(open.media).to_owned(),
            failed: false,
            failed_before: failed_before.contains(&open.store.id()) || open.recovered.lost_end,
        });
        // A failed store stays in the map, so that the cluster recreates its replicas elsewhere.
        // A store without a readable id is missing from the map, which has the same effect.
        let named = self.broken.iter().filter_map(|broken| broken.id.map(|id| (id, broken)));
        let broken = named.map(|(id, broken)| map::Store {
            id,
            capacity_bytes: 0,
            shard,
            device: broken.device.clone(),
            media: media_name(broken.media).to_owned(),
            failed: true,
            failed_before: failed_before.contains(&id),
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
    pub fn message(&self) -> proto::StoreStatus {
        proto::StoreStatus {
            id: self.id.map_or(0, |id| id.0),
            device: self.device.clone(),
            media: media_name(self.media).to_owned(),
            failed: true,
            problem: self.problem.clone(),
            ..proto::StoreStatus::default()
        }
    }
}

pub const fn media_name(media: Media) -> &'static str {
    match media {
        Media::Ssd => "ssd",
        Media::Hdd => "hdd",
    }
}

/// The cluster and the node to which the stores must belong.
#[derive(Clone, Debug)]
pub struct Owner {
    pub cluster: ClusterId,
    pub node: NodeId,
}

/// Opens the planned stores of a shard. Stores on empty or named devices are formatted first.
///
/// # Errors
/// A device exists but cannot be used, or holds data that the operator has not allowed to delete.
pub fn open(
    plans: &[StorePlan],
    owner: &Owner,
    failures: &Failures,
    pool: &'static BufferPool,
) -> Result<Opened, BootError> {
    let mut opened = Opened::default();
    let payloads = BufferPool::of_pages(PAYLOAD_BYTES);
    let payloads =
        payloads.inspect_err(|error| tracing::warn!(%error, "no memory is free for payloads")).ok();
    for plan in plans {
        match open_store(plan, owner, failures, pool, payloads) {
            Ok(Ok(open)) => opened.stores.push(open),
            Ok(Err(broken)) => opened.broken.push(broken),
            Err(error) if is_lost(&error) => {
                let device = plan.capacity.options.path.display().to_string();
                let code = error.code();
                tracing::error!(code = code.number(), %device, "the store cannot be opened: {error}; {}", code.remedy());
                let problem = format!("cannot be opened: {error}");
                opened.broken.push(BrokenStore { id: None, device, media: plan.media, problem });
                opened.lost_device.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(opened)
}

/// Whether a device is missing or fails. All other errors of a device are errors of the configuration.
fn is_lost(error: &BootError) -> bool {
    let source = match error {
        BootError::Device(DeviceError::Open { source, .. } | DeviceError::NeedsFlushes { source, .. })
        | BootError::Format { source: FormatError::Device(source), .. }
        | BootError::Open { source: OpenError::Device(FormatError::Device(source)), .. } => source,
        _ => return false,
    };
    matches!(source.raw_os_error(), Some(libc::ENOENT | libc::ENXIO | libc::ENODEV | libc::EIO))
}

/// Opens a device. It waits for a missing device, because the system may still be starting.
fn open_device(options: &DeviceOptions) -> Result<FileDevice, DeviceError> {
    let deadline = Instant::now() + DEVICE_WAIT;
    loop {
        match FileDevice::open(options) {
            Err(DeviceError::Open { source, .. })
                if source.kind() == ErrorKind::NotFound && Instant::now() < deadline =>
            {
                std::thread::sleep(DEVICE_RETRY);
            }
            opened => return opened,
        }
    }
}

fn open_store(
    plan: &StorePlan,
    owner: &Owner,
    failures: &Failures,
    pool: &'static BufferPool,
    payloads: Option<&'static BufferPool>,
) -> Result<Result<OpenStore, BrokenStore>, BootError> {
    let mut capacity = open_device(&plan.capacity.options)?;
    let mut cache = plan.cache.as_ref().map(|cache| open_device(&cache.options)).transpose()?;
    let path = capacity.path().to_owned();
    let format_error = |source| BootError::Format { path: path.clone(), source };
    let plans = std::iter::once(&plan.capacity).chain(&plan.cache);
    let devices = std::iter::once(&capacity).chain(&cache).zip(plans);
    let existing = find_existing_store(devices, owner, pool).map_err(|error| match error {
        ExistingStoreError::Probe(source) => format_error(source),
        ExistingStoreError::Foreign { path, content, code } => BootError::Foreign { path, content, code },
    })?;
    if existing.is_none() && !plan.may_create {
        let (device, problem) = (path.display().to_string(), "is empty".to_owned());
        return Ok(Err(BrokenStore { id: None, device, media: plan.media, problem }));
    }
    let id = existing.unwrap_or_else(|| StoreId(random_id()));
    if existing.is_none() {
        let parameters = FormatParameters {
            cluster: owner.cluster.clone(),
            node: owner.node,
            store: id,
            created_ns: wall_clock_ns(),
            journal_bytes: None,
        };
        tracing::info!(device = %path.display(), store = %id, "formatting a store");
        Store::format(&capacity, cache.as_ref().map(|device| device as _), &parameters, pool)
            .map_err(format_error)?;
    }
    if existing.is_some() {
        grow(&capacity, cache.as_ref(), pool);
    }
    let record_doubt = || {
        if let Err(error) = failures.record_earlier(id) {
            tracing::error!(store = %id, %error, "cannot record in the data directory that the store may lack writes");
        }
    };
    let devices = std::iter::once((&mut capacity, &plan.capacity)).chain(cache.iter_mut().zip(&plan.cache));
    for (device, _) in devices.filter(|(_, plan)| plan.write_cache == WriteCache::None) {
        let declared = device.declare_write_through().map_err(BootError::Device);
        if declared.as_ref().is_err_and(is_lost) {
            record_doubt();
        }
        declared?;
    }
    let mark = failures.mark(id).unwrap_or_else(|error| {
        tracing::error!(store = %id, %error, "cannot check whether the store is an older copy: its recorded progress is unreadable");
        None
    });
    let options = Options { now_ns: os::boottime_ns(), payloads, mark, ..Options::default() };
    let opened = {
        let cache = cache.as_ref().map(|cache| ReadAhead::new(cache, pool));
        Store::open(&ReadAhead::new(&capacity, pool), cache.as_ref().map(|device| device as _), pool, options)
    };
    if may_lack_writes(&opened) {
        record_doubt();
    }
    let (store, recovered) = match opened {
        Ok(opened) => opened,
        Err(source) if source.code() == Code::StoreCorrupt => {
            let problem = format!("cannot be opened: {source}");
            let code = source.code();
            tracing::error!(code = code.number(), device = %path.display(), store = %id, "the store {problem}; {}", code.remedy());
            // The devices stay locked, like those of every store of the node.
            std::mem::forget((capacity, cache));
            let device = path.display().to_string();
            return Ok(Err(BrokenStore { id: Some(id), device, media: plan.media, problem }));
        }
        Err(source) => return Err(BootError::Open { path, source }),
    };
    if let Err(error) = failures.record_mark(id, store.mark()) {
        tracing::error!(store = %id, %error, "cannot record the store's progress in the data directory");
    }
    tracing::info!(device = %path.display(), store = %store.id(), groups = recovered.groups.len(), damaged = recovered.damaged, "store open");
    Ok(Ok(OpenStore { store, recovered, capacity, cache, media: plan.media }))
}

/// Extends the store to the end of an enlarged device.
///
/// A store that cannot grow keeps its size, and the log gives the reason.
fn grow(capacity: &FileDevice, cache: Option<&FileDevice>, pool: &'static BufferPool) {
    let device = capacity.path().display();
    let grown = Store::unused_bytes(capacity, pool).and_then(|unused| {
        unused.map_or(Ok(()), |bytes| capacity.allocate_end(bytes))?;
        // A format leaves a few units unused. A growth by only these units is not reported to the operator.
        Ok(Store::grow(capacity, pool)?.filter(|_| unused.is_some()))
    });
    match grown {
        Ok(None) => {}
        Ok(Some(Growth { before_bytes, after_bytes })) => {
            let (before, after) = (Amount(before_bytes), Amount(after_bytes));
            tracing::info!(%device, "the device is larger than before: the store's capacity grows from {before} to {after}");
        }
        Err(error) => {
            let code = error.code().number();
            tracing::error!(code, %device, "the device is larger than its store, but the store cannot grow: {error}");
        }
    }
    if let Some(cache) = cache
        && let Ok(Some(unused_bytes)) = Store::unused_bytes(cache, pool)
    {
        let (device, unused) = (cache.path().display(), Amount(unused_bytes));
        tracing::warn!(%device, "{unused} of the cache device are not used: a journal keeps its size until its store is formatted");
    }
}

/// Whether the store may lack writes of an earlier incarnation.
///
/// Opening a store makes its last writes stable. If that fails, they may be missing at the next start.
fn may_lack_writes(opened: &Result<(Store, Recovered), OpenError>) -> bool {
    match opened {
        Ok((_, recovered)) => recovered.lost_end,
        Err(error) => matches!(error, OpenError::Device(FormatError::Device(_))),
    }
}

enum ExistingStoreError {
    Probe(FormatError),
    Foreign { path: PathBuf, content: String, code: Code },
}

/// Returns the store that the devices already hold, or `None` if they must be formatted.
///
/// All devices are checked before any of them is written to.
fn find_existing_store<'a>(
    devices: impl Iterator<Item = (&'a FileDevice, &'a DevicePlan)>,
    owner: &Owner,
    pool: &'static BufferPool,
) -> Result<Option<StoreId>, ExistingStoreError> {
    let (mut stores, mut unfinished) = (Vec::new(), None);
    for (device, plan) in devices {
        let path = || device.path().to_owned();
        let refused = |code, content: String| ExistingStoreError::Foreign { path: path(), content, code };
        let foreign = |content| refused(Code::DeviceInUse, content);
        let content = Store::probe(device, pool).map_err(ExistingStoreError::Probe)?;
        let store = match content {
            Content::Blank => None,
            Content::Unfinished { store } => {
                unfinished = Some(store);
                None
            }
            _ if plan.force_format => {
                tracing::warn!(device = %path().display(), ?content, "--force-format names this device: its present content is lost");
                None
            }
            Content::Ours { cluster, .. } if cluster.name != owner.cluster.name => {
                return Err(foreign(format!("holds a store of cluster {}", cluster.name)));
            }
            Content::Ours { cluster, .. } if cluster != owner.cluster => {
                let content = "holds a store of an earlier cluster with the same name";
                return Err(foreign(format!("{content}, {}", cluster.name)));
            }
            Content::Ours { node, .. } if node != owner.node => {
                let (own, content) = (owner.node, "holds a store of another node of this cluster");
                return Err(foreign(format!("{content}: it was made on node {node}, this is node {own}")));
            }
            Content::Ours { store, .. } => Some(store),
            Content::OtherVersion { found } => {
                let content = format!("holds a store of format {found}, this release reads {FORMAT_VERSION}");
                return Err(refused(Code::FormatUnsupported, content));
            }
            Content::Foreign(kind) => return Err(foreign(format!("holds {}", kind.name()))),
        };
        stores.push((path(), store));
    }
    let found = stores.iter().find_map(|(path, store)| store.map(|store| (path.clone(), store)));
    // A cache device gets its superblock before the format of its store ends.
    let Some((path, existing)) = found.filter(|(_, store)| Some(*store) != unfinished) else {
        return Ok(None);
    };
    match stores.iter().find(|(_, store)| *store != Some(existing)) {
        None => Ok(Some(existing)),
        Some((other, _)) => {
            let content =
                format!("holds a part of store {existing}, whose other part is not on {}", other.display());
            Err(ExistingStoreError::Foreign { path, content, code: Code::DeviceInUse })
        }
    }
}

pub(super) fn wall_clock_ns() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64)
}

/// A random store id, from the hasher's random keys and the clock.
fn random_id() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one((std::process::id(), wall_clock_ns(), os::boottime_ns())).max(1)
}

#[cfg(test)]
mod tests;
