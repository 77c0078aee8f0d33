//! The counters of one service, for `xsan-cli stats`, `xsan-debug why` and the metrics.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use xsan_meta_core::proto::Request;
use xsan_meta_core::proto::request::Body;
use xsan_protocol::proto::{CallStats, ObjectStore, ServiceStats};

/// Clones share the counters.
#[derive(Clone, Default)]
pub struct Stats(Arc<Mutex<Counters>>);

#[derive(Default)]
struct Counters {
    busy: Duration,
    buckets: BTreeMap<String, CallStats>,
}

/// A request that counts once it is answered.
pub struct Timed {
    bucket: String,
    is_change: bool,
    arrived: Instant,
}

impl Timed {
    /// `None`: the request only maintains a session.
    pub fn begin(request: &Request) -> Option<Self> {
        let body = request.body.as_ref().filter(|body| !Body::is_upkeep(body))?;
        let bucket = request.bucket.as_ref().map(|bucket| bucket.name.clone()).unwrap_or_default();
        Some(Self { bucket, is_change: body.needs_number(), arrived: Instant::now() })
    }
}

impl Stats {
    fn lock(&self) -> MutexGuard<'_, Counters> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn on_busy(&self, length: Duration) {
        self.lock().busy += length;
    }

    pub fn on_answer(&self, Timed { bucket, is_change, arrived }: Timed) {
        let mut counters = self.lock();
        let calls = counters.buckets.entry(bucket).or_default();
        let (count, us, histogram) = match is_change {
            true => (&mut calls.changes, &mut calls.change_us, &mut calls.change_histogram),
            false => (&mut calls.lookups, &mut calls.lookup_us, &mut calls.lookup_histogram),
        };
        let took_us = arrived.elapsed().as_micros() as u64;
        *count += 1;
        *us += took_us;
        xsan_protocol::latency::record(histogram, took_us, 1);
    }

    /// Drops the counters of deleted buckets. Calls without a bucket count under the empty name.
    pub fn retain(&self, exists: impl Fn(&str) -> bool) {
        self.lock().buckets.retain(|name, _| name.is_empty() || exists(name));
    }

    pub fn of(&self, store: ObjectStore) -> ServiceStats {
        let counters = self.lock();
        let named = |(name, calls): (&String, &CallStats)| CallStats { name: name.clone(), ..calls.clone() };
        let buckets = counters.buckets.iter().map(named).collect();
        ServiceStats { store: Some(store), busy_us: counters.busy.as_micros() as u64, buckets }
    }
}
