//! Plays the transcripts in `tests/scripts/*.txt` and compares the actions of node 1.
//!
//! Commands start at the margin of a transcript. The resulting actions are indented below them.
//! `tests/scripts/README.md` explains the commands.
//!
//! `UPDATE=1 cargo test -p xsan-dataplane --lib replication::tests::script` rewrites the indented lines.

mod words;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use words::{Words, content, filled, lost_pages, pages_of, place, show_entry, show_frame};
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{
    BootId, Epoch, GroupId, Incarnation, Layer, Lineage, MapVersion, NodeId, PoolId, ShardIndex, StoreId,
    VolumeHandle, VolumeId,
};
use xsan_formats::map::{ClusterMap, Durability, Group, Member, Pool, Volume};
use xsan_formats::units::{PAGE_SIZE, SECTOR_SIZE};

use super::model::ModelStore;
use super::pool;
use crate::net::frame::Frame;
use crate::replication::primary::Learner;
use crate::replication::{
    Action, GroupOperation, Origin, Replication, Reply, Request, RequestId, ScrubOrder, Urgency,
};
use crate::store::{Record, StoreError, StoreEvent, Withdrawn};

const OWN: NodeId = NodeId(1);
const STORE: StoreId = StoreId(1);
const MS: u64 = 1_000_000;

fn group_id() -> GroupId {
    GroupId::new(PoolId(1), 5)
}

/// Adds the volume of all requests, with a chain of layers up to `top`, and snapshots of some of them.
fn add_volume(map: &mut ClusterMap, top: u32, snapshots: &[u32]) {
    let lineage = Lineage(7);
    (map.lineage_end, map.layer_end) = (Lineage(8), Layer(100));
    map.layers.extend((0..=top).map(|layer| ((lineage, Layer(layer)), layer.checked_sub(1).map(Layer))));
    let views = snapshots.iter().map(|layer| (50 + layer, *layer, Some(VolumeId(0))));
    for (number, top, snapshot_of) in views.chain([(0, top, None)]) {
        let (id, name, handle, top) =
            (VolumeId(number), number.to_string(), VolumeHandle(number), Layer(top));
        let volume =
            Volume { id, name, lineage, handle, top, pool: PoolId(1), snapshot_of, ..Volume::default() };
        map.volumes.insert(id, volume);
    }
}

struct Script {
    replication: Replication,
    store: ModelStore,
    incarnation: u64,
    now_ns: u64,
    epoch: Epoch,
    map_version: u64,
    /// Names of the clients' requests, by number.
    names: Vec<String>,
    /// The last frame of each opcode to each node. An answer of that node refers to it.
    sent: BTreeMap<(NodeId, u8), Frame>,
    /// The transcript so far, with the actual actions.
    text: String,
    withdrawn: Vec<(GroupId, Withdrawn)>,
}

impl Script {
    fn new() -> Self {
        let mut replication = Replication::new(OWN, Incarnation(1), ShardIndex(0), pool());
        replication.add_store(STORE, Vec::new(), false);
        Self {
            replication,
            store: ModelStore::new(STORE),
            incarnation: 1,
            now_ns: MS,
            epoch: Epoch(0),
            map_version: 0,
            names: vec![String::new()],
            sent: BTreeMap::new(),
            text: String::new(),
            withdrawn: Vec::new(),
        }
    }

    fn add_line(&mut self, line: &str) {
        self.text.push_str("    ");
        self.text.push_str(line);
        self.text.push('\n');
    }

    fn call(&mut self, act: impl FnOnce(&mut Replication, &ModelStore, u64, &mut Vec<Action>)) {
        let mut out = Vec::new();
        act(&mut self.replication, &self.store, self.now_ns, &mut out);
        self.carry_out_all(out);
        self.replication.check_invariants();
    }

    fn carry_out_all(&mut self, out: Vec<Action>) {
        let mut refused = Vec::new();
        for action in out {
            let line = self.carry_out(action, &mut refused);
            self.add_line(&line);
        }
        if !self.withdrawn.is_empty() {
            let withdrawn = std::mem::take(&mut self.withdrawn);
            self.call(|replication, store, now_ns, out| {
                replication.on_withdrawn(withdrawn, store, now_ns, out);
            });
        }
        for (record, error) in refused {
            self.call(|replication, store, now_ns, out| {
                replication.on_append_refused(STORE, record, error, store, now_ns, out);
            });
        }
    }

