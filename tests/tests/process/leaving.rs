//! `volume flatten --copy` lets a clone leave its family while clients use both.

use std::time::Duration;

use xsan_protocol::error::Code;
use xsan_tests::cluster::node::node_name;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::faults::rot;
use xsan_tests::load::nbd::Client;
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

const BYTES: usize = 24 << 20;
/// The template has no data behind this.
const FILLED: usize = 16 << 20;
const PAGE: usize = 4096;

/// A client, and the content that its volume must have.
struct Writer {
    client: Client,
    content: Vec<u8>,
    count: usize,
}

impl Writer {
    /// Writes or trims some scattered pages, and reads others.
    fn work(&mut self) {
        for _ in 0..16 {
            self.count += 1;
            let [at, other] = [7919, 104_729].map(|prime| self.count * prime % (BYTES / PAGE) * PAGE);
            let byte = (self.count % 5 * (self.count % 50)) as u8;
            self.content[at..at + PAGE].fill(byte);
            match byte {
                0 => self.client.write_zeroes(at as u64, PAGE as u32).unwrap(),
                _ => self.client.write(at as u64, &[byte; PAGE]).unwrap(),
            }
            let mut page = [0; PAGE];
            self.client.read(other as u64, &mut page).unwrap();
            assert!(page == self.content[other..other + PAGE], "the page at {other} differs");
        }
    }
}

#[test]
fn a_clone_gets_its_own_policy_and_home_beside_writers_and_a_kill() {
    let cluster = Cluster::start_small(3).unwrap();
    let run = |line: &str| cluster.run(line).unwrap();
    cluster.create_volume("base", &BYTES.to_string(), 2).unwrap();
    let mut template = cluster.fill(0, "base", FILLED, 1).unwrap();
    template.resize(BYTES, 0);
    run("cluster set rebuild-weight 100");
    run("policy create gold --replica-count 3");
    run("snapshot create base@t");
    let [mut a, mut b] = [("a", 0), ("b", 1000)].map(|(name, count)| {
        run(&format!("volume clone base@t {name}"));
        let client = Client::connect(cluster.node(1).socket(), name, Duration::from_secs(60)).unwrap();
        Writer { client, content: template.clone(), count }
    });
    a.work();
    run("snapshot create a@before");
    let before = a.content.clone();
    let refusal = |line: &str| cluster.cli(&Vec::from_iter(line.split(' '))).unwrap();
    refusal("volume set a --policy gold").refused_with(&[Code::DataShared], &["flatten"]).unwrap();
    refusal("volume flatten base --copy").refused_with(&[Code::HasClones], &["base@t"]).unwrap();

    run("quota set b --used 24MiB");
    refusal("volume flatten b --copy").refused_with(&[Code::TenantFull], &["16 MiB"]).unwrap();
    run("quota set b --used 1GiB");

    let plan =
        cluster.cli_json(&["volume", "flatten", "a", "--copy", "--policy", "gold", "--dry-run"]).unwrap();
    assert_eq!(plan["moves"]["volumes"], serde_json::json!(["a", "a@before"]), "{plan}");
    let bytes_max = plan["moves"]["bytes_max"].as_u64().unwrap() as usize;
    assert!((3 * FILLED..3 * (FILLED + (2 << 20))).contains(&bytes_max), "{plan}");
    assert!(run("volume flatten a --copy --policy gold --dry-run").contains("3 replicas on any devices"));
    assert!(cluster.control().map().unwrap().moves.is_empty());

    assert!(run("volume flatten a --copy --policy gold").contains("being copied out of its family"));
    a.work();
    run("snapshot create a@during");
    let during = a.content.clone();
    cluster.kill_data(2).unwrap();
    let mut wait_for_copy = |name: &str| {
        until("the copy ends", RESYNC_DEADLINE, || {
            a.work();
            b.work();
            let moves = cluster.control().map()?.moves;
            Ok(if moves.is_empty() { Look::Done(()) } else { Look::NotYet(format!("{name}: {moves:?}")) })
        })
        .unwrap();
    };
    wait_for_copy("a");
    let info = |name| cluster.cli_json(&["volume", "info", name]).unwrap();
    assert_eq!((&info("a")["replica_count"], &info("a")["home"]), (&3.into(), &node_name(1).into()));
    assert_eq!((&info("b")["replica_count"], &info("b")["lineage"]), (&2.into(), &info("base")["lineage"]));
    // The marks of the first copy must not count for the second.
    cluster.run_in_the_end("volume flatten b --copy").unwrap();
    wait_for_copy("b");
    assert!(cluster.content(0, "base", BYTES).unwrap() == template);

    run("snapshot delete base@t --yes");
    cluster.run_in_the_end("volume delete base --yes").unwrap();
    for (name, content) in
        [("a", &a.content), ("a@before", &before), ("a@during", &during), ("b", &b.content)]
    {
        assert!(cluster.content(0, name, BYTES).unwrap() == *content, "{name} differs");
    }
}

/// The copy cannot be cancelled, so there must be a way past such a page.
#[test]
fn a_lost_page_of_the_template_stops_no_clone_that_has_overwritten_it() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("base", "4MiB", 1).unwrap();
    let mut content = cluster.fill(0, "base", 4 << 20, 1).unwrap();
    rot::wait_destaged(&cluster, "base", 1).unwrap();
    cluster.run("snapshot create base@t").unwrap();
    cluster.run("volume clone base@t a").unwrap();
    let (device, page) = (cluster.node(0).device_file(), 21 * PAGE..22 * PAGE);
    assert!(
        rot::overwrite(&device, |found| *found == content[page.clone()], &mut Random::new(1)).unwrap() > 0
    );
    cluster.run("volume flatten a --copy").unwrap();
    content[page.clone()].fill(7);
    cluster.connect(0, "a").unwrap().write(page.start as u64, &[7; PAGE]).unwrap();
    until("the copy ends", RESYNC_DEADLINE, || {
        let moves = cluster.control().map()?.moves;
        Ok(if moves.is_empty() { Look::Done(()) } else { Look::NotYet(format!("{moves:?}")) })
    })
    .unwrap();
    assert!(cluster.content(0, "a", content.len()).unwrap() == content);
}
