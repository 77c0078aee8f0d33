//! Carries out the operations of clients, as `bucket.rs`, `writer.rs` and `reader.rs` of metadata/gateway do.
//!
//! A read compares the bytes that it gets with those of the value's put.

use std::rc::Rc;

use xsan_meta_core::Call;
use xsan_meta_core::limits::{INLINE_BYTES_MAX, PAGE};
use xsan_meta_core::proto::complete_upload::NamedPart;
use xsan_meta_core::proto::deleted::Outcome;
use xsan_meta_core::proto::{
    AbortUpload, BeginUpload, CompleteUpload, Delete, Found, GetPart, LookUp, Page, Part, Put, PutPart, Rule,
    Stored,
};
use xsan_protocol::error::Code;

use super::session::Session;
use super::space::Reservation;
use super::{Gateway, Result};
use crate::data_volume::Io;
use crate::operation::{Bucket, Operation, Shape, Token, Work, first_page, inline_bytes, token_of};
use crate::plan::ms;
use crate::runtime::sleep;
use crate::world::World;

/// The result of an operation that has succeeded.
#[derive(Debug)]
pub enum Answer {
    Stored(Box<Stored>),
    Deleted(Box<Outcome>),
    Found(Box<Found>),
    Page(Page),
}

/// One operation in one gateway.
struct Job<'a> {
    gateway: &'a Rc<Gateway>,
    world: &'a Rc<World>,
    bucket: Bucket,
    key: &'a str,
}

impl Gateway {
    pub async fn carry_out(self: &Rc<Self>, world: &Rc<World>, operation: Operation) -> Result<Answer> {
        let Operation { bucket, key, work } = operation;
        let job = Job { gateway: self, world, bucket, key };
        Ok(match work {
            Work::Put(token, shape, rule) if shape.is_upload => {
                Answer::Stored(job.upload(token, &shape, rule).await?.into())
            }
            Work::Put(token, shape, rule) => {
                let part = Part { size_bytes: shape.parts[0], etag: token.to_string(), ..Part::default() };
                let (key, rule) = (key.to_owned(), Some(rule));
                let put = |part| Put { key, content: Some(part), rule, ..Put::default() };
                Answer::Stored(job.hand_over(Some(token), first_page(token, 1), part, put).await?.into())
            }
            Work::Delete(token, deletion) => {
                let outcome =
                    job.call(Some(token), Delete { deletions: vec![deletion] }).await?.outcomes.remove(0);
                outcome.refusal.as_ref().map_or(Ok(()), |refusal| Err(refusal.reason()))?;
                Answer::Deleted(outcome.into())
            }
            Work::Get => Answer::Found(job.get().await?.into()),
            Work::List(list) => Answer::Page(job.call(None, list).await?),
        })
    }
}

impl Job<'_> {
    async fn call<C: Call>(&self, token: Option<Token>, call: C) -> Result<C::Output> {
        self.gateway.call(self.world, self.bucket, token, call).await
    }

    /// Writes the data of a part, and sends the call that takes it.
    async fn hand_over<C: Call>(
        &self,
        token: Option<Token>,
        page: u64,
        part: Part,
        call: impl FnOnce(Part) -> C,
    ) -> Result<C::Output> {
        if part.size_bytes <= INLINE_BYTES_MAX as u64 {
            return self
                .call(token, call(Part { inline: inline_bytes(page, part.size_bytes), ..part }))
                .await;
        }
        let session = self.gateway.session(self.world).await;
        let mut reservation = Reservation::write(session, page, part.size_bytes).await?;
        // The client has gone before the end of its data.
        if self.world.strikes(20) {
            return Err(Code::Interrupted);
        }
        let extents = std::mem::take(&mut reservation.written);
        reservation.session.exchange(Some(self.bucket), token, call(Part { extents, ..part })).await
    }

    async fn put_part(&self, upload: u64, number: u32, page: u64, size_bytes: u64) -> Result<NamedPart> {
        let named = NamedPart { number, etag: page.to_string() };
        let part = Part { number, size_bytes, etag: named.etag.clone(), ..Part::default() };
        let put = |part| PutPart { key: self.key.to_owned(), upload, part: Some(part) };
        self.hand_over(None, page, part, put).await.map(|_| named)
    }

    async fn upload(&self, token: Token, shape: &Shape, rule: Rule) -> Result<Stored> {
        let (key, random) = (self.key.to_owned(), &self.world.random);
        let upload = self.call(None, BeginUpload { key: key.clone(), attributes: None }).await?.id;
        // This part is replaced below, or the completion does not name it.
        if random.one_in(2) {
            self.put_part(upload, random.pick(&[1, 3]), first_page(token, 9), 3 * PAGE).await?;
        }
        let mut parts = Vec::new();
        for (number, size_bytes) in (1..).zip(&shape.parts) {
            parts.push(self.put_part(upload, number, first_page(token, number), *size_bytes).await?);
        }
        if self.world.strikes(8) {
            self.call(None, AbortUpload { key, upload }).await?;
            return Err(Code::Interrupted);
        }
        let (etag, rule) = (token.to_string(), Some(rule));
        self.call(Some(token), CompleteUpload { key, upload, parts, etag, rule, ..Default::default() }).await
    }

    async fn get(&self) -> Result<Found> {
        let wanted = LookUp { key: self.key.to_owned(), with_content: true, ..LookUp::default() };
        let (pin, found) = loop {
            let pin = self.gateway.session(self.world).await.pin();
            match pin.session.exchange(Some(self.bucket), None, wanted.clone()).await {
                Err(Code::SessionEnded) => {}
                found => break (pin, found?),
            }
        };
        let value = found.value.clone().expect("the service refuses a lookup without a value");
        pin.narrow(value.content);
        if !value.is_delete_marker {
            let (reading, is_slow) = (found.clone(), self.world.strikes(4));
            let delay = self.world.random.up_to(ms(if is_slow { 6000 } else { 0 }));
            // The client has the head of the answer. A slow one reads the data while others replace the value.
            self.gateway.process.spawn(async move {
                sleep(delay).await;
                let result = read(&pin.session, &reading, token_of(&value)).await;
                assert!(
                    matches!(result, Ok(()) | Err(Code::SessionEnded | Code::Timeout)),
                    "a read fails: {result:?}"
                );
                drop(pin);
            });
        }
        Ok(found)
    }
}

async fn read(session: &Session, found: &Found, token: Token) -> Result<()> {
    let shape = session.world.shapes.borrow()[&token].clone();
    let value = found.value.clone().unwrap_or_default();
    assert_eq!(value.size_bytes, shape.parts.iter().sum::<u64>(), "value {token} has another size");
    let listed: Vec<u64> = found.parts.iter().map(|part| part.size_bytes).collect();
    assert_eq!(listed, if shape.is_upload { &shape.parts[..] } else { &[] }, "value {token} has other parts");
    for (number, size_bytes) in (1..).zip(shape.parts) {
        let part = match shape.is_upload {
            true => session.exchange(None, None, GetPart { content: value.content, number }).await?,
            false => found.content.clone().unwrap_or_default(),
        };
        let first = first_page(token, number);
        if size_bytes <= INLINE_BYTES_MAX as u64 {
            assert!(part.inline == inline_bytes(first, size_bytes), "value {token} has other inline data");
            continue;
        }
        let mut pages = Vec::new();
        for extent in part.extents {
            pages.extend(session.io(extent, Io::Read).await?);
        }
        let expected = first..first + size_bytes.div_ceil(PAGE);
        assert!(pages.into_iter().eq(expected), "a read of value {token} returns other bytes");
    }
    Ok(())
}
