"""Calls on one host, right after the other one has changed what it has cached. sharing.rs runs it.

MOUNTS has the two directories. `limited` in them has a quota of 1 MiB.
SERVICES has the pids of `xsan-meta`, and MOUNTERS those of `xsan-mount`.
No helper here calls `stat`, as `open` of Python does.
"""

import ctypes
import errno
import fcntl
import os
import signal
import stat
import struct
import subprocess
import time
import unittest
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from pathlib import Path

MOUNTS = [Path(path) for path in os.environ["MOUNTS"].split(":")]
LIBC = ctypes.CDLL(None, use_errno=True)
MIB = 1 << 20


@contextmanager
def opened(path, flags=os.O_RDONLY, **options):
    fd = os.open(path, flags, **options)
    try:
        yield fd
    finally:
        os.close(fd)


@contextmanager
def paused(programs, first=0):
    pids = [int(pid) for pid in os.environ[programs].split(":")[first:]]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def write(path, data, flags=os.O_TRUNC, **options):
    with opened(path, os.O_WRONLY | os.O_CREAT | flags, **options) as fd:
        os.write(fd, data)


def read(path, **options):
    with opened(path, **options) as fd:
        return os.read(fd, MIB)


def handle_of(path):
    handle = ctypes.create_string_buffer(struct.pack("I", 128), 136)
    assert LIBC.name_to_handle_at(-100, bytes(path), handle, ctypes.byref(ctypes.c_int()), 0) == 0
    return handle


def open_handle(mount, handle):
    with opened(mount) as root:
        fd = LIBC.open_by_handle_at(root, handle, os.O_RDONLY)
    if fd < 0:
        raise OSError(ctypes.get_errno(), "open_by_handle_at")
    return fd


