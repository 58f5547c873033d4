# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the disks that all nodes write by design: those of SBD, Oracle ASM, GPFS, sanlock and lvmlockd.

A lease would shut out all nodes but one. Only this host's own settings and programs are proof. A header alone may be
left over, or a guest may have written it to escape the gate.
"""

from __future__ import annotations

import glob
import os
import re
import uuid
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.cli.planning import programs, sbd_settings
from enforcer.cli.planning.find_device import find
from enforcer.cli.planning.this_node import ThisNode
from enforcer.linux.distribution import text_of
from enforcer.model.disks.resource import Device, DevNum, ResourceId, Resources
from enforcer.model.disks.volumes import volume_name
from enforcer.policy.checks import spellings
from enforcer.policy.editing.generate import Group
from enforcer.policy.rules import RuleMode
from enforcer.util.errors import EnforcerError

if TYPE_CHECKING:
    from enforcer.storage.disk_access import DiskAccess

SBD = "SBD"
ASM = "Oracle ASM"
GPFS = "GPFS"
SANLOCK = "sanlock"
LVMLOCKD = "lvmlockd"

_GPFS_PARTITION = uuid.UUID("37affc90-ef7d-4e96-91c3-2d7ae055b174").bytes_le
_HEADERS = (
    (SBD, 0, b"SBD_SBD_"),  # sbd_magic in src/sbd-md.c of sbd
    (ASM, 32, b"ORCLDISK"),  # ASM, ASMLib and the ASM Filter Driver all write it, with any label behind it
    (GPFS, 2 * 512, _GPFS_PARTITION),  # the format NSD v2 is a GPT with one partition
    (GPFS, 2 * 4096, _GPFS_PARTITION),
    (SANLOCK, 0, (0x12212010).to_bytes(4, "little")),  # DELTA_DISK_MAGIC and PAXOS_DISK_MAGIC in its src/leader.h
    (SANLOCK, 0, (0x06152010).to_bytes(4, "little")),
)
_OLD_NSD = b"NSD descriptor for"  # in sector 2 of the format NSD v1
_HEAD_BYTES = 3 * 4096
_KEEP_OPEN = {"sbd": SBD, "sanlock": SANLOCK}  # by comm
_GPFS_SETTINGS = "/var/mmfs/gen/mmsdrfs"  # each node of its cluster has this file
_LOCK_VOLUME = "lvmlock"  # LVMLOCKD_SANLOCK_LV_NAME in LVM2
_MBR_MAGIC = b"\x55\xaa"  # a GPT begins with an MBR too
_MBR_MAGIC_AT = 510
_WITHIN_S = 5.0  # for one header or file
_NAMED = 4  # devices in a sentence
_BY_WWN = re.compile(r"((?:wwn-0x|eui-)[0-9a-f]+)(?:-part([0-9]+))?")


@dataclass(frozen=True, slots=True)
class WrittenByAll:
    """One such disk, partition or volume."""

    device: Device
    program: str  # empty if an administrator has named the disk
    proof: str = ""  # the place in this host's settings, or what its program does; empty if only a header tells
    doubt: str = ""  # why those settings may be outdated

    @property
    def masks(self) -> list[str]:
        """The masks for a rule that fits this device, and not the rest of its LUN."""
        volume = [alias for alias in self.device.aliases if alias.startswith("lv:")]  # thin ones share their resources
        return [glob.escape(str(name)) for name in volume or self.device.resources]

    @property
    def sentence(self) -> str:
        """The finding in words."""
        if not self.program:
            return f"all nodes write {self.device.name} ({self.proof})"
        if self.proof:
            return f"{self.device.name} is a disk of {self.program} ({self.proof}), which all nodes must write"
        return f"{self.device.name} has a header of {self.program}, so all nodes may have to write it"

    def exemption(self) -> Group:
        """Make its rule."""
        notes = [self.sentence, "Keep this rule off, and before the others."]
        warnings = [self.doubt] if self.doubt else []
        name = self.program.rpartition(" ")[2].lower() or "exempt"
        return Group(name, set(self.masks), notes, warnings, RuleMode.OFF)


@dataclass(slots=True)
class Search:
    """The disks that were found, and a sentence for each thing that could not be read or does not fit."""

    found: list[WrittenByAll] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)


def search(node: ThisNode, disks: DiskAccess | None = None, among: Callable[[Device], bool] = lambda _: True) -> Search:
    """Read this host's settings and programs, and the headers of the devices that ``among`` chooses. Raises nothing."""
    from enforcer.storage.disk_access import DiskAccess

    disks = disks or DiskAccess(root=node.root)
    result = Search()
    named = {each.device.resources: each for each in _named(node, result.doubts) if among(each.device)}
    devices = [each for each in readable(node.devices) if not each.system and among(each)]
    headers, locked = _headers(node, devices, disks, result.doubts)
    for resources, each in named.items():
        doubt = ""
        if resources in headers and headers[resources].program != SBD:
            doubt = f"{each.proof}: {each.device.name} has no header of SBD"
            if use := _other_use(node, disks, each.device if each.device in devices else headers[resources].device):
                result.doubts.append(f"{doubt} and {use}, so it is not taken for a disk of SBD; correct that line")
                continue
            doubt += "; if that line is outdated, correct it, and guard the disk"
            result.doubts.append(doubt)
        result.found.append(replace(each, doubt=doubt))
    running = programs.running(node.root)
    written = programs.written_by(node.root, running & _KEEP_OPEN.keys())
    hosts = _installed(node.root, running)
    found = {each.device.resources: each for each in result.found}
    for each in (
        *(each for each in _lock_volumes(node, locked) if among(each.device)),
        *(WrittenByAll(x, _KEEP_OPEN[written[x.dev]], "that has it open") for x in devices if x.dev in written),
        *(replace(each, proof=hosts.get(each.program, "")) for each in headers.values() if each.program),
    ):
        found.setdefault(each.device.resources, each)
    result.found = list(found.values())
    return result


