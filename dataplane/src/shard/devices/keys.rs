//! The keys of a node, which `storage.key_command` prints. They wrap the random keys of its devices.
//!
//! Text has one key on each line. The first one wraps, and all of them unwrap. So a rotation may be interrupted.
//! Other output is a single key. Each wrapping derives its own AES-256-GCM key with HKDF-SHA256 and a random salt.
//!
//! Invariant: a key wraps only once it is proven. A command may print an error text and still exit with 0, as `curl` does.

use std::cell::Cell;
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use ring::{aead, hkdf};
use xsan_common::config::Storage;
use xsan_formats::disk::superblock::WRAPPED_KEY_BYTES;
use xsan_formats::error::Code;
use xsan_formats::ids::StoreId;

use crate::disk::cipher::{DeviceKey, random};

const KEY_BYTES_MIN: usize = 32;
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
const COMMAND_WAIT: Duration = Duration::from_secs(20);
const SALT_BYTES: usize = 32;

pub type WrappedKey = [u8; WRAPPED_KEY_BYTES];

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("the store is encrypted, and the configuration has no storage.key_command")]
    NoCommand,
    #[error("the store is encrypted, and no key that storage.key_command prints opens it")]
    Wrong,
    #[error("storage.key_command has failed: {cause}")]
    Failed { cause: String },
    #[error("storage.key_command has not ended within {} s", COMMAND_WAIT.as_secs())]
    Late,
    #[error("storage.key_command prints a key of {bytes} bytes, and a key needs {KEY_BYTES_MIN}")]
    Short { bytes: usize },
    #[error("storage.key_command prints more than {OUTPUT_BYTES_MAX} bytes")]
    Long,
    #[error(
        "the first key that storage.key_command prints is not random hex or base64, so it may be an error text; \
         if it is the key, set storage.key_fingerprint to its SHA-256 and restart the node"
    )]
    Doubtful,
    #[error(
        "the SHA-256 of the first key that storage.key_command prints differs from storage.key_fingerprint"
    )]
    OtherFingerprint,
    #[error(
        "the first key that storage.key_command prints is shorter than an earlier one, so it may be cut off; \
         if it is whole, set storage.key_fingerprint to its SHA-256 and restart the node"
    )]
    Weaker,
    #[error("storage.key_command prints another first key at each run")]
    Unsteady,
}

impl KeyError {
    pub const fn code(&self) -> Code {
        match self {
            Self::NoCommand | Self::Wrong => Code::KeyWrong,
            Self::Failed { .. }
            | Self::Late
            | Self::Short { .. }
            | Self::Long
            | Self::Doubtful
            | Self::OtherFingerprint
            | Self::Weaker
            | Self::Unsteady => Code::KeyUnavailable,
        }
    }
}

/// One answer of the command.
pub struct NodeKeys {
    /// At least one.
    keys: Vec<Vec<u8>>,
    /// The first key has opened a store, or has passed the checks of `wrapping_key`.
    is_proven: Cell<bool>,
}

/// A key that the node can expect to get again at its next start.
#[derive(Clone, Copy)]
pub struct WrappingKey<'a>(&'a [u8]);

impl NodeKeys {
    /// Runs the command.
    pub fn fetch(command: Option<&str>) -> Result<Self, KeyError> {
        let failed = |error: io::Error| KeyError::Failed { cause: error.to_string() };
        let mut shell = Command::new("/bin/sh");
        shell.arg("-c").arg(command.ok_or(KeyError::NoCommand)?).process_group(0);
        let mut child = shell
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let (group, (done, ended)) = (child.id(), mpsc::channel());
        let mut collect = move || {
            let (mut keys, mut errors) = (Vec::new(), Vec::new());
            child.stdout.take().expect("it is piped").take(OUTPUT_BYTES_MAX + 1).read_to_end(&mut keys)?;
            child.stderr.take().expect("it is piped").take(OUTPUT_BYTES_MAX).read_to_end(&mut errors)?;
            Ok((child.wait()?, keys, errors))
        };
        std::thread::Builder::new()
            .name("key-command".to_owned())
            .spawn(move || done.send(collect()))
            .map_err(failed)?;
        let Ok(result) = ended.recv_timeout(COMMAND_WAIT) else {
            xsan_common::process::child::kill_group(group);
            return Err(KeyError::Late);
        };
        match result.map_err(failed)? {
            (_, keys, _) if keys.len() as u64 > OUTPUT_BYTES_MAX => Err(KeyError::Long),
            (status, keys, _) if status.success() => Self::parse(&keys),
            (status, _, errors) => {
                let errors = String::from_utf8_lossy(&errors);
                let last =
                    String::from_iter(errors.trim().lines().last().unwrap_or("no message").chars().take(200));
                Err(KeyError::Failed { cause: format!("{last} ({status})") })
            }
        }
    }

