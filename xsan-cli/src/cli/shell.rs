//! `xsan-cli shell`: reads lines from a terminal or a pipe, and runs them.
//!
//! `words` splits a line, `command` parses the words, `session` runs the command, and `editor` serves the terminal.
//! A failed line does not end the shell. Through a pipe, the first failure decides the exit code.

use std::io::{self, BufRead, IsTerminal, Read};

use xsan_client::ControlClient;
use xsan_common::logging::output;
use xsan_common::process::exit;
use xsan_transfer::TransferError;

use crate::failure::{Failure, Shown, print};
use command::Command;
use editor::Editor;
use session::Session;

mod command;
mod editor;
mod session;
mod topology;
mod volumes;
mod words;

/// Longest line of a pipe.
const LINE_BYTES_MAX: u64 = 64 << 20;

#[derive(Clone, Debug, clap::Args)]
pub struct ShellOptions {
    /// Name of the writer, which is recorded with each value
    #[arg(long, value_name = "NAME")]
    client_id: Option<String>,
    /// Bucket of write, read and delete. The bucket default is created when it is first needed
    #[arg(long, value_name = "NAME", default_value = session::BUCKET_DEFAULT)]
    bucket: String,
}

/// The text behind the options in `--help`.
pub fn help() -> String {
    format!(
        "Examples:\n  xsan-cli shell --client-id client-1\n  echo 'write key1 value1' | xsan-cli shell\n\n{}",
        command::help()
    )
}

/// Runs the shell until its input ends.
pub async fn run(client: &ControlClient, options: ShellOptions, as_json: bool) -> Result<Shown, Failure> {
    let session = Session::new(client, &options.client_id.unwrap_or_default(), &options.bucket, as_json);
    let mut shell = Shell { session, as_json, exit_code: exit::DONE, has_ended: false };
    if io::stdin().is_terminal() {
        shell.on_terminal().await?;
        return Ok(String::new().into());
    }
    shell.on_pipe().await?;
    Ok(Shown { text: String::new(), exit_code: shell.exit_code })
}

struct Shell {
    session: Session,
    as_json: bool,
    /// That of the first failure.
    exit_code: u8,
    has_ended: bool,
}

impl Shell {
    async fn on_terminal(&mut self) -> Result<(), Failure> {
        let mut editor = Editor::new(self.session.client.clone(), self.session.bucket.clone())?;
        output::note("XSAN shell: help lists the commands, Tab completes, Ctrl-D ends.");
        while !self.has_ended
            && let Some(line) = editor.read_line()?
        {
            let result = tokio::select! {
                result = self.run_line(line.as_bytes()) => result,
                _ = tokio::signal::ctrl_c() => Err(TransferError::Interrupted.into()),
            };
            result.unwrap_or_else(|failure| self.report(&failure, None));
        }
        Ok(())
    }

    async fn on_pipe(&mut self) -> Result<(), Failure> {
        let unreadable = |source| Failure::unusable("standard input", source);
        for number in 1.. {
            let mut line = Vec::new();
            io::stdin().lock().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).map_err(unreadable)?;
            if line.len() as u64 == LINE_BYTES_MAX {
                return Err(Failure::Line(format!("line {number} is longer than 64 MiB")));
            }
            self.run_line(&line).await.unwrap_or_else(|failure| self.report(&failure, Some(number)));
            if line.is_empty() || self.has_ended {
                break;
            }
        }
        Ok(())
    }

    /// Runs the commands of a line, up to the first one that fails.
    async fn run_line(&mut self, line: &[u8]) -> Result<(), Failure> {
        let commands: Result<Vec<_>, _> = words::split(line)?.into_iter().map(Command::parse).collect();
        for command in commands? {
            if command == Command::Exit {
                self.has_ended = true;
                break;
            }
            print(&mut io::stdout(), &self.session.run(command).await?)?;
        }
        Ok(())
    }

    fn report(&mut self, failure: &Failure, line: Option<u64>) {
        let place = line.map(|number| format!("line {number}: ")).unwrap_or_default();
        output::notes(if self.as_json { failure.json() } else { format!("{place}{}", failure.text()) });
        if self.exit_code == exit::DONE {
            self.exit_code = failure.exit_code();
        }
    }
}
