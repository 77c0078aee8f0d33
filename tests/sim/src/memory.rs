//! Buffer pools of the simulated data processes.
//!
//! A thread uses the same pools for all its runs, because the memory of a pool is never freed.

use std::sync::{Mutex, PoisonError};

use xsan_dataplane::disk::buffers::{BufferPool, Claim};
use xsan_dataplane::net::connection::claim_of;
use xsan_dataplane::net::frame::Frame;

/// Hosts of the largest cluster, including one that joins during the run.
const HOSTS_MAX: usize = 8;

#[derive(Clone, Copy)]
pub struct Memory {
    /// One pool for each host, as large as a shard's default pool.
    pub pools: [&'static BufferPool; HOSTS_MAX],
    /// Payloads of each host that wait for destage.
    pub payloads: [&'static BufferPool; HOSTS_MAX],
    /// Units of each host that were read ahead, or wait for the read cache.
    pub loads: [&'static BufferPool; HOSTS_MAX],
    /// Memory outside the pools, shared by all hosts.
    overflow: &'static BufferPool,
}

impl Memory {
    fn new() -> Self {
        let pool = |_| BufferPool::anonymous(64 << 20);
        let payloads = |_| BufferPool::of_pages(1 << 20).expect("memory is free");
        Self {
            pools: std::array::from_fn(pool),
            payloads: std::array::from_fn(payloads),
            loads: std::array::from_fn(|_| BufferPool::mapped(16 << 20).expect("memory is free")),
            overflow: BufferPool::anonymous(512 << 20),
        }
    }

    /// The pools of the current thread.
    pub fn of_thread() -> Self {
        MEMORY.with(|memory| memory.0)
    }

    /// Copies a frame's data out of its host's pool into the overflow memory.
    pub fn copy(&self, frame: Frame) -> Frame {
        let Some(sent) = &frame.data else { return frame };
        let mut buffer = self.overflow.alloc(sent.len()).expect("the overflow memory is large enough");
        buffer.copy_from_slice(sent);
        frame.clone().with_data(frame.checksums.clone(), Some(buffer.freeze()))
    }

    /// Copies a received frame's data into the pool of the receiving host, as a real connection does.
    pub fn receive(&self, host: usize, frame: Frame) -> Frame {
        let Some(sent) = &frame.data else { return frame };
        let claim = claim_of(frame.header.opcode);
        match self.pools[host].alloc_for(claim, sent.len()) {
            Some(mut buffer) => {
                buffer.copy_from_slice(sent);
                frame.clone().with_data(frame.checksums.clone(), Some(buffer.freeze()))
            }
            None if claim == Claim::Replication => self.copy(frame),
            None => Frame::busy(frame.header),
        }
    }

    /// The bytes that are allocated in all pools.
    pub fn used_bytes(&self) -> usize {
        let pools = self.pools.iter().chain(&self.payloads).chain(&self.loads).chain([&self.overflow]);
        pools.map(|pool| pool.used_bytes()).sum()
    }
}

/// Pools of ended threads, for new threads to take over.
static MEMORIES: Mutex<Vec<Memory>> = Mutex::new(Vec::new());

/// The pools of one thread. Dropping it at the thread's end returns them to `MEMORIES`.
struct ThreadMemory(Memory);

impl Drop for ThreadMemory {
    fn drop(&mut self) {
        MEMORIES.lock().unwrap_or_else(PoisonError::into_inner).push(self.0);
    }
}

thread_local! {
    static MEMORY: ThreadMemory = {
        let reused = MEMORIES.lock().unwrap_or_else(PoisonError::into_inner).pop();
        ThreadMemory(reused.unwrap_or_else(Memory::new))
    };
}
