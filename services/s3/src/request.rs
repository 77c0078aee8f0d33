//! The checks of a request before its call is carried out, and the state that they share.
//!
//! - `host` finds the bucket, and `auth` the key. `verified` and `version_2` check a signature apart from its call.
//! - `supported` refuses the calls and guarantees that this server does not have.
//! - `body` bounds the time of a body, `chunks` the memory of an upload, and `document` that of XML.

pub mod auth;
pub mod body;
mod chunks;
mod document;
pub mod host;
pub mod supported;
pub mod verified;
pub mod version_2;

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use http::HeaderMap;
use s3s::{S3Error, S3Result};

use crate::memory::{Memory, Room};

/// Tells a connection that a request has a right, and by which key.
pub type OnAdmitted = Box<dyn Fn(Option<&str>) + Send + Sync>;

/// The other end of a connection.
#[derive(Default)]
pub struct Client {
    pub address: Option<IpAddr>,
    pub is_tls: bool,
    pub on_admitted: Option<OnAdmitted>,
}

impl Client {
    /// Ends the limits for strangers. The connection then ends with this key.
    pub fn admit(&self, access_key: Option<&str>) {
        self.on_admitted.iter().for_each(|tell| tell(access_key));
    }
}

/// The state of one request that s3s cannot carry between the dispatcher, the body and the call.
pub struct Exchange {
    /// The id of the request in its reply.
    pub id: String,
    /// The budgets of the server.
    pub memory: Arc<Memory>,
    pub client: Arc<Client>,
    /// The memory for the XML, or for a signed chunk.
    room: Mutex<Room>,
    /// Set for a call whose body is XML, before the body is read.
    document: OnceLock<document::Expected>,
    /// That XML once it is checked, for the elements that s3s does not know.
    pub document_text: OnceLock<Bytes>,
    /// The elements that s3s cannot write, for each object or version of a listing.
    pub listed_extras: OnceLock<Vec<String>>,
    /// An error of the body or of a repeated check. s3s or the gateway would report another one.
    fault: Mutex<Option<S3Error>>,
    has_unread_body: AtomicBool,
    is_copying: AtomicBool,
    /// Set once the signature is checked.
    pub signer: OnceLock<Signer>,
}

/// The facts about a request that the audit needs.
pub struct Signer {
    /// The name of the key; `None` for an anonymous request.
    pub key: Option<String>,
    /// Whether the call changes a bucket itself, or who may read or delete an object.
    pub is_audited: bool,
    pub call: String,
    pub bucket: String,
}

impl Exchange {
    /// The state of a new request.
    pub fn new(id: String, memory: Arc<Memory>, client: Arc<Client>) -> Self {
        Self {
            id,
            memory,
            client,
            room: Mutex::default(),
            document: OnceLock::new(),
            document_text: OnceLock::new(),
            listed_extras: OnceLock::new(),
            fault: Mutex::default(),
            has_unread_body: AtomicBool::new(false),
            is_copying: AtomicBool::new(false),
            signer: OnceLock::new(),
        }
    }

    /// Waits until the request may keep a piece of its body, of which some bytes have arrived.
    async fn make_room(&self, all_bytes: usize, arrived_bytes: usize, is_slow: bool) -> S3Result {
        let lock = || self.room.lock().unwrap_or_else(PoisonError::into_inner);
        let mut room = std::mem::take(&mut *lock());
        if is_slow {
            self.memory.bodies.resize(&mut room, all_bytes.min(arrived_bytes.next_power_of_two())).await?;
        } else if all_bytes > room.bytes() {
            // Requests that kept their smaller rooms could wait for each other.
            room = Room::default();
            self.memory.bodies.resize(&mut room, all_bytes).await?;
        }
        *lock() = room;
        Ok(())
    }

    /// Sets the error that replaces the reply.
    pub fn set_fault(&self, fault: S3Error) {
        *self.fault.lock().unwrap_or_else(PoisonError::into_inner) = Some(fault);
    }

    /// Returns the error that replaces the reply.
    pub fn take_fault(&self) -> Option<S3Error> {
        self.fault.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Whether the connection is unusable for another request.
    pub fn has_unread_body(&self) -> bool {
        self.has_unread_body.load(Ordering::Relaxed)
    }

    /// Notes that a copy has passed its checks, so that its reply may begin.
    pub fn on_copy_begun(&self) {
        self.is_copying.store(true, Ordering::Relaxed);
    }

    /// Whether `on_copy_begun` was called.
    pub fn is_copying(&self) -> bool {
        self.is_copying.load(Ordering::Relaxed)
    }
}

/// The first value of a header, if it is UTF-8.
pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// The decoded names and values of a query.
pub fn parameters(query: &str) -> impl Iterator<Item = (String, String)> {
    let decode = |text: &str| {
        let text = text.replace('+', " ");
        let bytes: Cow<[u8]> = urlencoding::decode_binary(text.as_bytes());
        String::from_utf8_lossy(&bytes).into_owned()
    };
    query.split('&').filter(|pair| !pair.is_empty()).map(move |pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (decode(name), decode(value))
    })
}
