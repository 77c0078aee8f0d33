//! `xsan-cli bench`, and shards that poll.

use std::time::Duration;

use serde_json::json;
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::guests::vhost::Guest;
use xsan_tests::support::process::shard_times;
use xsan_tests::support::wait::{Look, until};

pub fn a_benchmark_reports_its_cases_and_leaves_no_volume(cluster: &Cluster) {
    let run = ["bench", "--size", "16MiB", "--time", "1s", "--replica-count", "3"];
    let answer = cluster.cli_json(&[&run[..], &["--cases", "write-flush,read-32"]].concat()).unwrap();
    let (reads, writes) = (&answer["cases"][0], &answer["cases"][1]);
    assert_eq!((&reads["case"], &writes["case"]), (&json!("read-32"), &json!("write-flush")));
    for case in [reads, writes] {
        let figure = |name: &str| case[name].as_f64().unwrap();
        assert!(0.0 < figure("us_p50") && figure("us_p50") <= figure("us_p99"), "{case}");
        assert!(figure("cpu_us") > 0.0 && figure("device_bytes_per_second") > 0.0, "{case}");
        assert!(case["limit"]["remedy"].is_string(), "{case}");
    }
    assert!(reads["hardware_us"].is_null() && writes["hardware_us"].as_f64().unwrap() > 0.0, "{answer}");
    let deep = cluster.cli_json(&[&run[..], &["--depth", "256"]].concat()).unwrap();
    let shapes = deep["cases"].as_array().unwrap().iter().map(|case| json!([case["case"], case["depth"]]));
    assert_eq!(Vec::from_iter(shapes), [json!(["read-256", 256]), json!(["write-256", 256])]);
    let refused = cluster.cli(&["bench", "--size", "1TiB"]).unwrap();
    refused.refused_with(&[Code::StorageFull], &["half of the free", "--size"]).unwrap();
    assert_eq!(cluster.cli_json(&["volume", "list", "--prefix", "xsan-bench"]).unwrap(), json!([]));
}

#[test]
fn a_benchmark_whose_gateway_restarts_leaves_no_volume() {
    let cluster = Cluster::start_with(3, NodeOptions::small()).unwrap();
    let run = ["bench", "--size", "16MiB", "--time", "3s", "--cases", "write-32"];
    std::thread::scope(|scope| {
        let bench = scope.spawn(|| cluster.cli_at(0, &run));
        until("the first writes", SETTLE_DEADLINE, || {
            let has_begun = cluster.control().counter("entry_bytes")? > 0;
            Ok(if has_begun { Look::Done(()) } else { Look::NotYet("none".into()) })
        })
        .unwrap();
        cluster.kill_data(0).unwrap();
        bench.join().unwrap().unwrap();
    });
    assert_eq!(cluster.cli_json(&["volume", "list"]).unwrap(), json!([]));
}

#[test]
fn shards_that_poll_serve_guests_and_sleep_without_work() {
    let options = NodeOptions {
        configure: |config, _| config["dataplane"]["poll"] = "200us".into(),
        forbids_io_uring: |_| false,
        ..NodeOptions::small()
    };
    let cluster = Cluster::start_with(2, options).unwrap();
    cluster.create_volume("vm", "16MiB", 2).unwrap();
    let content = cluster.fill(1, "vm", 1 << 20, 1).unwrap();
    let socket = cluster.cli_json(&["vm", "socket", "vm"]).unwrap();
    let mut guest = Guest::connect(socket["path"].as_str().unwrap().as_ref(), 1).unwrap();
    for (number, page) in content.chunks(4096).enumerate() {
        assert!(guest.read(number as u64 * 4096, 4096).unwrap() == page);
        // The request after a pause finds the queue asleep.
        if number % 32 == 0 {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    assert!(cluster.control().counter("polled_us").unwrap() > 0);
    let pid = cluster.node(0).child("xsan-data").unwrap().pid;
    until("a shard that sleeps", SETTLE_DEADLINE, || {
        let (before, period) = (shard_times(pid)?[0], Duration::from_millis(500));
        std::thread::sleep(period);
        let used = shard_times(pid)?[0] - before;
        Ok(if used < period / 20 { Look::Done(()) } else { Look::NotYet(format!("{used:?}")) })
    })
    .unwrap();
}
