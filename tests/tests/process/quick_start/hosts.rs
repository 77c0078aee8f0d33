//! The three hosts of the tutorial, as namespaces on one bridge, and the console of its guest.
//!
//! Each host has its own name, address, processes, devices and system directories. Scripts stand in for three programs:
//! `systemctl` starts services, `curl` writes a small disk image, and `virt-install` adds the kernel that it lacks.
//!
//! Invariants
//! - A host has no disk of this machine. Its `/dev/sdb` is a file.
//! - A host that is switched off sends nothing more, not even the end of its connections.

use std::fs::{self, File, Permissions};
use std::io::{PipeWriter, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use xsan_tests::cluster::Answer;
use xsan_tests::cluster::node::program;
use xsan_tests::support::process::{Handle, Running, children};
use xsan_tests::support::wait::{Look, until};

/// A guest boots under emulation, maybe beside other tests.
pub const DEADLINE: Duration = Duration::from_secs(120);

pub const START_SERVICES: &str = "for unit in $(ls /etc/enabled); do systemctl enable $unit --now; done";

/// The first process of a host. The arguments are the host's name, and the file that reports the end of its boot.
const BOOT: &str = r#"
hostname "$1"
if [ ! -e "$1" ]; then
    mkdir -p "$1/lib/root" "$1/log"
    cp -a /etc "$1/etc"
    rm -rf "$1"/etc/libvirt/* "$1/etc/xsan"
    # virt-install reads its list of USB devices there.
    if [ -d /var/lib/usbutils ]; then cp -a /var/lib/usbutils "$1/lib"; fi
    # swtpm_setup signs the certificates of a TPM there.
    install -d -o "$(stat -c %u /var/lib/swtpm-localca)" "$1/lib/swtpm-localca"
    # libvirt changes the owner of a kernel, so it gets a copy.
    cp "$XSAN_GUEST/vmlinuz" "$XSAN_GUEST/initrd" "$1/lib"
    truncate -s 512M "$1/lib/disk"
fi
mount --bind "$1/etc" /etc
mount --bind "$1/lib" /var/lib
mount --bind "$1/log" /var/log
for private in /run /var/cache; do mount -t tmpfs none $private; done
mkdir -p /run/systemd/system /run/lock /run/dev /etc/enabled
mount -t tmpfs -o mode=755 none /run/dev
for kept in null zero full random urandom tty ptmx fuse fd; do cp -a /dev/$kept /run/dev; done
for kept in pts shm; do mkdir /run/dev/$kept; mount --rbind /dev/$kept /run/dev/$kept; done
ln -s /var/lib/disk /run/dev/sdb
umount --lazy /dev
mount --no-mtab --move /run/dev /dev
# libvirt would leave the control groups of killed guests on this machine.
if mountpoint -q /sys/fs/cgroup; then umount --lazy /sys/fs/cgroup; fi
ip link set lo up
touch "$2"
while true; do sleep 1000; done
"#;

const SYSTEMCTL: &str = r#"
case "$*" in
"cat xsan-node.service" | "is-active xsan-node.service") ;;
"enable xsan-node.service --now")
    [ ! -e /run/node.pid ] || exit 0
    touch "/etc/enabled/$2"
    : > /var/log/node.log
    xsan-node --data-dir /var/lib/xsan >> /var/log/node.log 2>&1 < /dev/null &
    echo $! > /run/node.pid
    until grep -q " serves" /var/log/node.log; do kill -0 $!; sleep 0.1; done ;;
"enable libvirtd.service --now")
    touch "/etc/enabled/$2"
    mkdir -p /var/log/libvirt
    pgrep -x virtlogd > /dev/null || virtlogd --daemon
    uuid=c7a5fdbd-edaf-9455-926a-d65c16db180$(hostname | cut -d- -f2)
    printf 'listen_tls = 0\nlisten_tcp = 1\nauth_tcp = "none"\nhost_uuid = "%s"\n' $uuid > /etc/libvirt/libvirtd.conf
    libvirtd --listen > /var/log/libvirtd.log 2>&1 < /dev/null &
    until virsh uri > /dev/null 2>&1; do kill -0 $!; sleep 0.1; done ;;
*) exit 1 ;;
esac
"#;

/// The image has a shell on its console. The initrd of `tools/guest-image` continues there because of `on-disk`.
const CURL: &str = r#"
mkdir -p image/root
for name in sh cat sync stty; do
    cp -L --parents /bin/$name $(ldd /bin/$name | grep -o '/[^ ]*') image
done
printf '#!/bin/sh\ncd /root; stty -echo; while true; do sh; done\n' > image/init
chmod +x image/init
touch image/on-disk
mke2fs -q -t ext4 -d image image.raw 32M > /dev/null
qemu-img convert -O qcow2 image.raw "${2##*/}"
"#;

