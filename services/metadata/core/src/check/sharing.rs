//! Checks the records that name a session: its own, its results and extents, and the delegations and locks of files.
//!
//! A delegation or a lock may outlive its session, and is void then. So it only has to name a session that has existed.

use super::{Walk, scan};
use crate::error::Fault;
use crate::keys::{self, DONE_BELOW, INODES, LOCKS, OWNED, RESULTS, SESSIONS};
use crate::proto::lock::Kind;
use crate::proto::{Inode, Locks, Session};
use crate::sessions::Sessions;
use crate::tables::position_of;

pub(super) fn check(walk: &mut Walk, sessions: &Sessions) -> Result<(), Fault> {
    check_sessions(walk, sessions)?;
    check_delegations(walk)?;
    check_locks(walk)
}

fn check_sessions(walk: &mut Walk, sessions: &Sessions) -> Result<(), Fault> {
    let mut stored = Vec::new();
    scan(walk.txn, SESSIONS, |key, record: Session| {
        stored.push((keys::first_number(key), record));
        Ok(())
    })?;
    let is_same = sessions.records().eq(stored.iter().map(|(id, record)| (*id, record)));
    walk.expect(is_same, "the sessions in memory differ from their records");
    for table in [DONE_BELOW, RESULTS, OWNED] {
        scan(walk.txn, table, |key, ()| {
            let (id, kind) = (keys::first_number(key), char::from(table[0]));
            let exists = stored.iter().any(|(other, _)| *other == id);
            walk.expect(exists, format_args!("session {id} has ended, and has a record of kind {kind}"));
            Ok(())
        })?;
    }
    Ok(())
}

fn check_delegations(walk: &mut Walk) -> Result<(), Fault> {
    let next = walk.txn.position();
    scan(walk.txn, INODES, |_, Inode { id, writer, mapper, version, cut, token_taken, .. }| {
        walk.expect(position_of(writer) < next, format_args!("inode {id}: its writer was never a session"));
        walk.expect(position_of(mapper) < next, format_args!("inode {id}: its mapper was never a session"));
        walk.expect(cut <= version, format_args!("inode {id}: its last cut is newer than its content"));
        walk.expect(version.max(token_taken) < next, format_args!("inode {id}: it names a future position"));
        Ok(())
    })
}

fn check_locks(walk: &mut Walk) -> Result<(), Fault> {
    let next = walk.txn.position();
    scan(walk.txn, LOCKS, |key, Locks { locks }| {
        let id = keys::first_number(key);
        for (index, lock) in locks.iter().enumerate() {
            let has_session = (1..next).contains(&position_of(lock.session));
            let is_whole = has_session && lock.first <= lock.last && lock.kind() != Kind::None;
            walk.expect(is_whole, format_args!("inode {id}: a lock has no session, range or kind"));
            let is_blocked = locks[..index].iter().any(|earlier| earlier.blocks(lock));
            walk.expect(!is_blocked, format_args!("inode {id}: two of its locks exclude each other"));
        }
        Ok(())
    })
}
