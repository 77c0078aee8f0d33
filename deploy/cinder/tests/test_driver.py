"""Tests the driver against a secure cluster, without Cinder. tests/tests/process/cinder.rs starts both.

`XSAN_TENANT` and `XSAN_OPERATOR` name files of credentials. The tenant has the prefix `os-`.
The arguments name the classes to run. The cluster must be new.
"""

import importlib
import itertools
import logging
import os
import sys
import tempfile
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from unittest import mock

from xsan_cinder.cli import IN_USE, Cli, Code, XsanError, parse_error
from xsan_cinder.exports import Exports
from xsan_cinder.volumes import Volumes

MIB = 1 << 20
TENANT = os.environ["XSAN_TENANT"]
OPERATOR = os.environ["XSAN_OPERATOR"]
ADMIN = Cli(credentials=OPERATOR)


class Crash(BaseException):
    """The end of the driver's process. No handler of the driver catches it."""


class CrashingCli(Cli):
    """Crashes after a number of commands that change the cluster."""

    def __init__(self, changes):
        super().__init__(credentials=TENANT)
        self.changes_left = changes

    def run(self, *words):
        return self.count(super().run(*words), not {"info", "list"} & set(words))

    def pipe(self, writer, reader):
        self.count(super().pipe(writer, reader), True)

    def count(self, result, is_change):
        self.changes_left -= is_change
        if self.changes_left == 0:
            raise Crash
        return result


class Case(unittest.TestCase):
    """Each test has its own prefix, so several can run at once."""

    def setUp(self):
        self.prefix = f"os-{uuid.uuid4().hex[:8]}-"
        self.volumes, self.exports = self.backend(Cli(credentials=TENANT))
        self.name = self.volumes.name

    def backend(self, cli, networks=()):
        exports = Exports(cli, self.prefix, networks)
        return Volumes(cli, self.prefix, exports), exports

    def info(self, volume_id):
        return ADMIN.run("volume", "info", self.name(volume_id))

    def names(self):
        found = ADMIN.run("volume", "list") + ADMIN.run("snapshot", "list")
        return sorted(one["name"].removeprefix(self.name("")) for one in found if one["name"].startswith(self.prefix))

    def write(self, volume_id, text):
        with tempfile.NamedTemporaryFile() as image:
            Path(image.name).write_bytes(text.ljust(4096))
            ADMIN.run("volume", "import", self.name(volume_id), image.name, "--format", "raw", "--overwrite")

    def read(self, volume_id):
        with tempfile.TemporaryDirectory() as directory:
            image = Path(directory, "image")
            ADMIN.run("volume", "export", self.name(volume_id), str(image), "--format", "raw")
            return image.read_bytes()[:4096].rstrip()

    def refusal(self, call, *arguments):
        with self.assertRaises(XsanError) as caught:
            call(*arguments)
        return caught.exception


