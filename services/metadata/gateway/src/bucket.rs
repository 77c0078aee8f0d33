//! The calls about one bucket. `service.proto` describes their fields.
//!
//! Each call waits through a takeover of the service, and acts once.
//! A change that fails with 5 `Timeout` may or may not have been made. All other errors mean that it was not.

use std::any::Any;
use std::sync::Arc;

use xsan_meta_core::Call;
use xsan_meta_core::proto::{
    Attributes, BucketName, BucketRecord, CloseBucket, Configure, GetBucket, LookUp, Put, PutPart, Refusal,
    Rule, Stored,
};
use xsan_protocol::error::Code;
use xsan_protocol::proto::{self, Conflicts};

use crate::quotas::Account;
use crate::session::{ServiceClient, Session};
use crate::{Content, Reader, Result, Writer};

/// A decision that rests on the settings of a bucket. The service refuses a call if they have changed since.
pub trait Assumption: Send + Sync {
    /// The revision of these settings.
    fn revision(&self) -> u64;

    /// Decides again. The call is then sent again, or fails with this error.
    fn on_changed(&self, record: BucketRecord) -> Result<()>;
}

/// A bucket of the catalog.
#[derive(Clone)]
pub struct Bucket {
    client: Arc<ServiceClient>,
    /// Its name, creator and rule for conflicts.
    pub record: proto::Bucket,
    assumption: Option<Arc<dyn Assumption>>,
}

impl Bucket {
    pub(crate) const fn new(client: Arc<ServiceClient>, record: proto::Bucket) -> Self {
        Self { client, record, assumption: None }
    }

    /// The same bucket, for calls that act only while the assumption holds.
    #[must_use]
    pub fn assuming(&self, assumption: Arc<dyn Assumption>) -> Self {
        Self { assumption: Some(assumption), ..self.clone() }
    }

    /// Asks the service for the present settings.
    pub async fn settings(&self) -> Result<BucketRecord> {
        let plain = Self::new(Arc::clone(&self.client), self.record.clone());
        loop {
            match plain.send(&self.client.session().await?, GetBucket {}).await {
                Err(refusal) if refusal.reason() == Code::SessionEnded => {}
                state => return Ok(state?.record.unwrap_or_default()),
            }
        }
    }

    async fn decide_again(&self) -> Result<()> {
        let record = self.settings().await?;
        self.assumption.as_ref().map_or(Ok(()), |assumption| assumption.on_changed(record))
    }

    fn account(&self) -> Option<Account> {
        self.client.router.link.quotas.account("bucket", &self.record.name)
    }

    fn object(&self) -> String {
        format!("bucket {}", self.record.name)
    }

    /// Sends a call that moves no data, such as `LookUp`, `List`, `Delete`, `CompleteUpload` or `Configure`.
    pub async fn call<C: Call>(&self, call: C) -> Result<C::Output> {
        // The cluster must know of the lock first, so that no rejoin of a mirror drops locked versions.
        if (&call as &dyn Any).downcast_ref::<Configure>().is_some_and(|change| change.lock.is_some()) {
            self.client.router.link.mark_locks(self.record.store).await?;
        }
        loop {
            match self.call_in(&self.client.session().await?, call.clone()).await {
                Err(refusal) if refusal.reason() == Code::SessionEnded => {}
                result => return result,
            }
        }
    }

    async fn call_in<C: Call>(&self, session: &Arc<Session>, call: C) -> Result<C::Output> {
        self.check_room(session)?;
        loop {
            match self.send(session, call.clone()).await {
                Err(refusal) if refusal.reason() == Code::BucketChanged => self.decide_again().await?,
                result => return result,
            }
        }
    }

    fn check_room(&self, session: &Session) -> Result<()> {
        if session.is_crowded() { Err(Refusal::new(Code::Busy, self.object())) } else { Ok(()) }
    }

