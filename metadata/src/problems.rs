//! The lasting problems of this process. Each is logged once, and `health` shows it until it ends.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use xsan_protocol::error::Code;

/// The problems by their object. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Problems(Arc<Mutex<BTreeMap<String, String>>>);

impl Problems {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set(&self, object: &str, code: Code, problem: &str) {
        let line = format!("{object}: {problem}");
        if self.lock().insert(object.to_owned(), line.clone()).as_ref() != Some(&line) {
            tracing::error!(code = code.number(), "{line}");
        }
    }

    pub fn clear(&self, object: &str) {
        self.lock().remove(object);
    }

    pub fn all(&self) -> Vec<String> {
        self.lock().values().cloned().collect()
    }
}
