//! The nodes that have asked this one to join without a token. They are only in memory, since strangers cause them.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use xsan_protocol::proto::Applicant;

/// An applicant asks again every second.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const APPLICANTS_MAX: usize = 256;
/// So that one host cannot hide the others.
const APPLICANTS_PER_ADDRESS_MAX: usize = 16;

/// Clones share the list.
#[derive(Clone, Default)]
pub struct Applicants(Arc<Mutex<Vec<(Applicant, Instant)>>>);

impl Applicants {
    /// Notes a request. Returns whether the applicant is new.
    pub fn on_request(&self, new: Applicant) -> bool {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|(_, asked)| asked.elapsed() < SILENCE_MAX);
        if let Some((_, asked)) = all.iter_mut().find(|(known, _)| *known == new) {
            *asked = Instant::now();
            return false;
        }
        let neighbours = all.iter().filter(|(known, _)| known.address == new.address).count();
        if all.len() < APPLICANTS_MAX && neighbours < APPLICANTS_PER_ADDRESS_MAX {
            all.push((new, Instant::now()));
        }
        true
    }

    pub fn list(&self) -> Vec<Applicant> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter().filter(|(_, asked)| asked.elapsed() < SILENCE_MAX).map(|(one, _)| one.clone()).collect()
    }
}
