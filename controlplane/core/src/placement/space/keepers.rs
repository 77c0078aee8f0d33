//! Chooses the stores of keepers, as a part of each plan of `space`. Reads no clock.
//!
//! 1. A keeper on a node that is lost and gone leaves at once. All others stay until they are replaced.
//! 2. An incoming keeper is cancelled if its store is down, unusable or too full, or if its fill has stalled.
//!    It is also cancelled if the present keeper is the better one again.
//!    Its store then deletes the fragments. So a stuck fill stays if it has the only copy of most of them.
//! 3. A position gets an incoming keeper if it is vacant, or its store is failed, missing, leaving or marked out.
//!    Groups with the fewest spare keepers come first. The fragments must fit below the fill limit.
//! 4. If nothing else is left to do, `moves` balances the keepers.
//!
//! Invariants
//! - No store gets another incoming keeper while it has `FILLS_MAX` that are not stuck.
//! - A leaving store gets no keeper, and neither does a plain store from an encrypted pool.
//!
//! Limit: keepers use other kinds of devices while there are too few of the wanted ones, or these are full.

mod forecast;
mod moves;
mod positions;

use std::collections::BTreeMap;
use std::time::Duration;

use xsan_formats::cold::Keeper;
use xsan_formats::ids::GroupId;

use super::layout::{Access, Layout, RETURN_PERCENT};
use super::{PlanInput, Shortage};
use crate::lease::Health;
use crate::time::BootTime;
pub use forecast::NewKeeper;
use positions::Positions;

/// Incoming keepers of one store. With more, each group would wait longer for its redundancy.
pub(super) const FILLS_MAX: usize = 32;
/// A fill has stalled if the space of its fragments has not changed for this long.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(600);
/// A needless fill may continue for this long. So reports that arrive one by one cancel nothing.
const NEEDLESS_AFTER: Duration = Duration::from_secs(10);

/// The next keepers of a group.
#[derive(Clone, Debug)]
pub struct KeeperPlan {
    pub group: GroupId,
    pub keepers: Vec<Keeper>,
    /// The change can wait for the next step of the balance.
    pub is_for_balance: bool,
}

/// The progress of an incoming keeper, as this leader has seen it.
#[derive(Clone, Copy, Debug)]
struct Fill {
    began: BootTime,
    /// From the last report of its store, if there was one.
    bytes: Option<u64>,
    advanced: BootTime,
}

/// The last plan, and state that is kept between plans, for one term of leadership.
#[derive(Debug, Default)]
pub struct KeeperPlanner {
    pub plans: Vec<KeeperPlan>,
    /// Bytes that the planned and the incoming keepers still lack.
    pub waiting_bytes: u64,
    /// Whether keepers are being moved for balance.
    pub is_balancing: bool,
    fills: BTreeMap<(GroupId, Keeper), Fill>,
    /// Fills that have stalled. Until the given time, other groups and other stores are tried first.
    stalled: BTreeMap<GroupId, (Keeper, BootTime)>,
    /// When time alone may change the plan.
    due: Option<BootTime>,
}

impl KeeperPlanner {
    pub fn is_due(&self, now: BootTime) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    pub fn has_work(&self) -> bool {
        !self.plans.is_empty() || !self.fills.is_empty()
    }

    /// Steps 1 and 2: counts the keepers that stay in the layout. Call it before new replicas are placed.
    pub fn begin<'a>(&mut self, layout: &mut Layout<'_>, input: &PlanInput<'a>) -> Vec<Positions<'a>> {
        let groups =
            input.state.groups().filter_map(|(pool, group)| Positions::new(layout, input, pool, group));
        let mut groups: Vec<Positions<'a>> = groups.collect();
        let (now, earlier) = (input.now, std::mem::take(&mut self.fills));
        for group in &mut groups {
            for keeper in group.map.keepers.iter().filter(|keeper| keeper.is_incoming) {
                let (key, position) = ((group.map.id, *keeper), usize::from(keeper.position));
                let Some(store) = group.all[position].incoming else { continue };
                let bytes = layout.stores[store].is_known.then(|| group.held(layout, position, store));
                let mut fill =
                    earlier.get(&key).copied().unwrap_or(Fill { began: now, bytes, advanced: now });
                if bytes.is_some() && fill.bytes != bytes {
                    (fill.bytes, fill.advanced) = (bytes, now);
                }
                self.fills.insert(key, fill);
                let has_stalled = now.since(fill.advanced) >= STALLED_AFTER;
                self.stalled.extend(has_stalled.then_some((group.map.id, (*keeper, now + STALLED_AFTER))));
                let is_stuck = has_stalled || input.is_gone(keeper.node);
                let is_needless =
                    now.since(fill.began) >= NEEDLESS_AFTER && moves::is_needless(layout, group, position);
                let is_too_large = overflows(layout, group, position, store)
                    || fits_elsewhere(layout, group, position, store);
                let one = &mut group.all[position];
                let is_only_copy = !one.answers && 2 * fill.bytes.unwrap_or(one.bytes) > one.bytes;
                one.is_parked = is_only_copy && is_stuck;
                let is_cancelled = match is_only_copy {
                    true => is_too_large && group.spare >= 0,
                    false => is_too_large || is_stuck || is_needless,
                };
                if is_cancelled {
                    group.set_incoming(layout, position, None);
                }
            }
        }
        self.stalled.retain(|_, (_, until)| *until > now);
        let times =
            self.fills.values().flat_map(|fill| [fill.began + NEEDLESS_AFTER, fill.advanced + STALLED_AFTER]);
        self.due =
            times.chain(self.stalled.values().map(|(_, until)| *until)).filter(|time| *time > now).min();
        groups
    }

