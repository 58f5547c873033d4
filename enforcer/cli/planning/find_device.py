# SPDX-License-Identifier: GPL-2.0-or-later
"""The block device that somebody means by a name: a path, a link, or what any program calls it."""

from __future__ import annotations

import glob
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from pathlib import Path

from enforcer.linux import fstab
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.findings import some
from enforcer.policy.checks import spellings
from enforcer.policy.checks.nearest import nearest
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import text, texts

_SHOWN = 10  # names in a message


def find(name: str, devices: Iterable[Device], root: Path = Path("/"), *, wildcards: bool = True) -> Device:
    """The device that ``name`` means. Raises EnforcerError if that is none, or not one."""
    devices = tuple(devices)
    number = number_behind(name, root)
    if number is not None:
        found = [device for device in devices if device.dev == number]
    else:
        surely, perhaps = spellings.masks((name if wildcards else glob.escape(name),))
        found = _named(surely, devices) or _named(perhaps, devices)
    if not found:
        meant = nearest(name, {alias for device in devices for alias in device.aliases})
        hint = f"did you mean {for_terminal(meant)}" if meant else "lsblk lists them; a volume must be active"
        raise EnforcerError(f"there is no block device {for_terminal(name)}", hint=hint)
    best = min(map(_rank, found))
    first = found if wildcards and spellings.WILDCARD.search(name) else [each for each in found if _rank(each) == best]
    if len({device.resources for device in first}) > 1:
        names = some([for_terminal(device.name) for device in first], _SHOWN)
        raise EnforcerError(f"{for_terminal(name)} means {len(first)} devices: {names}", hint="name one of them")
    return first[0]


def find_among(name: str, told: Iterable[Mapping[str, object]]) -> Device:
    """As :func:`find`, among the devices of the daemon's answer to ``who``."""
    devices = (
        Device(
            DevNum.parse(text(each, "dev")),
            text(each, "name"),
            tuple(map(ResourceId.parse, texts(each, "resources"))),
            aliases=(text(each, "name"), *texts(each, "aliases")),
        )
        for each in told
    )
    return find(name, devices)


def number_behind(name: str, root: Path = Path("/")) -> DevNum | None:
    """The number of the device that a path, a tag or a name in /dev leads to. Raises EnforcerError for another file."""
    from enforcer.storage.nodes import number_of

    try:
        return DevNum.parse(name)
    except ValueError:
        pass
    for path in paths(name):
        try:
            found = number_of((root / path.lstrip("/")).stat())
        except (OSError, ValueError):
            continue
        if found is not None:
            return found
        if not path.startswith("/dev/"):
            raise EnforcerError(
                f"{for_terminal(name)} is not a block device", hint="findmnt names that of a mount point"
            )
    return None


def paths(name: str) -> list[str]:
    """Where a name may stand in /dev; ``UUID=...`` and the like as in fstab."""
    if tag := fstab.tag(name):
        return [str(fstab.link(name)), f"/dev/disk/by-{tag[0].lower()}/{tag[1]}"]  # or typed as the link is spelled
    return [name] if name.startswith("/") else [f"/dev/{name}", f"/dev/mapper/{name}", f"/dev/disk/by-id/{name}"]


def _named(masks: tuple[str, ...], devices: tuple[Device, ...]) -> list[Device]:
    return [device for device in devices if any(fnmatchcase(alias, mask) for alias in device.aliases for mask in masks)]


def _rank(device: Device) -> tuple[int, bool, int]:
    """A LUN before its partitions, a multipath map before its paths, and these before what lies on them."""
    depth = max((len(resource.path) for resource in device.resources), default=0)
    return depth, not (device.carrier and device.below), len(device.below)
