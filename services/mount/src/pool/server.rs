//! One mount of xsan-pool, as the cluster knows it. The locks of earlier mounts end when it registers.
//!
//! The main process and all its workers use the same number, so locks outlive a worker.

use std::time::Duration;

use tokio::sync::OnceCell;
use xsan_client::{ClientError, ControlClient};
use xsan_common::config::NodeConfig;
use xsan_protocol::error::Code;

/// Wait before the next attempt.
const RETRY: Duration = Duration::from_millis(100);

pub struct Server {
    pub client: ControlClient,
    pub number: u64,
    is_registered: OnceCell<()>,
}

impl Server {
    pub fn new(config: &NodeConfig, number: u64) -> std::io::Result<Self> {
        let client = crate::node::client(config, crate::node::trust(config)?);
        Ok(Self { client, number, is_registered: OnceCell::new() })
    }

    /// Waits until the node answers, and the locks of an earlier mount have ended.
    pub async fn wait_ready(&self) {
        loop {
            match self.register().await {
                // There are no files yet. The first lock registers this mount.
                Err(error) if error.code() == Code::UpgradeUnfinished => return,
                Err(error) => tracing::debug!(code = error.code().number(), "cannot register yet: {error}"),
                Ok(()) => return,
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    pub async fn register(&self) -> Result<(), ClientError> {
        let register = async || loop {
            match self.client.set_pool_server(self.number, 0).await {
                // The node does not know yet which mount is registered.
                Err(error) if error.code() == Code::PoolServerReplaced => tokio::time::sleep(RETRY).await,
                result => return result,
            }
        };
        self.is_registered.get_or_try_init(register).await.copied()
    }

    /// Ends all locks of this mount.
    pub async fn end(&self) {
        if let Err(error) = self.client.set_pool_server(0, self.number).await
            && error.code() != Code::UpgradeUnfinished
        {
            tracing::warn!(code = error.code().number(), "locks stay until the next start: {error}");
        }
    }
}
