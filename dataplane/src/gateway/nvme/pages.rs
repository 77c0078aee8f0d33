//! The data of admin commands: identify structures and log pages. Pure functions.
//!
//! A page may be shorter than its specification. The rest is zero. Comments name the fields as the specification does.

use std::collections::BTreeSet;

use xsan_formats::ids::VolumeId;
use xsan_formats::limits::HOST_EXPORTS_MAX;
use xsan_formats::map::Volume;
use xsan_formats::nvme::{DISCOVERY_NQN, UUID_BYTES};
use xsan_formats::proto::NvmePortal;
use xsan_formats::units::{BLOCK_SIZE, PAGE_SIZE, UNIT_SIZE};

use super::controller::Controller;
use super::wire::{CAPSULE_DATA_MAX, QUEUE_DEPTH_MAX, SECTOR_SHIFT, TRANSFER_MAX, put};

/// NVMe 1.4.
pub const VERSION: u32 = 0x1_0400;
pub const IDENTIFY_BYTES: usize = 4096;
/// Most entries of a list of namespaces.
pub const LIST_MAX: usize = IDENTIFY_BYTES / 4;
pub const EVENT_REQUESTS_MAX: usize = 4;
pub const NAMESPACE_EVENTS: u32 = 1 << 8;
pub const PATH_EVENTS: u32 = 1 << 11;
pub const DISCOVERY_EVENTS: u32 = 1 << 31;
/// Most sectors that a host should free with one command: 1 GiB.
const TRIM_SECTORS_MAX: u32 = 1 << 21;
/// All namespaces of a controller are accessible together, so there is one ANA group.
const GROUP: u32 = 1;

/// The properties of a namespace that its host sees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shown {
    pub volume: VolumeId,
    pub size_bytes: u64,
    is_read_only: bool,
    uuid: [u8; UUID_BYTES],
}

impl Shown {
    /// Returns its number too. `None`: the volume is not exported to this host.
    pub fn of(volume: &Volume, host: u32) -> Option<(u32, Self)> {
        let namespace = volume.nvme.as_ref()?;
        let export = namespace.export(host)?;
        let (is_read_only, uuid) = (export.read_only, namespace.uuid_of(export));
        Some((export.number, Self { volume: volume.id, size_bytes: volume.size_bytes, is_read_only, uuid }))
    }
}

/// Writes a text into a field, and fills the rest with `filler`.
fn text(field: &mut [u8], text: &str, filler: u8) {
    field.iter_mut().zip(text.bytes().chain(std::iter::repeat(filler))).for_each(|(to, from)| *to = from);
}

const fn sectors(bytes: usize) -> u64 {
    bytes as u64 >> SECTOR_SHIFT
}

pub fn controller(controller: &Controller, subsystem: &str) -> Vec<u8> {
    let mut page = vec![0; IDENTIFY_BYTES];
    let serial = subsystem.rsplit(':').next().unwrap_or_default().replace('-', "");
    text(&mut page[4..24], &serial, b' ');
    text(&mut page[24..64], "XSAN", b' ');
    text(&mut page[64..72], env!("CARGO_PKG_VERSION"), b' ');
    page[77] = (TRANSFER_MAX / PAGE_SIZE).ilog2() as u8; // MDTS
    put::<2>(&mut page, 78, controller.id);
    put::<4>(&mut page, 80, VERSION);
    page[259] = EVENT_REQUESTS_MAX as u8 - 1; // AERL
    page[261] = 1 << 2; // LPA: log pages have offsets
    put::<2>(&mut page, 320, 10u16); // KAS: 1 s
    put::<2>(&mut page, 514, QUEUE_DEPTH_MAX); // MAXCMD
    put::<4>(&mut page, 536, 1u32 | 1 << 20); // SGLS: with offsets into the capsule
    if controller.is_discovery {
        put::<4>(&mut page, 92, DISCOVERY_EVENTS); // OAES
        page[111] = 2; // CNTRLTYPE
        text(&mut page[768..1024], DISCOVERY_NQN, 0);
        return page;
    }
    page[76] = 0b1011; // CMIC: several ports and controllers, and ANA
    put::<4>(&mut page, 92, NAMESPACE_EVENTS | PATH_EVENTS); // OAES
    page[96] = 1; // CTRATT: host identifiers have 128 bits
    page[111] = 1; // CNTRLTYPE
    page[260] = 0b11; // FRMW: one slot, read-only
    page[261] |= 1 << 1; // LPA: the log of effects
    page[342] = 10; // ANATT
    page[343] = 0b100_0101; // ANACAP: optimized and inaccessible; the group never changes
    put::<4>(&mut page, 344, GROUP); // ANAGRPMAX
    put::<4>(&mut page, 348, 1u32); // NANAGRPID
    (page[512], page[513]) = (0x66, 0x44); // SQES, CQES
    put::<4>(&mut page, 516, u32::MAX - 1); // NN
    put::<2>(&mut page, 520, 0b10_1100u16); // ONCS: dataset management, write zeroes, reservations
    page[525] = 0b101; // VWC: a flush names one namespace
    put::<4>(&mut page, 540, HOST_EXPORTS_MAX as u64); // MNAN
    text(&mut page[768..1024], subsystem, 0);
    put::<4>(&mut page, 1792, (64 + CAPSULE_DATA_MAX as u64) / 16); // IOCCSZ
    put::<4>(&mut page, 1796, 1u32); // IORCSZ
    page[1803] = 1; // MSDBD
    page
}

