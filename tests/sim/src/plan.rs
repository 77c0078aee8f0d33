//! The plan of one run: its cluster, its load, and the frequency of each kind of fault.
//!
//! A plan is a pure function of the seed. New random draws go to the end of `Plan::of`:
//! a draw in the middle would change the runs of all seeds.

mod cold;
pub mod lasting;

use xsan_control_core::timing::DOWN_OUT_MIN;
use xsan_dataplane::testing::Random;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::MapVersion;
use xsan_formats::map::Durability;
use xsan_formats::policy::Compression;

pub const US: u64 = 1_000;
pub const MS: u64 = 1_000_000;
pub const SECOND: u64 = 1_000_000_000;

/// These seeds pack. No lower one does, so that their runs stay the same.
pub const PACKING_SEEDS: std::ops::Range<u64> = 2_000_000..3_000_000;
/// These seeds have cold data, and most of them pack.
pub const COLD_SEEDS: std::ops::Range<u64> = 3_000_000..4_000_000;
/// The seeds of the liveness mode.
pub const LASTING_SEEDS: std::ops::Range<u64> = 4_000_000..5_000_000;
/// In these seeds, pools get more groups and fewer. A third of them has cold data.
pub const GROWING_SEEDS: std::ops::Range<u64> = 5_000_000..6_000_000;
/// In these seeds, each host is an NVMe host, whose path to its own gateway ends and begins again.
pub const PATH_SEEDS: std::ops::Range<u64> = 6_000_000..7_000_000;
/// In these seeds, devices fail often, and return to their running processes. A third of them has cold data.
pub const RETURN_SEEDS: std::ops::Range<u64> = 7_000_000..8_000_000;
/// In these seeds, the volume or its clone leaves their family. A third of them has cold data.
pub const LEAVING_SEEDS: std::ops::Range<u64> = 8_000_000..9_000_000;
/// In these seeds, snapshots of single pages come and go all the time, and stores interleave their units.
pub const AGED_SEEDS: std::ops::Range<u64> = 9_000_000..10_000_000;
/// In these seeds, devices hang for seconds, and each read is first tried at any member.
pub const HANGING_SEEDS: std::ops::Range<u64> = 10_000_000..11_000_000;

/// The shortest down-out interval that an operator may set.
pub const OUT_MIN: u64 = DOWN_OUT_MIN.as_nanos() as u64;
/// Clock drift of one host in either direction. Two hosts then differ by 500 ppm, which leases tolerate.
const DRIFT_PPM_MAX: u64 = 250;
/// A bit more than two units, so that ranges cross units.
const PAGES_USED: u16 = 36;
const DEVICE_BYTES: u64 = 64 << 20;
/// Size of a device that holds 32 blocks beside its journal.
const DEVICE_BYTES_FULL: u64 = 34 << 20;
/// Blocks that clients can store on such a device. The store reserves the other four.
const BLOCKS_PER_DEVICE_FULL: u32 = 28;

