//! Nodes whose addresses change, and nodes that start as in containers: together, and always with the same options.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;

use xsan_protocol::error::Code;
use xsan_protocol::proto::{ClusterStatusReply, StoreStatus};
use xsan_tests::cluster::node::{FirstStart, Node, NodeOptions, Security, program};
use xsan_tests::cluster::{Answer, CLUSTER_ID, Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::load::writer::{Work, Writer};
use xsan_tests::support::tools::run;
use xsan_tests::support::wait::{Look, until};

const PROBE_PORT: u16 = 18_086;

fn options(security: Security) -> NodeOptions {
    NodeOptions { file_size: "512MiB".to_owned(), security, ..NodeOptions::default() }
}

/// Starts stopped nodes: each with its index, that of its new address, and those of its `--peers`.
fn start_at(cluster: &mut Cluster, moves: &[(usize, usize, &[usize])]) {
    let mut starts = Vec::new();
    for (index, place, peers) in moves {
        let network = cluster.network();
        let (address, peers) =
            (network.address(*place), Vec::from_iter(peers.iter().map(|peer| network.address(*peer))));
        starts.push(cluster.node(*index).ready_count().unwrap() + 1);
        cluster.node_mut(*index).start_at(address, &peers).unwrap();
    }
    for ((index, ..), starts) in moves.iter().zip(starts) {
        cluster.node_mut(*index).wait_ready(starts).unwrap();
    }
    let status = cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    let known =
        status.nodes.iter().map(|status| status.node.as_ref().unwrap().address.parse::<IpAddr>().unwrap());
    assert!(known.eq(cluster.nodes().iter().map(|node| node.control.ip())), "{status:?}");
}

#[test]
fn all_nodes_get_new_addresses_and_serve_their_data_without_a_rebuild() {
    let mut cluster = Cluster::start_with(3, options(Security::Secure)).unwrap();
    cluster.create_volume("disk", "32MiB", 3).unwrap();
    let content: Vec<u8> = (0..32 << 20).map(|index: u32| (index % 251) as u8).collect();
    let mut client = cluster.connect(0, "disk").unwrap();
    for (index, part) in content.chunks(1 << 20).enumerate() {
        client.write((index as u64) << 20, part).unwrap();
    }
    client.flush().unwrap();
    drop(client);

    // Only a checkpoint records that the last write was acknowledged. Without it, a replica gets that write again.
    // Whole units take little of the journal, so it must be empty, in a status that is newer than the writes.
    let is_recorded = |store: &StoreStatus| store.journal_used_bytes == 0;
    let is_checkpointed = |status: &ClusterStatusReply| {
        status.nodes.iter().all(|node| {
            let used_bytes: u64 = node.stores.iter().map(|store| store.used_bytes).sum();
            used_bytes >= content.len() as u64 && node.stores.iter().all(is_recorded)
        })
    };
    cluster.wait_status("the last checkpoints", RESYNC_DEADLINE, is_checkpointed).unwrap();
    cluster.kill_all().unwrap();
    // The second node takes the old address of the first. The first and the third know only the second.
    start_at(&mut cluster, &[(0, 3, &[0]), (1, 0, &[]), (2, 4, &[0])]);
    let moved = cluster.status().unwrap().groups.unwrap().resync_bytes_moved;
    assert_eq!(moved, 0, "replicas were copied");
    for node in 0..3 {
        let (mut client, mut bytes) = (cluster.connect(node, "disk").unwrap(), vec![0; 1 << 20]);
        for (index, part) in content.chunks(1 << 20).enumerate() {
            client.read((index as u64) << 20, &mut bytes).unwrap();
            assert!(bytes == part, "MiB {index} differs at node {node}");
        }
    }

    // Objects follow too.
    let [file, copy] = ["object", "copy"].map(|name| cluster.directory().join(name).display().to_string());
    fs::write(&file, &content[..100_000]).unwrap();
    cluster.cli_at(0, &["bucket", "create", "files"]).unwrap();
    cluster.cli_at(0, &["object", "put", "files/a", &file]).unwrap();
    (0..3).for_each(|node| cluster.stop_node(node).unwrap());
    start_at(&mut cluster, &[(0, 1, &[2, 5]), (1, 2, &[1, 5]), (2, 5, &[1, 2])]);
    cluster.cli_at(2, &["object", "get", "files/a", &copy]).unwrap();
    assert!(fs::read(&copy).unwrap() == content[..100_000]);

    // The cluster remembers the addresses, and a new node finds all members.
    cluster.kill_all().unwrap();
    cluster.start_again(&[0, 1, 2]).unwrap();
    let mut new = cluster.spare_node().unwrap();
    new.control.set_ip(cluster.network().address(6));
    let token = cluster.directory().join("token").display().to_string();
    cluster.cli_at(0, &["token", "create", "--out", &token]).unwrap();
    let mut command = new.first_command(CLUSTER_ID, cluster.next_start());
    command.args(["--token-file", &token]);
    new.start(command).unwrap();
    new.wait_ready(1).unwrap();
}

#[test]
fn one_node_moves_under_load_and_a_copy_of_it_is_refused() {
    let mut cluster = Cluster::start_with(3, options(Security::Open)).unwrap();
    cluster.create_volume("disk", "64MiB", 3).unwrap();
    let mover = cluster.leader().unwrap();
    let gateway = cluster.node((mover + 1) % 3).nbd;
    let writer = Writer::start(Work::new(vec![gateway], "disk", 0..2000, 1)).unwrap();
    writer.wait_operations(200, SETTLE_DEADLINE).unwrap();
    cluster.stop_node(mover).unwrap();
    start_at(&mut cluster, &[(mover, 3, &[])]);
    writer.wait_operations(200, SETTLE_DEADLINE).unwrap();
    writer.stop().unwrap().verify(&mut cluster.connect(mover, "disk").unwrap(), 1).unwrap();

    cluster.stop_node(mover).unwrap();
    let [original, copy] = [cluster.node(mover).data_dir.clone(), cluster.directory().join("copy")]
        .map(|path| path.display().to_string());
    run("cp", ["-a", "--sparse=always", &original, &copy]).unwrap();
    cluster.restart(mover).unwrap();
    let mut clone = Command::new(program("xsan-node"));
    clone.env("XSAN_RUN_DIR", cluster.directory().join("run"));
    clone.args(["--data-dir", &copy, "--bind-ip", &cluster.network().address(4).to_string()]);
    Answer::of(&mut clone)
        .unwrap()
        .refused_with(&[Code::ConfigInvalid], &["this node still runs at"])
        .unwrap();
    let saved = fs::read_to_string(format!("{copy}/node.json")).unwrap();
    assert!(
        saved.contains(&format!("\"bind_ip\": \"{}\"", cluster.node(mover).control.ip())),
        "the refused address stays: {saved}"
    );
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
}

/// Starts a node with the one command of its container.
fn start_container(node: &mut Node, peers: &str) {
    let mut command =
        node.first_command(CLUSTER_ID, if node.index == 0 { FirstStart::Init } else { FirstStart::Discover });
    command.args([
        "--peers",
        peers,
        "--probe-address",
        &SocketAddr::new(node.control.ip(), PROBE_PORT).to_string(),
    ]);
    node.start(command).unwrap();
}

fn wait_probe(node: &Node, path: &str, expected: &str) {
    let url = format!("http://{}:{PROBE_PORT}/{path}", node.control.ip());
    until(&format!("{url} to answer {expected}"), RESYNC_DEADLINE, || {
        let answer = Answer::of(Command::new("curl").args([
            "--silent",
            "--noproxy",
            "*",
            "--write-out",
            "%{http_code}",
            &url,
        ]))?;
        Ok(if answer.stdout.ends_with(expected) { Look::Done(()) } else { Look::NotYet(answer.stdout) })
    })
    .unwrap();
}

fn wait_log(node: &Node, text: &str) {
    until(&format!("{} to log {text:?}", node.name), SETTLE_DEADLINE, || {
        let log = node.log_text()?;
        Ok(if log.contains(text) { Look::Done(()) } else { Look::NotYet(log) })
    })
    .unwrap();
}

#[test]
fn containers_start_in_any_order_and_a_founder_without_its_directory_founds_no_second_cluster() {
    let cluster = Cluster::prepare(options(Security::Open)).unwrap();
    let prepare = |index| {
        Node::prepare(cluster.directory(), cluster.network(), index, &options(Security::Open)).unwrap()
    };
    let mut nodes = [0, 1, 2].map(prepare);
    let peers = nodes.each_ref().map(|node| node.control.ip().to_string()).join(",");
    for index in [2, 0] {
        start_container(&mut nodes[index], &peers);
        wait_log(&nodes[index], "the node waits until");
        wait_probe(&nodes[index], "healthz", "200");
        wait_probe(&nodes[index], "readyz", "503");
    }
    start_container(&mut nodes[1], &peers);
    nodes.iter().for_each(|node| wait_probe(node, "readyz", "200"));
    let founded = nodes[1].cluster_id().unwrap();

    nodes.iter_mut().for_each(|node| node.stop().unwrap());
    nodes.iter_mut().for_each(|node| start_container(node, &peers));
    nodes.iter().for_each(|node| wait_probe(node, "readyz", "200"));
    assert!(nodes.iter().all(|node| node.cluster_id().unwrap() == founded));

    nodes.iter_mut().for_each(|node| node.stop().unwrap());
    fs::remove_dir_all(&nodes[0].data_dir).unwrap();
    fs::remove_file(cluster.directory().join("node-001.log")).unwrap();
    start_container(&mut nodes[0], &peers);
    wait_log(&nodes[0], "the node waits until all peers have answered");
    nodes[1..].iter_mut().for_each(|node| start_container(node, &peers));
    wait_log(&nodes[0], "this node joins it instead");
    let ended = format!("{:#}", nodes[0].wait_ready(1).unwrap_err());
    assert!(ended.contains("cannot join cluster"), "its name is taken: {ended}");
}
