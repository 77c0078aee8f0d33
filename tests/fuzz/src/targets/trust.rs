//! Targets for the bytes that a stranger may send to a secure cluster.
//!
//! Keys are new in each run. So a target with a signature makes a valid message itself, and the input changes it.

use std::cell::RefCell;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use futures::FutureExt;
use http_body_util::{BodyExt, Collected, Full};
use monoio::time::TimeDriver;
use monoio::{IoUringDriver, Runtime, RuntimeBuilder};
use prost::Message;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::sign::CertifiedKey;
use tonic::body::Body;
use tonic::codegen::Bytes;
use xsan_dataplane::net::handshake::Handshake;
use xsan_dataplane::net::stream;
use xsan_protocol::proto::{Pass, PassClaims, Rights};
use xsan_rpc::Dialer;
use xsan_trust::seal::Seals;
use xsan_trust::token::Token;
use xsan_trust::{Key, Proof, certificates, is_fingerprint, pass, ticket, tls};

use crate::measure::Bound;
use crate::target::{Form, Target, Verdict, no_checksum};

pub const TARGETS: &[Target] = &[
    Target {
        name: "handshake",
        description: "the first records of TLS at a shard or an NBD server",
        seeds: || vec![include_bytes!("../../corpus/handshake/openssl").to_vec()],
        check: check_handshake,
        ..BYTES
    },
    Target {
        name: "certificate",
        description: "the certificate of a caller",
        seeds: || vec![include_bytes!("../../corpus/certificate/openssl").to_vec()],
        check: check_certificate,
        ..BYTES
    },
    Target {
        name: "pass",
        description: "fields behind the valid pass of a user on a node",
        form: Form::Message,
        seeds: pass_seeds,
        check: check_pass,
        ..BYTES
    },
    Target {
        name: "ticket",
        description: "a text in place of a ticket at the web port, and behind a valid one",
        form: Form::Text,
        seeds: || vec![Vec::new(), b"CgIQARICMAA".to_vec()],
        check: check_ticket,
        ..BYTES
    },
    Target {
        name: "seal",
        description: "a heartbeat with a seal",
        seeds: || vec![[&b"beat\x7a\x2c\x01\0\0\0\x09\0\0\0\0\0\0\0"[..], &[7; 32]].concat()],
        check: check_seal,
        ..BYTES
    },
    Target {
        name: "stranger",
        description: "the body of a stranger's call",
        bytes_max: 8 * 1024,
        seeds: || vec![b"\0\0\0\0\x04\x0a\x02ab".to_vec(), vec![0; 5]],
        check: check_stranger,
        ..BYTES
    },
    Target {
        name: "token",
        description: "a text with a token",
        form: Form::Text,
        seeds: token_seeds,
        check: check_token,
        ..BYTES
    },
];

const BYTES: Target = Target {
    name: "",
    description: "",
    form: Form::Bytes,
    bytes_max: 40 * 1024,
    test_inputs: 500,
    seeds: Vec::new,
    fix: no_checksum,
    check: |_| Ok(Verdict::Refused),
    known_panics: &[],
};

/// A record of TLS has at most 64 KiB. An entry of a list in it takes 2 bytes, and up to 100 in memory.
const BOUND: Bound = Bound::new(200, 256 * 1024);
const RECORD_HANDSHAKE: u8 = 22;

static KEY: LazyLock<Key> = LazyLock::new(Key::generate);
static SERVER: LazyLock<Arc<ServerConfig>> = LazyLock::new(|| {
    let chain = vec![certificates::authority(&KEY, None, SystemTime::now()).certificate.into()];
    let key = PrivateKeyDer::from_pem_slice(KEY.to_pem().as_bytes()).expect("it is a key");
    let own = CertifiedKey::from_der(chain, key, &tls::ring_provider());
    tls::server(Arc::new(own.expect("both belong together")), &[])
});

thread_local! {
    static RUNTIME: RefCell<Runtime<TimeDriver<IoUringDriver>>> =
        RefCell::new(RuntimeBuilder::<IoUringDriver>::new().enable_timer().build().expect("the kernel has io_uring"));
}

/// An input counts as accepted if the server answers it. Without its keys, no input can finish the handshake.
fn check_handshake(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let (mut client, server) = UnixStream::pair()?;
    client.write_all(bytes)?;
    client.shutdown(Shutdown::Write)?;
    let connection = Handshake::server(Arc::clone(&SERVER))?;
    let run = async {
        let (mut reader, mut writer) = stream::split(monoio::net::UnixStream::from_std(server)?, None);
        anyhow::Ok(stream::handshake(&mut reader, &mut writer, connection).await.is_ok())
    };
    let is_finished =
        RUNTIME.with_borrow_mut(|runtime| BOUND.enforce(bytes.len(), || runtime.block_on(run)))??;
    ensure!(!is_finished, "a handshake has ended without a key");
    let mut kind = [0];
    client.set_nonblocking(true)?;
    let is_answered = client.read(&mut kind).is_ok() && kind == [RECORD_HANDSHAKE];
    Ok(if is_answered { Verdict::Accepted } else { Verdict::Refused })
}

