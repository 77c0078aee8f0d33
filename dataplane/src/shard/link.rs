//! The link to this node's control process: a Unix socket with frames that carry one `LinkMessage` each.
//!
//! Only shard 0 runs it. The control process may stop and restart at any time.
//! The link is then connected again and the hello is repeated, but no other message.
//!
//! Source: ARCHITECTURE.md.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use monoio::io::{AsyncReadRentExt, AsyncWriteRent, AsyncWriteRentExt};
use monoio::net::UnixStream;
use prost::Message;
use xsan_formats::checksum::crc32c;
use xsan_formats::proto::link_message::Body;
use xsan_formats::proto::{DataHello, LinkMessage};
use xsan_formats::wire::header::{HEADER_SIZE, Header, HeaderError, Opcode};

use crate::disk::runtime::spawn;
use crate::net::halves::{self, ReadHalf, WriteHalf};
use crate::net::notify::Notify;

/// Most messages that wait for a control process that hangs: enough for more than a minute.
const MESSAGES_MAX: usize = 1024;
const RECONNECT_INTERVAL: Duration = Duration::from_millis(50);

/// The queue of messages to the control process.
#[derive(Clone, Default)]
pub struct LinkSender(Rc<Queue>);

#[derive(Default)]
struct Queue {
    /// The first message of each connection.
    hello: RefCell<LinkMessage>,
    messages: RefCell<VecDeque<LinkMessage>>,
    written: Notify,
    up: std::cell::Cell<bool>,
}

impl LinkSender {
    /// Creates the queue of a process whose stores are not open yet.
    pub fn new(hello: DataHello) -> Self {
        let hello = RefCell::new(LinkMessage { request_id: 0, body: Some(Body::EarlyHello(hello)) });
        Self(Rc::new(Queue { hello, ..Queue::default() }))
    }

    /// Sends the hello that lists the stores: now, and on every later connection.
    pub fn on_stores_open(&self, mut hello: DataHello) {
        if let Some(Body::Hello(first) | Body::EarlyHello(first)) = &self.0.hello.borrow().body {
            hello.flushed_incarnation = first.flushed_incarnation;
        }
        let hello = LinkMessage { request_id: 0, body: Some(Body::Hello(hello)) };
        self.0.hello.replace(hello.clone());
        if !self.send(hello) {
            self.reconnect();
        }
    }

    /// Queues a message. Returns `false`, and drops the message, if the link is down or the queue is full.
    pub fn send(&self, message: LinkMessage) -> bool {
        if !self.0.up.get() || self.0.messages.borrow().len() >= MESSAGES_MAX {
            return false;
        }
        self.0.messages.borrow_mut().push_back(message);
        self.0.written.notify();
        true
    }

    /// Ends the connection. The control process sends the whole map on the next one.
    pub fn reconnect(&self) {
        self.0.up.set(false);
        self.0.written.notify();
    }
}

#[cfg(test)]
impl LinkSender {
    pub fn is_up(&self) -> bool {
        self.0.up.get()
    }

    pub fn open(&self) {
        self.0.up.set(true);
    }

    /// Takes the messages that would be sent.
    pub fn take(&self) -> Vec<LinkMessage> {
        self.0.messages.borrow_mut().drain(..).collect()
    }
}

/// An event of the link, for its shard.
pub enum LinkEvent {
    Message(Box<LinkMessage>),
    /// The link is down, and open requests to the control process will not be answered.
    Down,
}

#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error("link socket: {0}")]
    Io(#[from] io::Error),
    #[error("link frame: {0}")]
    Header(#[from] HeaderError),
    #[error("link frame: the payload does not match its checksum")]
    Checksum,
    #[error("link message: {0}")]
    Message(#[from] prost::DecodeError),
}

/// Keeps the link connected for ever: connects, sends the hello, and passes every message to `on_event`.
pub async fn run(path: PathBuf, sender: LinkSender, on_event: impl Fn(LinkEvent)) {
    loop {
        match UnixStream::connect(&path).await {
            Ok(stream) => {
                let error = serve(stream, &sender, &on_event).await;
                tracing::warn!(%error, "the link to the control process broke; reconnecting");
                on_event(LinkEvent::Down);
            }
            Err(error) => {
                tracing::debug!(%error, path = %path.display(), "the control process does not listen yet")
            }
        }
        monoio::time::sleep(RECONNECT_INTERVAL).await;
    }
}

/// Serves one connection until it fails.
async fn serve(stream: UnixStream, sender: &LinkSender, on_event: &impl Fn(LinkEvent)) -> LinkError {
    let queue = sender.0.clone();
    queue.messages.borrow_mut().clear();
    queue.messages.borrow_mut().push_back(queue.hello.borrow().clone());
    queue.up.set(true);
    queue.written.notify();
    let (mut reader, writer) = halves::split(stream);
    let writer = spawn(write_all(writer, queue.clone()));
    let error = loop {
        match read(&mut reader).await {
            Ok(message) => on_event(LinkEvent::Message(Box::new(message))),
            Err(error) => break error,
        }
    };
    queue.up.set(false);
    queue.written.notify();
    writer.await;
    error
}

async fn write_all(mut writer: WriteHalf<UnixStream>, queue: Rc<Queue>) {
    while queue.up.get() {
        queue.written.notified().await;
        let mut bytes = Vec::new();
        for message in queue.messages.borrow_mut().drain(..) {
            encode(&message, &mut bytes);
        }
        if !bytes.is_empty() && writer.write_all(bytes).await.0.is_err() {
            // The reader gets an error from the broken socket too, and ends the connection.
            return;
        }
    }
    // This ends the reader too.
    let _ = writer.shutdown().await;
}

fn encode(message: &LinkMessage, out: &mut Vec<u8>) {
    let payload = message.encode_to_vec();
    let mut header = Header::new(Opcode::Link);
    header.payload_length = payload.len() as u32;
    header.payload_crc = crc32c(&payload);
    out.extend_from_slice(&header.encode());
    out.extend_from_slice(&payload);
}

async fn read(reader: &mut ReadHalf<UnixStream>) -> Result<LinkMessage, LinkError> {
    let (result, head) = reader.read_exact(vec![0; HEADER_SIZE]).await;
    result?;
    let head = head.as_slice().try_into().expect("read_exact fills the buffer");
    let header = Header::decode(head)?;
    let (result, payload) = reader.read_exact(vec![0; header.payload_length as usize]).await;
    result?;
    if crc32c(&payload) != header.payload_crc {
        return Err(LinkError::Checksum);
    }
    Ok(LinkMessage::decode(payload.as_slice())?)
}