    /// Carries out an action and returns its line in the transcript.
    fn carry_out(&mut self, action: Action, refused: &mut Vec<(Record, StoreError)>) -> String {
        match action {
            Action::Send { to, frame } => {
                let line = format!("to {to}: {}", show_frame(&frame));
                self.sent.insert((to, frame.header.opcode as u8), frame);
                line
            }
            Action::CancelSends { to, .. } => format!("unsend to {to}"),
            Action::Append { record, .. } => {
                let record = record.into_inner();
                let line = match &record {
                    Record::Entry(entry) => format!("journal {}", show_entry(entry)),
                    Record::Push { key, unit, version, as_of, lost, .. } => {
                        let lost = lost_pages(*lost);
                        format!(
                            "journal unit {unit} of b{}, version {version}, as of {as_of}{lost}",
                            key.index
                        )
                    }
                    Record::Reset { last, .. } => format!("journal reset to {last}"),
                };
                match self.store.append(record.clone()) {
                    Ok(()) => line,
                    Err(error) => {
                        refused.push((record, error));
                        format!("{line}, which is refused")
                    }
                }
            }
            Action::NoteDeparture { .. } => unreachable!("the model knows every departure"),
            Action::Withdraw { group, .. } => {
                let left = self.store.withdraw(group);
                let line = format!("withdraw what comes behind {}", left.last);
                self.withdrawn.push((group, left));
                line
            }
            Action::Apply { group, through, .. } => {
                self.store.apply(group, through);
                format!("apply {through}")
            }
            Action::Read { token, group, key, pages, buffer, .. } => {
                self.store.read(token, group, key, pages, buffer);
                format!("read {}", place(key, pages))
            }
            Action::Flush { token, .. } => {
                self.store.flush(token);
                "flush".to_owned()
            }
            Action::Repair { group, key, pages, data, .. } => {
                self.store.repair(group, key, pages, &data);
                format!("repair {} {}", place(key, pages), content(&data))
            }
            Action::Complete { request, result, .. } => {
                let name = &self.names[request.number as usize];
                match result {
                    Ok(Reply::Done) => format!("answer {name}: done"),
                    Ok(Reply::Data(None)) => format!("answer {name}: nothing is stored"),
                    Ok(Reply::Data(Some(data))) => format!("answer {name}: {}", content(&data)),
                    Ok(Reply::Status(held)) => {
                        let shown: String = held.iter().map(|held| if *held { '#' } else { '.' }).collect();
                        format!("answer {name}: {shown}")
                    }
                    Ok(Reply::Blocks(blocks)) => format!("answer {name}: {blocks:?}"),
                    Ok(Reply::Holders(holders)) => format!("answer {name}: {holders:?}"),
                    Err(code) => format!("answer {name}: {code:?}"),
                }
            }
            Action::Place { .. } => unreachable!("no data moves to another pool here"),
            Action::AskKeeper { .. } | Action::KeeperReply { .. } => unreachable!("no pool has a code here"),
            Action::Propose { epoch, node, change, .. } => {
                format!("propose {change:?} of {node} in e{epoch}")
            }
        }
    }

    fn on_store_event(&mut self, event: StoreEvent) {
        self.call(|replication, store, now_ns, out| {
            replication.on_store_event(STORE, event, store, now_ns, out)
        });
    }

