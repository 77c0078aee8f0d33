//! Tests of the pipeline with a follower whose answers the test decides.

use futures::FutureExt;
use openraft::EntryPayload;
use tokio::sync::{mpsc, oneshot};

use super::*;
use crate::{Entry, LogId, Vote};

fn log_id(index: u64) -> LogId {
    LogId::new_term_index(1, index)
}

/// A message with the entries behind `previous`, up to `last`.
fn message(previous: u64, last: u64) -> Append {
    let entry = |index| Entry { log_id: log_id(index), payload: EntryPayload::Blank };
    let entries = (previous + 1..=last).map(entry).collect();
    Append { vote: Vote::new(1, 1), prev_log_id: Some(log_id(previous)), entries, leader_commit: None }
}

struct Follower {
    arrived: mpsc::UnboundedReceiver<oneshot::Sender<AppendAnswer>>,
    progress: BoxStream<'static, Progress>,
}

impl Follower {
    fn of(messages: Vec<Append>) -> Self {
        let (arrive, arrived) = mpsc::unbounded_channel();
        let progress = run(stream::iter(messages), move |_, _| {
            let (answer, answered) = oneshot::channel();
            arrive.send(answer).expect("the follower runs");
            answered.map(|answer| Ok(answer.expect("the test answers"))).boxed()
        });
        Self { arrived, progress }
    }

    /// Waits for the next message. No progress may be reported before it.
    async fn receive(&mut self) -> oneshot::Sender<AppendAnswer> {
        tokio::select! {
            progress = self.progress.next() => panic!("unexpected progress: {progress:?}"),
            () = tokio::time::sleep(Duration::from_secs(30)) => panic!("no message arrives"),
            answer = self.arrived.recv() => answer.expect("the pipeline runs"),
        }
    }

    async fn matches_until(&mut self, index: u64) {
        let progress = self.progress.next().await;
        assert!(matches!(progress, Some(Ok(Ok(Some(last)))) if last == log_id(index)), "{progress:?}");
    }
}

/// The second attempt waited for the follower's disk, and snapshots failed meanwhile.
#[tokio::test]
async fn a_message_that_overtakes_another_is_sent_again_before_that_is_answered() {
    let mut follower = Follower::of(vec![message(1, 2), message(2, 3)]);
    let (first, second) = (follower.receive().await, follower.receive().await);
    second.send(AppendAnswer::Conflict).expect("it waits");
    follower.receive().await.send(AppendAnswer::Success).expect("it waits");
    first.send(AppendAnswer::Success).expect("it waits");
    follower.matches_until(2).await;
    follower.matches_until(3).await;
}

#[tokio::test]
async fn a_conflict_counts_if_its_message_was_sent_after_the_earlier_answers() {
    let mut follower = Follower::of(vec![message(1, 2), message(2, 3)]);
    let (first, second) = (follower.receive().await, follower.receive().await);
    first.send(AppendAnswer::Success).expect("it waits");
    follower.matches_until(2).await;
    second.send(AppendAnswer::Conflict).expect("it waits");
    follower.receive().await.send(AppendAnswer::Conflict).expect("it waits");
    assert!(matches!(follower.progress.next().await, Some(Ok(Err(_)))));
    assert!(follower.progress.next().await.is_none());
}

#[tokio::test]
async fn an_answer_does_not_count_for_a_later_message_without_entries() {
    let mut follower = Follower::of(vec![message(1, 2), message(2, 2)]);
    let (first, second) = (follower.receive().await, follower.receive().await);
    first.send(AppendAnswer::Success).expect("it waits");
    assert!(follower.progress.next().now_or_never().is_none(), "the second message is unanswered");
    second.send(AppendAnswer::Success).expect("it waits");
    follower.matches_until(2).await;
}
