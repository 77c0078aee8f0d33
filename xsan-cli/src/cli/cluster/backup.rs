//! `xsan-cli cluster backup`: writes the state of the cluster to a file, once or after each change.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};
use xsan_client::ControlClient;
use xsan_common::logging::output::note;
use xsan_protocol::backup::BackupError;
use xsan_protocol::error::Code;
use xsan_protocol::limits::API_MESSAGE_MAX;
use xsan_protocol::proto::{BackUpStateRequest, StateBackup, TaskKind};
use xsan_transfer::mounts::check_mounted;
use xsan_transfer::partial::{follow_links, parent};
use xsan_trust::write_private;

use crate::failure::Failure;

pub const HELP: &str = "Examples:\n  xsan-cli cluster backup /mnt/backups/cluster.backup\n  \
    xsan-cli cluster backup /mnt/backups/cluster.backup --follow\n\n\
    The file has no data of volumes, but the keys of the cluster. Keep it secret, and on another host.\n\
    A restore refuses it if clients have written after a later snapshot, new volume or restart of a node.";

const NEED_OPERATOR: [Code; 3] = [Code::Denied, Code::CredentialsNeeded, Code::AlreadyExists];
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A node that is cut off reports no change. Only a backup finds that out.
const AGE_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Debug, clap::Args)]
pub struct BackupOptions {
    /// File to write. An earlier backup there is replaced at once
    file: PathBuf,
    /// Keep running, and write the file again after each change of the cluster
    #[arg(long)]
    follow: bool,
}

pub async fn run(client: &ControlClient, options: &BackupOptions, as_json: bool) -> Result<String, Failure> {
    let path = &options.file;
    if !options.follow && is_copying(client).await? {
        return Err(Failure::Host {
            code: Code::Busy,
            object: "cluster".to_owned(),
            message: "replicas are being copied or volumes move, so the file would soon name devices that lack the data"
                .to_owned(),
            remedy: "wait until xsan-cli cluster status shows no resync and xsan-cli task list no move, or add --follow".to_owned(),
        });
    }
    let version = save(client, path, Some(options.follow)).await?;
    if options.follow {
        client.learn_addresses().await?;
        note(format_args!("{} has the state of the cluster, and gets each change", path.display()));
        return Err(follow(client, path, version).await);
    }
    Ok(if as_json {
        format!("{:#}", json!({ "file": path.to_string_lossy(), "map_version": version }))
    } else {
        format!(
            "{} has the present state of the cluster\nit may be refused after the next change, even the stop of a node; --follow keeps it up to date",
            path.display()
        )
    })
}

async fn is_copying(client: &ControlClient) -> Result<bool, Failure> {
    let has_resync = client.cluster_status().await?.groups.is_some_and(|groups| groups.resyncing > 0);
    Ok(has_resync || client.list_tasks().await?.iter().any(|task| task.kind() == TaskKind::Move))
}

/// Returns the map version that the file has. `follows`: whether `health` should expect further backups.
async fn save(client: &ControlClient, path: &Path, follows: Option<bool>) -> Result<u64, Failure> {
    let failed = |source| Failure::Secret { path: path.display().to_string(), source };
    // Otherwise the new file would replace a link, and its target would keep an old state.
    let place = follow_links(path).map_err(failed)?;
    // The cluster counts the request as a backup, so the check comes first.
    check_mounted(parent(&place)).map_err(|error| of_disk(path, error.code(), error.to_string()))?;
    let reply = client.back_up_state_with(BackUpStateRequest { follows }).await?;
    if matches!(StateBackup::from_file(&reply.file), Err(BackupError::Foreign)) {
        return Err(failed(io::Error::other("the answer has no state of a cluster; check --address")));
    }
    check_earlier(&place, &reply.file).and_then(|()| write_private(&place, &reply.file)).map_err(failed)?;
    Ok(reply.map_version)
}

fn of_disk(path: &Path, code: Code, message: String) -> Failure {
    Failure::Host {
        code,
        object: format!("file {}", path.display()),
        message,
        remedy: code.remedy().to_owned(),
    }
}

/// The device of the directory that gets the file.
fn device_of(path: &Path) -> Option<u64> {
    Some(parent(&follow_links(path).ok()?).metadata().ok()?.dev())
}

/// Refuses to replace anything but a backup of the same cluster. One that was founded after a disaster is another.
fn check_earlier(path: &Path, new: &[u8]) -> io::Result<()> {
    let exists =
        |what: &str| Err(io::Error::new(ErrorKind::AlreadyExists, format!("it exists, and is {what}")));
    let earlier = match path.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Ok(found) if !found.is_file() || found.len() > API_MESSAGE_MAX as u64 => {
            return exists("no backup of a cluster");
        }
        found => found.and_then(|_| std::fs::read(path))?,
    };
    let cluster = |file| StateBackup::from_file(file).map(|backup| backup.founding_of_stores);
    match cluster(&earlier) {
        Err(BackupError::Foreign) if !earlier.is_empty() => exists("no backup of a cluster"),
        Ok(other) if cluster(new) != Ok(other) => exists("the backup of another cluster"),
        _ => Ok(()),
    }
}

/// Waits out every failure of the cluster, and returns only one that needs the operator.
async fn follow(client: &ControlClient, path: &Path, mut version: u64) -> Failure {
    let (mut saved, mut is_failing, mut device) = (Instant::now(), false, device_of(path));
    loop {
        sleep(if is_failing { RETRY_INTERVAL } else { POLL_INTERVAL }).await;
        let step = async {
            if is_failing || saved.elapsed() > AGE_MAX || client.get_map_of_nodes().await?.version > version {
                // A disk that was mounted by hand is declared nowhere.
                if !path.exists() && device_of(path) != device {
                    return Err(of_disk(
                        path,
                        Code::DiskNotMounted,
                        "its disk is no longer mounted".to_owned(),
                    ));
                }
                // Attempts that keep failing must not look like backups.
                let follows = (!is_failing).then_some(true);
                (version, saved) = (save(client, path, follows).await?, Instant::now());
                device = device_of(path);
            }
            Ok::<_, Failure>(())
        };
        let problem = match step.await {
            Err(failure) if NEED_OPERATOR.contains(&failure.code()) => return failure,
            result => result.err(),
        };
        match (&problem, std::mem::replace(&mut is_failing, problem.is_some())) {
            (Some(problem), false) => {
                note(format_args!("warning: {} gets no changes now: {problem}", path.display()))
            }
            (None, true) => note(format_args!("{} gets each change again", path.display())),
            _ => {}
        }
    }
}
