//! The recipes of `deploy/exports`: Ganesha with Linux's client in a guest, and Samba with its own client.
//!
//! Server and client have a network namespace of their own.

use std::fs::{self, File};
use std::io::Write;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use xsan_tests::cluster::node::program;
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::faults::namespace::Namespace;
use xsan_tests::load::files::Mount;
use xsan_tests::support::process::Running;
use xsan_tests::support::wait::{Look, until};

/// The guest's part. It tells its progress by files, and ends with the test's file `stop`.
const GUEST: &str = "
    modprobe -a virtio_net nfsv4; ip link set eth0 up; ip address add 10.0.2.15/24 dev eth0
    cat /dev/vda > /bin/fsx; chmod 755 /bin/fsx
    mount -t nfs4 -o vers=4.2,addr=10.0.2.2,clientaddr=10.0.2.15,timeo=20 10.0.2.2:/home /mnt &&
    cd /mnt/a/b && exec 7< kept && (
        round=1
        until ls | grep -q stop; do
            fsx -f /tmp/fsx.toml -P /tmp -N 300 -S $round fsx || exit
            round=$((round + 1)); mkdir -p ../round-$round || exit
        done
    ) && cat - ../../seen <&7
    echo the guest has ended with $?; poweroff -f
";
/// A guest boots under software emulation, and a new Ganesha has a grace period.
const GUEST_DEADLINE: Duration = Duration::from_secs(240);

fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

fn start() -> (Cluster, [Mount; 2], Namespace) {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.run("policy create files --replica-count 3").unwrap();
    cluster.run("fs create home --policy files").unwrap();
    let mounts = [0, 1].map(|index| Mount::start(&cluster, index, "home").unwrap());
    (cluster, mounts, Namespace::create().unwrap())
}

/// Returns a shell in the namespace. It sees `mount` at /mnt/home, and the cluster's directories in place of the host's.
fn shell(cluster: &Cluster, namespace: &Namespace, mount: &Mount, script: &str) -> Command {
    let prepare = r#"
        mount -t tmpfs none /mnt; mkdir /mnt/home; mount --bind "$1" /mnt/home; umount --lazy "$1"
        for private in /run /var/lib/nfs /var/lib/samba /var/cache/samba /var/log; do
            mkdir -p "host$private"; mount --bind "host$private" "$private"
        done
        mkdir -p /run/ganesha /run/samba /var/lib/nfs/ganesha /var/lib/samba/private
        ip address replace 192.0.2.1/24 dev lo
    "#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", &format!("{prepare}\n{script}"), "sh"]).arg(&mount.directory);
    namespace.confine(command.current_dir(cluster.directory()));
    command
}

