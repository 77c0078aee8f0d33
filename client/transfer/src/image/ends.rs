//! Checks that an image has its end: everything that its tables name lies within the file.
//!
//! qemu-img reads zeroes behind the end of a file, and `qemu-img check` notices only the loss of whole clusters.
//! A header that makes no sense passes here, because qemu-img refuses it with a better message.
//!
//! Sources: `docs/interop/qcow2.txt` and `block/vdi.c` of QEMU, VMware's "Virtual Disk Format 5.0", and \[MS-VHDX\].

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileExt;

use crate::error::image::ImageError;

const SECTOR: u64 = 512;
/// Longest table that qemu-img accepts.
const TABLE_BYTES_MAX: u64 = 128 << 20;

/// Checks a file whose format has this name in qemu-img.
pub fn check(file: &File, format: &str, image: &str) -> Result<(), ImageError> {
    let file = Measured::new(file, image)?;
    match format {
        "qcow2" => qcow2(&file),
        "vmdk" => vmdk(&file),
        "vdi" => vdi(&file),
        "vpc" => vhd(&file),
        "vhdx" => vhdx(&file),
        _ => Ok(()),
    }
}

/// Checks that a file has at least `bytes`.
pub fn check_length(file: &File, bytes: u64, image: &str) -> Result<(), ImageError> {
    Measured::new(file, image)?.need(0, bytes)
}

struct Measured<'a> {
    file: &'a File,
    length: u64,
    image: &'a str,
}

impl<'a> Measured<'a> {
    fn new(mut file: &'a File, image: &'a str) -> Result<Self, ImageError> {
        // The metadata of a block device has no length.
        let length = file.seek(SeekFrom::End(0)).map_err(|error| ImageError::unreadable(image, error))?;
        Ok(Self { file, length, image })
    }

    fn cut_off(&self, why: String) -> ImageError {
        ImageError::CutOff { image: self.image.to_owned(), why }
    }

    fn need(&self, offset: u64, bytes: u64) -> Result<(), ImageError> {
        match offset.saturating_add(bytes) {
            end if end > self.length => {
                Err(self.cut_off(format!("it has {} of at least {end} bytes", self.length)))
            }
            _ => Ok(()),
        }
    }

    fn read(&self, offset: u64, length: u64) -> Result<Vec<u8>, ImageError> {
        self.need(offset, length)?;
        let mut bytes = vec![0; length.min(TABLE_BYTES_MAX) as usize];
        self.file
            .read_exact_at(&mut bytes, offset)
            .map_err(|error| ImageError::unreadable(self.image, error))?;
        Ok(bytes)
    }
}

