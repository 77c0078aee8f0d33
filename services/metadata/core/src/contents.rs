//! The data of values and uploads. A content has an id and numbered parts.
//!
//! Copies of a value share its content, which is deleted with the last of them.
//! A deleted content becomes garbage, because gateways may still read it.
//! Its extents become dirty once every session has confirmed the deletion, and none has pinned the content.

use xsan_formats::error::Code;

use crate::error::{Fault, Stop};
use crate::keys::{self, GARBAGE, USERS};
use crate::limits::{INLINE_BYTES_MAX, PAGE, PART_BYTES_MAX, PART_EXTENTS_MAX, RECLAIM_STEPS};
use crate::proto::{Garbage, GetPart, Part, PartIndex, Refusal, Value};
use crate::space;
use crate::tables::Transaction;

/// Stores a part, whose extents the session has written. Discards an earlier part with this number, and returns its size.
pub fn put_part(txn: &mut Transaction, session: u64, content: u64, part: &Part) -> Result<u64, Stop> {
    let bytes = part.extents.iter().fold(0u64, |sum, extent| sum.saturating_add(extent.length));
    let is_whole = match part.inline.len() {
        0 => part.size_bytes <= PART_BYTES_MAX && bytes == part.size_bytes.next_multiple_of(PAGE),
        length => bytes == 0 && length <= INLINE_BYTES_MAX && length as u64 == part.size_bytes,
    };
    if !is_whole || part.extents.len() > PART_EXTENTS_MAX {
        let reason = format!("{} extents with {bytes} bytes do not fit its size", part.extents.len());
        return Err(Refusal::because(Code::Internal, format!("part {}", part.number), reason).into());
    }
    space::take(txn, session, &part.extents)?;
    // No reader knows the parts of an upload.
    let earlier = txn.get::<Part>(&keys::part(content, part.number))?.unwrap_or_default();
    earlier.extents.iter().try_for_each(|extent| space::discard(txn, *extent))?;
    txn.put(keys::part(content, part.number), part);
    Ok(earlier.size_bytes)
}

pub fn get_part(txn: &Transaction, wanted: &GetPart) -> Result<Part, Stop> {
    let missing =
        || Refusal::new(Code::MetadataDamaged, format!("part {} of {}", wanted.number, wanted.content));
    Ok(txn.get(&keys::part(wanted.content, wanted.number))?.ok_or_else(missing)?)
}

/// Adds a user to a content. Returns `false` if the content is deleted.
pub fn share(txn: &mut Transaction, content: u64) -> Result<bool, Fault> {
    let garbage = txn.get::<Garbage>(&keys::with(GARBAGE, content))?;
    if garbage.is_some_and(|garbage| !garbage.only_unlisted)
        || txn.first_key(&keys::parts(content), &[])?.is_none()
    {
        return Ok(false);
    }
    let users = txn.number(&keys::with(USERS, content))?.unwrap_or(1);
    txn.put_number(keys::with(USERS, content), users + 1);
    Ok(true)
}

/// Deletes the content of a value that is gone, unless others use it.
pub fn delete(txn: &mut Transaction, value: &Value) -> Result<(), Fault> {
    if value.part_count == 0 && (1..=INLINE_BYTES_MAX as u64).contains(&value.size_bytes) {
        // Its readers have got the data with their lookup.
        txn.delete(keys::part(value.content, 1));
    } else if value.content != 0 {
        let place = keys::with(USERS, value.content);
        match txn.number(&place)? {
            None => mark_garbage(txn, value.content, false),
            Some(..=2) => txn.delete(place),
            Some(users) => txn.put_number(place, users - 1),
        }
    }
    Ok(())
}

pub fn mark_garbage(txn: &mut Transaction, content: u64, only_unlisted: bool) {
    txn.put(keys::with(GARBAGE, content), &Garbage { position: txn.position(), only_unlisted });
}

/// The place at which `reclaim` continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    content: u64,
    part: u32,
}

/// Discards some garbage. Returns the place for the next call, or `None` behind the last garbage.
///
/// `is_unread` says whether no session can read a content that was deleted at a position.
pub fn reclaim(
    txn: &mut Transaction,
    mut at: Cursor,
    is_unread: impl Fn(u64, u64) -> bool,
) -> Result<Option<Cursor>, Fault> {
    let mut steps = 0;
    while let Some((key, garbage)) = txn.first::<Garbage>(GARBAGE, &keys::with(GARBAGE, at.content))? {
        let content = keys::last_number(&key);
        if garbage.only_unlisted || is_unread(content, garbage.position) {
            let index = txn.get::<PartIndex>(&keys::index(content))?.filter(|_| garbage.only_unlisted);
            let kept = index.unwrap_or_default().parts;
            let mut number = if content == at.content { at.part } else { 0 };
            while let Some((key, part)) =
                txn.first::<Part>(&keys::parts(content), &keys::part(content, number))?
            {
                if steps >= RECLAIM_STEPS {
                    return Ok(Some(Cursor { content, part: number }));
                }
                (number, steps) = (part.number + 1, steps + 1);
                if kept.binary_search_by_key(&part.number, |kept| kept.number).is_err() {
                    steps += part.extents.len();
                    part.extents.iter().try_for_each(|extent| space::discard(txn, *extent))?;
                    txn.delete(key);
                }
            }
            // The value may have been deleted since an earlier call skipped its first parts.
            if garbage.only_unlisted || txn.first_key(&keys::parts(content), &[])?.is_none() {
                txn.delete(key);
                if !garbage.only_unlisted {
                    txn.delete(keys::index(content));
                }
            }
        }
        (at, steps) = (Cursor { content: content + 1, part: 0 }, steps + 1);
        if steps >= RECLAIM_STEPS {
            return Ok(Some(at));
        }
    }
    Ok(None)
}