    /// Runs one command of a transcript.
    fn run(&mut self, line: &str) {
        let mut words = line.split_whitespace();
        let command = words.next().unwrap();
        let words = Words { words: words.collect() };
        let node = || NodeId(words.words[0].parse().unwrap());
        match command {
            "map" => self.map(&words),
            "lease" => {
                let until_ns = self.now_ns + words.words[0].parse::<u64>().unwrap() * MS;
                self.replication.on_lease(until_ns);
            }
            "tick" => {
                self.now_ns += words.words[0].parse::<u64>().unwrap() * MS;
                self.call(|replication, store, now_ns, out| replication.on_tick(now_ns, store, out));
            }
            "durable" => {
                let all = self.store.in_flight();
                let count = words.words.first().map_or(all, |count| count.parse().unwrap());
                for event in self.store.complete(count) {
                    self.on_store_event(event);
                }
            }
            "fail" => self.on_store_event(StoreEvent::Failed),
            "flushed" => {
                let event = self.store.complete_flush().expect("a flush is in progress");
                self.on_store_event(event);
            }
            "read-done" => {
                let event = self.store.reads.pop_front().expect("a read is in progress");
                self.on_store_event(event);
            }
            "damage" => {
                assert!(self.store.damage(group_id(), words.key(), words.pages().first));
            }
            "destage-met" => {
                self.on_store_event(StoreEvent::Damaged {
                    group: group_id(),
                    key: words.key(),
                    pages: words.pages(),
                });
            }
            "scrub" => {
                let order = ScrubOrder {
                    group: group_id(),
                    deep: words.has("deep"),
                    number: words.number("number").unwrap_or(0),
                };
                let orders = if words.has("nothing") { Vec::new() } else { vec![order] };
                self.call(|replication, store, now_ns, out| {
                    replication.set_scrubs(1 << 30, orders, store, now_ns, out);
                });
            }
            "scrubbed" => self.show_scrub(),
            "searched" => {
                let searched = self.replication.searched();
                let is_done =
                    searched.version.0 != 0 && searched.lineages.is_empty() && searched.layers.is_empty();
                self.add_line(if is_done { "the map may drop its merged layers" } else { "not yet" });
            }
            "refuse" => {
                self.store.refusing = words.has("journal-full").then_some(StoreError::JournalFull);
                self.store.full = words.has("storage-full");
            }
            "lost" => self.call(|replication, store, now_ns, out| {
                replication.on_peer_lost(node(), &|_| true, store, now_ns, out)
            }),
            "up" => self
                .call(|replication, store, now_ns, out| replication.on_peer_up(node(), store, now_ns, out)),
            "gone" => {
                let origin = Origin::Connection(words.words[0].parse().unwrap());
                self.replication.on_session_fenced(origin);
            }
            "restart" => {
                self.incarnation += 1;
                let recovered = self.store.restart(words.has("power"), |_| 0);
                let incarnation = Incarnation(self.incarnation);
                self.replication = Replication::new(OWN, incarnation, ShardIndex(0), pool());
                self.replication.add_store(STORE, recovered, false);
                self.map_version = 0;
            }
            "from" => self.on_frame(&words),
            _ => self.request(command, &words),
        }
    }

    /// Shows the running scrub, or the outcome of the last one.
    fn show_scrub(&mut self) {
        let status = self.replication.scrub_status();
        let (state, outcome) = match (status.running, status.outcomes.first()) {
            (Some(running), _) => ("scrubs", running),
            (None, Some(outcome)) => ("scrubbed", *outcome),
            (None, None) => return self.add_line("nothing is scrubbed"),
        };
        let findings = outcome.findings;
        let line = format!(
            "{state}: {} blocks, {} KiB, {} damaged, {} repaired, {} lost, {} different, {} rebuilt, {} skipped",
            findings.blocks,
            findings.bytes / 1024,
            findings.damaged_pages,
            findings.repaired_pages,
            findings.lost_pages,
            findings.differences,
            findings.rebuilt_replicas,
            findings.skipped_units
        );
        self.add_line(&line);
    }

    fn map(&mut self, words: &Words<'_>) {
        self.map_version += 1;
        let mut map = ClusterMap { version: MapVersion(self.map_version), ..ClusterMap::default() };
        map.feature_level = FeatureLevel::from_message(words.number("level").unwrap_or(1) as u32);
        let min_replicas = words.number("min").unwrap_or(1) as u8;
        map.pools.insert(
            PoolId(1),
            Pool { id: PoolId(1), replica_count: 3, min_replicas, group_count: 256, ..Pool::default() },
        );
        self.epoch = Epoch(words.number("epoch").unwrap() as u32);
        let own = words.number("incarnation").unwrap_or(self.incarnation);
        let member = |node: u32, learner: bool| Member {
            node: NodeId(node),
            store: StoreId(u64::from(node)),
            incarnation: Incarnation(if node == OWN.0 { own } else { 1 }),
            boot_id: BootId(1),
            learner,
            damaged: false,
        };
        let acting = words.nodes("acting").into_iter().map(|node| member(node, false));
        let learners = words.nodes("learners").into_iter().map(|node| member(node, true));
        let group = Group {
            id: group_id(),
            epoch: self.epoch,
            primary: words.number("primary").map(|node| NodeId(node as u32)),
            members: acting.chain(learners).collect(),
            former: words.nodes("former").into_iter().map(|node| member(node, false)).collect(),
            dropped: words.nodes("dropped").into_iter().map(|node| member(node, false)).collect(),
            lost_in: MapVersion(0),
            emptied_below: Lineage(0),
            keepers: Vec::new(),
        };
        map.groups.insert(group.id, group);
        if let Some(top) = words.number("top") {
            add_volume(&mut map, top as u32, &words.nodes("snapshots"));
        }
        let map = Arc::new(map);
        self.call(|replication, store, now_ns, out| replication.on_map(&map, store, now_ns, out));
    }

