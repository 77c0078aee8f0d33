//! The file of a user: JSON with a private key, its certificate, the authority's, and the addresses of the nodes.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use xsan_protocol::error::Code;
use xsan_protocol::proto::UserCertificate;
use xsan_trust::certificates::{key_of, to_pem};
use xsan_trust::{Key, tls};

use crate::dial::Dialer;

const FORMAT: u32 = 1;
const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Deserialize, Serialize)]
struct Content {
    format: u32,
    user: String,
    addresses: Vec<String>,
    key: String,
    certificate: String,
    authority: String,
}

/// The reason why a file gives no credentials. It never quotes the file.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("credentials {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("credentials {}: it is damaged, or no file of xsan-cli user create or user export --out", path.display())]
    Invalid { path: PathBuf },
}

impl CredentialsError {
    /// The number of the error table.
    pub const fn code(&self) -> Code {
        match self {
            Self::Unreadable { .. } => Code::FileUnusable,
            Self::Invalid { .. } => Code::FileInvalid,
        }
    }
}

/// The proof of a user.
#[derive(Clone, Debug)]
pub struct Credentials {
    pub user: String,
    /// The control addresses that the nodes had when the file was made.
    pub addresses: Vec<String>,
    key: Key,
    certificate: Vec<u8>,
    authority: Vec<u8>,
    bridges: Vec<Vec<u8>>,
    dialer: Dialer,
}

impl Credentials {
    /// Joins a key and the cluster's reply for it. Returns `None` if they do not belong together.
    pub fn new(key: Key, reply: UserCertificate) -> Option<Self> {
        let UserCertificate { user, certificate, authority, addresses, bridges } = reply;
        let config = tls::client(key.certified(vec![certificate.clone()]), &authority)?;
        let (user, dialer) = (user?.name, Dialer::Tls(config));
        (key_of(&certificate)? == key.fingerprint()).then_some(Self {
            user,
            addresses,
            key,
            certificate,
            authority,
            bridges,
            dialer,
        })
    }

    /// Reads a file that `xsan-cli user create` has written.
    pub fn read(path: &Path) -> Result<Self, CredentialsError> {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
        read.map_err(|source| CredentialsError::Unreadable { path: path.into(), source })?;
        Self::parse(&bytes).ok_or_else(|| CredentialsError::Invalid { path: path.into() })
    }

    /// Reads the content of such a file.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let text = str::from_utf8(bytes).ok()?.trim_start_matches('\u{feff}');
        let content =
            serde_json::from_str::<Content>(text).ok().filter(|content| content.format == FORMAT)?;
        let reply = UserCertificate {
            user: Some(xsan_protocol::proto::User { name: content.user, ..Default::default() }),
            certificate: pem::parse(content.certificate).ok()?.into_contents(),
            authority: pem::parse(content.authority).ok()?.into_contents(),
            addresses: content.addresses,
            bridges: Vec::new(),
        };
        Self::new(Key::from_pem(&content.key)?, reply)
    }

    /// The content of the file, with the secret.
    pub fn to_text(&self) -> String {
        let (authority, certificate, key) =
            (to_pem(&self.authority), to_pem(&self.certificate), self.key.to_pem());
        let (user, addresses) = (self.user.clone(), self.addresses.clone());
        let content = Content { format: FORMAT, user, addresses, key, certificate, authority };
        serde_json::to_string_pretty(&content).expect("it has only text") + "\n"
    }

    /// The names and contents of the files that QEMU and libnbd read from a directory.
    pub fn qemu_files(&self) -> [(&'static str, String); 3] {
        // GnuTLS looks for an authority only at the old end of a node's chain, which moves with the rotations.
        let authorities = std::iter::once(&self.authority).chain(&self.bridges);
        [
            ("ca-cert.pem", authorities.map(|one| to_pem(one)).collect()),
            ("client-cert.pem", to_pem(&self.certificate)),
            ("client-key.pem", self.key.to_pem()),
        ]
    }

    /// Makes connections as this user.
    pub fn dialer(&self) -> Dialer {
        self.dialer.clone()
    }
}
