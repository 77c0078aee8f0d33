//! Tests of counting, on a real store with a simulated device.

use xsan_formats::ids::{PoolId, VolumeHandle, VolumeId};
use xsan_formats::map::{ClusterMap, Move, MoveStage, Volume};
use xsan_formats::units::PageRange;

use super::*;
use crate::store::tests::rig::Rig;
use crate::testing::Random;

const GROUPS: [GroupId; 2] = [GroupId(3), GroupId(4)];
const LINEAGE: Lineage = Lineage(7);

/// Top layer, used units and freed units.
type Row = (u32, u64, u64);

struct Bench {
    rig: Rig,
    map: ClusterMap,
    lineages: Lineages,
    usage: Usage,
    led: Vec<GroupId>,
    now_ns: u64,
    slices: usize,
}

impl Bench {
    /// One volume without snapshots.
    fn new() -> Self {
        let (map, lineages, usage) = Default::default();
        let rig = Rig::new(1, false);
        let mut bench = Self { rig, map, lineages, usage, led: GROUPS.into(), now_ns: 1, slices: 0 };
        bench.set_tree(&[], &[0]);
        bench
    }

    /// - `parents`: the parent of each layer from layer 1 on.
    /// - `tops`: the top layer of each volume and snapshot.
    fn set_tree(&mut self, parents: &[u32], tops: &[u32]) {
        let layers =
            (1..).zip(parents).map(|(layer, parent)| ((LINEAGE, Layer(layer)), Some(Layer(*parent))));
        self.map.layers =
            layers.chain((!parents.is_empty()).then_some(((LINEAGE, Layer(0)), None))).collect();
        let volume = |(id, top): (u32, &u32)| {
            let (name, handle, top) = (id.to_string(), VolumeHandle(id), Layer(*top));
            (
                VolumeId(id),
                Volume { id: VolumeId(id), name, lineage: LINEAGE, handle, top, ..Volume::default() },
            )
        };
        self.map.volumes = (0..).zip(tops).map(volume).collect();
        self.use_map();
    }

    fn use_map(&mut self) {
        self.map.version = MapVersion(self.map.version.0 + 1);
        self.lineages.update(&self.map);
    }

    fn change(&mut self, (lineage, layer, index): (Lineage, u32, u32), pages: PageRange, content: u64) {
        let key = BlockKey { lineage, layer: Layer(layer), index: BlockIndex(index) };
        self.rig.write_through(GROUPS[index as usize % 2], key, pages, content);
    }

    /// Writes one page of a unit.
    fn write(&mut self, layer: u32, index: u32, unit: u8) {
        self.change((LINEAGE, layer, index), PageRange::new(PageRange::of_unit(unit).first, 1), 1);
    }

    /// Gives a unit a version without data, as a trim above a snapshot does.
    fn whiteout(&mut self, layer: u32, index: u32, unit: u8) {
        self.write(layer, index, unit);
        self.change((LINEAGE, layer, index), PageRange::new(PageRange::of_unit(unit).first, 1), 0);
    }

    fn slice(&mut self) -> Option<UsagePart> {
        self.now_ns += self.usage.wait_ns(self.now_ns).expect("work is left");
        self.slices += 1;
        let led = |group| self.led.contains(&group).then_some(&self.rig.store);
        self.usage.work(&self.lineages, &led, self.now_ns)
    }

    /// Returns the rows and the number of groups.
    fn ask(&mut self) -> (Vec<Row>, u32) {
        self.usage.on_request((5, UsageRequest::default()), self.led.iter().copied(), self.now_ns);
        self.slices = 0;
        let mut rows = Vec::new();
        loop {
            let Some(part) = self.slice() else { continue };
            assert!(part.layers.iter().all(|one| one.lineage == LINEAGE));
            let unit = UNIT_SIZE as u64;
            rows.extend(
                part.layers.iter().map(|one| (one.layer.0, one.used_bytes / unit, one.freed_bytes / unit)),
            );
            if let Some(groups) = part.groups {
                return (rows, groups);
            }
        }
    }
}

