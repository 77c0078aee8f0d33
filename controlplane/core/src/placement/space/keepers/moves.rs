//! Moves keepers to the devices that they should be on, off crowded stores, and to stores with fewer fragments.
//!
//! Fragments are balanced among themselves. Replicas are then balanced in the capacity that is left.
//! Rejected: one balance for both. After a join, the kind that moves first would fill the new node alone.
//!
//! Invariants
//! - At most `MOVES_MAX` keepers move at the same time, and one of each group.
//! - A target stays well below the fill at which a store is crowded, so keepers do not go back and forth.

use super::positions::Positions;
use crate::placement::balance::MOVES_MAX;
use crate::placement::space::layout::{Access, Layout, home_fill_percents};
use crate::placement::space::moves::is_healthy;

/// Moves start if a store has this many percent less than another. A move reads the whole group, so the gap is wide.
const BEGIN_PERCENT: u64 = 20;
/// Moves that have started continue down to this gap.
const END_PERCENT: u64 = 5;

struct Move {
    group: usize,
    position: usize,
    to: usize,
}

/// Plans moves as long as one is useful. Returns whether any keeper is moving.
pub fn balance(layout: &mut Layout<'_>, groups: &mut [Positions<'_>], is_balancing: bool) -> bool {
    let filling = || groups.iter().flat_map(|group| &group.all).filter(|one| one.incoming.is_some());
    let mut planned = filling().filter(|one| one.is_moving(layout)).count();
    if groups.is_empty() || filling().count() > planned || !is_healthy(layout) {
        return planned > 0;
    }
    let mut gap = if is_balancing { END_PERCENT } else { BEGIN_PERCENT };
    while planned < MOVES_MAX
        && let Some(next) = misplaced(layout, groups).or_else(|| next_move(layout, groups, gap))
    {
        groups[next.group].set_incoming(layout, next.position, Some(next.to));
        (planned, gap) = (planned + 1, END_PERCENT);
    }
    planned > 0
}

/// Whether `store` can take these bytes and stay well below the fill limit.
pub fn has_ample_room(layout: &Layout<'_>, store: usize, bytes: u64) -> bool {
    layout.has_room(store, bytes, home_fill_percents(layout.fill_limit_percent).0)
}

/// Whether the present keeper of a position is at least as good as its incoming one.
pub fn is_needless(layout: &Layout<'_>, group: &Positions<'_>, position: usize) -> bool {
    let one = group.all[position];
    let Some((from, to)) = one.store.zip(one.incoming) else { return false };
    if one.needs_store(layout) || !layout.stores[from].is_known {
        return false;
    }
    if group.suits(layout, from) != group.suits(layout, to) {
        return group.suits(layout, from);
    }
    let kept = layout.keeper_fill(from, layout.keeper_load(from) + one.weight(layout));
    has_ample_room(layout, from, 0) && kept <= layout.keeper_fill(to, layout.keeper_load(to))
}

/// Finds a keeper on the wrong kind of device, and the emptiest store that suits it.
fn misplaced(layout: &Layout<'_>, groups: &[Positions<'_>]) -> Option<Move> {
    groups.iter().enumerate().filter(|(_, group)| rests(group)).find_map(|(index, group)| {
        group.all.iter().enumerate().find_map(|(position, one)| {
            one.store.filter(|from| !group.suits(layout, *from))?;
            let able = (0..layout.stores.len()).filter(|&to| {
                group.suits(layout, to)
                    && layout.stores[to].access == Access::Open
                    && has_ample_room(layout, to, one.bytes)
                    && group.may_keep(layout, position, to)
            });
            let to = able.min_by_key(|to| layout.keeper_fill(*to, layout.keeper_load(*to)))?;
            Some(Move { group: index, position, to })
        })
    })
}

/// Finds the largest keeper of the fullest store that has a reason to move, and the emptiest store for it.
fn next_move(layout: &Layout<'_>, groups: &[Positions<'_>], gap_percent: u64) -> Option<Move> {
    let mut movable = vec![Vec::new(); layout.stores.len()];
    for (index, group) in groups.iter().enumerate().filter(|(_, group)| rests(group)) {
        for (position, one) in group.all.iter().enumerate() {
            movable[one.store.expect("the group rests")].push((one.bytes, index, position));
        }
    }
    let fill = |store: usize| (layout.keeper_fill(store, layout.keeper_load(store)), store);
    let mut order: Vec<(u64, usize)> = (0..layout.stores.len()).map(fill).collect();
    order.sort_unstable();
    let is_open = |(_, store): &(u64, usize)| layout.stores[*store].access == Access::Open;
    let open: Vec<(u64, usize)> = order.iter().copied().filter(is_open).collect();
    order.iter().rev().find_map(|&(from_fill, from)| {
        let is_crowded = layout.stays_above(from, home_fill_percents(layout.fill_limit_percent).1);
        movable[from].sort_unstable();
        movable[from].iter().rev().find_map(|&(bytes, index, position)| {
            let group = &groups[index];
            let (weight, suits) = (group.all[position].weight(layout), group.suits(layout, from));
            let left = layout.keeper_fill(from, layout.keeper_load(from) - weight);
            let helps = |to_fill: u64, to: usize| {
                let evens = to_fill < from_fill / 100 * (100 - gap_percent)
                    && layout.keeper_fill(to, layout.keeper_load(to) + weight) <= left;
                (evens || is_crowded && bytes > 0) && (group.suits(layout, to) || !suits)
            };
            let &(_, to) = open.iter().find(|&&(to_fill, to)| {
                helps(to_fill, to)
                    && has_ample_room(layout, to, bytes)
                    && group.may_keep(layout, position, to)
            })?;
            Some(Move { group: index, position, to })
        })
    })
}

/// Whether the group has all its keepers, and neither they nor its members are changing.
fn rests(group: &Positions<'_>) -> bool {
    group.map.is_settled()
        && group.map.learners().next().is_none()
        && group.all.iter().all(|one| one.store.is_some() && one.incoming.is_none() && !one.was_filling)
}
