//! `xsan-meta`: the gateway of a node, and the services of the object stores that Raft has appointed it to.
//!
//! `xsan-node` starts it once the cluster has a bucket, a key, a peer or a schedule of backups. It keeps nothing on this host.
//!
//! - `host` starts and stops services by the catalog. `runner` drives one, on `volume` and `database`.
//! - `api` serves the SDK, and `xsan_s3` serves S3. Both use the gateway.
//! - `xsan_workers` carries out the transfers of mirrors, the scheduled backups, and the restores of the page.

mod api;
mod database;
mod flaws;
mod host;
mod notifier;
mod problems;
mod quotas;
mod reserve;
mod runner;
mod stats;
mod volume;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use futures::FutureExt;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::transport::Server;
use xsan_common::config::{Metadata, NodeConfig};
use xsan_common::host::random;
use xsan_common::logging;
use xsan_common::net::sockets::{META_SOCKET, listen_on_all};
use xsan_common::process::{exit, open_files};
use xsan_meta_core::proto::stores_server::StoresServer;
use xsan_meta_gateway::{Gateway, Link, NbdSocket, Place};
use xsan_protocol::error::Code;
use xsan_protocol::proto::MetaProcess;
use xsan_protocol::proto::backups_server::BackupsServer;
use xsan_protocol::proto::files_server::FilesServer;
use xsan_protocol::proto::objects_server::ObjectsServer;
use xsan_protocol::proto::points_server::PointsServer;
use xsan_rpc::Roles;
use xsan_rpc::listen::{self, Listeners};
use xsan_trust::audit::Audit;
use xsan_trust::{Guard, Trust, certificates};
use xsan_workers::{Surroundings, points, restore};

use host::Host;
use problems::Problems;

/// Pause after a report that the control process did not take.
const REPORT_RETRY: Duration = Duration::from_millis(50);
/// Pause before another attempt to listen on a port that is taken.
const LISTEN_RETRY: Duration = Duration::from_secs(1);
/// Longest wait for each step of a clean stop.
const STOP_WAIT: Duration = Duration::from_millis(500);
/// A client that has vanished keeps its transfer for about twice this time.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Serves the objects of an XSAN cluster on one node.
#[derive(Debug, Parser)]
#[command(name = "xsan-meta", version)]
struct Arguments {
    /// The node's data directory, prepared by xsan-node.
    #[arg(long)]
    data_dir: PathBuf,
}

pub fn main() -> ExitCode {
    let config = match NodeConfig::load(&Arguments::parse().data_dir) {
        Ok(config) => config,
        Err(error) => return exit::daemon_fails(exit::code_of_config(&error), &error),
    };
    let _log = match logging::init(&config.logging, logging::Process::Meta) {
        Ok(guard) => guard,
        Err(error) => return exit::daemon_fails(error.code(), &error),
    };
    open_files::raise_limit();
    xsan_common::process::writeback::serve();
    xsan_common::process::memory::keep_small();
    let result = tokio::runtime::Runtime::new().and_then(|runtime| {
        let result = runtime.block_on(run(config));
        // A checkpoint may wait for its volume, and the next service does not need it.
        // Its thread would panic if the timers of the runtime ended.
        std::mem::forget(runtime);
        result
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => exit::daemon_fails(exit::code_of(&error, Code::HostShort), &error),
    }
}

async fn run(config: NodeConfig) -> std::io::Result<()> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            logging::reopen();
        }
    });
    let (node, nbd_socket) = (config.numeric_id.0, config.cluster.nbd_socket());
    let (problems, run) = (Problems::default(), random::number());
    let place = Place {
        cluster: config.cluster_id_of_stores().digest(),
        node,
        run,
        mount_point: String::new(),
        mounted_path: String::new(),
        cache: None,
    };
    let guard = open_trust(&config)?;
    let link = Link::new(&config.cluster.data_dir.join(META_SOCKET))?.with_trust(&guard.trust);
    let host = Arc::new(Host::new(place.clone(), nbd_socket.clone(), link.clone(), problems.clone()));
    let gateway =
        Gateway::new(place, link.clone(), Some(Arc::clone(&host) as _), Arc::new(NbdSocket(nbd_socket)));
    let process = watch::Sender::new(MetaProcess { node, run, ..MetaProcess::default() });
    let surroundings = Surroundings::new(&config, &guard.trust)?;
    tokio::spawn(xsan_workers::follow(surroundings.clone(), run).boxed());
    let parts = Parts {
        surroundings,
        config,
        guard,
        gateway: gateway.clone(),
        process: process.clone(),
        problems: problems.clone(),
    };
    tokio::spawn(parts.clone().serve_grpc(Arc::clone(&host)).boxed());
    let trust = parts.guard.trust.clone();
    tokio::spawn(flaws::watch(gateway.clone(), Arc::clone(&host), trust, node, problems.clone()).boxed());
    tokio::spawn(parts.serve_s3().boxed());
    tokio::spawn(quotas::count_buckets(gateway.clone(), node).boxed());
    tokio::spawn(host.follow_catalog(gateway.clone()).boxed());
    let reports = tokio::spawn(keep_reporting(link.clone(), process.subscribe(), problems).boxed());
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    tracing::info!("stopping");
    // Both steps only spare the others a wait.
    let _ = timeout(STOP_WAIT, gateway.close()).await;
    reports.abort();
    let _ = timeout(STOP_WAIT, link.report(Some(MetaProcess::default()), Vec::new())).await;
    Ok(())
}

