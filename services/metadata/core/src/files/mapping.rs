//! The right to map a file for writing. The mappings of two hosts would not see each other, and would overwrite each other's pages.
//!
//! The kernel releases a file only after its `close` has returned. So a session that meets the right of another one waits:
//! 1. The service asks the holder, in the reply to its `Listen`.
//! 2. The holder releases the right, or answers that it keeps it.
//! 3. The request is tried again. Without an answer, it fails after `PARKED_MAX`.

use xsan_formats::error::Code;

use super::{Tree, load, refuse};
use crate::error::Stop;
use crate::proto::{Inode, TakeMapping};

impl Tree<'_, '_> {
    /// The inode names the holder, who may be another session.
    pub(super) fn take_mapping(&mut self, take: &TakeMapping) -> Result<Inode, Stop> {
        let mut inode = self.inode(take.inode)?;
        if inode.mapper == self.session {
            return Ok(inode);
        } else if self.is_alive(inode.mapper)? {
            let is_kept = self.sessions.ask_for_mapping(inode.mapper, inode.id);
            return if is_kept { Ok(inode) } else { Err(refuse(Code::RangeLocked, inode.id)) };
        }
        let mapper = if take.only_asks { 0 } else { self.session };
        if std::mem::replace(&mut inode.mapper, mapper) != mapper {
            self.save(&inode);
        }
        Ok(inode)
    }

    pub(super) fn release_mapping(&mut self, id: u64) -> Result<(), Stop> {
        if let Some(inode) = load(self.txn, id)?.filter(|inode| inode.mapper == self.session) {
            self.save(&Inode { mapper: 0, ..inode });
            self.sessions.stir();
        }
        Ok(())
    }
}