pub fn big(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

pub fn little(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

fn qcow2(file: &Measured<'_>) -> Result<(), ImageError> {
    const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
    let header = file.read(0, 80)?;
    let (bits, size_bytes) = (big(&header[20..24]), big(&header[24..32]));
    if !(9..=21).contains(&bits) {
        return Ok(());
    }
    let features = if header[7] >= 3 { header[79] } else { 0 };
    let (cluster, has_data_file, entry_bytes) =
        (1 << bits, features & 4 != 0, if features & 16 != 0 { 16 } else { 8 });
    for entry in file.read(big(&header[48..56]), big(&header[56..60]) * cluster)?.as_chunks::<8>().0 {
        file.need(big(entry) & OFFSET, cluster)?;
    }
    // Each internal snapshot has at least 40 bytes in their table.
    file.need(big(&header[64..72]), big(&header[60..64]) * 40)?;
    let entries_per_table = cluster / entry_bytes;
    for (table, entry) in
        (0..).zip(file.read(big(&header[40..48]), big(&header[36..40]) * 8)?.as_chunks::<8>().0)
    {
        if big(entry) & OFFSET == 0 {
            continue;
        }
        let entries = file.read(big(entry) & OFFSET, cluster)?;
        for (index, entry) in (table * entries_per_table..).zip(entries.chunks_exact(entry_bytes as usize)) {
            let descriptor = big(&entry[..8]);
            if descriptor & 1 << 62 != 0 {
                // A compressed cluster may end within its last sector.
                let shift = 62 - (bits - 8);
                let more_sectors = (descriptor >> shift) & ((1 << (bits - 8)) - 1);
                file.need((descriptor & ((1 << shift) - 1)) / SECTOR * SECTOR, more_sectors * SECTOR + 1)?;
            } else if descriptor & OFFSET != 0 && descriptor & 1 == 0 && !has_data_file {
                let stored = match entry.get(12..16) {
                    Some(subclusters) => u64::from(64 - big(subclusters).leading_zeros()) * (cluster / 32),
                    None => cluster,
                };
                let bytes = stored.min(size_bytes.saturating_sub(index * cluster));
                file.need(if bytes > 0 { descriptor & OFFSET } else { 0 }, bytes)?;
            }
        }
    }
    Ok(())
}

fn vmdk(file: &Measured<'_>) -> Result<(), ImageError> {
    if file.read(0, 4)? != b"KDMV" {
        return Ok(());
    }
    let mut header = file.read(0, SECTOR)?;
    if little(&header[56..64]) == u64::MAX {
        // A stream ends with a second header, and a marker.
        header = file.read(file.length.saturating_sub(2 * SECTOR), SECTOR)?;
        if !header.starts_with(b"KDMV") {
            return Err(file.cut_off("the footer of the VMDK is missing".to_owned()));
        }
    }
    let (capacity, grain, entry_count) =
        (little(&header[12..20]), little(&header[20..28]), little(&header[44..48]));
    if !(1..=1 << 21).contains(&grain) || !(1..=512).contains(&entry_count) {
        return Ok(());
    }
    file.need(0, little(&header[64..72]).saturating_mul(SECTOR))?;
    let directory_bytes = capacity.div_ceil(grain * entry_count).saturating_mul(4);
    let directory = file.read(little(&header[56..64]).saturating_mul(SECTOR), directory_bytes)?;
    // The sector in the file and the number of the grain that is stored last. Sector 1 stands for zeroes.
    let mut last = (1, u64::MAX);
    for (table, sector) in (0..)
        .zip(directory.as_chunks::<4>().0.iter().map(|entry| little(entry)))
        .filter(|(_, sector)| *sector > 1)
    {
        let entries = file.read(sector * SECTOR, entry_count * 4)?;
        last = entries
            .as_chunks::<4>()
            .0
            .iter()
            .map(|entry| little(entry))
            .zip(table * entry_count..)
            .fold(last, Ord::max);
    }
    let (sector, number) = last;
    if sector == 1 {
        return Ok(());
    }
    let has_markers = little(&header[8..12]) & 1 << 17 != 0;
    let bytes = match has_markers {
        true => 12 + little(&file.read(sector * SECTOR + 8, 4)?),
        false => grain.min(capacity.saturating_sub(number * grain)) * SECTOR,
    };
    file.need(sector * SECTOR, bytes)
}

fn vdi(file: &Measured<'_>) -> Result<(), ImageError> {
    let header = file.read(0, SECTOR)?;
    let [data_offset, block_bytes, block_count] = [0x158, 0x178, 0x184].map(|at| little(&header[at..at + 4]));
    file.need(data_offset, block_count * block_bytes)
}

/// Every VHD ends with a footer. Before 2004, it had 511 bytes.
fn vhd(file: &Measured<'_>) -> Result<(), ImageError> {
    let footer = file.read(file.length.saturating_sub(SECTOR), SECTOR)?;
    if footer.starts_with(b"conectix") || footer[1..].starts_with(b"conectix") {
        return Ok(());
    }
    Err(file.cut_off("the footer of a VHD is missing; if it is a raw disk, give --format raw".to_owned()))
}

/// qemu-img compares the blocks of data with the length of the file itself.
fn vhdx(file: &Measured<'_>) -> Result<(), ImageError> {
    let table = file.read(192 << 10, 64 << 10)?;
    if !table.starts_with(b"regi") {
        return Ok(());
    }
    let mut regions = table[16..].as_chunks::<32>().0.iter().take(little(&table[8..12]) as usize);
    regions.try_for_each(|region| file.need(little(&region[16..24]), little(&region[24..28])))?;
    // Everything in a VHDX is aligned to 1 MiB.
    file.need(0, file.length.next_multiple_of(1 << 20))
}