/// The guest has one CPU, like those of all other tests.
const VIRT_INSTALL: &str = r#"
exec /usr/bin/virt-install "$@" --vcpus 1 --boot "kernel=/var/lib/vmlinuz,initrd=/var/lib/initrd,kernel_args=console=ttyS0 quiet"
"#;

/// The bridge between the hosts, and the directory with their files.
pub struct Network {
    pub directory: PathBuf,
    bridge: Running,
}

impl Network {
    pub fn start(directory: &Path) -> Result<Self> {
        fs::create_dir(directory.join("bin"))?;
        let scripts =
            [("boot", BOOT), ("systemctl", SYSTEMCTL), ("curl", CURL), ("virt-install", VIRT_INSTALL)];
        for (name, script) in scripts {
            let path = directory.join("bin").join(name);
            fs::write(&path, format!("#!/bin/sh -e{script}"))?;
            fs::set_permissions(path, Permissions::from_mode(0o755))?;
        }
        let script = r#"ip link add lan up type bridge; touch "$0"; exec sleep infinity"#;
        let bridge = start_until_ready(command(directory, "unshare")?.args(["--net", "sh", "-ec", script]))?;
        Ok(Self { directory: directory.to_owned(), bridge })
    }

    /// Boots `host-NUMBER` with the files of its last boot, and starts its enabled services.
    pub fn switch_on(&self, number: u8) -> Result<Host> {
        let host = self.boot(number)?;
        host.check(START_SERVICES).map(|()| host)
    }

    /// Like `switch_on`, without the services.
    pub fn boot(&self, number: u8) -> Result<Host> {
        let mut unshare = command(&self.directory, "unshare")?;
        unshare.args("--mount --net --uts --pid --fork --kill-child --mount-proc boot".split(' '));
        let namespaces = start_until_ready(unshare.arg(format!("host-{number}")))?;
        let init = Handle::open(children(namespaces.pid())?.pop().context("the host has ended")?)?;
        let peer = format!("name eth0 address 02:00:00:00:00:0{number} netns {}", init.pid);
        self.ip(&format!("link add to-{number} up master lan type veth peer {peer}"))?;
        let host = Host { number, directory: self.directory.clone(), init, _namespaces: namespaces };
        host.check(&format!("ip address add 192.168.1.1{number}/24 dev eth0; ip link set eth0 up"))?;
        Ok(host)
    }

    /// Plugs the cable of a host in or out. The host itself does not see that.
    pub fn set_link(&self, number: u8, is_up: bool) -> Result<()> {
        self.ip(&format!("link set to-{number} {}", if is_up { "master lan" } else { "nomaster" }))
    }

    pub fn switch_off(&self, host: Host) -> Result<()> {
        self.ip(&format!("link delete to-{}", host.number))?;
        host.init.kill()
    }

    fn ip(&self, arguments: &str) -> Result<()> {
        let mut nsenter = command(&self.directory, "nsenter")?;
        nsenter.args(["--net", "--target", &self.bridge.pid().to_string(), "ip"]).args(arguments.split(' '));
        Answer::of(&mut nsenter)?.succeeded().map(drop)
    }
}

/// A command with the environment of the hosts.
fn command(directory: &Path, name: &str) -> Result<Command> {
    let guest =
        std::env::var("XSAN_GUEST").context("XSAN_GUEST names the directory of the guest's kernel")?;
    let (scripts, programs) = (directory.join("bin"), program("xsan-node").with_file_name(""));
    let path = format!("{}:{}:/usr/sbin:/usr/bin:/sbin:/bin", scripts.display(), programs.display());
    let mut command = Command::new(name);
    command.current_dir(directory).env_clear();
    command.env("PATH", path).env("HOME", "/var/lib/root").env("XSAN_GUEST", guest);
    Ok(command)
}