def _installed(root: Path, running: Collection[str]) -> dict[str, str]:
    """Map ASM and GPFS to the proof that this host has them. Both find their disks by the header."""
    found = {GPFS: _GPFS_SETTINGS} if os.access(root / _GPFS_SETTINGS.lstrip("/"), os.F_OK) else {}
    if re.search(r"^\+ASM", text_of(root / "etc/oratab"), re.MULTILINE):
        found[ASM] = "/etc/oratab"
    elif any(name.startswith("asm_pmon") for name in running):
        found[ASM] = "it runs here"
    return found


def _lock_volumes(node: ThisNode, locked: dict[str, Device]) -> Iterator[WrittenByAll]:
    """Yield the volumes with sanlock's locks. Until ``vgchange --lockstart``, only the group's label tells of one."""
    volumes = {volume_name(each).partition("/")[0]: each for each in node.devices if _is_lock_volume(each)}
    for group, disk in locked.items():
        name, below = f"{group}/{_LOCK_VOLUME}", disk.resources[0]
        resource = ResourceId(below.lun, (*below.path, f"lv-{_LOCK_VOLUME}"))
        aliases = (f"lv:{name}", f"vg:{group}")
        volumes.setdefault(group, replace(disk, dev=DevNum(0, 0), name=name, resources=(resource,), aliases=aliases))
    return (WrittenByAll(each, LVMLOCKD, f"the locks of the group {group}") for group, each in volumes.items())


def _is_lock_volume(device: Device) -> bool:
    return volume_name(device).endswith(f"/{_LOCK_VOLUME}") and bool(device.resources)


def readable(devices: tuple[Device, ...]) -> list[Device]:
    """List the devices with storage below. A standby path cannot be read, so its multipath map stands for it."""
    some = [each for each in devices if each.resources and each.size_bytes]
    maps = (each for each in some if each.carrier and not any(name.startswith("vg:") for name in each.aliases))
    paths = {dev for each in maps for dev in each.below}
    return [each for each in some if each.dev not in paths]


def _named(node: ThisNode, doubts: list[str]) -> Iterator[WrittenByAll]:
    from enforcer.storage.in_time import InTime

    for name in sbd_settings.FILES:
        file = node.root / name.lstrip("/")
        try:
            data = InTime(_WITHIN_S).ask(file, file.read_bytes)
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            doubts.append(f"{name} cannot be read, so the disks of SBD are not known: {_reason(error)}")
            continue
        for each in sbd_settings.parse(data):
            place = f"{name}:{each.line}"
            if isinstance(each, sbd_settings.Unclear):
                doubts.append(f"{place}: {each.why}")
            elif device := _device(node, each.path):
                yield WrittenByAll(device, SBD, place)
            else:
                doubts.append(
                    f'{place}: {each.path} is not an attached disk; attach it, and give it a rule in mode "off"'
                )


def _device(node: ThisNode, path: str) -> Device | None:
    """Find the device of a path. A link that holds a WWN tells the LUN even while that is not attached."""
    path = re.sub("/+", "/", path)
    try:
        device = find(path, node.devices, node.root, wildcards=False)
    except EnforcerError:
        names = [found for name in spellings.meaning(path).surely if (found := _BY_WWN.fullmatch(name))]
        if len(names) != 1:
            return None
        whole, lun, number = names[0].group(0, 1, 2)
        resource = ResourceId(lun, (f"p{number}",) if number else ())
        return Device(DevNum(0, 0), path, (resource,), (str(resource), whole, path))
    return device if device.resources else None


