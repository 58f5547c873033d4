# SPDX-License-Identifier: GPL-2.0-or-later
"""Resolve a name to a block device: a path, a link, or any program's name for it."""

from __future__ import annotations

import glob
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from pathlib import Path

from enforcer.linux import fstab
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.findings import format_names
from enforcer.policy.checks import spellings
from enforcer.policy.checks.nearest import nearest
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import text, texts

_MAX_NAMES_SHOWN = 10  # names in a message


def find(name: str, devices: Iterable[Device], root: Path = Path("/"), *, wildcards: bool = True) -> Device:
    """Return the device that ``name`` means. Raises EnforcerError unless there is exactly one."""
    devices = tuple(devices)
    number = device_number(name, root)
    if number is not None:
        found = [device for device in devices if device.dev == number]
    else:
        surely, perhaps = spellings.expand_masks((name if wildcards else glob.escape(name),))
        found = _matching(surely, devices) or _matching(perhaps, devices)
    if not found:
        suggestion = nearest(name, {alias for device in devices for alias in device.aliases})
        hint = f"did you mean {for_terminal(suggestion)}" if suggestion else "lsblk lists them; a volume must be active"
        raise EnforcerError(f"there is no block device {for_terminal(name)}", hint=hint)
    best = min(map(_rank, found))
    first = found if wildcards and spellings.WILDCARD.search(name) else [each for each in found if _rank(each) == best]
    if len({device.resources for device in first}) > 1:
        names = format_names([for_terminal(device.name) for device in first], _MAX_NAMES_SHOWN)
        raise EnforcerError(f"{for_terminal(name)} means {len(first)} devices: {names}", hint="name one of them")
    return first[0]


def find_among(name: str, entries: Iterable[Mapping[str, object]]) -> Device:
    """Find a device like :func:`find`, among those in the daemon's answer to ``who``."""
    devices = (
        Device(
            DevNum.parse(text(each, "dev")),
            text(each, "name"),
            tuple(map(ResourceId.parse, texts(each, "resources"))),
            aliases=(text(each, "name"), *texts(each, "aliases")),
        )
        for each in entries
    )
    return find(name, devices)


def device_number(name: str, root: Path = Path("/")) -> DevNum | None:
    """Return the number of the device that a path, a tag or a name in /dev leads to.

    Raises EnforcerError for any other kind of file.
    """
    from enforcer.storage.nodes import number_of

    try:
        return DevNum.parse(name)
    except ValueError:
        pass
    for path in candidate_paths(name):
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


def candidate_paths(name: str) -> list[str]:
    """List the paths in /dev that a name may mean. Tags such as ``UUID=...`` work as in fstab."""
    if tag := fstab.tag(name):
        return [str(fstab.link(name)), f"/dev/disk/by-{tag[0].lower()}/{tag[1]}"]  # or typed as the link is spelled
    return [name] if name.startswith("/") else [f"/dev/{name}", f"/dev/mapper/{name}", f"/dev/disk/by-id/{name}"]


def _matching(masks: tuple[str, ...], devices: tuple[Device, ...]) -> list[Device]:
    return [device for device in devices if any(fnmatchcase(alias, mask) for alias in device.aliases for mask in masks)]


def _rank(device: Device) -> tuple[int, bool, int]:
    """Return the sort key among devices of the same name.

    A LUN comes before its partitions, a multipath map before its paths, and these before what lies on them.
    """
    depth = max((len(resource.path) for resource in device.resources), default=0)
    return depth, not (device.carrier and device.below), len(device.below)
