//! The random numbers of a run, and the settings that it draws first.
//!
//! Each seed leaves some kinds of faults out. So one kind cannot hide the effects of another in all runs.

use std::cell::Cell;
use std::time::Duration;

use crate::Event;

pub const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// SplitMix64.
pub struct Random(Cell<u64>);

impl Random {
    pub const fn new(seed: u64) -> Self {
        Self(Cell::new(seed))
    }

    pub fn below(&self, end: u64) -> u64 {
        self.0.set(self.0.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let mixed = (self.0.get() ^ (self.0.get() >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % end
    }

    /// Never true for 0.
    pub fn one_in(&self, count: u64) -> bool {
        count > 0 && self.below(count) == 0
    }

    pub fn pick<T: Clone>(&self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize].clone()
    }

    pub fn up_to(&self, longest: Duration) -> Duration {
        Duration::from_micros(self.below(longest.as_micros() as u64 + 1))
    }
}

/// A field that ends with `_one_in` gives the odds of a fault. 0 turns it off.
#[derive(Debug)]
pub struct Plan {
    pub clients: usize,
    pub operations: u64,
    /// Longest pause of a client between two operations.
    pub think: Duration,
    /// A client gives up after this time.
    pub client_wait: Duration,
    /// A gateway repeats a request after this time.
    pub attempt_wait: Duration,
    /// A gateway closes an unused session after this time.
    pub idle_max: Duration,
    pub ring_pages: u64,
    /// Longest usual delay of a message, or of a request to a volume.
    pub latency: Duration,
    /// Longest usual time of a checkpoint.
    pub checkpoint: Duration,
    /// Longest pause of a process, and longest unusual delay.
    pub stall: Duration,
    pub stall_one_in: u64,
    pub loss_one_in: u64,
    pub double_one_in: u64,
    /// For each step of a service or gateway.
    pub fault_one_in: u64,
    pub faults: Vec<Event>,
}

impl Plan {
    pub fn draw(random: &Random) -> Self {
        let faults = [
            Event::ServiceKilled,
            Event::ServicePaused,
            Event::ServiceDeposed,
            Event::PowerLost,
            Event::DatabaseFull,
            Event::GatewayKilled,
            Event::GatewayPaused,
        ];
        Self {
            clients: random.pick(&[3, 5, 8]),
            operations: 500,
            think: ms(random.pick(&[10, 60, 60, 600])),
            client_wait: ms(random.pick(&[500, 3000, 20_000])),
            attempt_wait: ms(random.pick(&[100, 4000])),
            idle_max: ms(random.pick(&[1000, 20_000])),
            ring_pages: random.pick(&[8, 16, 64, 256]),
            latency: ms(random.pick(&[1, 5])),
            checkpoint: ms(random.pick(&[10, 200, 1500])),
            stall: ms(random.pick(&[300, 3000, 20_000, 20_000])),
            stall_one_in: random.pick(&[0, 100, 1000]),
            loss_one_in: random.pick(&[0, 30, 300]),
            double_one_in: random.pick(&[0, 10, 100]),
            fault_one_in: random.pick(&[60, 200, 600]),
            faults: faults.into_iter().filter(|_| !random.one_in(3)).collect(),
        }
    }
}