    /// Steps 3 and 4. Adds the keepers that no store has room for to `shortage`.
    pub fn finish(
        &mut self,
        layout: &mut Layout<'_>,
        input: &PlanInput<'_>,
        mut groups: Vec<Positions<'_>>,
        shortage: &mut Shortage,
    ) {
        // Until then, the best store or the size of the fragments may be unknown.
        let have_all_reported = input.nodes.values().all(|node| node.health != Health::Assumed)
            && layout.stores.iter().all(|store| store.access != Access::Unreported);
        groups.sort_by_key(|group| {
            (self.stalled.contains_key(&group.map.id), !group.map.is_settled(), group.spare)
        });
        for group in groups.iter_mut().filter(|group| have_all_reported && group.is_led) {
            self.replace(layout, group, shortage);
        }
        let unstalled = groups.partition_point(|group| !self.stalled.contains_key(&group.map.id));
        self.is_balancing = moves::balance(layout, &mut groups[..unstalled], self.is_balancing);
        self.waiting_bytes = groups.iter().map(|group| group.waiting_bytes(layout)).sum();
        self.plans = plans(layout, &groups);
    }

    fn replace(&self, layout: &mut Layout<'_>, group: &mut Positions<'_>, shortage: &mut Shortage) {
        let stalled = self.stalled.get(&group.map.id).map(|(keeper, _)| keeper.store);
        for position in 0..group.all.len() {
            let one = group.all[position];
            // Too few keepers answer to fill another one. They may still return.
            let waits = group.spare < 0 && one.bytes > 0 && one.present.is_some();
            // A stalled keeper leaves the map first. Otherwise its fill might never start again.
            let has_stalled = one.was_filling && stalled.is_some();
            if !one.needs_store(layout) || one.incoming.is_some() || has_stalled || waits {
                continue;
            }
            let is_able = |store: &usize| {
                layout.stores[*store].access != Access::Down && group.may_keep(layout, position, *store)
            };
            let able = || (0..layout.stores.len()).filter(is_able);
            let has_most = |store| group.has_most(layout, position, store);
            let has_room = |store: &usize| {
                let missing = group.missing(layout, position, *store);
                !group.is_stopped(layout, position, *store)
                    && (missing == 0 || layout.has_room(*store, missing, layout.fill_limit_percent))
            };
            let best = able().filter(has_room).min_by_key(|&store| {
                (
                    Some(layout.stores[store].replica.store) == stalled,
                    !has_most(store),
                    !group.suits(layout, store),
                    layout.stores[store].access,
                    !moves::has_ample_room(layout, store, one.bytes),
                    layout.keeper_fill(store, layout.keeper_load(store) + one.weight(layout)),
                )
            });
            if best.is_none() && able().next().is_some() {
                shortage.replicas += 1;
                shortage.bytes += one.bytes;
            }
            group.set_incoming(layout, position, best);
            group.all[position].was_filling = false;
        }
    }
}

/// Whether the store cannot take the rest of a fill. The limits are those of `abandon_copies`.
fn overflows(layout: &Layout<'_>, group: &Positions<'_>, position: usize, store: usize) -> bool {
    let halfway = (100 + layout.fill_limit_percent) / 2;
    let percent = if group.has_most(layout, position, store) { halfway.max(RETURN_PERCENT) } else { halfway };
    layout.stores[store].is_known
        && group.missing(layout, position, store) > 0
        && layout.excess(store, percent) > 0
}

/// Whether the store has stopped a fill for lack of room, and another one can take all of it.
fn fits_elsewhere(layout: &Layout<'_>, group: &Positions<'_>, position: usize, store: usize) -> bool {
    // Copies of packed fragments may be larger than their source.
    let bytes = group.all[position].bytes.max(group.held(layout, position, store) + 1);
    let takes = |other: usize| {
        layout.stores[other].access == Access::Open
            && group.may_keep(layout, position, other)
            && layout.has_room(other, bytes, layout.fill_limit_percent)
    };
    group.is_stopped(layout, position, store)
        && (0..layout.stores.len()).filter(|other| *other != store).any(takes)
}

/// Returns the changes that can begin now. The first groups get the fills that their stores have left.
fn plans(layout: &Layout<'_>, groups: &[Positions<'_>]) -> Vec<KeeperPlan> {
    let mut fills = vec![0; layout.stores.len()];
    let running = groups.iter().flat_map(|group| &group.all).filter(|one| one.was_filling && !one.is_parked);
    running.filter_map(|one| one.incoming).for_each(|store| fills[store] += 1);
    let plan = |group: &Positions<'_>| {
        let mut keepers = Vec::new();
        for (one, position) in group.all.iter().zip(0..) {
            keepers.extend(one.present);
            if let Some(store) = one.incoming.filter(|store| one.was_filling || fills[*store] < FILLS_MAX) {
                fills[store] += usize::from(!one.was_filling);
                let place = layout.stores[store].replica;
                keepers.push(Keeper { position, is_incoming: true, node: place.node, store: place.store });
            }
        }
        let is_for_balance = group.all.iter().any(|one| one.is_moving(layout) && !one.was_filling);
        (keepers != group.map.keepers).then_some(KeeperPlan { group: group.map.id, keepers, is_for_balance })
    };
    groups.iter().filter_map(plan).collect()
}
