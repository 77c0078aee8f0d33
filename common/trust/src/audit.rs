//! The audit: who has changed what, from where, with which result; and who was refused.
//!
//! Each process appends lines of JSON to its own files in the directory `audit` of the node, on a thread of their own.
//! A change has two lines with one id. The first is written before the change begins, so a crash cannot hide it.
//! Refusals have other files and a bounded rate, so strangers cannot push changes out.
//! The changes of tenants and viewers have their own files too, so they cannot push out those of operators.
//!
//! The files are not synced: a flush would delay Raft's log. A power loss may take their last seconds.

use std::collections::HashMap;
use std::fmt::{self, Debug, Write as _};
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use xsan_formats::error::Code;
use xsan_formats::proto::{AuditRecord, Role};

use crate::caller::Caller;
use crate::keys::{hex, random};
use crate::{lock, unix_ms};

const DIRECTORY: &str = "audit";
/// A longer file is renamed to `….1`, in place of the one before.
const FILE_BYTES_MAX: u64 = 8 << 20;
const QUEUE_MAX: usize = 4096;
/// A change waits this long for its first line. A disk that hangs must not stop the repair of the cluster.
const WRITE_WAIT: Duration = Duration::from_millis(200);
/// After a burst, one refusal is recorded in each interval.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(1);
const REFUSAL_BURST: Duration = REFUSAL_INTERVAL.saturating_mul(60);
/// Longest description of a request.
const REQUEST_BYTES_MAX: usize = 512;
const UNKNOWN: &str = "unknown";

#[derive(Clone, Default, Deserialize, Serialize)]
struct Line {
    id: String,
    unix_ms: u64,
    who: String,
    from: String,
    call: String,
    request: String,
    result: String,
    is_refusal: bool,
    left_out: u64,
    /// The caller is neither an operator nor a node.
    #[serde(skip)]
    is_limited: bool,
}

/// A line to write, and the sender that is dropped once all earlier lines are written.
type Job = (Option<Line>, Option<oneshot::Sender<()>>);

/// The audit of one process. Clones share it. The default records nothing.
#[derive(Clone, Debug, Default)]
pub struct Audit {
    queue: Option<mpsc::SyncSender<Job>>,
    /// The time up to which the refusals have used their rate, and the number that were left out since the last one.
    refusals: Arc<Mutex<(Option<Instant>, u64)>>,
}

/// A change whose result is not recorded yet.
pub struct Begun(Audit, Line);

impl Audit {
    /// Starts the audit of a node's `process`.
    pub fn start(data_dir: &Path, process: &'static str) -> io::Result<Self> {
        let ((queue, jobs), directory) = (mpsc::sync_channel(QUEUE_MAX), data_dir.join(DIRECTORY));
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || write_all(&directory, process, jobs))?;
        Ok(Self { queue: Some(queue), ..Self::default() })
    }

    fn send(&self, job: Job) {
        if let Some(queue) = &self.queue
            && let Err(mpsc::TrySendError::Full((Some(line), _))) = queue.try_send(job)
        {
            tracing::error!(
                line.who,
                line.call,
                line.request,
                line.result,
                "the audit's disk is too slow for a record"
            );
        }
    }

    /// Waits a moment until all records so far are in their files.
    pub async fn flush(&self) {
        let (done, written) = oneshot::channel();
        self.send((None, Some(done)));
        // Either end means the same to the caller.
        let _ = tokio::time::timeout(WRITE_WAIT, written).await;
    }

    /// Records that a change begins.
    pub async fn begin(&self, caller: &Caller, call: &str, request: &str) -> Begun {
        let line = line(caller, call, request, UNKNOWN.to_owned());
        self.send((Some(line.clone()), None));
        self.flush().await;
        Begun(self.clone(), line)
    }

    /// Records a change that has ended already.
    pub fn change(&self, caller: &Caller, call: &str, request: &str, result: String) {
        self.send((Some(line(caller, call, request, result)), None));
    }

    /// Records that a caller lacked a right.
    pub fn refusal(&self, caller: &Caller, call: &str, request: &str, code: Code) {
        let ((used, left_out), now) = (&mut *lock(&self.refusals), Instant::now());
        let next = used.unwrap_or(now).max(now) + REFUSAL_INTERVAL;
        if next > now + REFUSAL_BURST {
            *left_out += 1;
            return;
        }
        *used = Some(next);
        let line = line(caller, call, request, format!("{code:?}"));
        self.send((Some(Line { is_refusal: true, left_out: std::mem::take(left_out), ..line }), None));
    }
}

impl Begun {
    /// Records the result.
    pub fn end(self, error: Option<Code>) {
        let result = error.map_or_else(|| "ok".to_owned(), |code| format!("{code:?}"));
        self.0.send((Some(Line { result, ..self.1 }), None));
    }
}

fn line(caller: &Caller, call: &str, request: &str, result: String) -> Line {
    Line {
        id: hex(&random::<8>()),
        unix_ms: unix_ms(SystemTime::now()),
        who: caller.who.clone(),
        from: caller.from.clone(),
        call: call.to_owned(),
        request: request[..request.floor_char_boundary(REQUEST_BYTES_MAX)].to_owned(),
        result,
        is_limited: !matches!(caller.role(), Role::Operator | Role::Node),
        ..Line::default()
    }
}

fn write_all(directory: &Path, process: &str, jobs: mpsc::Receiver<Job>) {
    for (line, _done) in jobs {
        let Some(line) = line else { continue };
        let kind = match line {
            Line { is_refusal: true, .. } => "refusals",
            Line { is_limited: true, .. } => "changes-tenants",
            _ => "changes",
        };
        let file = directory.join(format!("{process}-{kind}.log"));
        if let Err(error) = append(&file, &line) {
            let path = file.display();
            tracing::error!(%path, line.who, line.call, line.request, line.result, "a record is not in the audit: {error}");
        }
    }
}

