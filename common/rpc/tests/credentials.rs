//! The file of a user, as an editor on Windows saves it.

use std::time::{Duration, SystemTime};

use xsan_protocol::proto::{User, UserCertificate};
use xsan_rpc::{Credentials, Dialer};
use xsan_trust::{Key, Proof, certificates, ticket};

#[test]
fn a_file_with_a_byte_order_mark_and_crlf_proves_its_key() {
    let (signer, key, now) = (Key::generate(), Key::generate(), SystemTime::now());
    let reply = UserCertificate {
        user: Some(User::default()),
        certificate: certificates::user("alice", &key.public(), &signer, now),
        authority: certificates::authority(&signer, None, now).certificate,
        ..UserCertificate::default()
    };
    let text = Credentials::new(key.clone(), reply).expect("they belong together").to_text();
    let saved = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let (dialer, end) =
        (Credentials::parse(saved.as_bytes()).expect("its own text").dialer(), now + Duration::from_secs(60));
    let checked = ticket::check(dialer.ticket(end).expect("it has a key").text.as_bytes(), now);
    assert_eq!(checked.map(|(proof, _)| proof), Some(Proof::Key(key.fingerprint())));
    assert!(Dialer::Plain.ticket(end).is_none());
}
