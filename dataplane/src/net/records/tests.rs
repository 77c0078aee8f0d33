//! The other end of each test is rustls with its own records, as in the releases up to 0.3.0.

use std::io::{Read, Write};
use std::sync::Arc;
use std::time::SystemTime;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite::*;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme, SupportedCipherSuite,
};
use xsan_trust::{Key as SigningKey, certificates, tls};

use super::*;
use crate::net::handshake::Handshake;

#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer,
        _: &[CertificateDer],
        _: &ServerName,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        unreachable!("the server has only TLS 1.3")
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        tls::ring_provider().signature_verification_algorithms.supported_schemes()
    }
}

struct Pair {
    own: Records,
    other: ClientConnection,
}

/// The arguments after the cipher: the protocols that the server and the client name.
fn begin(suite: SupportedCipherSuite, own: &[&[u8]], others: &[&[u8]]) -> (Handshake, ClientConnection) {
    let key = SigningKey::generate();
    let chain = vec![certificates::authority(&key, None, SystemTime::now()).certificate.into()];
    let key = PrivateKeyDer::from_pem_slice(key.to_pem().as_bytes()).unwrap();
    let server =
        tls::server(Arc::new(CertifiedKey::from_der(chain, key, &tls::ring_provider()).unwrap()), own);
    let provider = Arc::new(CryptoProvider { cipher_suites: vec![suite], ..tls::ring_provider() });
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let mut config =
        config.dangerous().with_custom_certificate_verifier(Arc::new(AnyServer)).with_no_client_auth();
    config.alpn_protocols = others.iter().map(|name| name.to_vec()).collect();
    (Handshake::server(server).unwrap(), ClientConnection::new(Arc::new(config), tls::node_name()).unwrap())
}

fn pair(suite: SupportedCipherSuite) -> Pair {
    let ((mut handshake, mut other), mut incoming) = (begin(suite, &[], &[]), Vec::new());
    while handshake.is_handshaking() {
        let mut outgoing = Vec::new();
        incoming.extend(sent_by(&mut other));
        handshake.advance(&mut incoming, &mut outgoing).unwrap();
        received_by(&mut other, &outgoing);
    }
    Pair { own: handshake.into_records().unwrap(), other }
}

fn sent_by(other: &mut ClientConnection) -> Vec<u8> {
    let mut records = Vec::new();
    while other.wants_write() {
        other.write_tls(&mut records).unwrap();
    }
    records
}

fn received_by(other: &mut ClientConnection, mut records: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    while !records.is_empty() {
        other.read_tls(&mut records).unwrap();
        let start = plain.len();
        plain.resize(start + other.process_new_packets().unwrap().plaintext_bytes_to_read(), 0);
        other.reader().read_exact(&mut plain[start..]).unwrap();
    }
    plain
}

fn open_all(own: &mut Records, mut records: &mut [u8]) -> io::Result<(Vec<u8>, bool)> {
    let mut plain = Vec::new();
    while let Some(length) = length_of(records)? {
        let (record, rest) = records.split_at_mut_checked(length).ok_or(io::ErrorKind::UnexpectedEof)?;
        // Longer records stay in their place.
        let mut out = [0; 5000];
        match own.open(record, &mut out)? {
            Opened::Delivered(bytes) => plain.extend(&out[..bytes]),
            Opened::Data(bytes) => plain.extend(&record[HEAD_BYTES..][..bytes]),
            Opened::End => return Ok((plain, true)),
        }
        records = rest;
    }
    Ok((plain, false))
}

impl Pair {
    /// Sends data in both directions. It ends with zeroes, which are no padding.
    fn exchange(&mut self, length: usize) {
        let data = Vec::from_iter((0..length).map(|index| if index + 2 < length { index as u8 } else { 0 }));
        let (first, second) = data.split_at(length / 3);
        let (parts, mut records) = ([first, &[], second].map(IoSlice::new), Sealed::default());
        assert_eq!(self.own.seal(&parts, usize::MAX, &mut records).unwrap(), length);
        assert!(received_by(&mut self.other, &records.memory) == data);
        self.other.writer().write_all(&data).unwrap();
        assert!(open_all(&mut self.own, &mut sent_by(&mut self.other)).unwrap() == (data, false));
    }

    fn error_of(&mut self, records: &mut [u8]) -> RecordError {
        *open_all(&mut self.own, records).unwrap_err().into_inner().unwrap().downcast().unwrap()
    }
}

