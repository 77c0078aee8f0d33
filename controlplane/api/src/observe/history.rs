//! The recent past of this node, for the charts and the forecast of the web page.
//!
//! A sample costs the data process one answer without the numbers of volumes.
//! A file in the data directory carries the samples over a restart. Its loss costs only the charts, so it is not synced.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use prost::Message;
use tokio::time::{Instant, sleep};
use xsan_client::view::load::traffic_between;
use xsan_control_raft::clock::unix_ms;
use xsan_protocol::calls::LocalHistory;
use xsan_protocol::map::Node;
use xsan_protocol::proto::{self, LoadSample, NodePerf};

use super::{Context, fan_out};

const INTERVAL: Duration = Duration::from_secs(10);
const LOAD_KEPT: Duration = Duration::from_secs(3600);
const SPACE_INTERVAL: Duration = Duration::from_secs(300);
const SPACE_KEPT: Duration = Duration::from_secs(7 * 24 * 3600);
/// A shorter time says nothing about the growth.
const GROWTH_AFTER: Duration = Duration::from_secs(600);
const FILE_NAME: &str = "history";
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The content of the file. The ages of its samples count from `unix_ms`.
#[derive(Message)]
struct Saved {
    #[prost(uint64, tag = "1")]
    unix_ms: u64,
    #[prost(message, repeated, tag = "2")]
    load: Vec<LoadSample>,
    /// These have only their age and the used bytes.
    #[prost(message, repeated, tag = "3")]
    space: Vec<LoadSample>,
}

async fn write(path: &Path, saved: Saved) -> std::io::Result<()> {
    let new = path.with_extension("new");
    tokio::fs::write(&new, saved.encode_to_vec()).await?;
    tokio::fs::rename(new, path).await
}

/// Clones share the samples.
#[derive(Clone, Debug, Default)]
pub struct History(Arc<Mutex<Samples>>);

#[derive(Debug, Default)]
struct Samples {
    last: Option<(Instant, NodePerf)>,
    load: VecDeque<(Instant, LoadSample)>,
    /// The used bytes.
    space: VecDeque<(Instant, u64)>,
}

impl Samples {
    fn add(&mut self, now: Instant, perf: NodePerf, used_bytes: u64) {
        if let Some((then, before)) = &self.last {
            let [reads, writes] = traffic_between(before, &perf).map(Some);
            let length_ms = (now - *then).as_millis() as u64;
            self.load.push_back((now, LoadSample { age_ms: 0, length_ms, reads, writes, used_bytes }));
        }
        self.last = Some((now, perf));
        if self.space.back().is_none_or(|(then, _)| now - *then >= SPACE_INTERVAL) {
            self.space.push_back((now, used_bytes));
        }
        while self.load.pop_front_if(|(then, _)| now - *then > LOAD_KEPT).is_some() {}
        while self.space.pop_front_if(|(then, _)| now - *then > SPACE_KEPT).is_some() {}
    }

    fn save(&self, now: Instant, unix_ms: u64) -> Saved {
        let aged = |time: Instant, sample: LoadSample| LoadSample {
            age_ms: (now - time).as_millis() as u64,
            ..sample
        };
        let space = |&(time, used_bytes): &(Instant, u64)| {
            aged(time, LoadSample { used_bytes, ..Default::default() })
        };
        Saved {
            unix_ms,
            load: self.load.iter().map(|&(time, sample)| aged(time, sample)).collect(),
            space: self.space.iter().map(space).collect(),
        }
    }

    fn restore(saved: &Saved, now: Instant, unix_ms: u64) -> Self {
        let time = |sample: &LoadSample, kept: Duration| {
            let age =
                Duration::from_millis(sample.age_ms.saturating_add(unix_ms.saturating_sub(saved.unix_ms)));
            now.checked_sub(age).filter(|_| age <= kept)
        };
        Self {
            last: None,
            load: saved.load.iter().filter_map(|one| Some((time(one, LOAD_KEPT)?, *one))).collect(),
            space: saved
                .space
                .iter()
                .filter_map(|one| Some((time(one, SPACE_KEPT)?, one.used_bytes)))
                .collect(),
        }
    }