    fn request(&mut self, command: &str, words: &Words<'_>) {
        let fua = words.has("fua");
        let letter = words.named("fill").unwrap_or("x");
        let operation = match command {
            "read" => GroupOperation::Read { key: words.key(), pages: words.pages() },
            "status" => GroupOperation::BlockStatus { key: words.key(), pages: words.pages() },
            "holders" => GroupOperation::Holders { key: words.key(), pages: words.pages() },
            "zero" => GroupOperation::Zero { key: words.key(), pages: words.pages(), fua },
            "write" => {
                let pages = words.pages();
                GroupOperation::Write { key: words.key(), pages, data: pages_of(letter, pages), fua }
            }
            "sectors" => {
                let pages = words.pages();
                let offset = pages.byte_offset() + words.number("sector").unwrap() as u32 * SECTOR_SIZE;
                GroupOperation::WriteSectors {
                    key: words.key(),
                    offset,
                    bytes: filled(letter, SECTOR_SIZE as usize),
                    fua,
                }
            }
            "flush" => GroupOperation::Flush,
            other => panic!("no command {other}"),
        };
        self.names.push(words.words[0].to_owned());
        let id = RequestId {
            origin: match words.has("local") {
                true => Origin::Shard(ShardIndex(0)),
                false => Origin::Connection(words.number("session").unwrap_or(1)),
            },
            number: self.names.len() as u64 - 1,
        };
        let epoch = words.number("epoch").map_or(self.epoch, |epoch| Epoch(epoch as u32));
        let durability = if words.has("every") { Durability::EveryWrite } else { Durability::OnFlush };
        let request = Request {
            id,
            group: group_id(),
            epoch,
            durability,
            operation,
            urgency: Urgency::Normal,
            buffer: None,
        };
        self.call(|replication, store, now_ns, out| replication.on_request(request, store, now_ns, out));
    }

    /// Handles a frame of another node, such as `from 2 append-ok 7`.
    fn on_frame(&mut self, words: &Words<'_>) {
        let from = NodeId(words.words[0].parse().unwrap());
        let epoch = words.number("epoch").map_or(self.epoch, |epoch| Epoch(epoch as u32));
        let frame = words.frame(epoch, |opcode| self.sent[&(from, opcode as u8)].header);
        self.call(|replication, store, now_ns, out| replication.on_frame(from, frame, store, now_ns, out));
    }
}

/// Plays a transcript and returns it with the actual actions.
fn play(transcript: &str) -> String {
    let mut script = Script::new();
    for line in transcript.lines().filter(|line| !line.starts_with("    ")) {
        script.text.push_str(line);
        script.text.push('\n');
        if !line.is_empty() && !line.starts_with('#') {
            script.run(line);
        }
    }
    script.text
}

#[test]
fn transcripts_match_replication() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/scripts");
    let mut paths: Vec<PathBuf> = std::fs::read_dir(&folder)
        .expect("tests/scripts is in the repository")
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    paths.sort();
    assert!(paths.len() >= 10, "transcripts are missing from {}", folder.display());
    let mut different = Vec::new();
    for path in paths {
        let before = std::fs::read_to_string(&path).unwrap();
        let after = play(&before);
        if before == after {
            continue;
        }
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&path, after).unwrap();
            continue;
        }
        let difference = before.lines().zip(after.lines()).position(|(a, b)| a != b);
        let line = difference.unwrap_or(before.lines().count().min(after.lines().count()));
        let at = |text: &str| text.lines().nth(line).unwrap_or("(end)").to_owned();
        different.push(format!(
            "{}:{}\n  expected: {}\n  actual:   {}",
            path.display(),
            line + 1,
            at(&before),
            at(&after)
        ));
    }
    assert!(different.is_empty(), "{}\nUPDATE=1 rewrites the transcripts", different.join("\n"));
}

