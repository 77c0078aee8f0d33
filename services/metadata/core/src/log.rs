//! The log: a ring of records on the metadata volume, each with the transactions of one write.
//!
//! An offset counts from the start of the log and never wraps. Its remainder is the place in the ring.
//!
//! Invariants
//! - One write is in flight at a time. So the first record that is not whole ends the log.
//! - A record is overwritten only after a checkpoint has all its transactions.
//! - The checksum includes the object store's random salt. So the content of an object cannot imitate a record.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message;
use xsan_formats::checksum::crc64;
use xsan_formats::mutation::Mutation;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::error::Fault;
use crate::limits::PAGE;
use crate::proto::{Batch, Transaction};

const MAGIC: u32 = u32::from_le_bytes(*b"XLOG");
/// A record takes further transactions while it is smaller than this part of the ring.
const RECORD_SHARE: u64 = 16;

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Header {
    /// 0: of all further bytes up to the end of the payload, mixed with the salt.
    checksum: U64,
    /// 8
    magic: U32,
    /// 12: of the payload, an encoded `Batch`. Zeroes fill the last page.
    length: U32,
    /// 16
    offset: U64,
}

const HEADER_BYTES: usize = size_of::<Header>();
const _: () = assert!(HEADER_BYTES == 24);

/// The constants of an object store's log.
#[derive(Clone, Copy, Debug)]
pub struct Ring {
    /// A multiple of the page size. Each transaction must fit; one of the background work takes up to 8 MiB.
    pub bytes: u64,
    /// Drawn at random when the volume is formatted.
    pub salt: u64,
}

/// Bytes for a place in the ring. A record that wraps has two.
pub type Piece = (u64, Bytes);

impl Ring {
    fn encode(self, offset: u64, batch: &Batch) -> Bytes {
        let length = u32::try_from(batch.encoded_len()).expect("limits bound each transaction");
        let header =
            Header { checksum: 0.into(), magic: MAGIC.into(), length: length.into(), offset: offset.into() };
        let mut record = header.as_bytes().to_vec();
        batch.encode(&mut record).expect("a vector grows");
        let checksum = crc64(&record[size_of::<u64>()..]) ^ self.salt;
        record[..size_of::<u64>()].copy_from_slice(&checksum.to_le_bytes());
        record.resize(record.len().next_multiple_of(PAGE as usize), 0);
        record.into()
    }

    /// Returns the record at `offset` and its payload, if it is whole.
    fn decode(self, content: &[u8], offset: u64) -> Option<(Bytes, Bytes)> {
        let (before, from) = content.split_at((offset % self.bytes) as usize);
        let (header, _) = Header::ref_from_prefix(from).ok()?;
        let is_meant = header.offset.get() == offset || Mutation::EarlierLapReplayed.is_on();
        let end = HEADER_BYTES + header.length.get() as usize;
        if header.magic.get() != MAGIC || !is_meant || end > content.len() {
            return None;
        }
        let length = end.next_multiple_of(PAGE as usize);
        let first = length.min(from.len());
        let record = Bytes::from([&from[..first], &before[..length - first]].concat());
        let is_whole = crc64(&record[size_of::<u64>()..end]) ^ self.salt == header.checksum.get();
        is_whole.then(|| (record.clone(), record.slice(HEADER_BYTES..end)))
    }

    fn pieces(self, offset: u64, mut record: Bytes) -> Vec<Piece> {
        let place = offset % self.bytes;
        let first = record.split_to(record.len().min((self.bytes - place) as usize));
        [(place, first), (0, record)].into_iter().filter(|(_, bytes)| !bytes.is_empty()).collect()
    }
}

/// The write in flight.
#[derive(Clone, Copy, Debug)]
struct Writing {
    end: u64,
    position: u64,
}

pub(crate) struct Log {
    ring: Ring,
    /// The database needs the records from here on.
    begin: u64,
    /// The records up to here are on stable media.
    end: u64,
    /// The transactions up to this one are on stable media.
    position: u64,
    writing: Option<Writing>,
    /// Transactions that wait for a write, each with its encoded length.
    queue: VecDeque<(Transaction, u64)>,
    queued_bytes: u64,
}

impl Log {
    /// Finds the transactions behind a checkpoint in the content of the ring, and passes them to `apply`.
    ///
    /// Also returns the first write: the last record again. Its write may not have reached stable media.
    pub fn replay(
        ring: Ring,
        content: &[u8],
        checkpoint: crate::proto::Checkpoint,
        mut apply: impl FnMut(&Transaction),
    ) -> Result<(Self, Option<Vec<Piece>>), Fault> {
        assert_eq!(content.len() as u64, ring.bytes);
        let (begin, mut position) = (checkpoint.log_offset, checkpoint.position);
        let mut log = Self {
            ring,
            begin,
            end: begin,
            position,
            writing: None,
            queue: VecDeque::new(),
            queued_bytes: 0,
        };
        let (mut offset, mut last) = (begin, None);
        while let Some((record, payload)) =
            ring.decode(content, offset).filter(|_| offset < begin + ring.bytes)
        {
            (log.end, log.position) = (offset, position);
            for transaction in Batch::decode(payload).map_err(|_| Fault::Log { offset })?.transactions {
                // The checkpoint may have been written before the log had all its transactions.
                if transaction.position <= checkpoint.position && position == checkpoint.position {
                    continue;
                }
                position += 1;
                if transaction.position != position {
                    return Err(Fault::Log { offset });
                }
                apply(&transaction);
            }
            let end = offset + record.len() as u64;
            (log.writing, last) = (Some(Writing { end, position }), Some(ring.pieces(offset, record)));
            offset = end;
        }
        if Mutation::LastRecordUnstable.is_on() && last.take().is_some() {
            log.on_written();
        }
        Ok((log, last))
    }