#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    /// The feature level of the cluster. A newer one may change the course of a seed.
    pub level: FeatureLevel,
    pub nodes: usize,
    pub replica_count: u8,
    pub group_count: u16,
    pub clients: usize,
    /// Additional clients that only read one page of a block that their own host serves.
    /// They detect a member that still serves reads after it was cut off and replaced.
    pub readers: usize,
    /// Operations that one client keeps in flight.
    pub depth: usize,
    /// Blocks that clients use. A small number makes operations overlap.
    pub blocks: u32,
    /// Pages of each block that clients use.
    pub pages_used: u16,
    /// Whether each host has a cache device.
    pub cached: bool,
    /// A bit for each host whose journal is on a device without a volatile cache.
    pub write_through: u8,
    /// Size of each host's capacity device. In some runs it is too small for all writes.
    pub device_bytes: u64,
    /// Whether the hosts together have just enough space for all blocks, and too little without one host.
    pub tight: bool,
    /// In runs whose volume moves between two and three replicas in nearly full stores: the fill limit in percent.
    pub crowded: Option<u8>,
    /// Whether the volume has the durability `every-write`.
    pub every_write: bool,
    /// Whether some writes have the FUA flag. An FUA write flushes the whole journal of each member.
    pub fua: bool,
    /// Virtual time with faults in each part of the run.
    pub part_ns: u64,
    /// Number of parts. Between two parts all hosts lose power, or all processes are killed.
    pub parts: u32,
    /// Mean time between faults.
    pub fault_interval_ns: u64,
    /// Mean pause of a client between two operations.
    pub think_ns: u64,
    pub network_ns: u64,
    pub device_ns: u64,
    /// The capacity device is this many times slower than the cache device.
    pub capacity_factor: u64,
    pub drift_ppm: u64,
    /// Whether the operator has enabled the demotion of slow nodes.
    pub demotes: bool,
    pub blackout_at: BlackoutAt,
    /// Extra delay of lease grants.
    pub grant_delay_ns: u64,
    /// Maximum extra delay of a commit in the control plane.
    pub commit_delay_ns: u64,
    /// The `down-out-interval`: a host that is down for longer gets its replicas rebuilt on other hosts.
    pub down_out_ns: u64,
    /// Whether hosts open the volume, and can lose the right to use it.
    pub opens: bool,
    /// Whether the clients mostly use one host, whose gateway then flushes only its dirty groups.
    pub one_gateway: bool,
    /// Whether the volume has the locality `home`, and follows its writers after a second.
    pub has_home: bool,
    /// Relative frequency of each kind of fault.
    pub weights: Weights,
    /// `None`: all data stays in the replicas.
    pub cold: Option<cold::Cold>,
    pub lasting: Option<lasting::Lasting>,
}

/// The moment at which all hosts go down between two parts of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlackoutAt {
    AnyTime,
    /// Right after the cluster answered a flush or a durable write.
    DurableAnswer,
    /// While a store moves data from its journal to the capacity device.
    Destage,
    /// While a store writes the checkpoint that frees journal space.
    Checkpoint,
    /// When a new member acts alone because all other members were killed.
    SoleMember,
    /// Right after a client learned that a block is in another pool now.
    BlockMoved,
}

impl BlackoutAt {
    /// The name in `FAULTS` under which this moment is counted.
    pub const fn name(self) -> &'static str {
        match self {
            Self::AnyTime => "at any time",
            Self::DurableAnswer => "all hosts down right after a durable answer",
            Self::Destage => "all hosts down during destage",
            Self::Checkpoint => "all hosts down at a checkpoint",
            Self::SoleMember => "all hosts down while a new member acts alone",
            Self::BlockMoved => "all hosts down right after a block has moved",
        }
    }
}

/// Relative frequency of each kind of fault.
#[derive(Clone, Copy, Debug, Default)]
pub struct Weights {
    pub kill_data: u64,
    pub kill_control: u64,
    pub kill_host: u64,
    pub lose_power: u64,
    pub pause: u64,
    pub reset: u64,
    pub partition: u64,
    pub one_way: u64,
    pub takeover: u64,
    pub newcomer: u64,
    pub heal: u64,
    pub slow: u64,
    pub fail_device: u64,
    pub fail_flush: u64,
    pub damage: u64,
    pub add_node: u64,
    pub late_maps: u64,
    pub long_outage: u64,
    pub maintenance: u64,
    pub remove_node: u64,
    pub lose_host: u64,
    pub snapshot: u64,
    pub reopen: u64,
    pub move_data: u64,
    pub change_group_count: u64,
    pub drop_member: u64,
    pub lull: u64,
    pub mute_keepers: u64,
    pub scrub: u64,
    pub replace_keeper: u64,
    pub wipe: u64,
    pub read_burst: u64,
}

impl Plan {
    /// Whether data processes register and serve their clients before their stores are open.
    pub const fn opens_stores_slowly(&self) -> bool {
        self.seed % 5 >= 3
    }

    /// Whether a second gateway often writes beside the one that had the volume alone.
    pub const fn hops_often(&self) -> bool {
        self.one_gateway && self.seed.is_multiple_of(2)
    }

    /// Whether the stores pack units and have a read cache. Every other host then encrypts, and discards or reads ahead.
    pub const fn packs(&self) -> bool {
        self.seed >= PACKING_SEEDS.start
            && (self.seed < PACKING_SEEDS.end || self.seed % 11 >= 2)
            && self.lasting.is_none()
            && !self.is_aged()
    }

