# SPDX-License-Identifier: GPL-2.0-or-later
"""Survey the uses of this node's disks, for ``policy generate``.

The sources are fstab, mounts, LVM, DRBD, SBD, Pacemaker and Proxmox.
"""

from __future__ import annotations

import glob
import json
import os
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.cli.planning import proxmox_storage, written_by_all
from enforcer.cli.planning.find_device import find
from enforcer.cli.planning.pool_survey import find_pools
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.linux import fstab
from enforcer.model.disks.resource import GIVE_A_NAME, Device, DevNum, ResourceId
from enforcer.policy.editing.generate import RuleGroup
from enforcer.util.errors import EnforcerError

if TYPE_CHECKING:
    from enforcer.storage.disk_access import DiskAccess

_VOLUME = re.compile(r"/dev/(?!disk/|mapper/|md/)([\w+.-]+)/[\w+.-]+|/dev/mapper/((?:[\w+.]|--)+)-(?!part\d)\w.*", re.A)
_GROUP = re.compile(r"[\w+.-]+", re.A)  # lvm(8), "valid names"
_DRBD = re.compile(r"drbd\d+")
_DEVICE_OPTIONS = ("device", "logdev", "rtdev", "journal_path")  # options of btrfs, XFS and ext4
_COMMAND_TIMEOUT_S = 30.0
_READ_TIMEOUT_S = 5.0  # for one label, and for storage.cfg, which is on FUSE


def cluster_configuration() -> bytes:
    """Return Pacemaker's configuration; empty if it is not installed. Raises EnforcerError."""
    from enforcer.cluster.pacemaker.pacemaker import CONFIGURATION
    from enforcer.umount.users.managers import output

    return output(CONFIGURATION, _COMMAND_TIMEOUT_S) if Path("/usr/sbin/cibadmin").exists() else b""


