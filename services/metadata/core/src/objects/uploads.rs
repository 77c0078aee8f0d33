//! Uploads in parts. The id of an upload names its content, so its completion moves no data and no extent.

use xsan_formats::error::Code;
use xsan_formats::limits::OBJECT_BYTES_MAX;

use super::Bucket;
use crate::error::Stop;
use crate::keys::{self, Key, Named};
use crate::limits::{PAGE_ITEMS_MAX, PART_BYTES_MIN, PARTS_MAX};
use crate::proto::{
    BeginUpload, CompleteUpload, ListParts, Part, PartIndex, PartSize, Parts, PutPart, Refusal, Stored,
    Upload, Value,
};
use crate::tables::Transaction;
use crate::{contents, sessions};

impl Bucket<'_> {
    pub(super) fn place_of_upload(&self, key: &str, id: u64) -> Key {
        keys::with(&Named::Uploads.of(self.id(), key), id)
    }

    fn upload(&self, txn: &Transaction, key: &str, id: u64) -> Result<Upload, Stop> {
        txn.get(&self.place_of_upload(key, id))?.ok_or_else(|| self.refuse(Code::UploadNotFound, key))
    }

    fn end_upload(&self, txn: &mut Transaction, key: &str, id: u64) -> Result<Upload, Stop> {
        let upload = self.upload(txn, key, id)?;
        txn.delete(self.place_of_upload(key, id));
        self.count(txn, |counts| {
            (counts.uploads, counts.upload_bytes) =
                (counts.uploads - 1, counts.upload_bytes - upload.size_bytes());
        })?;
        Ok(upload)
    }

    pub(super) fn begin_upload(&self, txn: &mut Transaction, begin: &BeginUpload) -> Result<Upload, Stop> {
        self.check_attributes(&begin.key, begin.attributes.as_ref())?;
        self.origin.cluster.on_stamped(txn)?;
        let upload = Upload {
            id: txn.new_id(),
            begun_unix_ms: self.origin.unix_ms,
            attributes: begin.attributes.clone(),
            size_bytes: self.counts_all().then_some(0),
        };
        txn.put(self.place_of_upload(&begin.key, upload.id), &upload);
        self.count(txn, |counts| counts.uploads += 1)?;
        Ok(upload)
    }

    pub(super) fn put_part(&self, txn: &mut Transaction, put: &PutPart) -> Result<(), Stop> {
        let upload = self.upload(txn, &put.key, put.upload)?;
        let part = Part { modified_unix_ms: self.origin.unix_ms, ..put.part.clone().unwrap_or_default() };
        if !(1..=PARTS_MAX).contains(&part.number) {
            let reason = format!("part number {} is not between 1 and {PARTS_MAX}", part.number);
            return Err(Refusal::because(Code::InvalidArgument, self.object_of(&put.key), reason).into());
        }
        let replaced = contents::put_part(txn, self.origin.session, put.upload, &part)?;
        if let Some(before) = upload.size_bytes {
            let size_bytes = Some(before + part.size_bytes - replaced);
            txn.put(self.place_of_upload(&put.key, put.upload), &Upload { size_bytes, ..upload });
            self.count(txn, |counts| counts.upload_bytes = counts.upload_bytes + part.size_bytes - replaced)?;
        }
        Ok(())
    }

    pub(super) fn abort_upload(&self, txn: &mut Transaction, key: &str, id: u64) -> Result<(), Stop> {
        self.end_upload(txn, key, id)?;
        contents::mark_garbage(txn, id, false);
        Ok(())
    }

    pub(super) fn complete_upload(
        &self,
        txn: &mut Transaction,
        complete: &CompleteUpload,
    ) -> Result<Stored, Stop> {
        let (key, content) = (complete.key.as_str(), complete.upload);
        // A client of S3 repeats a completion whose answer was lost.
        let entry = self.entry(txn, key)?;
        if let Some(value) =
            entry.siblings.iter().find(|value| value.content == content && value.etag == complete.etag)
        {
            return Ok(self.stored(key, value.clone(), entry.clone()));
        }
        let rule = complete.rule.clone().unwrap_or_default();
        let (stored, is_new) = sessions::once(txn, rule.request, self.origin.unix_ms, |txn| {
            let attributes = self.end_upload(txn, key, content)?.attributes;
            let parts = self.check_parts(txn, complete)?;
            let value = Value {
                size_bytes: parts.iter().map(|part| part.size_bytes).sum(),
                etag: complete.etag.clone(),
                checksum: complete.checksum.clone(),
                part_count: parts.len() as u32,
                attributes,
                content,
                ..Value::default()
            };
            if value.size_bytes > OBJECT_BYTES_MAX {
                return Err(self.refuse(Code::ObjectTooLarge, key));
            }
            txn.put(keys::index(content), &PartIndex { parts });
            contents::mark_garbage(txn, content, true);
            self.store(txn, key, value, &rule, "CompleteMultipartUpload")
        })?;
        if !is_new && stored.value.as_ref().is_none_or(|value| value.content != content) {
            self.abort_upload(txn, key, content)?;
        }
        Ok(stored)
    }

    fn check_parts(&self, txn: &Transaction, complete: &CompleteUpload) -> Result<Vec<PartSize>, Stop> {
        let object = self.object_of(&complete.key);
        if complete.parts.is_empty() || !complete.parts.is_sorted_by(|a, b| a.number < b.number) {
            return Err(
                Refusal::because(Code::InvalidArgument, object, "name its parts in ascending order").into()
            );
        }
        let refuse = |code, number| Refusal::new(code, format!("part {number} of {object}"));
        let mut sizes = Vec::new();
        for named in &complete.parts {
            let part = txn.get::<Part>(&keys::part(complete.upload, named.number))?;
            let part = part
                .filter(|part| part.etag == named.etag)
                .ok_or_else(|| refuse(Code::PartInvalid, named.number))?;
            sizes.push(PartSize { number: part.number, size_bytes: part.size_bytes, nonce: part.nonce });
        }
        match sizes[..sizes.len() - 1].iter().find(|part| part.size_bytes < PART_BYTES_MIN) {
            Some(small) => Err(refuse(Code::PartTooSmall, small.number).into()),
            None => Ok(sizes),
        }
    }

    pub(super) fn list_parts(&self, txn: &Transaction, list: &ListParts) -> Result<Parts, Stop> {
        let mut listed =
            Parts { upload: Some(self.upload(txn, &list.key, list.upload)?), ..Parts::default() };
        let mut from = keys::behind(&keys::part(list.upload, list.after));
        while let Some((key, part)) = txn.first::<Part>(&keys::parts(list.upload), &from)? {
            listed.is_truncated = listed.parts.len() as u32 >= list.limit.min(PAGE_ITEMS_MAX);
            if listed.is_truncated {
                break;
            }
            listed.parts.push(Part { extents: Vec::new(), inline: Default::default(), ..part });
            from = keys::behind(&key);
        }
        Ok(listed)
    }
}
