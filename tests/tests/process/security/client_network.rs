//! Addresses for clients: they serve volumes, objects and commands, and refuse the calls between nodes.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use tonic::transport::Endpoint;
use xsan_protocol::calls::Rule;
use xsan_tests::cluster::node::{Security, program};
use xsan_tests::cluster::{Answer, Cluster, RESYNC_DEADLINE};
use xsan_tests::load::nbd::Client;

use super::calls::Schema;
use super::start;

/// Restarts each node with a client address. The harness's network has no node at those.
fn add_client_addresses(cluster: &mut Cluster) -> Vec<IpAddr> {
    let ips = Vec::from_iter((0..cluster.nodes().len()).map(|node| cluster.network().address(100 + node)));
    for (node, ip) in ips.iter().enumerate() {
        cluster.stop_node(node).unwrap();
        let (command, starts) = (
            cluster.node(node).later_command(&["--client-ip", &ip.to_string()]),
            cluster.node(node).ready_count().unwrap(),
        );
        cluster.node_mut(node).start(command).unwrap();
        cluster.node_mut(node).wait_ready(starts + 1).unwrap();
    }
    let has_all = |status: &xsan_protocol::proto::ClusterStatusReply| {
        status.nodes.iter().flat_map(|one| &one.node).all(|node| node.client_addresses.len() == 1)
    };
    cluster.wait_status("the client addresses", RESYNC_DEADLINE, has_all).unwrap();
    ips
}

/// In an open cluster, any caller counts as a node. So this is the hardest case.
#[test]
fn a_stranger_on_the_client_network_reaches_no_call_between_nodes() {
    let mut cluster = start(2, Security::Open);
    let (ips, ports) = (add_client_addresses(&mut cluster), cluster.network().ports());
    cluster.create_volume("v", "16MiB", 2).unwrap();
    cluster.run("bucket create bucket").unwrap();
    let cli = |arguments: &[&str]| {
        let mut command = Command::new(program("xsan-cli"));
        command.arg("--address").arg(SocketAddr::new(ips[0], ports.control).to_string()).args(arguments);
        Answer::of(&mut command).unwrap().succeeded().unwrap().stdout
    };
    let file = format!("{}/Cargo.toml", env!("CARGO_MANIFEST_DIR"));
    cli(&["object", "put", "bucket/a", &file]);
    for shown in [cli(&["volume", "info", "v"]), cli(&["node", "info", "node-002"])] {
        assert!(shown.contains(&format!("{}:{}", ips[1], ports.nbd)), "{shown}");
    }
    assert!(cli(&["key", "create", "k"]).contains(&format!("://{}:9000", ips[0])));
    let mut client =
        Client::connect(SocketAddr::new(ips[1], ports.nbd), "v", Duration::from_secs(30)).unwrap();
    client.write_fua(0, &[1; 4096]).unwrap();
    for (port, is_open) in [(9000, true), (9080, true), (ports.data, false)] {
        assert_eq!(TcpStream::connect((ips[0], port)).is_ok(), is_open, "port {port}");
    }

    let (schema, mut refused) = (Schema::read(), 0);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        for port in [ports.control, 9001] {
            let channel =
                Endpoint::from_shared(format!("http://{}:{port}", ips[0])).unwrap().connect().await.unwrap();
            let is_internal =
                |path: &str| [".Raft/", ".Stores/", ".MetaLink/"].iter().any(|one| path.contains(one));
            for call in schema.calls.iter().filter(|call| is_internal(&call.path)) {
                assert!(Rule::of(&call.path).unwrap().is_between_nodes(), "{}", call.path);
                let status = schema.make(&channel, call, "v").await.unwrap_err();
                assert!(status.message().contains("this address is for clients"), "{}: {status}", call.path);
                refused += 1;
            }
        }
    });
    assert!(refused > 80, "{refused}");
}

#[test]
fn certificates_and_credentials_have_the_client_addresses() {
    let mut cluster = start(1, Security::Secure);
    let ip = add_client_addresses(&mut cluster)[0];
    let credentials = cluster.create_user("alice", &["--role", "viewer"]).unwrap();
    let address = SocketAddr::new(ip, cluster.network().ports().control).to_string();
    assert_eq!(credentials.addresses, [address.clone(), cluster.node(0).control.to_string()]);
    let show =
        format!("openssl s_client -alpn h2 -connect {address} < /dev/null | openssl x509 -noout -text");
    let certificate = Answer::of(Command::new("sh").args(["-c", &show])).unwrap().stdout;
    assert!(certificate.contains(&format!("IP Address:{ip}")), "{certificate}");
    // A node whose clock was days ahead made certificates that no client accepted yet.
    assert!(certificate.contains("Not Before: Sep  9 01:46:40 2001"), "{certificate}");
}
