//! Random operations on a lineage of volumes, snapshots and clones, compared with a model while nodes fail.
//!
//! The simulator has one volume and one clone. This test adds deep trees, rollbacks, sizes and `volume diff`.
//! `XSAN_SEED` chooses other operations.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::Value;
use xsan_protocol::error::Code;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::load::nbd::Client;
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

const STEPS: usize = 500;
const MEMBERS_MAX: usize = 12;
const NODES: usize = 3;
const SECTOR: usize = 512;
const PAGE: usize = 4096;
const UNIT: usize = 64 << 10;
const BLOCK: usize = 4 << 20;
/// The parts that clients use. They are small, so that layers overlap. The volumes end in the last one.
const USED: [Range<usize>; 3] = [0..4 * UNIT, BLOCK - 2 * UNIT..BLOCK + 2 * UNIT, 2 * BLOCK..SIZE_MAX];
const SIZE_MAX: usize = 2 * BLOCK + 4 * UNIT;
/// Refusals that end by themselves.
const TEMPORARY: [Code; 3] = [Code::VolumeAttached, Code::VolumeMoving, Code::SnapshotLate];

/// The model of a volume or snapshot.
#[derive(Clone)]
struct Member {
    /// Always `SIZE_MAX` bytes, because a volume that shrinks and grows again shows its old data.
    bytes: Vec<u8>,
    size: usize,
    cloned_from: Option<String>,
}

struct Lineage {
    cluster: Cluster,
    random: Random,
    members: BTreeMap<String, Member>,
    /// Connections stay open, so that they outlive snapshots and moves. Each has the index of its gateway.
    clients: BTreeMap<String, (usize, Client)>,
    dead: Option<usize>,
}

fn volume_of(name: &str) -> &str {
    name.split('@').next().unwrap()
}

impl Lineage {
    fn pick(&mut self, is_wanted: impl Fn(&str) -> bool) -> Option<String> {
        let names: Vec<&String> = self.members.keys().filter(|name| is_wanted(name)).collect();
        (!names.is_empty()).then(|| names[self.random.index(names.len())].clone())
    }

    fn run(&self, line: &str) -> Value {
        println!("{line}");
        let arguments: Vec<&str> = ["--json"].into_iter().chain(line.split(' ')).collect();
        let answer = until(line, RESYNC_DEADLINE, || {
            let answer = self.cluster.cli(&arguments)?;
            let is_temporary = |code: &Code| answer.stderr.contains(code.name());
            Ok(if TEMPORARY.iter().any(is_temporary) {
                Look::NotYet(answer.stderr)
            } else {
                Look::Done(answer)
            })
        });
        serde_json::from_str(&answer.unwrap().succeeded().unwrap().stdout).unwrap()
    }

    fn client(&mut self, name: &str) -> &mut Client {
        let gateways: Vec<usize> = (0..NODES).filter(|index| self.dead != Some(*index)).collect();
        let gateway = gateways[self.random.index(gateways.len())];
        let connect = || (gateway, self.cluster.connect(gateway, name).unwrap());
        &mut self.clients.entry(name.to_owned()).or_insert_with(connect).1
    }

    fn close(&mut self, name: &str) {
        self.clients.remove(name);
        if self.dead.is_some() {
            self.run(&format!("volume takeover {name}"));
        }
    }

    fn change(&mut self, volume: &str) {
        let part = &USED[self.random.index(USED.len())];
        let step = [SECTOR, PAGE, UNIT][self.random.index(3)];
        let end = part.end.min(self.members[volume].size);
        let start = part.start + step * self.random.index((end - part.start).div_ceil(step));
        let end = end.min(start + step * (1 + self.random.index(3)));
        let (mut bytes, kind) = (vec![0; end - start], self.random.index(4));
        println!("{} {volume} {start}..{end}", ["trim", "zero", "write", "write"][kind]);
        match kind {
            // A trim is only a hint for parts of a page.
            0 if (start | end).is_multiple_of(PAGE) => {
                self.client(volume).trim(start as u64, bytes.len() as u32)
            }
            0 | 1 => self.client(volume).write_zeroes(start as u64, bytes.len() as u32),
            _ => {
                self.random.fill(&mut bytes);
                self.client(volume).write(start as u64, &bytes)
            }
        }
        .unwrap();
        self.members.get_mut(volume).unwrap().bytes[start..end].copy_from_slice(&bytes);
    }

    fn check_content(&mut self, name: &str) {
        for part in USED {
            let mut read = vec![0; part.end.min(self.members[name].size) - part.start];
            self.client(name).read(part.start as u64, &mut read).unwrap();
            let wrong = read.iter().zip(&self.members[name].bytes[part.start..]).position(|(a, b)| a != b);
            assert_eq!(wrong.map(|at| part.start + at), None, "first wrong byte of {name}");
        }
    }

    /// Applies the listed changes to the snapshot, as an incremental backup does. That must give the volume.
    fn check_diff(&self, snapshot: &str) {
        let volume = volume_of(snapshot);
        let (old, new) = (&self.members[snapshot], &self.members[volume]);
        let mut copy = old.bytes[..old.size].to_vec();
        copy.resize(new.size, 0);
        for change in self.run(&format!("volume diff {volume} --from {snapshot}")).as_array().unwrap() {
            let [offset, length] = ["offset", "length"].map(|field| change[field].as_u64().unwrap() as usize);
            if change["content"] == "data" {
                copy[offset..][..length].copy_from_slice(&new.bytes[offset..][..length]);
            } else {
                copy[offset..][..length].fill(0);
            }
        }
        assert!(copy == new.bytes[..new.size], "the changes since {snapshot} do not give {volume}");
    }

