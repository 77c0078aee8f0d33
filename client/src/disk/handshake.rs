//! The handshake of NBD: selects structured replies and contexts, and opens the export.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::{CONNECT_WAIT, DiskError, Reader, Writer, bounded};

/// Two magic numbers, and the flags for fixed newstyle without zeroes.
pub const GREETING: &[u8; 18] = b"NBDMAGICIHAVEOPT\0\x03";
const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const HELLO_FLAGS: u32 = 0b11;
const OPTION_GO: u32 = 7;
const OPTION_STRUCTURED_REPLY: u32 = 8;
const OPTION_SET_META_CONTEXT: u32 = 10;
pub const OPTION_POOL: u32 = 0x5802;
pub const REPLY_ACK: u32 = 1;
const REPLY_INFO: u32 = 3;
const REPLY_META_CONTEXT: u32 = 4;
const REPLY_ERROR: u32 = 1 << 31;
const REPLY_ERROR_UNKNOWN: u32 = REPLY_ERROR | 6;

const ALLOCATION: &str = "base:allocation";
const CHANGED: &str = "xsan:changed-since:";

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat()
}

/// The export that the server has opened.
pub struct Opened {
    pub size_bytes: u64,
    pub flags: u16,
    pub contexts: Contexts,
}

/// The numbers of the selected contexts in replies.
#[derive(Clone, Copy, Debug, Default)]
pub struct Contexts {
    pub allocation: Option<u32>,
    pub changed: Option<u32>,
}

/// Takes the greeting of the server, and answers it.
pub async fn greet(
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
) -> Result<(), DiskError> {
    let mut greeting = [0; GREETING.len()];
    // The connection alone proves nothing: it may wait for the restart of the node's data process.
    let greeted = timeout(CONNECT_WAIT, reader.read_exact(&mut greeting)).await;
    greeted.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    if greeting[..16] != GREETING[..16] {
        return Err(DiskError::Protocol("its greeting is not that of a newstyle NBD server"));
    }
    Ok(writer.write_all(&HELLO_FLAGS.to_be_bytes()).await?)
}

/// Continues after [`greet`].
pub async fn negotiate(
    reader: &mut Reader,
    writer: &mut Writer,
    name: &str,
    since: Option<&str>,
) -> Result<Opened, DiskError> {
    ask(reader, writer, OPTION_STRUCTURED_REPLY, &[], |_, _| {}).await?;
    let changed = since.map(|since| format!("{CHANGED}{since}"));
    let queries: Vec<&str> = std::iter::once(ALLOCATION).chain(changed.as_deref()).collect();
    let mut payload = string(name);
    payload.extend_from_slice(&(queries.len() as u32).to_be_bytes());
    queries.iter().for_each(|query| payload.extend_from_slice(&string(query)));
    let mut contexts = Contexts::default();
    ask(reader, writer, OPTION_SET_META_CONTEXT, &payload, |kind, payload| {
        if let Some((id, context)) = payload.split_first_chunk::<4>().filter(|_| kind == REPLY_META_CONTEXT) {
            let id = Some(u32::from_be_bytes(*id));
            if context == ALLOCATION.as_bytes() { contexts.allocation = id } else { contexts.changed = id }
        }
    })
    .await?;
    if let (Some(since), None) = (since, contexts.changed) {
        return Err(DiskError::NotFound(format!("{since} is no snapshot that {name} can be compared with")));
    }
    let mut payload = string(name);
    payload.extend_from_slice(&[0, 0]);
    let mut export = None;
    ask(reader, writer, OPTION_GO, &payload, |kind, payload| {
        // The first two bytes are the kind of information: 0 is the export.
        if let Some((info, _)) = payload.split_first_chunk::<12>().filter(|_| kind == REPLY_INFO)
            && info[..2] == [0, 0]
        {
            let size_bytes = u64::from_be_bytes(info[2..10].try_into().expect("eight bytes"));
            export = Some((size_bytes, u16::from_be_bytes([info[10], info[11]])));
        }
    })
    .await?;
    let (size_bytes, flags) = export.ok_or(DiskError::Protocol("it does not describe the export"))?;
    Ok(Opened { size_bytes, flags, contexts })
}

pub fn option_request(option: u32, payload: &[u8]) -> Vec<u8> {
    let length = payload.len() as u32;
    [&OPTION_MAGIC.to_be_bytes()[..], &option.to_be_bytes(), &length.to_be_bytes(), payload].concat()
}

/// Sends an option, and passes on all replies to it until the last one.
pub async fn ask(
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
    option: u32,
    payload: &[u8],
    mut on_reply: impl FnMut(u32, &[u8]),
) -> Result<(), DiskError> {
    writer.write_all(&option_request(option, payload)).await?;
    writer.flush().await?;
    loop {
        if reader.read_u64().await? != OPTION_REPLY_MAGIC || reader.read_u32().await? != option {
            return Err(DiskError::Protocol("a reply belongs to another option"));
        }
        let kind = reader.read_u32().await?;
        let payload = bounded(reader).await?;
        match kind {
            REPLY_ACK => return Ok(()),
            _ if kind & REPLY_ERROR != 0 => {
                let text = String::from_utf8_lossy(&payload).into_owned();
                return Err(match kind {
                    REPLY_ERROR_UNKNOWN => DiskError::NotFound(text),
                    _ => DiskError::Refused(text),
                });
            }
            _ => on_reply(kind, &payload),
        }
    }
}
