# SPDX-License-Identifier: GPL-2.0-or-later
"""Find the disks that all nodes write by design: SBD, Oracle ASM, GPFS, sanlock and lvmlockd.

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
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.linux.distribution import read_text_or_empty
from enforcer.model.disks.resource import Device, DevNum, ResourceId, ResourceSet
from enforcer.model.disks.volumes import volume_name
from enforcer.policy.checks import spellings
from enforcer.policy.editing.generate import RuleGroup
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
_PROGRAMS_BY_COMM = {"sbd": SBD, "sanlock": SANLOCK}  # by comm
_GPFS_SETTINGS = "/var/mmfs/gen/mmsdrfs"  # each node of its cluster has this file
_LOCK_VOLUME = "lvmlock"  # LVMLOCKD_SANLOCK_LV_NAME in LVM2
_MBR_MAGIC = b"\x55\xaa"  # a GPT begins with an MBR too
_MBR_MAGIC_AT = 510
_READ_TIMEOUT_S = 5.0  # for one header or file
_MAX_NAMES_SHOWN = 4  # devices in a sentence
_BY_WWN = re.compile(r"((?:wwn-0x|eui-)[0-9a-f]+)(?:-part([0-9]+))?")


@dataclass(frozen=True, slots=True)
class MultiWriterDisk:
    """A disk, partition or volume that all nodes write by design."""

    device: Device
    program: str  # empty if an administrator has named the disk
    proof: str = ""  # the place in this host's settings, or what its program does; empty if only a header shows it
    warning: str = ""  # why those settings may be outdated

    @property
    def masks(self) -> list[str]:
        """The masks for a rule that fits this device, and not the rest of its LUN."""
        volume = [alias for alias in self.device.aliases if alias.startswith("lv:")]  # thin ones share their resources
        return [glob.escape(str(name)) for name in volume or self.device.resources]

    @property
    def sentence(self) -> str:
        """The finding as a message."""
        if not self.program:
            return f"all nodes write {self.device.name} ({self.proof})"
        if self.proof:
            return f"{self.device.name} is a disk of {self.program} ({self.proof}), which all nodes must write"
        return f"{self.device.name} has a header of {self.program}, so all nodes may have to write it"

    def exemption(self) -> RuleGroup:
        """Make the rule that exempts this device."""
        notes = [self.sentence, "Keep this rule off, and before the others."]
        warnings = [self.warning] if self.warning else []
        name = self.program.rpartition(" ")[2].lower() or "exempt"
        return RuleGroup(name, set(self.masks), notes, warnings, RuleMode.OFF)


@dataclass(slots=True)
class MultiWriterSearch:
    """The disks that were found, and a warning for each unreadable or inconsistent thing."""

    found: list[MultiWriterDisk] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def search(
    node: NodeSnapshot, disks: DiskAccess | None = None, among: Callable[[Device], bool] = lambda _: True
) -> MultiWriterSearch:
    """Read this host's settings and programs, and the headers of the devices ``among`` selects.

    Raises nothing.
    """
    from enforcer.storage.disk_access import DiskAccess

    disks = disks or DiskAccess(root=node.root)
    result = MultiWriterSearch()
    named = {each.device.resources: each for each in _configured_sbd_disks(node, result.warnings) if among(each.device)}
    devices = [each for each in readable_devices(node.devices) if not each.system and among(each)]
    headers, locked = _read_headers(node, devices, disks, result.warnings)
    for resources, each in named.items():
        warning = ""
        if resources in headers and headers[resources].program != SBD:
            warning = f"{each.proof}: {each.device.name} has no header of SBD"
            if use := _describe_other_use(
                node, disks, each.device if each.device in devices else headers[resources].device
            ):
                result.warnings.append(f"{warning} and {use}, so it is not taken for a disk of SBD; correct that line")
                continue
            warning += "; if that line is outdated, correct it, and guard the disk"
            result.warnings.append(warning)
        result.found.append(replace(each, warning=warning))
    running = programs.running(node.root)
    written = programs.written_by(node.root, running & _PROGRAMS_BY_COMM.keys())
    hosts = _installed_programs(node.root, running)
    found = {each.device.resources: each for each in result.found}
    for each in (
        *(each for each in _lock_volumes(node, locked) if among(each.device)),
        *(
            MultiWriterDisk(x, _PROGRAMS_BY_COMM[written[x.dev]], "that has it open")
            for x in devices
            if x.dev in written
        ),
        *(replace(each, proof=hosts.get(each.program, "")) for each in headers.values() if each.program),
    ):
        found.setdefault(each.device.resources, each)
    result.found = list(found.values())
    return result


def _installed_programs(root: Path, running: Collection[str]) -> dict[str, str]:
    """Map ASM and GPFS to the proof that this host has them. Both find their disks by the header."""
    found = {GPFS: _GPFS_SETTINGS} if os.access(root / _GPFS_SETTINGS.lstrip("/"), os.F_OK) else {}
    if re.search(r"^\+ASM", read_text_or_empty(root / "etc/oratab"), re.MULTILINE):
        found[ASM] = "/etc/oratab"
    elif any(name.startswith("asm_pmon") for name in running):
        found[ASM] = "it runs here"
    return found


def _lock_volumes(node: NodeSnapshot, locked: dict[str, Device]) -> Iterator[MultiWriterDisk]:
    """Yield the volumes with sanlock's locks.

    Until ``vgchange --lockstart``, only the group's label reveals one.
    """
    volumes = {volume_name(each).partition("/")[0]: each for each in node.devices if _is_lock_volume(each)}
    for group, disk in locked.items():
        name, below = f"{group}/{_LOCK_VOLUME}", disk.resources[0]
        resource = ResourceId(below.lun, (*below.path, f"lv-{_LOCK_VOLUME}"))
        aliases = (f"lv:{name}", f"vg:{group}")
        volumes.setdefault(group, replace(disk, dev=DevNum(0, 0), name=name, resources=(resource,), aliases=aliases))
    return (MultiWriterDisk(each, LVMLOCKD, f"the locks of the group {group}") for group, each in volumes.items())


def _is_lock_volume(device: Device) -> bool:
    return volume_name(device).endswith(f"/{_LOCK_VOLUME}") and bool(device.resources)


def readable_devices(devices: tuple[Device, ...]) -> list[Device]:
    """List the devices with storage below.

    A standby path cannot be read, so its multipath map stands for it.
    """
    some = [each for each in devices if each.resources and each.size_bytes]
    maps = (each for each in some if each.carrier and not any(name.startswith("vg:") for name in each.aliases))
    paths = {dev for each in maps for dev in each.below}
    return [each for each in some if each.dev not in paths]


def _configured_sbd_disks(node: NodeSnapshot, warnings: list[str]) -> Iterator[MultiWriterDisk]:
    from enforcer.storage.timed_calls import TimedCalls

    for name in sbd_settings.FILES:
        file = node.root / name.lstrip("/")
        try:
            data = TimedCalls(_READ_TIMEOUT_S).call(file, file.read_bytes)
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            warnings.append(f"{name} cannot be read, so the disks of SBD are not known: {_reason(error)}")
            continue
        for each in sbd_settings.parse(data):
            place = f"{name}:{each.line}"
            if isinstance(each, sbd_settings.UnclearSbdLine):
                warnings.append(f"{place}: {each.why}")
            elif device := _device(node, each.path):
                yield MultiWriterDisk(device, SBD, place)
            else:
                warnings.append(
                    f'{place}: {each.path} is not an attached disk; attach it, and give it a rule in mode "off"'
                )


def _device(node: NodeSnapshot, path: str) -> Device | None:
    """Find the device of a path. A link with a WWN identifies the LUN even while it is detached."""
    path = re.sub("/+", "/", path)
    try:
        device = find(path, node.devices, node.root, wildcards=False)
    except EnforcerError:
        names = [found for name in spellings.interpret_mask(path).surely if (found := _BY_WWN.fullmatch(name))]
        if len(names) != 1:
            return None
        whole, lun, number = names[0].group(0, 1, 2)
        resource = ResourceId(lun, (f"p{number}",) if number else ())
        return Device(DevNum(0, 0), path, (resource,), (str(resource), whole, path))
    return device if device.resources else None


def _read_headers(
    node: NodeSnapshot, devices: list[Device], disks: DiskAccess, warnings: list[str]
) -> tuple[dict[tuple[ResourceId, ...], MultiWriterDisk], dict[str, Device]]:
    """Read the headers by resources, and find a disk of each volume group that sanlock locks.

    ``program`` is empty for a device that was read and has no header.
    """
    from enforcer.storage.timed_calls import TimedCalls

    in_time = TimedCalls(_READ_TIMEOUT_S)
    found: dict[tuple[ResourceId, ...], MultiWriterDisk] = {}
    locked: dict[str, Device] = {}
    unread: dict[str, list[str]] = {}
    for device in devices:
        if device.name.startswith("drbd"):
            continue  # a Secondary cannot be read, and an opener keeps a Primary from changing its role
        try:
            program, group = in_time.call(device.dev, partial(_read_header, disks, device.dev))
        except FileNotFoundError:
            continue  # it has gone
        except OSError as error:
            unread.setdefault(_reason(error), []).append(device.name)
            continue
        if group and not volume_name(device):  # a label inside a logical volume is a guest's
            locked.setdefault(group, device)
        if device.resources not in found or (program and not found[device.resources].program):
            found[device.resources] = MultiWriterDisk(device, program)
    for reason, names in unread.items():
        some = ", ".join(names[:_MAX_NAMES_SHOWN]) + (
            f" and {len(names) - _MAX_NAMES_SHOWN} more" if names[_MAX_NAMES_SHOWN:] else ""
        )
        warnings.append(f"{some} could not be searched for a header of {SBD}, {ASM}, {GPFS} or {SANLOCK}: {reason}")
    return found, locked


def _read_header(disks: DiskAccess, dev: DevNum) -> tuple[str, str]:
    """Return the program whose header a device has, and its volume group if sanlock locks that.

    Raises OSError.
    """
    from enforcer.storage import paths
    from enforcer.storage.marks import lvm
    from enforcer.storage.marks.marks import DamagedMark

    with paths.open_live(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        head = disk.read(0, _HEAD_BYTES)
        try:
            return _program_of_header(head), lvm.group_of_sanlock(head, disk.read)
        except DamagedMark:
            return _program_of_header(head), ""


def _program_of_header(head: bytes) -> str:
    old_nsd = GPFS if _OLD_NSD in head[2 * 512 : 3 * 512] else ""
    return next((program for program, at, magic in _HEADERS if head.startswith(magic, at)), old_nsd)


def _read_head(disks: DiskAccess, dev: DevNum, length: int) -> bytes:
    from enforcer.storage import paths

    with paths.open_live(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        return disk.read(0, length)


def _describe_other_use(node: NodeSnapshot, disks: DiskAccess, device: Device) -> str:
    """Describe the evidence that a device without SBD's header holds data.

    The result is empty if there is none, as before sbd create.
    """
    from enforcer.storage.timed_calls import TimedCalls

    if _is_mounted(node, device):
        return "is mounted"
    wholes = {whole for each in node.devices for part in each.resources for whole in part.with_ancestors()[:-1]}
    if not wholes.isdisjoint(device.resources):
        return "has partitions or volumes"
    try:
        return TimedCalls(_READ_TIMEOUT_S).call(device.dev, partial(_describe_content, disks, device.dev))
    except OSError as error:
        return f"cannot be searched for other data ({_reason(error)})"


def _describe_content(disks: DiskAccess, dev: DevNum) -> str:
    from enforcer.model.disks.pools import PoolKind
    from enforcer.storage.identity import contents
    from enforcer.storage.pools.labels import PoolLabel, read_label

    head = _read_head(disks, dev, contents.HEAD_BYTES)
    if any(contents.filesystem_ids(head)):
        return "holds a filesystem, swap, LUKS or LVM"
    if head.startswith(_MBR_MAGIC, _MBR_MAGIC_AT):
        return "has a partition table"
    if any(read_label(disks, dev, kind) != PoolLabel() for kind in (PoolKind.MD, PoolKind.ZFS)):
        return "has the label of a pool"
    return f"has one of {program}" if (program := _program_of_header(head)) else ""


def _is_mounted(node: NodeSnapshot, device: Device) -> bool:
    """Return True if a filesystem on the device is mounted here.

    A name such as sdb can be another disk after a boot.
    """
    from enforcer.storage import mounts

    own = ResourceSet(device.resources)
    on_it = {each.dev for each in node.devices if any(map(own.overlaps, each.resources))}
    table = mounts.read(node.root / "proc/self/mountinfo")
    return any(on_it.intersection(mounts.block_devices(node.root, mount)) for mount in table)


def _reason(error: OSError) -> str:
    return "no answer in time" if isinstance(error, TimeoutError) else error.strerror or str(error)
