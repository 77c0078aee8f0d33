//! Reads the data of one value. The value stays readable after it was replaced or deleted.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use xsan_common::rates::tenants::Cost;
use xsan_meta_core::proto::{Extent, Found, GetPart, Part, Refusal, Value};
use xsan_protocol::error::Code;
use xsan_protocol::limits::OBJECT_CHUNK_MAX;

use crate::Result;
use crate::quotas::Account;
use crate::session::Pin;

/// Reads of one stream in flight.
const READS_MAX: usize = 4;

/// A value that is open for reading.
pub struct Reader {
    /// The result of the lookup. It has a value.
    pub found: Found,
    pin: Arc<Pin>,
    account: Option<Account>,
}

/// Some bytes of a value.
enum Piece {
    Inline(Bytes),
    Stored(Extent),
}

impl Reader {
    pub(crate) fn new(found: Found, pin: Pin, account: Option<Account>) -> Self {
        pin.narrow(found.value.as_ref().map_or(0, |value| value.content));
        Self { found, pin: Arc::new(pin), account }
    }

    /// The value that the reader reads.
    pub fn value(&self) -> &Value {
        self.found.value.as_ref().expect("the service refuses a lookup without a value")
    }

    /// Returns the bytes of a range, in chunks of at most 1 MiB. The stream does not need the reader.
    ///
    /// # Panics
    /// The range reaches beyond the value.
    pub fn read(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes>> {
        assert!(range.start <= range.end && range.end <= self.value().size_bytes);
        let (content, known) = (self.value().content, self.found.content.clone());
        let single = known.iter().map(|part| (part.number, part.size_bytes));
        let sizes = single.chain(self.found.parts.iter().map(|part| (part.number, part.size_bytes)));
        let parts: Vec<_> = overlaps(sizes, range).collect();
        let (pin, reading) = (Arc::clone(&self.pin), Arc::clone(&self.pin));
        let pieces = stream::iter(parts).then(move |(number, within)| {
            let (pin, known) = (Arc::clone(&pin), known.clone());
            async move {
                let part = match known {
                    Some(part) => part,
                    None => {
                        in_task(async move { pin.session.call(None, GetPart { content, number }).await })
                            .await?
                    }
                };
                Result::Ok(stream::iter(pieces(&part, within)).map(Result::Ok))
            }
        });
        let chunks = pieces
            .try_flatten()
            .map_ok(move |piece| read(Arc::clone(&reading), piece))
            .try_buffered(READS_MAX);
        let Some(account) = self.account.clone() else { return chunks.boxed() };
        let paced = chunks.and_then(move |chunk| {
            let account = account.clone();
            async move {
                account.wait(Cost { bytes: chunk.len() as u64, ..Cost::default() }).await;
                Ok(chunk)
            }
        });
        paced.boxed()
    }
}

/// Lays items with these sizes end to end. Returns those that `range` touches, each with its part of it.
fn overlaps<T>(
    sizes: impl Iterator<Item = (T, u64)>,
    range: Range<u64>,
) -> impl Iterator<Item = (T, Range<u64>)> {
    let mut start = 0;
    sizes.filter_map(move |(item, size)| {
        let within = range.start.saturating_sub(start)..range.end.saturating_sub(start).min(size);
        start += size;
        (!within.is_empty()).then_some((item, within))
    })
}

fn pieces(part: &Part, range: Range<u64>) -> Vec<Piece> {
    if part.extents.is_empty() {
        return vec![Piece::Inline(part.inline.slice(range.start as usize..range.end as usize))];
    }
    let extents = overlaps(part.extents.iter().map(|extent| (extent.offset, extent.length)), range);
    let chunks = extents.flat_map(|(offset, within)| {
        let chunk = move |at: u64| offset + at..offset + within.end.min(at + OBJECT_CHUNK_MAX as u64);
        (within.start..within.end).step_by(OBJECT_CHUNK_MAX).map(chunk)
    });
    chunks.map(|chunk| Piece::Stored(chunk.into())).collect()
}

/// Runs I/O apart from the stream, which is not polled while its consumer waits.
///
/// A read that is not polled keeps its turn at the session's fair locks, and so blocks all other I/O of the session.
async fn in_task<T: Send + 'static>(io: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
    tokio::spawn(io).await.map_err(|_| Refusal::new(Code::Interrupted, "read"))?
}

async fn read(pin: Arc<Pin>, piece: Piece) -> Result<Bytes> {
    match piece {
        Piece::Inline(bytes) => Ok(bytes),
        Piece::Stored(wanted) => in_task(async move { pin.session.read_bytes(wanted).await }).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_follows_the_extents_in_chunks_of_one_mebibyte() {
        const MIB: u64 = 1 << 20;
        let extents = [9 * MIB..10 * MIB, MIB..4 * MIB, 0..4096].map(Extent::from);
        let part = Part { extents: extents.into(), ..Part::default() };
        let addresses = |range| {
            Vec::from_iter(pieces(&part, range).into_iter().map(|piece| match piece {
                Piece::Stored(extent) => (extent.offset, extent.length),
                Piece::Inline(_) => panic!("the part has extents"),
            }))
        };
        assert_eq!(addresses(MIB - 3..2 * MIB + 5), [(10 * MIB - 3, 3), (MIB, MIB), (2 * MIB, 5)]);
        assert_eq!(addresses(4 * MIB - 1..4 * MIB + 7), [(4 * MIB - 1, 1), (0, 7)]);
        assert_eq!(addresses(0..MIB), [(9 * MIB, MIB)]);
        assert_eq!(addresses(5..5), []);
    }
}
