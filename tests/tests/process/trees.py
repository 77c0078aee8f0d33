"""Whole trees of a file system: exact copies, backups, snapshots, quotas and overlays. sharing.rs runs it.

MOUNTS has two mounts of `home`, CLI the program, and WORK a local directory.
"""

import ctypes
import errno
import json
import os
import shutil
import stat
import struct
import subprocess
import time
import unittest
from pathlib import Path

A, B = (Path(path) for path in os.environ["MOUNTS"].split(":"))
WORK = Path(os.environ["WORK"])
MIB = 1 << 20
ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"
LIBC = ctypes.CDLL(None, use_errno=True)


def cli(*words, fails=None):
    done = subprocess.run([os.environ["CLI"], "--json", *map(str, words)], capture_output=True, text=True, errors="replace", check=False)
    assert (done.returncode != 0) == (fails is not None) and (fails or "") in done.stderr, (words, done)
    return json.loads(done.stdout or "null")


def wait_unfinished(objects):
    deadline = time.monotonic() + 60
    while True:
        found = json.loads(subprocess.run([os.environ["CLI"], "--json", "health"], capture_output=True, check=False).stdout)
        if [one["object"] for one in found if one["code"] == "RESTORE_UNFINISHED"] == objects:
            return
        assert time.monotonic() < deadline, found
        time.sleep(0.2)


