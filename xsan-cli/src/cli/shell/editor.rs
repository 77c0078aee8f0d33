//! The shell's line editor: history, and completion of commands, volumes and keys.

use std::path::PathBuf;
use std::time::Duration;

use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::history::DefaultHistory;
use rustyline::{CompletionType, Config, Context};
use tokio::runtime::Handle;
use tokio::task::block_in_place;
use tokio::time::timeout;
use xsan_client::{Bucket, ControlClient};
use xsan_common::logging::output::note;

use super::command::FORMS;
use super::words;
use crate::failure::Failure;

/// The file of the history, in the home directory.
const HISTORY_FILE: &str = ".xsan_history";
const HISTORY_LINES_MAX: usize = 1000;
/// How long Tab waits for names from the cluster.
const NAMES_WAIT: Duration = Duration::from_secs(2);

pub struct Editor {
    editor: rustyline::Editor<Names, DefaultHistory>,
    history: Option<PathBuf>,
}

fn failed(error: ReadlineError) -> Failure {
    Failure::System(std::io::Error::other(error))
}

impl Editor {
    pub fn new(client: ControlClient, bucket: Bucket) -> Result<Self, Failure> {
        let config = Config::builder().completion_type(CompletionType::List).history_ignore_space(true);
        let config = config.max_history_size(HISTORY_LINES_MAX).map_err(failed)?.build();
        let mut editor = rustyline::Editor::with_config(config).map_err(failed)?;
        editor.set_helper(Some(Names { client, bucket }));
        let history = std::env::home_dir().map(|home| home.join(HISTORY_FILE));
        if let Some(file) = &history {
            // The first shell has no file yet. `read_line` reports other problems.
            let _ = editor.load_history(file);
        }
        Ok(Self { editor, history })
    }

    /// Returns the next line, or `None` at the end of the input. Ctrl-C gives an empty line.
    pub fn read_line(&mut self) -> Result<Option<String>, Failure> {
        let line = match self.editor.readline("xsan> ") {
            Err(ReadlineError::Eof) => return Ok(None),
            Err(ReadlineError::Interrupted) => String::new(),
            line => line.map_err(failed)?,
        };
        if self.editor.add_history_entry(&line).map_err(failed)?
            && let Some(file) = &self.history
            && let Err(error) = self.editor.append_history(file)
        {
            note(format_args!("note: the history is not saved in {}: {error}", file.display()));
            self.history = None;
        }
        Ok(Some(line))
    }
}

/// Completes words.
struct Names {
    client: ControlClient,
    bucket: Bucket,
}

/// Returns the words of the forms that may follow `before`. Those in capitals stand for arguments.
fn following(before: &[Vec<u8>]) -> Vec<&'static str> {
    let fits = |typed: &[u8], word: &str| word.contains(char::is_uppercase) || word.as_bytes() == typed;
    let next = |(form, _): &(&'static str, &str)| {
        let mut words = form.split(' ');
        before.iter().all(|typed| words.next().is_some_and(|word| fits(typed, word))).then(|| words.next())?
    };
    let mut words: Vec<_> = FORMS.iter().filter_map(next).collect();
    words.dedup();
    words
}

impl Names {
    /// Returns the texts that a word of a form stands for. Those without `start` may be missing.
    async fn texts(&self, word: &str, start: &str) -> Vec<String> {
        match word {
            "KEY" | "[PREFIX]" => {
                let page = self.bucket.list(start, "", 0).await.unwrap_or_default();
                page.objects.into_iter().map(|info| info.key).collect()
            }
            "VOLUME" => {
                let volumes = self.client.list_volumes_with_prefix(start).await.unwrap_or_default();
                volumes.into_iter().filter_map(|status| Some(status.volume?.name)).collect()
            }
            _ if word.contains(char::is_uppercase) => Vec::new(),
            _ => vec![word.to_owned()],
        }
    }
}

impl Completer for Names {
    type Candidate = String;

    fn complete(&self, line: &str, position: usize, _: &Context) -> rustyline::Result<(usize, Vec<String>)> {
        let line = &line[..position];
        let blank = line.rmatch_indices(' ').map(|(at, _)| at).find(|at| !line[..*at].ends_with('\\'));
        let begin = blank.map_or(0, |at| at + 1);
        // The added word keeps the present command in the list while it is still empty.
        let before =
            words::split(format!("{} _", &line[..begin]).as_bytes()).ok().and_then(|mut all| all.pop());
        let (Some(before), Ok(typed)) = (before, words::split(&line.as_bytes()[begin..])) else {
            return Ok((begin, Vec::new()));
        };
        let start = String::from_utf8_lossy(&typed.concat().concat()).into_owned();
        let mut texts = Vec::new();
        for word in following(&before[..before.len() - 1]) {
            let asked = async { timeout(NAMES_WAIT, self.texts(word, &start)).await.unwrap_or_default() };
            texts.extend(block_in_place(|| Handle::current().block_on(asked)));
        }
        let fitting = texts.iter().filter(|text| text.starts_with(&start));
        Ok((begin, fitting.map(|text| format!("{} ", words::quote(text))).collect()))
    }
}

impl rustyline::hint::Hinter for Names {
    type Hint = String;
}

impl rustyline::highlight::Highlighter for Names {}
impl rustyline::validate::Validator for Names {}
impl rustyline::Helper for Names {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forms_say_which_word_follows() {
        let after = |line: &str| following(&line.split_whitespace().map(Vec::from).collect::<Vec<_>>());
        assert_eq!(after("device"), ["create", "list", "delete"]);
        assert_eq!(after("volume read"), ["VOLUME"]);
        assert_eq!(after("").iter().filter(|word| **word == "volume").count(), 1);
        assert!(after("status").is_empty());
    }
}
