//! Copies of directories, for the request that follows each create or removal of a file.
//!
//! After these, the kernel asks for the attributes of the directory again, before it checks the next permission.
//! The copy spares that call to the service, which would be one of three for each file.
//!
//! Invariant: a copy has every change that this mount has answered, and the kernel keeps it no longer than its original.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use xsan_meta_core::proto::{Inode, Time};

use super::convert::Result;

const COPIES_MAX: usize = 1024;

struct Copy {
    directory: Inode,
    expires: Instant,
    /// A file was created or removed in it, and the kernel has not asked since.
    is_due: bool,
}

#[derive(Default)]
struct State {
    copies: HashMap<u64, Copy>,
    /// The number of other changes. A reply that one of them has overtaken is not kept.
    changes: u64,
}

#[derive(Default)]
pub struct Parents(Mutex<State>);

impl Parents {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the attributes of an inode and the time for which they hold, from a copy or from `fetch`.
    /// New ones hold for the time `valid`.
    pub async fn get(
        &self,
        id: u64,
        valid: Duration,
        fetch: impl Future<Output = Result<Inode>>,
    ) -> Result<(Inode, Duration)> {
        let now = Instant::now();
        let changes = {
            let mut state = self.state();
            if let Some(copy) = state.copies.get_mut(&id).filter(|copy| copy.is_due && now < copy.expires) {
                copy.is_due = false;
                return Ok((copy.directory.clone(), copy.expires - now));
            }
            state.changes
        };
        let inode = fetch.await?;
        let mut state = self.state();
        if inode.is_directory() && state.changes == changes {
            if state.copies.len() == COPIES_MAX {
                state.copies.clear();
            }
            state.copies.insert(id, Copy { directory: inode.clone(), expires: now + valid, is_due: false });
        }
        Ok((inode, valid))
    }

    /// The service has given a directory this time, for a file that was created or removed.
    pub fn on_file(&self, directory: u64, time: Option<Time>) {
        if let Some(copy) = self.state().copies.get_mut(&directory) {
            (copy.directory.modified, copy.directory.changed, copy.is_due) = (time, time, true);
        }
    }

    /// A directory may have changed in another way. The kernel has not got the answer yet.
    pub fn on_changed(&self) {
        let mut state = self.state();
        state.changes += 1;
        state.copies.clear();
    }

    /// Waits for a call that may change directories.
    pub async fn after<T>(&self, call: impl Future<Output = T>) -> T {
        let result = call.await;
        self.on_changed();
        result
    }
}
