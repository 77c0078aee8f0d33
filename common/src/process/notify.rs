//! Reports to systemd that a service has started. Used by xsan-node and xsan-pool.
//!
//! Source: sd_notify(3).

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::pin::pin;
use std::time::Duration;

/// Names systemd's socket. Children must not inherit it.
pub const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// Waits for `serves`. Reports the start to systemd then, or after `limit` if that is sooner.
///
/// systemd kills a service that starts too slowly. A cluster without a quorum needs this node to keep running.
pub async fn when_ready(serves: impl Future<Output = ()>, limit: Duration) {
    report_to(std::env::var_os(SOCKET_VARIABLE).as_deref(), serves, limit).await;
}

/// Asks systemd for this much time from now on, before it kills the service.
pub fn extend_timeout(time: Duration) {
    if let Some(socket) = std::env::var_os(SOCKET_VARIABLE)
        && let Err(error) = send(&socket, &format!("EXTEND_TIMEOUT_USEC={}", time.as_micros()))
    {
        tracing::debug!(%error, "systemd does not extend its timeout");
    }
}

async fn report_to(socket: Option<&OsStr>, serves: impl Future<Output = ()>, limit: Duration) {
    let Some(socket) = socket else { return serves.await };
    let report = |message: &str| {
        if let Err(error) = send(socket, message) {
            tracing::warn!(%error, "the start cannot be reported to systemd");
        }
    };
    let mut serves = pin!(serves);
    if tokio::time::timeout(limit, &mut serves).await.is_ok() {
        return report("READY=1");
    }
    tracing::warn!("the node does not serve after {limit:?}; the start of the host continues without it");
    report("READY=1\nSTATUS=waits for the cluster");
    serves.await;
    report("STATUS=serves");
}

fn send(socket: &OsStr, message: &str) -> io::Result<()> {
    let address = match socket.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_without_a_quorum_lets_the_host_start() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("notify");
        let systemd = tokio::net::UnixDatagram::bind(&path).expect("a new socket");
        let receive = async || {
            let mut message = [0; 64];
            let length = systemd.recv(&mut message).await.expect("a message");
            String::from_utf8_lossy(&message[..length]).into_owned()
        };
        let serves = async { assert_eq!(receive().await, "READY=1\nSTATUS=waits for the cluster") };
        report_to(Some(path.as_os_str()), serves, Duration::from_millis(1)).await;
        assert_eq!(receive().await, "STATUS=serves");
    }
}
