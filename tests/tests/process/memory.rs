//! A node with little memory for checksums, and a device for which it has too little memory.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use xsan_protocol::error::Code;
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::{NodeOptions, program};
use xsan_tests::faults::device::LoopDevice;
use xsan_tests::load::fio::Job;

#[test]
fn reads_are_right_while_the_checksums_do_not_fit_their_cache() {
    let options = NodeOptions {
        file_size: "1536MiB".into(),
        configure: |config, _| config["dataplane"]["checksum_cache"] = "1MiB".into(),
        ..NodeOptions::one_shard()
    };
    let cluster = Cluster::start_with(1, options).unwrap();
    // The cache has room for the checksums of 1 GiB.
    const BYTES: u64 = 1152 << 20;
    cluster.create_volume("large", &BYTES.to_string(), 1).unwrap();
    let (uri, report) = (cluster.uri(0, "large"), cluster.directory().join("fio.json"));
    let job = Job { pattern: "write", block_size: "1m", depth: 4, ..Job::verified(&uri, 0, BYTES, 1) };
    job.run(&report).unwrap();
    cluster.wait_destaged().unwrap();
    // Destage loads the checksums of the other pages of each unit.
    let mut client = cluster.connect(0, "large").unwrap();
    for offset in (4096..BYTES).step_by(4 << 20) {
        let mut page = [0; 4096];
        client.read(offset, &mut page).unwrap();
        client.write(offset, &page).unwrap();
    }
    cluster.wait_destaged().unwrap();
    assert!(cluster.control().counter("checksum_loads").unwrap() > 0);
    cluster.kill_data(0).unwrap();
    job.run_with(&["--verify_only"], &report).unwrap();
    assert_eq!(cluster.control().counter("checksum_errors").unwrap(), 0);
}

#[test]
fn a_device_is_refused_if_its_index_would_not_fit_the_memory() {
    let mut cluster = Cluster::start_small(1).unwrap();
    let [huge, small] = [1 << 52, 256 << 20].map(|bytes| LoopDevice::over_memory(bytes, 256 << 20).unwrap());
    let add = |device: &LoopDevice| {
        cluster.cli(&["device", "add", "node-001", device.path().to_str().unwrap()]).unwrap()
    };
    add(&huge)
        .refused_with(&[Code::MemoryShort], &[huge.path().to_str().unwrap(), "2.00 TiB for the index"])
        .unwrap();
    let added = add(&small).succeeded().unwrap().stdout;
    assert!(added.contains("256 KiB for the index"), "{added}");
    cluster.kill_all().unwrap();
}

/// The node once exited, and took its other stores down.
#[test]
fn such_a_device_in_the_configuration_fails_alone() {
    let mut cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "16MiB", 1).unwrap();
    let huge = LoopDevice::over_memory(1 << 52, 256 << 20).unwrap();
    cluster.stop_node(0).unwrap();
    let (node, changes) =
        (cluster.node_mut(0), serde_json::json!({ "added": [{ "path": huge.path() }], "removed": [] }));
    std::fs::write(node.data_dir.join("devices.json"), changes.to_string()).unwrap();
    let starts = node.ready_count().unwrap() + 1;
    node.start_again().unwrap();
    node.wait_ready(starts).unwrap();
    cluster.wait_finding("STORE_FAILED", "2.00 TiB for the index", true).unwrap();
    cluster.connect(0, "vm").unwrap().read(0, &mut [0; 4096]).unwrap();
    cluster.kill_all().unwrap();
}

/// With the default limit of a user, the node ended with error 11.
#[test]
fn a_node_that_cannot_lock_its_buffers_serves_and_says_so() {
    let programs = tempfile::tempdir().unwrap();
    for name in ["xsan-node", "xsan-cli"] {
        let (path, limited) =
            (programs.path().join(name), "prlimit --memlock=8388608 setpriv --bounding-set=-ipc_lock");
        fs::write(&path, format!("#!/bin/sh\nexec {limited} '{}' \"$@\"\n", program(name).display()))
            .unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let options = NodeOptions {
        programs: Some(programs.path().into()),
        forbids_io_uring: |_| false,
        ..NodeOptions::small()
    };
    let cluster = Cluster::start_with(2, options).unwrap();
    cluster.wait_finding("BUFFERS_UNLOCKED", "node-002", true).unwrap();
    cluster.create_volume("disk", "16MiB", 2).unwrap();
    let (data, mut back) = (vec![7; 8 << 20], vec![0; 8 << 20]);
    cluster.connect(0, "disk").unwrap().write(512, &data).unwrap();
    cluster.connect(1, "disk").unwrap().read(512, &mut back).unwrap();
    assert!(back == data);
}
