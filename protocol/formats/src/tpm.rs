//! The state of a guest's emulated TPM, as one file of a pool: `POOL/UUID.tpm`.
//!
//! swtpm keeps a few small files in a directory, and replaces them by renames. xsan-pool shows that directory.
//! As one volume, it is held, fenced, snapshotted and copied like the guest's disks.
//!
//! The file has two slots. Each has a `Header`, and then the whole directory as a `TpmFiles` message.
//!
//! Invariant: a change is written to the slot that does not have the present state. So a torn write loses only itself.

use prost::Message;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::checksum::crc32c;
use crate::proto::TpmFiles;
use crate::units::PAGE_SIZE;

/// The ending of the file's name.
pub const ENDING: &str = ".tpm";
/// The name of the directory is that of the file, and this. No file has an `@` in its name.
pub const DIRECTORY_ENDING: &str = "@files";
/// libtpms has up to 176 KiB of permanent state. It exists twice during a rename.
pub const SLOT_BYTES: u32 = 512 << 10;
pub const FILE_BYTES: u64 = 2 * SLOT_BYTES as u64;

const MAGIC: [u8; 8] = *b"XSANTPM1";

#[derive(Clone, Copy, Debug, FromBytes, Immutable, IntoBytes, KnownLayout)]
#[repr(C)]
pub struct Header {
    magic: [u8; 8], // 0
    /// Of all bytes behind it, up to the end of the message.
    crc: U32, // 8
    length: U32,    // 12
    /// Counts the changes. Even ones are in the first slot.
    seq: U64, // 16
}

const _: () = assert!(size_of::<Header>() == 24);
const CHECKED_FROM: usize = 12;

impl Header {
    /// Returns the seq and the used bytes of a slot, from its beginning. `None`: it was never written.
    pub fn peek(beginning: &[u8]) -> Option<(u64, u32)> {
        let (header, _) = Self::read_from_prefix(beginning).ok()?;
        let bytes = header.length.get().checked_add(size_of::<Self>() as u32)?;
        (header.magic == MAGIC && bytes <= SLOT_BYTES).then_some((header.seq.get(), bytes))
    }
}

impl TpmFiles {
    /// Returns the files as one run of a process gets them.
    ///
    /// In a migration or save, swtpm has the TPM's memory in a file for a moment. A crash or a snapshot can keep that.
    /// libtpms would load it at each later boot, with the old measurements. So only its writer sees it.
    #[must_use]
    pub fn for_run(mut self, run: u64) -> Self {
        self.files.retain(|name, _| self.writer == run || !name.ends_with(".volatilestate"));
        Self { writer: run, ..self }
    }
}

/// Returns the UUID of the guest, if this is the name of its TPM's volume.
pub fn guest_of(volume: &str) -> Option<&str> {
    let uuid = volume.split_once('/')?.1.strip_suffix(ENDING)?;
    let is_valid = |(index, c): (usize, u8)| match index {
        8 | 13 | 18 | 23 => c == b'-',
        _ => matches!(c, b'0'..=b'9' | b'a'..=b'f'),
    };
    (uuid.len() == 36 && uuid.bytes().enumerate().all(is_valid)).then_some(uuid)
}

/// Returns the offset and the whole pages of change number `seq`. `None`: the files do not fit.
pub fn encode(seq: u64, files: &TpmFiles) -> Option<(u64, Vec<u8>)> {
    let length = u32::try_from(files.encoded_len()).ok()?;
    let header = Header { magic: MAGIC, crc: 0.into(), length: length.into(), seq: seq.into() };
    let mut slot = [header.as_bytes(), &files.encode_to_vec()].concat();
    let header = Header { crc: crc32c(&slot[CHECKED_FROM..]).into(), ..header };
    slot[..size_of::<Header>()].copy_from_slice(header.as_bytes());
    slot.resize(slot.len().next_multiple_of(PAGE_SIZE), 0);
    (slot.len() <= SLOT_BYTES as usize).then_some((seq % 2 * u64::from(SLOT_BYTES), slot))
}

/// Returns the seq and the files of a slot. `None`: it is torn, or was never written.
pub fn decode(slot: &[u8]) -> Option<(u64, TpmFiles)> {
    let (seq, bytes) = Header::peek(slot)?;
    let (header, message) = Header::read_from_prefix(slot.get(..bytes as usize)?).ok()?;
    let is_whole = header.crc.get() == crc32c(&slot[CHECKED_FROM..bytes as usize]);
    Some((seq, TpmFiles::decode(message).ok().filter(|_| is_whole)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(length: usize) -> TpmFiles {
        TpmFiles { files: [("tpm2-00.permall".to_owned(), vec![7; length])].into(), writer: 1 }
    }

    #[test]
    fn a_later_swtpm_does_not_get_the_memory_of_an_earlier_one() {
        let mut left = files(1);
        left.files.insert("tpm2-00.volatilestate".to_owned(), vec![1]);
        assert_eq!(left.clone().for_run(1), left);
        assert_eq!(left.for_run(2).files, files(1).files);
    }

    #[test]
    fn changes_take_turns_and_a_torn_one_is_refused() {
        let ((first, old), (second, _), (third, new)) = (
            encode(4, &files(9000)).unwrap(),
            encode(5, &files(1)).unwrap(),
            encode(6, &files(9001)).unwrap(),
        );
        assert_eq!([first, second, third], [0, u64::from(SLOT_BYTES), 0]);
        assert_eq!(decode(&new), Some((6, files(9001))));
        assert_eq!(decode(&[&new[..4096], &old[4096..]].concat()), None);
        assert_eq!(decode(&[&old[..4096], &[0; 8192]].concat()), None);
        assert_eq!((decode(&new[..4096]), decode(&[0; 4096])), (None, None));
        assert_eq!(encode(0, &files(SLOT_BYTES as usize)), None);
    }

    #[test]
    fn only_a_uuid_names_a_guest() {
        let uuid = "c7a5fdbd-edaf-9455-926a-d65c16db1809";
        assert_eq!(guest_of(&format!("pool/{uuid}.tpm")), Some(uuid));
        for name in [format!("{uuid}.tpm"), format!("pool/{uuid}.tpm@a"), "pool/...tpm".to_owned()] {
            assert_eq!(guest_of(&name), None);
        }
    }
}
