//! Push window: limits the pushed units in flight, for the whole shard and for each learner's store.
//!
//! A store with a full journal refuses units, and each refused unit was read and sent for nothing.
//! - After a refusal the store gets no units for a short time. Then its window is half as large.
//! - Each accepted unit makes the window larger by one.
//! - A store without room for a new block gets no new blocks, until it reports room again.
//!   Its learners may have different limits. So each one's own report counts first.
//! - One store never delays the others.
//!
//! A shard has one push window. It knows no group and no frame.

use std::collections::HashMap;

use xsan_formats::ids::StoreId;

/// Maximum number of units in flight, to one store and to all stores together.
const PUSHES_MAX: usize = 16;
/// A store that refused a unit gets no others for this long.
const REFUSED_PAUSE_NS: u64 = 100_000_000;
/// A learner without room is asked again after this time.
const ROOM_ASKED_NS: u64 = 1_000_000_000;

#[derive(Debug)]
struct Target {
    pushing: usize,
    /// Maximum number of units in flight to this store.
    window: usize,
    paused_until_ns: u64,
    /// The last learner that answered had no room.
    is_full: bool,
    /// Number of units that the store has refused for lack of room.
    refusals: u64,
}

/// The room that a store has for one learner.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LearnerRoom {
    /// The learner's last answer, and `Target::refusals` at that time.
    reported: Option<(bool, u64)>,
    /// When to ask the learner again.
    ask_ns: u64,
}

impl LearnerRoom {
    /// Whether to ask the learner for room now.
    pub const fn asks(&mut self, now_ns: u64) -> bool {
        let is_due = now_ns >= self.ask_ns;
        if is_due {
            self.ask_ns = now_ns.saturating_add(ROOM_ASKED_NS);
        }
        is_due
    }
}

impl Default for Target {
    fn default() -> Self {
        Self { pushing: 0, window: PUSHES_MAX, paused_until_ns: 0, is_full: false, refusals: 0 }
    }
}

#[derive(Debug, Default)]
pub(super) struct PushWindow {
    pushing: usize,
    stores: HashMap<StoreId, Target>,
}

impl PushWindow {
    pub fn is_idle(&self) -> bool {
        self.pushing == 0
    }

    /// Whether a unit may be sent to `store` now.
    pub fn has_room(&self, store: StoreId, now_ns: u64) -> bool {
        let open = |to: &Target| to.pushing < to.window && now_ns >= to.paused_until_ns;
        self.pushing < PUSHES_MAX && self.stores.get(&store).is_none_or(open)
    }

    /// Whether the store has no room for a new block of this learner.
    pub fn is_full(&self, store: StoreId, room: &LearnerRoom) -> bool {
        self.stores.get(&store).is_some_and(|target| match room.reported {
            Some((false, _)) => true,
            Some((true, refusals)) => target.is_full && refusals < target.refusals,
            None => target.is_full,
        })
    }

    /// A learner reported whether its store has room.
    pub fn on_room(&mut self, store: StoreId, room: &mut LearnerRoom, has_room: bool, now_ns: u64) {
        let target = self.stores.entry(store).or_default();
        target.is_full = !has_room;
        room.reported = Some((has_room, target.refusals));
        room.ask_ns = if has_room { 0 } else { now_ns.saturating_add(ROOM_ASKED_NS) };
    }

    /// A learner refused a unit for lack of room.
    pub fn on_full(&mut self, store: StoreId, room: &mut LearnerRoom, now_ns: u64) {
        self.stores.entry(store).or_default().refusals += 1;
        self.on_room(store, room, false, now_ns);
    }

    /// A push to the store starts.
    pub fn begin(&mut self, store: StoreId) {
        self.pushing += 1;
        self.stores.entry(store).or_default().pushing += 1;
    }

    /// `count` pushes to the store ended, with success or not.
    pub fn end(&mut self, store: StoreId, count: usize) {
        if count > 0 {
            self.pushing -= count;
            self.stores.entry(store).or_default().pushing -= count;
        }
    }

    pub fn on_taken(&mut self, store: StoreId) {
        let target = self.stores.entry(store).or_default();
        target.window = (target.window + 1).min(PUSHES_MAX);
    }