class DiskSurvey:
    """This node's disks, grouped into rules.

    ``groups`` get a rule each. ``left_out`` describes what gets none. ``warnings`` are also for the terminal.
    ``general_warnings`` are those of them that belong to no rule.
    """

    def __init__(
        self,
        node: NodeSnapshot,
        configuration: Callable[[], bytes] = cluster_configuration,
        disks: DiskAccess | None = None,
    ) -> None:
        self._node, self._root = node, node.root
        self._by_name: dict[str, RuleGroup] = {}  # by LUN, and by "vg:NAME"
        self.left_out: list[str] = []
        self._system_luns = {resource.lun for device in node.devices if device.system for resource in device.resources}
        self._copies = _drbd_copies(node.devices)
        self._local_copies = self._local_drbd_luns()
        # By the resources of a device that all nodes write.
        self._exempt_groups: dict[tuple[ResourceId, ...], RuleGroup] = {}
        self._exempt: dict[DevNum, RuleGroup] = {}  # the devices that such a rule fits
        search = written_by_all.search(node, disks, lambda device: not device.system)
        for each in search.found:
            if each.proof:
                self._add_exemption(each)
        self._scan_proxmox(disks)  # first: these two join LUNs that would otherwise get a rule each
        self._scan_pools(disks)
        self._scan_disks()
        self._scan_fstab()
        self._scan_mounts()
        self._scan_pacemaker(configuration)
        for each in search.found:
            self._warn(each)
        self._warn_of_drbd()
        watched = sorted({id(each): each for each in self._by_name.values()}.values(), key=lambda each: each.name)
        # The first rule that fits decides.
        self.groups = [*(self._exempt_groups[key] for key in sorted(self._exempt_groups)), *watched]
        at_rules = [warning for each in self.groups for warning in each.warnings]
        self.general_warnings = [each for each in search.warnings if each not in at_rules]
        self.warnings = list(dict.fromkeys([*search.warnings, *at_rules]))

    def _add_exemption(self, disk: written_by_all.MultiWriterDisk) -> None:
        """Give a device that all nodes write a rule of its own, which no other device can join."""
        device = disk.device
        if why := device.problem or device.unidentified:
            self.left_out.append(f"{disk.sentence}, and no rule may guard it: {why}")
            return
        group = self._exempt_groups[device.resources] = disk.exemption()
        same = [each for each in self._node.devices if _lies_in(each, device)]
        self._exempt |= {each.dev: group for each in same}
        others = [each.name for each in same if each != device and not each.carrier and each.dev not in device.below]
        if others:
            group.notes.append(f"it also leaves {', '.join(others)} unguarded")

    def _warn(self, disk: written_by_all.MultiWriterDisk) -> None:
        """Warn at the rule of its LUN that a device has such a header, or is exempt."""
        name = disk.device.name
        for lun in self._by_name.keys() & {resource.lun for resource in disk.device.resources}:
            if disk.proof:
                message = f"{name} is left to {disk.program} by a rule above, and this rule guards the rest of its LUN"
                message += (
                    f"; keep that LUN out of [lost], because a reservation or a cut would shut {disk.program} out"
                )
            else:
                message = f"{disk.sentence}. A guest may have written that header. If the nodes do write it, do not"
                message += f' enforce this rule: put one with mode = "off" for {json.dumps(disk.masks)} before it'
            self._by_name[lun].warnings.append(message)

    def _local_drbd_luns(self) -> dict[str, str]:
        """Map each LUN that carries DRBD, and that only this node has, to the name of a DRBD volume's device."""
        disks = (each for each in self._node.devices if not each.below)
        local = {
            lun for each in disks if each.attached_by == "local" and not self._seen_by(each) for lun in _luns(each)
        }
        copies = (each for each in self._node.devices if each.dev in self._copies and local.issuperset(_luns(each)))
        return {lun: self._copies[each.dev] for each in copies for lun in _luns(each)}

    def _warn_of_drbd(self) -> None:
        """Explain at each rule that guards a device below DRBD how to start the volume under it."""
        for device in (each for each in self._node.devices if each.dev in self._copies):
            message = f"{device.name} holds this node's copy of {self._copies[device.dev]}"
            message += f"; once this rule enforces, hold {device.name} open for writing while drbdadm up runs"
            for name in self._by_name.keys() & {_alias(device, "vg:"), *_luns(device)}:
                self._by_name[name].warnings.append(message)

    def _scan_disks(self) -> None:
        devices = (each for each in self._node.devices if each.dev not in self._exempt)
        for device in sorted(devices, key=lambda each: not _alias(each, "vg:")):  # volumes first: they join LUNs
            luns = _luns(device)
            why = self._why_no_rule(device)
            if why and (not device.below or _DRBD.fullmatch(device.name)):
                self.left_out.append(f"{device.name}: {why}")
            elif luns and not why:
                self._group([*filter(None, [_alias(device, "vg:")]), *luns]).notes += self._describe(device)

    def _scan_pools(self, disks: DiskAccess | None) -> None:
        from enforcer.storage.disk_access import DiskAccess

        def on_read_error(device: Device, error: OSError) -> None:
            self.left_out.append(
                f"an array or pool on {device.name}, if any: its label is unreadable: {_reason(error)}"
            )

        # A label inside a logical volume may be a guest's, and its group gets a rule anyway.
        devices = (each for each in self._readable_devices() if not self._why_no_rule(each) and not _alias(each, "vg:"))
        for pool, members in find_pools(devices, disks or DiskAccess(root=self._root), on_read_error).items():
            group = self._group(sorted({lun for each in members for lun in _luns(each)}))
            group.notes.append(f"{pool} on {', '.join(each.name for each in members)}")
            if group.name in self._by_name and not group.name.startswith("vg:"):
                group.name = pool.name or f"{pool.kind}-{pool.id}"

    def _readable_devices(self) -> list[Device]:
        """List the devices whose labels count. A disk below DRBD shows those of its volume."""
        devices = written_by_all.readable_devices(self._node.devices)
        return [each for each in devices if each.dev not in self._exempt and each.dev not in self._copies]

    def _why_no_rule(self, device: Device) -> str:
        if not self._system_luns.isdisjoint(_luns(device)):
            return "the system itself lives on it"
        luns = _luns(device)
        if luns and all(lun in self._local_copies and lun not in self._by_name for lun in luns):
            volume = self._local_copies[luns[0]]
            return f"it holds this node's copy of {volume}, which has the rule; one here would refuse drbdadm up"
        return device.problem or (device.unidentified and f"{device.unidentified}; {GIVE_A_NAME}")

    def _group(self, names: list[str]) -> RuleGroup:
        found = next((self._by_name[name] for name in names if name in self._by_name), None) or RuleGroup(names[0])
        for name in names:
            self._by_name.setdefault(name, found).masks.add(glob.escape(name))
        return found

    def _seen_by(self, device: Device) -> list[str]:
        return sorted({node for lun in _luns(device) for node in (self._node.seen or {}).get(lun, ())})

    def _describe(self, device: Device) -> Iterator[str]:
        size = f"{device.name}: {device.size_bytes / 2**30:.1f} GiB"
        if _DRBD.fullmatch(device.name):
            yield f"{size}, a DRBD volume, which its peers have too; keep this rule on all nodes"
        elif volume := _alias(device, "lv:"):
            yield f"LVM volume {volume.removeprefix('lv:')}"
        elif device.carrier and (name := _alias(device, "dm:")):
            yield f"multipath map {name.removeprefix('dm:')}"
        elif not device.below:
            local = "looks local; remove the rule if no other node can see it"
            how = local if device.attached_by == "local" else f"attached by {device.attached_by}"
            if seen := self._seen_by(device):
                how = f"also seen by {', '.join(seen)}"
            yield f"{size}, {how}"

    def _note_use(self, source: str, note: str, name: str) -> None:
        """Note a use at the rule of its disk. ``source`` is a path or a tag, and never a mask."""
        path = re.sub("/+", "/", fstab.link(source) or source)
        try:
            self._note_device_use(find(path, self._node.devices, self._root, wildcards=False), note, name)
        except EnforcerError:
            if volume := _VOLUME.fullmatch(path):
                self._note_group_use(volume[1] or volume[2].replace("--", "-"), note)
            else:
                self.left_out.append(f"{source}, {note}: it is not attached now")

    def _note_group_use(self, name: str, note: str) -> None:
        if not _GROUP.fullmatch(name):
            self.left_out.append(f"{name}, {note}: that is not a volume group name")
            return
        absent = [] if f"vg:{name}" in self._by_name else ["not active now; its LUNs need a rule, too"]
        self._group([f"vg:{name}"]).notes += [note, *absent]

    def _note_device_use(self, device: Device, note: str, name: str) -> None:
        if device.dev in self._exempt:
            self._exempt[device.dev].warnings.append(f"{device.name} is {note}, but a rule above leaves it unguarded")
            return
        for lun in self._by_name.keys() & _luns(device):
            group = self._by_name[lun]
            group.notes.append(note)
            if group.name == lun:
                group.name = name

    def _scan_fstab(self) -> None:
        """Note every device that fstab has mounted or swapped to."""
        try:
            table = fstab.parse((self._root / "etc/fstab").read_bytes())
        except OSError as error:
            self.left_out.append(f"/etc/fstab: {error.strerror}")
            return
        self.left_out += map(str, table.bad_lines)
        for entry in table.entries:
            target = "swap" if entry.is_swap else entry.mount_point
            more = [path for option in _DEVICE_OPTIONS for path in entry.values(option)]
            for source in () if entry.is_bind else (entry.source, *more):
                if self._is_device(source):
                    self._note_use(source, f"in fstab for {target}", target)
                elif re.match(r"[A-Za-z]+=", source):
                    remedy = f"write one of {', '.join(fstab.TAGS)}, then = and a value"
                    self.left_out.append(f"/etc/fstab:{entry.line}: mount knows no tag {source}; {remedy}")

    def _is_device(self, source: str) -> bool:
        """Return True if a source in fstab means a block device. A link to one may lie anywhere."""
        if fstab.tag(source) or source.startswith("/dev/"):
            return True
        real = Path(os.path.realpath(self._root / source.lstrip("/")))
        return source.startswith("/") and real.is_relative_to(self._root.resolve() / "dev")

    def _scan_mounts(self) -> None:
        from enforcer.storage import mounts

        devices = {device.dev: device for device in self._node.devices}
        for mount in mounts.read(self._root / "proc/self/mountinfo"):
            for dev in devices.keys() & mounts.block_devices(self._root, mount):
                self._note_device_use(
                    devices[dev], f"mounted on {mount.shown_target} as {mount.fstype}", mount.shown_target
                )

    def _scan_pacemaker(self, configuration: Callable[[], bytes]) -> None:
        from enforcer.cluster.pacemaker.pacemaker_configuration import read_configuration
        from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput

        try:
            managed = read_configuration(xml).managed if (xml := configuration()) else ()
        except (EnforcerError, UnreadableOutput) as error:
            self.left_out.append(f"what Pacemaker manages: {error}")
            return
        for resource in managed:
            note = f"used by Pacemaker's resource {resource.id}"
            for path in resource.devices:
                self._note_use(path, note, resource.id)
            for name in resource.volume_groups:
                self._note_group_use(name, note)

    def _scan_proxmox(self, disks: DiskAccess | None) -> None:
        storages = list(self._proxmox_storages())
        members = self._group_members(disks) if storages else {}
        for storage in storages:
            where, mask = f"{proxmox_storage.FILE}:{storage.line}", f"vg:{storage.group}"
            devices = members.get(mask, [])
            luns = {lun for each in devices if not self._why_no_rule(each) for lun in _luns(each)}
            if devices and not luns:
                why = self._why_no_rule(devices[0])
                self.left_out.append(f"{where}: storage {storage.name} is on {devices[0].name}: {why}")
                continue
            notes = self._group([mask, *sorted(luns)]).notes
            notes.append(f"shared storage {storage.name} of Proxmox ({where})")
            if not luns:
                notes.append(f"no LUN of {storage.group} was found here; add its LUNs, {mask} alone is not enough")

    def _proxmox_storages(self) -> Iterator[proxmox_storage.SharedLvmStorage]:
        from enforcer.storage.timed_calls import TimedCalls

        file = self._root / proxmox_storage.FILE.lstrip("/")
        try:
            data = TimedCalls(_READ_TIMEOUT_S).call(file, file.read_bytes)
        except FileNotFoundError:
            return
        except OSError as error:
            self.left_out.append(f"{proxmox_storage.FILE}: {_reason(error)}")
            return
        for each in proxmox_storage.parse(data):
            if isinstance(each, proxmox_storage.SkippedStorage):
                self.left_out.append(f"{proxmox_storage.FILE}:{each.line}: {each.why}")
            else:
                yield each

    def _group_members(self, disks: DiskAccess | None) -> dict[str, list[Device]]:
        """Map each "vg:NAME" to its physical and its active logical volumes.

        The active volumes may not reach all its LUNs.
        """
        from enforcer.storage.disk_access import DiskAccess
        from enforcer.storage.timed_calls import TimedCalls

        disks, in_time = disks or DiskAccess(root=self._root), TimedCalls(_READ_TIMEOUT_S)
        found: dict[str, list[Device]] = {}
        for device in self._readable_devices():
            try:
                # A label inside a logical volume is a guest's, and is not read.
                mask = _alias(device, "vg:") or in_time.call(device.dev, partial(group_in_label, disks, device))
            except (OSError, EnforcerError) as error:
                self.left_out.append(
                    f"a volume group on {device.name}, if any: its label is unreadable: {_reason(error)}"
                )
            else:
                found.setdefault(mask, []).append(device)
        return found


