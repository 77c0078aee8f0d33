//! The lasting problems of this process. Each is logged once, and `health` shows it until it ends.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use xsan_protocol::error::Code;
use xsan_protocol::proto::MetaProblem;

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

    /// Replaces all flaws in the rules of buckets. Each has the name of its bucket.
    pub fn set_flaws<'a>(&self, flaws: impl Iterator<Item = (&'a String, String)>) {
        let mut all = self.lock();
        let known = BTreeMap::from_iter(all.extract_if(.., |_, problem| !problem.bucket.is_empty()));
        for (bucket, flaw) in flaws {
            let object = format!("bucket {bucket}");
            let message = format!("{object}: {flaw}");
            if !known.contains_key(&object) {
                tracing::warn!("{message}");
            }
            all.insert(object, MetaProblem { message, bucket: bucket.clone(), ..MetaProblem::default() });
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
