//! The certificate of S3: the operator's own, or else that of the node.
//!
//! Invariant: a node that is configured with files never shows its own certificate in their place.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use xsan_protocol::error::Code;
use xsan_s3::Certificate;
use xsan_trust::{Trust, tls};

use crate::problems::Problems;

/// The interval at which the files are read again, so that a renewal needs no restart.
const READ_INTERVAL: Duration = Duration::from_secs(2);
const FIELD: &str = "metadata.s3_certificate";

/// `files` are those of the certificates and of the key. While they cannot be read, the last ones stay in use.
pub async fn follow(files: Option<(PathBuf, PathBuf)>, trust: Trust, problems: Problems) -> Certificate {
    let Some(files) = files else { return Arc::new(move || trust.view().server(&[tls::HTTP])) };
    let (sender, mut present) = watch::channel(None);
    tokio::spawn(async move {
        loop {
            let (chain, key) = files.clone();
            let read = tokio::task::spawn_blocking(move || tls::read_own(&chain, &key)).await;
            let read = read.expect("reading does not panic");
            match &read {
                Ok(_) => problems.clear(FIELD),
                Err(error) => problems.set(0, FIELD, Code::FileUnusable, &error.to_string()),
            }
            sender.send_modify(|config| {
                *config = read.ok().map(|own| tls::server(own, &[tls::HTTP])).or(config.take())
            });
            tokio::time::sleep(READ_INTERVAL).await;
        }
    });
    present.changed().await.expect("the task never ends");
    Arc::new(move || present.borrow().clone())
}