class VolumeTests(Case):
    def test_each_call_can_be_repeated(self):
        volumes = self.volumes
        volumes.check_access()
        for _ in range(2):
            volumes.create("a", MIB, "limited")
        self.write("a", b"old")
        volumes.create_snapshot("a", "s")
        self.write("a", b"new")
        for _ in range(2):
            volumes.create_snapshot("a", "s")
            volumes.create_from_snapshot("b", 2 * MIB, "limited", "a", "s")
            volumes.clone("c", MIB, "limited", "a")
            volumes.extend("c", 3 * MIB)
        for _ in range(2):
            volumes.revert("a", "s", MIB)
        self.assertEqual([self.read(one) for one in "abc"], [b"old", b"old", b"new"])
        self.assertEqual(self.names(), ["a", "a@snapshot-s", "b", "c"])
        space = volumes.space()
        self.assertEqual((space.volume_count, space.provisioned_bytes), (3, 6 * MIB))
        self.assertTrue(0 < space.free_bytes <= space.total_bytes, space)
        self.assertIn(self.refusal(volumes.delete, "a").number, IN_USE)
        # The source goes before its clones.
        for _ in range(2):
            volumes.delete_snapshot("a", "s")
            volumes.delete("a")
        self.assertEqual(self.read("b"), b"old")
        self.assertEqual(self.names(), ["b", "c"])

    def test_an_image_is_cloned_several_times_at_once(self):
        self.volumes.create("image", MIB, "default")
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda one: self.volumes.clone(one, MIB, "default", "image"), "abcd"))
        self.assertEqual(self.names(), [*"abcd", "image"])

    def test_a_clone_has_the_policy_of_its_type(self):
        as_operator, _ = self.backend(ADMIN)
        self.volumes.create("a", MIB, "default")
        self.write("a", b"data")
        cases = [(self.volumes, "b", "limited", False), (as_operator, "c", "limited", True), (as_operator, "d", "single", False)]
        for volumes, clone, policy, shares_data in cases:
            volumes.clone(clone, 2 * MIB, policy, "a")
            info = self.info(clone)
            self.assertEqual((info["policy"], info["size_bytes"], self.read(clone)), (policy, 2 * MIB, b"data"))
            self.assertEqual(info["lineage"] == self.info("a")["lineage"], shares_data)
        self.assertEqual(self.names(), [*"abcd"])

    def test_only_an_operator_retypes_in_place(self):
        as_operator, _ = self.backend(ADMIN)
        self.volumes.create("a", MIB, "default")
        self.volumes.clone("b", MIB, "default", "a")
        self.assertTrue(self.volumes.retype("a", "default"))
        self.assertFalse(self.volumes.retype("a", "limited"))
        self.assertTrue(as_operator.retype("a", "limited"))
        self.assertFalse(as_operator.retype("a", "single"))
        self.assertEqual([self.info(one)["policy"] for one in "ab"], ["limited", "default"])

    def test_wrong_settings_are_refused(self):
        self.assertIn("no policy 'glod'", str(self.refusal(self.volumes.create, "a", MIB, "glod")))
        self.assertIn(self.refusal(self.volumes.clone, "a", MIB, "default", "missing").number, (3, 304))
        self.assertEqual(self.names(), [])
        tenant = Cli(credentials=TENANT)
        self.assertEqual(self.refusal(Volumes(tenant, "other-", self.exports).check_access).number, Code.DENIED)
        self.refusal(Volumes, tenant, "-os", self.exports)
        self.refusal(Exports, tenant, "os-", ["storage"])
        self.refusal(Cli("xsan-cli-missing").run, "volume", "list")

    def test_a_migration_may_not_skip_zeroes(self):
        cinder = mock.MagicMock()
        cinder.driver.VolumeDriver = object
        # The stand-ins stay: mock.patch.dict would empty sys.modules for a moment, while other tests import.
        sys.modules.update(dict.fromkeys(["cinder", "cinder.common", "cinder.volume", "oslo_config"], cinder))
        driver = importlib.import_module("xsan_cinder.driver").Driver
        backend = mock.Mock(_volumes=self.volumes)
        driver._update_volume_stats(backend)
        self.assertIs(backend._stats["sparse_copy_volume"], False)

    def test_an_error_may_follow_notes(self):
        error = '{\n  "error": {"number": 6, "name": "Busy", "message": "m", "remedy": "r"}\n}\n'
        self.assertEqual([parse_error(1, text).number for text in (error, f"note: {{\n{error}", "usage")], [6, 6, None])


class CrashTests(Case):
    def crashes(self, call):
        """Runs `call` with a crash after its first change, then after its second, and so on. Yields after each crash."""
        for changes in itertools.count(1):
            try:
                call(self.backend(CrashingCli(changes))[0])
            except Crash:
                yield
            else:
                self.assertGreater(changes, 3)
                return

    def test_a_clone_is_completed_after_each_crash(self):
        self.volumes.create("a", MIB, "default")
        for _ in self.crashes(lambda volumes: volumes.clone("b", 2 * MIB, "default", "a")):
            self.volumes.clone("b", 2 * MIB, "default", "a")
            self.assertEqual((self.names(), self.info("b")["size_bytes"]), (["a", "b"], 2 * MIB))
            self.volumes.delete("b")

    def test_a_copy_is_deleted_after_each_crash(self):
        self.volumes.create("a", MIB, "default")
        for _ in self.crashes(lambda volumes: volumes.clone("b", MIB, "limited", "a")):
            self.volumes.delete("b")
            self.assertEqual(self.names(), ["a"])

    def test_a_crash_does_not_keep_the_source(self):
        def clone(volumes):
            self.volumes.create("a", MIB, "default")
            volumes.clone("b", MIB, "default", "a")

        for _ in self.crashes(clone):
            self.volumes.delete("a")
            self.volumes.delete("b")
            self.assertEqual(self.names(), [])

    def test_only_the_clone_of_an_operator_keeps_a_snapshot(self):
        self.volumes.create("a", MIB, "default")
        self.volumes.create_snapshot("a", "s")
        with self.assertRaises(Crash):
            self.backend(CrashingCli(1))[0].create_from_snapshot("b", MIB, "default", "a", "s")
        ADMIN.run("volume", "clone", self.volumes.snapshot_name("a", "s"), self.prefix + "own")
        self.assertIn(self.refusal(self.volumes.delete_snapshot, "a", "s").number, IN_USE)
        ADMIN.run("volume", "delete", self.prefix + "own", "--yes")
        self.volumes.delete_snapshot("a", "s")
        self.volumes.delete("b")
        self.assertEqual(self.names(), ["a"])


