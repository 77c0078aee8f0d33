//! Makes the certificates of authorities, nodes and users.
//!
//! A node shows its certificate to strangers, so that has no name of the node or the cluster.
//! Only certificates of nodes are valid for servers, so a user cannot pose as a node.

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyUsagePurpose, PublicKeyData, SanType,
};
use rustls::pki_types::CertificateDer;
use rustls::server::ParsedCertificate;
use xsan_formats::proto::Authority;

use crate::keys::{Key, PublicKey, random, sha256};
use crate::unix_ms;

/// Every node's certificate has this host name, so that clients may use any address of a node.
pub const NODE_NAME: &str = "node.xsan.invalid";

const DAY: Duration = Duration::from_secs(24 * 3600);
const AUTHORITY_LIFETIME: Duration = DAY.saturating_mul(3653);
const NODE_LIFETIME: Duration = DAY.saturating_mul(30);
/// A node replaces its certificate after this time.
pub(crate) const NODE_RENEWAL: Duration = DAY;
/// Clients refuse the certificate of a node whose clock is later than this.
pub const NODE_LATE_MAX: Duration = NODE_LIFETIME.saturating_sub(NODE_RENEWAL);
/// All certificates begin in 2001, so that a clock that is ahead makes none that clients refuse.
const BEGIN: Duration = Duration::from_secs(1_000_000_000);
/// That time as a certificate holds it.
const BEGIN_ENCODED: &[u8] = b"010909014640Z";
/// Most earlier authorities whose clients still recognise the nodes. TLS libraries limit the length of a chain.
const BRIDGES_MAX: usize = 4;

/// The names under which clients reach a node with these addresses.
pub fn hosts(addresses: &[IpAddr]) -> Vec<String> {
    let localhost = addresses.iter().any(IpAddr::is_loopback).then(|| "localhost".to_owned());
    addresses.iter().map(IpAddr::to_string).chain(localhost).collect()
}

/// The time from which clients accept an authority; 0 for any. Those of release 0.3.0 begin a day before they were made.
pub fn begins_unix_ms(authority: &Authority) -> u64 {
    match authority.certificate.windows(BEGIN_ENCODED.len()).any(|bytes| bytes == BEGIN_ENCODED) {
        true => 0,
        false => authority.expires_unix_ms.saturating_sub((AUTHORITY_LIFETIME + DAY).as_millis() as u64),
    }
}

fn parameters(name: &str, hosts: Vec<String>, end: SystemTime) -> CertificateParams {
    let mut new = CertificateParams::new(hosts).expect("hosts are addresses, or names in ASCII");
    new.distinguished_name = DistinguishedName::new();
    new.distinguished_name.push(DnType::CommonName, name);
    (new.not_before, new.not_after) = ((SystemTime::UNIX_EPOCH + BEGIN).into(), end.into());
    new.serial_number = Some(random::<16>().to_vec().into());
    new.is_ca = IsCa::ExplicitNoCa;
    new.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    new.use_authority_key_identifier_extension = true;
    new
}

/// The name follows from the key, so signing needs no parser for the authority's certificate.
fn of_authority(key: &Key, now: SystemTime) -> CertificateParams {
    let name = format!("XSAN authority {}", &key.fingerprint()[..16]);
    let mut new = parameters(&name, Vec::new(), now + AUTHORITY_LIFETIME);
    new.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    new.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    new
}

fn sign(new: &CertificateParams, subject: &impl PublicKeyData, authority: &Key, now: SystemTime) -> Vec<u8> {
    let issuer = Issuer::new(of_authority(authority, now), &*authority.0);
    new.signed_by(subject, &issuer).expect("the parameters are valid").der().to_vec()
}

/// Makes an authority. Clients of the `earlier` one will accept its certificates too.
pub fn authority(key: &Key, earlier: Option<(&Authority, &Key)>, now: SystemTime) -> Authority {
    let own = || of_authority(key, now);
    let bridges = earlier.into_iter().flat_map(|(authority, earlier_key)| {
        let bridge = sign(&own(), &key.public(), earlier_key, now);
        std::iter::once(bridge).chain(authority.bridges.iter().cloned())
    });
    Authority {
        key: key.fingerprint(),
        certificate: sign(&own(), &key.public(), key, now),
        bridges: bridges.take(BRIDGES_MAX).collect(),
        expires_unix_ms: unix_ms(now + AUTHORITY_LIFETIME),
    }
}

/// Whether clients of the authority with this key would still recognise the nodes after one more rotation.
pub fn outlasts_rotation(present: &Authority, key: &str) -> bool {
    present.bridges.len() < BRIDGES_MAX
        || present.bridges.iter().any(|bridge| key_of(bridge).as_deref() == Some(key))
}

/// Makes the certificate of a node, for `hosts` and [`NODE_NAME`].
pub(crate) fn node(key: &Key, hosts: &[String], authority: &Key, now: SystemTime) -> Vec<u8> {
    let names = hosts.iter().cloned().chain([NODE_NAME.to_owned()]).collect();
    let mut new = parameters("XSAN node", names, now + NODE_LIFETIME);
    // Some clients, such as pgBackRest 2.45, look for an address only among the host names.
    let addresses = hosts.iter().filter(|host| host.parse::<Ipv4Addr>().is_ok());
    new.subject_alt_names
        .extend(addresses.filter_map(|host| host.as_str().try_into().ok()).map(SanType::DnsName));
    new.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    sign(&new, &key.public(), authority, now)
}

/// Makes the certificate of a user. It lasts as long as a new authority would.
pub fn user(name: &str, key: &PublicKey, authority: &Key, now: SystemTime) -> Vec<u8> {
    let mut new = parameters(name, Vec::new(), now + AUTHORITY_LIFETIME);
    new.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    // QEMU refuses a list of usages without encipherment, which a key of P-256 must not have.
    new.key_usages.clear();
    sign(&new, key, authority, now)
}

/// Makes a certificate that only carries a key. Nodes need no more.
pub fn bare(key: &Key, now: SystemTime) -> Vec<u8> {
    let new = parameters("XSAN key", Vec::new(), now + NODE_LIFETIME);
    new.self_signed(&*key.0).expect("the parameters are valid").der().to_vec()
}

/// Returns the fingerprint of the key in a certificate, or `None` if the certificate is malformed.
pub fn key_of(certificate: &[u8]) -> Option<String> {
    let certificate = CertificateDer::from(certificate);
    Some(sha256(&ParsedCertificate::try_from(&certificate).ok()?.subject_public_key_info()))
}

/// Returns a certificate as the text that other programs read.
pub fn to_pem(certificate: &[u8]) -> String {
    let format = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", certificate), format)
}
