# SPDX-License-Identifier: GPL-2.0-or-later
"""The settings section [disks]: names that an administrator gives to disks, the same on every node.

On the right stands what the disk is known by. It may be copied from blkid, lsblk, pvs, sgdisk or /dev/disk, so each
kind is read in all spellings that these print. What could mean two things is an error, and the message has the right
form.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from enforcer.policy.fields import TomlTable

_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")  # it becomes part of a key in the store
_PREFIX = re.compile(r'([a-z-]+)[:=]"?(.*?)"?', re.IGNORECASE | re.DOTALL)
_LINK = re.compile(r"/dev/disk/(by-[a-z-]+)/(.+)", re.DOTALL)
_GUID = re.compile(r"[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12}")
_SHORT = re.compile(r"[0-9a-f]{4}-?[0-9a-f]{4}|[0-9a-f]{16}")  # vfat and exfat; ntfs
_LVM = re.compile(r"[0-9a-zA-Z!#]{32}")  # lib/uuid/uuid.c of LVM2
_DASHED = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")  # a filesystem's, and no physical volume's
_PART = re.compile(r"-part\d+$")
_LETTERS = "Use letters, digits, dots, dashes and underscores, 63 at most, a letter or digit first and last"
_EXAMPLE = '"fs-uuid:UUID", "pv-uuid:UUID", "disk-guid:GUID" or "by-path:LINK"'


class DiskIdKind(StrEnum):
    """The kinds of identifier that a disk can be known by."""

    PV_UUID = "pv-uuid"
    FS_UUID = "fs-uuid"
    DISK_GUID = "disk-guid"
    BY_PATH = "by-path"


_OTHER_WORDS = {  # what other programs call them
    "uuid": DiskIdKind.FS_UUID,
    "by-uuid": DiskIdKind.FS_UUID,
    "lvm-pv-uuid": DiskIdKind.PV_UUID,
    "ptuuid": DiskIdKind.DISK_GUID,
}
_NO_DISK = {  # what people have at hand, and why it is no name of a disk
    "partuuid": "names a partition",
    "by-partuuid": "names a partition",
    "partlabel": "names a partition",
    "by-partlabel": "names a partition",
    "label": "is a label, which any filesystem may have",
    "by-label": "is a label, which any filesystem may have",
    "by-id": "is what the hardware says, and that is the name of the disk already",
}


@dataclass(frozen=True, slots=True, order=True)
class DiskId:
    """One identifier of a disk, normalized, such as ``fs-uuid:`` and 32 lower-case hexadecimal digits."""

    kind: DiskIdKind
    value: str

    def __str__(self) -> str:
        return f"{self.kind}:{self.value}"


@dataclass(frozen=True, slots=True)
class GivenName:
    """One line of the section."""

    name: str
    ids: tuple[DiskId, ...]  # any of them is enough
    where: str = ""  # FILE:LINE


@dataclass(frozen=True, slots=True)
class DiskSettings:
    """The settings section [disks]."""

    names: Mapping[str, GivenName] = field(default_factory=dict)  # every key is a name, so there is no setting to list

    def as_dict(self) -> dict[str, object]:
        """Return the section as it could be written in the file."""
        return {name: [str(disk_id) for disk_id in given.ids] for name, given in self.names.items()}


def read_disks(section: TomlTable) -> DiskSettings:
    """Read the section: each key is a name, each value the disk's identifiers.

    Problems are recorded in the document.
    """
    document, names = section.document, dict[str, GivenName]()
    for name in section.data:
        if not _NAME.fullmatch(name):
            section.problem(name, f"{name!r} cannot name a disk", _LETTERS)
        elif isinstance(section.data[name], dict):  # ora.data = "..." is a table in TOML
            section.problem(name, f'"{name}" is a table', f"Write {name} = {_EXAMPLE}; put a name with a dot in quotes")
        else:
            ids = tuple(dict.fromkeys(_read_ids(section, name)))
            names[name] = GivenName(name, ids, f"{document.file}:{document.line((*section.path, name))}")
    _check_duplicates(section, names)
    return DiskSettings(names)


def _read_ids(section: TomlTable, name: str) -> Iterator[DiskId]:
    several = isinstance(section.data[name], list)
    for index, text in enumerate(section.strings(name)):
        disk_id = parse_disk_id(text)
        if isinstance(disk_id, DiskId):
            yield disk_id
        else:
            section.problem((name, index) if several else name, *disk_id)


def _check_duplicates(section: TomlTable, names: Mapping[str, GivenName]) -> None:
    """Record a problem if one disk has two names."""
    first: dict[DiskId, GivenName] = {}
    for given in names.values():
        for disk_id in given.ids:
            other = first.setdefault(disk_id, given)
            if other is not given:
                section.problem(
                    given.name, f'{disk_id} is "{other.name}" already, at {other.where}', "Remove one of them"
                )


def parse_disk_id(text: str) -> DiskId | tuple[str, str]:
    """Parse a disk's identifier. Return it, or its problem and the remedy."""
    text = text.strip()
    found = _PREFIX.fullmatch(text)
    word, value = (found[1].lower(), found[2].strip()) if found else ("", text)
    if link := _LINK.fullmatch(value):
        kind, value = link[1], link[2]
        if kind == "by-id" and value.startswith("lvm-pv-uuid-"):
            kind, value = "lvm-pv-uuid", value.removeprefix("lvm-pv-uuid-")
        if word and _id_kind(word) is not _id_kind(kind):
            return f'"{text}" says {word} and has a link of {kind}', "Write the link alone"
        word = kind
    if word in _NO_DISK:
        return f'"{text}" {_NO_DISK[word]}', f"Write {_EXAMPLE}"
    known = _id_kind(word)
    if known is None:
        return f'"{text}" does not say by what the disk is known', f"Write {_EXAMPLE}"
    return _READERS[known](value) or (f'"{text}" {_WRONG[known][0]}', _WRONG[known][1])


