//! Checks that the addresses of a node are free, by binding each of them briefly before anything is changed.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use xsan_common::config::{FieldError, NodeConfig};

use super::error::NodeError;

/// Maximum time that a restarted node waits for its addresses.
///
/// - The ports of a killed process stay bound until the kernel has freed its memory and ended its I/O.
/// - After the boot of a host, the node may start before its network interface.
pub const RESTART_WAIT: Duration = Duration::from_secs(20);

/// Checks every address of `config`. It waits up to `wait_max` for them; at a first start, this is zero.
pub async fn check(config: &NodeConfig, wait_max: Duration) -> Result<(), NodeError> {
    let deadline = Instant::now() + wait_max;
    let mut waits = false;
    loop {
        match check_once(config) {
            Err(error @ (NodeError::AddressInUse { .. } | NodeError::AddressMissing { .. }))
                if Instant::now() < deadline =>
            {
                if !waits {
                    tracing::info!("waiting for up to {wait_max:?}: {error}");
                }
                waits = true;
                sleep(Duration::from_millis(50)).await;
            }
            // At a first start, a missing address is a wrong setting. No later start would succeed.
            Err(NodeError::AddressMissing { ip }) if wait_max.is_zero() => {
                let problem = format!("\"{ip}\" is not an address of this host");
                return Err(NodeError::Field {
                    source: FieldError { field: "cluster.bind_ip".into(), problem },
                });
            }
            result => return result,
        }
    }
}

fn check_once(config: &NodeConfig) -> Result<(), NodeError> {
    let ip = config.cluster.bind_ip;
    let control = config.cluster.control_address();
    let dataplane = &config.dataplane;
    let tcp = |what, field, port| {
        let address = SocketAddr::new(ip, port);
        TcpListener::bind(address).map(drop).map_err(|error| refused(what, field, address, &error))
    };
    tcp("control plane address", "cluster.bind_port", control.port())?;
    UdpSocket::bind(control)
        .map(drop)
        .map_err(|error| refused("heartbeat address (UDP)", "cluster.bind_port", control, &error))?;
    for address in config.cluster.client_ips.iter().map(|ip| SocketAddr::new(*ip, control.port())) {
        match TcpListener::bind(address) {
            // Later the address may be missing: its network is down, or it floats between hosts.
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                let problem = format!("\"{}\" is not an address of this host", address.ip());
                if !config.established {
                    return Err(NodeError::Field {
                        source: FieldError { field: "cluster.client_ip".into(), problem },
                    });
                }
                tracing::warn!("cluster.client_ip: {problem}; the node serves there as soon as it is");
            }
            bound => {
                drop(bound.map_err(|error| refused("client address", "cluster.client_ip", address, &error))?)
            }
        }
    }
    // With `auto` cores, only the data plane knows their number. It checks the other ports itself.
    for shard in 0..dataplane.shard_count().unwrap_or(1) {
        tcp("data plane address", "dataplane.port", dataplane.port + shard as u16)?;
    }
    tcp("NBD address", "dataplane.nbd_port", dataplane.nbd_port)
}

fn refused(what: &'static str, field: &str, address: SocketAddr, error: &io::Error) -> NodeError {
    match error.kind() {
        io::ErrorKind::AddrInUse => NodeError::AddressInUse { what, address },
        io::ErrorKind::AddrNotAvailable => NodeError::AddressMissing { ip: address.ip() },
        _ => {
            let problem = format!("{address} cannot be bound: {error}");
            NodeError::Field { source: FieldError { field: field.into(), problem } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_common::process::exit;
    use xsan_protocol::error::Code;

    /// Returns a node on `ip`. The tests occupy its ports in turn.
    fn config(ip: &str) -> NodeConfig {
        let mut config = NodeConfig::default();
        config.cluster.bind_ip = ip.parse().expect("an address");
        config.cluster.bind_port = 18080;
        config.dataplane.cores = "0,1".into();
        config.dataplane.port = 19100;
        config.dataplane.nbd_port = 20809;
        config
    }

    #[tokio::test]
    async fn each_port_in_use_is_named() {
        let config = config("127.0.77.1");
        check(&config, Duration::ZERO).await.expect("all are free");
        for (port, name) in
            [(18080, "control plane"), (19100, "data plane"), (19101, "data plane"), (20809, "NBD")]
        {
            let taken = TcpListener::bind(("127.0.77.1", port)).expect("no other test uses the port");
            let error = check(&config, Duration::ZERO).await.expect_err(name);
            assert_eq!(error.code(), Code::AddressInUse);
            assert_eq!(error.to_string(), format!("{name} address 127.0.77.1:{port} is in use"));
            drop(taken);
        }
        let taken = UdpSocket::bind("127.0.77.1:18080").expect("no other test uses the port");
        let error = check(&config, Duration::ZERO).await.expect_err("UDP is taken");
        assert_eq!(error.to_string(), "heartbeat address (UDP) 127.0.77.1:18080 is in use");
        drop(taken);
    }

    #[tokio::test]
    async fn a_restarted_node_waits_for_its_ports() {
        let config = config("127.0.77.2");
        let taken = TcpListener::bind("127.0.77.2:19100").expect("no other test uses the port");
        let later = async {
            sleep(Duration::from_millis(200)).await;
            drop(taken);
        };
        let (result, ()) = tokio::join!(check(&config, RESTART_WAIT), later);
        result.expect("the port becomes free");
    }

    #[tokio::test]
    async fn an_address_of_another_host_is_a_wrong_setting() {
        let error = check(&config("192.0.2.1"), Duration::ZERO)
            .await
            .expect_err("the address belongs to another host");
        assert_eq!(error.code(), Code::ConfigInvalid);
        assert_eq!(error.exit_code(), exit::DO_NOT_RESTART);
        assert_eq!(
            error.to_string(),
            "cluster.bind_ip: \"192.0.2.1\" is not an address of this host (option --bind-ip)"
        );
    }
    /// After a boot, the node started before its address existed. Its supervisor stopped restarting it.
    #[tokio::test]
    async fn a_restarted_node_waits_for_its_address_and_allows_a_restart() {
        let (begin, wait_max) = (Instant::now(), Duration::from_millis(120));
        let error =
            check(&config("192.0.2.1"), wait_max).await.expect_err("the address belongs to another host");
        assert!(begin.elapsed() >= wait_max);
        assert_eq!(error.exit_code(), exit::REFUSED);
        assert!(
            error.to_string().starts_with("cluster.bind_ip: \"192.0.2.1\" is not an address of this host"),
            "{error}"
        );
    }
}
