//! Passes the events and refusals of the stores to the groups and keepers that wait for them.

use xsan_formats::ids::{GroupId, StoreId};
use xsan_formats::wire::header::Opcode;

use super::context::{Context, Token};
use super::flush::FlushWaiter;
use super::group::{self, Group};
use super::{Action, Replication, Stores, frames};
use crate::store::{Record, StoreError, StoreEvent};

impl Replication {
    /// An operation of a store has ended, or the store has failed.
    pub fn on_store_event(
        &mut self,
        store: StoreId,
        event: StoreEvent,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        self.begin(stores, now_ns, out);
        if self.keepers.awaits(&event) {
            return self
                .keepers
                .on_store_event(&mut Context { shared: &mut self.shared, stores, now_ns, out }, event);
        }
        match event {
            StoreEvent::Damaged { group, key, pages } => {
                if self.is_in(group, store) {
                    self.with(group, stores, now_ns, out, |group, context| {
                        group.on_destage_damaged(context, key, pages);
                    });
                }
            }
            StoreEvent::Durable { group, seq } => {
                if self.is_in(group, store) {
                    self.with(group, stores, now_ns, out, |group, context| group.on_durable(context, seq));
                } else {
                    self.with_replica(store, group, stores, now_ns, out, |replica, context| {
                        replica.on_durable(context, seq);
                    });
                }
            }
            StoreEvent::Reset { group } => {
                if self.is_in(group, store) {
                    self.with(group, stores, now_ns, out, |group, context| group.on_reset(context));
                } else {
                    self.with_replica(store, group, stores, now_ns, out, |replica, _| replica.on_reset());
                }
            }
            StoreEvent::Pushed { token } => {
                let mut context = Context { shared: &mut self.shared, stores, now_ns, out };
                group::answer_push(&mut context, token, None);
            }
            StoreEvent::Flushed { token } => self.on_flushed(store, token, stores, now_ns, out),
            StoreEvent::ReadDone { token, result } => match self.shared.take_token(token) {
                Some(Token::Read(job)) => {
                    let context = &mut Context { shared: &mut self.shared, stores, now_ns, out };
                    self.cold.on_read_done(&mut self.groups, context, job, result);
                }
                Some(other) => self.shared.put_back_token(token, other),
                None => {}
            },
            StoreEvent::ReadCold { token, result, stubs } => {
                if let Some(Token::Read(job)) = self.shared.take_token(token) {
                    let context = &mut Context { shared: &mut self.shared, stores, now_ns, out };
                    self.cold.on_read_cold(&mut self.groups, context, job, result, &stubs);
                }
            }
            StoreEvent::Repaired { pages, .. } => {
                tracing::info!(%store, ?pages, "damaged pages are repaired")
            }
            StoreEvent::Failed => {
                tracing::error!(%store, "the store has failed: its groups go on without it");
                self.stop_using(store);
            }
        }
    }

    /// A store has failed, or is closed.
    pub fn stop_using(&mut self, store: StoreId) {
        self.shared.stores.insert(store, true);
        self.keepers.stop_using(store);
        self.recovered.retain(|(of, _), _| *of != store);
        self.leftovers.retain(|(of, _), _| *of != store);
        for group in self.groups.values_mut() {
            if let Group::Follower(follower) = group {
                follower.drop_failed(&self.shared);
            }
        }
    }

    /// Whether the group's replica on this shard is in `store`.
    pub(super) fn is_in(&self, group: GroupId, store: StoreId) -> bool {
        self.groups.get(&group).is_some_and(|group| group.replica().store == store)
    }

    fn on_flushed(
        &mut self,
        store: StoreId,
        token: u64,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        match self.shared.take_token(token) {
            Some(Token::Flush(of)) if of == store => {}
            Some(other) => return self.shared.put_back_token(token, other),
            None => return,
        }
        let released = Context { shared: &mut self.shared, stores, now_ns, out }.flushed(store, token);
        for waiter in released {
            match waiter {
                FlushWaiter::Replica { group, ticket } => {
                    self.with_replica(store, group, stores, now_ns, out, |replica, context| {
                        replica.on_stable(context, ticket);
                    });
                    self.with(group, stores, now_ns, out, |group, context| group.on_confirmed(context));
                }
                FlushWaiter::Member { group, epoch, to, request_id } => {
                    let frame = frames::numbered(Opcode::MemberFlushReply, group, epoch, request_id);
                    out.push(Action::Send { to, frame });
                }
                FlushWaiter::Round { group, round } => {
                    let own = self.shared.node;
                    self.with_primary(group, stores, now_ns, out, |primary, context| {
                        primary.on_round_flushed(context, own, round, true);
                    });
                }
            }
        }
    }

    /// The store refused a record. The next tick offers entries again; meanwhile the primary sees a slow member.
    pub fn on_append_refused(
        &mut self,
        store: StoreId,
        record: Record,
        error: StoreError,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        self.begin(stores, now_ns, out);
        // `health` reports full and failed stores. A journal that waits for destage is normal.
        tracing::debug!(%store, %error, "the store refuses a record");
        match record {
            Record::Entry(entry) => {
                self.with_replica(store, entry.group, stores, now_ns, out, |replica, context| {
                    replica.on_refused(context, entry.version.seq);
                });
            }
            Record::Reset { group, .. } => {
                self.with_replica(store, group, stores, now_ns, out, |replica, context| {
                    replica.on_reset_refused(context);
                });
            }
            Record::Push { token, .. } => {
                let mut context = Context { shared: &mut self.shared, stores, now_ns, out };
                group::answer_push(&mut context, token, Some(error.code()));
                self.keepers.on_pushed(&mut context, token, Some(error.code()));
            }
        }
    }
}
