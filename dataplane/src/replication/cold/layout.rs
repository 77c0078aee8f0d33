//! Layout: the part of the cluster map that concerns the cold data of one group.

use xsan_formats::cold::{ErasureCode, Keeper};
use xsan_formats::ids::{Epoch, GroupId, Incarnation, NodeId, StoreId};
use xsan_formats::map::ClusterMap;
use xsan_formats::units::PageRange;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Layout {
    pub group: GroupId,
    pub epoch: Epoch,
    pub primary: Option<NodeId>,
    pub code: ErasureCode,
    pub replica_count: u8,
    pub is_tiered: bool,
    /// Masks of keepers have a bit for each index here.
    pub keepers: Vec<Keeper>,
    /// The stores of the replicas.
    pub members: Vec<StoreId>,
    /// The process of each keeper, once its stores are open, and whether it has the keeper's store.
    /// So a keeper's restart changes the layout, and so does the return of its disk.
    processes: Vec<Option<(Incarnation, bool)>>,
}

impl Layout {
    /// Returns `None` if the group has no cold data.
    pub fn of(map: &ClusterMap, id: GroupId) -> Option<Self> {
        let pool = map.pools.get(&id.pool())?;
        let (code, group) = (pool.code?, map.groups.get(&id)?);
        let process = |keeper: &Keeper| {
            let data = map.nodes.get(&keeper.node)?.data.as_ref()?;
            (!data.opens_stores)
                .then(|| (data.incarnation, data.stores.iter().any(|own| own.id == keeper.store)))
        };
        Some(Self {
            group: id,
            epoch: group.epoch,
            primary: group.primary,
            code,
            replica_count: pool.replica_count,
            is_tiered: pool.is_tiered(),
            keepers: group.keepers.clone(),
            members: group.members.iter().map(|member| member.store).collect(),
            processes: group.keepers.iter().map(process).collect(),
        })
    }

    pub const fn whole_fragment(&self) -> PageRange {
        PageRange::new(0, self.code.fragment_pages() as u16)
    }

    /// A bit for the position of each of these keepers that is not incoming.
    pub fn present_positions(&self, keepers: u16) -> u8 {
        let present = self
            .keepers
            .iter()
            .enumerate()
            .filter(|(index, keeper)| keepers >> index & 1 == 1 && !keeper.is_incoming);
        present.fold(0, |positions, (_, keeper)| positions | 1 << keeper.position)
    }

    /// The pages of one unit at those of these keepers that are not incoming.
    pub fn present_pages(&self, keepers: u16) -> u64 {
        u64::from(self.present_positions(keepers).count_ones()) * u64::from(self.code.fragment_pages())
    }

    /// Whether each position has its present keeper.
    pub fn is_complete(&self) -> bool {
        self.present_positions(u16::MAX).count_ones() == u32::from(self.code.width())
    }
}