fn open_trust(config: &NodeConfig) -> std::io::Result<Guard> {
    let mut hosts = certificates::hosts(&config.cluster.all_ips());
    hosts
        .extend(config.metadata.s3_domains.iter().flat_map(|domain| [domain.clone(), format!("*.{domain}")]));
    let data_dir = &config.cluster.data_dir;
    Ok(Guard {
        trust: Trust::load(data_dir, hosts)?.at(config.cluster.bind_ip),
        audit: Audit::start(data_dir, "meta")?,
    })
}

async fn keep_reporting(link: Link, mut process: watch::Receiver<MetaProcess>, problems: Problems) {
    loop {
        let present = process.borrow_and_update().clone();
        tokio::select! {
            result = link.report(Some(present), problems.all()) => if result.is_err() { sleep(REPORT_RETRY).await },
            Ok(()) = process.changed() => {}
        }
    }
}

/// The things that both servers need.
#[derive(Clone)]
struct Parts {
    surroundings: Surroundings,
    config: NodeConfig,
    guard: Guard,
    gateway: Gateway,
    process: watch::Sender<MetaProcess>,
    problems: Problems,
}

impl Parts {
    /// Waits until the port is free. Meanwhile `health` names it, and the rest of the node runs.
    async fn listen(&self, field: &str, port: u16) -> (Listeners, String) {
        let address = SocketAddr::new(self.config.cluster.bind_ip, port);
        self.guard.trust.until_current(sleep).await;
        loop {
            match listen_on_all(&self.config.cluster.all_ips(), port).and_then(Listeners::from_std) {
                Ok(listener) => {
                    self.problems.clear(field);
                    return (listener, address.to_string());
                }
                Err(error) => {
                    let problem = format!("cannot listen on {address}: {error}");
                    self.problems.set(0, field, exit::code_of(&error, Code::AddressInUse), &problem);
                }
            }
            sleep(LISTEN_RETRY).await;
        }
    }

    async fn serve_grpc(self, host: Arc<Host>) {
        let (listener, address) = self.listen("metadata.port", self.config.metadata.port).await;
        self.process.send_modify(|process| process.address = address);
        let api =
            api::Api { gateway: self.gateway, host: Arc::clone(&host), audit: self.guard.audit.clone() };
        let connections =
            listen::for_grpc(listener, self.guard.trust.clone(), tokio::runtime::Handle::current());
        let server = Server::builder()
            .max_concurrent_streams(listen::STREAMS_MAX)
            .http2_keepalive_interval(Some(KEEP_ALIVE))
            .http2_keepalive_timeout(Some(KEEP_ALIVE))
            .layer(Roles(self.guard))
            .add_service(BackupsServer::new(restore::Server(self.surroundings.clone())))
            .add_service(PointsServer::new(points::Server(self.surroundings)))
            .add_service(FilesServer::new(api.clone()))
            .add_service(ObjectsServer::new(api))
            .add_service(StoresServer::new(host::Peers(host)));
        if let Err(error) = server.serve_with_incoming(connections).await {
            self.problems.set(0, "metadata.port", Code::HostShort, &format!("the server has ended: {error}"));
            self.process.send_modify(|process| process.address.clear());
        }
    }

    async fn serve_s3(self) {
        if self.config.metadata.s3_port == 0 {
            return;
        }
        let (listener, address) = self.listen("metadata.s3_port", self.config.metadata.s3_port).await;
        let (Metadata { s3_domains: domains, s3_tls, .. }, trust) =
            (self.config.metadata, self.guard.trust.clone());
        let has_files = s3_tls.is_some();
        let (problems, field) = (self.problems, "metadata.s3_certificate");
        let report = move |problem: Option<String>| match problem {
            None => problems.clear(field),
            Some(problem) => problems.set(0, field, Code::FileUnusable, &problem),
        };
        let certificate = xsan_rpc::https::follow(s3_tls, trust.clone(), report).await;
        let connections_max = self.config.network.max_connections as usize;
        let options = xsan_s3::Options { domains, connections_max, guard: self.guard, certificate };
        let announce = async {
            loop {
                let s3_has_tls = has_files || trust.view().roster.is_secure();
                self.process.send_if_modified(|process| {
                    let present = MetaProcess { s3_address: address.clone(), s3_has_tls, ..process.clone() };
                    std::mem::replace(process, present) != *process
                });
                if s3_has_tls {
                    return;
                }
                sleep(LISTEN_RETRY).await;
            }
        };
        tokio::join!(announce, xsan_s3::serve(listener, self.gateway, options));
    }
}
