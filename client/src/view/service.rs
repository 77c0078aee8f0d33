//! Views of the use of buckets, and of the services of object stores and file systems.
//!
//! A service counts from the start of its appointment. So the rates are the difference of two answers of its node.

use std::collections::HashMap;

use serde::Serialize;
use xsan_protocol::proto::{CallStats, ObjectStoreStatus, ServiceStats};

use super::unless_empty;
use crate::objects::GatewayReport;

/// The service of an object store or file system. Its figures are unknown unless its node has answered twice.
#[derive(Clone, Debug, Serialize)]
pub struct ServiceView {
    /// `objects` or `files`.
    pub kind: &'static str,
    pub store: String,
    pub node: Option<String>,
    /// The share of the time in which its thread has worked, from 0 to 1.
    pub busy_share: Option<f64>,
    pub lookups: Option<CallView>,
    pub changes: Option<CallView>,
    /// The words for the store in messages.
    #[serde(skip)]
    pub label: String,
    /// Those that were used since the appointment, sorted by name.
    #[serde(skip)]
    pub buckets: Vec<BucketUseView>,
}

/// The use of one bucket.
#[derive(Clone, Debug, Serialize)]
pub struct BucketUseView {
    pub bucket: String,
    pub store: String,
    pub lookups: CallView,
    pub changes: CallView,
}

/// The lookups or the changes that a service has answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct CallView {
    pub per_second: f64,
    /// From the arrival at the service to the answer.
    pub us_mean: f64,
}

/// The growth of a bucket's counters: lookups, their time, changes, and their time.
fn grown(before: Option<&CallStats>, now: &CallStats) -> [u64; 4] {
    let numbers = |calls: &CallStats| [calls.lookups, calls.lookup_us, calls.changes, calls.change_us];
    let (before, now) = (before.map(numbers).unwrap_or_default(), numbers(now));
    // A new bucket with the name of a deleted one counts from 0.
    let is_new = before.iter().zip(&now).any(|(before, now)| before > now);
    if is_new { now } else { std::array::from_fn(|index| now[index] - before[index]) }
}

fn flows([lookups, lookup_us, changes, change_us]: [u64; 4], seconds: f64) -> (CallView, CallView) {
    let flow = |count: u64, us: u64| CallView {
        per_second: count as f64 / seconds,
        us_mean: us as f64 / count.max(1) as f64,
    };
    (flow(lookups, lookup_us), flow(changes, change_us))
}

/// Finds the newest service of a store. Returns its counters before and after, and the seconds between them.
fn compare<'a>(
    store: u64,
    before: &'a [GatewayReport],
    after: &'a [GatewayReport],
) -> Option<(Option<&'a ServiceStats>, &'a ServiceStats, f64)> {
    let key = |service: &ServiceStats| service.store.as_ref().map(|entry| (entry.id, entry.appointment));
    let all = after.iter().flat_map(|report| report.services.iter().flatten().map(move |one| (report, one)));
    let of_store = all.filter(|(_, service)| key(service).is_some_and(|(id, _)| id == store));
    let (report, now) = of_store.max_by_key(|(_, service)| key(service))?;
    let earlier = before.iter().find(|earlier| earlier.node == report.node)?;
    let old = earlier.services.as_ref()?.iter().find(|old| key(old) == key(now));
    let seconds = report.time.saturating_duration_since(earlier.time).as_secs_f64();
    (seconds > 0.0).then_some((old, now, seconds))
}

impl ServiceView {
    /// Compares two rounds of answers.
    pub fn measure(store: &ObjectStoreStatus, before: &[GatewayReport], after: &[GatewayReport]) -> Self {
        let mut view = Self {
            kind: store.kind().name(),
            store: store.name.clone(),
            node: unless_empty(&store.node).map(str::to_owned),
            busy_share: None,
            lookups: None,
            changes: None,
            label: store.describe(),
            buckets: Vec::new(),
        };
        let Some((old, now, seconds)) = compare(store.id(), before, after) else { return view };
        let busy_us = now.busy_us.saturating_sub(old.map_or(0, |old| old.busy_us));
        view.busy_share = Some((busy_us as f64 / 1e6 / seconds).min(1.0));
        let earlier: HashMap<_, _> =
            old.iter().flat_map(|old| &old.buckets).map(|calls| (&calls.name, calls)).collect();
        let mut total = [0u64; 4];
        for calls in &now.buckets {
            let growth = grown(earlier.get(&calls.name).copied(), calls);
            total = std::array::from_fn(|index| total[index].saturating_add(growth[index]));
            if !calls.name.is_empty() {
                let (lookups, changes) = flows(growth, seconds);
                let (bucket, store) = (calls.name.clone(), store.name.clone());
                view.buckets.push(BucketUseView { bucket, store, lookups, changes });
            }
        }
        view.buckets.sort_by(|a, b| a.bucket.cmp(&b.bucket));
        let (lookups, changes) = flows(total, seconds);
        Self { lookups: Some(lookups), changes: Some(changes), ..view }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use xsan_protocol::proto::ObjectStore;

    use super::*;

    /// A service that has answered `count` lookups and changes in bucket `photos`, and as many outside of buckets.
    fn service(appointment: u64, count: u64) -> ServiceStats {
        let calls = |name: &str| CallStats {
            name: name.into(),
            lookups: count,
            lookup_us: 50 * count,
            changes: count,
            change_us: 900 * count,
            ..CallStats::default()
        };
        let store = Some(ObjectStore { id: 7, appointment, ..ObjectStore::default() });
        ServiceStats { store, busy_us: 1000 * count, buckets: vec![calls(""), calls("photos")] }
    }

    /// Each list has the services of the nodes, two seconds apart.
    fn measure(before: &[Option<Vec<ServiceStats>>], after: &[Option<Vec<ServiceStats>>]) -> ServiceView {
        let start = Instant::now();
        let reports = |nodes: &[Option<Vec<ServiceStats>>], time| -> Vec<_> {
            (1..).zip(nodes.to_vec()).map(|(node, services)| GatewayReport { node, services, time }).collect()
        };
        let store = ObjectStoreStatus { entry: service(0, 0).store, ..Default::default() };
        ServiceView::measure(&store, &reports(before, start), &reports(after, start + Duration::from_secs(2)))
    }

    #[test]
    fn rates_are_the_growth_between_two_answers() {
        let view = measure(&[Some(vec![service(1, 1000)])], &[Some(vec![service(1, 2000)])]);
        assert_eq!(view.busy_share, Some(0.5));
        assert_eq!(view.changes, Some(CallView { per_second: 1000.0, us_mean: 900.0 }));
        let [photos] = &view.buckets[..] else { panic!("{view:?}") };
        assert_eq!(photos.lookups, CallView { per_second: 500.0, us_mean: 50.0 });
    }

    #[test]
    fn a_successor_counts_from_zero() {
        let old = || Some(vec![service(1, 1000)]);
        let view = measure(&[old(), Some(Vec::new())], &[old(), Some(vec![service(2, 10)])]);
        assert_eq!(view.buckets[0].lookups.per_second, 5.0);
    }

    #[test]
    fn one_answer_gives_no_rates() {
        let answer = [Some(vec![service(1, 1000)])];
        for view in [measure(&[None], &answer), measure(&[], &answer), measure(&answer, &[None])] {
            assert!(view.busy_share.is_none() && view.buckets.is_empty(), "{view:?}");
        }
    }
}
