//! Keeps the groups of a home on the few sets of members that they got at first (`xsan_formats::placement`).
//!
//! Space comes first: both rules apply only to a store that is `SET_MARGIN_PERCENT` below the fill limit.
//! - Such a store gives no replica of a set away for balance. The common pools make up for it.
//!   Exception: the groups spread over all stores of their home, so that its guests use a new disk.
//! - A replica that needs a new store prefers one that gives its group the members of another group of the pool.

use super::layout::{Group, Layout};

/// The space in which moves for balance must catch up with the writers.
const SET_MARGIN_PERCENT: u64 = 20;

impl Layout<'_> {
    const fn set_fill_percent(&self) -> u64 {
        self.fill_limit_percent.saturating_sub(SET_MARGIN_PERCENT)
    }

    fn of_same_pool(&self, group: &Group) -> impl Iterator<Item = &Group> {
        let pool = group.id.pool();
        let first = self.groups.partition_point(|other| other.id.pool() < pool);
        self.groups[first..].iter().take_while(move |other| other.id.pool() == pool)
    }

    /// Whether the group's set keeps its replica from moving between these stores for balance.
    pub fn keeps_in_set(&self, group: &Group, from: usize, to: usize) -> bool {
        let count = |store: usize| {
            self.of_same_pool(group)
                .flat_map(|other| &other.places)
                .filter(|place| place.store == store)
                .count()
        };
        let spreads_home = || self.is_home(group, to) && count(to) + 1 < count(from);
        group.has_set && !self.stays_above(from, self.set_fill_percent()) && !spreads_home()
    }

    /// The stores that share another group of the pool with all places of this one, except the place number `except`.
    pub fn completing(&self, group: &Group, except: Option<usize>) -> Vec<usize> {
        if !group.has_set {
            return Vec::new();
        }
        let has_rest = |other: &&Group| {
            let mut rest = group.places.iter().enumerate().filter(|(index, _)| Some(*index) != except);
            other.id != group.id && rest.all(|(_, own)| other.places.iter().any(|at| at.store == own.store))
        };
        let places = self.of_same_pool(group).filter(has_rest).flat_map(|other| &other.places);
        let mut stores = Vec::from_iter(places.map(|place| place.store));
        stores.sort_unstable();
        stores.dedup();
        stores
    }

    /// Like `completing`, without the stores that are too full to be preferred.
    pub fn joinable(&self, group: &Group, except: Option<usize>) -> Vec<usize> {
        let mut stores = self.completing(group, except);
        stores.retain(|store| self.has_room(*store, self.missing(group, *store), self.set_fill_percent()));
        stores
    }
}
