//! Turns an ordinary plan into one with cold data.
//!
//! Such a run is short and has few writes, so that units cool between them. It keeps the faults of the ordinary plan.

use xsan_dataplane::testing::Random;
use xsan_formats::cold::ErasureCode;

use super::{BLOCKS_PER_DEVICE_FULL, BlackoutAt, MS, OUT_MIN, Plan, SECOND};

/// Pages of each block that clients use: more units than a keeper puts into one capacity unit.
const PAGES_USED: u16 = 84;
/// With this many pages a block, a small store runs out of units before it runs out of slots.
const PAGES_USED_DENSE: u16 = 228;

#[derive(Clone, Copy, Debug)]
pub struct Cold {
    /// The code of the volume's first policy, and of the one to which it may move.
    pub codes: [Option<ErasureCode>; 2],
    /// Whether every other host has a hard disk, and the policies put cold data there.
    pub is_tiered: bool,
    /// A store destages after this idle time. That flushes it, and so hides a missing flush.
    pub idle_after_ns: u64,
    /// Whether clients flush. That also hides a missing flush.
    pub flushes: bool,
    /// Percent of the requests to keepers that arrive late or again, and of late answers.
    pub late_percent: u64,
    /// Percent of the requests to keepers that a client's operation on the same data follows.
    pub race_percent: u64,
}

impl Plan {
    pub(super) fn cool(&mut self, random: &mut Random) {
        let codes = self.choose_codes(random);
        self.cold = Some(Cold {
            codes,
            is_tiered: codes.iter().flatten().any(|code| code.data == 1) || random.chance(10),
            idle_after_ns: if random.one_in(2) { 500 * MS } else { 3 * SECOND },
            flushes: self.blackout_at == BlackoutAt::DurableAnswer || random.one_in(2),
            late_percent: [0, 3, 15][random.index(3)],
            race_percent: [0, 3, 10][random.index(3)],
        });
        self.fua &= random.one_in(2);
        let width = codes.iter().flatten().map(|code| code.width()).max().expect("a policy has a code");
        let stores_per_block = u32::from(self.replica_count + width);
        if self.tight {
            self.blocks = self.blocks * u32::from(self.replica_count) / stores_per_block;
            self.part_ns /= 2;
        }
        // The operator must be able to raise the limit by several blocks.
        self.crowded = self.crowded.map(|percent| percent.min(80));
        if self.tight || self.crowded.is_some() {
            return;
        }
        let needs_spare = self.weights.remove_node + self.weights.lose_host + self.weights.long_outage > 0;
        self.nodes = self.nodes.max(usize::from(width) + usize::from(needs_spare || random.chance(70)));
        (self.clients, self.readers, self.depth) = (2, self.readers.min(2), 1 + random.index(4));
        self.think_ns = [40 * MS, 120 * MS, 300 * MS][random.index(3)];
        (self.pages_used, self.blocks) = (PAGES_USED, 1 + random.below(4) as u32);
        self.group_count = self.group_count.min(4);
        if self.is_full() {
            self.fill_stores(stores_per_block, random);
        }
        self.parts = self.parts.min(3);
        self.part_ns = (10 * SECOND + random.below(10 * SECOND)) / u64::from(self.parts);
        if self.weights.long_outage > 0 {
            self.part_ns += OUT_MIN;
        }
        self.add_keeper_faults(random);
    }

    fn choose_codes(&mut self, random: &mut Random) -> [Option<ErasureCode>; 2] {
        // These plans depend on their numbers of nodes and replicas.
        let smallest = Some(ErasureCode { data: 2, parity: 1 });
        if self.crowded.is_some() {
            return [None, smallest];
        } else if self.tight {
            return [smallest; 2];
        }
        let replicas = self.replica_count;
        let mut codes = Vec::from_iter(ErasureCode::ALL.into_iter().filter(|code| code.parity < replicas));
        // The widest code needs three replicas, and would be rare.
        codes.extend([codes[codes.len() - 1], ErasureCode::copies(replicas)]);
        let [one, other] = [(); 2].map(|()| random.pick(&codes).copied());
        match random.below(4) {
            _ if self.weights.move_data == 0 => [one; 2],
            0 => [None, one],
            1 => [one, None],
            _ => [one, other],
        }
    }

    /// Uses so many blocks that the stores run out of slots or out of units.
    fn fill_stores(&mut self, stores_per_block: u32, random: &mut Random) {
        let slots = BLOCKS_PER_DEVICE_FULL * self.nodes as u32 * (85 + random.below(35) as u32) / 100;
        (self.group_count, self.blocks) = (16, slots / stores_per_block);
        if random.one_in(2) {
            self.pages_used = PAGES_USED_DENSE;
            self.blocks = self.blocks.min(slots / 2 / u32::from(self.replica_count));
        }
    }

    fn add_keeper_faults(&mut self, random: &mut Random) {
        self.fault_interval_ns = [100 * MS, 250 * MS, 600 * MS][random.index(3)];
        let weights = &mut self.weights;
        // These are possible only in a healthy cluster.
        (weights.lose_host, weights.remove_node) = (4 * weights.lose_host, 2 * weights.remove_node);
        // Nothing cools while a keeper is silent, so no fault may go on all the time.
        (weights.reopen, weights.late_maps) = (weights.reopen.min(8), weights.late_maps.min(8));
        weights.snapshot = (3 * weights.snapshot).min(120);
        weights.lull = 2 + random.below(5);
        weights.mute_keepers = random.below(4);
        weights.read_burst = if self.cold.is_some_and(|cold| cold.is_tiered) { 8 } else { 0 };
        weights.scrub = random.below(4);
        weights.replace_keeper = [0, 10, 60][random.index(3)];
        if weights.damage == 0 && random.chance(50) {
            weights.wipe = 5 + random.below(20);
        }
    }
}
