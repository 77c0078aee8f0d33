//! The meta part of a Demand frame. Nodes that have the same volume open share its limits by it.

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::replication::{MetaError, read};
use crate::ids::VolumeId;

/// The use of one limit by the clients of one node, since the node's previous report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Use {
    pub per_second: u64,
    /// Requests had to wait for this limit.
    pub wants_more: bool,
}

/// The use of a volume's limits by the clients of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    pub volume: VolumeId,
    pub operations: Use,
    pub bytes: Use,
}

/// The comments are offsets in bytes.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawDemand {
    operations_per_second: U64, // 0
    bytes_per_second: U64,      // 8
    volume: U32,                // 16
    wants_more: U32,            // 20, bit 0: operations, bit 1: bytes
}

impl Demand {
    pub const SIZE: usize = 24;

    pub fn encode(&self) -> [u8; Self::SIZE] {
        zerocopy::transmute!(RawDemand {
            operations_per_second: self.operations.per_second.into(),
            bytes_per_second: self.bytes.per_second.into(),
            volume: self.volume.0.into(),
            wants_more: (u32::from(self.operations.wants_more) | u32::from(self.bytes.wants_more) << 1)
                .into(),
        })
    }

    /// # Errors
    /// 308 `FrameInvalid`.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let raw: RawDemand = read(bytes)?;
        let bits = raw.wants_more.get();
        if bits > 0b11 {
            return Err(MetaError::Field { field: "wants_more" });
        }
        Ok(Self {
            volume: VolumeId(raw.volume.get()),
            operations: Use { per_second: raw.operations_per_second.get(), wants_more: bits & 1 != 0 },
            bytes: Use { per_second: raw.bytes_per_second.get(), wants_more: bits & 2 != 0 },
        })
    }
}

/// The fair rate for a node that wants more than it gets, given the use of the `others`.
pub fn fair_rate(mut available: f64, others: &[Use]) -> f64 {
    let mut satisfied: Vec<u64> =
        others.iter().filter(|one| !one.wants_more).map(|one| one.per_second).collect();
    satisfied.sort_unstable();
    let mut nodes = others.len() as f64 + 1.0;
    for used in satisfied {
        available -= (used as f64).min(available / nodes);
        nodes -= 1.0;
    }
    available / nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_demand_survives_its_encoding_and_unknown_bits_are_refused() {
        let operations = Use { per_second: 5, wants_more: false };
        let demand =
            Demand { volume: VolumeId(7), operations, bytes: Use { per_second: 1 << 40, wants_more: true } };
        let mut bytes = demand.encode();
        assert_eq!(Demand::decode(&bytes), Ok(demand));
        bytes[20] |= 4;
        assert_eq!(Demand::decode(&bytes), Err(MetaError::Field { field: "wants_more" }));
    }
}