#[test]
fn data_of_every_size_passes_with_each_cipher_and_then_the_end() {
    for suite in [TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256] {
        let mut pair = pair(suite);
        [0, 1, 4096, 16_383, 16_384, 16_385, 60_000].into_iter().for_each(|length| pair.exchange(length));
        let mut records = Sealed::default();
        assert_eq!(pair.own.seal(&[IoSlice::new(b"abcdef")], 4, &mut records).unwrap(), 4);
        pair.own.close(&mut records).unwrap();
        assert_eq!(received_by(&mut pair.other, &records.memory), b"abcd");
        assert_eq!(pair.other.reader().read(&mut [0]).unwrap(), 0);
        pair.other.send_close_notify();
        assert!(open_all(&mut pair.own, &mut sent_by(&mut pair.other)).unwrap().1);
    }
}

#[test]
fn a_key_is_replaced_at_its_limit_and_on_request() {
    let mut pair = pair(TLS13_AES_128_GCM_SHA256);
    assert_eq!(pair.own.sealed_max, 1 << 24);
    let first = pair.own.sealing.iv;
    pair.other.refresh_traffic_keys().unwrap();
    (0..2).for_each(|_| pair.exchange(100));
    assert_ne!(pair.own.sealing.iv, first);
    pair.own.sealed_max = 3;
    for _ in 0..5 {
        pair.exchange(50_000);
        assert!(pair.own.sealing.sequence < 3);
    }
}

#[test]
fn a_changed_repeated_or_missing_record_ends_the_connection() {
    let two_records = || {
        let mut pair = pair(TLS13_AES_128_GCM_SHA256);
        let records = [b"one", b"two"].map(|data| {
            pair.other.writer().write_all(data).unwrap();
            sent_by(&mut pair.other)
        });
        (pair, records)
    };
    for place in 0..HEAD_BYTES + 3 + 1 + TAG_BYTES {
        let (mut pair, [mut first, _]) = two_records();
        first[place] ^= 1;
        assert!(open_all(&mut pair.own, &mut first).is_err(), "byte {place}");
    }
    let (mut pair, [first, _]) = two_records();
    assert_eq!(pair.error_of(&mut first.repeat(2)), RecordError::Tag);
    let (mut pair, [_, mut second]) = two_records();
    assert_eq!(pair.error_of(&mut second), RecordError::Tag);
    assert_eq!(pair.error_of(&mut [DATA, 3, 3, 0, 0]), RecordError::Tag);
    assert_eq!(length_of(&[DATA, 3, 3, 0x40, 18]), Err(RecordError::Head));
}

#[test]
fn padding_is_removed_and_other_content_is_refused() {
    let sealed = |kind: u8, content: &[u8], count: usize| {
        let mut pair = pair(TLS13_AES_128_GCM_SHA256);
        let (sequence, mut records) = (pair.own.opening.sequence, Sealed::default());
        (0..count).for_each(|_| pair.own.opening.seal(kind, content, &mut records));
        pair.own.opening.sequence = sequence;
        open_all(&mut pair.own, &mut records.memory)
            .map(|(plain, _)| plain)
            .map_err(|error| error.to_string())
    };
    assert_eq!(sealed(0, &[7, DATA, 0, 0], 1), Ok(vec![7]));
    assert_eq!(sealed(DATA, &[], EMPTY_RECORDS_MAX as usize), Ok(vec![]));
    let unexpected = Err(RecordError::Content.to_string());
    assert_eq!(sealed(DATA, &[], EMPTY_RECORDS_MAX as usize + 1), unexpected);
    assert_eq!(sealed(0, &[0], 1), unexpected);
    assert_eq!(sealed(HANDSHAKE, &[KEY_UPDATE, 0, 0, 1, 2], 1), unexpected);
    assert_eq!(sealed(HANDSHAKE, &[KEY_UPDATE, 0, 0, 1, 0, KEY_UPDATE], 1), unexpected);
    assert_eq!(sealed(ALERT, &[2, 40], 1), Err(RecordError::Alert(40).to_string()));
}

#[test]
fn a_refused_client_gets_the_reason_also_behind_other_answers() {
    let (mut handshake, mut other) = begin(tls::ring_provider().cipher_suites[0], &[b"peer"], &[b"h2"]);
    let mut outgoing = Vec::new();
    handshake.advance(&mut sent_by(&mut other), &mut outgoing).unwrap_err();
    other.read_tls(&mut &outgoing[..]).unwrap();
    let reason = rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol);
    assert_eq!(other.process_new_packets().unwrap_err(), reason);
}
