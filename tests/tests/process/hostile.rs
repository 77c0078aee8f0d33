//! Broken and malicious clients: they get an error or a closed connection.
//! Other clients are not affected.

use std::time::Duration;

use xsan_protocol::error::Code;
use xsan_protocol::ids::{ClusterId, NodeId};
use xsan_protocol::wire::header::{HEADER_SIZE, Header, Opcode};
use xsan_tests::cluster::Cluster;
use xsan_tests::faults::garbage::{Garbage, framed, hello, send_stream};
use xsan_tests::load::nbd::{self, Client, NbdError};

const ROUNDS: u64 = 600;

#[test]
fn malformed_input_ends_no_process() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("target", "64MiB", 3).unwrap();
    // The garbage never names this volume, so its data must stay unchanged.
    cluster.create_volume("kept", "64MiB", 3).unwrap();
    let mut client = cluster.connect(0, "kept").unwrap();
    client.write(0, &[5; 4096]).unwrap();
    let before = cluster.processes().unwrap();
    let mut garbage = Garbage::new("target", 20_261_121);
    for _ in 0..ROUNDS {
        garbage.send_to(cluster.node(1)).unwrap();
    }
    assert_eq!(cluster.processes().unwrap(), before, "a process has died");
    // A connection that was opened before the garbage still works.
    let mut bytes = [0; 4096];
    client.read(0, &mut bytes).unwrap();
    assert_eq!(bytes, [5; 4096]);
    cluster.connect(1, "kept").unwrap().write(0, &[6; 4096]).unwrap();
    client.read(0, &mut bytes).unwrap();
    assert_eq!(bytes, [6; 4096]);
}

#[test]
fn invalid_requests_get_the_errors_of_the_nbd_protocol() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("strict", "64MiB", 1).unwrap();
    let address = cluster.node(0).nbd;
    let connect = |export: &str| Client::connect(address, export, Duration::from_secs(10));

    let unknown = connect("absent");
    // The number is NBD_REP_ERR_UNKNOWN.
    assert!(matches!(unknown, Err(NbdError::Refused(0x8000_0006))), "{unknown:?}");

    let mut good = connect("strict").unwrap();
    let mut bad = connect("strict").unwrap();
    let mut header = nbd::request_header(nbd::COMMAND_READ, 0, 1, 0, 4096);
    header[0] ^= 0xff;
    bad.send_raw(&header).unwrap();
    assert!(bad.is_closed_by_server(), "a request without the magic must end its connection");

    let mut huge = connect("strict").unwrap();
    let answer = huge.command(nbd::COMMAND_READ, 0, 1 << 30);
    assert!(answer.is_err(), "a read of 1 GiB was answered");
    let mut huge = connect("strict").unwrap();
    huge.send_raw(&nbd::request_header(nbd::COMMAND_WRITE, 0, 1, 0, u32::MAX)).unwrap();
    let unknown = connect("strict").unwrap().command(999, 0, 4096);
    assert!(matches!(unknown, Err(NbdError::Request(22))), "EINVAL expected: {unknown:?}");

    good.write(4096, &[3; 4096]).unwrap();
}

#[test]
fn a_peer_of_another_cluster_or_version_gets_an_error() {
    let cluster = Cluster::start_small(1).unwrap();
    let status_of = |bytes: &[u8]| {
        let answer = send_stream(cluster.node(0).data, bytes).unwrap();
        let mut header = [0; HEADER_SIZE];
        assert!(answer.len() >= HEADER_SIZE, "{} bytes are too short for a header", answer.len());
        header.copy_from_slice(&answer[..HEADER_SIZE]);
        Header::decode(&header).unwrap().status
    };
    let own = cluster.node(0).cluster_id().unwrap();
    let other = ClusterId { name: "another-cluster".to_owned(), ..own.clone() };
    assert_eq!(status_of(&hello(NodeId(0), other)), Some(Code::ClusterIdMismatch));
    // An earlier cluster of the same name has an older founding number.
    let earlier = ClusterId { founding: own.founding - 1, ..own.clone() };
    assert_eq!(status_of(&hello(NodeId(0), earlier)), Some(Code::ClusterIdMismatch));

    let mut payload = hello(NodeId(0), own)[HEADER_SIZE..].to_vec();
    // The first two bytes are the oldest and the newest version that the peer supports.
    payload[..2].copy_from_slice(&[200, 201]);
    assert_eq!(status_of(&framed(Opcode::Hello, &payload)), Some(Code::VersionMismatch));
}
