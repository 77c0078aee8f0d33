//! Handshake: fixed newstyle negotiation, from the greeting to the export that the client chose.
//!
//! `Gateway::serve` drives it and passes the result to `session`. Knows `wire` and the list of volumes.
//!
//! Invariants
//! - The client must send each option, and accept each reply, within `handshake_timeout`.
//! - Nothing that a client has sent or agreed before `STARTTLS` counts after it.
//! - No option makes the server allocate more than `OPTION_BYTES_MAX`.

use std::future::Future;
use std::os::fd::RawFd;
use std::time::Duration;

use monoio::io::{AsyncReadRent, AsyncWriteRent, AsyncWriteRentExt};
use xsan_formats::error::Code;
use xsan_formats::ids::VolumeHandle;
use xsan_formats::mirrors::MIRROR_OWNER;
use xsan_formats::units::{PAGE_SIZE, SECTOR_SIZE};

use super::Closed;
use super::access::Access;
use super::kernel::Kernel;
use super::rules::{Agreed, REQUEST_BYTES_MAX};
use super::window::Window;
use super::wire::{self, ContextQuery, ExportQuery, OptionHeader, hello, option, reply};
use crate::gateway::Attachment;
use crate::net::receive::Receiver;
use crate::net::stream::{Reader, Socket, Writer};
use crate::volume::request::{Export, Opener, PeerKind, Refusal, Volumes};

/// Longest payload of an option. A client that announces a longer one is disconnected.
const OPTION_BYTES_MAX: u32 = 64 * 1024;
/// Most options that one handshake may have.
const OPTIONS_MAX: usize = 4096;

/// The result of a handshake.
pub(super) struct Negotiated<V: Volumes> {
    pub attachment: Attachment<V>,
    pub agreed: Agreed,
    pub kind: PeerKind,
    pub pool: Option<(Window, Kernel)>,
}

/// The step that follows an option.
enum Next<V: Volumes> {
    Option,
    StartTls,
    ServePool,
    Transmission(Attachment<V>, PeerKind),
    /// The client ended the handshake with `ABORT`.
    End,
}

/// Negotiates with a new client until it has chosen an export. Returns `None` if it chose none.
///
/// `local` is the socket, if that is a Unix socket.
pub(super) async fn negotiate<S: Socket, V: Volumes>(
    (receiver, writer, local): (&mut Receiver<Reader<S>>, &mut Writer<S>, Option<RawFd>),
    volumes: &V,
    (opener, access): (&Opener, Access<'_>),
    timeout: Duration,
) -> Result<Option<Negotiated<V>>, Closed> {
    if monoio::time::timeout(timeout, access.until_current()).await.is_err() {
        return Ok(None);
    }
    access.tolerate(receiver.stream());
    send(writer, wire::greeting(), timeout).await?;
    let Some(flags) = in_time(timeout, receiver.array::<4>()).await? else { return Ok(None) };
    let mut handshake = Handshake::new(volumes, opener, access, u32::from_be_bytes(flags))?;
    let mut pool = None;
    for _ in 0..OPTIONS_MAX {
        let Some((option, payload)) = in_time(timeout, next_option(receiver)).await? else {
            return Ok(None);
        };
        let mut out = Vec::new();
        let next = handshake.on_option(option, &payload, &mut out).await?;
        send(writer, out, timeout).await?;
        match next {
            Next::Option => {}
            Next::End => return Ok(None),
            Next::ServePool => {
                let mut out = Vec::new();
                wire::option_reply(&mut out, option, reply::ACK, &[]);
                if let Some(socket) = local.filter(|_| pool.is_none() && !opener.is_unprivileged) {
                    let window = Window::offer(socket, &out)?;
                    pool = Some((window, in_time(timeout, Kernel::receive(socket)).await?));
                } else {
                    out.clear();
                    refuse(
                        &mut out,
                        option,
                        reply::ERR_UNSUP,
                        "only once, for an operator on the Unix socket",
                    );
                    send(writer, out, timeout).await?;
                }
            }
            Next::StartTls if receiver.holds(1) => return Err(Closed::BytesBeforeTls),
            Next::StartTls => {
                (handshake.structured, handshake.selected) = (false, None);
                handshake.access.start_tls(receiver.stream(), writer).await?;
            }
            Next::Transmission(attachment, kind) => {
                handshake.access.bind_to(receiver.stream(), &attachment.export.name);
                let agreed = Agreed { is_pool: pool.is_some(), ..handshake.agreed_for(&attachment.export) };
                return Ok(Some(Negotiated { attachment, agreed, kind, pool }));
            }
        }
    }
    Err(Closed::TooManyOptions)
}

async fn in_time<T, E>(timeout: Duration, step: impl Future<Output = Result<T, E>>) -> Result<T, Closed>
where
    Closed: From<E>,
{
    Ok(monoio::time::timeout(timeout, step).await.map_err(|_| Closed::HandshakeTimeout)??)
}

async fn send<W: AsyncWriteRent>(writer: &mut W, bytes: Vec<u8>, timeout: Duration) -> Result<(), Closed> {
    in_time(timeout, async { writer.write_all(bytes).await.0.map(drop) }).await
}

async fn next_option<R: AsyncReadRent>(receiver: &mut Receiver<R>) -> Result<Option<(u32, Vec<u8>)>, Closed> {
    let Some(bytes) = receiver.array::<{ OptionHeader::SIZE }>().await? else { return Ok(None) };
    let header = OptionHeader::decode(&bytes)?;
    if header.length > OPTION_BYTES_MAX {
        return Err(Closed::OptionTooLong { option: header.option, length: header.length });
    }
    let payload = receiver.bytes(header.length as usize).await?;
    Ok(Some((header.option, payload)))
}

/// The metadata contexts that the client has selected.
struct Selected {
    /// The export for which the client selected the contexts.
    export: String,
    allocation: bool,
    since: Option<VolumeHandle>,
}

struct Handshake<'a, V> {
    volumes: &'a V,
    opener: &'a Opener,
    access: Access<'a>,
    fixed: bool,
    no_zeroes: bool,
    structured: bool,
    selected: Option<Selected>,
}

