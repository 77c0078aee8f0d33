//! The clients: they choose operations, send them through any gateway, and record the results in the history.
//!
//! Some changes have a request id, as in the SDK. Their client repeats them through another gateway.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use xsan_meta_core::limits::{INLINE_BYTES_MAX, LARGE_BYTES, PART_BYTES_MIN};
use xsan_meta_core::proto::list::Kind;
use xsan_meta_core::proto::{Condition, Deletion, Entry, List, Page, Rule, Seen};
use xsan_protocol::error::Code;

use super::Run;
use super::calls::{self, Answer};
use super::history::Record;
use super::model::{Outcome, Replaced, Step};
use super::operation::{
    Bucket, KEYS, OPERATIONS, Operation, Shape, Token, UNNAMED, Work, token_of, tokens_of,
};
use crate::Event;
use crate::world::{NODES, World};

/// Most attempts of a change that has a request id.
const ATTEMPTS_MAX: usize = 3;

/// The knowledge that clients have of a key.
#[derive(Default)]
struct Known {
    /// From some recent results. They may be outdated.
    entries: Vec<Entry>,
    /// The token and the id of each version that may still exist.
    versions: Vec<(Token, u64)>,
}

pub struct Workload {
    world: Rc<World>,
    run: Rc<Run>,
    /// Each operation that a gateway is carrying out has a clone.
    open: Rc<()>,
    last_token: Cell<Token>,
    known: RefCell<BTreeMap<(Bucket, &'static str), Known>>,
}

impl Workload {
    pub fn new(world: &Rc<World>, run: &Rc<Run>) -> Self {
        let (world, run) = (Rc::clone(world), Rc::clone(run));
        Self { world, run, open: Rc::default(), last_token: Cell::new(0), known: RefCell::default() }
    }

    pub fn is_done(&self) -> bool {
        self.last_token.get() >= OPERATIONS
    }

    pub fn has_open_operations(&self) -> bool {
        Rc::strong_count(&self.open) > 1
    }

    /// Runs one client until the faults end.
    pub async fn run_client(&self) {
        while !self.world.is_calm.get() && !self.is_done() {
            let (operation, step) = self.choose();
            self.perform(operation, step).await;
            sleep(self.world.random.up_to(self.run.plan.think)).await;
        }
    }

    fn choose(&self) -> (Operation, Step) {
        let random = &self.world.random;
        let (bucket, key, token) = (random.pick(&Bucket::ALL), random.pick(&KEYS), self.last_token.get() + 1);
        self.last_token.set(token);
        let mut known = self.known.borrow_mut();
        let known = known.entry((bucket, key)).or_default();
        let entry = if known.entries.is_empty() { Entry::default() } else { random.pick(&known.entries) };
        let (seen, replaced) = self.choose_seen(&entry);
        let mut rule =
            Rule { seen, request: if random.one_in(2) { token } else { token | UNNAMED }, ..Rule::default() };
        let deletion =
            |version, rule| Work::Delete(token, Deletion { key: key.to_owned(), version, rule: Some(rule) });
        let (work, step) = match random.below(20) {
            0..8 => {
                let expected = random
                    .one_in(3)
                    .then(|| entry.siblings.first().map(token_of).filter(|_| !random.one_in(3)));
                rule.condition = expected.map(|expected| match expected {
                    Some(token) => Condition { if_match: vec![token.to_string()], ..Condition::default() },
                    None => Condition { if_none_match: vec!["*".to_owned()], ..Condition::default() },
                });
                let shape = self.choose_shape();
                self.run.shapes.borrow_mut().insert(token, shape.clone());
                (Work::Put(token, shape, rule), Step::Put { token, expected, replaced })
            }
            8..10 => (deletion(None, rule), Step::Delete { token, replaced }),
            10..14 if !known.versions.is_empty() => {
                let (named, id) =
                    known.versions.swap_remove(random.below(known.versions.len() as u64) as usize);
                (deletion(Some(id), rule), Step::DeleteVersion(named))
            }
            18..20 => {
                let after_key = random.pick(&["", "", "a", "a/", "a/b"]).to_owned();
                let list = List { after_key, limit: random.pick(&[1, 2, 1000]), ..List::default() };
                if bucket == Bucket::Versioned && random.one_in(2) {
                    (
                        Work::List(List { kind: Kind::Versions.into(), limit: 1000, ..list }),
                        Step::ReadVersions,
                    )
                } else {
                    (Work::List(list), Step::Read)
                }
            }
            _ => (Work::Get, Step::Read),
        };
        (Operation { bucket, key, work }, step)
    }

    /// A version replaces exactly those values that the client has seen with it.
    fn choose_seen(&self, entry: &Entry) -> (Option<Seen>, Replaced) {
        match self.world.random.below(5) {
            0 => (None, None),
            1 => (Some(Seen::default()), Some(Vec::new())),
            2 if !entry.siblings.is_empty() => {
                let sibling = self.world.random.pick(&entry.siblings);
                (Some(entry.version_of(&sibling)), Some(vec![token_of(&sibling)]))
            }
            _ => (Some(entry.version()), Some(tokens_of(Some(entry)))),
        }
    }

    fn choose_shape(&self) -> Shape {
        let (random, inline) = (&self.world.random, INLINE_BYTES_MAX as u64);
        let size_bytes = match random.below(12) {
            0 => random.pick(&[0, 1, inline + 1]),
            1..5 => inline - random.below(200),
            5 => LARGE_BYTES + random.below(LARGE_BYTES),
            _ => inline + 1 + random.below(80 << 10),
        };
        match random.below(16) {
            0 => Shape { parts: vec![PART_BYTES_MIN + random.below(2), size_bytes], is_upload: true },
            choice => Shape { parts: vec![size_bytes], is_upload: choice == 1 },
        }
    }

