//! Asks the disks of this node about their health, through smartctl. `report` reads its answers.
//!
//! Invariant: a disk that stops answering keeps its last report, with the problem. So its warnings do not vanish.

mod report;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use xsan_common::host::disks;
use xsan_common::process::child;
use xsan_protocol::proto::DiskReport;

use crate::data_process::Link;

const READ_INTERVAL: Duration = Duration::from_secs(300);
/// A new device is asked after this time.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
const ANSWER_WAIT: Duration = Duration::from_secs(30);
const ANSWER_BYTES_MAX: u64 = 1 << 20;
/// These only read, and wake no sleeping disk. Before 7.2, smartctl does wake a SCSI disk.
const ARGUMENTS: [&str; 5] = ["--json=c", "--nocheck=standby", "--info", "--health", "--attributes"];
/// SCSI's errors, and ATA's limit of temperature and wear.
/// NVMe needs none, and smartctl before 7.2 can crash an NVMe disk by reading its error log.
const LOGS: [&str; 3] = ["--log=error", "--log=scttempsts", "--log=devstat,7"];
/// The exit code of a shell that does not find its command.
const NOT_FOUND: i32 = 127;

/// The reports by device, each with the time of its attempt. Clones share them.
#[derive(Clone, Default)]
pub struct Smart(Arc<Mutex<BTreeMap<String, (Instant, DiskReport)>>>);

impl Smart {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, (Instant, DiskReport)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn reports(&self) -> Vec<DiskReport> {
        self.lock().values().map(|(_, report)| report.clone()).collect()
    }

    /// Follows the devices of the data process. `on_failing` gets the first report with a warning. Never returns.
    pub async fn watch(self, command: String, link: Arc<Link>, on_failing: impl Fn(&DiskReport)) {
        loop {
            sleep(LOOK_INTERVAL).await;
            let Some(status) = link.status() else { continue };
            let stores = status.stores.into_iter().map(|store| store.device);
            let devices = Vec::from_iter(stores.chain(status.caches.into_iter().map(|cache| cache.device)));
            self.lock().retain(|device, _| devices.contains(device));
            for device in devices {
                let (time, last) = self.lock().get(&device).cloned().unzip();
                if time.is_none_or(|time| time.elapsed() >= READ_INTERVAL) {
                    let was_failing = last.as_ref().is_some_and(|last| !last.warnings.is_empty());
                    let report = ask(&command, &device)
                        .await
                        .unwrap_or_else(|problem| DiskReport { problem, ..last.unwrap_or_default() });
                    let report = DiskReport { device: device.clone(), ..report };
                    if !was_failing && !report.warnings.is_empty() {
                        on_failing(&report);
                    }
                    self.lock().insert(device, (Instant::now(), report));
                }
            }
        }
    }
}

/// The arguments for the listed `path`, which lies on `disk`.
///
/// A container may have the disk only as `path`: `is_renamed`. Then smartctl cannot derive the type from the name.
fn arguments(path: PathBuf, disk: PathBuf, is_renamed: bool) -> Vec<OsString> {
    let is_nvme = disk.to_string_lossy().starts_with("/dev/nvme");
    let mut all = Vec::from(ARGUMENTS.map(OsString::from));
    if !is_nvme {
        all.extend(LOGS.map(OsString::from));
    }
    if is_renamed && is_nvme {
        all.push("--device=nvme".into());
    } else if is_renamed && disk.to_string_lossy().starts_with("/dev/sd") {
        all.push("--device=sat,auto".into());
    }
    all.push(OsString::from(if is_renamed { path } else { disk }));
    all
}

async fn ask(command: &str, device: &str) -> Result<DiskReport, String> {
    let path = PathBuf::from(device);
    let all = tokio::task::spawn_blocking(move || {
        let disk = disks::disk_below(&path).unwrap_or_else(|| path.clone());
        let is_renamed =
            !disk.exists() && path.metadata().is_ok_and(|found| found.file_type().is_block_device());
        arguments(path, disk, is_renamed)
    })
    .await
    .map_err(|error| error.to_string())?;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &format!("{command} \"$@\""), "sh"]).args(all).env("XSAN_DEVICE", device);
    shell
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .process_group(0)
        .kill_on_drop(true);
    let failed = |error: std::io::Error| format!("storage.smart_command cannot run: {error}");
    let (mut running, mut answer) = (shell.spawn().map_err(failed)?, Vec::new());
    let ended = timeout(ANSWER_WAIT, async {
        running.stdout.take().expect("it is piped").take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await?;
        running.wait().await
    });
    let Ok(status) = ended.await else {
        running.id().into_iter().for_each(child::kill_group);
        return Err(format!("smartctl has not answered for {} s", ANSWER_WAIT.as_secs()));
    };
    // The other exit codes are bits about the disk, which the answer repeats.
    if status.map_err(failed)?.code() == Some(NOT_FOUND) && answer.is_empty() {
        return Err("smartctl is missing; install smartmontools, or set storage.smart_command".to_owned());
    }
    report::parse(&answer)
}

#[cfg(test)]
mod tests {
    use super::{ARGUMENTS, LOGS, arguments};

    #[test]
    fn a_renamed_disk_gets_its_type_and_nvme_gets_no_logs() {
        let tail = |disk: &str, is_renamed: bool| {
            arguments("/dev/xsan-1".into(), disk.into(), is_renamed).split_off(ARGUMENTS.len())
        };
        assert_eq!(tail("/dev/nvme0n1", false), ["/dev/nvme0n1"]);
        assert_eq!(tail("/dev/nvme0n1", true), ["--device=nvme", "/dev/xsan-1"]);
        assert_eq!(tail("/dev/sdb", true).split_off(LOGS.len()), ["--device=sat,auto", "/dev/xsan-1"]);
    }
}
