use rustls::{ClientConnection, Connection, ServerConnection};
use xsan_formats::proto::{Authority, Stage};

use super::*;
use crate::Proof;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

fn roster(version: u64, authority: &Authority) -> Roster {
    Roster { version, stage: Stage::Secure.into(), authority: Some(authority.clone()), ..Roster::default() }
}

/// A node without the thread, so that only the test moves its clock.
fn found(data_dir: &Path) -> (Trust, Key, Authority) {
    let (key, directory) = (Key::generate(), Directory::of(data_dir));
    let authority = certificates::authority(&key, None, SystemTime::now());
    directory.create(&Key::generate(), &roster(1, &authority), Some(&key)).expect("a temporary directory");
    let files = Files { directory: Some(directory), ..Files::default() };
    let trust = Trust { files: Arc::new(files), watched: Arc::default(), bind_ip: None };
    trust.refresh();
    (trust, key, authority)
}

fn user(signer: &Key, authority: &Authority) -> (Key, Arc<ClientConfig>) {
    let key = Key::generate();
    let certificate = certificates::user("alice", &key.public(), signer, SystemTime::now());
    let config = tls::client(key.certified(vec![certificate]), &authority.certificate);
    (key, config.expect("the authority is valid"))
}

/// Returns the proof that the server has got.
fn handshake(server: Arc<ServerConfig>, user: &Arc<ClientConfig>) -> Result<Proof, rustls::Error> {
    let mut client = Connection::from(ClientConnection::new(Arc::clone(user), tls::node_name())?);
    let mut server = Connection::from(ServerConnection::new(server)?);
    let pass = |from: &mut Connection, to: &mut Connection| {
        let mut bytes = Vec::new();
        while from.write_tls(&mut bytes).expect("memory") > 0 {}
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            to.read_tls(&mut rest).expect("memory");
            to.process_new_packets()?;
        }
        Ok::<_, rustls::Error>(())
    };
    while server.is_handshaking() {
        pass(&mut client, &mut server)?;
        pass(&mut server, &mut client)?;
    }
    Ok(tls::proof_of(&server))
}

fn connect(trust: &Trust, user: &Arc<ClientConfig>) -> Result<Proof, rustls::Error> {
    handshake(trust.view().server(&[tls::GRPC]).expect("the node has a key"), user)
}

#[test]
fn a_certificate_is_renewed_after_its_end_and_after_a_jump_of_the_clock() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (trust, signer, authority) = found(directory.path());
    let (key, alice) = user(&signer, &authority);
    // A certificate that was made with a clock that is ahead has begun all the same.
    for (wrong, is_valid) in [(SystemTime::now() - YEAR, false), (SystemTime::now() + YEAR, true)] {
        trust.refresh_at(wrong);
        assert_eq!(connect(&trust, &alice).is_ok(), is_valid);
        trust.refresh();
        assert_eq!(connect(&trust, &alice), Ok(Proof::Key(key.fingerprint())));
    }
}

#[test]
fn credentials_outlast_four_rotations_and_new_ones_refuse_the_old_authority() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (trust, mut signer, mut authority) = found(directory.path());
    let ((_, first), removed_node) = (user(&signer, &authority), trust.view().server(&[]).expect("a key"));
    for rotation in 1..=5 {
        let key = Key::generate();
        authority = certificates::authority(&key, Some((&authority, &signer)), SystemTime::now());
        signer = key;
        trust.directory().expect("a node").save_authority(&signer).expect("a temporary directory");
        trust.use_roster(roster(1 + rotation, &authority)).expect("the node has its key");
        assert_eq!(connect(&trust, &first).is_ok(), rotation <= 4, "rotation {rotation}");
        let (_, new) = user(&signer, &authority);
        assert!(connect(&trust, &new).is_ok() && handshake(Arc::clone(&removed_node), &new).is_err());
    }
}

#[test]
fn a_user_cannot_pose_as_a_node() {
    let (signer, key, now) = (Key::generate(), Key::generate(), SystemTime::now());
    let certificate = certificates::user(certificates::NODE_NAME, &key.public(), &signer, now);
    let (_, victim) = user(&signer, &certificates::authority(&signer, None, now));
    assert!(handshake(tls::server(key.certified(vec![certificate]), &[]), &victim).is_err());
}

#[test]
fn damage_never_opens_a_node() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (trust, ..) = found(directory.path());
    let files = trust.directory().expect("a node");
    files.save_roster(&Roster::default()).expect("a temporary directory");
    trust.refresh();
    assert!(trust.view().roster.is_secure(), "an older roster is ignored");
    std::fs::remove_file(files.path().join("roster")).expect("it exists");
    trust.refresh();
    assert!(trust.view().roster.is_secure());
    let error = Trust::load(directory.path(), Vec::new()).expect_err("the roster is missing");
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}
