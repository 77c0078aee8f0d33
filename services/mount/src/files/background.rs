//! The start of the process that serves a mount. Its errors go to the terminal until the directory is mounted.

use std::fs::File;
use std::io::{self, Read, Write};
use std::process::{Command, ExitCode, Stdio};

use xsan_common::process::exit;

const READY: &[u8] = b"ready";

/// Starts this program again. Returns once that has mounted the directory, or has ended.
pub fn start() -> io::Result<ExitCode> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("--background").args(std::env::args_os().skip(1));
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut said = Vec::new();
    child.stdout.take().expect("it is a pipe").read_to_end(&mut said)?;
    if said == READY {
        return Ok(ExitCode::SUCCESS);
    }
    let code = child.wait()?.code().and_then(|code| u8::try_from(code).ok());
    Ok(code.filter(|code| *code != exit::DONE).unwrap_or(exit::REFUSED).into())
}

/// Lets the first process return, and leaves its terminal, its pipes and its directory.
pub fn on_ready() -> io::Result<()> {
    rustix::process::setsid()?;
    std::env::set_current_dir("/")?;
    // The first process may have been killed. The mount stays then.
    let _ = io::stdout().write_all(READY).and_then(|()| io::stdout().flush());
    let nothing = File::options().write(true).open("/dev/null")?;
    rustix::stdio::dup2_stderr(&nothing)?;
    Ok(rustix::stdio::dup2_stdout(&nothing)?)
}
