"""Volumes, snapshots and clones, by the ids of Cinder.

Names
- `PREFIXvolume-ID` is a volume, and `PREFIXvolume-ID@snapshot-ID` a snapshot.
- `PREFIXvolume-ID.partial` is a clone that is not complete.
- `PREFIXvolume-SOURCE@clone-ID` exists only while the volume SOURCE is cloned.

Invariants
- Every method can be repeated, also after a crash at any step.
- A clone gets its name in the last step. By then it is flattened, so Cinder may delete it and its source in any order.
- The leftovers of a crash end with the deletion of the clone, and never prevent the deletion of its source.
- A volume has the policy of its type. If a clone cannot get that policy, the data is copied.
"""

import logging
import re
from dataclasses import dataclass
from typing import Any

from .cli import MISSING, Cli, Code, XsanError, ignoring
from .exports import Exports

LOG = logging.getLogger(__name__)

PARTIAL = ".partial"
FOR_CLONE = "@clone-"
# The longest name then stays within the 128 bytes that XSAN allows.
PREFIX_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


@dataclass(frozen=True)
class Space:
    """The space for new data, and the sizes of the volumes. All figures count one replica."""

    total_bytes: int
    free_bytes: int
    provisioned_bytes: int
    volume_count: int


class Volumes:
    """The volumes whose names begin with one prefix."""

    def __init__(self, cli: Cli, prefix: str, exports: Exports) -> None:
        if not PREFIX_PATTERN.fullmatch(prefix):
            raise XsanError(f"the prefix {prefix!r} must have 1 to 64 letters, digits, '.', '_' or '-', and begin with no sign")
        self._cli = cli
        self._prefix = prefix
        self._exports = exports

    def name(self, volume_id: str) -> str:
        return f"{self._prefix}volume-{volume_id}"

    def snapshot_name(self, volume_id: str, snapshot_id: str) -> str:
        return f"{self.name(volume_id)}@snapshot-{snapshot_id}"

    def check_access(self) -> None:
        """Fails unless the cluster answers, and the credentials cover the prefix."""
        self._is_missing(self.name("probe"))

    def create(self, volume_id: str, size_bytes: int, policy: str) -> None:
        self._check_policy(policy)
        with ignoring(Code.VOLUME_EXISTS):
            self._create(self.name(volume_id), size_bytes, policy)

    def delete(self, volume_id: str) -> None:
        """Fails with a number of `IN_USE` if the volume has a snapshot, client or export that is not the driver's."""
        name = self.name(volume_id)
        if self._is_missing(name):
            self._delete_partial(name + PARTIAL)
            # Cinder does not record the source of every clone.
            for snapshot in self._cli.run("snapshot", "list"):
                if snapshot["name"].startswith(self._prefix) and snapshot["name"].endswith(FOR_CLONE + volume_id):
                    self._delete_own_snapshot(snapshot["name"])
            return
        # Cinder deletes only detached volumes. But two detaches at once may each leave the export to the other.
        self._exports.detach_all(name)
        for snapshot in self._snapshots(name):
            if FOR_CLONE in snapshot["name"]:
                self._delete_own_snapshot(snapshot["name"])
        with ignoring(*MISSING):
            self._cli.run("volume", "delete", name, "--yes", "--now")

    def extend(self, volume_id: str, size_bytes: int) -> None:
        self._grow(self._cli.run("volume", "info", self.name(volume_id)), size_bytes)

    def retype(self, volume_id: str, policy: str) -> bool:
        """Gives a volume a policy. Returns False if only a copy can have it."""
        self._check_policy(policy)
        return self._set_policy(self._cli.run("volume", "info", self.name(volume_id)), policy)

    def create_snapshot(self, volume_id: str, snapshot_id: str) -> None:
        with ignoring(Code.ALREADY_EXISTS):
            self._cli.run("snapshot", "create", self.snapshot_name(volume_id, snapshot_id))

    def delete_snapshot(self, volume_id: str, snapshot_id: str) -> None:
        self._delete_snapshot(self.snapshot_name(volume_id, snapshot_id))

    def revert(self, volume_id: str, snapshot_id: str, size_bytes: int) -> None:
        # Cinder reverts only detached volumes, so any export is a leftover.
        self._exports.detach_all(self.name(volume_id))
        volume = self._cli.run("snapshot", "rollback", self.snapshot_name(volume_id, snapshot_id), "--yes")
        self._grow(volume, size_bytes)

    def create_from_snapshot(self, volume_id: str, size_bytes: int, policy: str, source_id: str, snapshot_id: str) -> None:
        name = self.name(volume_id)
        if self._exists(name):
            return
        self._check_policy(policy)
        self._delete_partial(name + PARTIAL)
        self._build(name + PARTIAL, size_bytes, policy, self.snapshot_name(source_id, snapshot_id))
        self._cli.run("volume", "rename", name + PARTIAL, name)

    def clone(self, volume_id: str, size_bytes: int, policy: str, source_id: str) -> None:
        name = self.name(volume_id)
        if self._exists(name):
            return
        self._check_policy(policy)
        snapshot = self.name(source_id) + FOR_CLONE + volume_id
        self._delete_partial(name + PARTIAL)
        # An earlier attempt may have left one, with older content.
        if any(one["name"] == snapshot for one in self._snapshots(self.name(source_id))):
            self._delete_own_snapshot(snapshot)
        try:
            self._cli.run("snapshot", "create", snapshot)
            self._build(name + PARTIAL, size_bytes, policy, snapshot)
        except XsanError:
            self._try_to_delete(snapshot)
            raise
        self._delete_own_snapshot(snapshot)
        self._cli.run("volume", "rename", name + PARTIAL, name)

    def space(self) -> Space:
        status = self._cli.run("cluster", "status")
        volumes = self._cli.run("volume", "list", "--prefix", self.name(""))
        # Cinder has one figure for all types. With the smallest, one full kind of device would stop all of them.
        free_bytes = max((layout["free_bytes"] for layout in status["usable"]), default=None)
        if free_bytes is None:
            # A cluster reports layouts only once it has a volume. Three replicas are a cautious guess for the first.
            free_bytes = (status["capacity_bytes"] - status["used_bytes"]) // 3
        # Each clone counts the data that it shares, so the sum may exceed the space that is really in use.
        used_bytes = min(sum(volume["used_bytes"] or 0 for volume in volumes), status["used_bytes"])
        return Space(free_bytes + used_bytes, free_bytes, sum(volume["size_bytes"] for volume in volumes), len(volumes))

    def _is_missing(self, name: str) -> bool:
        """Waits half a second for a volume that the asked node does not know yet."""
        with ignoring(*MISSING):
            self._cli.run("volume", "info", name)
            return False
        return True

    def _exists(self, name: str) -> bool:
        """Does not wait, which would delay every clone. If it misses a new volume, a later step fails on the name."""
        return any(volume["name"] == name for volume in self._cli.run("volume", "list", "--prefix", name))

    def _snapshots(self, name: str) -> Any:
        with ignoring(*MISSING):
            return self._cli.run("snapshot", "list", name)
        return []

    def _check_policy(self, policy: str) -> None:
        # XSAN would take an unknown name as a label, and store the data by the default policy.
        names = [one["name"] for one in self._cli.run("policy", "list")]
        if policy not in names:
            raise XsanError(f"the cluster has no policy {policy!r}; it has {', '.join(names)}")

    def _create(self, name: str, size_bytes: int, policy: str) -> None:
        self._cli.run("volume", "create", name, "--size", str(size_bytes), "--policy", policy)

    def _grow(self, volume: Any, size_bytes: int) -> None:
        if volume["size_bytes"] < size_bytes:
            self._cli.run("volume", "resize", volume["name"], "--size", str(size_bytes))

    def _set_policy(self, volume: Any, policy: str) -> bool:
        if volume["policy"] == policy and not volume["policy_is_label"]:
            return True
        # Tenants may not change a policy. And the data of related volumes moves only together, which would retype them all.
        with ignoring(Code.DENIED, Code.DATA_SHARED, Code.VOLUME_MOVING):
            self._cli.run("volume", "set", volume["name"], "--policy", policy, "--lower-protection")
            return True
        return False

    def _build(self, partial: str, size_bytes: int, policy: str, snapshot: str) -> None:
        """Makes a volume that has the content of a snapshot, and does not depend on it."""
        try:
            volume = self._cli.run("volume", "clone", snapshot, partial)
            if self._set_policy(volume, policy):
                self._cli.run("volume", "flatten", partial)
            else:
                LOG.info("Copying %s, because a clone of it cannot have policy %s", snapshot, policy)
                self._cli.run("volume", "delete", partial, "--yes", "--now")
                self._create(partial, volume["size_bytes"], policy)
                self._copy(snapshot, partial)
            self._grow(volume, size_bytes)
        except XsanError:
            # After a failed clone of an image, Cinder downloads it instead. No later call would find this leftover.
            self._try_to_delete(partial)
            raise

    def _copy(self, snapshot: str, partial: str) -> None:
        source, point = snapshot.split("@")
        self._cli.pipe(["volume", "export-diff", source, "--to", point, "-"], ["volume", "import-diff", partial, "-"])
        # The import ends with a snapshot of the same name.
        self._delete_snapshot(f"{partial}@{point}")

    def _try_to_delete(self, leftover: str) -> None:
        """Cleans up after an error, without hiding that error."""
        try:
            if "@" in leftover:
                self._delete_own_snapshot(leftover)
            else:
                self._delete_partial(leftover)
        except XsanError as error:
            LOG.warning("Cannot delete %s: %s", leftover, error)

    def _delete_partial(self, partial: str) -> None:
        if not self._exists(partial):
            return
        self._cancel_tasks(partial)
        for snapshot in self._snapshots(partial):
            self._delete_snapshot(snapshot["name"])
        with ignoring(*MISSING):
            self._cli.run("volume", "delete", partial, "--yes", "--now")

    def _delete_own_snapshot(self, name: str) -> None:
        """Deletes a snapshot that Cinder does not know, even if the copy of a crashed driver still reads it."""
        with ignoring(Code.TASK_RUNNING, Code.VOLUME_ATTACHED):
            return self._delete_snapshot(name)
        self._cancel_tasks(name)
        self._delete_snapshot(name)

    def _delete_snapshot(self, name: str) -> None:
        with ignoring(Code.HAS_CLONES):
            with ignoring(*MISSING):
                self._cli.run("snapshot", "delete", name, "--yes")
            return
        # A crash has left a clone that is not flattened. The clones of operators keep their snapshot.
        clones = [clone for one in self._snapshots(name.split("@")[0]) if one["name"] == name for clone in one["clones"]]
        for clone in clones:
            if clone.endswith(PARTIAL):
                with ignoring(*MISSING):
                    self._cli.run("volume", "flatten", clone)
        with ignoring(*MISSING):
            self._cli.run("snapshot", "delete", name, "--yes")

    def _cancel_tasks(self, name: str) -> None:
        for task in self._cli.run("task", "list"):
            if task["object"] == f"volume {name}" and task["kind"] in ("export", "restore"):
                with ignoring(Code.NOT_FOUND, Code.TASK_ENDED):
                    self._cli.run("task", "cancel", task["id"], "--yes")
