# SPDX-License-Identifier: GPL-2.0-or-later
"""Identifies the LUN and the transport of a disk, from what its hardware reports.

The first of the disk's ``candidates`` that is no constant names it: the name must be the same on every node. Where a
better identity exists but could not be read, no weaker one is taken; the disk gets a problem instead. The same holds
for a disk on a fabric (iSCSI, FC, SAS, NVMe-oF) which reports nothing: SPC-4 demands page 83h, so its absence means
that a scan went wrong on this node, and the other node may well know the LUN by its WWN.

A *local* disk that reports nothing, or nothing but constants, is *unidentified*. It is called ``node-<node>:<name>``.
Such a name is never equal to any other node's, so a lease on it can neither be blocked by another node nor block one,
and ``names.is_node_only`` keeps it out of what nodes publish. What that cannot do is protect such a disk *between*
nodes, for example a virtio disk without a serial that a hypervisor gives to two guests. So the device says why, and an
administrator can give it a name.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from enforcer.model.disks.resource import GIVE_A_NAME, DevNum
from enforcer.storage.identity import candidates, names, vpd
from enforcer.storage.identity.candidates import IdentityReport
from enforcer.storage.sysfs import Unreadable, children, read_text, real_path

LOCAL = candidates.LOCAL
REMEDY = GIVE_A_NAME
#: Vendors of disks whose SAS wire is emulated, and that show no page 83h unless somebody asks for it.
_EMULATED = ("VBOX", "VMware", "QEMU")
_TRANSPORT_IN_PATH = re.compile(r"/(?:(?P<iscsi>session\d+/)|(?P<fc>rport-)|(?P<sas>end_device-))")


class GivenNames(Protocol):
    """Names that an administrator gave to devices of this cluster."""

    def name_of(self, disk: Path, dev: DevNum) -> tuple[str, str] | None:
        """Return the name, and where it was given ("/etc/enforcer/enforcer.toml:12"), or None.

        Raises Unreadable.

        ``disk`` is the real sysfs directory of the device.
        """

    def refresh(self) -> bool:
        """Read the disks that were asked for and are not known yet. True if an answer has changed.

        It takes as long as the disks do: not for an event loop.
        """


@dataclass(frozen=True, slots=True)
class DiskIdentity:
    """A disk's identity. With a ``problem``, ``lun`` is empty or not the whole truth.

    Then ``unidentified`` is set if the name that an administrator gives would settle it.
    """

    lun: str
    also: tuple[str, ...] = ()  # other names that the same hardware gives itself
    serial: str = ""  # escaped, as reported; "" if none
    attached_by: str = LOCAL
    problem: str = ""
    named_by: str = ""  # what the name was made from, for people
    unidentified: str = ""  # why its name does not distinguish it from all other disks, or is this node's own
    former: tuple[str, ...] = ()  # names by other rules, or with a driver that shows less; another node may use them
    twin: str = ""  # the hardware's own name of a disk that was given another one
    late: bool = False  # it has a problem because the disk has not answered yet


def identify(disk: Path, node: str) -> DiskIdentity:
    """Identify the whole disk with the real sysfs directory ``disk``.

    It never raises for bad contents.
    """
    attached_by = LOCAL
    try:
        attached_by = transport(disk)
        report = candidates.read(disk, attached_by)
        attached_by = report.transport or attached_by
        found = _choose(disk, report, attached_by)
        if found is not None:
            return found
        if attached_by == "sas" and read_text(f"{disk}/device/vendor") in _EMULATED:
            attached_by = LOCAL
    except (Unreadable, vpd.VpdError) as error:
        return DiskIdentity("", attached_by=attached_by, problem=f"identity of {disk.name} is unreadable: {error}")
    wire = f"is attached by {attached_by} and " if attached_by != LOCAL else ""
    if not report.candidates:
        return unidentified_disk(disk.name, node, f"{disk.name} {wire}reports no identity", attached_by=attached_by)
    first = report.candidates[0]
    why = f'{disk.name} {wire}reports no identity but "{first.value}", which all {first.shipped_with} have'
    return unidentified_disk(disk.name, node, why, report=report, attached_by=attached_by)


def _choose(disk: Path, report: IdentityReport, attached_by: str) -> DiskIdentity | None:
    real = next((each for each in report.candidates if not each.shipped_with), None)
    if real is None:
        return None
    return DiskIdentity(
        real.name,
        tuple(each.name for each in report.candidates if each is not real),
        report.serial,
        attached_by,
        named_by=real.source,
        former=tuple(name for name in (report.former, report.virtio_name) if name and name != real.name),
    )


def unidentified_disk(
    name: str, node: str, why: str, *, report: IdentityReport | None = None, attached_by: str = LOCAL
) -> DiskIdentity:
    """Return the identity of a disk that no other node can know by the same name.

    The names that it reports stay as aliases, for rules that use them.
    """
    report = report or IdentityReport()
    return DiskIdentity(
        names.node_name(node, name),
        tuple(each.name for each in report.candidates),
        report.serial,
        attached_by,
        unidentified=why,
        former=(report.former,) if report.former else (),
    )


def with_given_name(disk: DiskIdentity, given: tuple[str, str] | None) -> DiskIdentity:
    """Return the identity under the name that an administrator gave the disk.

    The hardware's names stay as aliases.

    A problem stays, unless it is that the disk has no name: rules may speak of a name that could not be read.
    """
    if given is None or (disk.problem and not disk.unidentified):
        return disk
    return with_name(disk, names.lun_name("given", given[0]), given[1])


def with_name(disk: DiskIdentity, lun: str, where: str) -> DiskIdentity:
    """Put a name before those of the hardware. ``where`` describes its source, for people."""
    before = (disk.lun,) if disk.lun else ()
    return replace(
        disk,
        lun=lun,
        twin="" if names.is_node_only(disk.lun) else disk.lun,
        also=(*(each for each in before if not names.is_node_only(each)), *disk.also),
        problem="",
        named_by=where,
        unidentified="",
        former=tuple(dict.fromkeys((*before, *disk.former))),
    )


def with_duplicate_identity(disk: DiskIdentity, name: str, node: str, why: str, *, elsewhere: bool) -> DiskIdentity:
    """Return the identity of the disk ``name``, whose reported identity is not its own.

    ``elsewhere``: other machines may have the same disk. Then it keeps the name, and shares its lease with the other
    disks of that name. Without it, nothing would show that two nodes have the disk, and both could use it.
    """
    if elsewhere:
        return replace(disk, unidentified=why)
    return replace(
        disk,
        lun=names.node_name(node, name),
        also=(disk.lun, *disk.also),
        named_by="",
        unidentified=why,
        former=tuple(dict.fromkeys((disk.lun, *disk.former))),
    )


def refuse_unidentified(disk: DiskIdentity) -> DiskIdentity:
    """Add a problem to a disk on a fabric that has no name which other nodes would know.

    They see the disk too.
    """
    if disk.problem or disk.attached_by == LOCAL or not names.is_node_only(disk.lun):
        return disk
    return replace(disk, lun="", problem=f"{disk.unidentified}: {REMEDY}")


def transport(disk: Path) -> str:
    """Return the transport of a disk, from the path of its device.

    It is ``iscsi``, ``fc``, ``sas``, ``nvme-fabrics``, ``rbd`` or ``local``. Raises Unreadable.

    The names of the directories are those of the transport classes: ``session1`` (scsi_transport_iscsi.c),
    ``rport-3:0-1`` (scsi_transport_fc.c), ``end_device-0:0`` (scsi_transport_sas.c).
    """
    if wire := _TRANSPORT_IN_PATH.search(f"{real_path(disk)}/"):
        return str(wire.lastgroup)
    if not disk.name.startswith("nvme"):
        return "rbd" if re.fullmatch(r"rbd\d+", disk.name) else LOCAL
    return "nvme-fabrics" if _nvme_transports(disk) & {"tcp", "rdma", "fc", "loop"} else LOCAL


def lacks_controller(disk: Path) -> bool:
    """Return True for an NVMe multipath head whose controllers have all gone. Raises Unreadable."""
    return "nvme-subsystem" in disk.parts and not any(_nvme_transports(disk))


def _nvme_transports(disk: Path) -> set[str | None]:
    controller = disk / "device"
    # Without native multipath "device" is the controller; with it, the subsystem, which links its
    # controllers.
    transports = {read_text(f"{controller}/transport")}
    transports |= {
        read_text(controller / name / "transport") for name in children(controller) if name.startswith("nvme")
    }
    return transports
