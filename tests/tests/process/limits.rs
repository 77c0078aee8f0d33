//! Limits of a volume's I/O, and its new name.

use std::thread;
use std::time::Duration;

use xsan_protocol::error::Code;
use xsan_tests::cluster::Cluster;
use xsan_tests::load::fio::Job;

const IOPS_MAX: f64 = 400.0;
const RUNTIME: Duration = Duration::from_secs(5);

#[test]
fn a_limit_holds_over_one_gateway_and_over_three() {
    let cluster = Cluster::start(3).unwrap();
    cluster.create_volume("limited", "256MiB", 3).unwrap();
    let limit = ["volume", "qos", "limited", "--iops-max", "400", "--rate-max", "100MB/s"];
    let shown = cluster.cli_json(&limit).unwrap();
    assert_eq!(shown["limits"]["iops_max"], 400);
    assert_eq!(shown["limits"]["bytes_per_second_max"], 100_000_000);
    // Idle clients on other nodes take nothing of the limit.
    let _open = [0, 1, 2].map(|gateway| cluster.connect(gateway, "limited").unwrap());
    let measure = |gateways: &[usize]| -> f64 {
        let run = |gateway: usize| {
            let uri = cluster.uri(gateway, "limited");
            let job = Job { depth: 16, runtime: Some(RUNTIME), ..Job::plain(&uri, 256 << 20, 1) };
            job.run(&cluster.directory().join(format!("fio-{gateway}.json")))
                .unwrap()
                .write
                .operations_per_second
        };
        thread::scope(|scope| {
            let started: Vec<_> = gateways.iter().map(|gateway| scope.spawn(|| run(*gateway))).collect();
            started.into_iter().map(|job| job.join().unwrap()).sum()
        })
    };
    // A busy host may reach less. The first burst and the ends of the jobs add up to 8 %.
    for gateways in [&[0][..], &[0, 1, 2]] {
        let iops = measure(gateways);
        assert!((IOPS_MAX * 0.6..IOPS_MAX * 1.08).contains(&iops), "{gateways:?}: {iops} operations/s");
    }
    let shown = cluster.cli_json(&["stats", "show", "limited"]).unwrap();
    let rows = shown["volumes"].as_array().unwrap();
    assert_eq!(rows.len(), 3, "each node was used: {shown}");
    assert!(rows.iter().all(|row| row["writes"]["us_p50"].as_u64() > Some(0)), "{shown}");
    for stage in ["limit", "network", "replicas"] {
        assert!(rows[0]["stages"][stage]["us_p99"].as_u64() > Some(0), "{stage}: {shown}");
    }
    cluster.cli(&["stats", "reset"]).unwrap().succeeded().unwrap();
    let shown = cluster.cli_json(&["stats", "show"]).unwrap();
    assert_eq!(shown["volumes"], serde_json::json!([]), "the statistics start again");
    let freed = cluster.cli_json(&["volume", "qos", "limited", "--iops-max", "off"]).unwrap();
    assert_eq!(freed["limits"]["iops_max"], serde_json::Value::Null);
    assert!(measure(&[0]) > IOPS_MAX * 1.5);
}

#[test]
fn a_closed_volume_is_renamed_with_its_data() {
    let cluster = Cluster::start(3).unwrap();
    cluster.create_volume("vm-1", "64MiB", 2).unwrap();
    let mut client = cluster.connect(1, "vm-1").unwrap();
    client.write(4096, &[7; 4096]).unwrap();
    let rename = || cluster.cli(&["volume", "rename", "vm-1", "db-1"]).unwrap();
    rename().refused_with(&[Code::VolumeAttached], &["vm-1", "node-002"]).unwrap();
    client.flush().unwrap();
    drop(client);
    rename().succeeded().unwrap();
    rename().refused_with(&[Code::VolumeNotFound], &["vm-1"]).unwrap();
    let mut bytes = [0; 4096];
    cluster.connect(2, "db-1").unwrap().read(4096, &mut bytes).unwrap();
    assert_eq!(bytes, [7; 4096]);
}
