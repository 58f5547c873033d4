# SPDX-License-Identifier: GPL-2.0-or-later
"""What this node does with its disks, for ``enforcer policy generate``: fstab, mounts, LVM, multipath, Pacemaker."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path

from enforcer.cli.find_device import find
from enforcer.cli.this_node import ThisNode
from enforcer.model.errors import EnforcerError
from enforcer.model.resource import GIVE_A_NAME, Device
from enforcer.policy.generate import Group

_VOLUME = re.compile(r"/dev/(?!disk/|mapper/|md/)([\w+.-]+)/[\w+.-]+|/dev/mapper/((?:[\w+.]|--)+)-(?!part\d)\w.*", re.A)
_GROUP = re.compile(r"[\w+.-]+", re.A)  # lvm(8), "valid names"
_WITHIN_S = 30.0


def cluster_configuration() -> bytes:
    """Pacemaker's; empty if it is not installed. Raises EnforcerError."""
    from enforcer.cluster.manager.pacemaker import CONFIGURATION
    from enforcer.uses.managers import output

    return output(CONFIGURATION, _WITHIN_S) if Path("/usr/sbin/cibadmin").exists() else b""


class Survey:
    """``groups`` get a rule each. ``left_out`` says what gets none."""

    def __init__(self, node: ThisNode, configuration: Callable[[], bytes] = cluster_configuration) -> None:
        self._node, self._root = node, node.root
        self._by_name: dict[str, Group] = {}  # by LUN, and by "vg:NAME"
        self.left_out: list[str] = []
        self._disks()
        for source, target in self._fstab():
            self._use(source, f"in fstab for {target}", target)
        self._mounts()
        self._pacemaker(configuration)
        self.groups = sorted({id(each): each for each in self._by_name.values()}.values(), key=lambda each: each.name)

    def _disks(self) -> None:
        devices = self._node.devices
        own = {resource.lun for device in devices if device.system for resource in device.resources}
        for device in sorted(devices, key=lambda each: not _alias(each, "vg:")):  # volumes first: they join LUNs
            luns = sorted({resource.lun for resource in device.resources})
            why = device.problem or (device.unidentified and f"{device.unidentified}; {GIVE_A_NAME}")
            why = "the system itself lives on it" if own.intersection(luns) else why
            if why and not device.below:
                self.left_out.append(f"{device.name}: {why}")
            elif luns and not why:
                self._group([*filter(None, [_alias(device, "vg:")]), *luns]).notes += self._facts(device, luns)

    def _group(self, names: list[str]) -> Group:
        found = next((self._by_name[name] for name in names if name in self._by_name), None) or Group(names[0])
        for name in names:
            self._by_name.setdefault(name, found).masks.add(name)
        return found

    def _facts(self, device: Device, luns: list[str]) -> Iterator[str]:
        if volume := _alias(device, "lv:"):
            yield f"LVM volume {volume.removeprefix('lv:')}"
        elif device.carrier and (name := _alias(device, "dm:")):
            yield f"multipath map {name.removeprefix('dm:')}"
        elif not device.below:
            local = "looks local; remove the rule if no other node can see it"
            how = local if device.attached_by == "local" else f"attached by {device.attached_by}"
            if seen := sorted({node for lun in luns for node in (self._node.seen or {}).get(lun, ())}):
                how = f"also seen by {', '.join(seen)}"
            yield f"{device.name}: {device.size_bytes / 2**30:.1f} GiB, {how}"

    def _use(self, source: str, note: str, name: str) -> None:
        try:
            self._note(find(source, self._node.devices, self._root), note, name)
        except EnforcerError:
            if volume := _VOLUME.fullmatch(source):
                self._use_of_group(volume[1] or volume[2].replace("--", "-"), note)
            else:
                self.left_out.append(f"{source}, {note}: it is not attached now")

    def _use_of_group(self, name: str, note: str) -> None:
        if not _GROUP.fullmatch(name):
            self.left_out.append(f"{name}, {note}: that is no name of a volume group")
            return
        absent = [] if f"vg:{name}" in self._by_name else ["not active now; its LUNs need a rule, too"]
        self._group([f"vg:{name}"]).notes += [note, *absent]

    def _note(self, device: Device, note: str, name: str) -> None:
        for lun in {resource.lun for resource in device.resources} & self._by_name.keys():
            group = self._by_name[lun]
            group.notes.append(note)
            if group.name == lun:
                group.name = name

    def _fstab(self) -> Iterator[tuple[str, str]]:
        """Source and mount point of each entry that names a device (fstab(5))."""
        from enforcer.storage.mounts import unescape

        try:
            lines = (self._root / "etc/fstab").read_bytes().removeprefix(b"\xef\xbb\xbf").splitlines()
        except OSError as error:
            self.left_out.append(f"/etc/fstab: {error.strerror}")
            return
        for line in lines:
            fields = [os.fsdecode(unescape(each)) for each in line.split()]
            if len(fields) > 1 and re.match(r"/dev/|[A-Z]+=", fields[0]):
                yield fields[0].replace('"', ""), "swap" if fields[2:3] == ["swap"] else fields[1]

    def _mounts(self) -> None:
        from enforcer.storage import mounts

        devices = {device.dev: device for device in self._node.devices}
        for mount in mounts.read(self._root / "proc/self/mountinfo"):
            for dev in devices.keys() & mounts.block_devices(self._root, mount):
                self._note(devices[dev], f"mounted on {mount.shown_target} as {mount.fstype}", mount.shown_target)

    def _pacemaker(self, configuration: Callable[[], bytes]) -> None:
        from enforcer.cluster.manager.pacemaker_configuration import read_configuration
        from enforcer.cluster.manager.pacemaker_xml import Unreadable

        try:
            managed = read_configuration(said).managed if (said := configuration()) else ()
        except (EnforcerError, Unreadable) as error:
            self.left_out.append(f"what Pacemaker manages: {error}")
            return
        for resource in managed:
            note = f"used by Pacemaker's resource {resource.id}"
            for path in resource.devices:
                self._use(path, note, resource.id)
            for name in resource.volume_groups:
                self._use_of_group(name, note)


def _alias(device: Device, prefix: str) -> str:
    return next((alias for alias in device.aliases if alias.startswith(prefix)), "")
