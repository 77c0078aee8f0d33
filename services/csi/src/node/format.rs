//! Makes, mounts and enlarges ext4 and XFS, with their own programs.
//!
//! Invariant: mkfs runs only on a volume that is one hole, or that holds only the output of an interrupted mkfs.
//! A missing signature proves nothing: the volume may have a database, or a damaged file system.
//! During mkfs, the volume's file belongs to a special group. So every host can recognise an interrupted one.
//! That mark outlasts an import. So it does not count for a volume with a complete signature, which mkfs writes last.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::fchown;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{PoisonError, RwLock};

use super::device::Device;
use crate::error::{At, Error, Result};
use crate::kernel;
use crate::request::Format;

/// The letters `mkfs` as a number.
const GROUP_WHILE_FORMATTING: u32 = 0x6d6b_6673;
/// The offset of `sb_inprogress` in the superblock of XFS.
const XFS_IN_PROGRESS: usize = 126;
/// ext4 leaves up to this much of a device unused, if its last group would be too small.
const EXT4_UNUSED_MAX: u64 = 8 << 20;

/// Runs a program, and returns its output if it ends with one of the `accepted` codes.
fn run_accepting(program: &str, options: &[&str], paths: &[&Path], accepted: &[i32]) -> Result<String> {
    let failed = |output: String| Error::Program { program: program.to_owned(), output };
    let mut command = Command::new(program);
    command.args(options).args(paths.iter().map(OsStr::new)).env("LC_ALL", "C").stdin(Stdio::null());
    let output = command.output().map_err(|error| failed(format!("it does not start: {error}")))?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    if output.status.code().is_some_and(|code| accepted.contains(&code)) {
        return Ok(stdout.trim().to_owned());
    }
    let words = Vec::from_iter(stderr.split_whitespace().chain(stdout.split_whitespace()).take(100));
    Err(failed(format!("{} ({})", words.join(" "), output.status)))
}

pub fn run(program: &str, options: &[&str], paths: &[&Path]) -> Result<String> {
    run_accepting(program, options, paths, &[0])
}

/// The way to the properties of a volume that its device does not show.
pub trait Origin {
    fn group(&self) -> Result<u32>;
    fn set_group(&self, gid: u32) -> Result<()>;
    /// Whether the volume is one hole.
    fn is_empty(&self) -> Result<bool>;
    fn empty(&self, size_bytes: u64) -> Result<()>;

    /// Declares the content of the volume to be data, before a pod can write to it.
    fn unmark(&self) -> Result<()> {
        if self.group()? == GROUP_WHILE_FORMATTING { self.set_group(0) } else { Ok(()) }
    }
}

/// The locked file of a loop device, and its path.
impl Origin for (&File, &Path) {
    fn group(&self) -> Result<u32> {
        Ok(kernel::present_attributes(self.0).at(self.1)?.stx_gid)
    }

    fn set_group(&self, gid: u32) -> Result<()> {
        fchown(self.0, None, Some(gid)).at(self.1)
    }

    fn is_empty(&self) -> Result<bool> {
        kernel::is_empty(self.0).at(self.1)
    }

    fn empty(&self, size_bytes: u64) -> Result<()> {
        kernel::empty(self.0, size_bytes).at(self.1)
    }
}

