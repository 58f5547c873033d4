# SPDX-License-Identifier: GPL-2.0-or-later
"""Parses the text in which LVM describes a volume group: its volumes, and where each lies.

Format: sections ``name { ... }`` with ``key = value`` (device_mapper/libdm-config.c of LVM2), and the keys that
lib/format_text/export.c writes. All sizes here are sectors of 512 bytes. UUIDs have no dashes, as in those of maps.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from enforcer.util.errors import EnforcerError

_STRING = r'"(?:[^"\\]|\\.)*+"'
_ITEM = re.compile(
    rf'\s*+(?:([\w+.-]++)\s*+(?:(\{{)|=\s*+({_STRING}|\[(?:{_STRING}|[^]"])*+\]|[\w+.-]++))|(\}})|#[^\n]*+)',
    re.ASCII | re.DOTALL,
)
_PLAIN = rf'[^{{}}"#]++|{_STRING}|#[^\n]*+'
# The rest of a volume's section. Its segments have sections of their own, and these may have one more.
_REST = re.compile(rf"((?:{_PLAIN}|\{{(?:{_PLAIN}|\{{(?:{_PLAIN}|\{{(?:{_PLAIN})*+\}})*+\}})*+\}})*+)\}}", re.DOTALL)
_WORD = re.compile(r"[\w+.-]+", re.ASCII)  # lvm(8), "valid names"
_NO_NAMES = frozenset({"type", "tags", "discards", "cache_mode", "policy", "mode", "internal_hash"})
Section = dict[str, Any]


class BadMetadata(EnforcerError):
    """The metadata of a volume group cannot be parsed."""


class Segment(NamedTuple):
    """A range of a volume that lies directly on disks."""

    start: int  # in the volume
    length: int
    chunk: int  # of its stripes; 0 if each area holds all of it: one area, or the two copies of a pvmove
    areas: tuple[tuple[str, int], ...]  # UUID of the disk, and the first sector there

    @property
    def stripes(self) -> int:
        """The number of areas over which its sectors are spread."""
        return len(self.areas) if self.chunk else 1


@dataclass(frozen=True, slots=True)
class Volume:
    """A logical volume. LVM's hidden parts of a volume are volumes too."""

    name: str
    uuid: str
    visible: bool
    kind: str  # type of its first segment: striped, thin-pool, raid1 ...
    segments: tuple[Segment, ...]
    made_of: frozenset[str]  # names of other volumes
    striped_only: bool = False  # each of its segments is linear or striped, and right on disks

    def disks(self) -> set[str]:
        """Return the UUIDs of the disks that the volume lies on directly."""
        return {uuid for segment in self.segments for uuid, _ in segment.areas if uuid}


@dataclass(frozen=True, eq=False)
class VolumeGroupMetadata:
    """The metadata of a volume group, in one of its versions."""

    name: str
    uuid: str
    seqno: int  # goes up with each change
    disks: frozenset[str]  # UUIDs
    volumes: Mapping[str, Volume]  # by name
    by_uuid: Mapping[str, Volume]
    in_snapshots: frozenset[str]  # names: origins and stores of thick snapshots, external origins of thin ones

    def is_plain(self, volume: Volume) -> bool:
        """Return True if a volume is linear or striped, and outside any snapshot or move."""
        return volume.visible and volume.striped_only and volume.name not in self.in_snapshots

    def parts(self, volume: Volume) -> list[Volume]:
        """Return the volume, and all volumes that it is made of."""
        found, pending = {volume.name: volume}, [volume]
        while pending:
            for name in pending.pop().made_of - found.keys():
                pending.append(found.setdefault(name, self.volumes[name]))
        return list(found.values())

    def tied_to(self, volumes: Iterable[Volume]) -> list[Volume]:
        """Return these volumes, all that is made of them, and the parts of both.

        A snapshot is tied to its origin.
        """
        found = {volume.name: volume for volume in volumes}
        pending = list(found)
        while pending:
            new = {user.name: user for user in self._users.get(pending.pop(), ()) if user.name not in found}
            found |= new
            pending += new
        return list({part.name: part for volume in found.values() for part in self.parts(volume)}.values())

    @cached_property
    def _users(self) -> dict[str, list[Volume]]:
        """Maps the name of a volume to the volumes that are made of it."""
        users: dict[str, list[Volume]] = {}
        for volume in self.volumes.values():
            for name in volume.made_of:
                users.setdefault(name, []).append(volume)
        return users


def parse(text: bytes) -> VolumeGroupMetadata:
    """Parse the metadata of a group. Whatever the bytes are, it raises nothing but BadMetadata."""
    try:
        top = _parse_sections(text.rstrip(b"\0 \n").decode("latin-1"))
        return _parse_group(*next((name, body) for name, body in top.items() if isinstance(body, dict)))
    except (LookupError, ValueError, TypeError, AttributeError, StopIteration) as error:
        raise BadMetadata(f"the text of its group is not as LVM writes it ({type(error).__name__})") from None


