//! Views of cold data: codes, and the space and redundancy that they give.

use serde::Serialize;
use xsan_protocol::proto::{ErasureCode, Footprint};

/// The space and the redundancy of data, with its snapshots and clones.
/// The fields are sorted by name, like those of `VolumeView`.
#[derive(Clone, Debug, Serialize)]
pub struct FootprintView {
    pub cold_after_ms: Option<u64>,
    /// Data in fragments, without parity.
    pub cold_bytes: Option<u64>,
    pub cold_media: Option<&'static str>,
    pub erasure: Option<String>,
    /// Further nodes or stores that can be lost without a loss of data. Null: some data is out of reach.
    pub failures_survived: Option<u32>,
    pub failures_survived_max: u32,
    /// Data in replicas, counted once.
    pub hot_bytes: Option<u64>,
    /// All replicas and fragments together, before compression.
    pub raw_bytes: Option<u64>,
}

impl FootprintView {
    /// Creates the view.
    pub fn of(footprint: &Footprint) -> Self {
        Self {
            cold_after_ms: Some(footprint.cold_after_ms).filter(|ms| *ms != 0),
            cold_bytes: footprint.cold_bytes,
            cold_media: cold_media(footprint.cold_media),
            erasure: erasure(footprint.code),
            failures_survived: footprint.failures_survived,
            failures_survived_max: footprint.failures_survived_max,
            hot_bytes: footprint.hot_bytes,
            raw_bytes: footprint.raw_bytes,
        }
    }
}

/// Returns the name of a code, such as `4+2`. Plain copies have none.
pub fn erasure(code: Option<ErasureCode>) -> Option<String> {
    code.filter(|code| code.data > 1).map(|code| format!("{}+{}", code.data, code.parity))
}

/// Returns the word for the devices of cold data, if it has a tier of its own.
pub fn cold_media(number: i32) -> Option<&'static str> {
    (number != 0).then(|| super::policy::media(number))
}

/// The number of nodes or stores whose loss both hot and cold data survive.
pub fn failures_survived(replica_count: u32, code: Option<ErasureCode>) -> u32 {
    replica_count.saturating_sub(1).min(code.map_or(u32::MAX, |code| code.parity))
}