#[test]
fn a_volume_uses_its_units_until_they_are_trimmed() {
    let mut bench = Bench::new();
    assert_eq!(bench.ask(), (vec![], 2));
    [(0, 0), (0, 63), (1, 5)].into_iter().for_each(|(index, unit)| bench.write(0, index, unit));
    assert_eq!(bench.ask(), (vec![(0, 3, 3)], 2), "data in the journal counts");
    bench.rig.idle();
    bench.change((LINEAGE, 0, 0), PageRange::of_unit(63), 0);
    assert_eq!(bench.ask().0, [(0, 2, 2)], "a trim counts before its destage");
    bench.led.pop();
    assert_eq!(bench.ask(), (vec![(0, 1, 1)], 1), "another node leads the second group");
    bench.set_tree(&[], &[]);
    assert_eq!(bench.ask().0, [], "the volume is deleted");
    assert_eq!(bench.usage.wait_ns(bench.now_ns), None);
}

#[test]
fn snapshots_and_clones_free_only_units_that_no_other_reads() {
    let mut bench = Bench::new();
    (0..4).for_each(|unit| bench.write(0, 0, unit));
    bench.set_tree(&[0], &[0, 1]);
    assert_eq!(bench.ask().0, [(0, 4, 0), (1, 4, 0)]);
    bench.write(1, 0, 0);
    bench.write(1, 1, 0);
    bench.whiteout(1, 0, 1);
    assert_eq!(bench.ask().0, [(0, 4, 2), (1, 4, 2)]);
    bench.set_tree(&[0, 0], &[0, 1, 2]);
    bench.write(2, 0, 0);
    assert_eq!(bench.ask().0, [(0, 4, 1), (1, 4, 2), (2, 4, 1)], "a clone");
    bench.set_tree(&[0, 0], &[1, 2]);
    assert_eq!(bench.ask().0, [(1, 4, 2), (2, 4, 2)], "the snapshot is deleted, and its layer stays");
}

#[test]
fn random_trees_agree_with_a_search_of_each_view() {
    for seed in 0..20 {
        let (mut bench, mut random) = (Bench::new(), Random::new(seed));
        let parents: Vec<u32> = (1..8).map(|layer| random.below(layer) as u32).collect();
        let tops: Vec<u32> = (0..5).map(|_| random.below(8) as u32).collect();
        bench.set_tree(&parents, &tops);
        let mut has_data = BTreeMap::new();
        for _ in 0..30 {
            let (layer, index, unit) =
                (random.below(8) as u32, random.below(3) as u32, random.below(3) as u8);
            has_data.entry((layer, index, unit)).or_insert_with(|| {
                let is_data = random.below(4) > 0;
                (if is_data { Bench::write } else { Bench::whiteout })(&mut bench, layer, index, unit);
                is_data
            });
        }
        let read = |top: u32| -> Vec<(u32, u32, u8)> {
            let layers =
                || std::iter::successors(Some(top), |layer| Some(parents[layer.checked_sub(1)? as usize]));
            let find = |at: u8| {
                layers()
                    .map(|layer| (layer, u32::from(at / 3), at % 3))
                    .find(|key| has_data.contains_key(key))
            };
            (0..9).filter_map(find).filter(|key| has_data[key]).collect()
        };
        let is_alone =
            |key: &&(u32, u32, u8)| tops.iter().filter(|top| read(**top).contains(key)).count() == 1;
        let row =
            |top: &u32| (*top, read(*top).len() as u64, read(*top).iter().filter(is_alone).count() as u64);
        let rows: BTreeSet<Row> = tops.iter().map(row).filter(|(_, used, _)| *used > 0).collect();
        assert_eq!(bench.ask().0, Vec::from_iter(rows), "seed {seed}");
    }
}

