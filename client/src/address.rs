//! The address of a node's control plane.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::str::FromStr;

/// The control plane's port if an address names none.
const PORT_DEFAULT: u16 = 8080;

/// The host and port of a node's control plane, or its Unix socket.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Address(String);

impl Address {
    /// Returns the address of a Unix socket on this host.
    pub fn of_socket(path: &Path) -> Self {
        // Only the first character distinguishes a path from a host.
        Self(std::path::absolute(path).as_deref().unwrap_or(path).display().to_string())
    }

    /// Whether it names a Unix socket.
    pub fn is_socket(&self) -> bool {
        self.0.starts_with('/')
    }

    pub(crate) fn uri(&self) -> String {
        format!("{}://{self}", if self.is_socket() { "unix" } else { "http" })
    }
}

/// The text is not an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an address; write HOST or HOST:PORT, as 192.168.1.10:8080 or [fd00::1]:8080")]
pub struct AddressError(String);

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let error = || AddressError(text.to_owned());
        let bare =
            text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).filter(|ip| ip.contains(':'));
        if let Ok(ip) = bare.unwrap_or(text).parse() {
            return Ok(Self(SocketAddr::new(ip, PORT_DEFAULT).to_string()));
        }
        if let Ok(address) = text.parse::<SocketAddr>() {
            return if address.port() == 0 { Err(error()) } else { Ok(Self(address.to_string())) };
        }
        let (host, port) = match text.split_once(':') {
            Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0).ok_or_else(error)?),
            None => (text, PORT_DEFAULT),
        };
        let is_host =
            !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
        if is_host { Ok(Self(format!("{host}:{port}"))) } else { Err(error()) }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self(address.to_string())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
