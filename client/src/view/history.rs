//! The view of the last hour of the whole cluster, and of the time until its space runs out.

use std::collections::BTreeMap;

use serde::Serialize;
use xsan_protocol::proto::{HistoryReply, NodeHistory};

use super::load::RateView;

const STEP_MS: u64 = 30_000;

/// The sums over all nodes that answer.
#[derive(Clone, Debug, Serialize)]
pub struct HistoryView<'a> {
    pub step_ms: u64,
    /// The oldest first. A step without samples is left out.
    pub steps: Vec<StepView>,
    /// Of the used space of each node, in the last week at most. Null: the node has run too briefly.
    pub growth_bytes_per_second: BTreeMap<&'a str, Option<f64>>,
    pub silent_nodes: &'a [String],
}

/// The means of one step.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct StepView {
    /// The time since its end.
    pub age_ms: u64,
    pub reads: RateView,
    pub writes: RateView,
    pub used_bytes: u64,
}

fn steps_of(node: &NodeHistory) -> impl Iterator<Item = StepView> {
    node.samples.chunk_by(|a, b| a.age_ms / STEP_MS == b.age_ms / STEP_MS).map(|samples| {
        let seconds = samples.iter().map(|sample| sample.length_ms).sum::<u64>().max(1) as f64 / 1000.0;
        let mut step = StepView::default();
        for sample in samples {
            step.reads.add(RateView::of(sample.reads.unwrap_or_default(), seconds));
            step.writes.add(RateView::of(sample.writes.unwrap_or_default(), seconds));
            (step.age_ms, step.used_bytes) = (sample.age_ms / STEP_MS * STEP_MS, sample.used_bytes);
        }
        step
    })
}

impl<'a> HistoryView<'a> {
    /// Creates the view.
    pub fn of(reply: &'a HistoryReply) -> Self {
        let mut steps: BTreeMap<u64, StepView> = BTreeMap::new();
        for one in reply.nodes.iter().flat_map(steps_of) {
            let step =
                steps.entry(one.age_ms).or_insert(StepView { age_ms: one.age_ms, ..StepView::default() });
            step.reads.add(one.reads);
            step.writes.add(one.writes);
            step.used_bytes += one.used_bytes;
        }
        Self {
            step_ms: STEP_MS,
            steps: steps.into_values().rev().collect(),
            growth_bytes_per_second: reply
                .nodes
                .iter()
                .map(|node| (&*node.name, node.growth_bytes_per_second))
                .collect(),
            silent_nodes: &reply.silent_nodes,
        }
    }
}

#[cfg(test)]
mod tests {
    use xsan_protocol::proto::{LoadSample, Traffic};

    use super::*;

    #[test]
    fn a_step_has_the_mean_of_its_samples_and_the_sum_of_its_nodes() {
        let sample = |(age_ms, operations): (u64, u64)| LoadSample {
            age_ms,
            length_ms: 10_000,
            reads: None,
            writes: Some(Traffic { operations, bytes: 0, us: 100 * operations }),
            used_bytes: 7,
        };
        let node = |samples: &[(u64, u64)]| NodeHistory {
            samples: samples.iter().copied().map(sample).collect(),
            ..Default::default()
        };
        let nodes =
            vec![node(&[(31_000, 50), (21_000, 100), (11_000, 200), (1000, 300)]), node(&[(4000, 10)])];
        let reply = HistoryReply { nodes, silent_nodes: Vec::new() };
        let steps = HistoryView::of(&reply).steps;
        let steps = Vec::from_iter(
            steps.iter().map(|step| (step.age_ms, step.writes.per_second.round(), step.used_bytes)),
        );
        assert_eq!(steps, [(30_000, 5.0, 7), (0, 21.0, 14)]);
    }
}
