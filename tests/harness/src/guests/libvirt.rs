//! Runs libvirtd for one node, apart from the host's own, and small guests in it.
//!
//! libvirtd and its guests have their own mounts and process numbers. So they use no configuration of the host,
//! and all of them end with the harness.

use std::fs::{self, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::cluster::Answer;
use crate::support::process::{Handle, Running, child_named, children};
use crate::support::wait::{Look, until};

const START_DEADLINE: Duration = Duration::from_secs(30);
/// A guest boots under software emulation, maybe beside other tests.
const BOOT_DEADLINE: Duration = Duration::from_secs(90);
const RUN_DEADLINE: Duration = Duration::from_secs(150);

/// Prepares the mounts and starts libvirtd. The arguments are its directory, then pairs of paths.
/// At the second path of a pair, libvirtd and its guests see the first one.
const START: &str = r#"
set -e
directory=$1
shift
while [ $# -gt 0 ]; do mount --bind "$1" "$2"; shift 2; done
for private in /etc/libvirt /var/lib/libvirt /run/libvirt /var/cache/libvirt /var/log/libvirt; do
    mkdir -p "$private"
    mount -t tmpfs none "$private"
done
cp "$directory"/*.conf /etc/libvirt/
# If root may use KVM and QEMU's user may not, libvirtd asks QEMU for its features again at each call.
devices=/run/libvirt/devices
mkdir $devices
mount -t tmpfs none $devices
cp -ax /dev/. $devices
rm -f $devices/kvm
for kept in pts shm; do mount --rbind /dev/$kept $devices/$kept; done
umount --lazy /dev
mount --no-mtab --move $devices /dev
mount --bind "$directory/consoles" "${directory%/*}/consoles"
# The shell is the first process here, and takes in the guests' processes that have ended.
while true; do
    libvirtd --config /etc/libvirt/libvirtd.conf --pid-file "$directory/libvirtd.pid" || sleep 0.2
done
"#;
/// The options of `virt-install` that all guests have.
const MACHINE: &str = "--import --noreboot --noautoconsole --osinfo linux2020 --virt-type qemu --machine q35 \
    --cpu qemu64 --vcpus 1 --memory 384 --memorybacking source.type=memfd,access.mode=shared \
    --network none --graphics none --memballoon none --rng none --controller usb,model=none \
    --channel unix,target.type=virtio,target.name=org.qemu.guest_agent.0";
const QEMU_CONF: &str = r#"
security_driver = "none"
remember_owner = 0
stdio_handler = "file"
"#;

/// Where the libvirtd of a node has its socket. Nodes of tests never ask the host's own libvirtd.
pub fn uri(directory: &Path, index: usize) -> String {
    let socket = directory.join(format!("libvirt-{index}/libvirt-sock"));
    format!("qemu+unix:///system?socket={}", socket.display())
}

/// A libvirtd on the host of one node.
#[derive(Debug)]
pub struct Libvirt {
    directory: PathBuf,
    uri: String,
    running: Running,
}

impl Libvirt {
    /// `bound`: at the second path of each pair, guests see the first one.
    pub fn start(directory: &Path, index: usize, bound: &[(&Path, &Path)]) -> Result<Self> {
        let own = directory.join(format!("libvirt-{index}"));
        // QEMU runs as a user of its own.
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
        // A guest that moves keeps the path of its console, and leaves the old socket behind.
        for consoles in [own.join("consoles"), directory.join("consoles")] {
            fs::create_dir_all(&consoles)?;
            fs::set_permissions(consoles, Permissions::from_mode(0o777))?;
        }
        fs::write(own.join("qemu.conf"), QEMU_CONF)?;
        // libvirt refuses to move a guest between hosts with the same identity.
        let identity = format!("c7a5fdbd-edaf-9455-926a-d65c16db18{index:02}");
        let settings = format!(
            "unix_sock_dir = \"{}\"\nauth_unix_rw = \"none\"\nhost_uuid = \"{identity}\"\n",
            own.display()
        );
        fs::write(own.join("libvirtd.conf"), settings)?;
        let mut command = Command::new("unshare");
        command.args([
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "--propagation",
            "slave",
        ]);
        command.args(["sh", "-c", START, "sh"]).arg(&own);
        command.args(bound.iter().flat_map(|(from, to)| [from, to]));
        let log = fs::File::create(own.join("libvirtd.log"))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let running = Running::start(&mut command)?;
        let libvirt = Self { directory: own, uri: uri(directory, index), running };
        libvirt.wait_ready()?;
        Ok(libvirt)
    }

    fn wait_ready(&self) -> Result<()> {
        until("libvirtd to answer", START_DEADLINE, || {
            let answer = self.try_virsh(&["version"])?;
            Ok(match answer.clone().succeeded() {
                Ok(_) => Look::Done(()),
                Err(_) => Look::NotYet(answer.stderr),
            })
        })
    }

    /// The first process of the namespace. libvirtd and all guests are its children.
    fn shell(&self) -> Result<u32> {
        children(self.running.pid())?.pop().context("the namespace of libvirtd has ended")
    }

    /// The present process of libvirtd.
    pub fn daemon(&self) -> Result<Handle> {
        child_named(self.shell()?, "libvirtd")?.context("libvirtd does not run")
    }

    /// Kills libvirtd, and waits for the next one. Guests keep running.
    pub fn restart(&self) -> Result<()> {
        self.daemon()?.kill()?;
        self.wait_ready()
    }

    /// The QEMU of a guest.
    pub fn qemu(&self, guest: &str) -> Result<Handle> {
        let is_meant = |pid: &u32| {
            fs::read_to_string(format!("/proc/{pid}/cmdline"))
                .is_ok_and(|line| line.contains(&format!("guest={guest},")))
        };
        Ok(Handle::open(
            children(self.shell()?)?.into_iter().find(is_meant).context("the guest does not run")?,
        )?)
    }

    /// A directory in which QEMU may create sockets.
    pub fn sockets(&self) -> PathBuf {
        self.directory.join("consoles")
    }

    pub fn uri(&self) -> &str {
        &self.uri
    }

    pub fn try_virsh(&self, arguments: &[&str]) -> Result<Answer> {
        Answer::of(Command::new("virsh").args(["--connect", &self.uri]).args(arguments))
    }

    /// Runs virsh, expects success, and returns what it printed.
    pub fn virsh(&self, arguments: &[&str]) -> Result<String> {
        Ok(self.try_virsh(arguments)?.succeeded()?.stdout.trim().to_owned())
    }

    /// Defines a guest with `virt-install`, and does not start it. `disk` is the value of its option `--disk`.
    ///
    /// Its kernel is in the directory that the variable `XSAN_GUEST` names; `tools/guest-image` makes it.
    pub fn define(&self, name: &str, disk: &str) -> Result<()> {
        let image =
            std::env::var("XSAN_GUEST").context("XSAN_GUEST names the directory of the guest's kernel")?;
        let boot =
            format!("kernel={image}/vmlinuz,initrd={image}/initrd,kernel_args=console=ttyS0 quiet panic=-1");
        self.define_with(name, disk, &boot)
    }

    /// Like [`Self::define`], with this value of the option `--boot`.
    pub fn define_with(&self, name: &str, disk: &str, boot: &str) -> Result<()> {
        let console = self.directory.with_file_name("consoles").join(name);
        let mut command = Command::new("virt-install");
        // It writes a log there.
        command.env("XDG_CACHE_HOME", &self.directory);
        command
            .args(["--connect", &self.uri, "--name", name, "--disk", disk])
            .args(MACHINE.split_whitespace());
        command.arg(format!("--boot={boot}"));
        command.arg(format!("--serial=unix,mode=bind,path={}", console.display()));
        Answer::of(&mut command)?.succeeded().map(drop)
    }

    /// Starts a guest, and waits until it runs commands.
    pub fn boot(&self, name: &str) -> Result<Guest> {
        self.virsh(&["start", name])?;
        let guest = Guest { console: self.sockets().join(name), commands: 0 };
        read_until(&mut guest.connect()?, BOOT_DEADLINE, |text| {
            text.contains("guest is ready").then_some(())
        })
        .context("the guest does not boot")?;
        Ok(guest)
    }
}

/// A guest that runs commands from its serial console.
#[derive(Debug)]
pub struct Guest {
    console: PathBuf,
    commands: u32,
}

impl Guest {
    /// Uses the console on the host to which the guest has moved.
    pub fn follow(&mut self, to: &Libvirt) {
        self.console =
            to.sockets().join(self.console.file_name().expect("a console has the name of its guest"));
    }

    /// Waits until the guest has noticed a hot-plugged disk.
    pub fn wait_for_disk(&mut self, disk: &str) -> Result<()> {
        self.run(&format!("until [ -b /dev/{disk} ]; do sleep 1; done")).map(drop)
    }

    /// Runs a command of the shell, expects success, and returns what it printed.
    pub fn run(&mut self, command: &str) -> Result<String> {
        self.run_watched(self.connect()?, command, |_| {})
    }

    /// Runs a command that prints all the time, and causes a fault once it does. Returns its longest pause since.
    /// The host measures it, because the clock of a paused guest stands still.
    pub fn longest_silence(
        &mut self,
        command: &str,
        fault: impl Fn() -> Result<()> + Sync,
    ) -> Result<Duration> {
        let (mut length, mut since, mut longest) = (0, Instant::now(), Duration::ZERO);
        // Neither output that QEMU keeps back, nor the time to cause the fault, may count as a pause.
        let console = self.connect()?;
        console.set_read_timeout(Some(Duration::from_millis(20)))?;
        std::thread::scope(|scope| {
            let mut caused = None;
            self.run_watched(console, command, |text| {
                if text.len() > length {
                    if caused.is_some() {
                        longest = longest.max(since.elapsed());
                    }
                    (length, since) = (text.len(), Instant::now());
                    caused.get_or_insert_with(|| scope.spawn(&fault));
                }
            })?;
            let caused = caused.context("the command printed nothing")?;
            ensure!(caused.is_finished(), "the command ended before the fault");
            caused.join().expect("the fault does not panic").map(|()| longest)
        })
    }

    /// `watch` gets the output so far, whenever it may have grown.
    fn run_watched(
        &mut self,
        mut console: UnixStream,
        command: &str,
        mut watch: impl FnMut(&str),
    ) -> Result<String> {
        self.commands += 1;
        // The shell computes the number, so an echo of the command is no answer.
        let end = format!("ended {} ", self.commands + 1000);
        writeln!(console, "\n{command}\necho \"ended $(({} + 1000)) $?\"", self.commands)?;
        let (output, status) = read_until(&mut console, RUN_DEADLINE, |text| {
            watch(text);
            let (before, status) = text.split_once(&end)?;
            Some((before.trim().to_owned(), status.split_once('\n')?.0.trim().to_owned()))
        })
        .with_context(|| format!("in the guest: {command}"))?;
        ensure!(status == "0", "{command} ended with {status} in the guest:\n{output}");
        Ok(output)
    }

    fn connect(&self) -> Result<UnixStream> {
        let console = UnixStream::connect(&self.console)
            .with_context(|| format!("the guest has no console at {}", self.console.display()))?;
        console.set_read_timeout(Some(Duration::from_millis(500)))?;
        // A paused guest reads nothing, so its socket fills.
        console.set_write_timeout(Some(START_DEADLINE))?;
        Ok(console)
    }
}

/// Reads until `find` finds something in the text.
fn read_until<T>(
    console: &mut UnixStream,
    deadline: Duration,
    mut find: impl FnMut(&str) -> Option<T>,
) -> Result<T> {
    let started = Instant::now();
    let mut output = Vec::new();
    loop {
        let mut part = [0; 4096];
        match console.read(&mut part) {
            Ok(0) => bail!("the guest has ended"),
            Ok(length) => output.extend_from_slice(&part[..length]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                // After a new connection, QEMU may keep the guest's output until there is input.
                console.write_all(b"\n")?;
            }
            Err(error) => return Err(error.into()),
        }
        let text = String::from_utf8_lossy(&output);
        if let Some(found) = find(&text) {
            return Ok(found);
        }
        ensure!(started.elapsed() < deadline, "no answer within {deadline:?}; so far:\n{text}");
    }
}
