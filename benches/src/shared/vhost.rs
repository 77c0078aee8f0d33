//! A client of vhost-user-blk on the host. An emulated guest would hide the gateway's speed behind its own.
//!
//! Each queue has a thread, which waits for the gateway's signal, as a guest without polling does.

use std::mem::MaybeUninit;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkio::{Blkio, Blkioq, Errno, MemoryRegion, ReqFlags};
use xsan_tests::load::fio::{Direction, Outcome};
use xsan_tests::support::random::Random;

use crate::shared::rounds::together;

/// Shared memory for the data of the requests in flight of one queue.
const BUFFER_BYTES: usize = 8 << 20;
const ANSWER_DEADLINE: Duration = Duration::from_secs(40);

/// The requests of each queue. Those of 4 KiB have random offsets, and larger ones are sequential.
#[derive(Clone, Copy)]
pub struct Load {
    pub write_percent: u64,
    pub block_bytes: usize,
    pub depth: usize,
    /// A flush follows each write, and counts with it.
    pub flushes: bool,
    /// Requests arrive at random, at this mean rate. `None`: as fast as the answers.
    pub per_second: Option<f64>,
    pub region_bytes: u64,
    pub runtime: Duration,
    pub seed: u64,
}

impl Load {
    pub const fn small(write_percent: u64, depth: usize, region_bytes: u64, runtime: Duration) -> Self {
        Self {
            write_percent,
            block_bytes: 4096,
            depth,
            flushes: false,
            per_second: None,
            region_bytes,
            runtime,
            seed: 1,
        }
    }
}

/// A request in flight.
#[derive(Clone, Copy)]
struct Request {
    submitted: Instant,
    is_write: bool,
    needs_flush: bool,
}

pub struct Client {
    // Fields are dropped in order: the queues use the memory of the device.
    queues: Vec<Queue>,
    _device: Blkio,
}

struct Queue {
    queue: Blkioq,
    buffers: MemoryRegion,
}

impl Client {
    /// Connects to the socket of a volume.
    pub fn connect(socket: &Path, queue_count: i32) -> Result<Self> {
        let mut device = Blkio::new("virtio-blk-vhost-user")?;
        device.set_str("path", socket.to_str().context("the path of the socket is not UTF-8")?)?;
        device.connect()?;
        device.set_i32("num-queues", queue_count)?;
        let mut queues = Vec::new();
        for queue in device.start()?.queues {
            let buffers = device.alloc_mem_region(BUFFER_BYTES)?;
            // SAFETY: the region is a new writable mapping of this length, and the gateway does not have it yet.
            Random::new(1)
                .fill(unsafe { std::slice::from_raw_parts_mut(buffers.addr as *mut u8, buffers.len) });
            device.map_mem_region(&buffers)?;
            queues.push(Queue { queue, buffers });
        }
        Ok(Self { queues, _device: device })
    }

    /// Runs a load on all queues, and returns the outcome of each.
    pub fn run(&mut self, load: &Load) -> Result<Vec<Outcome>> {
        Ok(self.run_by_second(load)?.into_iter().map(|(outcome, _)| outcome).collect())
    }

    /// Like `run`, with the operations in each whole second.
    pub fn run_by_second(&mut self, load: &Load) -> Result<Vec<(Outcome, Vec<f64>)>> {
        together(self.queues.iter_mut().zip(load.seed..), |(queue, seed)| queue.run(&Load { seed, ..*load }))
    }
}

fn direction(mut latencies_us: Vec<f64>, block_bytes: usize, seconds: f64) -> Direction {
    latencies_us.sort_by(f64::total_cmp);
    let percentile =
        |percent: usize| latencies_us.get(latencies_us.len() * percent / 100).copied().unwrap_or(0.0);
    let (operations, bytes) = (latencies_us.len() as u64, (latencies_us.len() * block_bytes) as u64);
    Direction {
        operations,
        bytes,
        operations_per_second: operations as f64 / seconds,
        bytes_per_second: bytes as f64 / seconds,
        total_latency_us_p50: percentile(50),
        total_latency_us_p99: percentile(99),
        ..Direction::default()
    }
}

impl Queue {
    fn run(&mut self, load: &Load) -> Result<(Outcome, Vec<f64>)> {
        let Load { block_bytes, depth, runtime, .. } = *load;
        assert!(depth * block_bytes <= BUFFER_BYTES);
        let (mut random, blocks) = (Random::new(load.seed), load.region_bytes / block_bytes as u64);
        let mut completions: Vec<_> = std::iter::repeat_with(MaybeUninit::uninit).take(depth).collect();
        let started = Instant::now();
        let mut requests = vec![Request { submitted: started, is_write: false, needs_flush: false }; depth];
        let (mut free, mut due, mut count) = (Vec::from_iter(0..depth), started, 0);
        let (mut latencies_us, mut rates) = ([Vec::new(), Vec::new()], vec![0.0; runtime.as_secs() as usize]);
        while started.elapsed() < runtime || free.len() < depth {
            while started.elapsed() < runtime
                && due <= Instant::now()
                && let Some(slot) = free.pop()
            {
                let block = if block_bytes > 4096 { count % blocks } else { random.within(0..blocks) };
                let is_write = random.within(0..100) < load.write_percent;
                requests[slot] =
                    Request { submitted: Instant::now(), is_write, needs_flush: is_write && load.flushes };
                self.submit(is_write, slot, block * block_bytes as u64, block_bytes);
                count += 1;
                if let Some(per_second) = load.per_second {
                    due += Duration::from_secs_f64(
                        -(random.within(1..1 << 32) as f64 / 2_f64.powi(32)).ln() / per_second,
                    );
                }
            }
            let is_paced = load.per_second.is_some() && !free.is_empty() && started.elapsed() < runtime;
            let mut wait =
                if is_paced { due.saturating_duration_since(Instant::now()) } else { ANSWER_DEADLINE };
            if free.len() == depth {
                std::thread::sleep(if is_paced { wait } else { Duration::ZERO });
                continue;
            }
            let answered = match self.queue.do_io(&mut completions, 1, Some(&mut wait), None) {
                Err(error) if is_paced && error.errno() == Errno::TIME => 0,
                answered => answered?,
            };
            for completion in &completions[..answered] {
                // SAFETY: `do_io` has written the first `answered` completions.
                let completion = unsafe { completion.assume_init_ref() };
                ensure!(completion.ret == 0, "a request failed with error {}", -completion.ret);
                let (slot, request) = (completion.user_data, &mut requests[completion.user_data]);
                if std::mem::take(&mut request.needs_flush) {
                    self.queue.flush(slot, ReqFlags::empty());
                    continue;
                }
                latencies_us[usize::from(request.is_write)]
                    .push(request.submitted.elapsed().as_secs_f64() * 1e6);
                rates.get_mut(started.elapsed().as_secs() as usize).into_iter().for_each(|rate| *rate += 1.0);
                free.push(slot);
            }
        }
        let [read, write] =
            latencies_us.map(|one| direction(one, block_bytes, started.elapsed().as_secs_f64()));
        Ok((Outcome { read, write, ..Outcome::default() }, rates))
    }

    fn submit(&mut self, is_write: bool, slot: usize, offset: u64, bytes: usize) {
        let buffer = (self.buffers.addr + slot * bytes) as *mut u8;
        if is_write {
            self.queue.write(offset, buffer, bytes, slot, ReqFlags::empty());
        } else {
            self.queue.read(offset, buffer, bytes, slot, ReqFlags::empty());
        }
    }
}
