//! One round of posts to a webhook. It finds the notices that the webhook will never take, so that they block no others.
//!
//! An answer does not show whether the notice or the server is at fault. So a later notice is tried.
//!
//! Invariant: a notice is dropped only if it is refused both before and after the webhook has taken a later one.

use xsan_meta_core::proto::Notice;

/// Why a webhook has not taken a notice.
pub struct Failure {
    /// 0: it has not answered.
    pub status: u16,
    pub text: String,
}

/// How often the webhook must take a later notice in between. `None`: the status is never about one notice.
const fn proofs_needed(status: u16) -> Option<u32> {
    match status {
        401 | 404 | 405 | 408 | 429 => None,
        400..500 => Some(1),
        // One broken server behind a balancer gives this at random.
        500 => Some(8),
        _ => None,
    }
}

/// A notice is dropped only after this many refusals in a row. Servers behind a balancer take turns.
const ATTEMPTS: usize = 5;

/// The knowledge about refused notices at the front of a queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct Blockage {
    /// All notices below this number were refused.
    pub next: u64,
    /// How often the notice `next` was taken since.
    proofs: u32,
}

#[derive(Default)]
pub struct Round {
    /// The notices that were taken or dropped.
    pub count: u64,
    pub dropped: Vec<String>,
    pub failure: Option<String>,
    pub blockage: Blockage,
}

impl Blockage {
    /// Posts `notices` until one fails. If that is the first, it tries `later`, which begin at `next`.
    pub fn post_all(
        self,
        notices: &[Notice],
        later: Option<&[Notice]>,
        mut post: impl FnMut(&Notice) -> Result<(), Failure>,
    ) -> Round {
        let mut round = Round { blockage: self, ..Round::default() };
        for notice in notices {
            let known = round.blockage;
            let is_proven = |failure: &Failure| {
                notice.number < known.next
                    && proofs_needed(failure.status).is_some_and(|needed| known.proofs >= needed)
            };
            let mut answer = post(notice);
            for _ in 1..ATTEMPTS {
                answer =
                    answer.or_else(|failure| if is_proven(&failure) { post(notice) } else { Err(failure) });
            }
            match answer {
                Ok(()) => round.blockage = Self::default(),
                Err(failure) if is_proven(&failure) => {
                    let Notice { event, bucket, key, .. } = notice;
                    round.dropped.push(format!("{event} of {bucket}/{key:?} with {}", failure.status));
                }
                Err(failure) => {
                    if let Some(later) =
                        later.filter(|_| round.count == 0 && proofs_needed(failure.status).is_some())
                    {
                        round.blockage.try_later(notice.number, later, &mut post);
                    }
                    round.failure = Some(failure.text);
                    break;
                }
            }
            round.count += 1;
        }
        round
    }

    fn try_later(
        &mut self,
        front: u64,
        later: &[Notice],
        post: &mut impl FnMut(&Notice) -> Result<(), Failure>,
    ) {
        if self.next <= front {
            *self = Self { next: front + 1, proofs: 0 };
        }
        // A service of release 0.4.0 always lists from the front.
        let later = &later[later.partition_point(|notice| notice.number < self.next)..];
        if later.is_empty() {
            // The webhook may take some of them by now.
            *self = Self::default();
        }
        for notice in later {
            match post(notice) {
                Ok(()) => return self.proofs += 1,
                Err(failure) if proofs_needed(failure.status).is_some() => {
                    *self = Self { next: notice.number + 1, proofs: 0 }
                }
                Err(_) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the numbers that the webhook has taken, and how many were dropped. `answer` also gets the count of posts.
    fn deliver(count: u64, answer: impl Fn(u64, u32) -> u16) -> (Vec<u64>, usize) {
        let queue = Vec::from_iter((0..count).map(|number| Notice { number, ..Notice::default() }));
        let from = |number: u64| &queue[number.min(count) as usize..(number + 64).min(count) as usize];
        let (mut blockage, mut first, mut taken, mut dropped, mut posts) =
            (Blockage::default(), 0, Vec::new(), 0, 0);
        for _ in 0..50 {
            let round = blockage.post_all(from(first), Some(from(blockage.next.max(first + 1))), |notice| {
                posts += 1;
                match answer(notice.number, posts) {
                    200 => {
                        taken.push(notice.number);
                        Ok(())
                    }
                    status => Err(Failure { status, text: String::new() }),
                }
            });
            (blockage, first, dropped) = (round.blockage, first + round.count, dropped + round.dropped.len());
        }
        taken.dedup();
        (taken, dropped)
    }

    /// Regression: one such notice blocked all later ones for good.
    #[test]
    fn notices_that_are_always_refused_are_dropped() {
        for status in [400, 500] {
            assert_eq!(deliver(4, |number, _| if number == 1 { status } else { 200 }), (vec![0, 2, 3], 1));
            assert_eq!(deliver(201, |number, _| if number < 200 { status } else { 200 }), (vec![200], 200));
        }
    }

    #[test]
    fn other_statuses_and_an_outage_before_do_not_keep_the_queue_blocked() {
        assert_eq!(deliver(3, |number, _| [400, 500, 200][number as usize]), (vec![2], 2));
        assert_eq!(
            deliver(3, |number, posts| if number == 0 || posts < 9 { 400 } else { 200 }),
            (vec![1, 2], 1)
        );
    }

    #[test]
    fn a_broken_server_beside_a_good_one_loses_no_notice() {
        for (status, broken) in [(403, 0), (403, 1), (500, 0), (500, 1)] {
            let (taken, dropped) = deliver(3, |_, posts| if posts % 2 == broken { status } else { 200 });
            assert!(dropped == 0 && (0..3).all(|number| taken.contains(&number)), "{taken:?}");
        }
    }

    #[test]
    fn nothing_is_dropped_for_a_fault_of_the_server() {
        for status in [0, 400, 401, 500, 503] {
            assert_eq!(deliver(3, |_, _| status), (vec![], 0));
            for end in 1..20 {
                let (taken, dropped) = deliver(3, |_, posts| if posts < end { status } else { 200 });
                assert!(dropped == 0 && taken.ends_with(&[0, 1, 2]), "{status} until {end}: {taken:?}");
            }
        }
        assert_eq!(deliver(3, |number, _| if number == 0 { 503 } else { 200 }), (vec![], 0));
    }
}