#[test]
fn a_moved_block_counts_once_for_the_lineage_of_its_volume() {
    let mut bench = Bench::new();
    (0..2).for_each(|index| bench.write(0, index, 0));
    let to = Lineage(8);
    bench.map.moves.insert(
        LINEAGE,
        Move { to, pool: PoolId(2), stage: MoveStage::Copying, since: MapVersion(1), turns: 0, marks: None },
    );
    bench.use_map();
    bench.change((to, 0, 0), PageRange::new(0, 1), 1);
    bench.write(MOVED.0, 0, 0);
    assert_eq!(bench.ask().0, [(0, 1, 1), (0, 1, 1)]);
}

#[test]
fn many_layers_take_many_slices_and_are_not_counted_again() {
    let mut bench = Bench::new();
    bench.set_tree(&Vec::from_iter(0..300), &Vec::from_iter(0..=300));
    (0..=300).for_each(|layer| bench.write(layer, layer % 4, 0));
    let (rows, _) = bench.ask();
    assert_eq!((rows.len(), rows[0], rows[300]), (301, (0, 1, 0), (300, 4, 1)));
    assert!(bench.slices > 4, "{} slices", bench.slices);
    bench.use_map();
    assert_eq!((bench.ask().0, bench.slices), (rows, 2));
}

#[test]
fn after_much_work_a_request_gets_old_counts_and_counting_continues() {
    let mut bench = Bench::new();
    bench.write(0, 0, 0);
    bench.ask();
    bench.write(0, 0, 1);
    bench.usage.paid_ns = bench.now_ns + BURST_NS + REQUEST_WAIT_NS;
    assert_eq!((bench.ask(), bench.slices), ((vec![(0, 1, 1)], 2), 1));
    assert!(bench.slice().is_none());
    bench.now_ns += CHECK_AGE_MAX_NS;
    bench.usage.paid_ns = bench.now_ns + BURST_NS + REQUEST_WAIT_NS;
    assert_eq!(bench.ask(), (vec![(0, 2, 2)], 0), "the counts are too old to be called complete");
}

/// On a large store, a tenant passed its quota by all writes of one count.
#[test]
fn stored_bytes_follow_writes_and_trims_while_counting_pauses() {
    let (mut bench, mut random, mut units) = (Bench::new(), Random::new(5), BTreeSet::new());
    bench.rig.store.record_growth();
    bench.ask();
    for round in 0..200 {
        let (index, unit) = (random.below(4) as u32, random.below(4) as u8);
        if random.one_in(3) {
            bench.change((LINEAGE, 0, index), PageRange::of_unit(unit), 0);
            units.remove(&(index, unit));
        } else {
            bench.write(0, index, unit);
            units.insert((index, unit));
        }
        bench
            .rig
            .store
            .take_growth()
            .for_each(|(group, key, units)| bench.usage.on_growth(group, key, units));
        bench.usage.paid_ns = if round % 20 == 19 { 0 } else { bench.now_ns + 2 * BURST_NS };
        bench.usage.on_request((round, UsageRequest::default()), GROUPS.into_iter(), bench.now_ns);
        let part = std::iter::repeat_with(|| bench.slice()).flatten().next().expect("it never ends");
        assert_eq!(part.stored.iter().map(|one| one.bytes).sum::<u64>(), (units.len() * UNIT_SIZE) as u64);
    }
}

#[test]
fn counts_of_deleted_layers_end_without_a_request() {
    let mut bench = Bench::new();
    bench.write(0, 0, 0);
    bench.ask();
    bench.map.lineage_end = Lineage(u64::MAX);
    bench.use_map();
    for deleted in 1..1000 {
        let key = BlockKey { lineage: Lineage(LINEAGE.0 + deleted), layer: Layer(0), index: BlockIndex(0) };
        bench.usage.on_growth(GROUPS[0], key, 1);
        bench.usage.forget_deleted(&bench.lineages);
        assert!(bench.usage.totals.len() <= 2 && bench.usage.parts.len() <= 2);
    }
    assert_eq!(bench.ask().0, [(0, 1, 1)]);
}