#[test]
fn entries_kept_for_late_learners_are_bounded() {
    let mut script = Script::new();
    let lines = [
        "map epoch=1 primary=1 acting=1 learners=3 min=1",
        "lease 100000",
        "durable",
        "write a b5 0+1 fill=a",
        "durable",
        "from 3 learn-started",
        "write b b5 0+1 fill=b",
        "write c b5 0+1 fill=c",
        "durable",
    ];
    lines.iter().for_each(|line| script.run(line));
    let drops_beyond = |script: &mut Script, bound: usize| {
        script.text.clear();
        script.call(|replication, store, now_ns, out| {
            replication.bound_retained(bound, Learner::is_late, store, now_ns, out);
        });
        script.run("tick 200");
        script.text.contains("unsend to 3")
    };
    assert!(!drops_beyond(&mut script, PAGE_SIZE), "the learner is not late yet: {}", script.text);
    script.run("tick 500");
    assert!(!drops_beyond(&mut script, 4 * PAGE_SIZE), "the entries are within the bound: {}", script.text);
    assert!(drops_beyond(&mut script, PAGE_SIZE), "{}", script.text);
    script.run("tick 800");
    assert!(!script.text.contains("LearnStart"), "the learner rests first: {}", script.text);
    script.run("tick 200");
    assert!(script.text.contains("LearnStart"), "{}", script.text);
}

#[test]
fn a_late_learner_withdraws_entries_that_its_device_has_not_written() {
    let mut script = Script::new();
    let lines = [
        "map epoch=1 primary=2 acting=2,3 learners=1 min=2",
        "from 2 learn-start after=1.7",
        "durable",
        "from 2 append version=1.8 b5 0+1 fill=a acked=7",
        "durable",
        "from 2 append version=1.9 b5 1+1 fill=b acked=8",
        "from 2 append version=1.10 b5 2+1 fill=c acked=8",
        "tick 20",
    ];
    lines.iter().for_each(|line| script.run(line));
    let withdraws_beyond = |script: &mut Script, bound: usize| {
        script.text.clear();
        script.call(|replication, _, now_ns, out| replication.bound_learned(bound, now_ns, out));
        script.text.contains("withdraw what comes behind 1.8")
    };
    assert!(!withdraws_beyond(&mut script, PAGE_SIZE), "the learner is not late yet: {}", script.text);
    script.run("tick 500");
    assert!(!withdraws_beyond(&mut script, 4 * PAGE_SIZE), "it is within the bound: {}", script.text);
    script.run("from 2 peer");
    assert!(script.text.contains("refused: 6 Busy"), "a late learner does not resume: {}", script.text);
    assert!(withdraws_beyond(&mut script, PAGE_SIZE), "{}", script.text);
    assert!(script.text.contains("refused"), "the primary learns of the withdrawal: {}", script.text);
    // The learner continues after the last entry that it still has.
    script.run("tick 20");
    script.run("from 2 peer");
    assert!(script.text.contains("PeerInfo e1 last 1.8"), "{}", script.text);
    script.text.clear();
    script.run("from 2 append version=1.9 b5 1+1 fill=b acked=8");
    script.run("durable");
    assert!(script.text.contains("AppendOk e1 9"), "{}", script.text);
}

#[test]
fn a_new_epoch_drops_entries_that_only_learners_lack() {
    let begin = [
        "map epoch=1 primary=1 acting=1,2 learners=3 min=1",
        "from 2 peer-info last=zero",
        "lease 100000",
        "durable",
        "from 3 learn-started",
        "write a b5 0+1 fill=a",
        "durable",
        "from 2 append-ok 1",
        "tick 20",
    ];
    let kept_after = |maps: &[&str]| {
        let mut script = Script::new();
        begin.iter().chain(maps).for_each(|line| script.run(line));
        script.run("tick 20");
        script.replication.groups[&group_id()].replica().retained_bytes()
    };
    let still_learns = "map epoch=2 primary=1 acting=1,2 learners=3 min=1";
    let acts = "map epoch=2 primary=1 acting=1,2,3 min=1";
    let learns_again = "map epoch=3 primary=1 acting=1,2 learners=3 min=1";
    assert_eq!(kept_after(&[still_learns]), 0);
    assert_ne!(kept_after(&[acts]), 0, "the former learner acts and may lack the entry");
    // Regression test (simulator seed 35192): the learner died just after it was promoted.
    assert_eq!(kept_after(&[acts, learns_again]), 0);
}