fn append(file: &Path, line: &Line) -> io::Result<()> {
    DirBuilder::new().mode(0o700).recursive(true).create(file.parent().expect("it is in the directory"))?;
    if fs::metadata(file).is_ok_and(|file| file.len() >= FILE_BYTES_MAX) {
        fs::rename(file, file.with_extension("log.1"))?;
    }
    let mut bytes = serde_json::to_vec(line)?;
    bytes.push(b'\n');
    OpenOptions::new().append(true).create(true).mode(0o600).open(file)?.write_all(&bytes)
}

/// Returns the newest `limit` records of all processes of a node, the oldest first. Skips lines that a crash has torn.
pub fn read(data_dir: &Path, limit: usize, only_changes: bool) -> io::Result<Vec<AuditRecord>> {
    let mut files: Vec<PathBuf> = match fs::read_dir(data_dir.join(DIRECTORY)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
    };
    files.retain(|file| {
        !only_changes || file.file_name().is_some_and(|name| name.to_string_lossy().contains("-changes"))
    });
    let mut lines = HashMap::new();
    for file in files {
        let content = fs::read(file)?;
        let newest = content.rsplit(|byte| *byte == b'\n').take(2 * limit + 1);
        for line in newest.filter_map(|bytes| serde_json::from_slice::<Line>(bytes).ok()) {
            if line.result != UNKNOWN || !lines.contains_key(&line.id) {
                lines.insert(line.id.clone(), line);
            }
        }
    }
    let record = |Line { unix_ms, who, from, call, request, result, is_refusal, left_out, .. }| AuditRecord {
        unix_ms,
        node: String::new(),
        who,
        from,
        call,
        request,
        result,
        is_refusal,
        left_out,
    };
    let mut records: Vec<_> = lines.into_values().map(record).collect();
    records.sort_by_key(|record| record.unix_ms);
    records.drain(..records.len().saturating_sub(limit));
    Ok(records)
}

/// Describes a message in one line, without the fields that are empty.
pub fn describe(message: &dyn Debug) -> String {
    /// Takes no more text than a description could use.
    struct Bounded(String);
    impl fmt::Write for Bounded {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0.push_str(&text[..text.floor_char_boundary(REQUEST_BYTES_MAX)]);
            if self.0.len() < 8 * REQUEST_BYTES_MAX { Ok(()) } else { Err(fmt::Error) }
        }
    }
    let mut text = Bounded(String::new());
    // An error only means that the rest is left out.
    let _ = write!(text, "{message:#?}");
    let is_empty = |field: &str| {
        let value = field.split_once(": ").map(|(_, value)| value);
        field == ".." || matches!(value, Some("0" | "\"\"" | "None" | "false" | "[]"))
    };
    let fields = text.0.lines().skip(1).filter_map(|line| {
        let line = line.trim().trim_end_matches(',');
        let line = match line.ends_with(['(', '{', '[']) {
            // The variant of a `oneof` tells an addition from a removal.
            true if line.ends_with('(') && !line.contains(':') && line != "Some(" => {
                line.trim_end_matches('(')
            }
            true => line.split_inclusive(':').next().filter(|name| name.ends_with(':'))?,
            false => line,
        };
        (!is_empty(line) && !matches!(line, ")" | "}" | "]")).then_some(line)
    });
    fields.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use xsan_formats::proto::{self, Roster};

    use super::*;
    use crate::{Peer, Proof};

    #[test]
    fn a_description_has_the_given_fields_and_no_secret() {
        let change = Some(proto::LimitsChange { iops_max: Some(0), ..Default::default() });
        let request = proto::PolicyChange { name: "a: 0,\nb".into(), limits: change, ..Default::default() };
        assert_eq!(describe(&request), r#"name: "a: 0,\nb" limits: iops_max: 0"#);
        let remove = proto::RemoveDevice { path: "/a".into(), dry_run: false };
        let change = Some(proto::change_device_request::Change::Remove(remove));
        assert_eq!(
            describe(&proto::ChangeDeviceRequest { node: String::new(), change }),
            r#"change: Remove path: "/a""#
        );
        let webhook = proto::Webhook { name: "n".into(), token: "hidden".into(), ..Default::default() };
        assert_eq!(describe(&webhook), r#"name: "n""#);
    }

    #[tokio::test]
    async fn a_flood_of_refusals_is_counted_and_an_unfinished_change_shows() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let audit = Audit::start(directory.path(), "test").expect("a thread");
        let caller = Peer { address: None, proof: Proof::None, via: None, is_own_user: false }
            .caller(&Roster::default());
        audit.begin(&caller, "Done", "").await.end(None);
        drop(audit.begin(&caller, "Dropped", "").await);
        (0..100_000).for_each(|_| audit.refusal(&caller, "Flood", "", Code::Denied));
        lock(&audit.refusals).0 = None;
        audit.refusal(&caller, "Last", "", Code::Denied);
        let (done, written) = oneshot::channel();
        audit.send((None, Some(done)));
        assert!(written.await.is_err());
        let records = read(directory.path(), 5000, false).expect("the files exist");
        let result =
            |call| records.iter().find(|record| record.call == call).map(|record| &record.result[..]);
        assert_eq!((result("Done"), result("Dropped")), (Some("ok"), Some(UNKNOWN)));
        let refusals = || records.iter().filter(|record| record.is_refusal);
        assert!(refusals().count() < 1000);
        assert_eq!(refusals().map(|record| 1 + record.left_out).sum::<u64>(), 100_001);
        assert_eq!(read(directory.path(), 5000, true).expect("the files exist").len(), 2);
    }
}
