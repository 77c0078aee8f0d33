"""Shared mappings whose pages cannot be written. sharing.rs runs it, with the variables of sharing.py."""

import errno
import fcntl
import json
import mmap
import os
import subprocess
import time
import unittest
from contextlib import suppress
from pathlib import Path

A, B = (Path(path) for path in os.environ["MOUNTS"].split(":"))
MIB = 1 << 20


def cli(*arguments):
    return subprocess.run([os.environ["CLI"], *arguments], check=True, stdout=subprocess.PIPE).stdout


def evict_the_holder():
    (lock,) = json.loads(cli("--json", "fs", "locks", "home"))["locks"]
    cli("fs", "evict", "home", str(lock["session"]), "--yes")


class Mappings(unittest.TestCase):
    def assert_errno(self, number, call, *arguments):
        with self.assertRaises(OSError) as caught:
            call(*arguments)
        self.assertEqual(errno.errorcode[caught.exception.errno], errno.errorcode[number])

    def test_a_fenced_mapping_reaches_neither_the_file_nor_new_descriptors(self):
        (A / "f").write_bytes(b"0" * 4096)
        old = os.open(A / "f", os.O_RDWR)
        fcntl.flock(old, fcntl.LOCK_EX)
        mapping = mmap.mmap(old, 0)
        evict_the_holder()
        (B / "f").write_bytes(b"B" * 4096)
        new = os.open(A / "f", os.O_RDWR)
        # Before Linux 6.6, the kernel refuses this.
        other = None
        with suppress(OSError):
            other = mmap.mmap(new, 0)
            self.assertEqual(other[:5], b"BBBBB")
        # Without a page, this ends with SIGBUS.
        child = os.fork()
        if child == 0:
            mapping[:5] = b"STALE"
            try:
                mapping.flush()
            except OSError:
                os._exit(1)
            os._exit(0)
        self.assertNotEqual(os.waitpid(child, 0)[1], 0)
        self.assertEqual([(mount / "f").read_bytes()[:5] for mount in (A, B)], [b"BBBBB"] * 2)

        for close in (mapping.close, lambda: os.close(old), other and other.close, lambda: os.close(new)):
            with suppress(OSError, TypeError):
                close()
        # The kernel releases a handle after its close has returned.
        deadline = time.monotonic() + 30
        while (B / "f").read_bytes()[:5] != b"Bnew!":
            self.assertLess(time.monotonic(), deadline)
            with suppress(OSError), open(A / "f", "r+b") as file, mmap.mmap(file.fileno(), 0) as fresh:
                fresh[1:5] = b"new!"
                fresh.flush()

    def test_a_fenced_descriptor_stops_reading_its_cache(self):
        (A / "read").write_bytes(b"old")
        with open(A / "read", "rb", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            self.assertEqual(file.read(), b"old")
            evict_the_holder()
            deadline = time.monotonic() + 30
            with self.assertRaises(OSError):
                while time.monotonic() < deadline:
                    os.pread(file.fileno(), 3, 0)
                    time.sleep(0.05)

    def test_close_reports_lost_pages_until_a_sync_does(self):
        (A / "full").mkdir()
        cli("file", "quota", "home:/full", "--bytes", "128KiB")
        fd = os.open(A / "full/f", os.O_RDWR | os.O_CREAT)
        os.ftruncate(fd, MIB)
        # It closes a duplicate of the descriptor, and ignores the error.
        with mmap.mmap(fd, 0) as mapping:
            mapping[:] = b"z" * MIB
        self.assert_errno(errno.EDQUOT, os.close, os.dup(fd))
        self.assertEqual((A / "full/f").read_bytes().count(b"z"), (B / "full/f").read_bytes().count(b"z"))
        self.assert_errno(errno.ENOSPC, os.fsync, fd)
        cli("file", "quota", "home:/full", "--bytes", "8MiB")
        with mmap.mmap(fd, 0) as mapping:
            mapping[:] = b"y" * MIB
            mapping.flush()
        os.close(fd)
        self.assertEqual((B / "full/f").read_bytes(), b"y" * MIB)


unittest.main()
