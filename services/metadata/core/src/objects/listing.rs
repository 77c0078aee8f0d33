//! Pages of objects, versions and uploads, in the byte order of their keys.
//!
//! The effort of a page depends on its length only: a common prefix is skipped with one search.

use prost::Message;

use super::Bucket;
use crate::error::Fault;
use crate::keys::{self, BEHIND_ALL, Named};
use crate::limits::PAGE_ITEMS_MAX;
use crate::proto::list::Kind;
use crate::proto::page::Item;
use crate::proto::{Attributes, Entry, List, Page, Upload, Value};
use crate::tables::Transaction;

/// A page with attributes ends with the item that exceeds this size.
const FULL_PAGE_BYTES: usize = 1 << 20;

/// A page that is being filled.
struct Filling {
    page: Page,
    room: u32,
    /// `None`: the values lose their attributes.
    room_bytes: Option<usize>,
}

impl Filling {
    /// Takes the room for one more item or prefix. Returns `false` if there is none.
    fn take_room(&mut self, key: &str, id: Option<u64>) -> bool {
        self.page.is_truncated = self.room == 0;
        if self.room > 0 {
            (self.room, self.page.last_id) = (self.room - 1, id);
            key.clone_into(&mut self.page.last_key);
        }
        !self.page.is_truncated
    }

    fn add(&mut self, id: Option<u64>, mut item: Item) -> bool {
        let has_room = self.take_room(&item.key, id);
        match &mut self.room_bytes {
            None => (item.entry, item.value) = (item.entry.map(Entry::brief), item.value.map(Value::brief)),
            Some(bytes) if *bytes <= item.encoded_len() => self.room = 0,
            Some(bytes) => *bytes -= item.encoded_len(),
        }
        self.page.items.extend(has_room.then_some(item));
        has_room
    }
}

impl Bucket<'_> {
    /// The first key from `from` on that begins with `prefix`, and has an item of this kind.
    pub(super) fn next_key(
        &self,
        txn: &Transaction,
        kind: Kind,
        prefix: &str,
        from: &[u8],
    ) -> Result<Option<String>, Fault> {
        let tables: &[Named] = match kind {
            Kind::Objects => &[Named::Entries],
            Kind::Versions => &[Named::Entries, Named::Versions],
            Kind::Uploads => &[Named::Uploads],
        };
        let mut names = Vec::new();
        for table in tables {
            let (prefix, from) =
                (table.beginning(self.id(), prefix.as_bytes()), table.beginning(self.id(), from));
            names.extend(txn.first_key(&prefix, &from)?.as_deref().map(Named::name));
        }
        Ok(names.into_iter().min())
    }

    pub(super) fn list(&self, txn: &Transaction, list: &List) -> Result<Page, Fault> {
        let room_bytes = list.with_attributes.then_some(FULL_PAGE_BYTES);
        let mut filling = Filling { page: Page::default(), room: list.limit.min(PAGE_ITEMS_MAX), room_bytes };
        let after = list.after_key.as_bytes();
        let mut from =
            if list.after_id.is_some() || after.is_empty() { after.to_vec() } else { keys::behind(after) };
        while list.limit > 0
            && !filling.page.is_truncated
            && let Some(key) = self.next_key(txn, list.kind(), &list.prefix, &from)?
        {
            let delimiter =
                key[list.prefix.len()..].find(&list.delimiter).filter(|_| !list.delimiter.is_empty());
            if let Some(index) = delimiter {
                let common = &key[..list.prefix.len() + index + list.delimiter.len()];
                // An earlier page has shown the prefix of its last key.
                if common > list.after_key.as_str() && filling.take_room(common, None) {
                    filling.page.prefixes.push(common.to_owned());
                }
                from = [common.as_bytes(), &[BEHIND_ALL]].concat();
                continue;
            }
            let after_id = list.after_id.filter(|_| key == list.after_key);
            from = keys::behind(key.as_bytes());
            match list.kind() {
                Kind::Objects => {
                    let entry = Some(self.entry(txn, &key)?);
                    filling.add(None, Item { key, entry, ..Item::default() });
                }
                Kind::Versions => self.add_versions(txn, &key, after_id, &mut filling)?,
                Kind::Uploads => self.add_uploads(txn, &key, after_id, &mut filling)?,
            }
        }
        Ok(filling.page)
    }

    fn add_versions(
        &self,
        txn: &Transaction,
        key: &str,
        after: Option<u64>,
        filling: &mut Filling,
    ) -> Result<(), Fault> {
        let entry = self.entry(txn, key)?;
        let latest = self.find(txn, key, &entry, None)?;
        let latest_id = latest.as_ref().map(|latest| latest.id);
        let below = match after {
            // If the null version was deleted meanwhile, its place is unknown. Repeating is better than skipping.
            Some(0) => self.find(txn, key, &entry, Some(0))?.map_or(u64::MAX, |null| null.id),
            after => after.unwrap_or(u64::MAX),
        };
        let mut next = if latest_id < Some(below) { latest } else { self.version_below(txn, key, below)? };
        while let Some(value) = next {
            let (id, version, is_latest) = (value.id, value.version(), Some(value.id) == latest_id);
            let item = Item { key: key.to_owned(), value: Some(value), is_latest, ..Item::default() };
            next = if filling.add(Some(version), item) { self.version_below(txn, key, id)? } else { None };
        }
        Ok(())
    }

    fn add_uploads(
        &self,
        txn: &Transaction,
        key: &str,
        after: Option<u64>,
        filling: &mut Filling,
    ) -> Result<(), Fault> {
        let mut from = keys::behind(&self.place_of_upload(key, after.unwrap_or(0)));
        while let Some((place, mut upload)) =
            txn.first::<Upload>(&Named::Uploads.of(self.id(), key), &from)?
        {
            upload.attributes =
                upload.attributes.map(|all| Attributes { client_id: all.client_id, ..Default::default() });
            if !filling
                .add(Some(upload.id), Item { key: key.to_owned(), upload: Some(upload), ..Item::default() })
            {
                break;
            }
            from = keys::behind(&place);
        }
        Ok(())
    }
}
