//! Tokens, each of which admits one node: `xsan1-AUTHORITY-SECRET`.
//!
//! The new node recognises the cluster by the authority's fingerprint before it sends the secret.
//! The roster has only the secret's SHA-256.

use crate::keys::{hex, is_fingerprint, random, sha256};

const PREFIX: &str = "xsan1-";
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

#[cfg(test)]
mod tests {
    use super::*;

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
