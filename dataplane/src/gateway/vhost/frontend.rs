//! Front end: the thread that answers the control messages of one QEMU, with blocking calls.
//!
//! `vhost` decodes the messages. This thread maps the guest's memory, because that can take long.
//! The queues are on shards, which `remote` reaches.
//!
//! Invariants
//! - A queue runs exactly while it is enabled and has memory, addresses and an eventfd.
//! - Memory is unmapped on this thread, after the shards have dropped it.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use vhost::VhostUserMemoryRegionBase;
use vhost::vhost_user::message::{
    VhostTransferStateDirection, VhostTransferStatePhase, VhostUserConfigFlags, VhostUserInflight,
    VhostUserLog, VhostUserMemoryRegion, VhostUserProtocolFeatures, VhostUserShMemConfig, VhostUserSharedMsg,
    VhostUserSingleMemoryRegion, VhostUserVirtioFeatures, VhostUserVringAddrFlags, VhostUserVringState,
};
use vhost::vhost_user::{Error, GpuBackend, Result, VhostUserBackendReqHandlerMut};
use virtio_bindings::virtio_blk::VIRTIO_BLK_F_FLUSH;
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;
use xsan_formats::ids::VolumeId;

use super::channel;
use super::config::{self, QUEUE_SIZE_MAX, QUEUES_MAX};
use super::dirty::DirtyLog;
use super::handshake;
use super::inflight::{self, Inflight, QueueInflight};
use super::memory::{Memory, MemoryError};
use super::queue::QueueSetup;
use super::remote::{Remote, send};
use crate::disk::runtime::spawn;
use crate::volume::request::Volumes;

/// Most regions of memory that a front end may add one by one. A whole table has the same limit.
const REGIONS_MAX: usize = 32;

/// The front end's settings of one queue.
#[derive(Default)]
struct Vring {
    size: u16,
    /// Addresses of descriptors, available and used ring, in the front end's process.
    addresses: Option<[u64; 3]>,
    next: u16,
    kick: Option<File>,
    call: Option<File>,
    is_enabled: bool,
    is_running: bool,
}

struct Frontend<V: Volumes> {
    remote: Remote<V>,
    volume: VolumeId,
    features: u64,
    /// The front end has sent SET_OWNER.
    has_owner: bool,
    memory: Option<Arc<Memory>>,
    /// Earlier mappings that requests in flight may still use.
    retired: Vec<Arc<Memory>>,
    log: Arc<DirtyLog>,
    inflight: Option<Arc<Inflight>>,
    vrings: BTreeMap<u32, Vring>,
}

/// Serves a front end until its connection ends.
pub fn serve<V: Volumes>(remote: Remote<V>, socket: UnixStream) {
    let volume = remote.connection.volume;
    let frontend = Frontend {
        remote,
        volume,
        features: 0,
        has_owner: false,
        memory: None,
        retired: Vec::new(),
        log: Arc::default(),
        inflight: None,
        vrings: BTreeMap::new(),
    };
    let frontend = Arc::new(Mutex::new(frontend));
    handshake::warn_if_skipped(&socket, volume);
    let result = converse(&frontend, &socket);
    drop(socket);
    match result {
        Err(Error::Disconnected | Error::PartialMessage) | Ok(()) => {
            tracing::debug!(%volume, "the connection of a virtual machine ended");
        }
        Err(error) => {
            xsan_common::warn_limited!(%volume, %error, "the connection of a virtual machine was closed")
        }
    }
    let frontend = frontend.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    frontend.remote.connection.hang_up();
    frontend.remote.run_all(|gateway, device, reply| {
        let gateway = gateway.clone();
        spawn(async move {
            device.end().await;
            gateway.forget(&device);
            send(&reply, ());
        });
    });
}

