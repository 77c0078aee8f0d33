//! Limits of a volume's I/O, and its new name.

use std::thread;
use std::time::{Duration, Instant};

use xsan_protocol::error::Code;
use xsan_tests::cluster::Cluster;
use xsan_tests::load::writer::{Work, Writer};

const IOPS_MAX: f64 = 400.0;
/// Number of clients. Each has one write in flight.
const WRITERS: u64 = 18;

/// Counts the answers to clients of these gateways in each of some seconds, after all clients have begun.
fn rates(cluster: &Cluster, gateways: &[usize], seconds: usize) -> Vec<f64> {
    let start = |(number, gateway): (u64, &usize)| {
        let pages = number * 1024..number * 1024 + 64;
        Writer::start(Work::new(vec![cluster.node(*gateway).nbd], "limited", pages, number)).unwrap()
    };
    let writers: Vec<Writer> = (0..WRITERS).zip(gateways.iter().cycle()).map(start).collect();
    let count = || writers.iter().map(Writer::operations).sum::<u64>();
    let rate = |_| {
        let (began, before) = (Instant::now(), count());
        // A rate is counted over a fixed time, so this test has to sleep.
        thread::sleep(Duration::from_secs(1));
        (count() - before) as f64 / began.elapsed().as_secs_f64()
    };
    let rates = (0..seconds).map(rate).collect();
    writers.into_iter().for_each(|writer| drop(writer.stop().unwrap()));
    rates
}

mod timed {
    use super::*;

    #[test]
    fn a_limit_holds_over_one_gateway_and_over_three() {
        let cluster = Cluster::start_small(3).unwrap();
        cluster.create_volume("limited", "256MiB", 3).unwrap();
        // With the burst, clients make up for stalls of the host. The smallest one covers only 50 ms.
        let limit = "volume qos limited --iops-max 400 --iops-burst 100 --rate-max 100MB/s";
        let shown = cluster.cli_json(&Vec::from_iter(limit.split(' '))).unwrap();
        assert_eq!(shown["limits"]["iops_max"], 400);
        assert_eq!(shown["limits"]["bytes_per_second_max"], 100_000_000);
        // Idle clients on other nodes take nothing of the limit.
        let _open = [0, 1, 2].map(|gateway| cluster.connect(gateway, "limited").unwrap());
        for gateways in [&[0][..], &[0, 1, 2]] {
            let mut rates = rates(&cluster, gateways, 5);
            println!("{gateways:?}: {rates:.0?} operations/s");
            let mean = rates.iter().sum::<f64>() / rates.len() as f64;
            assert!(mean <= IOPS_MAX * 1.08, "{gateways:?} exceed the limit");
            // Clients cannot make up for a long stall, so the lower bound is one for the median.
            rates.sort_by(f64::total_cmp);
            assert!(rates[rates.len() / 2] >= IOPS_MAX * 0.95, "{gateways:?} do not reach the limit");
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
        let rates = rates(&cluster, &[0], 3);
        assert!(rates.iter().sum::<f64>() / 3.0 > IOPS_MAX * 1.5, "{rates:?}");
    }
}

pub fn a_closed_volume_is_renamed_with_its_data(cluster: &Cluster) {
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