def _headers(
    node: ThisNode, devices: list[Device], disks: DiskAccess, doubts: list[str]
) -> tuple[dict[tuple[ResourceId, ...], WrittenByAll], dict[str, Device]]:
    """Read the headers by resources, and find a disk of each volume group that sanlock locks.

    ``program`` is empty for a device that was read and has no header.
    """
    from enforcer.storage.in_time import InTime

    in_time = InTime(_WITHIN_S)
    found: dict[tuple[ResourceId, ...], WrittenByAll] = {}
    locked: dict[str, Device] = {}
    unread: dict[str, list[str]] = {}
    for device in devices:
        if device.name.startswith("drbd"):
            continue  # a Secondary cannot be read, and an opener keeps a Primary from changing its role
        try:
            program, group = in_time.ask(device.dev, partial(_read, disks, device.dev))
        except FileNotFoundError:
            continue  # it has gone
        except OSError as error:
            unread.setdefault(_reason(error), []).append(device.name)
            continue
        if group and not volume_name(device):  # a label inside a logical volume is a guest's
            locked.setdefault(group, device)
        if device.resources not in found or (program and not found[device.resources].program):
            found[device.resources] = WrittenByAll(device, program)
    for reason, names in unread.items():
        some = ", ".join(names[:_NAMED]) + (f" and {len(names) - _NAMED} more" if names[_NAMED:] else "")
        doubts.append(f"{some} could not be searched for a header of {SBD}, {ASM}, {GPFS} or {SANLOCK}: {reason}")
    return found, locked


def _read(disks: DiskAccess, dev: DevNum) -> tuple[str, str]:
    """Return the program whose header a device has, and its volume group if sanlock locks that. Raises OSError."""
    from enforcer.storage import paths
    from enforcer.storage.marks import lvm
    from enforcer.storage.marks.marks import Damaged

    with paths.readable(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        head = disk.read(0, _HEAD_BYTES)
        try:
            return _program(head), lvm.group_of_sanlock(head, disk.read)
        except Damaged:
            return _program(head), ""


def _program(head: bytes) -> str:
    old_nsd = GPFS if _OLD_NSD in head[2 * 512 : 3 * 512] else ""
    return next((program for program, at, magic in _HEADERS if head.startswith(magic, at)), old_nsd)


def _head(disks: DiskAccess, dev: DevNum, length: int) -> bytes:
    from enforcer.storage import paths

    with paths.readable(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        return disk.read(0, length)


def _other_use(node: ThisNode, disks: DiskAccess, device: Device) -> str:
    """Say what shows that a device without SBD's header holds data. Empty if nothing does, as before sbd create."""
    from enforcer.storage.in_time import InTime

    if _is_mounted(node, device):
        return "is mounted"
    wholes = {whole for each in node.devices for part in each.resources for whole in part.wholes()[:-1]}
    if not wholes.isdisjoint(device.resources):
        return "has partitions or volumes"
    try:
        return InTime(_WITHIN_S).ask(device.dev, partial(_content, disks, device.dev))
    except OSError as error:
        return f"cannot be searched for other data ({_reason(error)})"


def _content(disks: DiskAccess, dev: DevNum) -> str:
    from enforcer.model.disks.pools import PoolKind
    from enforcer.storage.identity import contents
    from enforcer.storage.pools.labels import Label, read_label

    head = _head(disks, dev, contents.HEAD_BYTES)
    if any(contents.filesystems(head)):
        return "holds a filesystem, swap, LUKS or LVM"
    if head.startswith(_MBR_MAGIC, _MBR_MAGIC_AT):
        return "has a partition table"
    if any(read_label(disks, dev, kind) != Label() for kind in (PoolKind.MD, PoolKind.ZFS)):
        return "has the label of a pool"
    return f"has one of {program}" if (program := _program(head)) else ""


def _is_mounted(node: ThisNode, device: Device) -> bool:
    """Tell whether a filesystem on the device is mounted here. A name such as sdb can be another disk after a boot."""
    from enforcer.storage import mounts

    own = Resources(device.resources)
    on_it = {each.dev for each in node.devices if any(map(own.meet, each.resources))}
    table = mounts.read(node.root / "proc/self/mountinfo")
    return any(on_it.intersection(mounts.block_devices(node.root, mount)) for mount in table)


def _reason(error: OSError) -> str:
    return "no answer in time" if isinstance(error, TimeoutError) else error.strerror or str(error)
