//! Unanswered requests: keeps them in the guest's available ring, where a migration or a save finds them.
//!
//! The list of `inflight` does not migrate. The next device knows only the ring and one index.
//! After a lost connection, QEMU takes that index from the used ring, as if requests were answered in order.
//!
//! So an answer that overtakes older requests moves the oldest one into its own entry of the available ring.
//! The guest cannot reuse these entries yet, because it has fewer answers than that.
//!
//! Invariants
//! - The available ring has exactly the unanswered requests from `first` on.
//!   A process that dies within an answer breaks this until the next one has called `restore`.
//!
//! Rejected: answers in order. One slow group would delay all other requests of the queue.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use vm_memory::{Bytes, GuestAddress, GuestMemoryError};

use super::memory::GuestMap;

/// The requests of one queue that are taken and not answered, as the available ring lists them.
pub struct Unanswered {
    ring: GuestAddress,
    size: u16,
    first: u16,
    heads: VecDeque<u16>,
}

impl Unanswered {
    /// - `ring` and `size`: an available ring that lies inside the guest's memory.
    /// - `first`: the index of its next request.
    pub const fn new(ring: GuestAddress, size: u16, first: u16) -> Self {
        Self { ring, size, first, heads: VecDeque::new() }
    }

    /// The index from which another device continues.
    pub const fn first(&self) -> u16 {
        self.first
    }

    /// The address of the ring's entry with this index.
    pub fn entry(&self, index: u16) -> GuestAddress {
        // The ring has two fields of 2 bytes before its entries of 2 bytes.
        GuestAddress(self.ring.0 + 4 + 2 * u64::from(index % self.size))
    }

    fn store(&self, memory: &GuestMap, offset: usize, head: u16) -> Result<(), GuestMemoryError> {
        memory.store(head.to_le(), self.entry(self.first.wrapping_add(offset as u16)), Ordering::Release)
    }

    /// Puts the requests that an earlier process has left into the ring, so that they are taken again.
    pub fn restore(&self, memory: &GuestMap, heads: &[u16]) -> Result<(), GuestMemoryError> {
        heads.iter().enumerate().try_for_each(|(offset, head)| self.store(memory, offset, *head))
    }

    pub fn on_taken(&mut self, head: u16) {
        self.heads.push_back(head);
    }

    /// Removes a request. Its answer must be the next one in the used ring.
    pub fn before_used(&mut self, memory: &GuestMap, head: u16) -> Result<(), GuestMemoryError> {
        let offset =
            self.heads.iter().position(|taken| *taken == head).expect("only taken requests are answered");
        let stored = if offset == 0 { Ok(()) } else { self.store(memory, offset, self.heads[0]) };
        self.heads.swap_remove_front(offset);
        self.first = self.first.wrapping_add(1);
        stored
    }
}
