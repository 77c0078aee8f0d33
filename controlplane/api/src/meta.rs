//! Serves this node's xsan-meta on a Unix socket. Only the node's user can connect: the catalog has secret keys.

use std::time::Duration;

use futures::future::join_all;
use tokio::net::UnixListener;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Appoint, Command};
use xsan_control_core::timing::META_REPORT_INTERVAL;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::files::escape;
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto::meta_link_server::{MetaLink, MetaLinkServer};
use xsan_protocol::proto::work_server::WorkServer;
use xsan_protocol::proto::{self, MetaLinkReply, WatchCatalogReply};
use xsan_rpc::{Roles, Stream};
use xsan_trust::Proof;

use super::error::ApiError;
use super::{Context, buckets, file_snapshots, stores};
use crate::observe::fan_out;

/// Longest wait for a leader that confirms the catalog. It outlasts an election.
const REFRESH_WAIT: Duration = Duration::from_secs(4);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

type Answer<T> = Result<Response<T>, Status>;

/// Serves until the task is dropped.
pub async fn serve(listener: UnixListener, context: Context) {
    let server = Server::builder()
        .layer(Roles(context.security.guard()))
        .add_service(WorkServer::new(context.clone()))
        .add_service(MetaLinkServer::new(context));
    let own = |stream| {
        Stream::local(stream, Proof::Local { name: "xsan-meta".to_owned(), role: proto::Role::Node })
    };
    if let Err(error) =
        server.serve_with_incoming(UnixListenerStream::new(listener).map(|stream| stream.map(own))).await
    {
        tracing::error!(%error, "xsan-meta cannot reach this process any more");
    }
}

/// Returns the times that most of `voter_count` voters have reached, and have not passed.
pub(crate) fn agreed(mut times: Vec<u64>, voter_count: usize) -> Option<proto::Clocks> {
    times.sort_unstable();
    let unpassed_unix_ms = *times.get(voter_count / 2)?;
    Some(proto::Clocks { reached_unix_ms: times[times.len() - 1 - voter_count / 2], unpassed_unix_ms })
}

impl Context {
    /// Asks the voters for their times.
    pub(crate) async fn clocks(&self) -> Result<proto::Clocks, ApiError> {
        let state = self.handle.state();
        let voters = Vec::from_iter(state.map().nodes.values().filter(|node| node.voter));
        let answers = join_all(voters.iter().map(|node| fan_out::status(self, node))).await;
        // Older releases send no time.
        let times =
            answers.into_iter().flatten().map(|status| status.unix_ms).filter(|unix_ms| *unix_ms != 0);
        agreed(times.collect(), voters.len()).ok_or(ApiError::Raft(ProposeError::NoQuorum))
    }

    fn newer_than(&self, state: &ClusterState, known: u64) -> Response<WatchCatalogReply> {
        let encrypted = state.catalog().stores.iter().filter(|store| state.is_encrypted(store));
        let has_lease =
            self.link.watch_lease().borrow().is_some_and(|until| xsan_control_raft::clock::now() < until);
        Response::new(WatchCatalogReply {
            catalog: (state.catalog().version > known).then(|| state.catalog().clone()),
            feature_level: state.feature_level().number(),
            encrypted_stores: encrypted.map(|store| store.id).collect(),
            quotas: self.quotas.grants(),
            is_out_of_service: !has_lease || state.nodes().is_in_maintenance(self.handle.node()),
        })
    }

    async fn commit(&self, command: Command) -> Answer<MetaLinkReply> {
        self.handle.propose_and_apply(command).await.map_err(ApiError::from)?;
        Ok(Response::new(MetaLinkReply {}))
    }
}

