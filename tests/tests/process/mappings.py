"""Shared mappings on two hosts, and those whose pages cannot be written. sharing.rs runs it, with the variables of sharing.py."""

import errno
import fcntl
import json
import mmap
import os
import sqlite3
import subprocess
import time
import unittest
from contextlib import closing, suppress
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

    def test_sqlite_in_wal_mode_works_on_one_host_at_a_time(self):
        """Two hosts lost 30 of 60 committed rows, without an error. Each had its own pages of the index."""

        def connect(mount):
            return closing(sqlite3.connect(mount / "db", timeout=60, isolation_level=None))

        def insert(database):
            database.execute("insert into t values (randomblob(3000))")

        with connect(A) as database:
            self.assertEqual(database.execute("pragma journal_mode = wal").fetchone(), ("wal",))
            database.execute("create table t (x)")
        for turn, (first, second) in enumerate([(A, B), (B, A), (A, B)]):
            with connect(first) as one, connect(first) as two:
                for _ in range(3):
                    insert(one)
                    with connect(second) as other, self.assertRaisesRegex(sqlite3.OperationalError, "I/O error"):
                        insert(other)
                    insert(two)
            with connect(second) as database:
                found = [database.execute(query).fetchone()[0] for query in ["pragma integrity_check", "select count(*) from t"]]
                self.assertEqual(found, ["ok", 6 * (turn + 1)])

    def test_a_shared_mapping_waits_for_the_close_on_the_other_host(self):
        (A / "turns").write_bytes(bytes(4096))
        for turn, (first, second) in enumerate([(A, B), (B, A)] * 3):
            with open(first / "turns", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
                self.assertEqual(mapping[0], turn)
                mapping[0] += 1
                for mode, protection in [("r+b", mmap.PROT_WRITE), ("rb", mmap.PROT_READ)]:
                    with open(second / "turns", mode) as other:
                        self.assert_errno(errno.ENODEV, mmap.mmap, other.fileno(), 0, mmap.MAP_SHARED, protection)
                        mmap.mmap(other.fileno(), 0, mmap.MAP_PRIVATE).close()
        with open(A / "turns", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
            self.assertEqual(mapping[0], 6)
        with open(A / "turns", "a+b") as file:
            self.assert_errno(errno.ENODEV, mmap.mmap, file.fileno(), 0)

    def test_a_fenced_mapping_reaches_neither_the_file_nor_new_descriptors(self):
        (A / "f").write_bytes(b"0" * 4096)
        old = os.open(A / "f", os.O_RDWR)
        fcntl.flock(old, fcntl.LOCK_EX)
        mapping = mmap.mmap(old, 0)
        evict_the_holder()
        (B / "f").write_bytes(b"B" * 4096)
        new = os.open(A / "f", os.O_RDWR)
        self.assert_errno(errno.ENODEV, mmap.mmap, new, 0)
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

        for close in (mapping.close, lambda: os.close(old), lambda: os.close(new)):
            with suppress(OSError):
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
