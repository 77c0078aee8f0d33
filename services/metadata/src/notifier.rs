//! Delivers the notices of one object store to their webhooks, while this process runs its service.
//!
//! Each webhook gets one notice at a time, in order, as the JSON of S3's events. A failed one is repeated.
//!
//! Invariant: a notice is dropped only if its webhook has taken it, was deleted, or refuses it while it takes a later one.

mod round;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::json;
use time::OffsetDateTime;
use time::macros::format_description;
use tokio::time::{Instant, sleep};
use ureq::Agent;
use ureq::tls::{RootCerts, TlsConfig};
use xsan_meta_core::proto::{DropNotices, ListNotices, Notice, Refusal};
use xsan_meta_gateway::Gateway;
use xsan_protocol::backoff::Backoff;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{ObjectStore, RecordEventRequest, Webhook};

use crate::problems::Problems;
use round::{Blockage, Failure};

/// Longest time for one request to a webhook.
const POST_WAIT: Duration = Duration::from_secs(10);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));
/// `health` reports a webhook that has failed for this long.
const FAILING_AFTER: Duration = Duration::from_secs(5);

/// Clones share the deliveries.
#[derive(Clone)]
pub struct Notifier {
    store: Arc<ObjectStore>,
    gateway: Gateway,
    problems: Problems,
    /// The webhooks that have a task. The empty name stands for the task that looks for queues.
    served: Arc<Mutex<BTreeSet<String>>>,
}

impl Notifier {
    pub fn new(store: ObjectStore, gateway: Gateway, problems: Problems) -> Self {
        Self { store: Arc::new(store), gateway, problems, served: Arc::default() }
    }

    fn served(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.served.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a task for each queue that has none. The service calls this again and again while notices wait.
    pub fn wake(&self) {
        self.start(String::new());
    }

    fn start(&self, webhook: String) {
        if !self.served().insert(webhook.clone()) {
            return;
        }
        let this = self.clone();
        tokio::spawn(async move {
            let object = format!("webhook {webhook} of {}", this.store.describe());
            if let Err(refusal) = this.deliver(&webhook, &object).await {
                tracing::debug!(code = refusal.code, "the notifications for {object} wait: {refusal}");
            }
            this.problems.clear(&object);
            this.served().remove(&webhook);
        });
    }

    /// Returns when the queue is empty, or another process runs the service.
    async fn deliver(&self, name: &str, object: &str) -> Result<(), Refusal> {
        let (mut backoff, mut failing_since, mut agent) = (BACKOFF, None::<Instant>, None);
        let mut blockage = Blockage::default();
        let list =
            |from| self.gateway.call_store(self.store.id, ListNotices { webhook: name.to_owned(), from });
        while self.gateway.link().catalog().appoints(&self.store) {
            let listed = list(0).await?;
            listed.queues.keys().for_each(|other| self.start(other.clone()));
            let Some(queue) = listed.queues.get(name) else { break };
            let known = self.gateway.link().catalog().webhook(name).cloned();
            let webhook =
                if known.is_some() { known } else { self.gateway.catalog().await?.webhook(name).cloned() };
            let (below, failure) = match webhook {
                Some(webhook) => {
                    let later = match failing_since.is_some_and(|since| since.elapsed() >= FAILING_AFTER) {
                        true => Some(list(blockage.next.max(queue.first + 1)).await?.notices),
                        false => None,
                    };
                    let agent = agent.get_or_insert_with(new_agent).clone();
                    let posted = tokio::task::spawn_blocking(move || {
                        blockage.post_all(&listed.notices, later.as_deref(), |notice| {
                            post(&agent, &webhook, notice)
                        })
                    });
                    let round = posted.await.map_err(|_| Refusal::new(Code::Interrupted, object))?;
                    blockage = round.blockage;
                    self.report_dropped(name, &round.dropped).await;
                    (queue.first + round.count, round.failure)
                }
                None => (queue.end, None),
            };
            if below > queue.first {
                self.gateway
                    .call_store(self.store.id, DropNotices { webhook: name.to_owned(), below })
                    .await?;
                (backoff, failing_since) = (BACKOFF, None);
                self.problems.clear(object);
            }
            if let Some(failure) = failure {
                if failing_since.get_or_insert_with(Instant::now).elapsed() >= FAILING_AFTER {
                    self.problems.set(self.store.id, object, Code::WebhookBehind, &failure);
                }
                sleep(backoff.next_delay()).await;
            }
        }
        Ok(())
    }

    /// The log has each one. An event names the first, so that a flood of them displaces few other events.
    async fn report_dropped(&self, webhook: &str, dropped: &[String]) {
        dropped.iter().for_each(|one| tracing::warn!("webhook {webhook} refuses {one}, so it is dropped"));
        let Some(first) = dropped.first() else { return };
        let event = RecordEventRequest {
            kind: "notification-dropped".to_owned(),
            object: format!("webhook {webhook}"),
            what: format!(
                "refuses some notifications and takes later ones; dropped: {}, first {first}",
                dropped.len()
            ),
            ..RecordEventRequest::default()
        };
        let _ = self.gateway.link().record_event(event).await;
    }
}

/// It follows no redirect and uses no proxy, so that only the operator chooses the addresses that nodes call.
fn new_agent() -> Agent {
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(xsan_trust::tls::ring_provider()))
        .root_certs(RootCerts::PlatformVerifier);
    let config = Agent::config_builder().tls_config(tls.build()).proxy(None).max_redirects(0);
    config.http_status_as_error(false).timeout_global(Some(POST_WAIT)).build().into()
}

