//! A QEMU without libvirt, as Proxmox starts it, and its monitor. Its guest has one raw disk, and never boots.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};

use crate::cluster::SETTLE_DEADLINE;
use crate::support::process::Running;
use crate::support::tools::run;
use crate::support::wait::{Look, until};

/// The option of a disk that Proxmox's QEMU has by default.
pub const NO_LOCKS: &str = "file.locking=off";
const JOB_POLL: Duration = Duration::from_millis(20);

pub struct Qemu {
    pub process: Running,
    monitor: BufReader<UnixStream>,
}

impl Qemu {
    /// The drive is `disk`, and its device `device`. Fails with QEMU's message if that ends.
    pub fn start(image: &Path, drive_option: &str, arguments: &[&str]) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let (socket, log) = (directory.path().join("monitor"), directory.path().join("log"));
        let mut command = Command::new("qemu-system-x86_64");
        command.args("-machine pc -accel tcg -m 16 -nodefaults -display none -qmp".split(' '));
        command.arg(format!("unix:{},server=on,wait=off", socket.display())).arg("-drive");
        command.arg(format!("id=disk,if=none,format=raw,cache=none,{drive_option},file={}", image.display()));
        command.args(["-device", "virtio-blk-pci,id=device,drive=disk"]).args(arguments);
        let output = File::create(&log)?;
        let mut process = Running::start(command.stdout(output.try_clone()?).stderr(output))?;
        let greeted = until("QEMU's monitor", SETTLE_DEADLINE, || {
            let Ok(stream) = UnixStream::connect(&socket) else {
                let has_ended = process.exit_status()?.is_some();
                return Ok(if has_ended { Look::Done(None) } else { Look::NotYet("no socket".into()) });
            };
            let mut monitor = BufReader::new(stream);
            Ok(Look::Done(call(&mut monitor, "qmp_capabilities", json!({})).ok().map(|_| monitor)))
        })?;
        let Some(monitor) = greeted else {
            process.wait(SETTLE_DEADLINE)?;
            bail!("{}", fs::read_to_string(log)?)
        };
        Ok(Self { process, monitor })
    }

    pub fn call(&mut self, command: &str, arguments: Value) -> Result<Value> {
        call(&mut self.monitor, command, arguments)
    }

    /// Runs a command of qemu-io on the disk. QEMU does not return its result.
    pub fn io(&mut self, line: &str) -> Result<()> {
        let line = format!("qemu-io disk \"{line}\"");
        self.call("human-monitor-command", json!({"command-line": line})).map(drop)
    }

    /// Copies the disk by `blockdev-backup` or `blockdev-mirror`. Returns the monitor's slowest answer.
    ///
    /// The target gets the format qcow2: a backup allocates all holes of a raw one.
    pub fn copy(&mut self, command: &str, target: &Path, size_bytes: u64) -> Result<Duration> {
        run(
            "qemu-img",
            ["create", "-q", "-f", "qcow2", &target.display().to_string(), &size_bytes.to_string()],
        )?;
        let file = json!({"driver": "file", "filename": target, "discard": "unmap"});
        self.call(
            "blockdev-add",
            json!({"driver": "qcow2", "node-name": "copy", "discard": "unmap", "file": file}),
        )?;
        let job = json!({"job-id": "job", "device": "disk", "target": "copy", "sync": "full", "auto-dismiss": false});
        let (mut asked, mut slowest) = (Instant::now(), Duration::ZERO);
        self.call(command, job)?;
        loop {
            let job = self.call("query-jobs", json!({}))?[0].take();
            slowest = slowest.max(asked.elapsed());
            ensure!(job["error"].is_null(), "{job}");
            match job["status"].as_str() {
                Some("concluded") => break,
                // A mirror then ends with a complete copy, and the guest keeps its disk.
                Some("ready") => drop(self.call("block-job-cancel", json!({"device": "job"}))),
                _ => {}
            }
            std::thread::sleep(JOB_POLL);
            asked = Instant::now();
        }
        self.call("job-dismiss", json!({"id": "job"}))?;
        self.call("blockdev-del", json!({"node-name": "copy"})).map(|_| slowest)
    }
}

fn call(monitor: &mut BufReader<UnixStream>, command: &str, arguments: Value) -> Result<Value> {
    monitor
        .get_mut()
        .write_all(json!({"execute": command, "arguments": arguments}).to_string().as_bytes())?;
    // The other lines are events.
    for line in monitor.lines() {
        let mut reply: Value = serde_json::from_str(&line?)?;
        ensure!(reply["error"].is_null(), "{command}: {reply}");
        if let Some(result) = reply.get_mut("return") {
            return Ok(result.take());
        }
    }
    bail!("QEMU has ended during {command}")
}
