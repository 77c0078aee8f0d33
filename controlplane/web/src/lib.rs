//! The web port of a node: the page, its JSON, and the metrics.
//!
//! - `caller` decides who asks, and makes calls of the API on that caller's behalf. So roles and audit are those of gRPC.
//! - `views` and `actions` are the JSON of the page, and `page/` has its files. `metrics` is for Prometheus.
//! - `transfers` moves the data of objects. `repositories` reaches the points of backups, through xsan-meta.
//!
//! Invariants
//! - Only a ticket in a header allows a change. Browsers add no such header for other sites, and there are no cookies.
//! - A secure cluster accepts tickets only over TLS.
//! - Without TLS, the node answers only under its own names. So no site reads it by giving its own name this address.
//! - A node that cannot serve this port runs without it.

mod actions;
mod caller;
mod files;
mod metrics;
mod repositories;
mod transfers;
mod views;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, Request};
use axum::http::uri::Authority;
use axum::http::{HeaderName, HeaderValue, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post, put};
use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use xsan_common::config::Web;
use xsan_common::net::sockets::listen_on_all;
use xsan_control_api::observe::Context;
use xsan_protocol::error::Code;
use xsan_protocol::grpc::Boxed;
use xsan_protocol::health::Check;
use xsan_protocol::map::{ClusterMap, Node};
use xsan_rpc::https::{self, Certificate};
use xsan_rpc::listen;

use caller::{Connection, Failure};

const CONNECTIONS_MAX: usize = 256;
/// Longest wait for the handshake, and for the head of each request.
const HEAD_WAIT: Duration = Duration::from_secs(20);
/// A connection ends after this time, also if its client sends or reads very slowly.
const CONNECTION_MAX: Duration = Duration::from_secs(600);
const CLOSE_WAIT: Duration = Duration::from_secs(60);
/// The transfer of an object outlasts `CONNECTION_MAX` while it moves this much in each `CLOSE_WAIT`.
const PROGRESS_BYTES_MIN: u64 = 64 << 10;
const HEAD_BYTES_MAX: usize = 16 << 10;
const BODY_BYTES_MAX: usize = 64 << 10;
const BIND_RETRY: Duration = Duration::from_secs(5);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// An answer gets those of these headers that it lacks.
const HEADERS: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
];

/// Serves until the task is dropped.
pub fn serve(ips: Vec<IpAddr>, settings: Web, context: Context) -> Boxed<'static, ()> {
    Box::pin(async move {
        if settings.port == 0 {
            return;
        }
        let (address, problems) = (SocketAddr::new(ips[0], settings.port), context.problems.clone());
        // The data process and the other nodes of this host bind their ports first.
        if context
            .handle
            .watch_state()
            .wait_for(|state| state.registered(context.handle.node()).is_some())
            .await
            .is_err()
        {
            return;
        }
        let listener = loop {
            let bound = match owner_of(address, context.handle.state().map()) {
                Some(owner) => Err(std::io::Error::other(format!("is a port of node {owner}"))),
                None => listen_on_all(&ips, settings.port).and_then(listen::Listeners::from_std),
            };
            problems.set(
                Check::PageDown,
                "web.port",
                bound.as_ref().err().map(|error| format!("{address}: {error}")),
            );
            match bound {
                Ok(listener) => break listener,
                Err(_) => sleep(BIND_RETRY).await,
            }
        };
        context.page.get_or_init(|| (address, settings.tls.is_some()));
        let report = move |problem| problems.set(Check::PageDown, "web.certificate", problem);
        let certificate = https::follow(settings.tls, context.security.trust.clone(), report).await;
        let (router, mut connections) = (router(&context, settings.domains.into()), JoinSet::new());
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((tcp, _)) => drop(connections.spawn(serve_one(tcp, context.clone(), certificate.clone(), router.clone()))),
                    Err(_) => sleep(ACCEPT_PAUSE).await,
                },
                Some(_) = connections.join_next() => {}
            }
        }
    })
}

/// Names the node that listens on this address whenever it runs.
fn owner_of(address: SocketAddr, map: &ClusterMap) -> Option<String> {
    let uses = |node: &&Node| {
        let mut ports = node.data.iter().flat_map(|data| data.shard_ports.iter().chain([&data.nbd_port]));
        node.control_port == address.port() || ports.any(|port| *port == address.port())
    };
    map.nodes.values().filter(|node| node.address == address.ip()).find(uses).map(|node| node.name.clone())
}

async fn serve_one(tcp: TcpStream, context: Context, certificate: Certificate, router: Router) {
    let accept = listen::accept(&context.security.trust, tcp, || certificate());
    let Ok(Ok(stream)) = timeout(HEAD_WAIT, accept).await else { return };
    let (watch, peer) = (stream.watch().expect("an accepted socket is watched"), stream.peer.clone());
    let moved_bytes = Arc::<AtomicU64>::default();
    let connection = Connection {
        peer: peer.clone(),
        is_tls: stream.is_tls(),
        keep: watch.exemption(),
        moved_bytes: moved_bytes.clone(),
    };
    watch.tolerate_while(move |roster| peer.is_known(roster));
    let service = TowerToHyperService::new(router.layer(Extension(connection)));
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_WAIT).max_buf_size(HEAD_BYTES_MAX);
    let mut serving = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
    if timeout(CONNECTION_MAX, serving.as_mut()).await.is_err() {
        serving.as_mut().graceful_shutdown();
        // A client whose connection fails sees that itself.
        while timeout(CLOSE_WAIT, serving.as_mut()).await.is_err()
            && moved_bytes.swap(0, Ordering::Relaxed) >= PROGRESS_BYTES_MIN
        {}
    }
}

