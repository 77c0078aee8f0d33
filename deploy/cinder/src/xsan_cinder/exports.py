"""Exports of volumes to compute hosts, by NVMe over TCP.

A connector is the description of a host that os-brick makes. Its NQN identifies the host.
Machines from one image share an NQN, so the name of a host also has a mark of its machine.

Invariants
- A host that has an export or a connection is never replaced, because that ends the connections of all its volumes.
- An export stays while any attachment on its host needs it. A later export has another UUID, which Nova would not learn.
- The hosts and exports of other prefixes are never changed.
"""

import hashlib
import ipaddress
import logging
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from .cli import MISSING, Cli, Code, XsanError, ignoring

LOG = logging.getLogger(__name__)

Connector = Mapping[str, Any]
# Reads the connector of each attachment of a volume. An attachment that is only reserved has None.
Attachments = Callable[[], Sequence[Connector | None]]

# Cinder records the connector of an attachment only after the driver has returned. This is the time that it gets for that.
RECORD_SECONDS_MAX = 5
RECORD_PAUSE_SECONDS = 0.1
GATE_COUNT = 1024


class Gate:
    """Orders the attaches and detaches of one volume on one host. Pairs that share a gate only delay each other."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self._recorded_by = 0.0

    def note_attach(self) -> None:
        self._recorded_by = time.monotonic() + RECORD_SECONDS_MAX

    def connectors(self, attachments: Attachments) -> list[Connector]:
        """Waits while an attachment without a connector may belong to a recent attach."""
        while True:
            is_late = time.monotonic() >= self._recorded_by
            found = attachments()
            if is_late or all(found):
                return [one for one in found if one]
            time.sleep(RECORD_PAUSE_SECONDS)


def is_shared(connector: Connector, attached: Sequence[Connector]) -> bool:
    """Whether another attachment needs the export that `connector` gives up.

    `attached` has the connectors of all attachments of the volume. It includes the one that ends, unless Cinder has
    connected the volume for itself, for example to upload it. So counting the attachments of the host is not enough.
    """
    on_host = [other for other in attached if other.get("nqn") == connector.get("nqn")]
    if connector in on_host:
        on_host.remove(connector)
    return bool(on_host)


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]


def machine_mark(connector: Connector) -> str:
    """The end of a host's name. The UUID comes from the firmware, and not from the image."""
    uuid = connector.get("system uuid")
    return f".m{digest(uuid.lower())}" if uuid else ""


def is_in_use(host: Any) -> bool:
    return bool(host["volumes"] or host["active"] or host["standby"])


def parse_networks(networks: Sequence[str]) -> set[str]:
    try:
        return {str(ipaddress.ip_network(network, strict=False)) for network in networks}
    except ValueError as error:
        raise XsanError(str(error)) from error


