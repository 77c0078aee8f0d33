//! Tests the sockets with clients on loopback addresses that no other test uses.

use std::io::Read;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;

use xsan_protocol::error::Code;

use super::*;

fn config(ip: &str, data_dir: &std::path::Path) -> NodeConfig {
    let mut config = NodeConfig::default();
    config.cluster.bind_ip = ip.parse().expect("an address");
    config.cluster.data_dir = data_dir.to_owned();
    config
}

#[tokio::test]
async fn clients_wait_until_they_are_refused() {
    let root = tempfile::tempdir().expect("a directory");
    let config = config("127.0.78.1", root.path());
    let sockets = Sockets::listen(&config).expect("no other test uses the address");
    let address = sockets.tcp[0].local_addr().expect("the socket is bound");
    let mut tcp = TcpStream::connect(address).expect("the socket listens");
    let mut unix = UnixStream::connect(config.cluster.nbd_socket()).expect("the socket listens");
    let brief = Some(Duration::from_millis(20));
    tcp.set_read_timeout(brief).expect("a valid time");
    assert_eq!(tcp.read(&mut [0]).expect_err("nothing answers").kind(), io::ErrorKind::WouldBlock);

    sockets.refuse(Duration::ZERO).await.expect("the sockets are open");
    tcp.set_read_timeout(None).expect("a valid time");
    assert_eq!(tcp.read(&mut [0]).expect("the connection is closed"), 0);
    assert_eq!(unix.read(&mut [0]).expect("the connection is closed"), 0);
    TcpStream::connect(address).expect("later clients wait again");

    drop(sockets);
    assert!(
        TcpStream::connect(address).is_err() && UnixStream::connect(config.cluster.nbd_socket()).is_err()
    );
}

#[tokio::test]
async fn a_port_in_use_is_named() {
    let root = tempfile::tempdir().expect("a directory");
    let config = config("127.0.78.2", root.path());
    let _first = Sockets::listen(&config).expect("no other test uses the address");
    let error = Sockets::listen(&config).expect_err("the port is taken");
    assert_eq!(error.code(), Code::AddressInUse);
    assert_eq!(error.to_string(), "NBD address 127.0.78.2:10809 is in use");
}

#[tokio::test]
async fn a_directory_in_place_of_the_unix_socket_is_an_error() {
    let root = tempfile::tempdir().expect("a directory");
    let config = config("127.0.78.3", root.path());
    std::fs::create_dir(config.cluster.nbd_socket()).expect("the test directory is writable");
    let error = Sockets::listen(&config).expect_err("a directory is no socket");
    assert_eq!(error.code(), Code::DataDirUnusable);
    assert!(error.to_string().contains("nbd.sock"), "{error}");
}