    /// Whether each flush of a group is compared with its members' devices. That takes time, and changes no run.
    pub const fn watches_flushes(&self) -> bool {
        matches!(self.blackout_at, BlackoutAt::DurableAnswer) && !self.every_write && self.cold.is_none()
    }

    pub const fn is_aged(&self) -> bool {
        self.seed >= AGED_SEEDS.start && self.seed < AGED_SEEDS.end
    }

    /// The journalled pages with which the store of a host starts a destage cycle.
    ///
    /// Clients write few pages, so small values let destage run between their writes.
    /// In two of three runs, destage falls behind as on a slow device, and journals fill.
    pub const fn cycle_pages(&self, host: usize) -> u64 {
        if self.is_aged() {
            [2, 4, 16][host % 3]
        } else if self.seed % 3 == 1 {
            [16, 64, 512][host % 3]
        } else {
            1 << 40
        }
    }

    /// The memory for checksums of a host whose store also opens from its summary. `None`: they all stay in memory.
    pub const fn checksum_bytes(&self, host: usize) -> Option<u64> {
        if self.seed % 5 < 2 { Some([0, 512, 4096][(host + self.seed as usize / 5) % 3]) } else { None }
    }

    /// The feature level in a map, as the data processes see it.
    ///
    /// Some runs with snapshots copy whole units, as before level 6: throughout, or until an upgrade.
    pub const fn level_of_data_plane(&self, map: MapVersion) -> FeatureLevel {
        let is_old = self.seed % 8 == 3 || self.seed % 8 == 7 && map.0 < 60;
        if is_old
            && !self.has_leaving_clones()
            && !self.is_aged()
            && self.weights.snapshot > 0
            && self.cold.is_none()
            && self.lasting.is_none()
            && !self.is_short_of_space()
        {
            FeatureLevel::FIFTH
        } else {
            self.level
        }
    }

    pub const fn has_leaving_clones(&self) -> bool {
        self.seed >= LEAVING_SEEDS.start && self.seed < LEAVING_SEEDS.end
    }

    pub const fn compression(&self) -> Compression {
        [Compression::Lz4, Compression::Zstd][self.seed as usize / 3 % 2]
    }

    pub const fn pack_after_ns(&self) -> u64 {
        [MS, 20 * MS, 400 * MS][self.seed as usize / 7 % if self.is_aged() { 2 } else { 3 }]
    }

    pub const fn durability(&self) -> Durability {
        if self.every_write { Durability::EveryWrite } else { Durability::OnFlush }
    }

    /// Whether the hosts run out of space, so that clients must free some.
    pub fn is_full(&self) -> bool {
        self.device_bytes == DEVICE_BYTES_FULL && !self.tight && self.crowded.is_none()
    }

    /// Whether stores have memory for payloads. Without it, destage reads the journal and meets its damage.
    pub fn keeps_payloads(&self) -> bool {
        self.weights.damage == 0 || self.seed % 7 < 5
    }

    /// Whether a store may refuse data.
    pub const fn is_short_of_space(&self) -> bool {
        self.device_bytes == DEVICE_BYTES_FULL
    }

