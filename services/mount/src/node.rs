//! The way to the node of this host. Both programs act as that node, also once its cluster is secure.

use std::io;

use xsan_client::{Address, ControlClient, Dialer, Options};
use xsan_common::config::NodeConfig;
use xsan_trust::{Directory, Trust};

/// Reads the node's keys, and follows their changes. It starts a thread, so a process that forks calls it afterwards.
pub fn trust(config: &NodeConfig) -> io::Result<Trust> {
    let data_dir = &config.cluster.data_dir;
    let named = |error: io::Error| {
        io::Error::new(error.kind(), format!("{}: {error}", Directory::of(data_dir).path().display()))
    };
    Trust::load(data_dir, Vec::new()).map(|trust| trust.at(config.cluster.bind_ip)).map_err(named)
}

/// Returns a client of the node's control process.
pub fn client(config: &NodeConfig, trust: Trust) -> ControlClient {
    let address = Address::from(config.cluster.control_address());
    ControlClient::new(vec![address], Options::default()).with_dialer(Dialer::Node(trust))
}
