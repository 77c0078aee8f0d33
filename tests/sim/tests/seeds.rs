//! A short run of the simulator, in which nearly every kind of fault occurs.
//!
//! A seed is no regression test: each change of `plan` gives it another run.
//! Pin a defect with an injected bug (`mutations.rs`), a transcript or a unit test.

use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};

use xsan_sim::{
    AGED_SEEDS, COLD_SEEDS, FAULTS, GROWING_SEEDS, HANGING_SEEDS, LASTING_SEEDS, LEAVING_SEEDS,
    PACKING_SEEDS, PATH_SEEDS, Plan, RETURN_SEEDS, Summary,
};

/// Seeds that found a defect which is not on record, so no other test can pin it.
const UNPINNED: [u64; 3] = [115, 323, 516];
/// Faults that may be missing in this short run.
const RARE: [&str; 7] = [
    "all hosts down while a new member acts alone",
    "no space for replicas",
    "node joined",
    "page unreadable",
    "power of a primary lost before a new member is settled",
    "write lost by a device",
    "write misdirected by a device",
];
/// Seeds without a special reason.
const ORDINARY: std::ops::Range<u64> = 31..61;
/// Seeds with faults that are rare elsewhere: excluded or lost hosts, cancelled removals, damaged stores, dropped members.
const WITH_RARE_FAULTS: [u64; 15] = [13, 15, 27, 69, 74, 93, 108, 119, 124, 136, 149, 159, 165, 192, 102_178];

fn run(seed: u64) -> Summary {
    match xsan_sim::run(&Plan::of(seed)) {
        Ok(summary) => summary,
        Err(violation) => {
            let skip = violation.log.len().saturating_sub(40);
            violation.log.iter().skip(skip).for_each(|line| println!("{line}"));
            panic!("tools/sim --seed {seed}: {}", violation.message)
        }
    }
}

#[test]
fn seeds_run_without_a_violation() {
    // The longest runs are among the last ordinary seeds, so those start first.
    let seeds: Vec<u64> = ORDINARY.rev().chain(UNPINNED).chain(WITH_RARE_FAULTS).collect();
    let next = AtomicUsize::new(0);
    let work = || {
        let take = || seeds.get(next.fetch_add(1, Ordering::Relaxed)).copied();
        std::iter::from_fn(take).map(run).collect::<Vec<Summary>>()
    };
    let mut total = Summary::default();
    std::thread::scope(|scope| {
        let threads = std::thread::available_parallelism().map_or(1, NonZero::get);
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        let summaries = workers.into_iter().flat_map(|worker| worker.join().expect("a seed failed"));
        summaries.for_each(|summary| total.add(&summary));
    });
    println!("{total:?}");
    for fault in FAULTS.into_iter().filter(|fault| !RARE.contains(fault)) {
        assert!(total.faults.contains_key(fault), "no seed had this fault: {fault}");
    }
    assert!(total.answered > 20 * total.failed, "too many operations failed: {total:?}");
}

#[test]
fn seeds_that_pack_encrypt_and_cache_run_without_a_violation() {
    let mut total = Summary::default();
    PACKING_SEEDS.take(8).for_each(|seed| total.add(&run(seed)));
    for fault in
        ["copy in the read cache damaged", "store with packed units stopped", "store opened from its summary"]
    {
        assert!(total.faults.contains_key(fault), "no seed had this fault: {fault}");
    }
}

#[test]
fn seeds_with_hanging_devices_run_without_a_violation() {
    let mut total = Summary::default();
    HANGING_SEEDS.take(6).for_each(|seed| total.add(&run(seed)));
    for fault in ["device hangs", "read served by a local replica"] {
        assert!(total.faults.contains_key(fault), "no seed had this fault: {fault}");
    }
}

/// The last two seeds have sparse blocks, whose fragments crowd the stores.
#[test]
fn seeds_with_cold_data_run_without_a_violation() {
    let mut total = Summary::default();
    COLD_SEEDS.skip(2).take(5).chain([3_000_019, 3_000_953]).for_each(|seed| total.add(&run(seed)));
    for fault in
        ["keeper replaced", "requests to keepers late or repeated", "all data read without m keepers"]
    {
        assert!(total.faults.contains_key(fault), "no seed had this fault: {fault}");
    }
    for work in ["units cooled", "units warmed", "units decoded", "fragments rebuilt", "fragments dropped"] {
        assert!(total.cold_work.contains_key(work), "no seed had any {work}");
    }
}

#[test]
fn seeds_whose_pools_get_other_groups_run_without_a_violation() {
    let mut total = Summary::default();
    GROWING_SEEDS.take(8).for_each(|seed| total.add(&run(seed)));
    for fault in ["pool got a successor", "move to a successor began", "pool removed"] {
        assert!(total.faults.contains_key(fault), "no seed had this fault: {fault}");
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    let (once, again) = (run(31), run(31));
    assert_eq!(
        (once.events, once.virtual_ns, once.answered),
        (again.events, again.virtual_ns, again.answered)
    );
}

#[test]
fn clients_finish_although_the_network_stays_broken() {
    let mut total = Summary::default();
    LASTING_SEEDS.take(40).for_each(|seed| total.add(&run(seed)));
    assert!(total.faults.contains_key("leader resigned"), "{total:?}");
}

#[test]
fn paths_of_nvme_hosts_are_replaced_without_a_violation() {
    let mut total = Summary::default();
    PATH_SEEDS.take(12).for_each(|seed| total.add(&run(seed)));
    assert!(total.faults.contains_key("path replaced with operations in flight"), "{total:?}");
}

#[test]
fn disks_return_to_running_processes_without_a_violation() {
    let mut total = Summary::default();
    RETURN_SEEDS.take(4).for_each(|seed| total.add(&run(seed)));
    assert!(total.faults.contains_key("disk returned"), "{total:?}");
}

#[test]
fn runs_of_snapshots_merge_and_units_are_interleaved_without_a_violation() {
    let mut total = Summary::default();
    AGED_SEEDS.take(10).for_each(|seed| total.add(&run(seed)));
    assert!(total.cold_work.contains_key("units interleaved"), "{total:?}");
}

#[test]
fn clones_leave_their_family_without_a_violation() {
    let mut total = Summary::default();
    LEAVING_SEEDS.take(6).for_each(|seed| total.add(&run(seed)));
    for fault in ["clone left its family", "volume left its family"] {
        assert!(total.faults.contains_key(fault), "no seed had this fault: {fault}");
    }
}