    /// The slope of the line of least squares through the used space, in bytes per second.
    fn growth(&self) -> Option<f64> {
        let ((start, _), (end, _)) = (self.space.front()?, self.space.back()?);
        let points =
            || self.space.iter().map(|(time, bytes)| ((*time - *start).as_secs_f64(), *bytes as f64));
        let mean_x = points().map(|(x, _)| x).sum::<f64>() / self.space.len() as f64;
        let covariance: f64 = points().map(|(x, y)| (x - mean_x) * y).sum();
        let variance: f64 = points().map(|(x, _)| (x - mean_x).powi(2)).sum();
        (*end - *start >= GROWTH_AFTER).then(|| covariance / variance)
    }
}

impl History {
    fn lock(&self) -> MutexGuard<'_, Samples> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the samples. Never returns.
    pub async fn keep(context: Context) {
        let path = context.directories.data().join(FILE_NAME);
        let bytes = tokio::fs::read(&path).await.unwrap_or_default();
        let saved = Saved::decode(&bytes[..]).unwrap_or_default();
        *context.history.lock() = Samples::restore(&saved, Instant::now(), unix_ms());
        let mut last_save = Instant::now();
        loop {
            let request = proto::PerfStatsRequest { skips_volumes: true, ..Default::default() };
            let perf = fan_out::local_perf(&context, request).await.and_then(|mut reply| reply.nodes.pop());
            let found = perf.zip(context.link.status());
            // The data process starts a moment after this one.
            let pause = if found.is_some() { INTERVAL } else { INTERVAL / 10 };
            if let Some((perf, status)) = found {
                let used_bytes = status.stores.iter().map(|store| store.used_bytes).sum();
                context.history.lock().add(Instant::now(), perf, used_bytes);
            }
            if last_save.elapsed() >= SAVE_INTERVAL {
                last_save = Instant::now();
                let saved = context.history.lock().save(last_save, unix_ms());
                if let Err(error) = write(&path, saved).await {
                    tracing::debug!("cannot write {}: {error}", path.display());
                }
            }
            sleep(pause).await;
        }
    }

    /// This node's history, without its name.
    pub fn report(&self) -> proto::NodeHistory {
        let all = self.lock();
        let aged = |(time, sample): &(Instant, LoadSample)| LoadSample {
            age_ms: time.elapsed().as_millis() as u64,
            ..*sample
        };
        let samples = all.load.iter().map(aged).collect();
        proto::NodeHistory { name: String::new(), samples, growth_bytes_per_second: all.growth() }
    }
}

/// Returns the histories of all nodes.
pub async fn of_cluster(context: &Context) -> proto::HistoryReply {
    let state = context.handle.state();
    let ask = async |node: &Node| {
        if node.id == context.handle.node() {
            return Some(context.history.report());
        }
        context.nodes.ask::<LocalHistory>(node, proto::HistoryRequest {}).await
    };
    let (nodes, mut all) = (|| state.map().nodes.values(), proto::HistoryReply::default());
    for (node, reply) in nodes().zip(join_all(nodes().map(ask)).await) {
        match reply {
            Some(history) => all.nodes.push(proto::NodeHistory { name: node.name.clone(), ..history }),
            None => all.silent_nodes.push(node.name.clone()),
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_samples_are_bounded_and_give_the_growth() {
        let (start, mut samples) = (Instant::now(), Samples::default());
        for step in 0..8 * 8640 {
            samples.add(start + step * INTERVAL, NodePerf::default(), (1 << 40) + u64::from(step) * 5000);
            assert!(step >= 60 || samples.growth().is_none());
        }
        assert_eq!((samples.load.len(), samples.space.len()), (361, 2016));
        assert_eq!(samples.growth().map(f64::round), Some(500.0));

        // After half an hour without the node, half of the chart is left.
        let file = samples.save(start + 8 * 8640 * INTERVAL, 0).encode_to_vec();
        let restored = Samples::restore(&Saved::decode(&file[..]).expect("it is intact"), start, 1_800_000);
        assert_eq!((restored.load.len(), restored.growth().map(f64::round)), (180, Some(500.0)));
    }
}
