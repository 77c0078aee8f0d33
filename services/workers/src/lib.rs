//! Runs the transfers and backups that Raft has appointed this process to, and ends them with their appointments.
//!
//! `points` serves the workers of peers, and `restore` the page. xsan-meta runs all of them.

mod backup;
pub mod points;
pub mod restore;
mod transfer;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use xsan_client::{ControlClient, Options};
use xsan_common::config::NodeConfig;
use xsan_common::net::sockets::META_SOCKET;
use xsan_protocol::error::Retry;
use xsan_protocol::grpc::Boxed;
use xsan_protocol::limits::API_MESSAGE_MAX;
use xsan_protocol::proto::WatchWorkRequest;
use xsan_protocol::proto::meta_link_client::MetaLinkClient;
use xsan_protocol::proto::work_client::WorkClient;
use xsan_rpc::Dialer;
use xsan_trust::Trust;

/// The control process waits up to 10 s for news, and as long for a leader.
const CALL_WAIT: Duration = Duration::from_secs(25);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The ways to the rest of this node, and to other clusters.
#[derive(Clone)]
pub struct Surroundings {
    pub work: WorkClient<Channel>,
    pub nbd_socket: PathBuf,
    link: MetaLinkClient<Channel>,
    node: String,
    control: SocketAddr,
    data_dir: PathBuf,
    trust: Trust,
}

impl Surroundings {
    pub fn new(config: &NodeConfig, trust: &Trust) -> io::Result<Self> {
        let cluster = &config.cluster;
        let uri = format!("unix://{}", std::path::absolute(cluster.data_dir.join(META_SOCKET))?.display());
        let channel = Endpoint::from_shared(uri).map_err(io::Error::other)?.timeout(CALL_WAIT).connect_lazy();
        Ok(Self {
            link: MetaLinkClient::new(channel.clone()),
            work: WorkClient::new(channel).max_decoding_message_size(API_MESSAGE_MAX),
            nbd_socket: cluster.nbd_socket(),
            node: cluster.node_id.clone(),
            control: SocketAddr::new(cluster.bind_ip, cluster.bind_port),
            data_dir: cluster.data_dir.clone(),
            trust: trust.clone(),
        })
    }

    /// A client with the rights of this node, which it asks first.
    fn client(&self) -> ControlClient {
        ControlClient::new(vec![self.control.into()], Options::default())
            .with_dialer(Dialer::Node(self.trust.clone()))
    }
}

/// Repeats a report until the cluster has taken or refused it. An election must not cost the work so far.
async fn report<T, Fut: Future<Output = Result<T, Status>>>(
    send: impl Fn() -> Fut,
) -> Result<T, xsan_client::Refusal> {
    loop {
        match send().await.map_err(|status| xsan_client::Refusal::from_status(&status)) {
            Ok(reply) => return Ok(reply),
            Err(Some(refusal)) if refusal.code().is_none_or(|code| code.retry() == Retry::Never) => {
                return Err(refusal);
            }
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Runs until the process ends. Each appointment is started once.
pub fn follow(surroundings: Surroundings, run: u64) -> Boxed<'static, ()> {
    Box::pin(async move {
        let (mut tasks, mut started) = (JoinSet::new(), BTreeMap::<u64, AbortHandle>::new());
        loop {
            let request = WatchWorkRequest { run, known: started.keys().copied().collect() };
            let Ok(reply) = surroundings.work.clone().watch_work(request).await else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };
            let (reply, mut earlier) = (reply.into_inner(), std::mem::take(&mut started));
            for order in reply.transfers {
                let appointment = order.appointment;
                let task = earlier
                    .remove(&appointment)
                    .unwrap_or_else(|| tasks.spawn(transfer::run(surroundings.clone(), order)));
                started.insert(appointment, task);
            }
            for schedule in reply.backups {
                let appointment = schedule.worker.unwrap_or_default().appointment;
                let task = earlier
                    .remove(&appointment)
                    .unwrap_or_else(|| tasks.spawn(backup::run(surroundings.clone(), schedule)));
                started.insert(appointment, task);
            }
            earlier.values().for_each(AbortHandle::abort);
            while let Some(ended) = tasks.try_join_next() {
                // No report would end its appointment. The next run of this process gets another one.
                assert!(!ended.is_err_and(|error| error.is_panic()), "a worker has panicked");
            }
        }
    })
}
