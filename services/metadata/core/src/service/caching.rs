//! The part of a reply that keeps the cache of a mount right.

use prost::Message;

use super::{Answer, Asked};
use crate::error::Fault;
use crate::keys::{self, INODES};
use crate::proto::{Caching, Inode, Request, Transaction};

/// The directory in which a request has found names.
pub fn searched(request: &Request, answer: &Answer) -> Option<u64> {
    match (request.body.as_ref()?, answer) {
        (Asked::FindName(find), Answer::Inode(_)) => Some(find.directory),
        (Asked::ListNames(list), Answer::Names(_)) => Some(list.directory),
        _ => None,
    }
}

/// Returns `None` for the repetition of a change, whose effects are no longer known.
pub fn describe(
    request: &Request,
    changes: Option<&Transaction>,
    position: u64,
    is_leased: bool,
) -> Result<Option<Caching>, Fault> {
    if changes.is_none() && request.body.as_ref().is_some_and(Asked::needs_number) {
        return Ok(None);
    }
    let mut caching = Caching { position, is_leased, ..Caching::default() };
    for change in changes.iter().flat_map(|all| &all.changes).filter(|change| change.key.starts_with(INODES))
    {
        match change.value.clone() {
            Some(value) => {
                caching.changed.push(Inode::decode(value).map_err(|_| Fault::Record { kind: 'I' })?)
            }
            None => caching.removed.push(keys::last_number(&change.key)),
        }
    }
    Ok(Some(caching))
}
