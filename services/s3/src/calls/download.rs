//! Reads the data of an object for a client or a copy, within the memory for downloads.

use std::ops::Range;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use xsan_meta_gateway::{Reader, Result};

use super::Context;
use crate::encryption::Seal;
use crate::limits::{DOWNLOAD_BYTES_MAX, DOWNLOAD_STEP_BYTES};

/// Returns the bytes of a range. While other downloads hold all shares, it reads one small step at a time.
pub fn stream(
    context: &Context<'_>,
    reader: Reader,
    range: Range<u64>,
    seal: Option<Seal>,
) -> BoxStream<'static, Result<Bytes>> {
    let opener = seal.map(|seal| seal.opener(&reader.found, range.start));
    let (budget, mut left) = (context.sender.exchange.memory.downloads.clone(), range);
    let steps = std::iter::from_fn(move || {
        if left.is_empty() {
            return None;
        }
        let share = budget.try_take((left.end - left.start).min(DOWNLOAD_BYTES_MAX) as usize);
        let end = if share.is_some() { left.end } else { left.end.min(left.start + DOWNLOAD_STEP_BYTES) };
        let (start, share) = (std::mem::replace(&mut left.start, end), share.unwrap_or_default());
        Some(reader.read(start..end).map_ok(move |data| (data, share.clone())))
    });
    let pieces = stream::iter(steps).flatten();
    match opener {
        Some(mut open) => pieces.map_ok(move |(data, share)| share.attach(open(data))).boxed(),
        None => pieces.map_ok(|(data, share)| share.attach(data)).boxed(),
    }
}