fn check_certificate(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let key = BOUND.enforce(bytes.len(), || certificates::key_of(bytes))?;
    ensure!(key.as_deref().is_none_or(is_fingerprint), "{key:?} is no fingerprint");
    Ok(Verdict::of(&key.ok_or(())))
}

/// A pass has no fields with the numbers of the first seed. The second replaces its claims.
fn pass_seeds() -> Vec<Vec<u8>> {
    let claims = PassClaims { name: "root".to_owned(), expires_unix_ms: u64::MAX, ..PassClaims::default() };
    let forged = Pass { claims: claims.encode_to_vec(), signature: Vec::new() };
    vec![Rights { uid: 1, gid: 2, ..Rights::default() }.encode_to_vec(), forged.encode_to_vec()]
}

fn check_ticket(bytes: &[u8]) -> anyhow::Result<Verdict> {
    static VALID: LazyLock<String> = LazyLock::new(|| {
        let (now, year) = (SystemTime::now(), Duration::from_secs(365 * 86_400));
        let authority = certificates::authority(&KEY, None, now).certificate;
        let dialer = Dialer::with_key(&KEY, None, &authority).expect("it is a certificate");
        dialer.ticket(now + year).expect("the dialer has a key").text
    });
    let (now, changed) = (SystemTime::now(), [VALID.as_bytes(), bytes].concat());
    let [alone, proof] =
        BOUND.enforce(changed.len(), || [bytes, &changed].map(|text| ticket::check(text, now)))?;
    ensure!(alone.is_none(), "a text without a key has become {alone:?}");
    ensure!(
        proof.as_ref().is_none_or(|(proof, _)| *proof == Proof::Key(KEY.fingerprint())),
        "the ticket has become {proof:?}"
    );
    Ok(Verdict::of(&proof.ok_or(())))
}

fn check_pass(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let (now, name) = (SystemTime::now(), "user".to_owned());
    let changed = [&pass::issue(&KEY, &KEY.public(), &name, now), bytes].concat();
    let proof = BOUND.enforce(changed.len(), || pass::check(&changed, &KEY.fingerprint(), now))?;
    let issued = Proof::Pass { signer: KEY.fingerprint(), name };
    ensure!(proof.as_ref().is_none_or(|proof| *proof == issued), "the pass has become {proof:?}");
    Ok(Verdict::of(&proof.ok_or(())))
}

fn check_seal(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let mut seals = Seals::new(1);
    ensure!(BOUND.enforce(bytes.len(), || seals.open(bytes))?.is_err(), "a forged seal holds");
    let sealed = seals.seal(bytes, 1).context("a node has an agreement with itself")?;
    ensure!(
        seals.open(&sealed).is_ok() && seals.open(&sealed).is_err(),
        "a seal does not count exactly once"
    );
    Ok(Verdict::Accepted)
}

/// tonic must get the bytes unchanged, and only if they are as many as their prefix announces.
fn check_stranger(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let read = async {
        let body = xsan_rpc::read_short(Body::new(Full::new(Bytes::copy_from_slice(bytes)))).await?;
        Some(body.collect().await.map(Collected::to_bytes))
    };
    let passed = BOUND.enforce(bytes.len(), || read.now_or_never())?.context("the whole body is there")?;
    let Some(passed) = passed.transpose()? else { return Ok(Verdict::Refused) };
    let announced = u32::from_be_bytes(passed[1..5].try_into()?) as usize;
    ensure!(
        passed == bytes && announced == bytes.len() - 5,
        "a body that announces {announced} bytes has passed"
    );
    ensure!(bytes.len() <= 4096, "a body of {} bytes has passed", bytes.len());
    Ok(Verdict::Accepted)
}

fn token_seeds() -> Vec<Vec<u8>> {
    let mut token = Token::new(&"a1".repeat(32));
    token.secret = "7".repeat(token.secret.len());
    vec![
        format!(
            "Run this on the new host, with its NAME and IP:\r\nxsan-node --token-file - <<< {}\n",
            token.to_text()
        )
        .into(),
    ]
}

fn check_token(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let text = String::from_utf8_lossy(bytes);
    let token = BOUND.enforce(text.len(), || Token::find(&text))?;
    ensure!(
        token.as_ref().is_none_or(|token| text.contains(&token.to_text())),
        "the text does not have this token"
    );
    Ok(Verdict::of(&token.ok_or(())))
}
