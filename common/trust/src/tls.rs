//! The settings of rustls: TLS 1.3, without resumed sessions.
//!
//! Invariant: a handshake with `AnyKey` proves only that the peer has the key in its certificate.
//! The caller must look that key up, with [`proof_of`], before it sends or accepts any data.

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};
use std::{fs, io};

pub use rustls::ServerConfig;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    ClientConfig, CommonState, ConfigBuilder, DigitallySignedStruct, DistinguishedName, Error,
    PeerIncompatible, RootCertStore, SignatureScheme, WantsVerifier,
};

use crate::caller::Proof;
use crate::certificates::{NODE_NAME, key_of};
use crate::pass;

/// The first byte of every TLS connection. No other protocol of XSAN begins with it.
pub const FIRST_BYTE: u8 = 22;
/// Longest time for a handshake.
pub const HANDSHAKE_WAIT: Duration = Duration::from_secs(5);

/// Names of protocols, which the handshake agrees on.
pub const GRPC: &[u8] = b"h2";
pub const HTTP: &[u8] = b"http/1.1";
pub const FRAMES: &[u8] = b"xsan";
/// Frames without encryption follow the handshake.
pub const FRAMES_PLAIN: &[u8] = b"xsan-plain";

/// AES-128 comes first, because it needs fewer rounds than AES-256.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    use ring::cipher_suite::{
        TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
    };
    let cipher_suites =
        vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..ring_provider() })
});

/// All algorithms of ring, for servers that are not XSAN.
#[expect(
    deprecated,
    reason = "ring has no post-quantum algorithms; aws-lc-rs takes 3.5 times as long to build"
)]
pub fn ring_provider() -> CryptoProvider {
    ring::default_provider()
}

#[derive(Debug)]
struct AnyKey;

/// The methods that both kinds of verifiers have.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(
                message,
                certificate,
                signature,
                &PROVIDER.signature_verification_algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

/// A stranger's handshake succeeds too, so that it can be told why it is refused.
impl ClientCertVerifier for AnyKey {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}

/// Returns the settings of a server. Only HTTP asks for no certificate.
pub fn server(own: Arc<CertifiedKey>, protocols: &[&[u8]]) -> Arc<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(PROVIDER.clone()).with_protocol_versions(&[&TLS13]);
    let builder = builder.expect("the provider has TLS 1.3");
    let builder = match protocols {
        [HTTP] => builder.with_no_client_auth(),
        _ => builder.with_client_cert_verifier(Arc::new(AnyKey)),
    };
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    // A ticket would follow the handshake, where plain frames may be expected.
    (config.send_tls13_tickets, config.session_storage) = (0, Arc::new(NoServerSessionStorage {}));
    Arc::new(config)
}

fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone()).with_protocol_versions(&[&TLS13]);
    builder.expect("the provider has TLS 1.3")
}

fn finish(mut config: ClientConfig, protocols: &[&[u8]]) -> Arc<ClientConfig> {
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Returns the settings with which a node connects to another one.
pub(crate) fn node_client(own: Arc<CertifiedKey>, protocols: &[&[u8]]) -> Arc<ClientConfig> {
    let builder = client_builder().dangerous().with_custom_certificate_verifier(Arc::new(AnyKey));
    finish(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))), protocols)
}

/// Returns the settings of a client that accepts the nodes of `authority`, unless that certificate is malformed.
pub fn client(own: Arc<CertifiedKey>, authority: &[u8]) -> Option<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(authority.into()).ok()?;
    let builder = client_builder().with_root_certificates(roots);
    Some(finish(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))), &[GRPC]))
}

/// The name that clients expect in the certificate of every node.
pub fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("it is a host name")
}

/// Returns the proof that the peer has given in a finished handshake.
pub fn proof_of(connection: &CommonState) -> Proof {
    let Some([own, rest @ ..]) = connection.peer_certificates() else { return Proof::None };
    let Some(key) = key_of(own) else { return Proof::None };
    rest.first().and_then(|bytes| pass::check(bytes, &key, SystemTime::now())).unwrap_or(Proof::Key(key))
}

/// Reads the operator's own certificates and key. Errors name their file.
pub fn read_own(certificates: &Path, key: &Path) -> io::Result<Arc<CertifiedKey>> {
    let wrong = |file: &Path, problem: &dyn std::fmt::Display| {
        io::Error::other(format!("{}: {problem}", file.display()))
    };
    let read = |file: &Path| fs::read(file).map_err(|error| wrong(file, &error));
    let (chain, secret) = (read(certificates)?, read(key)?);
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(without_mark(&chain)).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain = chain.ok_or_else(|| wrong(certificates, &"it has no certificate in the format PEM"))?;
    let secret = PrivateKeyDer::from_pem_slice(without_mark(&secret));
    let secret =
        secret.map_err(|_| wrong(key, &"it has no private key in the format PEM, without a password"))?;
    CertifiedKey::from_der(chain, secret, &PROVIDER).map(Arc::new).map_err(|error| match error {
        Error::InconsistentKeys(_) => wrong(key, &"it is not the key of the first certificate"),
        error => wrong(key, &error),
    })
}

/// Editors on Windows begin a file with a byte order mark.
fn without_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text)
}
