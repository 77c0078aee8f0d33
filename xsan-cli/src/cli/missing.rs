//! `xsan-cli volume missing`: the ranges of a volume that cannot be read now.

use serde_json::json;
use xsan_client::ControlClient;
use xsan_common::config::size::Size;
use xsan_protocol::proto::ByteRange;

use crate::failure::{About, Failure};
use crate::text::{Number, table};

pub async fn run(client: &ControlClient, name: &str, as_json: bool) -> Result<String, Failure> {
    let (mut ranges, mut next): (Vec<ByteRange>, _) = (Vec::new(), Some(0));
    while let Some(offset) = next {
        let reply = client.list_missing(name, offset).await.about("volume", name)?;
        for range in reply.ranges {
            match ranges.last_mut() {
                Some(last) if last.offset + last.length == range.offset => last.length += range.length,
                _ => ranges.push(range),
            }
        }
        next = reply.next_offset;
    }
    if as_json {
        let ranges = ranges.iter().map(|range| json!({ "offset": range.offset, "length": range.length }));
        return Ok(format!("{:#}", ranges.collect::<serde_json::Value>()));
    } else if ranges.is_empty() {
        return Ok(format!("no part of {name} is known to be unreadable"));
    }
    let rows = ranges.iter().map(|range| vec![range.offset.to_string(), range.length.to_string()]);
    let total = Size(ranges.iter().map(|range| range.length).sum());
    Ok(format!("{}\n{total} of {name} may be unreadable", table(&[Number("OFFSET"), Number("LENGTH")], rows)))
}
