//! Finds the mounts that refuse a deletion, a rollback or the removal of a node. Only the services know them.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use xsan_control_core::state::error::Refusal;
use xsan_protocol::calls::DescribeFileSystem;
use xsan_protocol::error::{Code, Retry};
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto::{DescribeFileSystemRequest, FileSystemUsage, StoreKind};

use super::Context;
use super::error::ApiError;

/// Longest wait for the service. Clients wait longer for their answer, and then ask again.
const SERVICE_WAIT: Duration = Duration::from_millis(2500);
const ASK_AGAIN: Duration = Duration::from_millis(100);

/// Checks a file system or a snapshot of one.
///
/// # Errors
/// 384 `FileSystemMounted`. 357 `ServiceAbsent`, or an error of the service: the mounts are unknown.
pub async fn check_unmounted(context: &Context, name: &str) -> Result<(), ApiError> {
    // The SDK checks below this level. That of release 0.3.0 cannot say that the user has given `force`.
    if context.handle.state().feature_level() < FeatureLevel::GUARDS {
        return Ok(());
    }
    let object = format!("file system {name}");
    let (code, message) = match timeout(SERVICE_WAIT, usage(context, name)).await {
        Ok(Ok(usage)) => {
            let state = context.handle.state();
            let Some(places) = usage.describe_mounts(|node| state.node_name(NodeId(node))) else {
                return Ok(());
            };
            (Code::FileSystemMounted, format!("{object} is mounted at {places}"))
        }
        Ok(Err(refusal)) => (refusal.code().unwrap_or(Code::Internal), refusal.to_string()),
        Err(_) => (Code::ServiceAbsent, format!("{object} may be mounted: its service does not answer")),
    };
    Err(ApiError::Refused(Refusal { code, object, message }))
}

/// Describes the mounts on the host of a node. A service that does not answer must not keep a node in the cluster.
pub async fn on_node(context: &Context, node: NodeId) -> Vec<String> {
    let state = context.handle.state();
    let served =
        state.catalog().stores.iter().filter(|store| store.kind() == StoreKind::Files && store.node != 0);
    let ask = async |name: &str| {
        let clients = timeout(SERVICE_WAIT, usage(context, name)).await.ok()?.ok()?.clients;
        let mount =
            clients.into_iter().find(|client| client.node == node.0 && !client.mount_point.is_empty())?;
        Some(format!("the mount of {name} at {}", mount.mount_point))
    };
    let asked = Vec::from_iter(served.map(|store| ask(&store.name)));
    futures::future::join_all(asked).await.into_iter().flatten().collect()
}

/// Asks the appointed node until it answers, or refuses for good.
async fn usage(context: &Context, name: &str) -> Result<FileSystemUsage, xsan_client::Refusal> {
    loop {
        let state = context.handle.state();
        // A snapshot without a store has no client. The question would open it.
        let Some(store) = state.catalog().file_system(name) else { return Ok(FileSystemUsage::default()) };
        let process = state.catalog().processes.iter().find(|process| process.node == store.node);
        if let Some(process) = process {
            let request = DescribeFileSystemRequest { name: name.to_owned() };
            match context.nodes.ask_at::<DescribeFileSystem>(&process.address, request).await {
                Ok(reply) => return Ok(reply),
                Err(status) => {
                    let is_final = |refusal: &xsan_client::Refusal| {
                        refusal.code().is_none_or(|code| code.retry() == Retry::Never)
                    };
                    xsan_client::Refusal::from_status(&status).filter(is_final).map_or(Ok(()), Err)?;
                }
            }
        }
        sleep(ASK_AGAIN).await;
    }
}
