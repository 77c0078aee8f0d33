//! Calls the control plane of a peer, through the first of its nodes that answers.
//!
//! Invariant: a node is called only after it has proved the key that the roster has for its address.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{Either, select};
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use xsan_control_core::state::error::Refusal;
use xsan_control_core::state::mirrors::bounded;
use xsan_control_raft::trial::Real;
use xsan_protocol::calls;
use xsan_protocol::error::Code;
use xsan_protocol::limits::API_MESSAGE_MAX;
use xsan_protocol::proto::cluster_client::ClusterClient;
use xsan_protocol::proto::peer_token::Entrance;
use xsan_protocol::proto::{
    DemoteMirrorRequest, GetAuthorityRequest, LocalPeerRequest, MirrorSummary, PairRequest, ReadMirrorsReply,
    ReadMirrorsRequest, Site, SiteNode,
};
use xsan_rpc::Dialer;
use xsan_trust::Trust;

use crate::Context;
use crate::error::ApiError;

/// Longest wait for a connection and a first answer.
const ANSWER_WAIT: Duration = Duration::from_secs(5);
/// The peer may wait for its leader, and for the service of a file system.
const CHANGE_WAIT: Duration = Duration::from_secs(15);
/// The next address is tried after this time, beside the earlier ones.
const NEXT_ADDRESS: Duration = Duration::from_millis(100);
const ADDRESSES_MAX: usize = 24;
/// Without an answer after this time, so many other nodes of this site ask the peer too.
const RELAY_DELAY: Duration = Duration::from_secs(1);
const RELAYS_MAX: usize = 2;
/// The answer to a caller that knows the present mirrors waits this long for a change.
pub const NEWS_WAIT: Duration = Duration::from_secs(1);
/// A site looks for changes, and asks for further ones, at most once in this time.
pub const NEWS_PAUSE: Duration = Duration::from_millis(5);

type Client = ClusterClient<Channel>;

/// Keeps the connection that has answered last.
pub struct PeerLink {
    trust: Trust,
    /// With the key of its node.
    client: Option<(String, Client)>,
}

/// The node that a token names.
pub fn node_of(entrance: &Entrance) -> Option<SiteNode> {
    let addresses =
        Vec::from_iter(entrance.addresses.iter().filter_map(|text| text.parse::<SocketAddr>().ok()));
    Some(SiteNode {
        key: entrance.key.iter().map(|byte| format!("{byte:02x}")).collect(),
        control_port: addresses.first()?.port().into(),
        addresses: addresses.iter().map(|address| address.ip().to_string()).collect(),
        data_port: 0,
    })
}

fn endpoint(address: SocketAddr) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}")).expect("an address is valid")
}

fn silent(site: &Site, reason: &str) -> ApiError {
    let object = format!("peer {}", site.name);
    ApiError::Refused(Refusal { code: Code::PeerSilent, message: format!("{object} {reason}"), object })
}

/// Passes the peer's refusal on. Its text does not depend on the node, so that a lasting one is recorded once.
fn failure(site: &Site, status: &Status) -> ApiError {
    let Some(refusal) = xsan_client::Refusal::from_status(status) else {
        return silent(
            site,
            "does not answer; if all its addresses have changed, repeat peer token and peer add",
        );
    };
    match refusal.code() {
        Some(Code::CredentialsNeeded | Code::Denied) => {
            silent(site, "does not know this cluster; add it again with a new token")
        }
        Some(Code::NoQuorum | Code::NotLeader) => silent(site, "has no leader"),
        code => {
            let message = format!("at {}: {}", site.name, bounded(&refusal.to_string()));
            ApiError::Refused(Refusal {
                code: code.unwrap_or(Code::MirrorRefused),
                object: format!("peer {}", site.name),
                message,
            })
        }
    }
}

impl PeerLink {
    pub fn new(context: &Context) -> Self {
        Self { trust: context.security.trust.clone(), client: None }
    }

