//! The keys of a node, which `storage.key_command` prints. They wrap the random keys of its devices.
//!
//! Text has one key on each line. The first one wraps, and all of them unwrap. So a rotation may be interrupted.
//! Other output is a single key. Each wrapping derives its own AES-256-GCM key with HKDF-SHA256 and a random salt.

use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use ring::{aead, hkdf};
use xsan_protocol::disk::superblock::WRAPPED_KEY_BYTES;
use xsan_protocol::error::Code;
use xsan_protocol::ids::StoreId;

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
}

impl KeyError {
    pub const fn code(&self) -> Code {
        match self {
            Self::NoCommand | Self::Wrong => Code::KeyWrong,
            Self::Failed { .. } | Self::Late | Self::Short { .. } | Self::Long => Code::KeyUnavailable,
        }
    }
}

/// At least one key.
pub struct NodeKeys(Vec<Vec<u8>>);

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
            xsan_nodekit::child::kill_group(group);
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
            _ => Ok(Self(keys)),
        }
    }

    pub fn wrap(&self, store: StoreId, key: &DeviceKey) -> WrappedKey {
        let (salt, mut sealed) = (random::<SALT_BYTES>(), key.to_vec());
        let (wrapping, nonce) = derive(&self.0[0], &salt);
        wrapping
            .seal_in_place_append_tag(nonce, aead::Aad::from(store.0.to_le_bytes()), &mut sealed)
            .expect("a key is short");
        [&salt[..], &sealed].concat().try_into().expect("salt, key and tag fill it")
    }

    pub fn unwrap_key(&self, store: StoreId, wrapped: &WrappedKey) -> Result<DeviceKey, KeyError> {
        let (salt, sealed) = wrapped.split_at(SALT_BYTES);
        let open = |key: &Vec<u8>| {
            let ((wrapping, nonce), mut sealed) = (derive(key, salt), sealed.to_vec());
            let opened =
                wrapping.open_in_place(nonce, aead::Aad::from(store.0.to_le_bytes()), &mut sealed).ok()?;
            DeviceKey::try_from(&*opened).ok()
        };
        self.0.iter().find_map(open).ok_or(KeyError::Wrong)
    }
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
        let wrapped = NodeKeys::parse(OLD.as_bytes()).unwrap().wrap(store, &key);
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
        assert_eq!(NodeKeys::parse(&binary).unwrap().0, [binary]);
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