    pub fn of(seed: u64) -> Self {
        let mut random = Random::new(seed);
        if PATH_SEEDS.contains(&seed) {
            let suits =
                |plan: &Self| !plan.one_gateway && !plan.is_short_of_space() && plan.weights.snapshot == 0;
            let mut plan =
                std::iter::repeat_with(|| Self::draw(seed, &mut random)).find(suits).expect("it never ends");
            (plan.opens, plan.has_home, plan.weights.reopen) = (true, false, 40 + random.below(80));
            // Its host could not move to another gateway, so a node could never leave.
            plan.weights.remove_node = 0;
            // Only a reader with a replica on its own host can overtake a late write.
            (plan.readers, plan.blocks) = (plan.nodes, 1 + random.below(2) as u32);
            (plan.parts, plan.think_ns) = (plan.parts.min(3), plan.think_ns.max(4 * MS));
            return plan;
        }
        if HANGING_SEEDS.contains(&seed) {
            let suits = |plan: &Self| plan.weights.slow > 0 && !plan.is_short_of_space() && plan.blocks < 10;
            let mut plan =
                std::iter::repeat_with(|| Self::draw(seed, &mut random)).find(suits).expect("it never ends");
            (plan.weights.slow, plan.parts) = (plan.weights.slow.max(30), plan.parts.min(2));
            (plan.part_ns, plan.think_ns) = (plan.part_ns.max(8 * SECOND), plan.think_ns.max(20 * MS));
            plan.fault_interval_ns = plan.fault_interval_ns.max(600 * MS);
            return plan;
        }
        if AGED_SEEDS.contains(&seed) {
            let suits = |plan: &Self| plan.weights.snapshot >= 300 && !plan.is_short_of_space();
            let mut plan =
                std::iter::repeat_with(|| Self::draw(seed, &mut random)).find(suits).expect("it never ends");
            // A unit stays partial only if few writes come between two snapshots.
            (plan.blocks, plan.depth, plan.clients) = (1 + random.below(2) as u32, 1, plan.clients.min(2));
            (plan.think_ns, plan.fault_interval_ns) = ((2 + random.below(6)) * MS, 10 * MS);
            (plan.part_ns, plan.weights.snapshot) = (plan.part_ns.min(3 * SECOND), 1000);
            return plan;
        }
        if RETURN_SEEDS.contains(&seed) {
            let suits = |plan: &Self| {
                plan.weights.fail_device > 1
                    && !plan.is_short_of_space()
                    && plan.blocks < 10
                    && plan.weights.drop_member == 0
            };
            let mut plan =
                std::iter::repeat_with(|| Self::draw(seed, &mut random)).find(suits).expect("it never ends");
            (plan.weights.fail_device, plan.weights.fail_flush) = (100, 40);
            if (seed / 3).is_multiple_of(3) {
                plan.cool(&mut random);
            }
            return plan;
        }
        if LEAVING_SEEDS.contains(&seed) {
            let suits = |plan: &Self| {
                plan.weights.snapshot > 0 && plan.weights.move_data > 0 && plan.crowded.is_none()
            };
            let mut plan =
                std::iter::repeat_with(|| Self::draw(seed, &mut random)).find(suits).expect("it never ends");
            // A clone needs a snapshot that was read completely.
            (plan.weights.snapshot, plan.weights.move_data, plan.fault_interval_ns) = (300, 100, 20 * MS);
            (plan.parts, plan.part_ns) = (plan.parts.min(3), plan.part_ns.clamp(SECOND, 3 * SECOND));
            if (seed / 3).is_multiple_of(3) {
                plan.cool(&mut random);
            }
            return plan;
        }
        if !GROWING_SEEDS.contains(&seed) {
            return Self::draw(seed, &mut random);
        }
        // Meanwhile the data takes space in two pools.
        let has_room =
            |plan: &Self| !plan.is_short_of_space() && plan.blocks < 10 && plan.weights.drop_member == 0;
        let mut plan =
            std::iter::repeat_with(|| Self::draw(seed, &mut random)).find(has_room).expect("it never ends");
        plan.weights.change_group_count = 10 + random.below(30);
        // The leader begins no move while a replica is missing.
        (plan.parts, plan.part_ns) = (plan.parts.min(3), plan.part_ns.max(4 * SECOND));
        (plan.think_ns, plan.fault_interval_ns) =
            (plan.think_ns.max(10 * MS), plan.fault_interval_ns.max(150 * MS));
        if (seed / 3).is_multiple_of(3) {
            plan.cool(&mut random);
        }
        plan
    }