    async fn send<C: Call>(&self, session: &Arc<Session>, call: C) -> Result<C::Output> {
        let proto::Bucket { id, name, begins_blocked, .. } = self.record.clone();
        let keeps_siblings = self.record.conflicts() == Conflicts::Vector;
        let revision = self.assumption.as_ref().map(|assumption| assumption.revision());
        let bucket = BucketName { id, name, keeps_siblings, revision, begins_blocked };
        match session.call(Some(bucket), call).await {
            // The gateway that closed the bucket may have died before it changed the catalog.
            Err(refusal) if refusal.reason() == Code::BucketNotFound => {
                match self.client.router.link.remove_bucket(&self.record).await?.bucket(&self.record.name) {
                    Some(_) => Err(Refusal::because(
                        Code::Busy,
                        self.object(),
                        "it was just deleted and created again",
                    )),
                    None => Err(Refusal::new(Code::BucketNotFound, self.object())),
                }
            }
            result => result,
        }
    }

    /// Begins the content of a value or part. `expected_bytes` only guides the allocation of space.
    pub fn writer(&self, expected_bytes: Option<u64>) -> Writer {
        Writer::new(Arc::clone(&self.client), self.object(), expected_bytes, self.account())
    }

    /// Stores a value. The content must come from a writer of this bucket.
    pub async fn put(
        &self,
        key: String,
        attributes: Attributes,
        rule: Rule,
        content: Content,
    ) -> Result<Stored> {
        let (attributes, rule) = (Some(attributes), Some(rule));
        self.hand_over(&content, 1, |part| Put {
            key: key.clone(),
            attributes: attributes.clone(),
            rule: rule.clone(),
            content: Some(part),
        })
        .await
    }

    /// Stores a part of an upload, and replaces an earlier one with this number.
    pub async fn put_part(&self, key: String, upload: u64, number: u32, content: Content) -> Result<()> {
        self.hand_over(&content, number, |part| PutPart { key: key.clone(), upload, part: Some(part) })
            .await
            .map(drop)
    }

    async fn hand_over<C: Call>(
        &self,
        content: &Content,
        number: u32,
        call: impl Fn(xsan_meta_core::proto::Part) -> C,
    ) -> Result<C::Output> {
        let Some(reservation) = &content.reservation else {
            return self.call(call(content.take_part(number))).await;
        };
        self.check_room(&reservation.session)?;
        loop {
            let part = content.take_part(number);
            match self.send(&reservation.session, call(part.clone())).await {
                Err(refusal) if refusal.reason() == Code::BucketChanged => {
                    reservation.put_back(part.extents);
                    self.decide_again().await?;
                }
                result => return result,
            }
        }
    }

    /// Looks a value up, and keeps its data readable. The value may be a delete marker, which has no data.
    pub async fn open(&self, wanted: LookUp) -> Result<Reader> {
        let wanted = LookUp { with_content: true, ..wanted };
        loop {
            let pin = self.client.session().await?.pin();
            match self.call_in(&pin.session, wanted.clone()).await {
                Err(refusal) if refusal.reason() == Code::SessionEnded => {}
                found => return Ok(Reader::new(found?, pin, self.account())),
            }
        }
    }

    /// Deletes the bucket, with its unfinished uploads.
    ///
    /// # Errors
    /// 352 `BucketNotEmpty`.
    pub async fn delete(&self) -> Result<()> {
        self.call(CloseBucket {}).await?;
        self.client.router.link.remove_bucket(&self.record).await.map(drop)
    }

    /// Deletes the bucket with its objects.
    ///
    /// That needs no service, and frees space only with the object store's last bucket.
    ///
    /// # Errors
    /// 2 `InvalidArgument`: its object store has lost no data.
    pub async fn delete_lost(&self) -> Result<()> {
        let link = &self.client.router.link;
        if !link.catalog().store(self.record.store).is_some_and(|record| record.has_lost_data) {
            let cause = "its store has lost no data; delete its objects, and then the bucket";
            return Err(Refusal::because(Code::InvalidArgument, self.object(), cause));
        }
        link.remove_bucket(&self.record).await.map(drop)
    }
}