#[tonic::async_trait]
impl MetaLink for Context {
    async fn watch_catalog(&self, request: Request<proto::WatchCatalogRequest>) -> Answer<WatchCatalogReply> {
        let proto::WatchCatalogRequest { process, known, problems, plain_clients, waits, quotas, reporter } =
            request.into_inner();
        self.meta.on_waits(waits);
        self.quotas.on_report(reporter, quotas.unwrap_or_default());
        if let Some(process) = process {
            self.meta.on_report(process, problems, plain_clients);
        }
        let mut state = self.handle.watch_state();
        // The process reports again after the answer, with or without news.
        let _ = timeout(META_REPORT_INTERVAL, state.wait_for(|state| state.catalog().version > known)).await;
        Ok(self.newer_than(&self.handle.state(), known))
    }

    async fn refresh_catalog(
        &self,
        request: Request<proto::RefreshCatalogRequest>,
    ) -> Answer<WatchCatalogReply> {
        let newest = async {
            loop {
                match fan_out::catch_up(self).await {
                    Some(state) => return state,
                    None => tokio::time::sleep(RETRY_INTERVAL).await,
                }
            }
        };
        let state =
            timeout(REFRESH_WAIT, newest).await.map_err(|_| ApiError::Raft(ProposeError::NoQuorum))?;
        Ok(self.newer_than(&state, request.into_inner().known))
    }

    async fn read_clocks(&self, _: Request<proto::ReadClocksRequest>) -> Answer<proto::Clocks> {
        Ok(Response::new(self.clocks().await?))
    }

    async fn resign(&self, request: Request<proto::ResignRequest>) -> Answer<MetaLinkReply> {
        let proto::ResignRequest { store, appointment } = request.into_inner();
        self.commit(Command::Appoint(Appoint { store, replaces: appointment, node: 0 })).await
    }

    async fn fence_gateway(&self, request: Request<proto::FenceGatewayRequest>) -> Answer<MetaLinkReply> {
        let fence = request.into_inner();
        let reply = self.commit(Command::FenceGateway(fence)).await?;
        stores::wait_fenced(self, fence.store).await?;
        Ok(reply)
    }

    async fn add_bucket(&self, request: Request<proto::CreateBucketRequest>) -> Answer<proto::BucketStatus> {
        Ok(Response::new(buckets::create(self, request.into_inner()).await?))
    }

    async fn remove_bucket(&self, request: Request<proto::RemoveBucketRequest>) -> Answer<MetaLinkReply> {
        self.commit(Command::RemoveBucket(request.into_inner())).await
    }

    async fn mark_locks(&self, request: Request<proto::MarkLocksRequest>) -> Answer<MetaLinkReply> {
        self.commit(Command::MarkLocks(request.into_inner())).await
    }

    async fn open_file_snapshot(&self, request: Request<proto::FileSnapshotName>) -> Answer<MetaLinkReply> {
        file_snapshots::open(self, &request.into_inner().name).await?;
        Ok(Response::new(MetaLinkReply {}))
    }

    async fn record_event(&self, request: Request<proto::RecordEventRequest>) -> Answer<MetaLinkReply> {
        let proto::RecordEventRequest { kind, object, node, mount_point, what } = request.into_inner();
        let message = if node == 0 {
            format!("{object} {what}")
        } else {
            let node = self.handle.state().node_name(NodeId(node));
            format!("the mount of {object} at {} on {node} {what}", escape(mount_point.as_bytes()))
        };
        self.leader.add_event(&kind, object, message);
        Ok(Response::new(MetaLinkReply {}))
    }

    async fn close_file_snapshot(&self, request: Request<proto::ResignRequest>) -> Answer<MetaLinkReply> {
        self.commit(Command::CloseFileSnapshot(request.into_inner())).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_moves_neither_bound_to_the_unsafe_side() {
        let bounds = |times: &[u64], count| {
            agreed(times.to_vec(), count).map(|all| (all.reached_unix_ms, all.unpassed_unix_ms))
        };
        assert_eq!(bounds(&[900, 50, 51], 3), Some((51, 51)));
        assert_eq!(bounds(&[900, 50], 3), Some((50, 900)));
        assert_eq!(bounds(&[1, 50, 51], 5), Some((1, 51)));
        assert_eq!([bounds(&[900], 3), bounds(&[50], 1)], [None, Some((50, 50))]);
    }
}
