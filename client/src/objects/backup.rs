//! The calls with which `xsan-transfer` saves and restores a bucket. All of them need feature level 6.

use std::io;

use bytes::Bytes;
use xsan_protocol::calls;
use xsan_protocol::proto::{self, ListValuesReply, RestoredValue, SavedBucket, SavedValue, ValueCursor};

use super::gateways::Target;
use super::source::Source;
use super::{Bucket, ObjectError, PutOptions};
use crate::files::{Piece, Pieces};

struct Saved<P> {
    pieces: P,
    size_bytes: u64,
}

impl<P: Pieces> Source for Saved<P> {
    fn size_bytes(&self) -> Option<u64> {
        Some(self.size_bytes)
    }

    async fn next(&mut self) -> io::Result<Bytes> {
        match self.pieces.next().await? {
            Some(Piece::Data(data)) => Ok(data),
            Some(Piece::Hole(_)) => Err(io::Error::other("an object has no holes")),
            None => Ok(Bytes::new()),
        }
    }

    async fn rewind(&mut self) -> io::Result<bool> {
        self.pieces.rewind();
        Ok(true)
    }
}

impl Bucket {
    /// Returns the settings of the bucket, and the marks of its backups.
    pub async fn saved(&self) -> Result<SavedBucket, ObjectError> {
        let (object, request) = (self.check(None)?, proto::DescribeBucketRequest { name: self.name.clone() });
        let reply =
            self.client.gateways.call::<calls::SaveBucket>(Target::Bucket(&self.name), false, request);
        reply.await.map_err(|source| ObjectError::Cluster { object, source })
    }

    /// Adds or removes the mark of a backup. A repetition changes nothing.
    pub async fn mark(&self, mark: &str, removes: bool) -> Result<SavedBucket, ObjectError> {
        let object = self.check(None)?;
        let request = proto::MarkBucketRequest { name: self.name.clone(), mark: mark.to_owned(), removes };
        let reply = self.client.gateways.call::<calls::MarkBucket>(Target::Bucket(&self.name), true, request);
        reply.await.map_err(|source| ObjectError::Cluster { object, source })
    }

    /// Like [`Bucket::list`], with earlier versions and delete markers. [`Bucket::get_saved`] reads their data.
    pub async fn list_values(
        &self,
        prefix: &str,
        after: Option<ValueCursor>,
        limit: u32,
    ) -> Result<ListValuesReply, ObjectError> {
        self.values(prefix, after, limit, false).await
    }

    /// Like [`Bucket::list_values`], with the `details` of each value. Nodes of 0.4.0 leave these out.
    pub async fn describe_values(
        &self,
        prefix: &str,
        after: Option<ValueCursor>,
        limit: u32,
    ) -> Result<ListValuesReply, ObjectError> {
        self.values(prefix, after, limit, true).await
    }

    async fn values(
        &self,
        prefix: &str,
        after: Option<ValueCursor>,
        limit: u32,
        with_details: bool,
    ) -> Result<ListValuesReply, ObjectError> {
        let (object, bucket, prefix) = (self.check(None)?, self.name.clone(), prefix.to_owned());
        let request = proto::ListValuesRequest { bucket, prefix, after, limit, with_details };
        let reply =
            self.client.gateways.call::<calls::ListValues>(Target::Bucket(&self.name), false, request);
        reply.await.map_err(|source| ObjectError::Cluster { object, source })
    }

    /// Makes a saved value the newest one of its key. Only operators may.
    pub async fn restore_value(
        &self,
        value: &SavedValue,
        restored: RestoredValue,
        pieces: impl Pieces,
    ) -> Result<(), ObjectError> {
        let (source, head) = (
            Saved { pieces, size_bytes: value.size_bytes },
            proto::PutHead { restored: Some(restored), ..Default::default() },
        );
        self.upload(&value.key, source, &PutOptions::default(), head).await.map(drop)
    }

    /// Gives the bucket saved settings. The name in `request` is ignored. Only operators may.
    pub async fn restore_settings(&self, request: proto::RestoreBucketRequest) -> Result<(), ObjectError> {
        let (object, request) =
            (self.check(None)?, proto::RestoreBucketRequest { name: self.name.clone(), ..request });
        let reply =
            self.client.gateways.call::<calls::RestoreBucket>(Target::Bucket(&self.name), true, request);
        reply.await.map(drop).map_err(|source| ObjectError::Cluster { object, source })
    }
}