class ExportTests(Case):
    def setUp(self):
        super().setUp()
        self.volumes.create("a", MIB, "default")
        self.volume = self.name("a")

    def connector(self, host, **more):
        return {"host": f"{host}.example.com", "nqn": f"nqn.2026-01.com.example:{self.prefix}{host}", "ip": "192.0.2.7", **more}

    def hosts(self):
        return sorted(name.removeprefix(f"{self.prefix}host-").rsplit("-", 1)[0] for name in self.info("a")["nvme_hosts"])

    def test_a_live_migration_has_two_exports(self):
        source, target = self.connector("source"), self.connector("target")
        first, again, second = (self.exports.attach(self.volume, one) for one in (source, source, target))
        self.assertEqual(first, again)
        self.assertEqual((first["target_nqn"], first["vol_uuid"]), (second["target_nqn"], second["vol_uuid"]))
        self.assertEqual({transport for _, _, transport in first["portals"]}, {"tcp"})
        self.volumes.extend("a", 2 * MIB)
        self.assertEqual(self.hosts(), ["source", "target"])
        for _ in range(2):
            self.exports.detach(self.volume, source, lambda: [source, target])
        self.exports.detach(self.volume, self.connector("unknown"))
        self.assertEqual(self.hosts(), ["target"])
        self.volumes.delete("a")
        self.exports.detach(self.volume, target)
        self.assertEqual(self.names(), [])

    def test_a_host_keeps_its_uuid_until_it_detaches(self):
        def uuid_on(host):
            return self.exports.attach(self.volume, host)["vol_uuid"]

        source, target = self.connector("source"), self.connector("target")
        first = uuid_on(source)
        # A migration that is rolled back.
        uuid_on(target)
        self.exports.detach(self.volume, target, lambda: [source, target])
        self.assertEqual(uuid_on(source), first)
        # One that succeeds, and one back.
        second = uuid_on(target)
        self.exports.detach(self.volume, source, lambda: [source, target])
        self.assertNotEqual(uuid_on(source), first)
        self.assertEqual(uuid_on(target), second)

    def test_a_detach_waits_for_an_attach_that_is_not_recorded_yet(self):
        old, new = self.connector("one", mountpoint="/dev/vdb"), self.connector("one", mountpoint="/dev/vdc")
        for connector in (old, new):
            self.exports.attach(self.volume, connector, is_multiattach=True)
        self.exports.detach(self.volume, old, mock.Mock(side_effect=[[old, None], [old, new]]))
        self.assertEqual(self.hosts(), ["one"])
        # An evacuation reserves its attachment first. That must not keep the export of the dead host.
        self.exports.detach(self.volume, new, lambda: [new, None])
        self.assertEqual(self.hosts(), [])

    def test_an_attach_during_a_detach_keeps_its_export(self):
        connector, attaches = self.connector("one"), []

        def attachments():
            attaches.append(pool.submit(self.exports.attach, self.volume, connector))
            self.assertFalse(wait(attaches, timeout=1).done)
            return [connector]

        self.exports.attach(self.volume, connector)
        with ThreadPoolExecutor() as pool:
            self.exports.detach(self.volume, connector, attachments)
        self.assertEqual(self.hosts(), ["one"])
        self.assertEqual(attaches[0].result(), self.exports.attach(self.volume, connector))

    def test_a_change_that_is_confirmed_late_is_repeated(self):
        late = {"export", "unexport"}

        class LateCli(Cli):
            def run(self, *words):
                result = super().run(*words)
                if words[1] in late:
                    late.remove(words[1])
                    raise XsanError("late", Code.TIMEOUT)
                return result

        _, exports = self.backend(LateCli(credentials=TENANT))
        exports.attach(self.volume, self.connector("one"))
        exports.detach(self.volume, self.connector("one"))
        self.assertEqual((late, self.hosts()), (set(), []))

    def test_an_export_ends_with_the_last_attachment_of_its_host(self):
        instance, cinder = self.connector("one", mountpoint="/dev/vdb"), self.connector("one")
        self.exports.attach(self.volume, instance, is_multiattach=True)
        self.assertEqual(self.info("a")["access"], "shared")
        self.exports.detach(self.volume, instance, lambda: [instance, instance])
        self.exports.detach(self.volume, cinder, lambda: [instance])
        self.assertEqual(self.hosts(), ["one"])
        self.exports.detach(self.volume, instance, lambda: [instance])
        self.assertEqual(self.hosts(), [])

    def test_a_forced_detach_ends_only_the_exports_of_the_driver(self):
        connectors = [self.connector("one"), self.connector("two")]
        for connector in connectors:
            self.exports.attach(self.volume, connector)
        foreign = self.connector("backup")
        ADMIN.run("nvme", "host", "add", self.prefix + "backup", "--nqn", foreign["nqn"])
        ADMIN.run("nvme", "export", self.volume, "--host", self.prefix + "backup", "--read-only")
        self.exports.detach(self.volume, None, lambda: connectors)
        self.exports.detach(self.volume, foreign)
        self.assertEqual(self.info("a")["nvme_hosts"], [self.prefix + "backup"])
        self.assertIn(self.refusal(self.volumes.delete, "a").number, IN_USE)
        self.assertIn("has the NQN", str(self.refusal(self.exports.attach, self.volume, foreign)))
        self.assertIn("nvme-cli", str(self.refusal(self.exports.attach, self.volume, {"host": "old"})))

    def test_a_machine_from_the_image_of_another_gets_no_export(self):
        _, wide = self.backend(Cli(credentials=TENANT), ["192.0.2.0/24"])
        marked = self.connector("one", **{"system uuid": "1"})
        for exports, first, twin in (
            (wide, marked, {**marked, "system uuid": "2"}),
            (self.exports, self.connector("two"), {**self.connector("two"), "host": "three", "ip": "192.0.2.8"}),
        ):
            exports.attach(self.volume, first)
            # Another service of the same machine.
            exports.attach(self.volume, {**first, "host": "cinder"})
            self.assertIn("another machine", str(self.refusal(exports.attach, self.volume, twin)))
            exports.detach(self.volume, first)
            exports.attach(self.volume, twin)
            self.assertIn("another machine", str(self.refusal(exports.attach, self.volume, first)))
            exports.detach(self.volume, twin)

    def test_a_host_gets_new_networks_only_while_it_is_unused(self):
        def networks():
            return next(host["networks"] for host in ADMIN.run("nvme", "host", "list") if host["nqn"] == connector["nqn"])

        connector = self.connector("one")
        _, changed = self.backend(Cli(credentials=TENANT), ["198.51.100.0/24", "2001:db8::/64"])
        self.exports.attach(self.volume, connector)
        changed.attach(self.volume, connector)
        self.assertEqual(networks(), ["192.0.2.7/32"])
        changed.detach(self.volume, connector)
        changed.attach(self.volume, connector)
        self.assertEqual(networks(), ["198.51.100.0/24", "2001:db8::/64"])


def main():
    logging.disable(logging.WARNING)
    ADMIN.run("policy", "create", "limited", "--iops-max", "5000")
    ADMIN.run("policy", "create", "single", "--replica-count", "1")
    suites = unittest.defaultTestLoader.loadTestsFromNames(sys.argv[1:], sys.modules[__name__])
    tests = [test for suite in suites for test in suite]
    # The tests mostly wait for the cluster.
    with ThreadPoolExecutor(6) as pool:
        failed = [one for result in pool.map(unittest.TestCase.run, tests) for one in result.errors + result.failures]
    for test, trace in failed:
        print(test, trace, sep="\n", file=sys.stderr)
    print(f"{len(tests) - len(failed)} of {len(tests)} tests passed")
    return 1 if failed or not tests else 0


if __name__ == "__main__":
    sys.exit(main())