    fn parse(output: &[u8]) -> Result<Self, KeyError> {
        let is_plain = |text: &&str| !text.contains(|c: char| c.is_control() && !c.is_ascii_whitespace());
        let keys: Vec<Vec<u8>> = match std::str::from_utf8(output).ok().filter(is_plain) {
            Some(text) => {
                let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
                lines.filter(|line| !line.is_empty() && !line.starts_with("# ")).map(Vec::from).collect()
            }
            None => vec![output.to_vec()],
        };
        match keys.iter().map(Vec::len).min().unwrap_or(0) {
            bytes if bytes < KEY_BYTES_MIN => Err(KeyError::Short { bytes }),
            _ => Ok(Self { keys, is_proven: Cell::new(false) }),
        }
    }

    /// Returns the first key, if it may protect a store. It runs the command again for a key that no store has.
    pub fn wrapping_key(&self, storage: &Storage) -> Result<WrappingKey<'_>, KeyError> {
        let first = &self.keys[0];
        if !self.is_proven.get() {
            match &storage.key_fingerprint {
                Some(confirmed) if *confirmed == xsan_trust::sha256(first) => {}
                Some(_) => return Err(KeyError::OtherFingerprint),
                None if !looks_like_key(first) => return Err(KeyError::Doubtful),
                None if self.keys.iter().any(|other| looks_like_key(other) && bits(other) > bits(first)) => {
                    return Err(KeyError::Weaker);
                }
                // An error page may begin with the id of its request.
                None if Self::fetch(storage.key_command.as_deref())?.keys[0] != *first => {
                    return Err(KeyError::Unsteady);
                }
                None => {}
            }
            self.is_proven.set(true);
        }
        Ok(WrappingKey(first))
    }

    /// The answer as it is at the end of a rotation.
    pub fn only_first(&self) -> Self {
        Self { keys: self.keys[..1].to_vec(), is_proven: Cell::new(false) }
    }

    /// Tries all keys. A line of hex digits also stands for its bytes, so that a binary key can be rotated.
    pub fn unwrap_key(&self, store: StoreId, wrapped: &WrappedKey) -> Result<DeviceKey, KeyError> {
        let (salt, sealed) = wrapped.split_at(SALT_BYTES);
        let open = |key: &Vec<u8>| {
            let ((wrapping, nonce), mut sealed) = (derive(key, salt), sealed.to_vec());
            let opened =
                wrapping.open_in_place(nonce, aead::Aad::from(store.0.to_le_bytes()), &mut sealed).ok()?;
            DeviceKey::try_from(&*opened).ok()
        };
        if let Some(key) = open(&self.keys[0]) {
            self.is_proven.set(true);
            return Ok(key);
        }
        let mut decoded = self.keys.iter().filter_map(|key| xsan_trust::unhex(str::from_utf8(key).ok()?));
        self.keys[1..]
            .iter()
            .find_map(open)
            .or_else(|| decoded.find_map(|key| open(&key)))
            .ok_or(KeyError::Wrong)
    }
}

impl WrappingKey<'_> {
    pub fn wrap(self, store: StoreId, key: &DeviceKey) -> WrappedKey {
        let (salt, mut sealed) = (random::<SALT_BYTES>(), key.to_vec());
        let (wrapping, nonce) = derive(self.0, &salt);
        wrapping
            .seal_in_place_append_tag(nonce, aead::Aad::from(store.0.to_le_bytes()), &mut sealed)
            .expect("a key is short");
        [&salt[..], &sealed].concat().try_into().expect("salt, key and tag fill it")
    }
}

/// Whether the bytes are hex, base64 of random bytes, or a binary key of a usual length.
fn looks_like_key(key: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(key) else { return matches!(key.len(), 32 | 48 | 64) };
    let digits = text.trim_end_matches('=');
    let has = |kind: fn(&u8) -> bool| digits.as_bytes().iter().any(kind);
    let has_only =
        |signs: &[u8]| digits.bytes().all(|byte| byte.is_ascii_alphanumeric() || signs.contains(&byte));
    // Words without blanks are base64 too, but they rarely mix both cases with digits.
    // One in 1,500 random keys of 32 bytes has no digit, but all have this padding.
    let is_random = has(u8::is_ascii_digit) || (text.len(), digits.len()) == (44, 43);
    let is_mixed = has(u8::is_ascii_uppercase) && has(u8::is_ascii_lowercase) && is_random;
    // A placeholder repeats one digit.
    let is_hex = text.bytes().all(|byte| byte.is_ascii_hexdigit()) && key.iter().any(|byte| *byte != key[0]);
    is_hex || is_mixed && (has_only(b"+/") || has_only(b"-_"))
}

/// The strength of a line in hex or base64. More than the cipher's 256 bits do not count.
fn bits(key: &[u8]) -> usize {
    (key.len() * if key.iter().all(u8::is_ascii_hexdigit) { 4 } else { 6 }).min(256)
}