    pub fn on_refused(&mut self, store: StoreId, now_ns: u64) {
        let target = self.stores.entry(store).or_default();
        // Refusals of units that were sent before the first refusal do not count.
        if now_ns >= target.paused_until_ns {
            target.window = (target.window / 2).max(1);
            target.paused_until_ns = now_ns + REFUSED_PAUSE_NS;
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl PushWindow {
    /// `pushing`: the units in flight, as the groups count them.
    pub fn check_invariants(&self, pushing: usize) {
        let of_stores: usize = self.stores.values().map(|target| target.pushing).sum();
        assert!(self.pushing == pushing, "the push window counts the pushes of all groups");
        assert!(self.pushing == of_stores, "the push window counts the pushes to all stores");
        assert!(self.pushing <= PUSHES_MAX, "the pushes in flight are bounded");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: StoreId = StoreId(1);
    const OTHER: StoreId = StoreId(2);

    fn fill(push_window: &mut PushWindow, store: StoreId, now_ns: u64) -> usize {
        let mut count = 0;
        while push_window.has_room(store, now_ns) {
            push_window.begin(store);
            count += 1;
        }
        count
    }

    #[test]
    fn a_refusal_pauses_a_store_and_halves_its_window() {
        let (mut push_window, mut now_ns) = (PushWindow::default(), 1);
        for window in [16, 8, 4, 2, 1, 1] {
            assert_eq!(fill(&mut push_window, FULL, now_ns), window);
            push_window.end(FULL, window);
            (0..window).for_each(|_| push_window.on_refused(FULL, now_ns));
            assert!(!push_window.has_room(FULL, now_ns + REFUSED_PAUSE_NS - 1));
            now_ns += REFUSED_PAUSE_NS;
        }
        // Another store still has its whole window.
        assert_eq!(fill(&mut push_window, OTHER, now_ns), PUSHES_MAX);
        push_window.end(OTHER, PUSHES_MAX);
        for window in 2..=PUSHES_MAX {
            push_window.on_taken(FULL);
            assert_eq!(fill(&mut push_window, FULL, now_ns), window);
            push_window.end(FULL, window);
        }
        assert!(push_window.is_idle());
    }

    #[test]
    fn a_full_store_is_asked_for_room_once_a_second() {
        let (mut push_window, mut room) = (PushWindow::default(), LearnerRoom::default());
        assert!(!push_window.is_full(FULL, &room));
        push_window.on_full(FULL, &mut room, 5);
        assert!(push_window.is_full(FULL, &room) && !push_window.is_full(OTHER, &LearnerRoom::default()));
        assert!(!room.asks(4 + ROOM_ASKED_NS));
        assert!(room.asks(5 + ROOM_ASKED_NS));
        assert!(!room.asks(6 + ROOM_ASKED_NS), "the learner was just asked");
        assert!(push_window.has_room(FULL, 6), "units of blocks that the store already has continue");
        push_window.on_room(FULL, &mut room, true, 6 + ROOM_ASKED_NS);
        assert!(!push_window.is_full(FULL, &room));
    }

    #[test]
    fn a_new_replica_at_the_fill_limit_does_not_stop_a_returning_one() {
        let (mut push_window, [mut new, mut returning]) =
            (PushWindow::default(), [LearnerRoom::default(); 2]);
        push_window.on_full(FULL, &mut new, 5);
        assert!(push_window.is_full(FULL, &returning) && returning.asks(5));
        push_window.on_room(FULL, &mut returning, true, 6);
        assert!(push_window.is_full(FULL, &new) && !push_window.is_full(FULL, &returning));
        push_window.on_room(FULL, &mut new, false, 7);
        assert!(!push_window.is_full(FULL, &returning));
    }

    #[test]
    fn all_stores_share_one_limit() {
        let mut push_window = PushWindow::default();
        assert_eq!(fill(&mut push_window, FULL, 0), PUSHES_MAX);
        assert_eq!(fill(&mut push_window, OTHER, 0), 0);
        push_window.end(FULL, 3);
        assert_eq!(fill(&mut push_window, OTHER, 0), 3);
    }
}