    fn draw(seed: u64, random: &mut Random) -> Self {
        let mut sometimes =
            |percent: u64, weight: u64| if random.chance(percent) { 1 + random.below(weight) } else { 0 };
        // A run never has both bit rot and power loss.
        // Together they can destroy the last good copy of a page.
        let rot = sometimes(35, 6);
        let weights = Weights {
            kill_data: sometimes(80, 10),
            kill_control: sometimes(60, 6),
            kill_host: sometimes(60, 6),
            lose_power: if rot == 0 { sometimes(60, 6) } else { 0 },
            pause: sometimes(50, 6),
            reset: sometimes(70, 10),
            partition: sometimes(50, 6),
            one_way: sometimes(40, 6),
            takeover: 0,
            newcomer: 0,
            heal: 6,
            slow: sometimes(40, 4),
            fail_device: if rot == 0 { sometimes(20, 2) } else { 0 },
            fail_flush: if rot == 0 { sometimes(20, 2) } else { 0 },
            damage: rot,
            add_node: sometimes(20, 2),
            late_maps: sometimes(30, 4),
            ..Weights::default()
        };
        let full = random.chance(8);
        let nodes = [3, 3, 3, 4, 5, 6][random.index(6)];
        let grant_delay_ns = if random.chance(25) { 100 * MS + random.below(700 * MS) } else { 0 };
        // A calm run has few writes and long partitions.
        // Frames of an old primary then arrive between the takeover and the first write of the new primary.
        let calm = !full && random.chance(10);
        // A heavy run writes so much that the journals fill up.
        let heavy = !full && !calm && random.chance(12);
        // A short run has many short parts, so it has many blackouts.
        // Only a power loss of all hosts shows which writes a flush covered.
        let short = !heavy && !calm && random.chance(40);
        let cached = !full && random.chance(if heavy { 75 } else { 25 });
        let mut weights = weights;
        if grant_delay_ns > 0 || calm {
            // Only a partition reveals a primary that overestimates its lease.
            weights.partition += 5;
        }
        if calm {
            weights.heal += 10;
        }
        if heavy {
            weights.slow += 5;
        }
        let mut plan = Self {
            level: FeatureLevel::HIGHEST,
            seed,
            nodes,
            replica_count: if random.chance(75) { 3 } else { 2 },
            group_count: if calm { 8 } else { 1 << random.below(4) },
            clients: if heavy { 4 } else { 1 + random.index(4) },
            readers: random.index(4) + if grant_delay_ns > 0 { 2 } else { 0 },
            depth: if heavy { 16 } else { 1 + random.index(8) },
            blocks: if full || heavy { 30 + random.below(20) as u32 } else { 1 + random.below(6) as u32 },
            cached,
            // In some runs every host has such a device, and in as many runs only some hosts.
            write_through: match seed % 16 {
                0 => u8::MAX,
                8 => (seed / 16) as u8 | 1 << (seed / 16 % 3),
                _ => 0,
            },
            device_bytes: if full { DEVICE_BYTES_FULL } else { DEVICE_BYTES },
            tight: false,
            crowded: None,
            every_write: random.chance(15),
            fua: true,
            part_ns: match (short, random.chance(50)) {
                _ if calm => (10 + random.below(20)) * SECOND,
                // This is long enough for a slow learner to fall far behind.
                (_, true) if heavy => (2 + random.below(3)) * SECOND,
                (_, false) if heavy || short => 100 * MS + random.below(700 * MS),
                (true, _) => 2 * MS + random.below(50 * MS),
                (false, _) => (1 + random.below(5)) * SECOND,
            },
            parts: if short { 5 + random.below(8) as u32 } else { 1 + random.below(3) as u32 },
            fault_interval_ns: if calm {
                2 * SECOND
            } else {
                [30 * MS, 150 * MS, 600 * MS, 2 * SECOND][random.index(4)]
            },
            think_ns: match random.index(5) {
                _ if calm => SECOND,
                _ if heavy => 0,
                index => [0, 100 * US, 2 * MS, 10 * MS, 200 * MS][index],
            },
            network_ns: [10 * US, 50 * US, 500 * US][random.index(3)],
            device_ns: [15 * US, 80 * US, 1000 * US][random.index(3)],
            capacity_factor: if cached && random.chance(50) { 20 } else { 1 },
            drift_ppm: if random.chance(50) { random.below(DRIFT_PPM_MAX + 1) } else { 0 },
            weights,
            demotes: random.chance(50),
            blackout_at: match random.index(5) {
                _ if heavy && random.chance(70) => BlackoutAt::Checkpoint,
                0 => BlackoutAt::AnyTime,
                1 | 2 => BlackoutAt::DurableAnswer,
                3 => BlackoutAt::Destage,
                _ => BlackoutAt::Checkpoint,
            },
            grant_delay_ns,
            commit_delay_ns: 0,
            down_out_ns: 600 * SECOND,
            opens: false,
            one_gateway: false,
            has_home: false,
            pages_used: PAGES_USED,
            cold: None,
            lasting: None,
        };
        if plan.replica_count < 3 && rot > 0 {
            // With two replicas a rotten page could be the only copy, so the run gets power loss instead.
            let other = Weights { damage: 0, lose_power: rot, fail_device: 1, fail_flush: 1, ..plan.weights };
            plan.weights = other;
        }
        // These draws come last, so that the runs of all other seeds stay the same.
        if random.chance(if calm { 60 } else { 25 }) {
            plan.weights.takeover = 5 + random.below(15);
            plan.commit_delay_ns = if random.chance(50) { 400 * MS } else { 0 };
        }
        if plan.weights.damage == 0 && random.chance(20) {
            plan.weights.newcomer = 1 + random.below(10);
        }
        // Only for two replicas: of three members, one continues alone only after ten seconds.
        if plan.weights.damage == 0 && plan.replica_count == 2 && random.chance(40) {
            plan.blackout_at = BlackoutAt::SoleMember;
            plan.parts = plan.parts.max(2);
            // Most of these runs have no FUA writes, so only the promotion flushes the new member's data.
            plan.fua = random.chance(30);
            plan.every_write &= plan.fua;
            plan.commit_delay_ns = if random.chance(70) { 50 * MS } else { plan.commit_delay_ns };
        }
        if random.chance(15) {
            plan.weights.maintenance = 1 + random.below(6);
        }
        // A spare host allows the cluster to rebuild replicas elsewhere.
        let spare = random.chance(20) && !full && !heavy;
        if spare {
            plan.nodes = plan.nodes.max(usize::from(plan.replica_count) + 1);
            match random.below(3) {
                0 if plan.weights.damage == 0 => plan.weights.lose_host = 1 + random.below(4),
                1 => plan.weights.remove_node = 4 + random.below(8),
                _ => {}
            }
        }
        if spare && !short && random.chance(60) {
            plan.down_out_ns = OUT_MIN;
            plan.part_ns += 2 * OUT_MIN;
            plan.parts = plan.parts.min(2);
            plan.weights.long_outage = 4 + random.below(8);
        }
        let may_be_tight = !full && !heavy && !calm && plan.weights.damage == 0;
        if may_be_tight && random.chance(15) {
            plan.tighten(random);
        }
        // Snapshots need space for the data that has changed since.
        if !full && !heavy && !plan.tight && random.chance(35) {
            plan.weights.snapshot = 10 + random.below(30);
            if random.one_in(2) {
                // Many snapshots of few blocks, which clients change all the time.
                (plan.fault_interval_ns, plan.blocks) = (5 * MS, 1 + random.below(2) as u32);
                plan.weights.snapshot = 300;
            }
        }
        // A node that leaves the cluster would have to close the volume first.
        if !full && !plan.tight && plan.weights.remove_node == 0 && random.chance(35) {
            plan.opens = true;
            plan.weights.reopen = 5 + random.below(30);
            if random.one_in(3) && !short {
                // Gateways that are paused for longer than a lease, without a replica of some groups.
                // The epoch of these groups stays, so only the fence ends late requests.
                plan.nodes = plan.nodes.max(usize::from(plan.replica_count) + 1);
                plan.part_ns = plan.part_ns.max(10 * SECOND);
                (plan.fault_interval_ns, plan.blocks) = (600 * MS, 1 + random.below(2) as u32);
                (plan.weights.reopen, plan.weights.late_maps) = (300, 100);
            }
        }
        // Meanwhile the data takes space in two pools.
        if !full && !heavy && !plan.tight && random.chance(30) {
            plan.weights.move_data = 5 + random.below(30);
            if random.one_in(2) && plan.blackout_at != BlackoutAt::SoleMember {
                plan.blackout_at = BlackoutAt::BlockMoved;
                (plan.parts, plan.every_write) = (plan.parts.max(3), false);
                plan.weights.late_maps = 100;
                // Some groups of the two pools then have no common host. A flush of one does not help the other.
                plan.nodes = plan.nodes.max(2 * usize::from(plan.replica_count));
            }
        }
        if !full && !heavy && !calm && !plan.tight && random.chance(7) {
            plan.crowd(random);
        }
        let is_plain = !full && !plan.tight && plan.crowded.is_none() && plan.weights.remove_node == 0;
        if is_plain && plan.weights.snapshot == 0 && plan.weights.damage == 0 && random.chance(25) {
            plan.gather(random);
        }
        if is_plain && !heavy && seed % 25 == 2 {
            plan.drop_members();
        }
        plan.has_home = plan.opens && seed.is_multiple_of(5);
        if COLD_SEEDS.contains(&seed) {
            plan.cool(random);
        } else if LASTING_SEEDS.contains(&seed) {
            plan.make_lasting(random);
        }
        plan
    }

