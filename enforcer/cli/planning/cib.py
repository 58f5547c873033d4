# SPDX-License-Identifier: GPL-2.0-or-later
"""Read Pacemaker's configuration and match it with this node's devices."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.cli.planning import find_device, survey, written_by_all
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.util.errors import EnforcerError
from enforcer.util.json_fields import mapping, text

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.corosync import Votes
    from enforcer.cluster.pacemaker.named_devices import NamedDevices
    from enforcer.cluster.pacemaker.pacemaker_configuration import CibConfiguration, ManagedResource
    from enforcer.cluster.pacemaker.pacemaker_state import ClusterState
    from enforcer.storage.disk_access import DiskAccess
    from enforcer.storage.timed_calls import TimedCalls

_READ_TIMEOUT_S = 5.0  # for one label or path
_COMMAND_TIMEOUT_S = 30.0


class PacemakerQueries:
    """Queries to the running cluster, for everything but its configuration."""

    def state(self) -> ClusterState:
        """Return the cluster's state. Raises EnforcerError."""
        from enforcer.cluster.pacemaker.pacemaker import STATE
        from enforcer.cluster.pacemaker.pacemaker_state import read_state
        from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput
        from enforcer.umount.users.managers import output

        try:
            return read_state(output(STATE, _COMMAND_TIMEOUT_S, TZ="UTC0"))
        except UnreadableOutput as error:
            raise EnforcerError(str(error)) from None

    def votes(self) -> Votes:
        """Return corosync's votes. Raises EnforcerError."""
        import asyncio

        from enforcer.cluster.pacemaker.corosync import Corosync

        async def ask() -> Votes:
            corosync = Corosync(changed=lambda quorate: None)
            try:
                return await corosync.votes()
            finally:
                await corosync.close()

        return asyncio.run(ask())

    def uses(self) -> dict[str, frozenset[ResourceId]]:
        """Return the disks in use, for each node that publishes them."""
        import asyncio

        from enforcer.cluster.pacemaker.node_uses import read_all

        return asyncio.run(read_all(_COMMAND_TIMEOUT_S))


@cache
def _timed_reader() -> TimedCalls:
    """Return the command's one timed reader, so that it waits only once for each dead disk."""
    from enforcer.storage.timed_calls import TimedCalls

    return TimedCalls(_READ_TIMEOUT_S)


def has_program(node: NodeSnapshot, name: str) -> bool:
    """Return True if a program of Pacemaker is worth calling."""
    return text(mapping(node.status, "cluster"), "view") == "pacemaker" or (node.root / "usr/sbin" / name).exists()


def configuration(node: NodeSnapshot) -> CibConfiguration | None:
    """Return Pacemaker's configuration, or None without Pacemaker. Raises EnforcerError."""
    if not has_program(node, "cibadmin"):
        return None
    from enforcer.cluster.pacemaker.pacemaker_configuration import read_configuration
    from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput

    try:
        return read_configuration(survey.cluster_configuration())
    except UnreadableOutput as error:
        raise EnforcerError(str(error)) from None


def resources(node: NodeSnapshot) -> tuple[ManagedResource, ...]:
    """List the resources that use devices; none without Pacemaker. Raises EnforcerError."""
    return found.managed if (found := configuration(node)) else ()


def devices(node: NodeSnapshot, paths: Iterable[str]) -> Iterator[Device]:
    """Yield those of the devices that exist here. A standby lacks the ones that a resource creates."""
    for path in paths:  # the source of a bind mount may lie on a dead server
        for root in dict.fromkeys((node.root, Path("/"))):  # the agents know of no other root
            with suppress(EnforcerError, TimeoutError):
                find = partial(find_device.find, path, node.devices, root, wildcards=False)
                yield _timed_reader().call((node.root, path), find)
                break


def named_devices(
    node: NodeSnapshot, managed: Sequence[ManagedResource], disks: DiskAccess | None = None
) -> NamedDevices:
    """Find the devices of these resources."""
    from enforcer.cluster.pacemaker.named_devices import NamedDevices, needs_labels

    paths = {path for each in managed for path in each.devices}
    found = {path: device for path in paths for device in devices(node, [path])}
    labels = groups_in_labels(node, disks) if needs_labels(managed, found) else {}
    return NamedDevices(managed, node.devices, found, labels)


def groups_in_labels(node: NodeSnapshot, disks: DiskAccess | None) -> dict[DevNum, str]:
    """Map physical volumes to "vg:NAME". A label in a logical volume is a guest's, and DRBD is not opened."""
    from enforcer.storage.disk_access import DiskAccess

    disks = disks or DiskAccess(root=node.root)
    copies = {dev for each in node.devices if each.backing for dev in (each.dev, *each.below)}
    found = {}
    for device in written_by_all.readable_devices(node.devices):
        if device.dev not in copies and not any(name.startswith("vg:") for name in device.aliases):
            try:
                read = partial(survey.group_in_label, disks, device)
                found[device.dev] = _timed_reader().call((node.root, device.dev), read)
            except (OSError, EnforcerError):
                continue  # a generated rule for its group is then skipped as one without a disk
    return found