    fn take_snapshots(&mut self, volumes: &[String], number: usize) {
        let mut names = Vec::new();
        for volume in volumes {
            let name = format!("{volume}@{number}");
            let member = Member { cloned_from: None, ..self.members[volume].clone() };
            if self.members.insert(name.clone(), member).is_none() {
                names.push(name);
            }
        }
        self.run(&format!("snapshot create {}", names.join(" ")));
    }

    fn clone_snapshot(&mut self, snapshot: &str, number: usize) {
        self.run(&format!("volume clone {snapshot} vm-{number}"));
        let member = Member { cloned_from: Some(snapshot.to_owned()), ..self.members[snapshot].clone() };
        self.members.insert(format!("vm-{number}"), member);
    }

    fn roll_back(&mut self, snapshot: &str) {
        let (volume, Member { bytes, size, .. }) = (volume_of(snapshot), self.members[snapshot].clone());
        self.close(volume);
        self.run(&format!("snapshot rollback --yes {snapshot}"));
        let member = self.members.get_mut(volume).unwrap();
        (member.bytes, member.size) = (bytes, size);
    }

    fn resize(&mut self, volume: &str) {
        let size = SIZE_MAX - SECTOR * self.random.index(USED[2].len() / SECTOR);
        self.close(volume);
        self.run(&format!("volume resize {volume} --size {size} --allow-shrink"));
        self.members.get_mut(volume).unwrap().size = size;
    }

    /// Deletes a member. Before that, deletes its snapshots and flattens its clones.
    fn delete(&mut self, name: &str) {
        while let Some(snapshot) = self.pick(|other| other != name && volume_of(other) == name) {
            self.delete(&snapshot);
        }
        let flatten = |(clone, member): (&String, &mut Member)| {
            member.cloned_from.take_if(|origin| origin == name).map(|_| format!("volume flatten {clone}"))
        };
        for line in self.members.iter_mut().filter_map(flatten).collect::<Vec<_>>() {
            self.run(&line);
        }
        self.close(name);
        self.run(&format!("{} delete --yes {name}", if name.contains('@') { "snapshot" } else { "volume" }));
        self.members.remove(name);
    }

    /// Ends the last fault, and starts the next one.
    fn fail(&mut self) {
        self.recover();
        let index = self.random.index(NODES);
        self.clients.retain(|_, (gateway, _)| *gateway != index);
        if self.random.index(2) == 0 {
            println!("kill the data process of node {index}");
            self.cluster.kill_data(index).unwrap();
        } else {
            println!("kill node {index}");
            self.cluster.kill_node(index).unwrap();
            self.dead = Some(index);
        }
    }

    fn recover(&mut self) {
        if let Some(index) = self.dead.take() {
            self.cluster.restart(index).unwrap();
        }
        self.cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    }

    fn step(&mut self, number: usize) {
        let volume = self.pick(|name| !name.contains('@')).unwrap();
        let other = self.pick(|name| !name.contains('@')).unwrap();
        let snapshot = self.pick(|name| name.contains('@'));
        let has_room = self.members.len() < MEMBERS_MAX;
        match (self.random.index(100), snapshot) {
            (0..10, _) if has_room => self.take_snapshots(&[volume], number),
            (10..12, _) if has_room => self.take_snapshots(&[volume, other], number),
            (12..16, Some(snapshot)) if has_room => self.clone_snapshot(&snapshot, number),
            (16..23, Some(snapshot)) => self.delete(&snapshot),
            (23..25, _) if volume != other => self.delete(&volume),
            (25..29, Some(snapshot)) => self.roll_back(&snapshot),
            (29..33, Some(snapshot)) => self.check_diff(&snapshot),
            (33..35, _) => self.resize(&volume),
            (35, _) => {
                self.recover();
                let policy = ["two", "default"][self.random.index(2)];
                self.run(&format!("volume set {volume} --policy {policy} --related"));
            }
            (36, _) => self.fail(),
            (37..50, Some(snapshot)) => self.check_content(&snapshot),
            (50..60, _) => self.check_content(&volume),
            _ => self.change(&volume),
        }
    }
}

#[test]
fn a_lineage_matches_its_model_and_leaves_no_data() {
    let seed = std::env::var("XSAN_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("XSAN_SEED={seed}");
    let first = Member { bytes: vec![0; SIZE_MAX], size: SIZE_MAX, cloned_from: None };
    let mut lineage = Lineage {
        cluster: Cluster::start(NODES).unwrap(),
        random: Random::new(seed),
        members: BTreeMap::from([("vm".to_owned(), first)]),
        clients: BTreeMap::new(),
        dead: None,
    };
    lineage.run("policy create two --replica-count 2");
    lineage.run(&format!("volume create --name vm --size {SIZE_MAX}"));
    (0..STEPS).for_each(|number| lineage.step(number));
    lineage.recover();
    lineage.cluster.scrub_deeply().unwrap();
    // The others must outlive each deletion.
    while let Some(name) = lineage.pick(|_| true) {
        for name in lineage.members.keys().cloned().collect::<Vec<_>>() {
            lineage.check_content(&name);
        }
        lineage.delete(&name);
    }
    lineage.cluster.wait_status("empty stores", RESYNC_DEADLINE, |status| status.used_bytes == 0).unwrap();
    assert_eq!(lineage.cluster.control().map().unwrap().layers, []);
    for node in lineage.cluster.nodes() {
        assert!(!node.log_text().unwrap().contains("panicked"), "{} has panicked", node.name);
    }
}
