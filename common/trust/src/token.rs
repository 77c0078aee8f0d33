//! Tokens, each of which admits one node: `xsan1-AUTHORITY-SECRET`.
//!
//! The new node recognises the cluster by the authority's fingerprint before it sends the secret.
//! The roster has only the secret's SHA-256.
//!
//! A token for a peer admits one cluster: `xsanpeer1-DIGITS`. It names some nodes, with their keys.

use prost::Message;
use xsan_formats::checksum::crc32c;
use xsan_formats::proto::PeerToken;
use xsan_formats::proto::peer_token::Entrance;

use crate::keys::{hex, is_fingerprint, random, sha256, unhex};

const PREFIX: &str = "xsan1-";
const PEER_PREFIX: &str = "xsanpeer1-";
const SECRET_BYTES: usize = 16;

/// A token. It has no `Debug`, so that no log shows the secret.
pub struct Token {
    /// The fingerprint of the authority's key.
    pub authority: String,
    pub secret: String,
}

impl Token {
    /// Makes a token with a new secret.
    pub fn new(authority: &str) -> Self {
        Self { authority: authority.to_owned(), secret: hex(&random::<SECRET_BYTES>()) }
    }

    /// Finds the token in a text. That may be the whole output of `token create`, also as JSON.
    pub fn find(text: &str) -> Option<Self> {
        text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').find_map(|word| {
            let (authority, secret) = word.strip_prefix(PREFIX)?.split_once('-')?;
            let is_whole = is_fingerprint(authority) && secret.len() == 2 * SECRET_BYTES;
            is_whole.then(|| Self { authority: authority.to_owned(), secret: secret.to_owned() })
        })
    }

    /// The text for the operator.
    pub fn to_text(&self) -> String {
        format!("{PREFIX}{}-{}", self.authority, self.secret)
    }
}

/// The id of the invitation that a secret stands for.
pub fn invitation_of(secret: &str) -> String {
    sha256(secret.as_bytes())
}

/// Makes a token for a peer. Returns its text, and the id of its invitation.
pub fn new_for_peer(entrances: Vec<Entrance>) -> (String, String) {
    let token = PeerToken { secret: random::<SECRET_BYTES>().to_vec(), entrances };
    let bytes = token.encode_to_vec();
    (format!("{PEER_PREFIX}{}{:08x}", hex(&bytes), crc32c(&bytes)), sha256(&token.secret))
}

/// Finds a token for a peer in a text, which may be the whole output of `peer token`.
pub fn find_for_peer(text: &str) -> Option<PeerToken> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').find_map(|word| {
        let bytes = unhex(word.strip_prefix(PEER_PREFIX)?)?;
        let (bytes, sum) = bytes.split_last_chunk()?;
        PeerToken::decode(bytes).ok().filter(|_| crc32c(bytes).to_be_bytes() == *sum)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_for_a_peer_is_found_only_whole() {
        let entrances = vec![Entrance { key: vec![7; 32], addresses: vec!["10.0.0.1:8080".into()] }];
        let (text, id) = new_for_peer(entrances.clone());
        let found = find_for_peer(&format!("run: xsan-cli peer add NAME '{text}'\r\n")).expect("a token");
        assert!((sha256(&found.secret), found.entrances) == (id, entrances));
        assert!((0..text.len()).all(|length| find_for_peer(&text[..length]).is_none()));
    }

    #[test]
    fn a_token_is_found_as_people_save_it() {
        let text = Token::new(&sha256(b"")).to_text();
        for saved in
            [format!("\u{feff}{text}\r\n"), format!("{{\"token\": \"{text}\"}}"), format!("a <<< '{text}'")]
        {
            assert_eq!(Token::find(&saved).map(|token| token.to_text()).as_ref(), Some(&text));
        }
        assert!(Token::find(&text[..text.len() - 1]).is_none());
    }
}
