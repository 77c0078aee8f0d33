//! Requests about one bucket: its settings here, and its keys in the modules below.
//!
//! The catalog in Raft says which buckets exist. A bucket without a record here is empty, with its first settings.

mod condition;
pub mod expiry;
mod listing;
mod locks;
pub mod notices;
pub mod tally;
pub mod times;
mod uploads;
mod values;

use prost::Message;
use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::objects::key_problem;
use xsan_formats::proto::Clocks;

use crate::error::{Fault, Stop};
use crate::keys::{self, BUCKETS, Named};
use crate::limits::SETTINGS_BYTES_MAX;
use crate::proto::reply::Body as Answer;
use crate::proto::request::Body as Asked;
use crate::proto::{BucketName, BucketRecord, BucketState, Configure, Counts, Done, Refusal, Versioning};
use crate::tables::Transaction;

/// The document with the key of the mark of a restore. Clients could put such an object themselves.
///
/// It is missing until the restore has put its mark, and empty once the restore has ended.
pub const RESTORE: &str = "restore";
/// The name and the text of the document with which S3 blocks all public access.
pub const PUBLIC_ACCESS_BLOCK: (&str, &str) = (
    "public-access-block",
    "<PublicAccessBlockConfiguration>\
     <BlockPublicAcls>true</BlockPublicAcls><BlockPublicPolicy>true</BlockPublicPolicy>\
     <IgnorePublicAcls>true</IgnorePublicAcls><RestrictPublicBuckets>true</RestrictPublicBuckets>\
     </PublicAccessBlockConfiguration>",
);

impl BucketName {
    /// The settings until the first change stores a record. So no moment lies between a bucket's creation and its block.
    fn first_record(&self) -> BucketRecord {
        let (name, text) = PUBLIC_ACCESS_BLOCK;
        let documents = self.begins_blocked.then(|| (name.to_owned(), text.into())).into_iter().collect();
        BucketRecord { documents, ..BucketRecord::default() }
    }
}

impl BucketRecord {
    /// Refuses a run of a restore that another run has overtaken. Clients may have deleted its values since.
    ///
    /// # Errors
    /// 4 `AlreadyExists`.
    pub fn check_restore_runs(&self, object: impl FnOnce() -> String) -> Result<(), Refusal> {
        match self.documents.get(RESTORE).is_some_and(|key| key.is_empty()) {
            true => {
                Err(Refusal::because(Code::AlreadyExists, object(), "another run has completed its restore"))
            }
            false => Ok(()),
        }
    }
}

/// The sender of a request, and its time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Origin {
    pub session: u64,
    pub node: u32,
    /// For stamps. No age ends by it.
    pub unix_ms: u64,
    pub cluster: Cluster,
}

/// The facts about its cluster that a service needs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cluster {
    pub level: FeatureLevel,
    /// The present time by the clocks of the voters. `None`: they have not answered yet.
    pub clocks: Option<Clocks>,
}

/// A bucket during one transaction.
struct Bucket<'a> {
    name: &'a BucketName,
    record: BucketRecord,
    origin: Origin,
}

/// Carries out a request about a bucket.
pub fn execute(
    txn: &mut Transaction,
    name: &BucketName,
    origin: Origin,
    asked: &Asked,
) -> Result<Answer, Stop> {
    let record = txn.get(&keys::with(BUCKETS, name.id))?.unwrap_or_else(|| name.first_record());
    let mut bucket = Bucket { name, record, origin };
    if bucket.record.is_closed {
        return Err(Refusal::new(Code::BucketNotFound, bucket.object()).into());
    }
    if name.revision.is_some_and(|revision| revision != bucket.record.revision) {
        return Err(Refusal::new(Code::BucketChanged, bucket.object()).into());
    }
    let done = |()| Answer::Done(Done {});
    match asked {
        Asked::Put(put) => bucket.within_quota(txn, |txn| bucket.put(txn, put)).map(Answer::Stored),
        Asked::Share(share) => bucket.within_quota(txn, |txn| bucket.share(txn, share)).map(Answer::Stored),
        Asked::Amend(amend) => bucket.amend(txn, amend).map(Answer::Stored),
        Asked::Delete(delete) => bucket.delete(txn, delete).map(Answer::Deleted),
        Asked::LookUp(wanted) => bucket.look_up(txn, wanted).map(Answer::Found),
        Asked::List(list) => Ok(Answer::Page(bucket.list(txn, list)?)),
        Asked::SetTags(set) => bucket.set_tags(txn, set).map(Answer::Stored),
        Asked::BeginUpload(begin) => bucket.begin_upload(txn, begin).map(Answer::Upload),
        Asked::PutPart(put) => bucket.within_quota(txn, |txn| bucket.put_part(txn, put)).map(done),
        Asked::CompleteUpload(complete) => bucket.complete_upload(txn, complete).map(Answer::Stored),
        Asked::AbortUpload(abort) => bucket.abort_upload(txn, &abort.key, abort.upload).map(done),
        Asked::ListParts(list) => bucket.list_parts(txn, list).map(Answer::Parts),
        Asked::GetBucket(_) => {
            Ok(Answer::Bucket(BucketState { counts: Some(bucket.counts(txn)?), record: Some(bucket.record) }))
        }
        Asked::Configure(change) => bucket.configure(txn, change).map(done),
        Asked::CloseBucket(_) => bucket.close(txn).map(done),
        _ => unreachable!("the service handles the calls of sessions"),
    }
}

