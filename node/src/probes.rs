//! `/healthz` and `/readyz`, for the probes of containers.
//!
//! `/healthz` answers as long as xsan-node runs: a restart of the container cannot do more than it does.
//! `/readyz` lets a rolling upgrade go on only when this node has its replicas again.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use xsan_client::ControlClient;
use xsan_common::config::FieldError;
use xsan_protocol::proto::ClusterStatusReply;

use crate::error::NodeError;
use crate::ready;

const CONNECTIONS_MAX: usize = 64;
const CONNECTION_WAIT: Duration = Duration::from_secs(5);
/// An answer is used for this long. Each new one asks all nodes.
const ANSWER_LIFETIME: Duration = Duration::from_secs(1);
/// The leader gives a node its replicas back within this time. Groups that stay degraded wait for something else.
const RETURN_WAIT: Duration = Duration::from_secs(15);

type Readiness = Result<(), &'static str>;

/// The state behind `/readyz`. Clones share it.
#[derive(Clone, Default)]
pub struct Probes {
    /// A client of the node, and its id. It is set when the node serves.
    node: Arc<OnceLock<(ControlClient, u32)>>,
    history: Arc<Mutex<History>>,
}

#[derive(Default)]
struct History {
    last: Option<(Instant, Readiness)>,
    /// Since then, no answer has shown a replica of this node that catches up.
    quiet_since: Option<Instant>,
    /// Later resyncs come from moves or from other nodes.
    has_caught_up: bool,
}

impl History {
    fn judge(&mut self, status: &ClusterStatusReply, id: u32, now: Instant) -> Readiness {
        let own = ready::serving(status, id).ok_or("the data process does not serve")?;
        if own.learner_groups > 0 {
            self.quiet_since = None;
        } else {
            let is_whole = status.groups.is_none_or(|groups| groups.degraded + groups.inactive == 0);
            self.has_caught_up |= is_whole || now >= *self.quiet_since.get_or_insert(now) + RETURN_WAIT;
        }
        if self.has_caught_up { Ok(()) } else { Err("the replicas of the node are catching up") }
    }
}

impl Probes {
    /// Serves the probes in a task.
    pub async fn listen(&self, address: SocketAddr) -> Result<(), NodeError> {
        let listener = TcpListener::bind(address).await;
        let listener = listener.map_err(|error| match error.kind() {
            ErrorKind::AddrInUse => NodeError::AddressInUse { what: "probe address", address },
            _ => NodeError::Field {
                source: FieldError {
                    field: "--probe-address".into(),
                    problem: format!("{address} cannot be bound: {error}"),
                },
            },
        })?;
        let (probes, places) = (self.clone(), Arc::new(Semaphore::new(CONNECTIONS_MAX)));
        tokio::spawn(async move {
            while let Ok(place) = places.clone().acquire_owned().await {
                let Ok((stream, _)) = listener.accept().await else {
                    sleep(ANSWER_LIFETIME).await;
                    continue;
                };
                let probes = probes.clone();
                tokio::spawn(async move {
                    let service = service_fn(|request| probes.answer(request.uri().path().to_owned()));
                    let serving = http1::Builder::new()
                        .keep_alive(false)
                        .serve_connection(TokioIo::new(stream), service);
                    // A prober that fails sees that itself.
                    let _ = timeout(CONNECTION_WAIT, serving).await;
                    drop(place);
                });
            }
        });
        Ok(())
    }

    /// Notes that the node with this id serves.
    pub fn on_serving(&self, client: ControlClient, id: u32) {
        self.node.get_or_init(|| (client, id));
    }

    async fn answer(&self, path: String) -> Result<Response<String>, !> {
        let (status, text) = match path.as_str() {
            "/healthz" => (StatusCode::OK, "alive"),
            "/readyz" => match self.readiness().await {
                Ok(()) => (StatusCode::OK, "ready"),
                Err(why) => (StatusCode::SERVICE_UNAVAILABLE, why),
            },
            _ => (StatusCode::NOT_FOUND, "ask /healthz or /readyz"),
        };
        let mut response = Response::new(format!("{text}\n"));
        *response.status_mut() = status;
        Ok(response)
    }

    async fn readiness(&self) -> Readiness {
        let (client, id) = self.node.get().ok_or("the node does not serve yet; its log says why")?;
        let mut history = self.history.lock().await;
        if let Some((_, readiness)) = history.last.filter(|(at, _)| at.elapsed() < ANSWER_LIFETIME) {
            return readiness;
        }
        let status = client.cluster_status().await.map_err(|_| "the control process does not answer");
        let readiness = status.and_then(|status| history.judge(&status, *id, Instant::now()));
        history.last = Some((Instant::now(), readiness));
        readiness
    }
}

#[cfg(test)]
mod tests {
    use xsan_protocol::proto::{GroupCounts, Node, NodeStatus};

    use super::*;

    fn status(state: &str, learner_groups: u32, degraded: u32) -> ClusterStatusReply {
        let node = Some(Node { id: 1, ..Node::default() });
        let own = NodeStatus {
            node,
            state: state.into(),
            used_bytes: Some(0),
            learner_groups,
            ..Default::default()
        };
        let groups = Some(GroupCounts { degraded, ..GroupCounts::default() });
        ClusterStatusReply { nodes: vec![own], groups, ..ClusterStatusReply::default() }
    }

    #[test]
    fn a_node_is_ready_once_it_has_its_replicas_again() {
        let (mut history, start) = (History::default(), Instant::now());
        let mut is_ready =
            |status, waits: u32| history.judge(&status, 1, start + waits * RETURN_WAIT).is_ok();
        assert!(!is_ready(status("up", 0, 8), 0), "the leader has not made it a learner yet");
        assert!(!is_ready(status("up", 4, 8), 2));
        assert!(!is_ready(status("up", 0, 4), 3));
        assert!(is_ready(status("up", 0, 4), 4), "these groups wait for another node");
        assert!(is_ready(status("up", 2, 0), 5), "a move is no reason to leave");
        assert!(!is_ready(status("data-down", 0, 0), 6));
        assert!(History::default().judge(&status("up", 0, 0), 1, start).is_ok());
    }
}