def acl(user, group, others=0):
    """The owner and the mask have all rights but execution; user 7 and the group have the given ones."""
    entries = [(1, 6, -1), (2, user, 7), (4, group, -1), (0x10, 6, -1), (0x20, others, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def fill(top):
    (top / "in/deep").mkdir(parents=True)
    (top / "in/deep/large").write_bytes(os.urandom(3 * MIB + 5))
    (top / os.fsdecode(b"in/odd \xff\n")).write_bytes(b"")
    (top / "secret").write_bytes(b"secret")
    os.setxattr(top / "secret", ACCESS, acl(6, 0))
    os.setxattr(top / "in", DEFAULT, acl(4, 4))
    with open(top / "sparse", "wb") as file:
        for offset in [5 * MIB, 64 * MIB]:
            os.pwrite(file.fileno(), b"x" * 8192, offset)
        file.truncate(128 * MIB)
    (top / "program").write_bytes(b"#!/bin/sh\n")
    os.symlink("../missing", top / "link")
    os.mkfifo(top / "pipe")
    os.mknod(top / "device", stat.S_IFCHR | 0o640, os.makedev(240, 300))
    for name in ["secret", "in/deep/large", "pipe"]:
        os.link(top / name, top / "in" / f"same-{Path(name).name}")
    for name in ["program", "link", "in", "device", "."]:
        os.chown(top / name, 1234, 77, follow_symlinks=False)
    os.chmod(top / "program", 0o6750)
    os.chmod(top / "in/deep", 0o2500)
    for name in ["program", "in"]:
        os.setxattr(top / name, "user.colour", b"\0red")
        os.setxattr(top / name, "trusted.empty", b"")
    os.utime(top / "program", ns=(10**18 + 1, -(10**15) + 7))


def picture(top):
    """Everything that a copy must keep."""
    found, first = {}, {}
    for path in sorted([top, *top.rglob("*")]):
        name, info = str(path.relative_to(top)), path.lstat()
        attributes = {key: os.getxattr(path, key, follow_symlinks=False) for key in os.listxattr(path, follow_symlinks=False)}
        found[name] = [oct(info.st_mode), info.st_uid, info.st_gid, info.st_mtime_ns, info.st_rdev, attributes]
        found[name].append(first.setdefault(info.st_ino, name))
        if stat.S_ISREG(info.st_mode):
            found[name] += [hash(path.read_bytes()), info.st_blocks * 512 < info.st_size // 2]
        elif stat.S_ISLNK(info.st_mode):
            found[name].append(os.readlink(path))
    return found


def as_user(directory, script):
    return subprocess.run(["sh", "-c", script], cwd=directory, user=7, group=7, extra_groups=[], capture_output=True, text=True, check=False)


class Trees(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        name = self._testMethodName[:24]
        self.a, self.b, self.local, self.place = A / name, B / name, WORK / name, f"home:/{name}"
        self.a.mkdir()
        self.local.mkdir()

    def assert_errno(self, number, call, *arguments):
        with self.assertRaises(OSError) as caught:
            call(*arguments)
        self.assertEqual(errno.errorcode[caught.exception.errno], errno.errorcode[number])

    def test_an_archive_keeps_everything_in_both_directions(self):
        fill(self.local / "tree")
        # The copy must not inherit these.
        (self.local / "back").mkdir()
        for directory in [self.a, self.local / "back"]:
            os.setxattr(directory, DEFAULT, acl(6, 6, 6))
            directory.chmod(0o2755)
        for _ in range(2):
            cli("file", "put", "-a", self.local / "tree", self.place)
            cli("file", "get", "--archive", f"{self.place}/tree", self.local / "back")
        for copy in [self.b / "tree", self.local / "back/tree"]:
            self.assertEqual(picture(copy), picture(self.local / "tree"))

    def test_no_copy_widens_an_acl(self):
        for top in [self.a, self.local]:
            (top / "tree").mkdir()
            (top / "tree/f").write_bytes(b"f")
            os.setxattr(top / "tree/f", ACCESS, acl(6, 0))
        cli("file", "get", "-r", f"{self.place}/tree", self.local / "copy")
        cli("file", "put", "-r", self.local / "tree", f"{self.place}/copy")
        cli("file", "get", f"{self.place}/tree/f", self.local / "plain")
        cli("file", "put", self.local / "tree/f", f"{self.place}/plain")
        for top in [self.b, self.local]:
            self.assertEqual((os.getxattr(top / "copy/f", ACCESS), (top / "plain").stat().st_mode & 0o777), (acl(6, 0), 0o600))

    def restored(self, source, name):
        """Returns the picture of this test's directory in a point."""
        cli("backup", "restore", source, "--name", name, "-r", self.local / "repository")
        self.assertEqual([one for one in map(str, cli("file", "ls", f"{name}:/")) if "INCOMPLETE" in one], [])
        cli("file", "get", "-a", f"{name}:{self.place[5:]}", self.local / name)
        self.assertEqual(cli("file", "quota", f"{name}:{self.place[5:]}/in")["files_max"], 3)
        cli("fs", "delete", name, "--yes")
        return picture(self.local / name)

    def test_backups_copy_only_changes_and_restore_everything(self):
        repository = self.local / "repository"
        repository.mkdir()
        fill(self.a)
        cli("file", "quota", f"{self.place}/in", "--files", "3")
        first, before = cli("backup", "create", "home", "-r", repository, "--new-repository")[0], picture(self.a)
        with open(self.a / "in/deep/large", "r+b") as file:
            os.pwrite(file.fileno(), b"changed", MIB + 9)
        (self.a / "in/deep").rename(self.a / "in/moved")
        (self.a / "program").unlink()
        second = cli("backup", "create", "home:", "-r", repository)[0]
        self.assertEqual((second["base"], second["stored_bytes"] // MIB), (first["point"], 1))
        self.assertEqual(self.restored(f"home:@{first['point']}", "first"), before)
        self.assertEqual(self.restored("home", "second"), picture(self.a))
        cli("backup", "restore", "home:", "-r", repository, fails="never replaces")
        self.assertEqual([point["restorable"] for point in cli("backup", "verify", "home", "-r", repository)["points"]], [True, True])

        (part,) = repository.glob(f"*/{first['point']}.000000")
        part.write_bytes(b"?" + part.read_bytes()[1:-1] + b"!")
        cli("backup", "restore", "home:", "--name", "broken", "-r", repository, fails="is damaged")
        self.assertEqual([one["name"] for one in cli("fs", "list")], ["home"])
        third = cli("backup", "create", "home:", "-r", repository, "--keep", "1")[0]
        self.assertEqual((third["base"], len(third["deleted"])), (None, 2))
        (snapshot,) = cli("fs", "snapshot", "list")
        cli("fs", "snapshot", "delete", snapshot["name"], "--yes")

        cli("fs", "create", "half", "--policy", "files")
        cli("file", "put", "/dev/null", "half:/XSAN-RESTORE-INCOMPLETE-1")
        cli("backup", "create", "half:", "-r", repository, fails="was killed")
        cli("backup", "restore", "home:", "--name", "half", "-r", repository, fails="was killed")
        wait_unfinished(["file system half"])
        cli("file", "rm", "half:/XSAN-RESTORE-INCOMPLETE-1")
        wait_unfinished([])
        cli("backup", "create", "half:", "-r", repository)
        cli("fs", "delete", "half", "--yes")
        self.assertFalse(cli("file", "rm", "half:/any", "--if-present")["changed"])

    def test_snap_shows_each_directory_as_it_was_to_those_who_could_see_it(self):
        self.assert_errno(errno.ENOENT, os.stat, self.b / ".snap")
        fill(self.a / "tree")
        (self.a / "private").mkdir(mode=0o700)
        (self.a / "private/in").mkdir()
        for name in ["f", "in/f"]:
            (self.a / "private" / name).write_bytes(b"old")
        before = picture(self.a / "tree")
        cli("fs", "snapshot", "create", "home@monday")
        shutil.rmtree(self.a / "tree")
        for name in ["tree", "later"]:
            (self.a / name).mkdir()
        (self.a / "private").chmod(0o755)
        self.assertEqual((sorted(os.listdir(self.b)), os.listdir(self.b / ".snap")), (["later", "private", "tree"], ["monday"]))
        subprocess.run(["ls", "-l", self.b / ".snap"], check=True, capture_output=True)
        self.assertFalse(cli("fs", "snapshot", "list")[0]["is_open"])
        for directory in [self.b / "private", self.b / "private/in"]:
            self.assertEqual((directory / ".snap/monday/f").read_bytes(), b"old")
            self.assertIn("Permission denied", as_user(directory, "cat .snap/monday/f").stderr)
        self.assertEqual(as_user(self.b, "cat .snap/monday/tree/secret").stdout, "secret")
        old = self.b / ".snap/monday/tree"
        self.assertEqual(picture(old), before)
        self.assertEqual((self.b / "tree/.snap/monday/secret").read_bytes(), b"secret")
        self.assert_errno(errno.ENOENT, os.listdir, self.b / "later/.snap/monday")
        changes = [(open, old / "secret", "r+"), (os.unlink, old / "secret"), (os.mkdir, old / "new"), (os.chmod, old, 0o777)]
        changes += [(os.truncate, old / "secret", 0), (os.link, old / "secret", self.b / "new"), (os.mkdir, self.b / ".snap/new")]
        for change in changes:
            self.assert_errno(errno.EROFS, *change)
        cli("fs", "snapshot", "delete", "home@monday", "--yes", "--force")
        time.sleep(1.1)
        self.assert_errno(errno.ENOENT, (old / "secret").read_bytes)

    def test_a_first_quota_counts_the_content(self):
        for index in range(20):
            (self.a / f"in/{index}").mkdir(parents=True)
            for number in range(10):
                (self.a / f"in/{index}/{number}").write_bytes(b"x")
        os.link(self.a / "in/0/0", self.a / "in/1/inside")
        os.link(self.a / "in/0/1", self.a / "outside")
        quota = cli("file", "quota", f"{self.place}/in", "--files", "220")
        self.assertEqual((quota["file_count"], quota["used_bytes"], quota["is_counting"]), (219, 199 * 4096, False))
        os.link(self.b / "in/0/1", self.b / "in/0/beside")
        (self.b / "in/19/last").touch()
        self.assert_errno(errno.EDQUOT, (self.b / "in/19/more").touch)
        shutil.rmtree(self.b / "in")
        (self.a / "outside").write_bytes(b"x" * 10_000)

    def test_a_temporary_file_gets_a_name_or_ends(self):
        cli("file", "quota", self.place, "--bytes", "1MiB")
        for name, size in [("small", 10_000), ("large", 2 * MIB)]:
            with open(os.open(self.a, os.O_TMPFILE | os.O_RDWR, 0o600), "wb", buffering=0) as file:
                file.write(b"x" * size)
                self.assertEqual(os.fstat(file.fileno()).st_nlink, 0)
                linked = LIBC.linkat(file.fileno(), b"", -100, bytes(self.a / name), 0x1000)
                self.assertEqual(linked and ctypes.get_errno(), errno.EDQUOT if size > MIB else 0)
        self.assertEqual((os.listdir(self.b), (self.b / "small").read_bytes()), (["small"], b"x" * 10_000))
        self.assertEqual(cli("file", "quota", self.place)["used_bytes"], 12_288)

    def test_overlayfs_has_its_upper_directory_on_a_mount(self):
        script = """
            mkdir -p lower/d merged "$1/upper" "$1/work"
            for name in changed moved removed d/f; do echo $name > lower/$name; done
            mount -t overlay overlay -o "lowerdir=lower,upperdir=$1/upper,workdir=$1/work" merged
            cd merged; echo more >> changed; mv moved there; rm -r removed d; mkdir d
            cd ..; umount merged
            mount -t overlay overlay -o "lowerdir=lower,upperdir=$2/upper,workdir=$2/work" merged
            cd merged; ls . d; cat changed there
        """
        command = ["unshare", "--mount", "sh", "-ec", script, "sh", self.a, self.b]
        output = subprocess.run(command, cwd=self.local, check=True, stdout=subprocess.PIPE, text=True).stdout
        self.assertEqual(output.split(), [".:", "changed", "d", "there", "d:", "changed", "more", "moved"])


unittest.main()
