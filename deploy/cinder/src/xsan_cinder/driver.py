"""Translates between the objects of Cinder and the ids of `volumes` and `exports`."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from cinder import context as cinder_context
from cinder import exception, objects
from cinder.common import constants
from cinder.volume import configuration, driver, volume_types
from oslo_config import cfg

from .cli import IN_USE, Cli, XsanError
from .exports import Connector, Exports
from .volumes import Volumes

LOG = logging.getLogger(__name__)

GIB = 1 << 30
POLICY_SPEC = "xsan:policy"
DEFAULT_POLICY = "default"

OPTIONS = [
    cfg.StrOpt("xsan_cli", default="xsan-cli", help="Path of the program xsan-cli."),
    cfg.StrOpt("xsan_credentials", help="File of credentials for a secure cluster. It has the addresses of the nodes."),
    cfg.ListOpt("xsan_addresses", default=[], help="Addresses of some nodes, for a cluster that needs no credentials."),
    cfg.StrOpt("xsan_prefix", default="cinder-", help="Start of the names of all volumes and NVMe hosts. Never change it."),
    cfg.ListOpt(
        "xsan_host_networks",
        default=[],
        help="Networks from which hosts may connect. Without any, a host may connect only from the address that it reports.",
    ),
]
cfg.CONF.register_opts(OPTIONS, group=configuration.SHARED_CONF_GROUP)


@contextmanager
def translated(busy: Callable[[], Exception] | None = None) -> Iterator[None]:
    """Raises the exceptions of Cinder. After `busy`, it makes the object available again, instead of marking an error."""
    try:
        yield
    except XsanError as error:
        if busy is not None and error.number in IN_USE:
            LOG.warning("%s", error)
            raise busy() from error
        raise exception.VolumeBackendAPIException(data=str(error)) from error


def policy_of(type_id: str | None) -> str:
    specs = volume_types.get_volume_type_extra_specs(type_id) if type_id else {}
    return str(specs.get(POLICY_SPEC, DEFAULT_POLICY))


class Driver(driver.VolumeDriver):  # type: ignore[misc]
    """XSAN volumes, attached by NVMe over TCP.

    Volumes are named by `name_id`, which follows the data when Cinder migrates a volume.
    Images need no method here: the image cache and the Cinder store of Glance both call `create_cloned_volume`.
    """

    VERSION = "0.1.0"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.configuration.append_config_values(OPTIONS)
        config = self.configuration
        cli = Cli(config.xsan_cli, ",".join(config.xsan_addresses), config.xsan_credentials)
        with translated():
            self._exports = Exports(cli, config.xsan_prefix, config.xsan_host_networks)
            self._volumes = Volumes(cli, config.xsan_prefix, self._exports)

    @staticmethod
    def get_driver_options() -> list[Any]:
        return OPTIONS

    @translated()
    def check_for_setup_error(self) -> None:
        self._volumes.check_access()

    def _init_vendor_properties(self) -> tuple[dict[str, Any], str]:
        properties: dict[str, Any] = {}
        self._set_property(properties, POLICY_SPEC, "Policy", "The XSAN policy of the volume.", "string", default=DEFAULT_POLICY)
        return properties, "xsan"

    @translated()
    def _update_volume_stats(self) -> None:
        space = self._volumes.space()
        self._stats = {
            "volume_backend_name": self.configuration.safe_get("volume_backend_name") or "xsan",
            "vendor_name": "XSAN",
            "driver_version": self.VERSION,
            "storage_protocol": constants.NVMEOF_TCP,
            "total_capacity_gb": round(space.total_bytes / GIB, 2),
            "free_capacity_gb": round(space.free_bytes / GIB, 2),
            "provisioned_capacity_gb": round(space.provisioned_bytes / GIB, 2),
            "total_volumes": space.volume_count,
            "reserved_percentage": self.configuration.safe_get("reserved_percentage"),
            "max_over_subscription_ratio": self.configuration.safe_get("max_over_subscription_ratio"),
            "filter_function": self.get_filter_function(),
            "goodness_function": self.get_goodness_function(),
            "thin_provisioning_support": True,
            "thick_provisioning_support": False,
            "multiattach": True,
            "online_extend_support": True,
            # Cinder would also skip zeroes when it copies into an encrypted volume, where unwritten parts read as noise.
            "sparse_copy_volume": False,
            # All volumes are in one subsystem. Nova then attaches and detaches them one at a time on each host.
            "shared_targets": True,
        }

    @translated()
    def create_volume(self, volume: Any) -> None:
        self._volumes.create(volume.name_id, volume.size * GIB, policy_of(volume.volume_type_id))

    @translated()
    def create_volume_from_snapshot(self, volume: Any, snapshot: Any) -> None:
        policy = policy_of(volume.volume_type_id)
        self._volumes.create_from_snapshot(volume.name_id, volume.size * GIB, policy, snapshot.volume.name_id, snapshot.id)

    @translated()
    def create_cloned_volume(self, volume: Any, src_vref: Any) -> None:
        self._volumes.clone(volume.name_id, volume.size * GIB, policy_of(volume.volume_type_id), src_vref.name_id)

    def delete_volume(self, volume: Any) -> None:
        with translated(lambda: exception.VolumeIsBusy(volume_name=volume.name)):
            self._volumes.delete(volume.name_id)

    @translated()
    def extend_volume(self, volume: Any, new_size: int) -> None:
        self._volumes.extend(volume.name_id, new_size * GIB)

    @translated()
    def retype(self, context: Any, volume: Any, new_type: Any, diff: Any, host: Any) -> bool:
        return self._volumes.retype(volume.name_id, policy_of(new_type["id"]))

    @translated()
    def create_snapshot(self, snapshot: Any) -> None:
        self._volumes.create_snapshot(snapshot.volume.name_id, snapshot.id)

    def delete_snapshot(self, snapshot: Any) -> None:
        with translated(lambda: exception.SnapshotIsBusy(snapshot_name=snapshot.name)):
            self._volumes.delete_snapshot(snapshot.volume.name_id, snapshot.id)

    @translated()
    def revert_to_snapshot(self, context: Any, volume: Any, snapshot: Any) -> None:
        self._volumes.revert(volume.name_id, snapshot.id, volume.size * GIB)

    def snapshot_revert_use_temp_snapshot(self) -> bool:
        # A rollback is atomic, so a failed one needs no way back.
        return False

    def backup_use_temp_snapshot(self) -> bool:
        # The driver attaches no snapshots. A temporary clone copies no data either.
        return False

    @translated()
    def initialize_connection(self, volume: Any, connector: Connector, **kwargs: Any) -> dict[str, Any]:
        data = self._exports.attach(self._volumes.name(volume.name_id), connector, bool(volume.multiattach))
        return {"driver_volume_type": "nvmeof", "data": data}

    @translated()
    def terminate_connection(self, volume: Any, connector: Connector | None, **kwargs: Any) -> None:
        # The list in `volume` is as old as the request.
        def attachments() -> list[Connector | None]:
            found = objects.VolumeAttachmentList.get_all_by_volume_id(cinder_context.get_admin_context(), volume.id)
            return [one.connector for one in found]

        self._exports.detach(self._volumes.name(volume.name_id), connector, attachments)

    # The cluster keeps its exports, and each belongs to one host. So these three have nothing to do.

    def create_export(self, context: Any, volume: Any, connector: Connector) -> None:
        pass

    def ensure_export(self, context: Any, volume: Any) -> None:
        pass

    def remove_export(self, context: Any, volume: Any) -> None:
        pass
