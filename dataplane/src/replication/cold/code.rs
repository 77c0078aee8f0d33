//! Encodes units into fragments, and restores a unit from some of them.
//!
//! Data fragment p is the p-th part of the unit. Parity is Reed-Solomon with ISA-L's Cauchy matrix.
//! With one data fragment, all fragments are plain copies, so each serves reads without decoding.

use std::sync::LazyLock;

use rusty_erasure::{Coder, Matrix};
use xsan_formats::checksum::Checksums;
use xsan_formats::cold::{ErasureCode, Stub, WIDTH_MAX};
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, UNIT_SIZE};

use crate::disk::buffers::{BufferPool, Claim};
use crate::disk::crc;
use crate::store::PageData;

static CODERS: LazyLock<[Coder; ErasureCode::ALL.len()]> = LazyLock::new(|| {
    ErasureCode::ALL.map(|code| {
        let matrix = Matrix::cauchy(code.data.into(), code.parity.into());
        matrix.and_then(rusty_erasure::coder).expect("the codes are far smaller than the field")
    })
});

fn coder(code: ErasureCode) -> &'static Coder {
    &CODERS[ErasureCode::ALL.iter().position(|known| *known == code).expect("a map has only these codes")]
}

fn fragment_bytes(code: ErasureCode) -> usize {
    usize::from(code.fragment_pages()) * PAGE_SIZE
}

/// Whole units with their parity.
#[derive(Debug)]
pub(super) struct Encoded {
    code: ErasureCode,
    units: PageData,
    /// The parity fragments of each unit in turn. `None`: the fragments are copies.
    parity: Option<PageData>,
}

impl Encoded {
    /// Returns `None` if no buffer is free.
    pub fn new(code: ErasureCode, units: PageData, pool: &'static BufferPool) -> Option<Self> {
        if code.data == 1 {
            return Some(Self { code, units, parity: None });
        }
        let bytes = fragment_bytes(code);
        let parity_bytes = usize::from(code.parity) * bytes;
        let mut parity = pool.alloc_for(Claim::Request, units.bytes.len() / UNIT_SIZE * parity_bytes)?;
        for (unit, out) in units.bytes.chunks(UNIT_SIZE).zip(parity.chunks_mut(parity_bytes)) {
            let (data, mut out) = (Vec::from_iter(unit.chunks(bytes)), Vec::from_iter(out.chunks_mut(bytes)));
            coder(code).encode(&data, &mut out).expect("numbers and lengths are those of the code");
        }
        let checksums = crc::of_pages(&parity).collect();
        Some(Self { code, units, parity: Some(PageData { bytes: parity.freeze(), checksums }) })
    }

    /// A fragment of the unit with this index.
    pub fn fragment(&self, index: usize, position: u8) -> PageData {
        let ErasureCode { data, parity } = self.code;
        let (source, number) = match &self.parity {
            Some(all) if position >= data => {
                (all, index * usize::from(parity) + usize::from(position - data))
            }
            _ => (&self.units, index * usize::from(data) + usize::from(position % data)),
        };
        let pages = usize::from(self.code.fragment_pages());
        source.slice(number * pages, pages)
    }

    /// The checksum for the stub of the unit with this index.
    pub fn checksum(&self, index: usize) -> u32 {
        Stub::checksum_of(&self.units.checksums[index * PAGES_PER_UNIT..][..PAGES_PER_UNIT])
    }
}

/// A unit that matches its stub.
#[derive(Debug)]
pub(super) struct Restored {
    pub bytes: Vec<u8>,
    pub checksums: Checksums,
}

/// Restores a unit from fragments, each with its position. Tries every choice of them until one matches the stub.
pub(super) fn restore(code: ErasureCode, stub: Stub, fragments: &[(u8, &[u8])]) -> Option<Restored> {
    let mut choices =
        (0_u32..1 << fragments.len()).filter(|choice| choice.count_ones() == u32::from(code.data));
    choices.find_map(|choice| {
        let mut chosen = [None; WIDTH_MAX];
        for (_, (position, bytes)) in
            fragments.iter().enumerate().filter(|(index, _)| choice >> index & 1 == 1)
        {
            chosen[if code.data == 1 { 0 } else { usize::from(*position) }] = Some(*bytes);
        }
        let bytes = decode(code, &chosen[..code.width().into()])?;
        let checksums: Checksums = crc::of_pages(&bytes).collect();
        (Stub::checksum_of(&checksums) == stub.checksum).then_some(Restored { bytes, checksums })
    })
}

/// Returns `None` if too few positions have a fragment.
fn decode(code: ErasureCode, fragments: &[Option<&[u8]>]) -> Option<Vec<u8>> {
    let (mut unit, mut missing, mut out) = (vec![0; UNIT_SIZE], Vec::new(), Vec::new());
    for (position, part) in unit.chunks_mut(fragment_bytes(code)).enumerate() {
        if let Some(fragment) = fragments[position] {
            part.copy_from_slice(fragment);
        } else {
            missing.push(position);
            out.push(part);
        }
    }
    if !missing.is_empty() {
        coder(code).recover(fragments, &missing, &mut out).ok()?;
    }
    Some(unit)
}

#[cfg(test)]
mod tests {
    use xsan_formats::ids::Version;

    use super::*;
    use crate::store::tests::rig::{data, pool};

    /// Stored parity must stay readable with every later version of the library.
    /// The expected bytes are sums of `data[j] / (i ^ j)` in GF(2^8) with the polynomial 0x11d.
    #[test]
    fn parity_is_that_of_the_cauchy_matrix() {
        let mut bytes = pool().alloc(UNIT_SIZE).unwrap();
        bytes
            .chunks_mut(UNIT_SIZE / 4)
            .zip([0x01, 0x53, 0xca, 0xff])
            .for_each(|(part, byte)| part.fill(byte));
        let unit = PageData { checksums: crc::of_pages(&bytes).collect(), bytes: bytes.freeze() };
        let parity = ErasureCode::ALL.map(|code| {
            let encoded = Encoded::new(code, unit.clone(), pool()).unwrap();
            Vec::from_iter((code.data..code.width()).map(|position| encoded.fragment(0, position).bytes[0]))
        });
        assert_eq!(parity, [vec![0xc8], vec![0x77], vec![0xc8, 0x91], vec![0x77, 0xf0]]);
    }

    #[test]
    fn any_k_right_fragments_restore_a_unit_and_fewer_never_do() {
        let (units, wrong) = (data(1000, 32), data(2000, 16));
        for code in ErasureCode::ALL.into_iter().chain([ErasureCode::copies(3)]) {
            let encoded = Encoded::new(code, units.clone(), pool()).unwrap();
            let stub = Stub { version: Version::ZERO, checksum: encoded.checksum(1) };
            let all = Vec::from_iter((0..code.width()).map(|position| encoded.fragment(1, position)));
            for right in 0_u32..1 << code.width() {
                let fragments = Vec::from_iter((0..).zip(&all).map(|(position, one): (u8, _)| {
                    let bytes = if right >> position & 1 == 1 { &one.bytes } else { &wrong.bytes };
                    (position, &bytes[..fragment_bytes(code)])
                }));
                let restored = restore(code, stub, &fragments);
                let expected = (right.count_ones() >= code.data.into()).then(|| &units.bytes[UNIT_SIZE..]);
                assert!(restored.as_ref().map(|unit| &unit.bytes[..]) == expected, "{code} from {right:b}");
            }
        }
    }
}
