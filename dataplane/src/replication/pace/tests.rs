//! The pace in models of clients and devices.

use super::*;

const UNIT: usize = 64 << 10;
const MS: u64 = 1_000_000;
const SMALL_WRITE: ClientOperation = ClientOperation::Write { pages: 1 };

/// Pushes as much as the pace grants for `ms` milliseconds, and returns the number of bytes.
/// Meanwhile clients do ten writes in each millisecond.
/// `latency_ns` returns their latency for the bytes that were pushed in the same millisecond.
fn run(pace: &mut Pace, from_ms: u64, ms: u64, latency_ns: impl Fn(usize) -> u64) -> usize {
    let mut total = 0;
    for ms in from_ms..from_ms + ms {
        pace.on_operation(ms * MS, SMALL_WRITE, latency_ns(0));
        let mut granted = 0;
        while granted < 16 * UNIT && pace.grant(ms * MS, Work::Rebuild, UNIT) {
            granted += UNIT;
        }
        for _ in 0..9 {
            pace.on_operation(ms * MS, SMALL_WRITE, latency_ns(granted));
        }
        total += granted;
    }
    total
}

/// Regression: cooling took the whole rate, and moves and merges stood still.
#[test]
fn cooling_takes_turns_with_other_work() {
    let (mut pace, mut pushes) = (Pace::default(), [0, 0]);
    for now_ns in (0..100).map(|tick| tick * 20 * MS) {
        pace.on_operation(now_ns, SMALL_WRITE, 100_000);
        for (work, count) in [Work::Tier, Work::Merge].into_iter().zip(&mut pushes) {
            while pace.grant(now_ns, work, 16 * UNIT) {
                *count += 1;
            }
        }
    }
    assert!(pushes.iter().all(|count| *count > 20), "{pushes:?}");
}

#[test]
fn without_clients_there_is_no_limit() {
    let mut pace = Pace::default();
    assert!((0..10_000).all(|_| pace.grant(5 * MS, Work::Rebuild, UNIT)));
}

#[test]
fn the_rate_falls_to_its_minimum_while_clients_are_slow_and_rises_again() {
    let mut pace = Pace::default();
    let probed = run(&mut pace, 3000, 200, |_| 100_000);
    assert_eq!(probed, 0, "two windows have no pushes");
    run(&mut pace, 3200, 2000, |granted| if granted > 0 { 100_000_000 } else { 100_000 });
    let slow = run(&mut pace, 5200, 1000, |granted| if granted > 0 { 100_000_000 } else { 100_000 });
    let minimum = RATE_MIN as usize;
    assert!((minimum * 8 / 10..minimum * 2).contains(&slow), "{slow} bytes in a second");
    run(&mut pace, 6200, 20_000, |_| 100_000);
    let fast = run(&mut pace, 26_200, 1000, |_| 100_000);
    assert!(fast > 10 * slow, "{fast} bytes in a second");
}

/// All sizes had one baseline. After an import, a rebuild made small writes five times as slow.
#[test]
fn large_writes_do_not_hide_the_delay_of_small_ones() {
    let mut pace = Pace::default();
    run(&mut pace, 3000, 200, |_| 100_000);
    (3200..3300).for_each(|ms| pace.on_operation(ms * MS, ClientOperation::Write { pages: 256 }, 20 * MS));
    run(&mut pace, 3300, 1000, |granted| if granted > 0 { MS } else { 100_000 });
    assert_eq!(pace.rate, RATE_MIN);
}

#[test]
fn a_weight_multiplies_the_floor_of_its_own_work() {
    let floor = |weights| {
        let mut pace = Pace { weights, ..Pace::default() };
        let latency = |granted| if granted > 0 { 100_000_000 } else { 100_000 };
        run(&mut pace, 3000, 2200, latency);
        run(&mut pace, 5200, 1000, latency) as f64 / RATE_MIN as f64
    };
    assert_eq!(floor(Weights::new(8, 1)).round(), 8.0);
    assert_eq!(floor(Weights::new(0, 8)).round(), 1.0);
}

#[test]
fn the_rate_settles_where_clients_are_hardly_delayed() {
    let mut pace = Pace::default();
    // The device writes 200 MiB/s, so latency grows with the bytes pushed in a millisecond.
    let latency = |granted: usize| 100_000 + granted as u64 * 100_000 / 209_715;
    run(&mut pace, 2900, 20_000, latency);
    let rate = run(&mut pace, 22_900, 20_000, latency) as u64 / 20;
    assert!((80 << 20..220 << 20).contains(&rate), "{} MiB/s", rate >> 20);
}

#[test]
fn pushes_almost_stop_while_a_volume_is_behind_its_minimum() {
    let mut pace = Pace { weights: Weights::new(100, 100), ..Pace::default() };
    let mut pushed = 0;
    for ms in 5000..6000 {
        pace.on_operation(ms * MS, SMALL_WRITE, 100_000);
        if ms % 100 == 0 {
            pace.on_urgent(ms * MS);
        }
        pushed += if pace.grant(ms * MS, Work::Rebuild, UNIT) { UNIT } else { 0 };
    }
    assert!((1..=RATE_URGENT as usize + UNIT).contains(&pushed), "{pushed} bytes in a second");
    let after = run(&mut pace, 6300, 1000, |_| 100_000);
    assert!(after > 4 * pushed, "{after} bytes in a second");
}

#[test]
fn a_few_slow_operations_do_not_lower_the_rate() {
    let mut pace = Pace::default();
    run(&mut pace, 3000, 200, |_| 100_000);
    let count = std::cell::Cell::new(0);
    let latency = |_| {
        count.set(count.get() + 1);
        if count.get() % 400 == 0 { 1_000_000 } else { 100_000 }
    };
    run(&mut pace, 3200, 10_000, latency);
    assert!(pace.rate > 2 * RATE_FIRST, "{} MiB/s", pace.rate >> 20);
}

