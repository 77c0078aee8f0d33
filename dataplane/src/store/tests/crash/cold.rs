//! Crashes after every device operation while units cool and warm, and while fragments come, go and are packed.
//!
//! The reopened store must have the state after some record, and at least after the last one that was safe.

use std::collections::BTreeMap;

use xsan_formats::cold::Stub;
use xsan_formats::ids::Version;
use xsan_formats::policy::Compression;
use xsan_formats::units::PageRange;

use super::states_max;
use crate::store::tests::cold::{FRAGMENTS, GROUP, checked_fragment, entry, fragment};
use crate::store::tests::rig::{Features, Rig, data, key, version};
use crate::store::{Record, StoreView};
use crate::testing::Random;

/// More fragments than a small block has, so that theirs moves to a slot.
const FRAGMENT_UNITS: u8 = 20;
const REPLICA_UNITS: u8 = 3;
const ROUNDS: u64 = 5;

#[derive(Clone, Debug, Default, PartialEq)]
struct State {
    /// The seq of each unit's fragment.
    fragments: BTreeMap<u8, u64>,
    units: [Version; REPLICA_UNITS as usize],
}

impl State {
    /// Returns a random record, and takes on its effect.
    fn change(&mut self, rig: &Rig, random: &mut Random, round: u64) -> Record {
        if random.below(4) > 0 {
            let unit = random.below(FRAGMENT_UNITS.into()) as u8;
            if round > 2
                && let Some(seq) = self.fragments.remove(&unit)
            {
                return fragment(FRAGMENTS, key(1), unit, seq, false);
            }
            self.fragments.insert(unit, round);
            return fragment(FRAGMENTS, key(1), unit, round, true);
        }
        let unit = random.below(REPLICA_UNITS.into()) as u8;
        let (pages, now) = (PageRange::of_unit(unit), &mut self.units[usize::from(unit)]);
        let (before, seq) = (*now, rig.store.tail(GROUP).last.seq.0 + 1);
        match before.tag() {
            None if before != Version::ZERO => {
                *now = before.with_tag(u16::MAX);
                entry(
                    rig,
                    key(1),
                    pages,
                    None,
                    Stub { version: *now, checksum: before.seq.0 as u32 }.to_previous(),
                )
            }
            Some(u16::MAX) => {
                *now = before.with_tag(0xfffc);
                entry(rig, key(1), PageRange::new(pages.first, 2), None, (before, Version::ZERO))
            }
            _ => {
                *now = version(1, seq);
                entry(rig, key(1), pages, Some(data(100 * seq, 16)), Default::default())
            }
        }
    }

    /// The state of a store, after a check of all its bytes.
    fn of(rig: &mut Rig) -> Self {
        assert!(!rig.recovered.damaged);
        rig.store.apply(GROUP, rig.store.tail(GROUP).last.seq);
        let units = std::array::from_fn(|unit| {
            let (found, pages) =
                (rig.store.unit_version(GROUP, key(1), unit as u8), PageRange::of_unit(unit as u8));
            if let Some(stub) = rig.store.stub(GROUP, key(1), unit as u8) {
                assert_eq!(u64::from(stub.checksum), found.untagged().seq.0);
            } else if found != Version::ZERO {
                rig.expect(GROUP, key(1), pages, |page| 100 * found.seq.0 + u64::from(page - pages.first));
            }
            found
        });
        let fragments =
            (0..FRAGMENT_UNITS).filter_map(|unit| Some((unit, checked_fragment(rig, key(1), unit)?)));
        Self { fragments: fragments.collect(), units }
    }
}

/// Runs the workload up to an operation. Returns the states that a crash may leave; `None` if it has fewer operations.
fn run(rig: &mut Rig, operation: u64, power: bool) -> Option<Vec<State>> {
    let (mut random, mut state) = (Random::new(7), State::default());
    let mut allowed = vec![state.clone()];
    for (round, step) in (1..=ROUNDS).flat_map(|round| (0..5).map(move |step| (round, step))) {
        match step {
            0 | 1 => (0..10).for_each(|_| {
                let record = state.change(rig, &mut random, round);
                rig.store.append(record).unwrap();
                allowed.push(state.clone());
            }),
            2 => rig.store.flush(0),
            // Destage, and then packing.
            _ => {
                rig.now_ns += 20_000_000_000;
                rig.store.tick(rig.now_ns);
            }
        }
        rig.store.apply(GROUP, rig.store.tail(GROUP).last.seq);
        rig.end_turn();
        while rig.operations < operation && rig.complete_one() {
            rig.end_turn();
        }
        if rig.operations == operation {
            return Some(allowed);
        }
        if step == 2 || !power {
            allowed = vec![state.clone()];
        }
    }
    assert!(rig.store.status().counters.packed_units > 0);
    None
}

fn crash_everywhere(power: bool, cached: bool) {
    for operation in 0.. {
        let features = Features { has_codes: true, compression: Compression::Lz4, ..Features::default() };
        let rig = if operation % 3 == 1 {
            Rig::paged(operation + 1, cached, 0)
        } else {
            Rig::new(operation + 1, cached)
        };
        let mut rig = rig.with(features);
        let Some(allowed) = run(&mut rig, operation, power) else {
            println!("{operation} crash points, {} states checked; no errors", operation * states_max());
            return assert!(operation > 60, "the workload has only {operation} operations");
        };
        for number in 0..states_max() {
            let mut rig = rig.crashed(power, Random::new((operation + 1) << 32 | number));
            let found = State::of(&mut rig);
            assert!(allowed.contains(&found), "operation {operation}, state {number}: {found:?}");
            rig.idle();
            assert_eq!(State::of(&mut rig.crash(true)), found);
        }
    }
}

#[test]
fn power_loss_while_stubs_and_fragments_change() {
    crash_everywhere(true, false);
}

#[test]
fn a_kill_while_stubs_and_fragments_change_behind_a_cache_device() {
    crash_everywhere(false, true);
}