    /// Asks the nodes one shortly after the other, and keeps the first that answers.
    async fn search<T, Fut>(&mut self, site: &Site, ask: impl Fn(Client) -> Fut) -> Result<T, ApiError>
    where
        Fut: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        if site.nodes.is_empty() {
            return Err(silent(site, "was revoked; add it again with a new token and --replace"));
        }
        // A large site is tried in parts, a different one each time.
        let start = xsan_common::host::random::number() as usize % site.nodes.len().max(1);
        let nodes = site.nodes[start..].iter().chain(&site.nodes[..start]);
        let (ask, mut attempts) = (&ask, FuturesUnordered::new());
        for node in nodes {
            for address in node.endpoints(node.control_port).take(ADDRESSES_MAX - attempts.len()) {
                let (key, delay) = (node.key.clone(), NEXT_ADDRESS * attempts.len() as u32);
                let dialer = Dialer::Peer(self.trust.clone(), key.clone());
                attempts.push(async move {
                    sleep(delay).await;
                    let client = ClusterClient::new(dialer.lazy_channel(&endpoint(address)))
                        .max_decoding_message_size(API_MESSAGE_MAX);
                    let reply = timeout(ANSWER_WAIT, ask(client.clone()))
                        .await
                        .map_err(|_| Status::unavailable(""))??;
                    Ok::<_, Status>((key, client, reply.into_inner()))
                });
            }
        }
        let mut error = Status::unavailable("");
        while let Some(result) = attempts.next().await {
            match result {
                Ok((key, client, reply)) => {
                    self.client = Some((key, client));
                    return Ok(reply);
                }
                Err(status) if !status.details().is_empty() => error = status,
                Err(_) => {}
            }
        }
        Err(failure(site, &error))
    }

    pub async fn read(&mut self, site: &Site) -> Result<ReadMirrorsReply, ApiError> {
        self.read_news(site, 0).await
    }

    /// `known`: see `ReadMirrorsRequest`.
    async fn read_news(&mut self, site: &Site, known: u64) -> Result<ReadMirrorsReply, ApiError> {
        let is_present = |(key, _): &(String, Client)| site.nodes.iter().any(|node| node.key == *key);
        if let Some((key, mut client)) = self.client.take().filter(is_present)
            && let Ok(Ok(reply)) =
                timeout(ANSWER_WAIT, client.read_mirrors(ReadMirrorsRequest { known })).await
        {
            self.client = Some((key, client));
            return Ok(reply.into_inner());
        }
        self.search(
            site,
            |mut client| async move { client.read_mirrors(ReadMirrorsRequest::default()).await },
        )
        .await
    }

    /// Like `read_news`, but also through other nodes of this site. A firewall may cut off only this one.
    pub async fn read_through_any(
        &mut self,
        context: &Context,
        site: &Site,
        known: u64,
    ) -> Result<ReadMirrorsReply, ApiError> {
        // Only a kept connection waits for a change.
        let waits = known != 0 && self.client.is_some();
        let relayed = async {
            sleep(if waits { NEWS_WAIT + RELAY_DELAY } else { RELAY_DELAY }).await;
            let state = context.handle.state();
            let mut others =
                Vec::from_iter(state.map().nodes.values().filter(|node| node.id != context.handle.node()));
            others.sort_by_cached_key(|_| xsan_common::host::random::number());
            let request = || LocalPeerRequest { peer: site.name.clone() };
            let ask = |node| context.nodes.ask_within::<calls::LocalPeer>(node, request(), ANSWER_WAIT);
            let answers = FuturesUnordered::from_iter(others.into_iter().take(RELAYS_MAX).map(ask));
            answers.filter_map(std::future::ready).next().await
        };
        match select(pin!(self.read_news(site, known)), pin!(relayed)).await {
            Either::Left((Err(error), relayed)) => relayed.await.ok_or(error),
            Either::Left((reply, _)) => reply,
            Either::Right((Some(reply), _)) => Ok(reply),
            Either::Right((None, own)) => own.await,
        }
    }

    /// Checks that a worker on this node could reach one of the peer's `nodes`. Before their xsan-meta runs, they have no port.
    pub async fn check_data_ports(&self, site: &Site, nodes: &[SiteNode]) -> Result<(), ApiError> {
        let (attempts, mut port) = (FuturesUnordered::new(), None);
        for node in nodes.iter().filter(|node| node.data_port != 0) {
            port.get_or_insert(node.data_port);
            for address in node.endpoints(node.data_port).take(ADDRESSES_MAX - attempts.len()) {
                let dialer = Dialer::Peer(self.trust.clone(), node.key.clone());
                attempts.push(async move {
                    matches!(timeout(ANSWER_WAIT, dialer.channel(&endpoint(address))).await, Ok(Ok(_)))
                });
            }
        }
        match port {
            Some(port) if !attempts.any(std::future::ready).await => Err(silent(
                site,
                &format!("answers, but not at port {port}, which sends the points; check the firewalls"),
            )),
            _ => Ok(()),
        }
    }

    pub async fn pair(
        &mut self,
        _: Real,
        site: &Site,
        request: PairRequest,
    ) -> Result<ReadMirrorsReply, ApiError> {
        self.search(site, |mut client| async move { client.get_authority(GetAuthorityRequest {}).await })
            .await?;
        self.change(site, |mut client| async move { client.pair(request).await }).await
    }

    /// `read` must have succeeded before.
    pub async fn demote(
        &self,
        _: Real,
        site: &Site,
        request: DemoteMirrorRequest,
    ) -> Result<MirrorSummary, ApiError> {
        self.change(site, |mut client| async move { client.demote_mirror(request).await }).await
    }

    async fn change<T, Fut>(&self, site: &Site, call: impl FnOnce(Client) -> Fut) -> Result<T, ApiError>
    where
        Fut: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let lost = || silent(site, "has not answered, and may have made the change; repeat the command");
        let (_, client) = self.client.clone().ok_or_else(lost)?;
        match timeout(CHANGE_WAIT, call(client)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) if !status.details().is_empty() => Err(failure(site, &status)),
            _ => Err(lost()),
        }
    }
}
