//! The requests of `xsan-cli bench`, and the figures that their client sees.
//!
//! The data is random, so that compression saves nothing. All requests start on the calling thread.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use xsan_client::view::bench::{ClientView, Work};
use xsan_client::{ControlClient, OpenVolume, VolumeError};
use xsan_common::host::random;

use crate::cli::progress::Progress;

/// The largest request. From this size on, requests are sequential.
const LARGE_BYTES: usize = 1 << 20;
const FILL_DEPTH: usize = 8;

pub struct Load {
    size_bytes: u64,
    connections: Vec<OpenVolume>,
    data: Vec<u8>,
    state: Cell<u64>,
}

/// The CPU time of this thread, and that of the others. One of those receives the answers.
fn cpu_times() -> [Duration; 2] {
    let [own, all] = [ClockId::ThreadCPUTime, ClockId::ProcessCPUTime]
        .map(|clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default());
    [own, all.saturating_sub(own)]
}

impl Load {
    pub fn new(size_bytes: u64) -> Self {
        let mut load = Self {
            size_bytes,
            connections: Vec::new(),
            data: Vec::new(),
            state: Cell::new(random::number()),
        };
        load.data = (0..LARGE_BYTES / 8).flat_map(|_| load.draw().to_le_bytes()).collect();
        load
    }

    /// The next number of SplitMix64. The kernel's numbers would cost a system call for each request.
    fn draw(&self) -> u64 {
        self.state.update(|state| state.wrapping_add(0x9e37_79b9_7f4a_7c15));
        let mix = |number: u64, shift: u32, factor: u64| (number ^ (number >> shift)).wrapping_mul(factor);
        mix(mix(mix(self.state.get(), 30, 0xbf58_476d_1ce4_e5b9), 27, 0x94d0_49bb_1331_11eb), 31, 1)
    }

    /// Opens the connections, and returns the address of their gateway.
    pub async fn open(
        &mut self,
        client: &ControlClient,
        name: &str,
        count: u8,
    ) -> Result<Option<String>, VolumeError> {
        for _ in 0..count {
            self.connections.push(OpenVolume::open(client, name).await?);
        }
        Ok(self.connections[0].address().await.map(|address| address.to_string()))
    }

    pub async fn close(self) {
        join_all(self.connections.into_iter().map(OpenVolume::close)).await;
    }

    /// Runs `depth` copies of `worker`, on the connections in turn.
    async fn spread(
        &self,
        depth: usize,
        worker: impl AsyncFn(&OpenVolume) -> Result<(), VolumeError>,
    ) -> Result<(), VolumeError> {
        try_join_all(self.connections.iter().cycle().take(depth).map(|volume| worker(volume))).await.map(drop)
    }

    /// Writes the whole volume. Reads of unwritten data would need no device.
    pub async fn fill(&self) -> Result<(), VolumeError> {
        let (next, progress) = (Cell::new(0), RefCell::new(Progress::new("filling the scratch volume")));
        let worker = async |volume: &OpenVolume| {
            while next.get() < self.size_bytes {
                let offset = next.replace(next.get() + LARGE_BYTES as u64);
                progress.borrow_mut().at(offset, Some(self.size_bytes));
                volume.write(offset, &self.data).await?;
            }
            Ok(())
        };
        self.spread(FILL_DEPTH, worker).await?;
        self.connections[0].flush().await
    }

    /// Keeps `depth` requests of `bytes` in flight for some time.
    pub async fn run(
        &self,
        name: &'static str,
        (work, bytes, depth): (Work, usize, usize),
        time: Duration,
    ) -> Result<ClientView, VolumeError> {
        let latencies_ns = RefCell::new(Histogram::<u64>::new(3).expect("3 digits are allowed"));
        let (places, next) = (self.size_bytes / bytes as u64, Cell::new(0));
        let (progress, cpu_before, began) = (RefCell::new(Progress::new(name)), cpu_times(), Instant::now());
        let worker = async |volume: &OpenVolume| {
            while began.elapsed() < time {
                let count = next.replace(next.get() + 1);
                let offset = if bytes == LARGE_BYTES { count } else { self.draw() } % places * bytes as u64;
                let start = Instant::now();
                self.request(volume, work, offset, bytes).await?;
                latencies_ns
                    .borrow_mut()
                    .record(start.elapsed().as_nanos() as u64)
                    .expect("the histogram grows");
                progress.borrow_mut().at(count * bytes as u64, None);
            }
            Ok(())
        };
        self.spread(depth, worker).await?;
        let (seconds, cpu, latencies_ns) =
            (began.elapsed().as_secs_f64(), cpu_times(), latencies_ns.into_inner());
        let us = |quantile| latencies_ns.value_at_quantile(quantile) as f64 / 1000.0;
        let busiest = cpu[0].saturating_sub(cpu_before[0]).max(cpu[1].saturating_sub(cpu_before[1]));
        let operations_per_second = latencies_ns.len() as f64 / seconds;
        Ok(ClientView {
            seconds,
            operations_per_second,
            bytes_per_second: operations_per_second * bytes as f64,
            us_p50: us(0.5),
            us_p99: us(0.99),
            us_p999: us(0.999),
            us_max: us(1.0),
            busy_share: busiest.as_secs_f64() / seconds,
        })
    }

    async fn request(
        &self,
        volume: &OpenVolume,
        work: Work,
        offset: u64,
        bytes: usize,
    ) -> Result<(), VolumeError> {
        if work == Work::Read || work == Work::Mixed && self.draw() % 10 < 7 {
            return volume.read(offset, bytes).await.map(drop);
        }
        volume.write(offset, &self.data[offset as usize % LARGE_BYTES..][..bytes]).await?;
        if work == Work::FlushedWrite { volume.flush().await } else { Ok(()) }
    }
}