/// The limits of the NVM command set.
pub fn command_limits() -> Vec<u8> {
    let mut page = vec![0; 16];
    page[3] = u8::MAX; // DMRL
    put::<4>(&mut page, 4, TRIM_SECTORS_MAX); // DMRSL
    put::<8>(&mut page, 8, TRIM_SECTORS_MAX); // DMSL
    page
}

pub fn namespace(shown: &Shown) -> Vec<u8> {
    let mut page = vec![0; 132];
    // NSZE, NCAP, NUSE
    [0, 8, 16].into_iter().for_each(|at| put::<8>(&mut page, at, shown.size_bytes >> SECTOR_SHIFT));
    page[24] = 1 << 1 | 1 << 4; // NSFEAT: the atomic and the preferred sizes below are valid
    page[30] = 1; // NMIC: several controllers have it
    page[31] = u8::MAX; // RESCAP: all types
    page[33] = 0b1001; // DLFEAT: freed sectors read as zeroes, and a write of zeroes frees them
    // NAWUN, NAWUPF, NABSN, NABSPF: a page is written whole or not at all. Linux takes that as the physical block size.
    [34, 36, 40, 44].into_iter().for_each(|at| put::<2>(&mut page, at, sectors(PAGE_SIZE) - 1));
    put::<2>(&mut page, 46, sectors(BLOCK_SIZE)); // NOIOB
    // NPWG, NPWA, NPDG, NPDA
    [64, 66, 68, 70].into_iter().for_each(|at| put::<2>(&mut page, at, sectors(PAGE_SIZE) - 1));
    put::<2>(&mut page, 72, sectors(UNIT_SIZE) - 1); // NOWS
    put::<4>(&mut page, 92, GROUP);
    page[99] = shown.is_read_only.into(); // NSATTR
    page[104..120].copy_from_slice(&shown.uuid); // NGUID
    page[130] = SECTOR_SHIFT as u8;
    page
}

/// The NGUID, the UUID and the command set of a namespace.
pub fn identifiers(shown: &Shown) -> Vec<u8> {
    [&[2, 16, 0, 0][..], &shown.uuid, &[3, 16, 0, 0], &shown.uuid, &[4, 1, 0, 0, 0]].concat()
}

pub fn list(ids: impl Iterator<Item = u32>) -> Vec<u8> {
    ids.take(LIST_MAX).flat_map(u32::to_le_bytes).collect()
}

pub fn changes(changed: &BTreeSet<u32>) -> Vec<u8> {
    if changed.len() > LIST_MAX { list([u32::MAX].into_iter()) } else { list(changed.iter().copied()) }
}

/// The log of asymmetric namespace access (ANA).
pub fn path(generation: u64, is_active: bool, namespaces: impl Iterator<Item = u32>) -> Vec<u8> {
    const OPTIMIZED: u8 = 1;
    const INACCESSIBLE: u8 = 3;
    let (mut page, namespaces) = (vec![0; 48], list(namespaces));
    put::<8>(&mut page, 0, generation);
    put::<2>(&mut page, 8, 1u16);
    put::<4>(&mut page, 16, GROUP);
    put::<4>(&mut page, 20, namespaces.len() as u64 / 4);
    put::<8>(&mut page, 24, generation);
    page[32] = if is_active { OPTIMIZED } else { INACCESSIBLE };
    [page, namespaces].concat()
}

/// A volume has no wear and no temperature. Monitors would take a spare of 0 for a failing disk.
pub fn health() -> Vec<u8> {
    let mut page = vec![0; 512];
    page[3] = 100;
    page
}

/// The opcodes that are supported, and whether they change data.
pub fn effects() -> Vec<u8> {
    const IO_AT: usize = 256;
    let mut words = [0u32; 2 * IO_AT];
    [0x02, 0x06, 0x08, 0x09, 0x0a, 0x0c, 0x18].into_iter().for_each(|opcode| words[opcode] = 1);
    [0x00, 0x02, 0x0d, 0x0e, 0x11, 0x15].into_iter().for_each(|opcode| words[IO_AT + opcode] = 1);
    [0x01, 0x08, 0x09].into_iter().for_each(|opcode| words[IO_AT + opcode] = 0b11);
    list(words.into_iter())
}

pub fn firmware() -> Vec<u8> {
    let mut page = vec![0; 512];
    page[0] = 1;
    text(&mut page[8..16], env!("CARGO_PKG_VERSION"), b' ');
    page
}

pub fn discovery(generation: u64, portals: &[NvmePortal], subsystem: &str) -> Vec<u8> {
    const ENTRY_BYTES: usize = 1024;
    let mut page = vec![0; ENTRY_BYTES * (1 + portals.len())];
    put::<8>(&mut page, 0, generation);
    put::<8>(&mut page, 8, portals.len() as u64);
    for ((entry, portal), number) in page.chunks_mut(ENTRY_BYTES).skip(1).zip(portals).zip(1u16..) {
        // TCP, the address family, and an NVM subsystem.
        entry[..3].copy_from_slice(&[3, if portal.address.contains(':') { 2 } else { 1 }, 2]);
        put::<2>(entry, 4, number); // PORTID
        put::<2>(entry, 6, u16::MAX); // CNTLID: the controller is made at the connect
        put::<2>(entry, 8, QUEUE_DEPTH_MAX); // ASQSZ
        text(&mut entry[32..64], &portal.port.to_string(), b' ');
        text(&mut entry[256..512], subsystem, 0);
        text(&mut entry[512..768], &portal.address, b' ');
    }
    page
}
