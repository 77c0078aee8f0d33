//! `why` for a bucket or file system: the time at its service, and the reasons of the two volumes of its store.

use serde_json::{Value, json};
use xsan_client::view::service::{CallView, ServiceView};
use xsan_client::view::why::{self, WhyView};
use xsan_protocol::proto::{ObjectStoreStatus, Volume};

use crate::measure::{Sample, silent_gateways_note};
use crate::text::latency;

/// From this share of busy time on, requests mostly wait for the thread of the service.
const BUSY_SHARE_LIMIT: f64 = 0.8;

#[derive(Clone, Debug)]
pub struct Answer {
    bucket: Option<String>,
    /// The lookups and changes of the bucket or file system.
    calls: Option<(CallView, CallView)>,
    service: ServiceView,
    /// `None`: the thread of the service is not the limit.
    remedy: Option<&'static str>,
    /// Requests that its service has not answered.
    waiting: Vec<why::WaitView>,
    metadata: WhyView,
    data: WhyView,
    silent_gateways: Vec<String>,
}

/// Compares the samples from before and after a measurement. Without a bucket, the store is a file system.
pub fn explain(store: &ObjectStoreStatus, bucket: Option<String>, before: &Sample, after: &Sample) -> Answer {
    let (service, entry) = (after.service(before, store), store.entry.clone().unwrap_or_default());
    let calls = service.lookups.zip(service.changes).map(|all| {
        let Some(bucket) = &bucket else { return all };
        let used = service.buckets.iter().find(|row| row.bucket == *bucket);
        used.map(|row| (row.lookups, row.changes)).unwrap_or_default()
    });
    let remedy = match store.bucket_count {
        _ if bucket.is_none() => "spread the files over several file systems",
        ..=1 => {
            "spread the objects over several buckets, each in a store of its own: xsan-cli bucket create NAME --store NAME"
        }
        _ => {
            "copy the objects of a busy bucket to one in a store of its own: xsan-cli bucket create NAME --store NAME"
        }
    };
    let volume = |id, name| {
        let volume = Volume { id, name, ..Volume::default() };
        why::explain(&volume, &before.nodes, &after.nodes, after.seconds_since(before))
    };
    Answer {
        bucket,
        calls,
        remedy: service.busy_share.is_some_and(|share| share >= BUSY_SHARE_LIMIT).then_some(remedy),
        service,
        waiting: why::waiting(&after.nodes, |wait| wait.store == entry.id),
        metadata: volume(entry.metadata_volume, entry.metadata_name()),
        data: volume(entry.data_volume, entry.data_name()),
        silent_gateways: after.silent_gateways(before),
    }
}

impl Answer {
    pub fn text(&self) -> String {
        let [metadata, data] = [&self.metadata, &self.data].map(super::costs_text);
        let silent = super::silent_text(&self.data) + &silent_gateways_note(&self.silent_gateways);
        let waits = super::waits_text(&self.service.label, &self.waiting);
        format!("{waits}{}\n\n{metadata}\n{data}{silent}", self.service_text())
    }

    fn service_text(&self) -> String {
        let store = &self.service.label;
        let subject = self.bucket.as_ref().map_or_else(|| store.clone(), |bucket| format!("bucket {bucket}"));
        let (Some((lookups, changes)), Some(share)) = (self.calls, self.service.busy_share) else {
            return format!(
                "{subject}: the service of {store} has not answered during the whole measurement\n\
                what to do: follow xsan-cli health"
            );
        };
        let flow = |flow: CallView, what| match flow.per_second > 0.0 {
            true => format!("{:.0} {what} per second, {} each", flow.per_second, latency(flow.us_mean)),
            false => format!("no {what}"),
        };
        let node = self.service.node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
        let verdict = self.remedy.map_or_else(
            || "its thread is not the limit".to_owned(),
            |remedy| format!("its thread is the limit\nwhat to do: {remedy}"),
        );
        format!(
            "{subject} at its service: {}; {}\nthe service of {store}{node} is busy for {:.0} % of the time: {verdict}",
            flow(lookups, "lookups"),
            flow(changes, "changes"),
            share * 100.0
        )
    }

    pub fn json(&self) -> Value {
        json!({
            "bucket": self.bucket,
            "file_system": self.bucket.is_none().then_some(&self.service.store),
            "lookups": self.calls.map(|(lookups, _)| lookups),
            "changes": self.calls.map(|(_, changes)| changes),
            "service": self.service,
            "service_is_limit": self.service.busy_share.map(|_| self.remedy.is_some()),
            "remedy": self.remedy,
            "metadata": self.metadata,
            "data": self.data,
            "silent_nodes": self.data.silent_nodes,
            "silent_gateways": self.silent_gateways,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample::measurement;

    fn answer((before, after): &(Sample, Sample)) -> Answer {
        explain(&after.stores[0], Some("photos".into()), before, after)
    }

    #[test]
    fn a_busy_thread_is_the_limit() {
        let (idle, busy) = (answer(&measurement(100_000)), answer(&measurement(950_000)));
        assert_eq!([&idle, &busy].map(|one| one.json()["service_is_limit"].clone()), [false, true]);
        assert!(busy.text().contains("a store of its own"), "{}", busy.text());
        assert_eq!(
            idle.text().lines().take(2).collect::<Vec<_>>(),
            [
                "bucket photos at its service: 100 lookups per second, 50 µs each; no changes",
                "the service of object store default on node-001 is busy for 10 % of the time: its thread is not the limit",
            ]
        );
    }

    #[test]
    fn hidden_volumes_get_no_advice_for_volumes() {
        let answer = answer(&measurement(0));
        for shown in [answer.text(), answer.json().to_string()] {
            assert!(shown.contains("object store default (data)") && shown.contains("policy set"), "{shown}");
            assert!(!shown.contains("_objects") && !shown.contains("xsan-cli volume"), "{shown}");
        }
    }

    #[test]
    fn a_silent_service_is_named() {
        let mut samples = measurement(0);
        samples.1.gateways[0].services = None;
        let text = answer(&samples).text();
        assert!(text.contains("has not answered") && text.ends_with("on node-001, node-002\n"), "{text}");
    }
}
