//! The problems of this node's own tasks, which `health` reports until the task clears them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use xsan_protocol::health::Check;
use xsan_protocol::proto::HostFinding;

/// Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct Problems(Arc<Mutex<BTreeMap<(Check, &'static str), String>>>);

impl Problems {
    /// Sets or clears the problem of one object. A new one is logged.
    pub fn set(&self, check: Check, object: &'static str, message: Option<String>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match message {
            None => drop(all.remove(&(check, object))),
            Some(message) if all.insert((check, object), message.clone()).is_none() => {
                tracing::warn!("{object}: {message}");
            }
            Some(_) => {}
        }
    }

    /// The present problems.
    pub fn findings(&self) -> Vec<HostFinding> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let finding = |((check, object), message): (&(Check, &str), &String)| HostFinding {
            code: check.code().to_owned(),
            object: (*object).to_owned(),
            message: message.clone(),
            error: 0,
        };
        all.iter().map(finding).collect()
    }
}
