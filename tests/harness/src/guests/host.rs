//! A guest that plays a host with kernel clients. It runs the programs of this machine: see `tools/host-image`.
//!
//! It reaches the nodes of a switched cluster through QEMU's user network, with the address of the harness.

use std::fs::{self, File};
use std::io::{PipeWriter, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cluster::Cluster;
use crate::cluster::node::binary_directory;
use crate::support::process::Running;
use crate::support::wait::{Look, until};

/// The guest is emulated, and shares the cores with other tests.
const DEADLINE: Duration = Duration::from_secs(300);
/// The port of the guest that `forwarded` leads to.
pub const FORWARDED_PORT: u16 = 7000;

pub struct Host {
    /// Leads to `FORWARDED_PORT`.
    pub forwarded: SocketAddr,
    keys: PipeWriter,
    console: PathBuf,
    /// The length of the console's text that earlier commands have printed.
    seen: usize,
    qemu: Running,
}

impl Host {
    /// Boots the guest. Its `xsan-cli` asks any node of the cluster.
    pub fn start(cluster: &Cluster) -> Result<Self> {
        Self::start_with(cluster, "host", "")
    }

    /// Like `start`, with the arguments of `boot`.
    pub fn start_with(cluster: &Cluster, image: &str, parameters: &str) -> Result<Self> {
        let machine = "-accel tcg -cpu max -m 1024 -device virtio-net-pci,netdev=n,romfile=";
        let mut host = Self::boot(cluster.directory(), image, machine, parameters)?;
        let nodes = Vec::from_iter(cluster.nodes().iter().map(|node| node.control.to_string())).join(",");
        host.run(&format!("export XSAN_ADDRESS={nodes}"))?;
        Ok(host)
    }

    /// Boots the named image, with further `parameters` for its kernel.
    ///
    /// `machine` has QEMU's options, with paths relative to `directory`, and a card for the network `n`.
    pub fn boot(directory: &Path, image: &str, machine: &str, parameters: &str) -> Result<Self> {
        let image =
            PathBuf::from(std::env::var_os("XSAN_GUEST").context("XSAN_GUEST is not set; use tools/test")?)
                .join(image);
        let forwarded = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let mut command = Command::new("qemu-system-x86_64");
        command.args("-display none -monitor none -no-reboot -nodefaults -serial stdio".split(' '));
        command.arg("-kernel").arg(image.join("vmlinuz")).arg("-initrd").arg(image.join("initrd"));
        command.args(["-append", &format!("console=ttyS0 loglevel=1 panic=-1 mitigations=off {parameters}")]);
        command
            .args(["-virtfs", "local,path=/,mount_tag=root,security_model=none,readonly=on,multidevs=remap"]);
        // Devices without a bus must come before the further buses of a machine.
        command.current_dir(directory).args(machine.split_whitespace());
        command.args(["-netdev", &format!("user,id=n,ipv6=off,hostfwd=tcp:{forwarded}-:{FORWARDED_PORT}")]);
        let ((input, keys), console) = (std::io::pipe()?, directory.join("console"));
        let qemu = Running::start(command.stdin(input).stdout(File::create(&console)?))?;
        let mut host = Self { forwarded, keys, console, seen: 0, qemu };
        host.read_until("guest is ready\n")?;
        host.run(&format!("export PATH={}:$PATH", binary_directory().canonicalize()?.display()))?;
        Ok(host)
    }

    /// Returns the new text of the console before `end`.
    fn read_until(&mut self, end: &str) -> Result<String> {
        let text = until(&format!("the guest to print {end:?}"), DEADLINE, || {
            ensure!(self.qemu.exit_status()?.is_none(), "QEMU has ended");
            let text = String::from_utf8_lossy(&fs::read(&self.console)?)[self.seen..].to_owned();
            Ok(text
                .find(end)
                .map_or_else(|| Look::NotYet(text.clone()), |at| Look::Done(text[..at].to_owned())))
        })?;
        self.seen += text.len() + end.len();
        Ok(text)
    }

    /// Runs lines in the guest's one shell. Returns the exit code of the last, and the output of all.
    pub fn try_run(&mut self, script: &str) -> Result<(u8, String)> {
        writeln!(self.keys, "{{ {script}\n}} </dev/null; printf '\\n=%s\\n== ended\\n' $?")?;
        let text = self.read_until("\n== ended\n")?;
        let (output, code) = text.rsplit_once("\n=").context("the shell prints the exit code")?;
        Ok((code.parse()?, output.trim().to_owned()))
    }

    /// Like `try_run`, for a script that must succeed. The error has the end of the kernel's log.
    pub fn run(&mut self, script: &str) -> Result<String> {
        let (code, output) = self.try_run(script)?;
        ensure!(code == 0, "{script} ended with {code}: {output}\n{}", self.try_run("dmesg | tail -n 30")?.1);
        Ok(output)
    }

    /// Waits until a condition of the shell holds.
    pub fn wait(&mut self, condition: &str) -> Result<()> {
        self.run(&format!("(for _ in $(seq 400); do {condition} && exit; sleep 0.2; done; false)")).map(drop)
    }
}
