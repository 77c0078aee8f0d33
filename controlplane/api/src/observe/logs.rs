//! The logs and the settings of a node, for `xsan-debug bundle`.
//!
//! Invariant: the caller names no file. The list is fixed, and has no key, no shell command and none of Raft's files.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;
use xsan_common::config::NodeConfig;
use xsan_common::logging::{Process, file_of};
use xsan_protocol::calls::LocalLogs;
use xsan_protocol::map::Node;
use xsan_protocol::proto::{self, LogFile};

use super::Context;

/// The end of each file that is read.
const FILE_BYTES_MAX: u64 = 4 << 20;
const JOURNAL_LINES: &str = "--lines=20000";
const JOURNAL_WAIT: Duration = Duration::from_secs(5);
const HOST_FILES: [&str; 3] = ["/proc/version", "/proc/meminfo", "/proc/loadavg"];
const PROCESSES: [Process; 6] =
    [Process::Node, Process::Control, Process::Data, Process::Meta, Process::Pool, Process::Mount];

/// Returns the files of any node.
pub async fn of_node(context: &Context, node: &Node) -> proto::ReadLogsReply {
    if node.id == context.handle.node() {
        return local(context).await;
    }
    let problems = vec!["the node does not answer, or has an older release".to_owned()];
    let reply = context
        .nodes
        .ask_within::<LocalLogs>(node, proto::ReadLogsRequest::default(), 2 * JOURNAL_WAIT)
        .await;
    reply.unwrap_or(proto::ReadLogsReply { files: Vec::new(), problems })
}

/// Returns the files of this node.
pub async fn local(context: &Context) -> proto::ReadLogsReply {
    let mut paths = Vec::from(HOST_FILES.map(PathBuf::from));
    let logs = context.log_file.iter().flat_map(|file| PROCESSES.map(|process| file_of(file, process)));
    paths.extend(logs.filter(|file| file.exists()));
    let data_dir = context.security.data_dir.clone();
    let read = move || {
        let settings = NodeConfig::load(&data_dir).map(|config| config.encode_without_secrets().into_bytes());
        let settings = (settings.map_err(io::Error::other), data_dir.join("node.json"));
        Vec::from_iter(paths.into_iter().map(|path| (read_end(&path), path)).chain([settings]))
    };
    let mut found = tokio::task::spawn_blocking(read).await.unwrap_or_default();
    if context.log_file.is_none() {
        found.push((journal().await, "journal.log".into()));
    }
    let mut reply = proto::ReadLogsReply::default();
    for (content, path) in found {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        match content {
            Ok(content) => reply.files.push(LogFile { name, content }),
            Err(error) => reply.problems.push(format!("{}: {error}", path.display())),
        }
    }
    reply
}

fn read_end(path: &Path) -> io::Result<Vec<u8>> {
    let (mut file, mut content) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(FILE_BYTES_MAX)))?;
    file.take(FILE_BYTES_MAX).read_to_end(&mut content)?;
    Ok(content)
}

/// Without `logging.file`, the service logs to the journal of systemd.
async fn journal() -> io::Result<Vec<u8>> {
    let mut command = Command::new("journalctl");
    command.args(["--quiet", "--no-pager", "--unit=xsan-node", "--unit=xsan-pool", JOURNAL_LINES]);
    let output = timeout(JOURNAL_WAIT, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let lines =
        output.ok().and_then(Result::ok).map(|output| output.stdout).filter(|lines| !lines.is_empty());
    lines.ok_or_else(|| {
        io::Error::other("the node logs to its standard error, and journalctl shows nothing of that")
    })
}