fn router(context: &Context, domains: Arc<[String]>) -> Router {
    let mut router = Router::new();
    for &(path, kind, content) in files::FILES {
        router = router.route(path, get(async move || ([(header::CONTENT_TYPE, kind)], content)));
    }
    router
        .route_layer(middleware::from_fn_with_state(context.clone(), prefer_tls))
        .route("/metrics", get(metrics::scrape))
        .route("/api/session", get(views::session))
        .route("/api/status", get(views::status))
        .route("/api/history", get(views::history))
        .route("/api/load", get(views::load))
        .route("/api/volumes", get(views::volumes))
        .route("/api/volume", get(views::volume))
        .route("/api/policies", get(views::policies))
        .route("/api/family", get(views::family))
        .route("/api/guests", get(views::guests::list))
        .route("/api/guest", get(views::guests::named))
        .route("/api/buckets", get(views::stores::buckets))
        .route("/api/file_systems", get(views::stores::file_systems))
        .route("/api/file_snapshots", get(views::stores::file_snapshots))
        .route("/api/space", get(views::stores::space))
        .route("/api/objects", get(views::objects::list))
        .route("/api/versions", get(views::objects::versions))
        .route("/api/details", get(views::objects::details))
        .route("/api/bucket_rules", get(views::objects::rules))
        .route("/api/devices", get(views::hardware::devices))
        .route("/api/cores", get(views::hardware::cores))
        .route("/api/unused_disks", get(views::hardware::unused_disks))
        .route("/api/links", get(views::hardware::links))
        .route("/api/users", get(views::access::users))
        .route("/api/keys", get(views::access::keys))
        .route("/api/quotas", get(views::access::quotas))
        .route("/api/nvme", get(views::access::nvme))
        .route("/api/audit", get(views::access::audit))
        .route("/api/peers", get(views::peers))
        .route("/api/mirrors", get(views::mirrors))
        .route("/api/points", get(views::backups::points))
        .route("/api/schedule", get(views::backups::schedule))
        .route("/api/tasks", get(views::tasks))
        .route("/api/events", get(views::events))
        .route("/api/action", post(actions::run))
        .route("/api/object", put(transfers::upload))
        .route("/api/download", get(transfers::download))
        .layer(middleware::from_fn_with_state((context.clone(), domains), check_host))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(Extension(Arc::<metrics::Cache>::default()))
        .layer(Extension(transfers::Grants::default()))
        .layer(Extension(caller::NodeClient::default()))
        .layer(middleware::map_response(async |mut response: Response| {
            for (name, value) in HEADERS {
                response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
            }
            response
        }))
        .with_state(context.clone())
}

/// Whether no stranger can have registered the name in a header `Host`.
fn is_own_name(host: &str, domains: &[String]) -> bool {
    let Ok(authority) = host.parse::<Authority>() else { return false };
    let name = authority.host().trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
    let is_within = |domain: &String| {
        name.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    !name.contains('.') || name.parse::<IpAddr>().is_ok() || domains.iter().any(is_within)
}

async fn check_host(
    axum::extract::State((context, domains)): axum::extract::State<(Context, Arc<[String]>)>,
    Extension(connection): Extension<Connection>,
    request: Request,
    next: Next,
) -> Response {
    let host = request.headers().get(header::HOST).map(|host| String::from_utf8_lossy(host.as_bytes()));
    let is_redirected = request.uri().path() == "/" && context.security.trust.view().roster.is_secure();
    match host.filter(|host| !connection.is_tls && !is_redirected && !is_own_name(host, &domains)) {
        Some(host) => {
            Failure::new(Code::ConfigInvalid, format!("the node does not know itself as {host:.300}"))
                .into_response()
        }
        None => next.run(request).await,
    }
}

/// Sends a browser to HTTPS, before it gets the script that would send its ticket.
async fn prefer_tls(
    axum::extract::State(context): axum::extract::State<Context>,
    Extension(connection): Extension<Connection>,
    request: Request,
    next: Next,
) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    match host.filter(|_| !connection.is_tls && context.security.trust.view().roster.is_secure()) {
        Some(host) => Redirect::temporary(&format!("https://{host}/")).into_response(),
        None => next.run(request).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_anyone_could_register_is_refused() {
        let is_own = |host| is_own_name(host, &["example.org".to_owned()]);
        for own in ["10.0.0.1:9080", "[::1]:9080", "localhost", "node-1:9080", "Node-1.Example.org.:9080"] {
            assert!(is_own(own), "{own}");
        }
        for foreign in
            ["example.net:9080", "anexample.org", "example.org.example.net", "10.0.0.1.example.net"]
        {
            assert!(!is_own(foreign), "{foreign}");
        }
    }

    #[test]
    fn the_port_of_a_node_that_restarts_stays_free() {
        let state = xsan_control_core::sample::state(2, 1);
        let node = state.map().nodes.values().next().expect("there are two");
        assert!(owner_of(node.control_address(), state.map()).is_some());
        assert_eq!(owner_of(SocketAddr::new(node.address, 9080), state.map()), None);
    }
}
