# SPDX-License-Identifier: GPL-2.0-or-later
"""Query the daemon and read fstab for ``enforcer umount --release``."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.boot.fstab import layers, tables
from enforcer.boot.fstab.links import LinkResolver
from enforcer.cli.views.leased_pools import pools_of
from enforcer.frontend.control_client import ControlClient
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.util.errors import EnforcerError
from enforcer.util.json_fields import mapping, mappings, text, texts

if TYPE_CHECKING:
    from enforcer.umount.node_stacks import DaemonSnapshot

_PACEMAKER = ("pacemaker.service", "pacemaker_remote.service")


class LocalReleaseSite:
    """This node's implementation of the site protocol in ``umount/stacks_below.py``."""

    def __init__(self, client: ControlClient, root: Path) -> None:
        self._client, self._root = client, root

    def ask(self) -> DaemonSnapshot:
        from enforcer.umount.node_stacks import DaemonSnapshot

        data = self._client.ask("who", {"nearby": True})
        if error := text(data, "trouble", 1024):
            raise EnforcerError(f"the lease store does not answer: {error}", hint="enforcer status")
        if reason := text(data, "doubt", 1024):
            raise EnforcerError(reason, hint="enforcer status")
        me = text(data, "node"), text(data, "boot_id")
        mine = {
            ResourceId.parse(text(lease, "resource")): lease
            for lease in mappings(data, "leases")
            if (text(holder := mapping(lease, "holder"), "node"), text(holder, "boot_id")) == me
        }
        about = mappings(data, "disagreements_about")
        return DaemonSnapshot(
            tuple(map(_device, mappings(data, "devices"))),
            {resource: frozenset(pool.resource for pool in pools_of(lease)) for resource, lease in mine.items()},
            frozenset(resource for resource, x in mine.items() if text(mapping(x, "facts"), "unit") in _PACEMAKER),
            reasons=tuple((lun, text(each, "message", 1024)) for each in about for lun in texts(each, "luns")),
        )

    def outdated(self) -> frozenset[str]:
        stacks = mappings(self._client.ask("status"), "outdated")  # 0.6.0 names only the highest layer of each
        return frozenset(name for each in stacks for name in (text(each, "stack"), *texts(each, "layers")))

    def line_of(self, directory: str) -> tables.BootLine | None:
        with contextlib.suppress(OSError, ValueError):
            resolve = LinkResolver(self._root).resolve
            found, target = tables.read(self._root / "etc/fstab", resolve=resolve), resolve(str(Path.cwd() / directory))
            return next((line for line in found if line.disk and line.target == target), None)
        return None

    def devices_of(self, line: tables.BootLine) -> Iterator[str]:
        noted = layers.read(self._root, "starts").get(line.disk) or layers.read(self._root).get(line.disk, ())
        paths = (line.disk, *(path for layer in reversed(noted) for path in self._paths_of(layer)))
        return (path for path in paths if layers.device_exists(self._root, path))

    def _paths_of(self, layer: layers.HeldLayer) -> Iterator[str]:
        """Find the device of a noted layer.

        The old number of an array or a bcache may be another one's by now.
        """
        from enforcer.storage import sysfs
        from enforcer.storage.pools import md

        if layer.kind == layers.MD:
            for place in self._root.glob("sys/block/md*"):
                with contextlib.suppress(sysfs.Unreadable, ValueError):
                    if (array := md.array_in(place / "md")) and array.id == layer.uuid.replace("-", ""):
                        yield f"/dev/{place.name}"
        elif layer.kind != layers.BCACHE:
            yield str(Path("/dev", layer.name))

    def note(self, line: tables.BootLine) -> None:
        with contextlib.suppress(EnforcerError):
            self._client.ask("hold-layers", {"device": line.disk, "anew": True})


def _device(entry: Mapping[str, object]) -> Device:
    resources = tuple(map(ResourceId.parse, texts(entry, "resources")))
    dev = DevNum.parse(text(entry, "dev"))
    return Device(dev, text(entry, "name"), resources, texts(entry, "aliases"), system=text(entry, "system"))