fn post(agent: &Agent, webhook: &Webhook, notice: &Notice) -> Result<(), Failure> {
    let mut request = agent.post(&webhook.url).content_type("application/json");
    if !webhook.token.is_empty() {
        request = request.header("authorization", format!("Bearer {}", webhook.token));
    }
    let silent = |error| Failure { status: 0, text: format!("its server does not answer: {error}") };
    let mut reply = request.send(document(notice)).map_err(silent)?;
    let status = reply.status();
    if !status.is_success() {
        return Err(Failure { status: status.as_u16(), text: format!("its server answers {status}") });
    }
    // A body that is read frees the connection for the next request.
    let _ = reply.body_mut().read_to_vec();
    Ok(())
}

/// The event as AWS describes it. The first two fields are those that MinIO adds.
fn document(notice: &Notice) -> String {
    let Notice { event, bucket, key, .. } = notice;
    let value = notice.value.clone().unwrap_or_default();
    let time = OffsetDateTime::UNIX_EPOCH + Duration::from_millis(notice.unix_ms);
    // AWS always writes three digits of the second, and parsers rely on that.
    let layout = format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
    let mut object = json!({
        "key": urlencoding::encode(key).replace("%2F", "/").replace("%20", "+"),
        "sequencer": format!("{:016X}", notice.position),
    });
    if event.starts_with("ObjectCreated") {
        (object["size"], object["eTag"]) = (value.size_bytes.into(), value.etag.clone().into());
    }
    if !value.is_null {
        object["versionId"] = format!("{:016x}", value.id).into();
    }
    let record = json!({
        "eventVersion": "2.1",
        "eventSource": "aws:s3",
        "awsRegion": "",
        "eventTime": time.format(layout).unwrap_or_default(),
        "eventName": event,
        "userIdentity": { "principalId": notice.client_id },
        "s3": {
            "s3SchemaVersion": "1.0",
            "configurationId": notice.rule,
            "bucket": { "name": bucket, "arn": format!("arn:aws:s3:::{bucket}") },
            "object": object,
        },
    });
    json!({ "EventName": format!("s3:{event}"), "Key": format!("{bucket}/{key}"), "Records": [record] })
        .to_string()
}

#[cfg(test)]
mod tests {
    use xsan_meta_core::proto::Value;

    use super::*;

    fn message(event: &str, is_null: bool, position: u64) -> serde_json::Value {
        let value = Some(Value { id: 26, is_null, size_bytes: 5, etag: "e".into(), ..Value::default() });
        let (event, bucket, key) = (event.into(), "photos".into(), "a/b c+ä".into());
        let notice = Notice { event, bucket, key, value, position, unix_ms: 1200, ..Notice::default() };
        serde_json::from_str(&document(&notice)).unwrap()
    }

    #[test]
    fn an_event_has_the_fields_of_aws_and_minio() {
        let message = message("ObjectCreated:Put", false, 1);
        for (path, expected) in [
            ("/EventName", json!("s3:ObjectCreated:Put")),
            ("/Records/0/eventName", json!("ObjectCreated:Put")),
            ("/Records/0/eventTime", json!("1970-01-01T00:00:01.200Z")),
            ("/Records/0/s3/bucket/arn", json!("arn:aws:s3:::photos")),
            ("/Records/0/s3/object/key", json!("a/b+c%2B%C3%A4")),
            ("/Records/0/s3/object/size", json!(5)),
            ("/Records/0/s3/object/eTag", json!("e")),
            ("/Records/0/s3/object/versionId", json!("000000000000001a")),
        ] {
            assert_eq!(message.pointer(path), Some(&expected), "{path}");
        }
    }

    #[test]
    fn a_removal_without_versioning_has_only_a_key_and_a_growing_sequencer() {
        let object =
            |position| message("ObjectRemoved:Delete", true, position)["Records"][0]["s3"]["object"].take();
        let (first, second) = (object(15), object(16));
        assert_eq!(Vec::from_iter(first.as_object().unwrap().keys()), ["key", "sequencer"]);
        assert!(first["sequencer"].as_str().unwrap() < second["sequencer"].as_str().unwrap());
    }
}