    /// Lets the clients use one gateway, and tests its flushes with many power failures.
    fn gather(&mut self, random: &mut Random) {
        (self.one_gateway, self.opens, self.every_write, self.fua) = (true, true, false, random.chance(30));
        (self.blackout_at, self.parts) = (BlackoutAt::DurableAnswer, 4 + random.below(5) as u32);
        (self.part_ns, self.think_ns) = (500 * MS + random.below(2 * SECOND), (2 + random.below(30)) * MS);
        // A flush of one group then often leaves out all hosts of another.
        (self.nodes, self.group_count) = (self.nodes.max(2 * usize::from(self.replica_count)), 8);
        (self.clients, self.readers, self.depth, self.blocks) = (2, 0, 2, 2 + random.below(5) as u32);
        (self.weights.reopen, self.weights.late_maps) = (0, 10);
    }

    /// Lets readers on all hosts watch few pages, while primaries drop members that do not know it.
    fn drop_members(&mut self) {
        (self.nodes, self.replica_count, self.group_count, self.blocks) = (3, 3, 1, 1);
        (self.clients, self.readers, self.depth, self.think_ns) = (3, 6, 1, 20 * MS);
        (self.part_ns, self.parts, self.fault_interval_ns) = (20 * SECOND, 1, 300 * MS);
        (self.opens, self.one_gateway, self.grant_delay_ns) = (false, false, 0);
        self.blackout_at = BlackoutAt::AnyTime;
        self.weights = Weights { drop_member: 10, heal: 4, reset: 1, ..Weights::default() };
    }