fn converse<V: Volumes>(frontend: &Arc<Mutex<Frontend<V>>>, socket: &UnixStream) -> Result<()> {
    let mut handler = handshake::negotiated(socket, Arc::clone(frontend))?;
    loop {
        if let Some(socket) = channel::peek(socket).map_err(Error::SocketError)? {
            let frontend = frontend.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            frontend.remote.connection.set_channel(socket);
        }
        handler.handle_request()?;
    }
}

fn refuse<T>(reason: impl std::error::Error + Send + Sync + 'static) -> Result<T> {
    Err(Error::ReqHandlerError(std::io::Error::other(reason)))
}

impl<V: Volumes> Frontend<V> {
    fn vring(&mut self, index: u32) -> Result<&mut Vring> {
        if index >= QUEUES_MAX.into() {
            return Err(Error::InvalidParam);
        }
        let is_enabled = self.features & VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits() == 0;
        Ok(self.vrings.entry(index).or_insert_with(|| Vring { is_enabled, ..Vring::default() }))
    }

    /// Starts the queue if it is enabled and complete.
    fn maybe_start(&mut self, index: u32) -> Result<()> {
        let Some(memory) = self.memory.clone() else { return Ok(()) };
        let (features, inflight) = (self.features, self.inflight.clone());
        let vring = self.vring(index)?;
        let (Some(addresses), Some(kick)) = (vring.addresses, &vring.kick) else { return Ok(()) };
        if vring.is_running || !vring.is_enabled || vring.size == 0 {
            return Ok(());
        }
        let clone = |file: &File| file.try_clone().map_err(Error::ReqHandlerError);
        let place = |address| memory.guest_address(address).ok_or(Error::InvalidParam);
        let inflight = inflight.map(|all| QueueInflight::new(all, index as usize, vring.size));
        let setup = QueueSetup {
            size: vring.size,
            descriptors: place(addresses[0])?,
            available: place(addresses[1])?,
            used: place(addresses[2])?,
            next: vring.next,
            has_event_index: features & 1 << VIRTIO_RING_F_EVENT_IDX != 0,
            is_write_through: features & 1 << VIRTIO_BLK_F_FLUSH == 0,
            inflight: inflight.map(|queue| queue.ok_or(Error::InvalidParam)).transpose()?,
            kick: clone(kick)?,
            call: vring.call.as_ref().map(clone).transpose()?,
            memory,
        };
        vring.is_running = true;
        self.remote.get(index, move |device| device.start_queue(index, setup)).or_else(refuse)?;
        self.remote.at_socket(|device| device.announce_size());
        Ok(())
    }

    /// Stops the queue after its requests have ended.
    ///
    /// # Errors
    /// The process is stopping, and has finished the queue already. The front end then takes the index of the next
    /// request from the ring itself.
    fn stop(&mut self, index: u32) -> Result<()> {
        if !std::mem::take(&mut self.vring(index)?.is_running) {
            return Ok(());
        }
        let next = self.remote.run(index, move |device, reply| {
            spawn(async move { send(&reply, device.stop_queue(index).await) });
        });
        self.vring(index)?.next = next.ok_or(Error::InvalidOperation("the data process stops"))?;
        Ok(())
    }

    /// The selected regions of the present memory, and their files.
    fn regions_where(
        &self,
        is_kept: impl Fn(&VhostUserMemoryRegion) -> bool,
    ) -> Result<(Vec<VhostUserMemoryRegion>, Vec<File>)> {
        let kept =
            self.memory.iter().flat_map(|memory| memory.regions()).filter(|(region, _)| is_kept(region));
        kept.map(|(region, file)| Ok((*region, file.try_clone().map_err(Error::ReqHandlerError)?))).collect()
    }

    fn use_memory(&mut self, memory: std::result::Result<Memory, MemoryError>) -> Result<()> {
        let memory = match memory {
            Ok(memory) => Arc::new(memory),
            Err(error) => {
                tracing::warn!(volume = %self.volume, %error, "the memory of a virtual machine cannot be used");
                return refuse(error);
            }
        };
        let shared = Arc::clone(&memory);
        self.remote.run_all(move |_, device, reply| {
            device.set_memory(&shared);
            drop(shared);
            send(&reply, ());
        });
        self.retired.extend(self.memory.replace(memory));
        self.retired.retain(|memory| Arc::strong_count(memory) > 1);
        let indexes: Vec<u32> = self.vrings.keys().copied().collect();
        indexes.into_iter().try_for_each(|index| self.maybe_start(index))
    }
}

