//! Writes the data of a value or part, while it arrives. Nothing is visible until a bucket stores the content.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::task::JoinHandle;
use xsan_common::rates::tenants::{Cost, Upload};
use xsan_meta_core::limits::{INLINE_BYTES_MAX, LARGE_BYTES, PAGE, PART_BYTES_MAX};
use xsan_meta_core::proto::{Checksum, Part, Refusal};
use xsan_protocol::error::Code;
use xsan_protocol::units::UNIT_SIZE;

use crate::Result;
use crate::quotas::Account;
use crate::session::{Reservation, ServiceClient};

/// Bytes of one write.
const CHUNK_BYTES: usize = LARGE_BYTES as usize;
/// Writes of one content in flight. With the chunk that is being filled, they bound its memory.
const WRITES_MAX: usize = 4;
/// Largest allocation. Addresses that an upload reserves and never uses leave holes.
const AHEAD_BYTES_MAX: u64 = 64 << 20;

/// Takes the data of one content, of at most 5 GiB. If it is dropped, its space is freed.
pub struct Writer {
    client: Arc<ServiceClient>,
    object: String,
    expected_bytes: Option<u64>,
    /// `None`: no quota covers the bucket.
    counted: Option<(Account, Upload)>,
    size_bytes: u64,
    buffer: BytesMut,
    reservation: Option<Arc<Reservation>>,
    writes: VecDeque<JoinHandle<Result<()>>>,
}

/// Data that is on stable media, and belongs to no value yet. If it is dropped, its space is freed.
pub struct Content {
    /// The ETag, without quotes. The caller sets it.
    pub etag: String,
    /// The checksum that the client has asked for. The caller sets it.
    pub checksum: Option<Checksum>,
    /// The nonce with which the caller has sealed the data.
    pub nonce: u64,
    size_bytes: u64,
    inline: Bytes,
    pub(crate) reservation: Option<Arc<Reservation>>,
}

impl Content {
    /// The length of the data.
    pub const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// The caller must send the part to the service: the reservation does not free its extents any more.
    pub(crate) fn take_part(&self, number: u32) -> Part {
        Part {
            number,
            size_bytes: self.size_bytes,
            etag: self.etag.clone(),
            checksum: self.checksum.clone(),
            extents: self.reservation.as_deref().map(Reservation::take_written).unwrap_or_default(),
            inline: self.inline.clone(),
            modified_unix_ms: 0,
            nonce: self.nonce,
        }
    }
}

impl Writer {
    pub(crate) fn new(
        client: Arc<ServiceClient>,
        object: String,
        expected_bytes: Option<u64>,
        account: Option<Account>,
    ) -> Self {
        let counted =
            account.and_then(|account| account.tenant().map(|tenant| (account, tenant.begin_upload())));
        let (buffer, writes) = (BytesMut::new(), VecDeque::new());
        Self { client, object, expected_bytes, counted, size_bytes: 0, buffer, reservation: None, writes }
    }

    /// The number of bytes so far.
    pub const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Appends data. Waits while too many writes are in flight.
    ///
    /// # Errors
    /// 202 `StorageFull`, 397 `TenantFull`, 359 `ObjectTooLarge`, or an error of the object store. The writer is unusable then.
    pub async fn push(&mut self, mut data: Bytes) -> Result<()> {
        if self.size_bytes + data.len() as u64 > PART_BYTES_MAX {
            return Err(Refusal::new(Code::ObjectTooLarge, &self.object));
        }
        self.count(0, data.len() as u64).await?;
        while !data.is_empty() {
            let piece = data.split_to(data.len().min(CHUNK_BYTES - self.buffer.len()));
            self.size_bytes += piece.len() as u64;
            if piece.len() == CHUNK_BYTES {
                self.write(piece).await?;
                continue;
            }
            if self.buffer.is_empty() && self.size_bytes > LARGE_BYTES {
                self.buffer.reserve(CHUNK_BYTES);
            }
            self.buffer.extend_from_slice(&piece);
            if self.buffer.len() == CHUNK_BYTES {
                let chunk = std::mem::take(&mut self.buffer).freeze();
                self.write(chunk).await?;
            }
        }
        Ok(())
    }

    /// Writes whole units, and waits until the writer holds no data. All earlier data must have been whole MiB or units.
    ///
    /// # Errors
    /// As for `push`.
    pub async fn write_through(&mut self, units: Bytes) -> Result<()> {
        assert!(self.buffer.is_empty() && units.len().is_multiple_of(UNIT_SIZE));
        self.count(0, units.len() as u64).await?;
        self.size_bytes += units.len() as u64;
        if self.size_bytes > PART_BYTES_MAX {
            return Err(Refusal::new(Code::ObjectTooLarge, &self.object));
        }
        self.write(units).await?;
        self.wait_for_writes(0).await
    }

    /// Returns once all data is on stable media.
    pub async fn finish(mut self) -> Result<Content> {
        self.count(1, 0).await?;
        let (mut rest, mut inline) = (std::mem::take(&mut self.buffer), Bytes::new());
        if self.size_bytes <= INLINE_BYTES_MAX as u64 {
            inline = rest.freeze();
        } else {
            rest.resize(rest.len().next_multiple_of(PAGE as usize), 0);
            self.write(rest.freeze()).await?;
        }
        self.wait_for_writes(0).await?;
        let (size_bytes, reservation) = (self.size_bytes, self.reservation);
        Ok(Content { etag: String::new(), checksum: None, nonce: 0, size_bytes, inline, reservation })
    }

    /// Waits for the tenant's rates. An object of a known size that cannot fit is refused at its first byte.
    async fn count(&mut self, operations: u64, bytes: u64) -> Result<()> {
        let Some((account, upload)) = &mut self.counted else { return Ok(()) };
        account.wait(Cost { operations, bytes, growth_bytes: bytes }).await;
        upload.add(bytes);
        account.check_room(self.expected_bytes.unwrap_or(0).saturating_sub(self.size_bytes))
    }

    async fn write(&mut self, mut pages: Bytes) -> Result<()> {
        let reservation = match &self.reservation {
            Some(reservation) => Arc::clone(reservation),
            None => Arc::clone(self.reservation.insert(Reservation::new(self.client.session().await?))),
        };
        if self.size_bytes.max(self.expected_bytes.unwrap_or(0)) < LARGE_BYTES {
            return reservation.write_small(pages).await;
        }
        // Without a known size, the allocations double.
        let expected = self.expected_bytes.map_or(self.size_bytes, |all| all.saturating_sub(self.size_bytes));
        while !pages.is_empty() {
            let bytes = pages.len() as u64;
            self.wait_for_writes(WRITES_MAX - 1).await?;
            let place = reservation.next_large(bytes, expected.min(AHEAD_BYTES_MAX - bytes)).await?;
            self.writes.push_back(reservation.write(place.offset, pages.split_to(place.length as usize)));
        }
        Ok(())
    }

    async fn wait_for_writes(&mut self, left: usize) -> Result<()> {
        while self.writes.len() > left {
            let result = (&mut self.writes[0]).await;
            self.writes.pop_front();
            result.map_err(|_| Refusal::new(Code::Interrupted, &self.object))??;
        }
        Ok(())
    }
}
