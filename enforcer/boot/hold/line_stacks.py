# SPDX-License-Identifier: GPL-2.0-or-later
"""Determines what to start for a line whose stack has run only on other nodes. No I/O.

A stopped array hides the group in it, and a stopped volume the UUID of its filesystem. So a node publishes the layers
below the devices of its lines, and below its volume groups, as it has seen them run. Of several entries for one name,
the highest version counts. They are only directions: the gate judges each start.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from enforcer.boot.fstab import layers
from enforcer.boot.fstab.layers import BCACHE, CRYPT, MD, VOLUME, HeldLayer, LayersByDevice
from enforcer.model.disks.disk_facts import HOME
from enforcer.policy.checks import spellings

_ENTRY = f"{HOME}line:"
_MAX_BYTES = 8192  # of one node's entries
_GROUP, _BY_PATH, _BY_VOLUME = "gpv"  # begin a key, in the order in which entries get space
_SAME_EVERYWHERE = re.compile(r"/dev/(?:disk/by-(?:id|label|partlabel|partuuid|uuid)|mapper|md)/.+")
_WORD = r"[\w+:@=][\w+:@=.-]{0,127}"
# What a peer names becomes an argument of a command, or a part of LVM's --select.
_NAMES = {
    MD: re.compile(rf"/dev/md/?{_WORD}", re.ASCII),
    VOLUME: re.compile(rf"{_WORD}/{_WORD}", re.ASCII),
    BCACHE: re.compile(r"/dev/bcache[0-9]+"),
    CRYPT: re.compile(rf"/dev/mapper/{_WORD}", re.ASCII),
}
_UUID = re.compile(r"[0-9A-Za-z-]{0,64}")


class NotedLayers(NamedTuple):
    """The layers below one name, the lowest first."""

    version: int
    layers: tuple[HeldLayer, ...]
    ran_here: bool = False


def read(stored: Mapping[str, Any]) -> dict[str, NotedLayers]:
    """Read the notes from the daemon's file.

    Damaged ones are learnt again.
    """
    try:
        return {
            key: NotedLayers(int(a), layers.from_json(b), bool(c))
            for key, (a, b, c) in stored.get("stacks", {}).items()
        }
    except (AttributeError, TypeError, ValueError):
        return {}


def entries(noted: Mapping[str, NotedLayers]) -> frozenset[str]:
    """Make the entries that a node publishes."""
    found, space = set(), _MAX_BYTES
    for key, each in sorted(item for item in noted.items() if item[1].ran_here):
        entry = _ENTRY + json.dumps([key, each.version, each.layers], separators=(",", ":"))
        if len(entry) <= space:
            found.add(entry)
            space -= len(entry)
    return frozenset(found)


def _parse_published(published: Iterable[str]) -> Iterator[tuple[str, NotedLayers]]:
    """Parse the entries of other nodes, and skip those that cannot be read."""
    for entry in sorted(each for each in published if each.startswith(_ENTRY)):
        with contextlib.suppress(LookupError, TypeError, ValueError, RecursionError):
            key, version, found, *_ = json.loads(entry.removeprefix(_ENTRY))
            stack = layers.from_json(found)
            is_sound = all(_NAMES[x.kind].fullmatch(x.name) and _UUID.fullmatch(x.uuid) for x in stack)
            if stack and is_sound and isinstance(version, int):
                yield str(key), NotedLayers(version, stack)


def _key(kind: str, name: str) -> str:
    return kind + hashlib.sha256(name.encode(errors="surrogateescape")).hexdigest()[:12]


def _volume_at(path: str) -> str:
    """Return GROUP/VOLUME if a path may be that of a volume, or else ""."""
    named = () if path.startswith("/dev/md/") else spellings.implied_names(path)
    return next((each[3:] for each in named if each.startswith("lv:")), "")


def _line_key(path: str) -> str:
    """Return the key for the device of a line.

    It is "" for a path such as /dev/md0, which may mean another device on each node.
    """
    if volume := _volume_at(path):
        return _key(_BY_VOLUME, volume)
    return _key(_BY_PATH, path) if _SAME_EVERYWHERE.fullmatch(path) else ""


class LineStacks:
    """The layers that this node and its peers know at one scan.

    ``is_here(layer)`` is true if this node sees the disks of that lowest layer.
    """

    def __init__(
        self, before: Mapping[str, NotedLayers], published: Iterable[str], is_here: Callable[[HeldLayer], bool]
    ) -> None:
        self._is_here = is_here
        self._known = dict(before)
        for key, of_peer in _parse_published(published):
            own = self._known.get(key)
            if is_here(of_peer.layers[0]) and (own is None or own.version < of_peer.version):
                self._known[key] = of_peer

    def record_running(self, of_lines: LayersByDevice, of_groups: LayersByDevice) -> None:
        """Note the layers that run here, by the path of a line's device, and by the name of the group above them."""
        running = {_line_key(path): stack for path, stack in of_lines.items()}
        running |= {_key(_GROUP, name): stack for name, stack in of_groups.items()}
        for key, stack in running.items():
            before = self._known.get(key)
            name_suffices = key.startswith(_BY_VOLUME) and len(stack) == 1 and stack[0].kind == VOLUME
            if key and stack and (before or not name_suffices):
                version = before.version + (before.layers != stack) if before else 1
                self._known[key] = NotedLayers(version, stack, ran_here=True)

    def notes_to_keep(self, paths: Collection[str]) -> dict[str, NotedLayers]:
        """Select the notes for these lines, and those of the groups that have run here and may still exist."""
        groups = (_key(_GROUP, _volume_at(path).partition("/")[0]) for path in paths)
        wanted = {*map(_line_key, paths), *groups}
        return {
            key: each
            for key, each in sorted(self._known.items())
            if key in wanted or (key.startswith(_GROUP) and each.ran_here and self._is_here(each.layers[0]))
        }

    def layers_below(self, path: str, own: tuple[HeldLayer, ...] | None) -> tuple[HeldLayer, ...] | None:
        """Return the layers to start for a device. ``own``: those that this node knows by itself."""
        if noted := self._known.get(_line_key(path)):
            # A label may be another filesystem's on another node, and an array is found by its name.
            return own if own and (own[-1].kind == MD or own[-1][:2] != noted.layers[-1][:2]) else noted.layers
        volume = _volume_at(path)
        if not own and volume and (noted := self._known.get(_key(_GROUP, volume.partition("/")[0]))):
            return (*noted.layers, HeldLayer(VOLUME, volume))
        return own