    /// Sends an operation through a random gateway. It goes on there if the client gives up.
    async fn attempt(&self, operation: Operation) -> Result<Answer, Code> {
        let (world, run, open) = (Rc::clone(&self.world), Rc::clone(&self.run), Rc::clone(&self.open));
        let node = world.meta(world.random.below(NODES as u64) as usize);
        world.trace(format_args!("node {}: {operation:?}", node.index));
        run.on_used(node.index);
        // The connection breaks when the gateway is killed.
        let (connection, result) = oneshot::channel();
        node.process.clone().spawn(async move {
            node.process.running().await;
            let result = calls::carry_out(&world, &run, &node, operation).await;
            node.process.running().await;
            drop((connection.send(result.map_err(|refusal| refusal.reason())), open));
        });
        timeout(self.run.plan.client_wait, result)
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or(Err(Code::Timeout))
    }

    /// Carries out an operation and records it. Returns whether the client has got its result.
    pub async fn perform(&self, operation: Operation, step: Step) -> bool {
        let (world, history) = (&self.world, &self.run.history);
        let start = history.borrow_mut().step();
        let (token, request) = match &operation.work {
            Work::Put(token, _, rule) => (Some(*token), rule.request),
            Work::Delete(token, deletion) => {
                (Some(*token), deletion.rule.as_ref().map_or(0, |rule| rule.request))
            }
            Work::Get | Work::List(_) => (None, UNNAMED),
        };
        let mut result = self.attempt(operation.clone()).await;
        // An earlier attempt may still act after a later one was refused.
        let is_in_doubt = matches!(result, Err(Code::Timeout));
        for _ in 1..ATTEMPTS_MAX {
            if request & UNNAMED == 0 && result.as_ref().is_err_and(calls::is_outage) && is_in_doubt {
                world.count(Event::Repeated);
                result = self.attempt(operation.clone()).await;
            }
        }
        let Operation { bucket, key, work } = operation;
        let outcomes = match (result, token) {
            (Ok(Answer::Page(page)), _) => listed(&work, &page),
            (Ok(answer), _) => vec![(key, self.learn(bucket, key, token, answer))],
            (Err(_), Some(_)) if is_in_doubt => {
                world.count(Event::InDoubt);
                let record = Record { span: start..=u64::MAX, step, outcome: None };
                history.borrow_mut().add(bucket, key, token, record);
                return false;
            }
            (Err(Code::ObjectNotFound), None) => vec![(key, Outcome::Values(Vec::new()))],
            (Err(code @ (Code::ObjectNotFound | Code::ConditionFailed)), _) => {
                vec![(key, Outcome::Refused(code))]
            }
            (Err(Code::StorageFull | Code::Interrupted), _) => return false,
            (Err(code), _) if calls::is_outage(&code) => return false,
            (Err(code), _) => panic!("{work:?} fails with {code:?}"),
        };
        world.count(Event::Answered);
        let end = history.borrow_mut().step();
        for (key, outcome) in outcomes {
            let record = Record { span: start..=end, step: step.clone(), outcome: Some(outcome) };
            world.trace(format_args!("{bucket:?} {key}: {record:?}"));
            history.borrow_mut().add(bucket, key, token, record);
        }
        true
    }

    /// Keeps the parts of an answer that later operations can name, and returns it in the model's terms.
    fn learn(&self, bucket: Bucket, key: &'static str, token: Option<Token>, answer: Answer) -> Outcome {
        let mut known = self.known.borrow_mut();
        let known = known.entry((bucket, key)).or_default();
        let is_versioned = bucket == Bucket::Versioned;
        let (value, entry) = match answer {
            Answer::Stored(stored) => (stored.value, stored.entry),
            Answer::Found(found) => (found.value, found.entry),
            Answer::Deleted(outcome) => {
                known.versions.extend(token.zip(outcome.marker.as_ref().map(|marker| marker.id)));
                return Outcome::of_deletion(&outcome);
            }
            Answer::Page(_) => unreachable!("a page has several keys"),
        };
        let tokens = tokens_of(entry.as_ref());
        let value = value.filter(|value| !value.is_delete_marker);
        assert_eq!(
            value.as_ref().map(token_of),
            tokens.first().copied(),
            "the value is not the newest sibling"
        );
        known.versions.extend(token.zip(value.map(|value| value.id)).filter(|_| is_versioned));
        known.entries.truncate(1);
        known.entries.insert(0, entry.unwrap_or_default());
        Outcome::Values(tokens)
    }
}

/// A page counts as one read of each key in its range, also of those that it does not have.
fn listed(work: &Work, page: &Page) -> Vec<(&'static str, Outcome)> {
    let Work::List(list) = work else { unreachable!("only a listing returns a page") };
    let is_covered =
        |key: &&str| *key > list.after_key.as_str() && (!page.is_truncated || *key <= page.last_key.as_str());
    let keys: Vec<&'static str> = KEYS.into_iter().filter(is_covered).collect();
    let count = page.items.len() as u32;
    assert!(
        count == list.limit || count < list.limit && !page.is_truncated,
        "{list:?} returns {count} items"
    );
    assert!(page.items.is_sorted_by_key(|item| &item.key), "{list:?} returns keys out of order");
    assert!(page.items.iter().all(|item| keys.contains(&item.key.as_str())), "{list:?} leaves its range");
    let tokens = |key: &str| {
        let items = page.items.iter().filter(|item| item.key == key);
        items
            .flat_map(|item| {
                tokens_of(item.entry.as_ref()).into_iter().chain(item.value.as_ref().map(token_of))
            })
            .collect()
    };
    keys.iter().map(|key| (*key, Outcome::Values(tokens(key)))).collect()
}
