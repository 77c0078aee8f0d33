"""The behaviour of files, as programs see it through two mounts on different nodes. files.rs runs it.

MOUNTS has the two directories.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import random
import signal
import sqlite3
import stat
import struct
import subprocess
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

MOUNTS = [Path(path) for path in os.environ["MOUNTS"].split(":")]
SOURCE = Path(__file__).parents[3] / "services" / "metadata" / "gateway"
LIBC = ctypes.CDLL(None, use_errno=True)
PUNCH_HOLE = 3


def run(*command, **options):
    return subprocess.run(command, check=True, capture_output=True, text=True, **options)


def punch(fd, offset, length):
    if LIBC.fallocate(fd, PUNCH_HOLE, ctypes.c_long(offset), ctypes.c_long(length)) != 0:
        raise OSError(ctypes.get_errno(), "fallocate")


class Files(unittest.TestCase):
    def setUp(self):
        self.a, self.b = (mount / self._testMethodName for mount in MOUNTS)
        self.a.mkdir()

    def assert_errno(self, number, call, *arguments):
        with self.assertRaises(OSError) as caught:
            call(*arguments)
        self.assertEqual(errno.errorcode[caught.exception.errno], errno.errorcode[number])

    def test_random_changes_match_a_model_after_each_change_of_the_host(self):
        for size_max in [9000, 3 << 20]:
            chance, model = random.Random(size_max), bytearray()
            for turn in range(25):
                fd = os.open([self.a, self.b][turn % 2] / str(size_max), os.O_RDWR | os.O_CREAT)
                self.assertEqual(os.fstat(fd).st_size, len(model), turn)
                self.assertTrue(os.pread(fd, 2 * size_max, 0) == model, turn)
                for _ in range(8):
                    self.change_randomly(fd, model, chance, size_max)
                os.close(fd)

    def change_randomly(self, fd, model, chance, size_max):
        offset, length = chance.randrange(size_max), chance.randrange(1, size_max // 2)
        end, kind = offset + length, chance.choice("wwwwmtpar")
        if kind in "wat":
            model.extend(bytes(max(0, (offset if kind == "t" else end) - len(model))))
        inside = max(0, min(end, len(model)) - offset)
        if kind == "w":
            model[offset:end] = data = chance.randbytes(length)
            os.pwrite(fd, data, offset)
        elif kind == "m" and inside:
            with mmap.mmap(fd, 0) as mapped:
                mapped[offset : offset + inside] = model[offset : offset + inside] = chance.randbytes(inside)
        elif kind == "t":
            del model[offset:]
            os.ftruncate(fd, offset)
        elif kind == "p":
            model[offset : offset + inside] = bytes(inside)
            punch(fd, offset, length)
        elif kind == "a":
            os.posix_fallocate(fd, offset, length)
        elif kind == "r":
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            self.assertTrue(os.pread(fd, length, offset) == model[offset:end])

    def test_lines_appended_by_two_hosts_all_arrive(self):
        def append(number):
            with open([self.a, self.b][number % 2] / "log", "ab", buffering=0) as file:
                file.writelines(b"%d %d\n" % (number, line) for line in range(100))

        list(ThreadPoolExecutor(4).map(append, range(4)))
        lines = [f"{number} {line}" for number in range(4) for line in range(100)]
        self.assertCountEqual((self.a / "log").read_text().splitlines(), lines)

    def test_an_append_ends_setuid_and_may_be_switched_on_later(self):
        (self.a / "file").write_text("a")
        (self.a / "file").chmod(0o4777)
        late = os.open(self.a / "file", os.O_WRONLY)
        fcntl.fcntl(late, fcntl.F_SETFL, os.O_APPEND)
        run("setpriv", "--reuid=1234", "sh", "-c", "printf b >> file", cwd=self.b)
        os.write(late, b"c")
        os.close(late)
        self.assertEqual(((self.b / "file").read_text(), (self.b / "file").stat().st_mode & 0o7777), ("abc", 0o777))

    def test_a_counter_under_flock_loses_no_step(self):
        (self.a / "counter").write_text("0")

        def count(directory):
            fd = os.open(directory / "counter", os.O_RDWR)
            for _ in range(40):
                fcntl.flock(fd, fcntl.LOCK_EX)
                os.pwrite(fd, b"%d" % (int(os.pread(fd, 9, 0)) + 1), 0)
                fcntl.flock(fd, fcntl.LOCK_UN)
            os.close(fd)

        list(ThreadPoolExecutor(3).map(count, [self.a, self.b, self.b]))
        self.assertEqual((self.a / "counter").read_text(), "120")

    def test_flock_is_free_right_after_its_close(self):
        for _ in range(30):
            with open(self.a / "lock", "a") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def test_a_lock_ends_with_its_process_and_a_signal_ends_a_wait(self):
        hold = "import fcntl, sys; file = open(sys.argv[1], 'w'); fcntl.lockf(file, fcntl.LOCK_EX); print(flush=True); input()"
        command = [sys.executable, "-c", hold, self.a / "lock"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
            holder.stdout.readline()
            with open(self.b / "lock", "r+") as file:
                self.assert_errno(errno.EAGAIN, fcntl.lockf, file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                signal.signal(signal.SIGALRM, lambda *_: holder.kill())
                signal.setitimer(signal.ITIMER_REAL, 0.2)
                fcntl.lockf(file, fcntl.LOCK_EX)

    def test_sqlite_on_two_hosts(self):
        def work(directory):
            database = sqlite3.connect(directory / "db", timeout=120, isolation_level=None)
            database.execute("create table if not exists t (x)")
            for step in range(12):
                database.execute("insert into t values (randomblob(20000))")
                if step % 6 == 5:
                    database.execute("delete from t where rowid = (select min(rowid) from t)")
                    database.execute("vacuum")
            database.close()

        list(ThreadPoolExecutor(2).map(work, [self.a, self.b]))
        database = sqlite3.connect(self.a / "db")
        found = [database.execute(query).fetchone()[0] for query in ["pragma integrity_check", "select count(*) from t"]]
        database.close()
        self.assertEqual(found, ["ok", 20])

    def test_git_and_tar_and_cp_keep_a_tree(self):
        run("cp", "-a", SOURCE, self.a / "tree")
        git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "safe.directory=*"]
        for arguments in [["init"], ["add", "."], ["commit", "-m", "all"]]:
            run(*git, *arguments, cwd=self.a / "tree")
        run(*git, "clone", f"file://{self.b}/tree", self.b / "clone")
        run(*git, "fsck", "--strict", cwd=self.a / "clone")
        self.assertEqual(run(*git, "status", "--short", cwd=self.a / "clone").stdout, "")
        self.assertEqual(run("tar", "-cf", self.b / "tar", "--exclude=.git", ".", cwd=self.b / "tree").stderr, "")
        # It compares content, times, modes and owners.
        run("tar", "-df", self.a / "tar", cwd=SOURCE)

    def test_a_time_outlasts_the_delayed_write_before_it(self):
        with open(self.a / "file", "wb", buffering=0) as file:
            file.write(b"x" * 10_000)
            os.utime(self.a / "file", ns=(-1_500_000_001, 2**33 * 10**9 + 7))
        found = (self.b / "file").stat()
        self.assertEqual((found.st_size, found.st_atime_ns, found.st_mtime_ns), (10_000, -1_500_000_001, 2**33 * 10**9 + 7))

    def test_the_attributes_of_a_new_file_come_with_its_content(self):
        def attributes(found):
            return found.st_mode, found.st_uid, found.st_gid, found.st_atime_ns, found.st_mtime_ns, found.st_ctime_ns

        # The entries of an ACL for the mode 0o640, in the kernel's format.
        acl = struct.pack("<I" + "HHi" * 3, 2, 1, 6, -1, 4, 4, -1, 32, 0, -1)
        endings = {
            "plain": (lambda fd: None, 0o4751, True),
            "write": (lambda fd: os.write(fd, b"y"), 0o4751, False),
            "acl": (lambda fd: os.setxattr(fd, "system.posix_acl_access", acl), 0o4640, True),
        }
        for name, (ending, mode, keeps_time) in endings.items():
            with open(self.a / name, "wb", buffering=0) as file:
                file.write(b"x" * 10_000)
                os.utime(file.fileno(), ns=(5, 7))
                os.chown(file.fileno(), 1000, 100)
                os.chmod(file.fileno(), 0o4751)
                ending(file.fileno())
                before = os.stat(file.fileno())
            found = (self.b / name).stat()
            self.assertEqual(attributes(found)[:4], (stat.S_IFREG | mode, 1000, 100, 5), name)
            self.assertEqual(found.st_mtime_ns == 7, keeps_time, name)
            # tar takes another time of the last change for a file that has changed.
            self.assertEqual(attributes(found), attributes(before), name)

    def test_a_directory_shows_each_change_between_creates(self):
        changes = [lambda: None, (self.a / "sub").mkdir, lambda: self.a.chmod(0o700), (self.a / "0").unlink]
        for number, change in enumerate(changes):
            for name in [f"first-{number}", str(number)]:
                (self.a / name).write_bytes(b"")
            change()
            shown = self.a.stat()
            # The other host has not looked at the directory under this name.
            self.a.rename(self.a.with_name(f"changed-{number}"))
            true = self.b.with_name(f"changed-{number}").stat()
            self.a.with_name(f"changed-{number}").rename(self.a)
            self.assertEqual(*((one.st_mode, one.st_nlink, one.st_mtime_ns) for one in [shown, true]))

    def test_a_sparse_file_of_16_tib(self):
        with open(self.a / "file", "wb", buffering=0) as file:
            os.pwrite(file.fileno(), b"end", (16 << 40) - 3)
            os.pwrite(file.fileno(), b"x", 1 << 30)
            self.assert_errno(errno.EFBIG, os.pwrite, file.fileno(), b"x", 1 << 50)
        with open(self.b / "file", "rb") as file:
            fd = file.fileno()
            self.assertEqual((os.fstat(fd).st_blocks, os.pread(fd, 9, (16 << 40) - 4)), (16, b"\0end"))
            found = [os.lseek(fd, 0, os.SEEK_DATA), os.lseek(fd, 1 << 30, os.SEEK_HOLE), os.lseek(fd, 2 << 30, os.SEEK_DATA)]
            self.assertEqual(found, [1 << 30, (1 << 30) + 4096, (16 << 40) - 4096])

    def test_a_removed_file_lives_while_another_host_has_it_open(self):
        content = random.randbytes(500_000)
        (self.a / "file").write_bytes(content)
        with open(self.b / "file", "rb") as file:
            (self.a / "file").unlink()
            # Its space would be reused within this time.
            deadline = time.monotonic() + 3
            while time.monotonic() < deadline:
                (self.a / "other").write_bytes(bytes(500_000))
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                self.assertTrue(os.pread(file.fileno(), 1 << 20, 0) == content)
                time.sleep(0.2)

    def test_an_open_finds_the_file_that_has_replaced_another(self):
        for version in range(5):
            (self.a / "new").write_text("x" * version)
            (self.a / "new").rename(self.a / "file")
            self.assertEqual((self.b / "file").read_text(), "x" * version)

    def test_a_long_directory_with_any_bytes_in_its_names(self):
        names = [b"%d\xff\n" % number for number in range(300)] + [b"\xfe" * 255]
        for name in names:
            os.mknod(bytes(self.a) + b"/" + name, stat.S_IFIFO | 0o600)
        self.assert_errno(errno.ENAMETOOLONG, (self.a / ("x" * 256)).touch)
        self.assertEqual(os.listdir(bytes(self.b)), names)

    def test_extended_attributes_and_acls(self):
        entries = [(1, 7, 0), (2, 6, 1234), (4, 0, 0), (0x10, 7, 0), (0x20, 0, 0)]
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
        os.setxattr(self.a, "system.posix_acl_default", acl)
        (self.a / "file").write_text("secret")
        os.setxattr(self.a / "file", "user.note", b"\0" * 65_536)
        self.assert_errno(errno.EEXIST, os.setxattr, self.b / "file", "user.note", b"", os.XATTR_CREATE)
        self.assert_errno(errno.EOPNOTSUPP, os.setxattr, self.b / "file", "other.note", b"")
        self.assertEqual(os.listxattr(self.b / "file"), ["system.posix_acl_access", "user.note"])
        self.assertEqual(os.getxattr(self.b / "file", "user.note"), b"\0" * 65_536)

        def may_read(user):
            # The directories above the mount are closed to these users.
            command = ["setpriv", f"--reuid={user}", "--regid=99", "--clear-groups", "cat", "file"]
            return subprocess.run(command, cwd=self.b, capture_output=True, check=False).stdout == b"secret"

        self.assertEqual([may_read(1234), may_read(1235)], [True, False])
        (self.b / "file").chmod(0o600)
        self.assertFalse(may_read(1234))


unittest.main()
