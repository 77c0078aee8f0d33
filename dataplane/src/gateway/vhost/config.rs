//! Configuration: the features and properties that a guest sees of its disk.
//!
//! The disk always has a write cache that the guest must flush. `VIRTIO_BLK_F_CONFIG_WCE` is not offered:
//! a guest reads the mode once, but the durability of its volume may change at any time.
//! A driver that does not accept `VIRTIO_BLK_F_FLUSH` cannot flush, so all its writes have FUA.
//!
//! Source: Virtual I/O Device (VIRTIO) 1.2, "Block Device".

use vhost::vhost_user::message::{VhostUserProtocolFeatures, VhostUserVirtioFeatures};
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_F_BLK_SIZE, VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_MQ, VIRTIO_BLK_F_RO,
    VIRTIO_BLK_F_SEG_MAX, VIRTIO_BLK_F_SIZE_MAX, VIRTIO_BLK_F_TOPOLOGY, VIRTIO_BLK_F_WRITE_ZEROES,
};
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};
use xsan_formats::units::{PAGE_SIZE, SECTOR_SIZE, UNIT_SIZE};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{Immutable, IntoBytes, Unaligned};

use crate::gateway::pieces::REQUEST_BYTES_MAX;

/// Most queues of one device. QEMU has one for each virtual processor.
pub const QUEUES_MAX: u16 = 256;
/// Most entries of a queue, as in QEMU.
pub const QUEUE_SIZE_MAX: u16 = 1024;
/// Most parts of a request's data, and their longest length. Drivers in firmware ignore both.
const SEGMENTS_MAX: u32 = 126;
const SEGMENT_BYTES_MAX: u32 = 256 * 1024;
/// Most ranges of one discard or write-zeroes, and their longest length in sectors.
pub const RANGES_MAX: u32 = 32;
pub const RANGE_SECTORS_MAX: u32 = 1 << 22;

const _: () = assert!(SEGMENTS_MAX * SEGMENT_BYTES_MAX <= REQUEST_BYTES_MAX);

/// `virtio_blk_config` up to the fields of write-zeroes. Sizes are in sectors unless the name says bytes.
#[derive(IntoBytes, Immutable, Unaligned)]
#[repr(C)]
struct BlockConfig {
    capacity: U64,
    segment_bytes_max: U32,
    segments_max: U32,
    geometry: [u8; 4],
    sector_bytes: U32,
    sectors_per_page_log2: u8,
    alignment_offset: u8,
    io_min: U16,
    io_optimal: U32,
    has_write_cache: u8,
    unused: u8,
    queues: U16,
    discard_max: U32,
    discard_ranges_max: U32,
    discard_alignment: U32,
    zeroes_max: U32,
    zeroes_ranges_max: U32,
    zeroes_may_unmap: u8,
    padding: [u8; 3],
}

const _: () = assert!(size_of::<BlockConfig>() == 60);

const SECTORS_PER_PAGE: u32 = PAGE_SIZE as u32 / SECTOR_SIZE;

/// Returns the configuration space of a disk of `size_bytes`.
pub fn space(size_bytes: u64) -> Vec<u8> {
    let config = BlockConfig {
        capacity: (size_bytes / u64::from(SECTOR_SIZE)).into(),
        segment_bytes_max: SEGMENT_BYTES_MAX.into(),
        segments_max: SEGMENTS_MAX.into(),
        geometry: [0; 4],
        sector_bytes: SECTOR_SIZE.into(),
        sectors_per_page_log2: SECTORS_PER_PAGE.ilog2() as u8,
        alignment_offset: 0,
        io_min: (SECTORS_PER_PAGE as u16).into(),
        io_optimal: (UNIT_SIZE as u32 / SECTOR_SIZE).into(),
        has_write_cache: 1,
        unused: 0,
        queues: QUEUES_MAX.into(),
        discard_max: RANGE_SECTORS_MAX.into(),
        discard_ranges_max: RANGES_MAX.into(),
        discard_alignment: SECTORS_PER_PAGE.into(),
        zeroes_max: RANGE_SECTORS_MAX.into(),
        zeroes_ranges_max: RANGES_MAX.into(),
        zeroes_may_unmap: 1,
        padding: [0; 3],
    };
    config.as_bytes().to_vec()
}

/// Returns the features of a disk, which the guest may accept.
pub fn features(is_read_only: bool) -> u64 {
    let bits = [
        VIRTIO_F_VERSION_1,
        VIRTIO_RING_F_EVENT_IDX,
        VIRTIO_RING_F_INDIRECT_DESC,
        VIRTIO_BLK_F_SIZE_MAX,
        VIRTIO_BLK_F_SEG_MAX,
        VIRTIO_BLK_F_BLK_SIZE,
        VIRTIO_BLK_F_TOPOLOGY,
        VIRTIO_BLK_F_FLUSH,
        VIRTIO_BLK_F_MQ,
        if is_read_only { VIRTIO_BLK_F_RO } else { VIRTIO_BLK_F_DISCARD },
        if is_read_only { VIRTIO_BLK_F_RO } else { VIRTIO_BLK_F_WRITE_ZEROES },
    ];
    let transport = VhostUserVirtioFeatures::PROTOCOL_FEATURES | VhostUserVirtioFeatures::LOG_ALL;
    bits.into_iter().fold(transport.bits(), |all, bit| all | 1 << bit)
}

/// Returns the parts of the vhost-user protocol that this gateway supports.
pub fn protocol_features() -> VhostUserProtocolFeatures {
    VhostUserProtocolFeatures::MQ
        | VhostUserProtocolFeatures::CONFIG
        | VhostUserProtocolFeatures::REPLY_ACK
        | VhostUserProtocolFeatures::BACKEND_REQ
        | VhostUserProtocolFeatures::LOG_SHMFD
        | VhostUserProtocolFeatures::INFLIGHT_SHMFD
}