/// Returns the file system of a volume, after it has made one on an empty volume. No other host may write to it.
///
/// `wanted`: `None` accepts both kinds, and makes ext4.
pub fn prepare(id: &str, origin: &dyn Origin, device: &Device, wanted: Option<Format>) -> Result<Format> {
    let refuse = |found: &str| Error::Content {
        id: id.to_owned(),
        found: found.to_owned(),
        wanted: wanted.map_or("ext4 or xfs", Format::name),
    };
    if !origin.is_empty()? {
        // blkid ends with 2 if it finds nothing.
        let options = ["-p", "-o", "value", "-s", "TYPE", "-s", "PTTYPE"];
        let found = run_accepting("blkid", &options, &[&device.path], &[0, 2])?;
        let found = found.lines().next().unwrap_or_default();
        let is_complete =
            !found.is_empty() && (found != "xfs" || device.first_sector()?[XFS_IN_PROGRESS] == 0);
        if is_complete || origin.group()? != GROUP_WHILE_FORMATTING {
            let format = Format::named(found).filter(|format| wanted.is_none_or(|wanted| wanted == *format));
            let format = format.ok_or_else(|| refuse(if found.is_empty() { "other data" } else { found }))?;
            if !device.is_read_only()? {
                origin.unmark()?;
            }
            return Ok(format);
        }
    }
    if device.is_read_only()? {
        return Err(refuse("nothing"));
    }
    let format = wanted.unwrap_or(Format::Ext4);
    origin.set_group(GROUP_WHILE_FORMATTING)?;
    // Blocks of a page spare the cluster a read for each write.
    let made = match format {
        Format::Ext4 => run("mkfs.ext4", &["-q", "-F", "-b4096", "-m0", "-Enodiscard"], &[&device.path]),
        Format::Xfs => run("mkfs.xfs", &["-q", "-f", "-K", "-ssize=4096"], &[&device.path]),
    };
    if let Err(error) = made.and_then(|_| device.flush()) {
        // The mark stays if the volume cannot be emptied now.
        let _ = origin.empty(device.size_bytes()?).and_then(|()| origin.unmark());
        return Err(error);
    }
    origin.unmark().map(|()| format)
}

/// Held while an unmounted ext4 grows. That has no journal, so the end of the container would damage it.
static GROWING: RwLock<()> = RwLock::new(());

/// Blocks until no unmounted file system grows, and lets none begin. For the end of the process.
pub fn finish_growing() {
    std::mem::forget(GROWING.write());
}

/// Mounts a device. A writer's file system grows to the size of the device, as a larger clone needs.
pub fn mount(device: &Device, format: Format, directory: &Path, options: &[String]) -> Result<()> {
    let is_read_only = device.is_read_only()?;
    if format == Format::Ext4
        && !is_read_only
        && ext4_bytes(device)? + EXT4_UNUSED_MAX < device.size_bytes()?
    {
        let _growing = GROWING.read().unwrap_or_else(PoisonError::into_inner);
        // e2fsck ends with 1 if it has repaired something.
        run_accepting("e2fsck", &["-f", "-p"], &[&device.path], &[0, 1])?;
        run("resize2fs", &[], &[&device.path])?;
    }
    let mut options = Vec::from_iter(options.iter().map(String::as_str));
    // A clone has the UUID of its origin.
    options.extend((format == Format::Xfs).then_some("nouuid"));
    options.extend(is_read_only.then_some("ro"));
    let mut mounted =
        run("mount", &["-t", format.name(), "-o", &options.join(",")], &[&device.path, directory]);
    if let Err(Error::Program { output, .. }) = &mut mounted {
        *output += "; a mount also fails in a full cluster, so run xsan-cli health";
    }
    mounted?;
    if format == Format::Xfs && !kernel::mount_at(directory)?.is_some_and(|mount| mount.is_read_only) {
        grow(device, format, directory)?;
    }
    Ok(())
}

/// Fails if a mounted file system has given up after an I/O error. It stays so, even when its device answers again.
pub fn check(directory: &Path) -> io::Result<()> {
    let root = File::open(directory)?;
    // XFS reports it at the first call, and ext4 at the second.
    root.metadata()?;
    root.sync_all()
}

fn ext4_bytes(device: &Device) -> Result<u64> {
    let text = run("dumpe2fs", &["-h"], &[&device.path])?;
    let field =
        |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
    let size =
        field("Block count:").zip(field("Block size:")).and_then(|(count, size)| count.checked_mul(size));
    size.ok_or_else(|| Error::Program { program: "dumpe2fs".into(), output: "it shows no size".into() })
}

/// Enlarges a mounted file system to the size of its device.
pub fn grow(device: &Device, format: Format, directory: &Path) -> Result<()> {
    match format {
        Format::Ext4 => run("resize2fs", &[], &[&device.path]).map(drop),
        Format::Xfs => run("xfs_growfs", &["-d"], &[directory]).map(drop),
    }
}