fn serve(cluster: &Cluster, namespace: &Namespace, mount: &Mount, (script, port): (&str, u16)) -> Running {
    let log = File::options().create(true).append(true).open(cluster.directory().join("server.log")).unwrap();
    let mut command = shell(cluster, namespace, mount, script);
    let server = Running::start(command.stdout(log.try_clone().unwrap()).stderr(log)).unwrap();
    until("the server", SETTLE_DEADLINE, || {
        let connected = namespace.enter(|| Ok(TcpStream::connect(("127.0.0.1", port))?));
        Ok(connected.map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
    })
    .unwrap();
    server
}

fn start_guest(cluster: &Cluster, namespace: &Namespace) -> (Running, PathBuf) {
    let (image, place) = (PathBuf::from(std::env::var_os("XSAN_GUEST").unwrap()), cluster.directory());
    let mut command = Command::new("qemu-system-x86_64");
    command.args([
        "-accel",
        "tcg",
        "-m",
        "512",
        "-display",
        "none",
        "-monitor",
        "none",
        "-no-reboot",
        "-nodefaults",
    ]);
    command.arg("-kernel").arg(image.join("vmlinuz")).arg("-initrd").arg(image.join("initrd"));
    command.args(["-append", "console=ttyS0 quiet panic=-1", "-serial", "stdio"]);
    command.args(["-netdev", "user,id=n,ipv6=off", "-device", "virtio-net-pci,netdev=n,romfile="]);
    let fsx = source("../target/suites/bin/fsx");
    command.arg("-drive").arg(format!("file={},format=raw,if=virtio,readonly=on", fsx.display()));
    let ((input, mut keys), console) = (std::io::pipe().unwrap(), place.join("console"));
    namespace.confine(command.stdin(input).stdout(File::create(&console).unwrap()));
    let guest = Running::start(&mut command).unwrap();
    until("the guest", GUEST_DEADLINE, || {
        let text = fs::read_to_string(&console)?;
        Ok(if text.contains("guest is ready") { Look::Done(()) } else { Look::NotYet(text) })
    })
    .unwrap();
    write!(keys, "cat > /tmp/fsx.toml <<'END'\n{}END\n{GUEST}", include_str!("../fsx.toml")).unwrap();
    (guest, console)
}

/// A client got ESTALE and a false ENOENT as soon as the server's kernel had dropped its inodes.
#[test]
fn fsx_passes_over_nfs_while_its_server_loses_its_caches_its_node_and_its_host() {
    let (mut cluster, mounts, namespace) = start();
    let recipe = fs::read_to_string(source("../deploy/exports/ganesha.conf")).unwrap();
    // The guest has only root, and comes from the namespace's own address.
    let recipe = recipe
        .replace("= root_squash", "= no_root_squash")
        .replace("192.0.2.0/24", "127.0.0.1, 192.0.2.0/24");
    fs::write(cluster.directory().join("ganesha.conf"), recipe).unwrap();
    let ganesha = ("exec ganesha.nfsd -F -L STDERR -f ganesha.conf", 2049);
    let other = |path: &str| mounts[1].path(path);
    fs::create_dir_all(other("a/b")).unwrap();
    fs::write(other("a/b/kept"), "kept open, ").unwrap();
    let mut server = serve(&cluster, &namespace, &mounts[0], ganesha);
    let (mut guest, console) = start_guest(&cluster, &namespace);
    let rounds = || fs::read_dir(other("a")).unwrap().count();
    let wait_rounds = || {
        let wanted = rounds() + 2;
        until("rounds of fsx", GUEST_DEADLINE, || {
            let text = fs::read_to_string(&console)?;
            anyhow::ensure!(!text.contains("has ended"), "{text}");
            Ok(if rounds() >= wanted { Look::Done(()) } else { Look::NotYet(text) })
        })
        .unwrap();
    };
    wait_rounds();
    // A remount drops the names and inodes that nothing has open.
    let mut remount = Command::new(program("xsan-mount"));
    Answer::of(remount.args(["-o", "remount", "home"]).arg(&mounts[0].directory))
        .unwrap()
        .succeeded()
        .unwrap();
    wait_rounds();
    cluster.kill_node(0).and_then(|()| cluster.start_again(&[0])).unwrap();
    wait_rounds();
    // The kernel of this mount has seen none of the files.
    server.kill().unwrap();
    let fresh = Mount::start(&cluster, 2, "home").unwrap();
    server = serve(&cluster, &namespace, &fresh, ganesha);
    wait_rounds();
    fs::write(other("seen"), "and new\n").and_then(|()| fs::write(other("a/b/stop"), "")).unwrap();
    guest.wait(GUEST_DEADLINE).unwrap();
    let text = fs::read_to_string(&console).unwrap();
    assert!(text.contains("kept open, and new\nthe guest has ended with 0"), "{text}");
    println!("{} rounds of 300 operations", rounds() - 1);
    server.kill().unwrap();
    drop((fresh, mounts));
    cluster.stop().unwrap();
}

#[test]
fn samba_shares_a_mount_with_its_previous_versions() {
    let (cluster, mounts, namespace) = start();
    fs::copy(source("../deploy/exports/smb.conf"), cluster.directory().join("smb.conf")).unwrap();
    let start = "printf 'secret\\nsecret\\n' | smbpasswd -c smb.conf -s -a root
        exec smbd --foreground --no-process-group --debug-stdout -s \"$PWD/smb.conf\"";
    let mut server = serve(&cluster, &namespace, &mounts[0], (start, 445));
    let client = |commands: &str| {
        let script = format!("exec smbclient -s smb.conf //127.0.0.1/home -U root%secret -c '{commands}'");
        Answer::of(&mut shell(&cluster, &namespace, &mounts[0], &script)).unwrap().succeeded().unwrap().stdout
    };
    let local = |name: &str| cluster.directory().join(name);
    fs::write(local("report"), vec![7; 3_000_000]).unwrap();
    client("mkdir work; put report work/draft; rename work/draft work/report");
    assert!(fs::read(mounts[1].path("work/report")).unwrap() == vec![7; 3_000_000]);
    cluster.run("fs snapshot create home@auto-20260102-030405").unwrap();
    fs::write(mounts[1].path("work/report"), "new").unwrap();
    assert!(client("allinfo work/report").contains("@GMT-2026.01.02-03.04.05"));
    client("get work/report new; get @GMT-2026.01.02-03.04.05/work/report old");
    assert_eq!(fs::read(local("new")).unwrap(), b"new");
    assert!(fs::read(local("old")).unwrap() == vec![7; 3_000_000]);
    server.kill().unwrap();
    drop(mounts);
    cluster.stop().unwrap();
}
