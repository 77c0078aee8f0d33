//! `bundle`: the state of the cluster and the logs of its nodes, in one archive.
//!
//! A sick cluster answers only some questions. The archive has those answers, and lists the others.
//!
//! Invariant: every part is a view that a command shows too, or a file of `ReadLogs`. None of these has a secret.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use xsan_client::view::bucket::BucketView;
use xsan_client::view::cluster::StatusView;
use xsan_client::view::health::EventsView;
use xsan_client::view::policy::PolicyView;
use xsan_client::view::snapshot::SnapshotView;
use xsan_client::view::task::TaskView;
use xsan_client::view::vm::VmView;
use xsan_client::view::volume::VolumeView;
use xsan_client::view::{scrub, value};
use xsan_client::{ClientError, ControlClient};
use xsan_common::logging::output::note;
use xsan_protocol::error::Code;

use crate::failure::Failure;
use crate::text::{compact_time, count, now_unix_ms};

const DIRECTORY: &str = "xsan-bundle";

#[derive(Default)]
struct Parts {
    files: Vec<(String, Vec<u8>)>,
    problems: Vec<String>,
}

impl Parts {
    fn add<T>(&mut self, name: &str, answer: Result<T, ClientError>, view: impl FnOnce(&T) -> Value) {
        match answer {
            Ok(answer) => self.files.push((format!("{name}.json"), format!("{:#}\n", view(&answer)).into())),
            Err(error) => self.problems.push(format!("{name}: {error}")),
        }
    }
}

pub async fn run(client: &ControlClient, file: Option<PathBuf>, as_json: bool) -> Result<String, Failure> {
    let file = file.unwrap_or_else(|| format!("{DIRECTORY}-{}.tar.gz", compact_time(now_unix_ms())).into());
    let (status, mut parts) = (client.cluster_status().await?, Parts::default());
    parts.add("status", Ok(&status), |status| value(StatusView::of(status)));
    parts.add("groups", client.get_map().await, |map| super::json::cluster_status(&status, map));
    parts.add("events", client.events().await, |events| value(EventsView::of(events)));
    parts.add("perf-stats", client.perf_stats(None).await, |nodes| super::json::perf(nodes));
    parts.add("scrubs", client.scrub_status().await, |scrubs| value(scrub::StatusView::of(scrubs)));
    parts.add("volumes", client.list_volumes().await, |all| {
        all.iter().map(VolumeView::of).map(value).collect()
    });
    parts.add("snapshots", client.list_snapshots(None).await, |all| {
        all.iter().map(SnapshotView::of).map(value).collect()
    });
    parts.add("policies", client.list_policies().await, |all| {
        all.iter().map(PolicyView::of).map(value).collect()
    });
    parts.add("tasks", client.list_tasks().await, |all| all.iter().map(TaskView::of).map(value).collect());
    parts.add("buckets", client.list_buckets().await, |all| {
        all.iter().map(BucketView::of).map(value).collect()
    });
    parts.add("guests", client.list_guests().await, |all| {
        all.guests.iter().map(VmView::of).map(value).collect()
    });
    for node in status.nodes.iter().filter_map(|status| status.node.as_ref()) {
        match client.read_logs(&node.name).await {
            Ok(logs) => {
                let place = |name: &str| format!("nodes/{}/{}", node.name, name.replace('/', "_"));
                parts.files.extend(logs.files.into_iter().map(|file| (place(&file.name), file.content)));
                parts
                    .problems
                    .extend(logs.problems.iter().map(|problem| format!("node {}: {problem}", node.name)));
            }
            Err(error) if error.code() == Code::Denied => return Err(error.into()),
            Err(error) => parts.problems.push(format!("node {}: {error}", node.name)),
        }
    }
    let Parts { mut files, problems } = parts;
    files.push((
        "problems.txt".to_owned(),
        problems.iter().flat_map(|line| [line, "\n"]).collect::<String>().into(),
    ));
    let path = file.display().to_string();
    write(&file, &files).map_err(|source| Failure::Secret { path: path.clone(), source })?;
    if as_json {
        return Ok(format!("{:#}", json!({ "file": path, "files": files.len(), "problems": problems })));
    }
    problems.iter().for_each(|problem| note(format_args!("note: {problem}")));
    Ok(format!("{} written to {path}", count(files.len() as u64, "file")))
}

fn write(path: &Path, files: &[(String, Vec<u8>)]) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::fast()));
    let appended = files.iter().try_for_each(|(name, content)| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(now_unix_ms() / 1000);
        archive.append_data(&mut header, format!("{DIRECTORY}/{name}"), &content[..])
    });
    // The first error says more than one of the removal.
    appended
        .and_then(|()| archive.into_inner()?.finish()?.sync_all())
        .inspect_err(|_| drop(std::fs::remove_file(path)))
}
