//! Lists a bucket, and writes the parts of its point. Only the values that the base lacks are read.
//!
//! Invariant: a key that exists during the whole backup is in the point, however often clients replace its value.

use std::collections::HashMap;

use futures::{StreamExt, stream};
use xsan_client::{Bucket, ControlClient, Download, ObjectClient, Piece};
use xsan_protocol::error::Code;
use xsan_protocol::proto::{SavedBucket, SavedValue};

use super::{Entry, find_mark, oldest_first, values_of};
use crate::backup::chunks::{CHUNK_BYTES, Cutter, SMALL_IN_FLIGHT, Target, Writer};
use crate::backup::point::Point;
use crate::error::backup::BackupError;
use crate::error::{About, TransferError};

/// Lists of one key whose values vanish before they are opened.
const ATTEMPTS_MAX: usize = 100;

/// The values whose data the repository has, by id. They have neither key nor record.
type Stored = HashMap<u64, Entry>;

fn add_to_stored(stored: &mut Stored, entry: Entry) {
    let value = SavedValue { key: String::new(), record: Vec::new(), ..entry.value };
    stored.insert(value.id, Entry { value, ..entry });
}

/// A cluster that was recovered from an older state gives ids out again.
fn find<'a>(stored: &'a Stored, value: &SavedValue) -> Option<&'a Entry> {
    let stamp = |of: &'_ SavedValue| (of.size_bytes, of.modified_unix_ms, of.etag.clone());
    stored.get(&value.id).filter(|entry| stamp(&entry.value) == stamp(value))
}

fn has_vanished(cause: &TransferError) -> bool {
    [Code::ObjectNotFound, Code::VersionNotFound].contains(&cause.code())
}

struct Saver {
    bucket: Bucket,
    writer: Writer,
    stored: Stored,
}

/// Returns the point with its parts. `own_file` identifies the repository, which must not be in the bucket.
pub async fn save(
    client: &ControlClient,
    name: &str,
    own_file: &str,
    target: Target<'_>,
) -> Result<Point, TransferError> {
    let (monitor, bucket) = (target.monitor, ObjectClient::new(client).bucket(name));
    let (writer, stored) = Writer::begin(target, add_to_stored).await?;
    let mut saver = Saver { bucket: bucket.clone(), writer, stored };
    let work = async move {
        if let Some(mark) = find_mark(&bucket).await? {
            return Err(BackupError::BucketIncomplete { name: name.to_owned(), mark }.into());
        }
        let (record, before) =
            (client.get_bucket(name).await.about("bucket", name)?.bucket, bucket.saved().await?);
        let settings = SavedBucket { marks: Vec::new(), counters: Vec::new(), lock: None, ..before };
        let conflicts = record.as_ref().map_or(0, |record| record.conflicts);
        saver.writer.add(&Entry { settings: Some(settings.into()), conflicts, ..Entry::default() })?;
        saver.walk(own_file).await?;
        if bucket.saved().await?.counters != before.counters {
            monitor.note(format_args!(
                "bucket {name} has changed during its backup; the point has only some of these changes"
            ));
        }
        saver.writer.finish().await
    };
    monitor.cancellations()?.unless_cancelled(work).await
}

/// The layout and the data of a small value.
type Small = (Vec<u8>, Vec<u8>);

async fn read_small(bucket: &Bucket, value: &SavedValue) -> Result<Small, TransferError> {
    let download = bucket.get_saved(value).await?;
    Ok((download.layout().to_vec(), download.into_object().await?.data))
}

impl Saver {
    async fn walk(&mut self, own_file: &str) -> Result<(), TransferError> {
        let (mut waiting, mut after) = (Vec::new(), None);
        loop {
            let page = self.bucket.list_values("", after, 0).await?;
            if page.values.iter().any(|value| value.key.ends_with(own_file)) {
                return Err(BackupError::RepositoryInside { name: self.bucket.name().to_owned() }.into());
            }
            waiting.extend(page.values);
            after = page.next;
            // The next page may have further values of the last key.
            let whole =
                waiting.partition_point(|value| after.as_ref().is_none_or(|next| value.key != next.key));
            let keys =
                waiting[..whole].chunk_by(|a, b| a.key == b.key).map(|values| oldest_first(values.to_vec()));
            for some in Vec::from_iter(keys).chunks(4 * SMALL_IN_FLIGHT) {
                self.save_keys(some).await?;
            }
            waiting.drain(..whole);
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Reads the newest small values at the same time, and all others in turn.
    async fn save_keys(&mut self, keys: &[Vec<SavedValue>]) -> Result<(), TransferError> {
        let mut reads = Vec::new();
        for newest in keys.iter().filter_map(|values| values.last()) {
            let bucket = &self.bucket;
            if !newest.is_delete_marker
                && newest.size_bytes <= CHUNK_BYTES
                && find(&self.stored, newest).is_none()
            {
                reads.push(async move { (newest.id, read_small(bucket, newest).await) });
            }
        }
        let mut small = HashMap::new();
        for (id, read) in stream::iter(reads).buffered(SMALL_IN_FLIGHT).collect::<Vec<_>>().await {
            match read {
                Err(cause) if has_vanished(&cause) => {}
                read => drop(small.insert(id, read?)),
            }
        }
        for values in keys {
            self.save_key(values.clone(), &mut small).await?;
        }
        Ok(())
    }

    async fn save_key(
        &mut self,
        mut values: Vec<SavedValue>,
        small: &mut HashMap<u64, Small>,
    ) -> Result<(), TransferError> {
        let key = values[0].key.clone();
        let mut fresh = Stored::new();
        for _ in 0..ATTEMPTS_MAX {
            match self.store_all(&values, small, &mut fresh).await {
                Err(cause) if has_vanished(&cause) => values = values_of(&self.bucket, &key).await?,
                stored => {
                    stored?;
                    for value in values {
                        let data = find(&fresh, &value).or_else(|| find(&self.stored, &value)).cloned();
                        self.writer.point().size_bytes += value.size_bytes;
                        self.writer.add(&Entry { value, ..data.unwrap_or_default() })?;
                    }
                    return Ok(());
                }
            }
        }
        Err(BackupError::KeyRestless { name: self.bucket.name().to_owned(), key }.into())
    }

    /// Adds the values that the repository lacks to `fresh`.
    async fn store_all(
        &mut self,
        values: &[SavedValue],
        small: &mut HashMap<u64, Small>,
        fresh: &mut Stored,
    ) -> Result<(), TransferError> {
        for value in values {
            if value.is_delete_marker || find(fresh, value).or_else(|| find(&self.stored, value)).is_some() {
                continue;
            }
            let mut cutter = Cutter::new(&[]);
            let layout = match small.remove(&value.id) {
                Some((layout, data)) => {
                    self.writer.cut(&mut cutter, Piece::Data(data.into())).await.map(|()| layout)?
                }
                None => self.copy(self.bucket.get_saved(value).await?, &mut cutter).await?,
            };
            let chunks = self.writer.end(cutter).await?;
            add_to_stored(fresh, Entry { value: value.clone(), layout, chunks, ..Entry::default() });
        }
        Ok(())
    }

    /// Returns the layout.
    async fn copy(
        &mut self,
        mut download: Download,
        cutter: &mut Cutter<'_>,
    ) -> Result<Vec<u8>, TransferError> {
        while let Some(data) = download.next().await? {
            self.writer.cut(cutter, Piece::Data(data)).await?;
        }
        Ok(download.layout().to_vec())
    }
}
