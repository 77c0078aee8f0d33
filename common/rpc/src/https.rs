//! The certificate of a server of HTTPS: the operator's own, or else that of the node.
//!
//! Invariant: a node that is configured with files never shows its own certificate in their place.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use xsan_trust::{Trust, tls};

/// The interval at which the files are read again, so that a renewal needs no restart.
const READ_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the settings for the next handshake. `None`: the server has no certificate.
pub type Certificate = Arc<dyn Fn() -> Option<Arc<tls::ServerConfig>> + Send + Sync>;

/// `files` are those of the certificates and of the key. While they cannot be read, the last ones stay in use.
///
/// `report` gets the problem of each reading, or `None`.
pub async fn follow(
    files: Option<(PathBuf, PathBuf)>,
    trust: Trust,
    report: impl Fn(Option<String>) + Send + 'static,
) -> Certificate {
    let Some(files) = files else { return Arc::new(move || trust.view().server(&[tls::HTTP])) };
    let (sender, mut present) = watch::channel(None);
    tokio::spawn(async move {
        loop {
            let (chain, key) = files.clone();
            let read = tokio::task::spawn_blocking(move || tls::read_own(&chain, &key)).await;
            let read = read.expect("reading does not panic");
            report(read.as_ref().err().map(ToString::to_string));
            sender.send_modify(|config| {
                *config = read.ok().map(|own| tls::server(own, &[tls::HTTP])).or(config.take())
            });
            tokio::time::sleep(READ_INTERVAL).await;
        }
    });
    present.changed().await.expect("the task never ends");
    Arc::new(move || present.borrow().clone())
}
