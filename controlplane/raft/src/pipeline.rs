//! Sends entries to a follower whose disk has not written the earlier ones yet.
//!
//! Used by `network`. A follower answers after its write, but applies committed entries without waiting for it.
//! With one message at a time, a slow disk would therefore keep its node on an old map. Snapshots would fail,
//! because every node must confirm their freeze in time.
//!
//! Invariants
//! - A follower that answers within `AHEAD_AFTER` gets one message at a time.
//! - Answers are reported in the order of their messages.
//! - A message may overtake another one, which Raft tolerates. Its conflict then proves nothing, so it is sent again.
//!   That does not wait for the earlier answers, because all later messages conflict too.
//! - A success is reported only when all messages that end at the same entry have succeeded.
//!   openraft takes the newest of them as the follower's last contact, and leases depend on that time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Fuse, FuturesOrdered};
use futures::{FutureExt, Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::{AppendError, AppendResult};

use super::TypeConfig;
use super::service::{Append, AppendAnswer};

/// Time without an answer after which the next message is sent. It is small beside `timing::FREEZE_MAX`.
const AHEAD_AFTER: Duration = Duration::from_millis(20);
/// No further message is sent while this many entries are unanswered. Such a follower is catching up.
const UNANSWERED_ENTRIES_MAX: usize = 64;

pub type Answer = Result<AppendAnswer, RPCError<TypeConfig>>;
pub type Progress = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// The meaning of an answer for the message that it belongs to.
pub fn progress(message: &Append, answer: Answer) -> Progress {
    let impossible = || NetworkError::new(&std::io::Error::other("a conflict before the first entry"));
    Ok(match answer? {
        AppendAnswer::Success => Ok(message.last_log_id()),
        AppendAnswer::PartialSuccess(last) => Ok(last),
        AppendAnswer::Conflict => {
            Err(AppendError::Conflict { log_id: message.prev_log_id.ok_or_else(impossible)?, hint: None })
        }
        AppendAnswer::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
    })
}

/// Sends the messages of `input`, and reports the follower's progress until the first failure.
///
/// The second argument of `send` says whether earlier messages are unanswered.
pub fn run<'s>(
    input: impl Stream<Item = Append> + Send + Unpin + 's,
    send: impl Fn(Append, bool) -> BoxFuture<'s, Answer> + Send + Sync + 's,
) -> BoxStream<'s, Progress> {
    let (unanswered, answers) = (VecDeque::new(), FuturesOrdered::new());
    let pipeline =
        Pipeline { input: input.fuse(), send: Arc::new(send), unanswered, answers, answered: Arc::default() };
    Box::pin(stream::unfold(Some(pipeline), |pipeline| async move {
        let mut pipeline = pipeline?;
        let (progress, goes_on) = pipeline.next().await?;
        Some((progress, goes_on.then_some(pipeline)))
    }))
}

struct Pipeline<'s, S, F> {
    input: Fuse<S>,
    send: Arc<F>,
    /// The messages in flight, oldest first.
    unanswered: VecDeque<Append>,
    answers: FuturesOrdered<BoxFuture<'s, Answer>>,
    /// The number of messages that have left `unanswered`.
    answered: Arc<AtomicUsize>,
}

impl<'s, S, F> Pipeline<'s, S, F>
where
    S: Stream<Item = Append> + Unpin,
    F: Fn(Append, bool) -> BoxFuture<'s, Answer> + Send + Sync + 's,
{
    /// Returns the next progress, and whether further messages may follow.
    async fn next(&mut self) -> Option<(Progress, bool)> {
        if self.unanswered.is_empty() {
            let message = self.input.next().await?;
            self.start(message);
        }
        loop {
            let answer = self.oldest_answer().await;
            let message = self.unanswered.pop_front().expect("each answer has a message");
            self.answered.fetch_add(1, Ordering::Relaxed);
            let is_success = matches!(answer, Ok(AppendAnswer::Success));
            let next_ends_here = self.unanswered.front().is_some_and(|next| next.entries.is_empty());
            if !(is_success && next_ends_here) {
                return Some((progress(&message, answer), is_success));
            }
        }
    }

    fn start(&mut self, message: Append) {
        let (send, answered) = (Arc::clone(&self.send), Arc::clone(&self.answered));
        let was_ahead = !self.unanswered.is_empty();
        let number = answered.load(Ordering::Relaxed) + self.unanswered.len();
        self.unanswered.push_back(message.clone());
        let answer = async move {
            loop {
                let may_overtake = answered.load(Ordering::Relaxed) < number;
                match send(message.clone(), was_ahead).await {
                    Ok(AppendAnswer::Conflict) if may_overtake => tokio::time::sleep(AHEAD_AFTER).await,
                    answer => return answer,
                }
            }
        };
        self.answers.push_back(answer.boxed());
    }

    /// Waits for the answer to the oldest message, and sends further messages meanwhile.
    async fn oldest_answer(&mut self) -> Answer {
        loop {
            let entries: usize = self.unanswered.iter().map(|message| message.entries.len()).sum();
            let input = &mut self.input;
            let further = async move {
                tokio::time::sleep(AHEAD_AFTER).await;
                input.next().await
            };
            let message = tokio::select! {
                biased;
                answer = self.answers.next() => return answer.expect("a message is in flight"),
                Some(message) = further, if entries < UNANSWERED_ENTRIES_MAX => message,
            };
            self.start(message);
        }
    }
}

#[cfg(test)]
mod tests;