impl Counts {
    /// The bytes that count towards the quota.
    pub const fn used_bytes(&self) -> u64 {
        self.bytes + self.upload_bytes
    }
}

impl Bucket<'_> {
    const fn id(&self) -> u64 {
        self.name.id
    }

    fn object(&self) -> String {
        format!("bucket {}", self.name.name)
    }

    fn object_of(&self, key: &str) -> String {
        format!("object {}/{key}", self.name.name)
    }

    fn refuse(&self, code: Code, key: &str) -> Stop {
        Refusal::new(code, self.object_of(key)).into()
    }

    fn check_key(&self, key: &str) -> Result<(), Refusal> {
        key_problem(key)
            .map_or(Ok(()), |problem| Err(Refusal::because(Code::InvalidArgument, self.object(), problem)))
    }

    fn counts(&self, txn: &Transaction) -> Result<Counts, Fault> {
        Ok(txn.get(&keys::counts(self.id()))?.unwrap_or_default())
    }

    fn count<T>(&self, txn: &mut Transaction, change: impl FnOnce(&mut Counts) -> T) -> Result<T, Fault> {
        let mut counts = self.counts(txn)?;
        let result = change(&mut counts);
        txn.put(keys::counts(self.id()), &counts);
        Ok(result)
    }

    /// Whether earlier versions and uploads are counted. An older release would not keep these counts right.
    fn counts_all(&self) -> bool {
        self.origin.cluster.level >= FeatureLevel::BUCKET_RULES
    }

    /// Makes a change, and refuses it if it has raised the bucket's size above the quota.
    fn within_quota<T>(
        &self,
        txn: &mut Transaction,
        change: impl FnOnce(&mut Transaction) -> Result<T, Stop>,
    ) -> Result<T, Stop> {
        if self.record.quota_bytes == 0 {
            return change(txn);
        }
        let limit = self.counts(txn)?.used_bytes().max(self.record.quota_bytes);
        let result = change(txn)?;
        if self.counts(txn)?.used_bytes() > limit {
            return Err(Refusal::new(Code::BucketFull, self.object()).into());
        }
        Ok(result)
    }

    fn configure(&mut self, txn: &mut Transaction, change: &Configure) -> Result<(), Stop> {
        let object = self.object();
        let invalid = |code, reason| Stop::from(Refusal::because(code, &object, reason));
        match change.versioning.map(|_| change.versioning()) {
            Some(Versioning::Off) => {
                return Err(invalid(Code::InvalidArgument, "versioning can only be suspended"));
            }
            Some(_) if self.name.keeps_siblings => {
                return Err(invalid(
                    Code::Unsupported,
                    "a bucket with the rule vector has siblings instead of versions",
                ));
            }
            Some(versioning) => self.record.set_versioning(versioning),
            None => {}
        }
        self.record.lock = change.lock.or(self.record.lock);
        if self.record.lock.is_some() && self.record.versioning() != Versioning::Enabled {
            return Err(invalid(Code::InvalidArgument, "object lock needs versioning"));
        }
        self.record.quota_bytes = change.quota_bytes.unwrap_or(self.record.quota_bytes);
        if let Some(new) = &change.notices {
            self.record.notices = Some(new.clone());
        }
        self.record.revision = txn.position();
        match &change.text {
            Some(text) => self.record.documents.insert(change.document.clone(), text.clone()),
            None => self.record.documents.remove(&change.document),
        };
        if let Some(new) = &change.rules {
            self.record.rules.clone_from(&new.rules);
        }
        if self.record.encoded_len() > SETTINGS_BYTES_MAX {
            return Err(invalid(Code::InvalidArgument, "its settings would take more than 512 KiB"));
        }
        txn.put(keys::with(BUCKETS, self.id()), &self.record);
        Ok(())
    }

    /// The record stays for good: a gateway with an old catalog must not fill the bucket again.
    fn close(&self, txn: &mut Transaction) -> Result<(), Stop> {
        for table in [Named::Entries, Named::Versions] {
            if let Some(key) = txn.first_key(&table.beginning(self.id(), &[]), &[])? {
                let kind = if matches!(table, Named::Entries) { "objects" } else { "earlier versions" };
                let reason = format!("it still has {kind}, for example {}", Named::name(&key));
                return Err(Refusal::because(Code::BucketNotEmpty, self.object(), reason).into());
            }
        }
        txn.put(keys::with(BUCKETS, self.id()), &BucketRecord { is_closed: true, ..BucketRecord::default() });
        Ok(())
    }
}