def _id_kind(word: str) -> DiskIdKind | None:
    return _OTHER_WORDS.get(word) or next((each for each in DiskIdKind if each == word), None)


def _read_pv(value: str) -> DiskId | None:
    """Parse the UUID of a physical volume, keeping its case: its letters are digits to the base 64."""
    plain = value.replace("-", "")
    return DiskId(DiskIdKind.PV_UUID, plain) if _LVM.fullmatch(plain) and not _DASHED.fullmatch(value.lower()) else None


def _read_fs(value: str) -> DiskId | None:
    lowered = value.lower()
    if _GUID.fullmatch(lowered) or _SHORT.fullmatch(lowered):
        return DiskId(DiskIdKind.FS_UUID, lowered.replace("-", ""))
    return _read_pv(value)  # blkid and lsblk call that of a physical volume UUID, too


def _read_guid(value: str) -> DiskId | None:
    lowered = value.lower()
    return DiskId(DiskIdKind.DISK_GUID, lowered.replace("-", "")) if _GUID.fullmatch(lowered) else None


def _read_path(value: str) -> DiskId | None:
    plain = value.isprintable() and not set(value) & {"/", " "}
    return DiskId(DiskIdKind.BY_PATH, value) if value and plain and not _PART.search(value) else None


_READERS: Mapping[DiskIdKind, Callable[[str], DiskId | None]] = {
    DiskIdKind.PV_UUID: _read_pv,
    DiskIdKind.FS_UUID: _read_fs,
    DiskIdKind.DISK_GUID: _read_guid,
    DiskIdKind.BY_PATH: _read_path,
}
_WRONG: Mapping[DiskIdKind, tuple[str, str]] = {
    DiskIdKind.PV_UUID: (
        "is not the UUID of a physical volume",
        'Write what "pvs -o pv_name,pv_uuid" prints, with its capitals',
    ),
    DiskIdKind.FS_UUID: ("is not the UUID of a filesystem", 'Write what "blkid" or "lsblk -f" prints'),
    DiskIdKind.DISK_GUID: ("is not the GUID of a disk with a GPT", 'Write the disk identifier that "sgdisk -p" prints'),
    DiskIdKind.BY_PATH: ("is not a link to a whole disk", 'Write what "ls /dev/disk/by-path" prints, without -part1'),
}
