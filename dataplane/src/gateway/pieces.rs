//! Pieces: cuts long requests into parts that fit into one buffer and one block.
//!
//! Pure functions for all gateways.

use xsan_formats::limits::FRAME_DATA_MAX;
use xsan_formats::units::{BLOCK_SIZE, UNIT_SIZE};

use crate::volume::request::{ZEROES_BYTES, ZEROES_PARTS_MAX};

/// Most bytes that one read or write carries. Gateways announce it to their clients.
pub const REQUEST_BYTES_MAX: u32 = 32 * 1024 * 1024;

const _: () = assert!(FRAME_DATA_MAX.is_multiple_of(UNIT_SIZE));
const _: () = assert!(BLOCK_SIZE.is_multiple_of(FRAME_DATA_MAX));

/// A part of a read or write: at most `FRAME_DATA_MAX` bytes within one block.
///
/// A piece ends on a unit boundary, except the last one of a request that does not.
/// So all pieces of a large write but the first have whole units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    pub offset: u64,
    pub length: usize,
}

/// Cuts a request into pieces, in order.
pub fn pieces(offset: u64, length: u32) -> impl Iterator<Item = Piece> + Clone {
    let end = offset + u64::from(length);
    let mut next = offset;
    std::iter::from_fn(move || {
        if next == end {
            return None;
        }
        let start = next;
        let unit_end = (start + FRAME_DATA_MAX as u64) / UNIT_SIZE as u64 * UNIT_SIZE as u64;
        let block_end = (start / BLOCK_SIZE as u64 + 1) * BLOCK_SIZE as u64;
        next = end.min(unit_end).min(block_end);
        Some(Piece { offset: start, length: (next - start) as usize })
    })
}

/// Cuts a write-zeroes that allocates space into the ranges that are written one at a time, in order.
pub fn zero_pieces(offset: u64, length: u32) -> impl Iterator<Item = (u64, u64)> + Clone {
    const SPAN: u64 = (ZEROES_PARTS_MAX * ZEROES_BYTES) as u64;
    let end = offset + u64::from(length);
    let starts =
        std::iter::once(offset).chain((offset / SPAN + 1..end.div_ceil(SPAN)).map(|span| span * SPAN));
    starts.map(move |start| (start, end.min((start / SPAN + 1) * SPAN) - start))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn written_zeroes_are_cut_at_span_boundaries() {
        const SPAN: u64 = 512 * 1024;
        let cut = |offset, length| zero_pieces(offset, length).collect::<Vec<_>>();
        assert_eq!(cut(512, 512), [(512, 512)]);
        assert_eq!(cut(0, SPAN as u32), [(0, SPAN)]);
        assert_eq!(cut(SPAN - 512, SPAN as u32 + 1024), [(SPAN - 512, 512), (SPAN, SPAN), (2 * SPAN, 512)]);
        assert_eq!(cut(0, u32::MAX / 512 * 512).len(), 8192);
    }

    proptest! {
        #[test]
        fn pieces_cover_the_request_and_end_on_boundaries(sector in 0u64..1 << 24, sectors in 1u32..1 << 16) {
            let (offset, length) = (sector * 512, sectors * 512);
            let mut next = offset;
            let all: Vec<Piece> = pieces(offset, length).collect();
            for (index, piece) in all.iter().enumerate() {
                prop_assert_eq!(piece.offset, next);
                prop_assert!(piece.length > 0);
                let pages = (piece.offset % 4096) as usize + piece.length;
                prop_assert!(pages <= FRAME_DATA_MAX);
                let block = |byte: u64| byte / BLOCK_SIZE as u64;
                next += piece.length as u64;
                prop_assert_eq!(block(piece.offset), block(next - 1));
                prop_assert!(next.is_multiple_of(65536) || index + 1 == all.len());
            }
            prop_assert_eq!(next, offset + u64::from(length));
        }
    }
}