/// The derived key seals only once, so its nonce can be constant.
fn derive(key: &[u8], salt: &[u8]) -> (aead::LessSafeKey, aead::Nonce) {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(key);
    let derived = secret.expand(&[b"xsan device key"], &aead::AES_256_GCM).expect("32 bytes can be derived");
    (aead::LessSafeKey::new(derived.into()), aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "0123456789abcdef0123456789abcdef";
    const NEW: &str = "fedcba9876543210fedcba9876543210";

    #[test]
    fn a_key_is_found_as_people_save_it() {
        let (key, store) = (random(), StoreId(1));
        let wrapped = WrappingKey(OLD.as_bytes()).wrap(store, &key);
        let unwrap = |text: String, store| NodeKeys::parse(text.as_bytes())?.unwrap_key(store, &wrapped);
        for text in
            [format!("{OLD}\n"), format!("\u{feff} {OLD}\r\n\r\n"), format!("# since May\n{NEW}\n{OLD}")]
        {
            assert_eq!(unwrap(text, store), Ok(key));
        }
        assert_eq!(unwrap(NEW.into(), store), Err(KeyError::Wrong));
        assert_eq!(unwrap(OLD.into(), StoreId(2)), Err(KeyError::Wrong));
        assert_eq!(unwrap("secret\n".into(), store), Err(KeyError::Short { bytes: 6 }));
        let binary = [&[b'\n', 0xff][..], &[b' '; 30]].concat();
        assert_eq!(NodeKeys::parse(&binary).unwrap().keys, [binary]);
        let wrapped = WrappingKey(&[0xff; 32]).wrap(store, &key);
        let rotation = NodeKeys::parse(format!("{NEW}\n{}", "ff".repeat(32)).as_bytes()).unwrap();
        assert_eq!(rotation.unwrap_key(store, &wrapped), Ok(key));
    }

    fn refusal(command: &str, key_fingerprint: Option<String>) -> Option<KeyError> {
        let defaults = xsan_common::config::NodeConfig::default().storage;
        let storage = Storage { key_command: Some(command.to_owned()), key_fingerprint, ..defaults };
        NodeKeys::fetch(Some(command)).unwrap().wrapping_key(&storage).err()
    }

    /// One line of an error page became the key of all stores, and none of them opened again.
    #[test]
    fn an_error_text_never_becomes_a_key() {
        for text in [
            "<html><body><h1>503 Service Unavailable</h1></body></html>",
            r#"{"errors":["Vault is sealed, try again later"]}"#,
            "ServiceTemporarilyUnavailablePleaseTryAgain",
            "7b0e6a52-91c4-4d3f-8a57-0c2f1d9e6b44",
            "00000000000000000000000000000000",
            r"\033[31mError: permission denied by the policy\033[0m",
            r"Zugriff f\374r diesen Benutzer verweigert",
        ] {
            assert_eq!(refusal(&format!("printf '{text}'"), None), Some(KeyError::Doubtful), "{text}");
        }
        assert_eq!(refusal("tr -d - </proc/sys/kernel/random/uuid", None), Some(KeyError::Unsteady));
        assert_eq!(refusal(&format!("echo {NEW}01234567; echo {OLD}{OLD}"), None), Some(KeyError::Weaker));
        let without_digit = "qAbvEjRWeJCrzeBSNFZckKvNdxIeVniQqfgvEjR+e/A=";
        assert_eq!(refusal(&format!("echo {without_digit}; echo {OLD}{OLD}"), None), None);
        let binary = r"\377".repeat(32);
        for key in
            [OLD, "q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjR+e/A=", "q83vEjRWeJCrze8SNFZ4kKvN7xI0Vn-_", &binary]
        {
            assert_eq!(refusal(&format!("printf '{key}'"), None), None, "{key}");
        }
    }

    #[test]
    fn another_key_needs_its_fingerprint_or_a_store_that_it_opens() {
        let phrase = "a long phrase that someone has chosen";
        let fingerprint = || Some(xsan_trust::sha256(phrase.as_bytes()));
        assert_eq!(refusal(&format!("echo {phrase}"), fingerprint()), None);
        assert_eq!(refusal(&format!("echo {OLD}"), fingerprint()), Some(KeyError::OtherFingerprint));
        let (keys, store) = (NodeKeys::parse(phrase.as_bytes()).unwrap(), StoreId(1));
        let storage = xsan_common::config::NodeConfig::default().storage;
        assert_eq!(keys.wrapping_key(&storage).err(), Some(KeyError::Doubtful));
        keys.unwrap_key(store, &WrappingKey(phrase.as_bytes()).wrap(store, &random())).unwrap();
        assert!(keys.wrapping_key(&storage).is_ok());
    }

    #[test]
    fn a_command_that_fails_gives_no_key() {
        let error = |command: &str| NodeKeys::fetch(Some(command)).err();
        assert_eq!(error(&format!("echo {OLD}")), None);
        let cause = "no vault (exit status: 3)".to_owned();
        assert_eq!(
            error(&format!("echo {OLD}; echo no vault >&2; exit 3")),
            Some(KeyError::Failed { cause })
        );
        assert_eq!((error("true"), error("yes")), (Some(KeyError::Short { bytes: 0 }), Some(KeyError::Long)));
    }
}