    /// The newest transaction on stable media.
    pub const fn position(&self) -> u64 {
        self.position
    }

    /// All transactions that are not on stable media will be written from here on.
    pub const fn end(&self) -> u64 {
        self.end
    }

    pub const fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Whether the database lacks records.
    pub const fn is_needed(&self) -> bool {
        self.end > self.begin
    }

    /// Whether a checkpoint is due, whatever the time.
    pub const fn is_crowded(&self) -> bool {
        self.end - self.begin >= self.ring.bytes / 4
    }

    /// The size of the transactions that the database lacks.
    pub fn pending_bytes(&self) -> u64 {
        self.writing.map_or(self.end, |writing| writing.end) - self.begin + self.queued_bytes
    }

    /// Whether further changes have to be refused for now.
    pub const fn is_overloaded(&self) -> bool {
        self.queued_bytes >= self.ring.bytes
    }

    /// The limit for the changes of one request. The other half of the ring is for the session's records.
    pub const fn change_bytes_max(&self) -> usize {
        self.ring.bytes as usize / 2
    }

    /// The newest transaction that is on stable media, or on its way there.
    fn sent_position(&self) -> u64 {
        self.writing.map_or(self.position, |writing| writing.position)
    }

    /// The newest transaction of all.
    pub fn last_position(&self) -> u64 {
        self.queue.back().map_or(self.sent_position(), |(transaction, _)| transaction.position)
    }

    pub fn append(&mut self, transaction: Transaction) {
        assert_eq!(transaction.position, self.last_position() + 1, "the log would have a gap");
        let bytes = transaction.encoded_len() as u64;
        self.queued_bytes += bytes;
        self.queue.push_back((transaction, bytes));
    }

    /// Returns the next write, unless one is in flight or the ring has no room.
    pub fn next_write(&mut self) -> Option<Vec<Piece>> {
        let room = self.ring.bytes - (self.end - self.begin);
        let (mut batch, mut bytes) = (Batch::default(), HEADER_BYTES as u64);
        while !self.is_writing() && bytes < self.ring.bytes / RECORD_SHARE {
            // The tag and the length of a transaction take at most 8 bytes.
            let fits = |(_, length): &mut (Transaction, u64)| bytes + *length + 8 <= room;
            let Some((transaction, length)) = self.queue.pop_front_if(fits) else { break };
            (bytes, self.queued_bytes) = (bytes + length + 8, self.queued_bytes - length);
            batch.transactions.push(transaction);
        }
        let position = batch.transactions.last()?.position;
        let record = self.ring.encode(self.end, &batch);
        assert!(record.len() as u64 <= room.next_multiple_of(PAGE), "the record overwrites a needed one");
        self.writing = Some(Writing { end: self.end + record.len() as u64, position });
        Some(self.ring.pieces(self.end, record))
    }

    pub fn on_written(&mut self) {
        let Writing { end, position } = self.writing.take().expect("a write is in flight");
        assert!(end > self.end, "the end of the log goes back");
        assert!(position >= self.position, "the position of the log goes back");
        (self.end, self.position) = (end, position);
    }

    /// The database does not need the records before `offset` any more.
    pub fn free(&mut self, offset: u64) {
        assert!((self.begin..=self.end).contains(&offset));
        self.begin = offset;
    }

    /// The database needs the records from here on.
    pub const fn begin(&self) -> u64 {
        self.begin
    }

    /// Panics unless the offsets and the positions are in order.
    pub fn check_invariants(&self) {
        let offsets = [self.begin, self.end, self.writing.map_or(self.end, |writing| writing.end)];
        assert!(offsets.is_sorted(), "the offsets {offsets:?} of the log are out of order");
        assert!(offsets.iter().all(|offset| offset.is_multiple_of(PAGE)), "a record has a part of a page");
        assert!(offsets[2] - self.begin <= self.ring.bytes, "the needed records exceed the ring");
        assert!(self.position <= self.sent_position(), "the write in flight is older than the log");
        let positions = self.queue.iter().map(|(transaction, _)| transaction.position);
        assert!(
            positions.eq(self.sent_position() + 1..=self.last_position()),
            "the queue of the log has a gap"
        );
        let bytes: u64 = self.queue.iter().map(|(_, bytes)| bytes).sum();
        assert_eq!(self.queued_bytes, bytes, "the log miscounts its queue");
    }
}