impl<V: Volumes> VhostUserBackendReqHandlerMut for Frontend<V> {
    fn set_owner(&mut self) -> Result<()> {
        self.has_owner = true;
        Ok(())
    }

    fn reset_owner(&mut self) -> Result<()> {
        Ok(())
    }

    fn reset_device(&mut self) -> Result<()> {
        Err(Error::InvalidOperation("RESET_DEVICE was not negotiated"))
    }

    fn get_features(&mut self) -> Result<u64> {
        let export = self.remote.at_socket(|device| device.export());
        export
            .map(|export| config::features(export.is_read_only))
            .ok_or(Error::InvalidOperation("the volume is deleted"))
    }

    fn set_features(&mut self, features: u64) -> Result<()> {
        self.features = features;
        self.log.set_on(features & VhostUserVirtioFeatures::LOG_ALL.bits() != 0);
        Ok(())
    }

    fn set_mem_table(
        &mut self,
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
        _: Option<bool>,
    ) -> Result<Option<Vec<VhostUserMemoryRegionBase>>> {
        self.use_memory(Memory::new(regions, files, &self.log)).map(|()| None)
    }

    fn set_vring_num(&mut self, index: u32, size: u32) -> Result<()> {
        let size = u16::try_from(size).ok().filter(|size| *size <= QUEUE_SIZE_MAX && size.is_power_of_two());
        self.vring(index)?.size = size.ok_or(Error::InvalidParam)?;
        Ok(())
    }

    fn set_vring_addr(
        &mut self,
        index: u32,
        _: VhostUserVringAddrFlags,
        descriptors: u64,
        used: u64,
        available: u64,
        _: u64,
    ) -> Result<()> {
        // A running queue keeps its addresses. During a migration, the front end only repeats them with a flag.
        self.vring(index)?.addresses = Some([descriptors, available, used]);
        self.maybe_start(index)
    }

    fn set_vring_base(&mut self, index: u32, next: u32) -> Result<()> {
        self.vring(index)?.next = u16::try_from(next).map_err(|_| Error::InvalidParam)?;
        Ok(())
    }

    fn get_vring_base(&mut self, index: u32) -> Result<VhostUserVringState> {
        self.stop(index)?;
        let vring = self.vring(index)?;
        (vring.kick, vring.call) = (None, None);
        Ok(VhostUserVringState::new(index, vring.next.into()))
    }

    fn set_vring_kick(&mut self, index: u8, kick: Option<File>) -> Result<()> {
        let index = u32::from(index);
        self.stop(index)?;
        self.vring(index)?.kick = kick;
        self.maybe_start(index)
    }

    fn set_vring_call(&mut self, index: u8, call: Option<File>) -> Result<()> {
        let index = u32::from(index);
        let vring = self.vring(index)?;
        let clone = call.as_ref().map(File::try_clone).transpose().map_err(Error::ReqHandlerError)?;
        vring.call = call;
        let set =
            self.remote.get(index, move |device| device.with_queue(index, |queue| queue.set_call(clone)));
        set.unwrap_or(Ok(())).map_err(Error::ReqHandlerError)
    }

    fn set_vring_err(&mut self, _: u8, _: Option<File>) -> Result<()> {
        Ok(())
    }

    fn get_protocol_features(&mut self) -> Result<VhostUserProtocolFeatures> {
        // libblkio needs single regions, and sends SET_OWNER first. QEMU sends it later, and keeps its whole tables.
        // With single regions it would remove a region before it adds the new one, while requests use the memory.
        let mut features = config::protocol_features();
        features.set(VhostUserProtocolFeatures::CONFIGURE_MEM_SLOTS, self.has_owner);
        Ok(features)
    }

