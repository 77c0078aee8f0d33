//! The option `--wait` of commands that answer a question: they ask again until the answer is yes.

use std::io::{IsTerminal, stderr};
use std::time::{Duration, Instant};

use xsan_common::logging::output::note;
use xsan_common::process::exit;

use super::values::interval;
use crate::failure::{Failure, Shown};

const PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, clap::Args)]
pub struct WaitOption {
    /// Ask again until the exit code is 0, for at most this time. Then show the last answer [default time: 10min]
    #[arg(long, value_name = "TIME", value_parser = interval, num_args = 0..=1, default_missing_value = "10min")]
    wait: Option<Duration>,
}

impl WaitOption {
    /// Also waits for a cluster that does not answer, because its nodes may be starting.
    pub async fn until_done(&self, ask: impl AsyncFn() -> Result<Shown, Failure>) -> Result<Shown, Failure> {
        let (started, mut owes_note) = (Instant::now(), stderr().is_terminal());
        loop {
            let answer = ask().await;
            let may_change = match &answer {
                Ok(shown) => shown.exit_code != exit::DONE,
                Err(failure) => matches!(failure.exit_code(), exit::UNREACHABLE | exit::NO_ANSWER),
            };
            if !may_change || self.wait.is_none_or(|wait| started.elapsed() >= wait) {
                return answer;
            }
            if std::mem::take(&mut owes_note) {
                note("note: waiting; without --wait, the command shows why");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
