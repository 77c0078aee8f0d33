//! Notifications: each change adds its notices to the queues of its bucket's webhooks, in its own transaction.
//!
//! xsan-meta delivers a notice, and then drops it. So a webhook gets each one at least once, in the order of the changes.
//!
//! Invariant: a change is refused while one of its queues is full.

use std::collections::BTreeSet;

use xsan_formats::error::Code;

use super::Bucket;
use crate::error::{Fault, Stop};
use crate::keys::{self, QUEUES};
use crate::limits::NOTICES_MAX;
use crate::proto::{DropNotices, ListNotices, Notice, NoticeRule, Notices, Queue, Refusal, Value};
use crate::tables::Transaction;

/// Most notices in one reply, and most that one request drops.
const LISTED_MAX: usize = 64;
const DROPPED_MAX: u64 = 4096;

impl Bucket<'_> {
    /// The first rule of each webhook that selects this event.
    fn notice_rules(&self, key: &str, event: &str) -> Vec<&NoticeRule> {
        let mut webhooks = BTreeSet::new();
        let rules = self.record.notices.iter().flat_map(|all| &all.rules);
        let selected = rules.filter(|rule| {
            key.starts_with(&rule.prefix)
                && key.ends_with(&rule.suffix)
                && rule
                    .events
                    .iter()
                    .any(|wanted| wanted == event || wanted.ends_with(':') && event.starts_with(wanted))
        });
        selected.filter(|rule| webhooks.insert(&rule.webhook)).collect()
    }

    /// Refuses an event for which a queue has no room.
    pub(super) fn check_queues(&self, txn: &Transaction, key: &str, event: &str) -> Result<(), Stop> {
        for NoticeRule { webhook, .. } in self.notice_rules(key, event) {
            if txn
                .get::<Queue>(&keys::queue(webhook))?
                .is_some_and(|queue| queue.end - queue.first >= NOTICES_MAX)
            {
                let reason =
                    format!("{NOTICES_MAX} notifications wait for webhook {webhook}; follow xsan-cli health");
                return Err(Refusal::because(Code::WebhookBehind, self.object(), reason).into());
            }
        }
        Ok(())
    }

    pub(super) fn notify(
        &self,
        txn: &mut Transaction,
        (key, event): (&str, &str),
        value: &Value,
        client_id: &str,
    ) -> Result<(), Fault> {
        for rule in self.notice_rules(key, event) {
            // The numbers of a new queue are above those of every earlier one, so a late `DropNotices` does no harm.
            let start = txn.position() * DROPPED_MAX;
            let queue = txn.get(&keys::queue(&rule.webhook))?.unwrap_or(Queue { first: start, end: start });
            let notice = Notice {
                number: queue.end,
                event: event.to_owned(),
                rule: rule.id.clone(),
                bucket: self.record.notices.as_ref().map(|all| all.bucket.clone()).unwrap_or_default(),
                key: key.to_owned(),
                value: Some(Value { attributes: None, ..value.clone() }),
                client_id: client_id.to_owned(),
                unix_ms: self.origin.unix_ms,
                position: txn.position(),
            };
            txn.put(keys::notice(&rule.webhook, queue.end), &notice);
            txn.put(keys::queue(&rule.webhook), &Queue { end: queue.end + 1, ..queue });
        }
        Ok(())
    }
}

pub fn are_waiting(txn: &Transaction) -> Result<bool, Fault> {
    Ok(txn.first_key(QUEUES, &[])?.is_some())
}

pub fn list(txn: &Transaction, list: &ListNotices) -> Result<Notices, Fault> {
    let (mut listed, mut from) = (Notices::default(), Vec::new());
    while let Some((key, queue)) = txn.first::<Queue>(QUEUES, &from)? {
        listed.queues.insert(String::from_utf8_lossy(&key[QUEUES.len()..]).into_owned(), queue);
        from = keys::behind(&key);
    }
    let Queue { first, end } = listed.queues.get(&list.webhook).copied().unwrap_or_default();
    for number in (first.max(list.from)..end).take(LISTED_MAX) {
        listed
            .notices
            .push(txn.get(&keys::notice(&list.webhook, number))?.ok_or(Fault::Record { kind: 'e' })?);
    }
    Ok(listed)
}

pub fn drop(txn: &mut Transaction, DropNotices { webhook, below }: &DropNotices) -> Result<(), Fault> {
    let Some(queue) = txn.get::<Queue>(&keys::queue(webhook))? else { return Ok(()) };
    let first = (*below).clamp(queue.first, queue.end.min(queue.first + DROPPED_MAX));
    (queue.first..first).for_each(|number| txn.delete(keys::notice(webhook, number)));
    if first == queue.end {
        txn.delete(keys::queue(webhook))
    } else {
        txn.put(keys::queue(webhook), &Queue { first, ..queue })
    }
    Ok(())
}
