//! Frees the space of keepers without a request: fragments that have moved away, and gaps between fragments.
//!
//! Invariant: fragments are emptied only if another store is the present keeper of their position,
//! or if their pool is removed.

use xsan_formats::cold::FragmentGroup;
use xsan_formats::ids::{GroupId, StoreId, Version};
use xsan_formats::units::{PAGES_PER_UNIT, PageRange, UNITS_PER_BLOCK};

use super::{Job, Keepers, Place};
use crate::disk::buffers::Claim;
use crate::replication::Action;
use crate::replication::context::Context;
use crate::replication::pace::Work;
use crate::replication::reclaim::BLOCKS_EMPTIED;
use crate::store::{PageData, ReadPages};

/// Most blocks that wait until their gaps are examined. Later fragments fill the gaps of the others.
const THINNED_MAX: usize = 65_536;
/// Most blocks that are examined at once.
const EXAMINED_MAX: usize = 64;

fn is_surplus(context: &Context<'_>, store: StoreId, id: GroupId) -> bool {
    let (map, Some(fragments)) = (context.shared.lineages.map(), FragmentGroup::of(id)) else { return false };
    // A map from before this process registered may lack keepers that an earlier incarnation was given.
    let own = map.nodes.get(&context.node()).and_then(|own| own.data.as_ref());
    let is_recent = own.is_some_and(|own| own.incarnation == context.shared.incarnation && !own.opens_stores);
    let keepers = || {
        map.groups
            .get(&fragments.group)
            .into_iter()
            .flat_map(|group| &group.keepers)
            .filter(|keeper| keeper.position == fragments.position)
    };
    let is_replaced =
        keepers().all(|keeper| keeper.store != store) && keepers().any(|keeper| !keeper.is_incoming);
    is_recent && (is_replaced || map.has_removed(id.pool()))
}

/// The fragment in the highest cell, if the block could be more than a tenth smaller.
fn fragment_to_shift(context: &Context<'_>, place: Place) -> Option<(u8, PageRange)> {
    let view = context.stores.view(place.store);
    let cell_of = |unit| Some((unit, view.fragment(place.group, place.key, unit)?.1));
    let cells = Vec::from_iter((0..UNITS_PER_BLOCK as u8).filter_map(cell_of));
    let used =
        cells.iter().fold(0_u64, |units, (_, cell)| units | 1 << cell.first_unit()).count_ones() as usize;
    let needed =
        cells.iter().map(|(_, cell)| usize::from(cell.count)).sum::<usize>().div_ceil(PAGES_PER_UNIT);
    cells.into_iter().max_by_key(|(_, cell)| cell.first).filter(|_| 10 * needed < 9 * used)
}

impl Keepers {
    pub fn on_map(&mut self, context: &Context<'_>) {
        let stores = context.shared.stores.keys().filter(|store| !context.shared.has_failed(**store));
        let all = stores.flat_map(|&store| {
            context.stores.view(store).fragment_groups().into_iter().map(move |id| (store, id))
        });
        self.surplus = all.filter(|(store, id)| is_surplus(context, *store, *id)).collect();
    }

    /// A group of fragments with work for the next tick.
    pub fn busy_group(&self) -> Option<GroupId> {
        self.surplus.first().map(|(_, id)| *id).or(self.thinned.first().map(|place| place.group))
    }

    pub fn on_tick(&mut self, context: &mut Context<'_>) {
        let idle = self.surplus.iter().filter(|fragments| !self.pushes.contains_key(fragments));
        let mut left = BLOCKS_EMPTIED;
        for (store, group) in Vec::from_iter(idle.copied().take(BLOCKS_EMPTIED)) {
            let view = context.stores.view(store);
            let blocks = view.blocks_after(group, None, left.max(1));
            if blocks.is_empty() {
                self.surplus.remove(&(store, group));
            }
            for (key, _) in blocks.into_iter().take(left) {
                for fragment in
                    (0..).zip(view.unit_versions(group, key)).filter(|(_, version)| *version != Version::ZERO)
                {
                    self.push(context, Place { store, group, key }, fragment, None, None);
                }
                left -= 1;
            }
        }
        self.maybe_shift(context);
    }

    pub(super) fn on_thinned(&mut self, place: Place) {
        if self.thinned.len() < THINNED_MAX {
            self.thinned.insert(place);
        }
    }

    /// The last push to a group of fragments has ended.
    pub(super) fn on_settled(&mut self, context: &mut Context<'_>, place: Place, has_succeeded: bool) {
        if is_surplus(context, place.store, place.group) {
            self.surplus.insert((place.store, place.group));
        }
        if has_succeeded {
            self.maybe_shift(context);
        }
    }

    /// Starts to move one fragment into a gap.
    fn maybe_shift(&mut self, context: &mut Context<'_>) {
        for _ in 0..EXAMINED_MAX {
            let next = self
                .thinned
                .first()
                .copied()
                .filter(|place| self.shifting.is_none() && !self.is_changing(*place));
            let Some(place @ Place { store, group, key }) = next else { return };
            let Some((unit, pages)) = fragment_to_shift(context, place) else {
                self.thinned.remove(&place);
                continue;
            };
            let Some(buffer) = context.shared.pool.alloc_for(Claim::Client, pages.bytes()) else { return };
            if context.shared.pace.grant(context.now_ns, Work::Tier, pages.bytes()) {
                let last_push = context.stores.view(store).last_push(group, key);
                let token = self.add(context, place, Job::Shift { unit, last_push });
                self.shifting = Some(token);
                context.out.push(Action::Read {
                    store,
                    token,
                    client: None,
                    group,
                    key,
                    pages,
                    buffer,
                    is_part: false,
                });
            }
            return;
        }
    }

    /// `read` is `None` if the fragment is damaged.
    pub(super) fn on_shift_read(
        &mut self,
        context: &mut Context<'_>,
        place: Place,
        (unit, last_push): (u8, u64),
        read: Option<ReadPages>,
    ) {
        self.shifting = None;
        let Some(ReadPages { buffer, checksums }) = read else {
            self.thinned.remove(&place);
            return;
        };
        let view = context.stores.view(place.store);
        if view.last_push(place.group, place.key) == last_push && !self.is_changing(place) {
            let (version, data) = (
                view.unit_version(place.group, place.key, unit),
                PageData { bytes: buffer.freeze(), checksums },
            );
            self.shifting = Some(self.push(context, place, (unit, version), Some(data), None));
        }
    }
}