impl<'a, V: Volumes> Handshake<'a, V> {
    fn new(volumes: &'a V, opener: &'a Opener, access: Access<'a>, flags: u32) -> Result<Self, Closed> {
        let known = u32::from(hello::FIXED_NEWSTYLE | hello::NO_ZEROES);
        if flags & !known != 0 {
            return Err(Closed::ClientFlags(flags));
        }
        let has = |bit| flags & u32::from(bit) != 0;
        Ok(Self {
            volumes,
            opener,
            access,
            fixed: has(hello::FIXED_NEWSTYLE),
            no_zeroes: has(hello::NO_ZEROES),
            structured: false,
            selected: None,
        })
    }

    fn agreed_for(&self, export: &Export) -> Agreed {
        let selected = self.selected.as_ref().filter(|selected| selected.export == export.name);
        Agreed {
            structured: self.structured,
            allocation: selected.is_some_and(|selected| selected.allocation),
            since: selected.and_then(|selected| selected.since),
            read_only: export.is_read_only,
            is_pool: false,
        }
    }

    /// Handles one option and appends the replies to `out`.
    async fn on_option(&mut self, option: u32, payload: &[u8], out: &mut Vec<u8>) -> Result<Next<V>, Closed> {
        if option == option::EXPORT_NAME {
            return self.on_export_name(payload, out).await;
        }
        if !self.fixed {
            // A client without fixed newstyle expects no replies to options.
            return Err(Closed::NotFixedNewstyle(option));
        }
        if let Err((kind, reason)) = self.check_access(option, payload) {
            refuse(out, option, kind, &reason);
            return Ok(Next::Option);
        }
        if matches!(
            option,
            option::INFO | option::LIST | option::LIST_META_CONTEXT | option::SET_META_CONTEXT
        ) {
            self.volumes.wait_known().await.map_err(Closed::Open)?;
        }
        match option {
            option::ABORT => {
                wire::option_reply(out, option, reply::ACK, &[]);
                return Ok(Next::End);
            }
            option::STARTTLS if payload.is_empty() => {
                wire::option_reply(out, option, reply::ACK, &[]);
                return Ok(Next::StartTls);
            }
            option::GO => return Ok(self.on_go(payload, out).await),
            option::POOL => return Ok(Next::ServePool),
            option::INFO => self.on_info(payload, out),
            option::LIST if payload.is_empty() => {
                for export in
                    self.volumes.exports().into_iter().filter(|export| self.access.sees(&export.name))
                {
                    wire::option_reply(out, option, reply::SERVER, &wire::server_payload(&export.name));
                }
                wire::option_reply(out, option, reply::ACK, &[]);
            }
            option::STRUCTURED_REPLY if payload.is_empty() => {
                self.structured = true;
                wire::option_reply(out, option, reply::ACK, &[]);
            }
            option::LIST | option::STRUCTURED_REPLY | option::STARTTLS => {
                refuse(out, option, reply::ERR_INVALID, "no payload")
            }
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => self.on_contexts(option, payload, out),
            _ => refuse(out, option, reply::ERR_UNSUP, "not supported"),
        }
        Ok(Next::Option)
    }

