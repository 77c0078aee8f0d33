//! The things that a cluster collects with age, each with its limit.

use super::ClusterState;

/// Something that the cluster refuses to make beyond `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count {
    pub kind: Counted,
    pub used: u64,
    pub max: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counted {
    /// Volumes and snapshots.
    Volumes,
    /// The layers of all lineages, with those that wait for a merge.
    Layers,
    /// The numbers that layers, handles and fencing tokens have taken. None returns.
    LayerNumbers,
    /// The numbers that volumes, snapshots and moves have taken. None returns.
    VolumeNumbers,
    /// The numbers that pools and homes have taken. None returns.
    PoolNumbers,
}

impl Counted {
    /// The name in findings and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Volumes => "volumes",
            Self::Layers => "layers",
            Self::LayerNumbers => "layer_numbers",
            Self::VolumeNumbers => "volume_numbers",
            Self::PoolNumbers => "pool_numbers",
        }
    }
}

impl ClusterState {
    pub fn counts(&self) -> [Count; 5] {
        [
            (Counted::Volumes, self.map.volumes.len() as u64, self.volumes_max() as u64),
            (Counted::Layers, self.map.layers.len() as u64, self.layers_max() as u64),
            (Counted::LayerNumbers, self.map.layer_end.0.into(), u32::MAX.into()),
            (Counted::VolumeNumbers, self.next.volume.0.into(), u32::MAX.into()),
            (Counted::PoolNumbers, self.next.pool.0.into(), super::homes::HOME_POOL_END.0.into()),
        ]
        .map(|(kind, used, max)| Count { kind, used, max })
    }
}