class Sharing(unittest.TestCase):
    def setUp(self):
        self.a, self.b = (mount / self._testMethodName for mount in MOUNTS)
        self.a.mkdir()

    def assert_errno(self, number, call, *arguments, **options):
        with self.assertRaises(OSError) as caught:
            call(*arguments, **options)
        self.assertEqual(errno.errorcode[caught.exception.errno], errno.errorcode[number])

    def shorten(self):
        write(self.a / "f", b"n" * 200_000)

    def test_a_read_ends_with_a_file_that_has_become_shorter(self):
        write(self.a / "f", b"o" * 4 * MIB)
        (self.b / "f").stat()
        self.shorten()
        self.assertEqual(len(read(self.b / "f")), 200_000)

    def test_so_does_one_after_a_lock_and_one_after_some_time(self):
        for refresh in [lambda fd: fcntl.flock(fd, fcntl.LOCK_SH), lambda _: time.sleep(4)]:
            write(self.a / "f", b"o" * 4 * MIB)
            with opened(self.b / "f") as fd:
                self.shorten()
                refresh(fd)
                self.assertEqual(len(os.read(fd, MIB)), 200_000)

    def test_a_write_behind_the_old_end_keeps_the_data_of_the_other_host(self):
        write(self.a / "f", b"1" * 5000)
        with opened(self.b / "f", os.O_RDWR) as fd:
            write(self.a / "f", b"2" * 5000, os.O_APPEND)
            fcntl.flock(fd, fcntl.LOCK_EX)
            os.pread(fd, 5000, 0)
            os.pwrite(fd, b"3", 10_000)
            self.assertEqual(os.pread(fd, MIB, 0).count(0), 0)
        self.assertTrue(read(self.b / "f") == b"1" * 5000 + b"2" * 5000 + b"3")

    def test_a_name_that_has_moved_is_made_again(self):
        (self.a / "done").mkdir()
        write(self.a / "out", b"first")
        os.rename(self.b / "out", self.b / "done/1")
        write(self.a / "out", b"second")
        self.assertEqual([read(self.b / "done/1"), read(self.b / "out")], [b"first", b"second"])

    def test_a_counter_that_is_replaced_by_rename_loses_no_step(self):
        write(self.a / "counter", b"0")
        for host in [self.a, self.b] * 5:
            with opened(host / "lock", os.O_RDWR | os.O_CREAT) as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                os.link(host / "counter", host / f"kept-{read(host / 'counter').decode()}")
                write(host / "new", b"%d" % (int(read(host / "counter")) + 1))
                os.rename(host / "new", host / "counter")
        self.assertEqual(read(self.a / "counter"), b"10")

    def test_a_rename_onto_the_new_name_of_the_old_file_acts(self):
        write(self.b / "out", b"first")
        os.rename(self.a / "out", self.a / "done")
        write(self.a / "out", b"second")
        os.rename(self.b / "out", self.b / "done")
        self.assertEqual((read(self.a / "done"), os.listdir(self.a)), (b"second", ["done"]))

    def test_a_stale_source_is_found_through_the_new_name_of_its_directory(self):
        (self.a / "top").mkdir()
        for call in [os.rename, os.link]:
            (self.b / "old/in").mkdir(parents=True)
            write(self.b / "old/in/f", b"")
            new = f"top/{call.__name__}"
            os.rename(self.a / "old", self.a / new)
            self.assert_errno(errno.ENOENT, call, self.b / "old/in/f", self.b / new / "g")

    def test_a_directory_that_the_other_host_has_moved_can_be_moved_again(self):
        for name in ["x/in", "y"]:
            (self.b / name).mkdir(parents=True)
        with opened(self.b / "x/in/f", os.O_CREAT):
            for _ in range(10):
                os.rename(self.a / "x/in", self.a / "out")
                os.rename(self.b / "out", self.b / "y/in")
                os.rename(self.a / "y/in", self.a / "out")
                os.rename(self.b / "out", self.b / "x/in")

    def test_a_link_finds_the_new_file_of_a_name_whose_old_one_has_no_link(self):
        write(self.b / "f", b"first")
        os.rename(self.a / "f", self.a / "g")
        write(self.a / "f", b"second")
        os.unlink(self.b / "g")
        os.link(self.b / "f", self.b / "g")
        for refresh in [lambda fd: fcntl.flock(fd, fcntl.LOCK_EX), lambda fd: os.ftruncate(fd, 1)]:
            os.unlink(self.b / "g")
            with opened(self.b / "f", os.O_RDWR) as fd:
                write(self.a / "f", b"changed")
                os.unlink(self.a / "f")
                write(self.a / "f", b"third")
                refresh(fd)
                os.link(self.b / "f", self.b / "g")
            self.assertEqual(read(self.a / "g"), b"third")

    def test_a_link_finds_the_new_file_of_a_name_while_the_other_host_has_the_old_one_open(self):
        (self.a / "to").mkdir()
        write(self.a / "f", b"first")
        # The kernel drops the attributes for this, and asks for them within `link`.
        os.setxattr(self.b / "f", "system.posix_acl_access", b"")
        with opened(self.a / "f"):
            os.unlink(self.a / "f")
            write(self.a / "f", b"second")
            os.link(self.b / "f", self.b / "to/g")
        self.assertEqual(read(self.a / "to/g"), b"second")

    def test_a_directory_shows_the_time_of_its_last_removal(self):
        for name in "fg":
            write(self.a / name, b"")
        for name in "fg":
            before = self.a.stat().st_mtime_ns
            os.unlink(self.a / name)
            self.assertGreater(self.a.stat().st_mtime_ns, before)
        shown = self.a.stat()
        self.assertEqual((shown.st_mtime_ns, shown.st_ctime_ns), (self.b.stat().st_mtime_ns, self.b.stat().st_ctime_ns))

    def test_no_call_uses_an_old_name(self):
        def replace(at):
            write(at / "new", b"new")
            os.rename(at / "new", at / "f")

        def move(at):
            os.rename(at / "f", at / "g")

        def make_directory(at):
            os.unlink(at / "f")
            os.mkdir(at / "f")

        def chmod(at):
            os.chmod(at / "f", 0o400)
            self.assertEqual([stat.S_IMODE(os.stat(one).st_mode) == 0o400 for one in [at / "f", old]], [True, False])

        cases = [
            (replace, lambda at: self.assertEqual((at / "f").stat().st_size, 3)),
            (replace, lambda at: self.assertEqual(os.listxattr(at / "f"), [])),
            (replace, chmod),
            (move, lambda at: self.assert_errno(errno.ENOENT, os.link, at / "f", at / "g")),
            (move, lambda at: self.assert_errno(errno.ENOENT, os.rename, at / "f", at / "f")),
            (move, lambda at: os.mkdir(at / "f")),
            (make_directory, lambda at: write(at / "f/in", b"")),
            (make_directory, lambda at: os.rmdir(at / "f")),
        ]
        # Each has its own directory, which still gets a lease.
        for number, (change, call) in enumerate(cases):
            a, b = (host / str(number) for host in [self.a, self.b])
            a.mkdir()
            write(a / "f", b"")
            os.setxattr(a / "f", "user.old", b"")
            with self.subTest(number), opened(b / "f") as old:
                change(a)
                call(b)

    def test_a_path_that_was_just_used_needs_no_service(self):
        (self.a / "x/y").mkdir(parents=True)
        deadline = time.monotonic() + 60
        # The lease may end between the two calls.
        with ThreadPoolExecutor() as pool:
            while True:
                (self.b / "x/y").stat()
                with paused("SERVICES"):
                    if wait([pool.submit((self.b / "x/y").stat)], 0.5).done:
                        return
                self.assertLess(time.monotonic(), deadline)

    def open_while_paused(self, programs):
        write(self.a / "f", b"old")
        os.link(self.a / "f", self.a / "g")
        with opened(self.b) as fd, ThreadPoolExecutor() as pool:
            read(self.b / "f")
            write(self.a / "new", b"new")
            os.rename(self.a / "new", self.a / "f")
            read(self.b / "g")
            time.sleep(0.1)
            # So the open follows `f`, and then waits for the attributes of the old file.
            os.setxattr(self.b / "g", "system.posix_acl_access", b"")
            os.fstat(fd)
            with paused(programs):
                found = pool.submit(read, "f", dir_fd=fd)
                time.sleep(2)
            self.assertEqual(found.result(), b"new")

    def test_an_open_finds_the_new_file_of_a_name_that_expires_while_the_service_is_paused(self):
        self.open_while_paused("SERVICES")

    def test_so_does_one_while_its_mount_is_paused(self):
        self.open_while_paused("MOUNTERS")

    def test_each_call_follows_a_replaced_directory_and_a_replaced_link(self):
        calls = {
            "read": lambda at: self.assertEqual(read(at / "f"), b"new"),
            "missing": lambda at: self.assertEqual(read(at / "only"), b""),
            "write": lambda at: write(at / "f", b"written"),
            "create": lambda at: write(at / "g", b""),
            "truncate": lambda at: os.truncate(at / "f", 1),
            "rename": lambda at: os.rename(at / "f", at / "g"),
            "link": lambda at: os.link(at / "f", at / "g"),
            "unlink": lambda at: os.unlink(at / "f"),
            "mkdir": lambda at: os.mkdir(at / "sub"),
            "chmod": lambda at: os.chmod(at / "f", 0o400),
            "list": lambda at: self.assertIn("only", os.listdir(at)),
        }
        for is_link, (name, call) in ((is_link, one) for is_link in [False, True] for one in calls.items()):
            with self.subTest(name, is_link=is_link):
                a, b = (host / f"{name}-{is_link}" for host in [self.a, self.b])
                (a / "old/in/sub").mkdir(parents=True)
                (a / "new/in").mkdir(parents=True)
                for path, data in [("old/in/f", b"old"), ("new/in/f", b"new"), ("new/in/only", b"")]:
                    write(a / path, data)
                os.symlink("old", a / "now") if is_link else os.rename(a / "old", a / "now")
                mode = (b / "now/in/f").stat().st_mode
                (b / "now/in/sub").stat()
                os.unlink(a / "now") if is_link else os.rename(a / "now", a / "old")
                os.symlink("new", a / "now") if is_link else os.rename(a / "new", a / "now")
                call(b / "now/in")
                old = a / "old/in"
                self.assertEqual((read(old / "f"), sorted(os.listdir(old)), (old / "f").stat().st_mode), (b"old", ["f", "sub"], mode))

    def test_calls_from_an_open_directory_follow_it_and_end_with_it(self):
        (self.b / "work/in").mkdir(parents=True)
        with opened(self.b / "work/in") as fd, opened(self.b / "work/in/f", os.O_RDWR | os.O_CREAT) as file:
            os.rename(self.a / "work", self.a / "moved")
            os.ftruncate(file, 3)
            os.fchmod(file, 0o600)
            write("f", b"data", dir_fd=fd)
            os.rename("f", "g", src_dir_fd=fd, dst_dir_fd=fd)
            self.assert_errno(errno.ENOENT, read, self.b / "work/in/g")
            self.assertEqual(read(self.a / "moved/in/g"), b"data")
            subprocess.run(["rm", "-r", self.a / "moved"], check=True)
            for _ in range(3):
                self.assert_errno(errno.ENOENT, write, "h", b"", dir_fd=fd)
                self.assert_errno(errno.ENOENT, read, "g", dir_fd=fd)
            os.fstat(fd)

    def test_snap_follows_an_open_directory_that_the_other_host_has_replaced(self):
        (self.a / "anna/in").mkdir(parents=True)
        write(self.a / "anna/in/f", b"own")
        with opened(self.b / "anna/in") as fd:
            os.rename(self.a / "anna", self.a / "moved")
            (self.a / "anna/in").mkdir(parents=True)
            write(self.a / "anna/in/f", b"other")
            subprocess.run([os.environ["CLI"], "fs", "snapshot", "create", "home@moved"], check=True)
            self.assertEqual(read(".snap/moved/f", dir_fd=fd), b"own")

    def race(self, change, use):
        """Runs both all the time, and returns the results of `use`."""

        def repeat(call):
            end, results = time.monotonic() + 1.5, set()
            while time.monotonic() < end:
                results.add(call())
            return results

        return list(ThreadPoolExecutor(3).map(repeat, [change, use, use]))[1]

    def test_a_file_that_is_replaced_all_the_time_is_always_there(self):
        def replace():
            write(self.a / "new", b"whole")
            os.rename(self.a / "new", self.a / "f")
            os.symlink("f", self.a / "new")
            os.rename(self.a / "new", self.a / "link")

        replace()
        self.assertEqual(self.race(replace, lambda: read(self.b / "f") + read(self.b / "link")), {b"wholewhole"})

    def test_a_file_that_comes_and_goes_can_always_be_written(self):
        def flicker():
            write(self.a / "f", b"")
            os.unlink(self.a / "f")

        self.race(flicker, lambda: write(self.b / "f", b""))

    def test_renames_of_this_host_never_disturb_calls_from_an_open_directory(self):
        (self.a / "x/in").mkdir(parents=True)

        def move():
            os.rename(self.a / "x", self.a / "y")
            os.rename(self.a / "y", self.a / "x")

        with opened(self.a / "x/in") as fd:
            self.race(move, lambda: write("f", b"", dir_fd=fd))

    def test_a_lookup_during_its_rename_leaves_a_directory_its_path(self):
        for attempt in range(20):
            a, b = (host / str(attempt) for host in [self.a, self.b])
            (a / "x").mkdir(parents=True)
            with opened(a) as top, opened(a / "x") as moved, ThreadPoolExecutor() as pool:
                began = time.monotonic()
                os.chmod(top, 0o755)
                (b / "x").stat()
                # The rename waits for the lease of the other host, and the lookup then waits behind the rename.
                with paused("MOUNTERS", first=1):
                    renamed = pool.submit(os.rename, "x", "y", src_dir_fd=top, dst_dir_fd=top)
                    time.sleep(0.2)
                    with paused("SERVICES"):
                        found = pool.submit(os.access, "x", os.F_OK, dir_fd=top)
                        time.sleep(0.2)
                        is_in_time = time.monotonic() - began < 0.9 and not renamed.done() and not found.done()
                        time.sleep(1)
                renamed.result(), found.result()
                if is_in_time:
                    return self.assertEqual(os.readlink(f"/proc/self/fd/{moved}"), str(a / "y"))
        self.fail("the lease always ended before the lookup")

    def test_a_write_fails_at_the_quota_and_loses_no_earlier_one(self):
        with opened(MOUNTS[0] / "limited/f", os.O_WRONLY | os.O_CREAT) as fd:
            written = 0
            with suppress(OSError):
                while written < 2 * MIB:
                    written += os.write(fd, b"x" * 4096)
            self.assert_errno(errno.EDQUOT, os.write, fd, b"x")
            os.fsync(fd)
            self.assertEqual((written, len(read(MOUNTS[1] / "limited/f"))), (MIB, MIB))
            os.ftruncate(fd, 0)
            os.pwrite(fd, b"x", 0)
        os.unlink(MOUNTS[0] / "limited/f")

    def test_a_file_handle_works_on_a_host_that_has_never_seen_its_file(self):
        (self.a / "x/y").mkdir(parents=True)
        write(self.a / "x/y/f", b"data")
        (self.a / "removed").mkdir()
        file, directory, removed = (handle_of(self.a / path) for path in ["x/y/f", "x/y", "removed"])
        (self.a / "removed").rmdir()
        fds = [open_handle(MOUNTS[1], handle) for handle in [file, directory]]
        self.assertEqual((os.read(fds[0], 9), read("../y/f", dir_fd=fds[1])), (b"data", b"data"))
        self.assert_errno(errno.ESTALE, open_handle, MOUNTS[1], removed)
        for fd in fds:
            os.close(fd)


unittest.main()
