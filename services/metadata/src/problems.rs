//! The lasting problems of this process. Each is logged once, and `health` shows it until it ends.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use xsan_protocol::error::Code;
use xsan_protocol::proto::MetaProblem;

/// Begins the keys of `set_flaws`.
const FLAW: &str = "flaw ";

/// The problems by their object. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Problems(Arc<Mutex<BTreeMap<String, MetaProblem>>>);

impl Problems {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, MetaProblem>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `store`: the one whose service cannot run or whose notifications wait, or 0.
    pub fn set(&self, store: u64, object: &str, code: Code, problem: &str) {
        let message = format!("{object}: {problem}");
        let new = MetaProblem { store, code: code.number().into(), message, bucket: String::new() };
        if self.lock().insert(object.to_owned(), new.clone()).as_ref() != Some(&new) {
            tracing::error!(code = new.code, "{}", new.message);
        }
    }

    /// Replaces all flaws of buckets and file systems.
    pub fn set_flaws(&self, flaws: Vec<MetaProblem>) {
        let mut all = self.lock();
        let known = BTreeMap::from_iter(all.extract_if(.., |key, _| key.starts_with(FLAW)));
        for flaw in flaws {
            let key = format!("{FLAW}{} {} {}", flaw.code, flaw.store, flaw.bucket);
            if !known.contains_key(&key) {
                tracing::warn!("{}", flaw.message);
            }
            all.insert(key, flaw);
        }
    }

    pub fn clear(&self, object: &str) {
        self.lock().remove(object);
    }

    /// Drops the problems of removed stores.
    pub fn retain(&self, exists: impl Fn(u64) -> bool) {
        self.lock().retain(|_, problem| problem.store == 0 || exists(problem.store));
    }

    pub fn all(&self) -> Vec<MetaProblem> {
        self.lock().values().cloned().collect()
    }
}
