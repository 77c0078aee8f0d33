//! Finds the block device of a namespace, and makes sure that nothing uses it before it goes.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use xsan_protocol::error::Code;

use super::{DEVICE_CHECKED, MapError, entries, line, unusable};

const DISKS: &str = "/sys/block";
/// udev opens a device for a moment after each change.
const CLOSE_WAIT: Duration = Duration::from_secs(2);
const EBUSY: i32 = 16;
const ENODATA: i32 = 61;
const O_EXCL: i32 = 0o200;

/// The block device of the namespace with this UUID. Its single paths are hidden.
pub fn device_with(uuid: &str) -> Option<PathBuf> {
    let is_it = |disk: &PathBuf| {
        line(disk.join("uuid")).is_some_and(|found| found == uuid)
            && line(disk.join("hidden")).is_none_or(|hidden| hidden == "0")
    };
    Some(Path::new("/dev").join(entries(DISKS).find(is_it)?.file_name()?))
}

/// Names a process or loop device that has the device or one of its partitions open. The kernel does not count those.
fn user_of(device: &Path) -> Option<String> {
    let is_it = |file: &str| {
        let rest = device.to_str().and_then(|device| file.strip_prefix(device));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('p'))
    };
    let has_it = |process: &PathBuf| {
        let mut files = entries(process.join("fd")).filter_map(|file| fs::read_link(file).ok());
        files.any(|file| file.to_str().is_some_and(is_it))
    };
    let lies_on_it = |disk: &PathBuf| line(disk.join("loop/backing_file")).is_some_and(|file| is_it(&file));
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let process =
        |one: PathBuf| format!("process {} ({})", name(&one), line(one.join("comm")).unwrap_or_default());
    entries("/proc")
        .find(has_it)
        .map(process)
        .or_else(|| entries(DISKS).find(lies_on_it).map(|disk| name(&disk)))
}

/// Fails if the device is in use. Otherwise it writes its cached pages back.
pub(super) fn release(device: &Path, is_forced: bool) -> Result<(), MapError> {
    let in_use = |by: String| MapError::Host {
        code: Code::VolumeAttached,
        problem: format!("{} is in use{by}", device.display()),
        remedy: "unmount it, or stop the program or device that holds it; lsblk and fuser show them",
    };
    let started = Instant::now();
    while !is_forced && let Some(user) = user_of(device) {
        if started.elapsed() >= CLOSE_WAIT {
            return Err(in_use(format!(" by {user}")));
        }
        std::thread::sleep(10 * DEVICE_CHECKED);
    }
    let opened = OpenOptions::new().read(true).custom_flags(O_EXCL).open(device);
    match opened.and_then(|file| file.sync_all()) {
        Err(error) if error.raw_os_error() == Some(EBUSY) => Err(in_use(String::new())),
        Err(_) if is_forced => Ok(()),
        // That is the status "write fault" of NVMe.
        Err(error) if error.raw_os_error() == Some(ENODATA) => Err(unusable(
            format!(
                "{} cannot be flushed, because a power failure may have lost its writes",
                device.display()
            ),
            "run xsan-cli volume unmap --force, map the volume again, and check its file systems",
        )),
        Err(error) => Err(unusable(
            format!("{} cannot be flushed: {error}", device.display()),
            "see dmesg; xsan-cli volume unmap --force gives the unwritten data up",
        )),
        Ok(()) => Ok(()),
    }
}
