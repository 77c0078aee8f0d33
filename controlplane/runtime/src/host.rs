//! Watches this host for dangers that show only at the next election or restart, and reports them to `health`.

use std::os::unix::process::parent_id;
use std::time::Duration;

use xsan_control_raft::log_store::LogStore;
use xsan_protocol::health::Check;

use crate::problems::Problems;

const INTERVAL: Duration = Duration::from_secs(3);

/// Never returns.
pub async fn watch(log: LogStore, election_timeout: Duration, problems: Problems) {
    // A candidate waits this long for votes, and each voter flushes before it answers.
    let flush_max = election_timeout / 4;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let slow = log.usual_flush().filter(|time| *time > flush_max).map(|time| {
            let (ms, max_ms) = (time.as_millis(), flush_max.as_millis());
            format!(
                "the last flushes of Raft's log each took {ms} ms or more, and a vote may take {max_ms} ms"
            )
        });
        problems.set(Check::DataDirSlow, "data directory", slow);
        problems.set(Check::ProgramsReplaced, "programs", replaced_program(parent_id()));
    }
}

/// Describes the program of a process, if its file was replaced or removed.
fn replaced_program(pid: u32) -> Option<String> {
    let program = std::fs::read_link(format!("/proc/{pid}/exe")).ok()?;
    let path = program.to_str()?.strip_suffix(" (deleted)")?;
    Some(format!("{path} was replaced after the start of the node"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_program_that_was_replaced_is_named() {
        let directory = tempfile::tempdir().expect("a directory");
        let program = directory.path().join("sleep");
        std::fs::copy("/bin/sleep", &program).expect("the host has it");
        let mut child = Command::new(&program).arg("60").spawn().expect("it is a program");
        let before = replaced_program(child.id());
        std::fs::remove_file(&program).expect("it exists");
        let after = replaced_program(child.id());
        child.kill().and_then(|()| child.wait()).expect("it is a child");
        assert_eq!(before, None);
        assert!(after.is_some_and(|message| message.contains("/sleep was replaced")));
    }
}