#[test]
fn reads_of_mirrors_give_way_to_delayed_clients_but_not_to_a_rebuild() {
    let mut pace = Pace::default();
    assert!((0..1000).all(|_| pace.grant_read(0, 16 * UNIT)), "no client works");
    (1000..2000).for_each(|ms| pace.on_operation(ms * MS, SMALL_WRITE, 100_000));
    let (mut read, mut pushed) = (0, 0);
    for ms in 3200..6200 {
        let granted = [pace.grant_read(ms * MS, UNIT), pace.grant(ms * MS, Work::Rebuild, UNIT)];
        pace.on_operation(ms * MS, SMALL_WRITE, 1_000_000);
        if ms >= 5200 {
            (read, pushed) = (read + u64::from(granted[0]), pushed + u64::from(granted[1]));
        }
    }
    let floor = RATE_MIN / UNIT as u64;
    assert!(read.abs_diff(floor) <= 2 && pushed.abs_diff(floor) <= 2, "{read} and {pushed} units");
}

/// Runs 5,000 writes a second, which wait for the host during `stall_ms` of every `period_ms`. Pushes begin after 20 s.
/// Each push above `harmless` bytes a second delays the writes of its millisecond.
///
/// Returns the rate of the pushes in the second minute, and the share of the writes that they have delayed.
fn beside_stalls(stall_ms: u64, period_ms: u64, harmless: u64) -> (u64, f64) {
    let (mut pace, mut backlog, mut pushed, mut delayed) = (Pace::default(), 0_u64, 0, 0);
    for ms in 0..140_000 {
        let mut granted = 0;
        // Like resync, it has a limit of pushes in flight.
        while ms >= 20_000 && backlog + granted < harmless / 20 && pace.grant(ms * MS, Work::Rebuild, UNIT) {
            granted += UNIT as u64;
        }
        // The device queues the pushes of 30 ms.
        backlog = (backlog + granted).saturating_sub(harmless / 1000);
        let is_delayed = backlog > harmless / 33;
        let wait_ms = stall_ms.saturating_sub(ms % period_ms) + u64::from(is_delayed);
        (0..5).for_each(|_| pace.on_operation(ms * MS, SMALL_WRITE, 100_000 + wait_ms * MS));
        if ms >= 80_000 {
            (pushed, delayed) = (pushed + granted, delayed + u64::from(is_delayed));
        }
    }
    (pushed / 60, delayed as f64 / 60_000.0)
}

/// A stall of 1 ms in every 2 s drove a rebuild to its floor.
#[test]
fn stalls_that_no_push_causes_leave_a_rebuild_its_rate() {
    let (undisturbed, _) = beside_stalls(0, 2000, 2 * RATE_MAX);
    for (stall_ms, period_ms) in
        [(1, 2000), (1, 130), (5, 700), (15, 2000), (20, 5000), (30, 4000), (50, 2000)]
    {
        let (rate, _) = beside_stalls(stall_ms, period_ms, 2 * RATE_MAX);
        println!("{stall_ms} ms in {period_ms} ms: {} of {} MiB/s", rate >> 20, undisturbed >> 20);
        assert!(rate >= undisturbed / 2);
    }
}

#[test]
fn beside_such_stalls_it_still_yields_to_the_clients_that_it_delays() {
    for (stall_ms, period_ms) in [(0, 2000), (1, 2000), (5, 700)] {
        let (rate, delayed) = beside_stalls(stall_ms, period_ms, 100 << 20);
        println!("{stall_ms} ms in {period_ms} ms: {} MiB/s delay {:.2} %", rate >> 20, 100.0 * delayed);
        assert!((50 << 20..=100 << 20).contains(&rate) && delayed < 0.01);
    }
}

/// At the lowest rate, a disk of 15 TB among three hosts took 22 days, and the weekly scrub 14.
#[test]
fn deadlines_raise_the_floor_up_to_a_quarter_of_the_devices() {
    const DAY: u64 = 86_400;
    let granted_in_a_day = |floors, work| {
        let mut pace = Pace { floors, rate: RATE_MIN, allowance: 0, ..Pace::default() };
        let mut bytes = 0;
        for ms in 0..32_000 {
            (pace.rate, pace.busy_until) = (RATE_MIN, u64::MAX);
            while pace.grant(ms * 1_000_000, work, 64 << 10) {
                bytes += 64 << 10;
            }
        }
        bytes * DAY / 32
    };
    let mut workload =
        Workload { bytes: 5 << 40, degraded_bytes: 7 << 40, scrub_seconds: 7 * DAY, device_rate: 512 << 20 };
    let floors = Floors::default().next(workload);
    assert!((7 << 40..8 << 40).contains(&granted_in_a_day(floors, Work::Rebuild)));
    assert!((5 << 40..6 << 40).contains(&(7 * granted_in_a_day(floors, Work::Scrub))));
    assert!(granted_in_a_day(floors, Work::Merge) <= RATE_MIN * DAY);
    workload.degraded_bytes = 1 << 30;
    assert_eq!(floors.next(workload), floors);
    (workload.degraded_bytes, workload.scrub_seconds) = (0, 0);
    assert_eq!(floors.next(workload), Floors { rebuild: 0, scrub: 0, highest: 128 << 20 });
    workload.degraded_bytes = 100 << 40;
    assert_eq!(floors.next(workload).rebuild, 128 << 20);
}
