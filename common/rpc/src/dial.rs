//! Makes the connections of clients, and those between the control and metadata processes of nodes.
//!
//! Invariant: a dialer with a key never falls back to a plain connection.

use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::SystemTime;

use hyper_util::rt::TokioIo;
use rustls::{AlertDescription, CertificateError, ClientConfig};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tonic::codegen::BoxFuture;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::Service;
use xsan_protocol::grpc::Boxed;
use xsan_trust::{Key, Peer, Proof, Trust, certificates, socket_from, ticket, tls};

use crate::stream::{Io, Socket, Stream};

/// The identity with which a program connects.
#[derive(Clone, Debug, Default)]
pub enum Dialer {
    #[default]
    Plain,
    /// A client, which recognises nodes by their authority.
    Tls(Arc<ClientConfig>),
    /// A node's process. It uses TLS once its cluster does, and recognises nodes by their keys.
    Node(Trust),
    /// A node's process towards a node of another cluster, which must have this key.
    Peer(Trust, String),
}

impl Dialer {
    /// Connects with a key that has no certificate: that of a new node, or one with a `pass`.
    ///
    /// Returns `None` if the certificate of the authority is malformed.
    pub fn with_key(key: &Key, pass: Option<Vec<u8>>, authority: &[u8]) -> Option<Self> {
        let chain = std::iter::once(certificates::bare(key, SystemTime::now())).chain(pass).collect();
        tls::client(key.certified(chain), authority).map(Self::Tls)
    }

    /// Returns a ticket for the page, unless this dialer has no user's key.
    pub fn ticket(&self, end: SystemTime) -> Option<ticket::Issued> {
        let Self::Tls(config) = self else { return None };
        ticket::issue(config, end)
    }

    /// Whether a new connection would use TLS.
    pub fn uses_tls(&self) -> bool {
        match self {
            Self::Plain => false,
            Self::Tls(_) | Self::Peer(..) => true,
            Self::Node(trust) => trust.view().roster.dials_tls(),
        }
    }

    /// Makes the handshake on a connection, if this dialer uses TLS.
    pub fn start(&self, tcp: TcpStream) -> Boxed<'_, io::Result<Stream>> {
        Box::pin(async move {
            let address = tcp.peer_addr()?.ip();
            let (config, watch) = match self {
                Self::Plain => (None, None),
                Self::Tls(config) => (Some(Arc::clone(config)), None),
                Self::Peer(trust, _) => {
                    let config = trust.view().client(&[tls::GRPC]);
                    (Some(config.ok_or_else(|| io::Error::other("this cluster is not secure"))?), None)
                }
                Self::Node(trust) => {
                    (trust.view().client(&[tls::GRPC]), Some(trust.watch(tcp.as_raw_fd(), address)))
                }
            };
            let socket = Socket { watch, tcp };
            let Some(config) = config else {
                socket.watch.iter().for_each(|watch| watch.keep_while(|roster| !roster.dials_tls()));
                return Ok(Stream { io: Io::Plain(socket), peer: Peer::at(address, Proof::None) });
            };
            let stream = TlsConnector::from(config).connect(tls::node_name(), socket).await?;
            let peer = Peer::at(address, tls::proof_of(stream.get_ref().1));
            if matches!(self, Self::Peer(_, key) if peer.proof != Proof::Key(key.clone())) {
                return Err(io::Error::other("the node at this address has another key"));
            }
            let stream = Stream { io: Io::Tls(Box::new(stream.into())), peer: peer.clone() };
            if let (Self::Node(trust), Some(watch)) = (self, stream.watch()) {
                if trust.identify(&peer).node.is_none() {
                    return Err(io::Error::other("the key of the peer is not that of a node"));
                }
                watch.keep_while(move |roster| peer.caller(roster).node.is_some());
            }
            Ok(stream)
        })
    }

    /// Connects a channel. `endpoint` has the scheme `http`, also for TLS.
    pub fn channel<'a>(
        &'a self,
        endpoint: &'a Endpoint,
    ) -> Boxed<'a, Result<Channel, tonic::transport::Error>> {
        Box::pin(async move {
            match self {
                Self::Plain => endpoint.connect().await,
                _ => endpoint.connect_with_connector(self.connector()).await,
            }
        })
    }

    /// Returns a channel that connects at its first use.
    pub fn lazy_channel(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(self.connector())
    }

    fn connector(
        &self,
    ) -> impl Service<
        Uri,
        Response = TokioIo<Stream>,
        Error = io::Error,
        Future = BoxFuture<TokioIo<Stream>, io::Error>,
    > + use<> {
        let dialer = self.clone();
        tower::service_fn(move |uri: Uri| -> BoxFuture<_, _> {
            let dialer = dialer.clone();
            Box::pin(async move {
                let address = uri.authority().map_or("", |address| address.as_str());
                let tcp = match (&dialer, address.parse()) {
                    (Self::Node(trust), Ok(address)) => connect(trust.bind_ip(), address).await?,
                    _ => TcpStream::connect(address).await?,
                };
                tcp.set_nodelay(true)?;
                dialer.start(tcp).await.map(TokioIo::new)
            })
        })
    }
}

/// Connects with `socket_from`.
pub async fn connect(source: Option<IpAddr>, address: SocketAddr) -> io::Result<TcpStream> {
    TcpSocket::from_std_stream(socket_from(source, address)?.into()).connect(address).await
}

/// Why a handshake has failed for good.
#[derive(Debug)]
pub enum TlsFailure {
    /// The node answers without TLS.
    NotOffered,
    /// Its certificate is not accepted, for this reason.
    Untrusted(String),
}

/// Returns the failure of a handshake that has caused `error`, if there is one.
pub fn tls_failure(error: &(dyn Error + 'static)) -> Option<TlsFailure> {
    let mut causes = std::iter::successors(Some(error), |error| (*error).source());
    match causes.find_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref())? {
        rustls::Error::AlertReceived(AlertDescription::UnrecognisedName)
        | rustls::Error::InvalidMessage(_) => Some(TlsFailure::NotOffered),
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            Some(TlsFailure::Untrusted("it has another authority".to_owned()))
        }
        rustls::Error::InvalidCertificate(reason) => Some(TlsFailure::Untrusted(reason.to_string())),
        _ => None,
    }
}
