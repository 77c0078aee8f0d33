//! Counts the earlier versions and the parts of uploads that were stored below feature level 6.
//!
//! Each record says whether it is counted, so requests go on meanwhile. The pass runs once for each object store.

use super::{Bucket, Origin};
use crate::error::Fault;
use crate::keys::{self, Named, TALLY};
use crate::proto::{BucketName, Part, Tally, Upload, Value};
use crate::tables::Transaction;

/// Records of one step. Each may be written again, with 24 KiB of attributes.
const VISITS: usize = 32;

/// Makes one step. Returns whether more are needed.
pub fn step(txn: &mut Transaction) -> Result<bool, Fault> {
    let Tally { from, is_done: false } = txn.get(TALLY)?.unwrap_or_default() else { return Ok(false) };
    let mut from = from.to_vec();
    for _ in 0..VISITS {
        let upload = txn.first_key(&[Named::Uploads as u8], &from)?;
        let is_upload = upload.is_some();
        let Some(key) = (if is_upload { upload } else { txn.first_key(&[Named::Versions as u8], &from)? })
        else {
            txn.put(TALLY.to_vec(), &Tally { is_done: true, ..Tally::default() });
            return Ok(false);
        };
        let name = BucketName { id: keys::first_number(&key), ..BucketName::default() };
        let bucket = Bucket { name: &name, record: Default::default(), origin: Origin::default() };
        from = keys::behind(&key);
        if is_upload {
            // It may have 10,000 parts.
            count_upload(txn, &bucket, key)?;
            break;
        }
        let mut value: Value = txn.get(&key)?.unwrap_or_default();
        if !value.is_earlier && !value.is_delete_marker {
            bucket.count_as_earlier(txn, &mut value, true)?;
            txn.put(key, &value);
        }
    }
    txn.put(TALLY.to_vec(), &Tally { from: from.into(), is_done: false });
    Ok(true)
}

fn count_upload(txn: &mut Transaction, bucket: &Bucket<'_>, key: keys::Key) -> Result<(), Fault> {
    let Some(upload @ Upload { size_bytes: None, .. }) = txn.get(&key)? else { return Ok(()) };
    let (mut from, mut bytes) = (Vec::new(), 0);
    while let Some((place, part)) = txn.first::<Part>(&keys::parts(upload.id), &from)? {
        (from, bytes) = (keys::behind(&place), bytes + part.size_bytes);
    }
    txn.put(key, &Upload { size_bytes: Some(bytes), ..upload });
    bucket.count(txn, |counts| counts.upload_bytes += bytes)
}