    /// Makes the stores so small that three replicas of all blocks reach the fill limit, or exceed it.
    fn crowd(&mut self, random: &mut Random) {
        self.crowded = Some([60, 75, 90][random.index(3)]);
        (self.device_bytes, self.cached) = (DEVICE_BYTES_FULL, false);
        (self.nodes, self.replica_count, self.group_count) = (3, 2, 16);
        self.blocks = 18 + random.below(8) as u32;
        (self.down_out_ns, self.part_ns, self.parts) =
            (600 * SECOND, (8 + random.below(12)) * SECOND, 1 + random.below(2) as u32);
        (self.fault_interval_ns, self.blackout_at) = (SECOND, BlackoutAt::AnyTime);
        (self.clients, self.readers, self.depth, self.think_ns) = (2, 0, 1, 100 * MS);
        (self.demotes, self.opens) = (false, false);
        self.weights = Weights {
            move_data: 8,
            kill_data: 2,
            kill_control: 1,
            reset: 2,
            late_maps: 2,
            heal: 2,
            ..Weights::default()
        };
    }

    /// Makes the stores small and nearly full.
    /// If a host is missing, the other hosts then lack the space for its replicas.
    fn tighten(&mut self, random: &mut Random) {
        self.tight = true;
        (self.device_bytes, self.cached) = (DEVICE_BYTES_FULL, false);
        self.replica_count = 2 + random.below(2) as u8;
        self.nodes = usize::from(self.replica_count) + 1 + random.index(2);
        self.group_count = 32;
        let percent = 65 + random.below(15) as u32;
        self.blocks =
            BLOCKS_PER_DEVICE_FULL * self.nodes as u32 * percent / 100 / u32::from(self.replica_count);
        (self.down_out_ns, self.part_ns, self.parts) = (OUT_MIN, (4 + random.below(6)) * OUT_MIN, 1);
        self.fault_interval_ns = 2 * SECOND;
        // Such a run is about copying replicas, so it has few clients.
        (self.clients, self.readers, self.depth, self.think_ns) = (2, 0, 1, 400 * MS);
        self.demotes = false;
        self.weights = Weights {
            long_outage: 8,
            add_node: random.below(4),
            kill_data: 2,
            reset: 2,
            heal: 2,
            ..Weights::default()
        };
    }
}