def _luns(device: Device) -> list[str]:
    """List the LUNs that a rule must name.

    A DRBD volume has one name on all nodes, and the disks below it do not.
    """
    return sorted({resource.lun for resource in device.resources} - {below for _, below in device.backing})


def _drbd_copies(devices: tuple[Device, ...]) -> dict[DevNum, str]:
    """Map each device right below a DRBD volume to the name of that volume's device."""
    below = {each.dev: each.below for each in devices}
    found: dict[DevNum, str] = {}
    for volume in (each for each in devices if _DRBD.fullmatch(each.name)):
        deeper = {dev for each in volume.below for dev in below.get(each, ())}
        found |= {dev: volume.name for dev in volume.below if dev not in deeper}
    return found


def _lies_in(device: Device, whole: Device) -> bool:
    """Return True if the masks of ``whole`` match a device."""
    if volume := _alias(whole, "lv:"):
        return volume in device.aliases
    inside = (any(each in (part, ResourceId(part.lun)) for each in whole.resources) for part in device.resources)
    return bool(device.resources) and all(inside)


def group_in_label(disks: DiskAccess, device: Device) -> str:
    """Return the mask "vg:NAME" for a physical volume, else "".

    Raises OSError, and the error for a damaged label.
    """
    from enforcer.storage.marks.lvm import volume_group
    from enforcer.storage.marks.reader import HEAD_BYTES
    from enforcer.storage.paths import open_live

    with open_live(disks, device.dev, os.O_RDONLY | os.O_DIRECT) as disk:
        name = volume_group(disk.read(0, HEAD_BYTES), disk.read)
    return name and f"vg:{name}"


def _reason(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "no answer in time"
    return (isinstance(error, OSError) and error.strerror) or str(error)


def _alias(device: Device, prefix: str) -> str:
    return next((alias for alias in device.aliases if alias.startswith(prefix)), "")