/// Gives a command the name of a file as its last argument, and waits until it has created that file.
fn start_until_ready(command: &mut Command) -> Result<Running> {
    let ready = command.get_current_dir().context("the command has no directory")?.join("ready");
    let mut running = Running::start(command.arg(&ready).stdin(Stdio::null()))?;
    until("new namespaces", DEADLINE, || {
        ensure!(running.exit_status()?.is_none(), "{command:?} has ended");
        Ok(fs::remove_file(&ready).map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
    })?;
    Ok(running)
}

/// A host that is switched on. Dropping it ends all its processes.
pub struct Host {
    number: u8,
    directory: PathBuf,
    init: Handle,
    _namespaces: Running,
}

impl Host {
    /// Runs a script of the shell until its first failure. Standard output also has its standard error.
    pub fn run(&self, script: &str) -> Result<Answer> {
        let (seconds, script) = (DEADLINE.as_secs().to_string(), format!("exec 2>&1; cd; {script}"));
        Answer::of(self.enter()?.args(["timeout", "--signal=KILL", &seconds, "sh", "-ec", &script]))
    }

    /// Runs a script that must succeed. Its error shows each command that has run.
    pub fn check(&self, script: &str) -> Result<()> {
        self.run(&format!("set -x; {script}"))?.succeeded().map(drop)
    }

    /// Runs `virsh console` in a terminal, and waits until the guest runs commands.
    pub fn open_console(&self, line: &str) -> Result<Console> {
        let screen = self.directory.join(format!("console-{}.log", self.number));
        let (input, keyboard) = std::io::pipe()?;
        let mut script = self.enter()?;
        script.args(["script", "--quiet", "--flush", "--command", line, "/dev/null"]);
        let terminal = Running::start(script.stdin(input).stdout(File::create(&screen)?))?;
        let mut console = Console { screen, keyboard, commands: 0, terminal };
        until("the guest to boot", DEADLINE, || {
            let text = console.text()?;
            if console.terminal.exit_status()?.is_some() {
                let logs = self.run("tail -n 20 /var/log/libvirt/qemu/* /var/log/*.log")?.stdout;
                bail!("{line} has ended:\n{text}\n{logs}");
            }
            // The guest drops input while it boots. The shell expands `$#`, so an echo is no answer.
            if text.contains("Escape character") {
                writeln!(console.keyboard, "echo ready $#")?;
            }
            Ok(if text.contains("ready 0") { Look::Done(()) } else { Look::NotYet(text) })
        })?;
        Ok(console)
    }

    fn enter(&self) -> Result<Command> {
        let mut nsenter = command(&self.directory, "nsenter")?;
        nsenter.args(["--mount", "--net", "--uts", "--pid", "--target", &self.init.pid.to_string()]);
        Ok(nsenter)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Err(error) = self.init.kill() {
            eprintln!("host-{} could not be ended: {error}", self.number);
        }
    }
}

/// A terminal with the guest's console.
pub struct Console {
    screen: PathBuf,
    keyboard: PipeWriter,
    commands: u32,
    terminal: Running,
}

impl Console {
    /// All text that the terminal has shown.
    pub fn text(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(&self.screen)?).replace('\r', ""))
    }

    /// Runs a command in the guest, expects success, and returns its output.
    pub fn run(&mut self, line: &str) -> Result<String> {
        self.commands += 1;
        let (begin, end) = (format!("begin {}\n", self.commands), format!("end {}: ", self.commands));
        writeln!(self.keyboard, "echo {}; {line}; echo {end}$?", begin.trim_end())?;
        until(&format!("the guest to run {line}"), DEADLINE, || {
            let text = self.text()?;
            let answer = text.split_once(&begin).and_then(|(_, rest)| rest.split_once(&end));
            let Some((output, status)) = answer.filter(|(_, status)| status.contains('\n')) else {
                return Ok(Look::NotYet(text));
            };
            ensure!(status.starts_with("0\n"), "{line} has failed in the guest:\n{output}");
            Ok(Look::Done(output.to_owned()))
        })
    }
}