    /// An option that names no export, or is malformed, needs a client that may use some.
    fn check_access(&self, option: u32, payload: &[u8]) -> Result<(), super::access::Refusal> {
        let name = match option {
            option::ABORT => return Ok(()),
            option::STARTTLS => return self.access.check_start_tls(),
            option::GO | option::INFO => ExportQuery::decode(payload).ok().map(|query| query.name),
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => {
                ContextQuery::decode(payload).ok().map(|query| query.name)
            }
            option::LIST => None,
            _ if self.access.needs_tls() => None,
            // Clients show the reason of a refusal only for the options above.
            _ => return Ok(()),
        };
        self.access.check(name.map(|name| split_owner(name).0))
    }

    /// The old way to choose an export. The only way to refuse it is to close the connection.
    async fn on_export_name(&mut self, payload: &[u8], out: &mut Vec<u8>) -> Result<Next<V>, Closed> {
        let name = wire::export_name(payload)?;
        self.access.check(Some(split_owner(name).0)).map_err(|(_, reason)| Closed::Denied(reason))?;
        let attachment = self.attach(name).await.map_err(Closed::Refused)?;
        let flags = wire::export_flags(self.structured, attachment.export.is_read_only);
        wire::export_name_reply(out, attachment.export.size_bytes, flags, self.no_zeroes);
        Ok(Next::Transmission(attachment, kind_of(name)))
    }

    async fn on_go(&mut self, payload: &[u8], out: &mut Vec<u8>) -> Next<V> {
        let query = match ExportQuery::decode(payload) {
            Ok(query) => query,
            Err(malformed) => {
                refuse(out, option::GO, reply::ERR_INVALID, &malformed.to_string());
                return Next::Option;
            }
        };
        match self.attach(query.name).await {
            Ok(attachment) => {
                self.describe(out, option::GO, &attachment.export, query.wants_name);
                Next::Transmission(attachment, kind_of(query.name))
            }
            Err(refusal) => {
                refuse(out, option::GO, open_refusal(refusal.code), refusal.reason());
                Next::Option
            }
        }
    }

    fn on_info(&self, payload: &[u8], out: &mut Vec<u8>) {
        let query = match ExportQuery::decode(payload) {
            Ok(query) => query,
            Err(malformed) => return refuse(out, option::INFO, reply::ERR_INVALID, &malformed.to_string()),
        };
        match self.find(query.name) {
            Some(export) => self.describe(out, option::INFO, &export, query.wants_name),
            None => refuse(out, option::INFO, reply::ERR_UNKNOWN, Code::VolumeNotFound.what()),
        }
    }

