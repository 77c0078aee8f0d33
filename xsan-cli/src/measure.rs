//! The measurements of `stats show` and `why`: their subject, and the counters of the nodes and services.

use std::time::Instant;

use xsan_client::view::service::ServiceView;
use xsan_client::{ControlClient, GatewayReport, ObjectClient};
use xsan_protocol::error::Code;
use xsan_protocol::proto::{NodePerf, ObjectStoreStatus, Volume};

use crate::failure::{About, Failure};
use crate::text::join;

// Decides the meaning of a name that several things have.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct KindOptions {
    /// The name is that of a bucket, even if a volume has it too
    #[arg(long, requires = "name", conflicts_with = "fs")]
    bucket: bool,
    /// The name is that of a file system, even if a volume or bucket has it too
    #[arg(long, requires = "name")]
    fs: bool,
}

/// The thing that a command measures.
#[derive(Clone, Debug)]
pub enum Subject {
    Volume(Box<Volume>),
    /// A bucket in its store, or a file system.
    Store {
        store: Box<ObjectStoreStatus>,
        bucket: Option<String>,
    },
}

impl Subject {
    /// Finds a volume, else a bucket, else a file system.
    pub async fn find(client: &ControlClient, name: &str, kind: KindOptions) -> Result<Self, Failure> {
        let bucket = async || {
            let store = client.get_bucket(name).await.about("bucket", name)?.store.unwrap_or_default();
            Ok::<_, Failure>(Self::Store { store: store.into(), bucket: Some(name.to_owned()) })
        };
        let file_system = async || {
            let store = client.get_file_system(name).await.about("file system", name)?;
            Ok::<_, Failure>(Self::Store { store: store.into(), bucket: None })
        };
        if kind.bucket {
            return bucket().await;
        } else if kind.fs {
            return file_system().await;
        }
        match client.get_volume(name).await.about("volume", name) {
            Err(missing) if missing.code() == Code::VolumeNotFound => match bucket().await {
                Ok(found) => Ok(found),
                Err(_) => file_system().await.map_err(|_| missing),
            },
            found => Ok(Self::Volume(found?.volume.unwrap_or_default().into())),
        }
    }
}

/// The counters of the cluster at one time.
#[derive(Clone, Debug)]
pub struct Sample {
    pub nodes: Vec<NodePerf>,
    /// The arrival of `nodes`.
    pub time: Instant,
    pub stores: Vec<ObjectStoreStatus>,
    pub gateways: Vec<GatewayReport>,
}

impl Sample {
    /// Asks the nodes. With `objects`, also asks for the services, if the cluster has any.
    pub async fn take(client: &ControlClient, objects: Option<&ObjectClient>) -> Result<Self, Failure> {
        let nodes = async { Ok((client.perf_stats(None).await?, Instant::now())) };
        let services = async {
            let Some(objects) = objects else { return Ok(Default::default()) };
            let stores = match client.list_object_stores().await {
                // The cluster's release or feature level has no stores.
                Err(error) if matches!(error.code(), Code::Unsupported | Code::UpgradeUnfinished) => {
                    Vec::new()
                }
                stores => stores?,
            };
            let gateways = if stores.is_empty() { Vec::new() } else { objects.services().await };
            Ok::<_, Failure>((stores, gateways))
        };
        let ((nodes, time), (stores, gateways)) = tokio::try_join!(nodes, services)?;
        Ok(Self { nodes, time, stores, gateways })
    }

    pub fn seconds_since(&self, before: &Self) -> f64 {
        (self.time - before.time).as_secs_f64()
    }

    /// Measures the service of a store, at the node that runs it now.
    pub fn service(&self, before: &Self, store: &ObjectStoreStatus) -> ServiceView {
        let present = self.stores.iter().find(|present| present.id() == store.id());
        ServiceView::measure(present.unwrap_or(store), &before.gateways, &self.gateways)
    }

    /// Names the nodes whose xsan-meta has not answered for this sample, or for the one before.
    pub fn silent_gateways(&self, before: &Self) -> Vec<String> {
        let is_silent = |node: &&NodePerf| before.lacks_gateway(node.node) || self.lacks_gateway(node.node);
        self.nodes.iter().filter(is_silent).map(|node| node.name.clone()).collect()
    }

    /// With stores, every node runs a gateway. The cluster stops listing one that stays silent.
    fn lacks_gateway(&self, node: u32) -> bool {
        !self.stores.is_empty() && !self.gateways.iter().any(|one| one.node == node && one.services.is_some())
    }
}

/// Returns the note about the gateways that do not answer, behind an empty line, or nothing.
pub fn silent_gateways_note(nodes: &[String]) -> String {
    if nodes.is_empty() { String::new() } else { format!("\nno answer from xsan-meta on {}\n", join(nodes)) }
}