class Exports:
    """The NVMe hosts whose names begin with one prefix, and their exports."""

    def __init__(self, cli: Cli, prefix: str, networks: Sequence[str] = ()) -> None:
        """Hosts may connect from `networks`. Without any, each may connect only from the address in its connector."""
        self._cli = cli
        self._prefix = f"{prefix}host-"
        self._networks = parse_networks(networks)
        self._locks: dict[str, threading.Lock] = {}
        self._gates = [Gate() for _ in range(GATE_COUNT)]

    def attach(self, name: str, connector: Connector, is_multiattach: bool = False) -> dict[str, Any]:
        """Exports a volume, and returns the connection properties for the `nvmeof` connector of os-brick."""
        nqn = connector.get("nqn")
        if not nqn:
            raise XsanError(f"host {connector.get('host')} has no NQN; install nvme-cli there")
        if not (connector.get("multipath") and connector.get("nvme_native_multipath")):
            LOG.warning("Host %s does not use multipath, so its I/O stops while one node is down", connector.get("host"))
        access = self._cli.run("volume", "info", name)["access"]
        if access == "exclusive" or (access == "shared") != is_multiattach:
            self._cli.run("volume", "set", name, "--access", "shared" if is_multiattach else "one-writer")
        gate = self._gate(name, connector)
        # Without the second lock, another attach could replace the host before it has the export.
        with gate.lock, self._locks.setdefault(nqn, threading.Lock()):
            # Nova attaches a volume to a second host only to migrate or evacuate its instance.
            export = self._change("export", name, "--host", self._prepare_host(connector), "--migrate")
            gate.note_attach()
        if not export["portals"]:
            raise XsanError("no node serves NVMe; xsan-cli health shows why")
        return {
            "target_nqn": export["subsystem"],
            "host_nqn": nqn,
            "portals": [(portal["address"], portal["port"], "tcp") for portal in export["portals"]],
            # All volumes are in one subsystem. os-brick finds the device by this UUID, which is not Cinder's id.
            "vol_uuid": export["uuid"],
            "discard": True,
        }

    def detach(self, name: str, connector: Connector | None, attachments: Attachments = tuple) -> None:
        """Ends the export to a host, unless it is shared. Without a connector, it ends all exports."""
        if connector is None:
            self.detach_all(name)
            return
        gate = self._gate(name, connector)
        with gate.lock:
            if is_shared(connector, gate.connectors(attachments)):
                return
            host = self._find_host(connector.get("nqn"))
            # Even if the export is not listed: an earlier call may have ended before the host was fenced.
            if host is not None and host["name"].startswith(self._prefix):
                self._unexport(name, host["name"])

    def detach_all(self, name: str) -> None:
        with ignoring(*MISSING):
            for host in self._cli.run("volume", "info", name)["nvme_hosts"]:
                if host.startswith(self._prefix):
                    self._unexport(name, host)

    def _gate(self, name: str, connector: Connector) -> Gate:
        return self._gates[hash((name, connector.get("nqn"))) % GATE_COUNT]

    def _unexport(self, name: str, host: str) -> None:
        with ignoring(*MISSING):
            self._change("unexport", name, "--host", host, "--yes")

    def _change(self, *words: str) -> Any:
        """Tries twice. The change holds even if a node confirms it too late, but after an error Nova assumes the old state."""
        with ignoring(Code.TIMEOUT):
            return self._cli.run("nvme", *words)
        return self._cli.run("nvme", *words)

    def _find_host(self, nqn: str | None) -> Any:
        return next((host for host in self._cli.run("nvme", "host", "list") if host["nqn"] == nqn), None)

    def _plain_name(self, connector: Connector) -> str:
        """A host that is installed again keeps its name in OpenStack, but has another NQN."""
        label = re.sub(r"[^A-Za-z0-9_-]", "-", str(connector.get("host", "")).split(".")[0])[:40]
        return f"{self._prefix}{label}-{digest(connector['nqn'])}"

    def _is_other_machine(self, host: Any, connector: Connector) -> bool:
        """The services of one machine can report different names or addresses, but seldom both."""
        name, dot, mark = host["name"].rpartition(".m")
        if dot and name.endswith(digest(connector["nqn"])) and machine_mark(connector):
            return bool(dot + mark != machine_mark(connector))
        has_its_address = parse_networks(host["networks"]) == parse_networks([connector["ip"]] if connector.get("ip") else [])
        return not (host["name"].startswith(self._plain_name(connector)) or has_its_address or self._networks)

    def _prepare_host(self, connector: Connector) -> str:
        """Adds or updates the host, and returns its name."""
        nqn = connector["nqn"]
        networks = self._networks or parse_networks([connector.get("ip", "")])
        # os-brick passes no secret to the kernel.
        options = ["--nqn", nqn, "--no-secret", "--network", ",".join(sorted(networks))]
        host = self._find_host(nqn)
        if host is not None and host["name"].startswith(self._prefix) and self._is_other_machine(host, connector):
            if is_in_use(host):
                raise XsanError(
                    f"host {connector.get('host')} has the NQN of NVMe host {host['name']}, which is another machine; "
                    "give each its own /etc/nvme/hostnqn and /etc/nvme/hostid"
                )
            with ignoring(*MISSING):
                self._cli.run("nvme", "host", "delete", host["name"])
            host = None
        if host is None:
            name = self._plain_name(connector) + machine_mark(connector)
            # Another backend with the same prefix may have added it meanwhile.
            with ignoring(Code.ALREADY_EXISTS):
                self._cli.run("nvme", "host", "add", name, *options)
            return name
        name = str(host["name"])
        if not name.startswith(self._prefix):
            raise XsanError(f"NVMe host {name} has the NQN {nqn}, but its name does not begin with {self._prefix}")
        if host["has_secret"] or parse_networks(host["networks"]) != networks:
            if not is_in_use(host):
                self._cli.run("nvme", "host", "add", name, *options, "--replace")
            elif host["has_secret"]:
                raise XsanError(f"NVMe host {name} is in use with a secret, which os-brick cannot pass")
            else:
                LOG.warning("NVMe host %s is in use, so it keeps the networks %s", name, ", ".join(host["networks"]))
        return name