def _parse_sections(text: str) -> Section:
    """Split the text into sections.

    Values stay as they are written, and so do the sections of volumes. Raises ValueError, IndexError.
    """
    inside: list[Section] = [{}]
    at, volumes = 0, None
    while item := _ITEM.match(text, at):
        name, opens, value, closes = item.groups()
        if opens and inside[-1] is volumes:
            rest = _REST.match(text, item.end())
            if rest is None:
                raise ValueError(at)
            inside[-1][name], item = rest[1], rest
        elif opens:
            inside.append(inside[-1].setdefault(name, {}))
            volumes = inside[-1] if len(inside) == 3 and name == "logical_volumes" else volumes
        elif closes:
            inside.pop()
        elif name:
            inside[-1][name] = value
        at = item.end()
    if at < len(text) or len(inside) != 1:
        raise ValueError(at)
    return inside[0]


def _uuid(section: Section) -> str:
    return str(section["id"].strip('"').replace("-", ""))


def _parse_group(name: str, body: Section) -> VolumeGroupMetadata:
    disks = {key: (_uuid(disk), int(disk["pe_start"])) for key, disk in body["physical_volumes"].items()}
    written, extent = body.get("logical_volumes", {}), int(body["extent_size"])
    volumes, external = dict[str, Volume](), set[str]()
    on = frozenset(disks.items())
    for key, text in written.items():
        volume, origins = _parse_volume(key, text, extent, on)
        volumes[key] = replace(volume, made_of=frozenset(written.keys() & volume.made_of)) if volume.made_of else volume
        external |= origins
    in_snapshots = frozenset(each for v in volumes.values() if v.kind == "snapshot" for each in v.made_of)
    for key in in_snapshots:  # the text hides the store of a snapshot, and lvs shows the snapshot by its name
        volumes[key] = replace(volumes[key], visible=True)
    return VolumeGroupMetadata(
        name,
        _uuid(body),
        int(body["seqno"]),
        frozenset(uuid for uuid, _ in disks.values()),
        volumes,
        {volume.uuid: volume for volume in volumes.values()},
        in_snapshots | external,
    )


@lru_cache(maxsize=4096)  # a command changes one volume of hundreds, and its caller waits for all to be read
def _parse_volume(
    name: str, text: str, extent: int, on: frozenset[tuple[str, tuple[str, int]]]
) -> tuple[Volume, frozenset[str]]:
    """Parse a volume, and return it with its external origins.

    ``made_of`` has every word that may be the name of a volume.
    """
    body, disks = _parse_sections(text.rstrip(" \t\n\r\f\v")), dict(on)
    parts = [part for part in body.values() if isinstance(part, dict)]
    segments = sorted(filter(None, (_parse_segment(part, extent, disks) for part in parts)))
    others = frozenset(each for part in parts for each in _referenced_names(part) if each not in disks)
    origins = frozenset(part["external_origin"].strip('"') for part in parts if "external_origin" in part)
    visible = '"VISIBLE"' in body["status"] and _kind(parts[0]) != "snapshot"
    on_disks = len(segments) == len(parts) and all(uuid for segment in segments for uuid, _ in segment.areas)
    striped_only = on_disks and all(_kind(part) in ("striped", "linear") for part in parts)
    return Volume(name, _uuid(body), visible, _kind(parts[0]), tuple(segments), others, striped_only), origins


def _kind(segment: Section) -> str:
    return str(_WORD.findall(segment["type"])[0].partition("+")[0])  # flags may follow


def _referenced_names(segment: Section) -> Iterator[str]:
    """Yield all strings of a segment that may be the name of another volume."""
    for key, value in segment.items():
        if isinstance(value, str) and key not in _NO_NAMES:
            yield from value.split('"')[1::2]


def _parse_segment(part: Section, extent: int, disks: Mapping[str, tuple[str, int]]) -> Segment | None:
    """Parse a segment; None if it has no area on a disk. An area on another volume has no UUID."""
    words = _WORD.findall(part.get("stripes") or part.get("mirrors") or "")
    areas = tuple(
        (disks[name][0], disks[name][1] + int(first) * extent) if name in disks else ("", 0)
        for name, first in zip(words[::2], words[1::2], strict=True)
    )
    if not any(uuid for uuid, _ in areas):
        return None
    chunk = int(part["stripe_size"]) if "stripes" in part and len(areas) > 1 else 0
    return Segment(int(part["start_extent"]) * extent, int(part["extent_count"]) * extent, chunk, areas)