    fn on_contexts(&mut self, option: u32, payload: &[u8], out: &mut Vec<u8>) {
        let query = match ContextQuery::decode(payload) {
            Ok(query) => query,
            Err(malformed) => return refuse(out, option, reply::ERR_INVALID, &malformed.to_string()),
        };
        let sets = option == option::SET_META_CONTEXT;
        if sets {
            // Each selection replaces the previous one, even if it fails.
            self.selected = None;
        }
        if !self.structured {
            return refuse(out, option, reply::ERR_INVALID, "structured replies come first");
        }
        // `GO` may still find a volume that this map lacks, so a selection is not refused.
        // A QEMU that reconnects ignores such a refusal, and its repeated block status requests then fail.
        if !sets && self.find(query.name).is_none() {
            return refuse(out, option, reply::ERR_UNKNOWN, Code::VolumeNotFound.what());
        }
        let (export, _) = split_owner(query.name);
        let mut reply_context = |id: u32, name: &str| {
            // Only a selection needs the real id; a list reports 0.
            let payload = wire::context_payload(if sets { id } else { 0 }, name);
            wire::option_reply(out, option, reply::META_CONTEXT, &payload);
        };
        let is_wanted = |name: &str| if sets { query.sets(name) } else { query.lists(name) };
        let allocation = is_wanted(wire::CONTEXT_ALLOCATION);
        if allocation {
            reply_context(wire::CONTEXT_ALLOCATION_ID, wire::CONTEXT_ALLOCATION);
        }
        let mut since = None;
        for (snapshot, handle) in self.volumes.snapshots(export) {
            // A client can select only one snapshot's context, because all these contexts have the same id.
            let name = format!("{}{snapshot}", wire::CONTEXT_CHANGED);
            if self.access.sees(&snapshot) && is_wanted(&name) && (!sets || since.is_none()) {
                reply_context(wire::CONTEXT_CHANGED_ID, &name);
                since = Some(handle);
            }
        }
        if sets && (allocation || since.is_some()) {
            self.selected = Some(Selected { export: export.to_owned(), allocation, since });
        }
        wire::option_reply(out, option, reply::ACK, &[]);
    }

    fn describe(&self, out: &mut Vec<u8>, option: u32, export: &Export, with_name: bool) {
        let flags = wire::export_flags(self.structured, export.is_read_only);
        wire::option_reply(out, option, reply::INFO, &wire::info_export(export.size_bytes, flags));
        if with_name {
            wire::option_reply(out, option, reply::INFO, &wire::info_name(&export.name));
        }
        // The sizes are sent to all clients: the protocol allows it, and a client may ignore them.
        let sizes = wire::info_block_size(SECTOR_SIZE, PAGE_SIZE as u32, REQUEST_BYTES_MAX);
        wire::option_reply(out, option, reply::INFO, &sizes);
        wire::option_reply(out, option, reply::ACK, &[]);
    }

    fn find(&self, name: &str) -> Option<Export> {
        let (name, _) = split_owner(name);
        self.volumes.export(name)
    }

    async fn attach(&self, name: &str) -> Result<Attachment<V>, Refusal> {
        let (name, owner) = split_owner(name);
        let opener = Opener { owner: owner.unwrap_or(&self.opener.owner).to_owned(), ..self.opener.clone() };
        Attachment::open(self.volumes, name, opener).await
    }
}

/// The control process admits the owners of mirrors only on the Unix socket, and only for a mirror's work.
fn kind_of(name: &str) -> PeerKind {
    match split_owner(name).1.and_then(|owner| owner.strip_prefix(MIRROR_OWNER)) {
        None => PeerKind::Ordinary,
        Some("") => PeerKind::Background,
        Some(_) => PeerKind::Mirror,
    }
}

/// Splits the name of an export into the name of the volume and that of its owner: `VOLUME~OWNER`.
fn split_owner(name: &str) -> (&str, Option<&str>) {
    name.split_once('~').map_or((name, None), |(volume, owner)| (volume, Some(owner)))
}

/// Refuses an option. The client may show `reason` to its user.
fn refuse(out: &mut Vec<u8>, option: u32, kind: u32, reason: &str) {
    wire::option_reply(out, option, kind, reason.as_bytes());
}

/// The option reply that reports a failed open. The client may continue with another option.
fn open_refusal(code: Code) -> u32 {
    match code {
        Code::VolumeAttached
        | Code::Fenced
        | Code::ClientOutdated
        | Code::TaskRunning
        | Code::VolumeIncomplete
        | Code::TaskEnded => reply::ERR_POLICY,
        _ => reply::ERR_UNKNOWN,
    }
}