    fn set_protocol_features(&mut self, _: u64) -> Result<()> {
        Ok(())
    }

    fn get_queue_num(&mut self) -> Result<u64> {
        Ok(QUEUES_MAX.into())
    }

    fn set_vring_enable(&mut self, index: u32, is_enabled: bool) -> Result<()> {
        self.vring(index)?.is_enabled = is_enabled;
        if is_enabled { self.maybe_start(index) } else { self.stop(index) }
    }

    fn get_config(&mut self, offset: u32, size: u32, _: VhostUserConfigFlags) -> Result<Vec<u8>> {
        let size_bytes = self.remote.at_socket(|device| device.read_size_bytes());
        let mut space = config::space(size_bytes.ok_or(Error::InvalidOperation("the volume is deleted"))?);
        // `vhost` has checked that both are at most 4096.
        space.resize(space.len().max((offset + size) as usize), 0);
        Ok(space[offset as usize..(offset + size) as usize].to_vec())
    }

    fn set_config(&mut self, _: u32, _: &[u8], _: VhostUserConfigFlags) -> Result<()> {
        // The guest may write to any field. None of the offered features lets it change one.
        Ok(())
    }

    fn set_gpu_socket(&mut self, _: GpuBackend) -> Result<()> {
        Err(Error::InvalidOperation("the device is a disk"))
    }

    fn get_shared_object(&mut self, _: VhostUserSharedMsg) -> Result<File> {
        Err(Error::InvalidOperation("the device is a disk"))
    }

    fn get_inflight_fd(&mut self, wanted: &VhostUserInflight) -> Result<(VhostUserInflight, File)> {
        if wanted.num_queues > QUEUES_MAX || wanted.queue_size > QUEUE_SIZE_MAX {
            return Err(Error::InvalidParam);
        }
        inflight::create(wanted.num_queues, wanted.queue_size).map_err(Error::ReqHandlerError)
    }

    fn set_inflight_fd(&mut self, place: &VhostUserInflight, file: File) -> Result<()> {
        match Inflight::open(place, file) {
            Ok(inflight) => self.inflight = Some(Arc::new(inflight)),
            Err(error) => return refuse(error),
        }
        Ok(())
    }

    fn get_max_mem_slots(&mut self) -> Result<u64> {
        Ok(REGIONS_MAX as u64)
    }

    fn add_mem_region(
        &mut self,
        region: &VhostUserSingleMemoryRegion,
        file: File,
        _: Option<bool>,
    ) -> Result<Option<VhostUserMemoryRegionBase>> {
        let (mut regions, mut files) = self.regions_where(|_| true)?;
        if regions.len() >= REGIONS_MAX {
            return refuse(MemoryError::TooManyMappings);
        }
        regions.push(**region);
        files.push(file);
        self.set_mem_table(&regions, files, None).map(|_| None)
    }

    fn remove_mem_region(&mut self, region: &VhostUserSingleMemoryRegion) -> Result<()> {
        let start = region.guest_phys_addr;
        let (regions, files) = self.regions_where(|kept| { kept.guest_phys_addr } != start)?;
        self.set_mem_table(&regions, files, None).map(drop)
    }

    fn set_device_state_fd(
        &mut self,
        _: VhostTransferStateDirection,
        _: VhostTransferStatePhase,
        _: File,
    ) -> Result<Option<File>> {
        Err(Error::InvalidOperation("the device has no state"))
    }

    fn check_device_state(&mut self) -> Result<()> {
        Err(Error::InvalidOperation("the device has no state"))
    }

    fn get_shmem_config(&mut self) -> Result<VhostUserShMemConfig> {
        Err(Error::InvalidOperation("the device has no shared memory"))
    }

    fn set_log_base(&mut self, log: &VhostUserLog, file: File) -> Result<()> {
        self.log.set_file(file, log.mmap_offset, log.mmap_size).or_else(refuse)
    }
}
