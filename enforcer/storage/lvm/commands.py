# SPDX-License-Identifier: GPL-2.0-or-later
"""Determines which volumes an LVM command line may remove or rebuild. No I/O.

It follows lvm(8) and the pages of its commands.

A line that is not understood whole may do that to all volumes.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

from enforcer.storage.identity import names
from enforcer.storage.lvm import options
from enforcer.storage.lvm.metadata import Volume, VolumeGroupMetadata
from enforcer.storage.lvm.options import LvmArguments, NotUnderstood

_COMMAND = re.compile(
    r"lvm|lvpoll|[lp]v(ck|move|resize)|vg(cfgrestore|ck|export|import\w*|merge|split)"
    r"|(lv|vg|pv)(change|convert|create|extend|reduce|remove|rename)"
)
_NAME = re.compile(r"[\w+.-]+(/[\w+.-]+)?", re.ASCII)
_BACKGROUND = ("(lvm2)", "(lv")  # become_daemon() of tools/toollib.c writes as much of this over the program as fits
_VOLUME_OPTIONS = ("thinpool", "cachepool", "cachevol", "poolmetadata", "vdopool")
_ON_VOLUMES = frozenset({"cache", "snapshot", "thin", "vdo", "virtualoriginsize", "virtualsize", *_VOLUME_OPTIONS})
_ON_DISKS = re.compile(r"linear|striped|mirror|raid\w*")  # with these types, lvcreate builds on no other volume
_MERGES = frozenset({"merge", "mergemirrors", "mergesnapshot", "mergethin"})
# They take no sector from a volume. LVM itself does not let pvresize and vgreduce cut into one.
_HARMLESS = frozenset(
    {"lvextend", "lvrename", "pvchange", "pvresize", "vgchange", "vgck", "vgcreate", "vgextend", "vgimport"}
    | {"vgimportdevices", "vgreduce", "vgrename"}
)


def is_command(name: str) -> bool:
    """Return True for the name of an LVM command that may change a group."""
    return _COMMAND.fullmatch(name) is not None


@dataclass(frozen=True, slots=True)
class _Targets:
    """The volumes and disks that a command line removes or rebuilds."""

    names: Sequence[str] = ()  # GROUP/VOLUME, or a word that may be either
    disks: Sequence[str] = ()  # paths: all volumes on them
    moving: bool = False  # all volumes that a pvmove is at work on
    backup: str = ""  # path: all volumes that are different in this file
    everything: bool = False
    scope: Sequence[str] = ()  # paths: it works only on the groups of these disks
    unparsed_part: str = ""  # the part of the line that is not understood


@dataclass(frozen=True, slots=True)
class LvmCommand:
    """One command line of LVM."""

    name: str  # "lvm" for its shell, a script, or a command that is not known
    words: Sequence[str]  # after the name

    @classmethod
    def parse(cls, line: Sequence[str]) -> LvmCommand:
        """Parse a command line that starts with the program, which may be ``lvm`` itself."""
        name, *words = line or ["lvm"]
        name = name.rpartition("/")[2]
        if name == "dmeventd" or (name in _BACKGROUND and any(words)):
            # They go on with what is active on this node, and so is leased here.
            return cls("lvpoll", ["--abort"] if any(word.startswith("--ab") for word in words) else [])
        if name in ("lvm", "lvm.static") and words:
            name, *words = words
        return cls(name if is_command(name) else "lvm", words)

    def unparsed_part(self) -> str:
        """Return the command and the part of its line that is not understood, or ""."""
        return self._targets().unparsed_part

    def is_harmless(self) -> bool:
        """Return True if it leaves all volumes alone, whatever the group is like."""
        return self._targets() == _Targets()

    def emptied_disks(self) -> list[str]:
        """Return the paths of the disks from which it takes all volumes."""
        return list(self._targets().disks)

    def scope(self) -> list[str]:
        """Return the paths of disks, if it leaves all groups alone that have none of them."""
        return list(self._targets().scope)

    def backup_path(self) -> str:
        """Return the path of the file whose metadata replaces the group's, or ""."""
        return self._targets().backup

    def affected_volumes(
        self, group: VolumeGroupMetadata, emptied: Collection[str] = (), backup: VolumeGroupMetadata | None = None
    ) -> list[Volume]:
        """Return the volumes of this group that must be unused on other nodes.

        ``emptied`` has the UUIDs of the disks of :meth:`emptied_disks`. ``backup`` is the group in the file of
        :meth:`backup_path`.
        """
        targets, everything = self._targets(), list(group.volumes.values())
        if targets.backup:
            return [volume for volume in everything if backup is None or not _is_same_in_backup(volume, group, backup)]
        if targets.everything or (group.name in targets.names and self.name != "lvcreate"):
            return everything
        wanted = (name.removeprefix(f"{group.name}/") for name in targets.names)
        found = [group.volumes[name] for name in wanted if name in group.volumes]
        if self.name == "vgsplit":  # it takes the disks of the named volume along, with all else that is on them
            emptied = {*emptied, *(uuid for part in group.tied_to(found) for uuid in part.disks())}
        found += [volume for volume in everything if not volume.disks().isdisjoint(emptied)] if emptied else []
        found += [volume for volume in everything if targets.moving and volume.name.startswith("pvmove")]
        return list({volume.name: volume for volume in found}.values())

    def _targets(self) -> _Targets:
        return _targets_of_line(self.name, tuple(self.words))


@lru_cache(maxsize=16)  # each open of a command asks several times
def _targets_of_line(command: str, words: tuple[str, ...]) -> _Targets:
    try:
        return _targets(command, options.split(command, words))
    except NotUnderstood as part:
        return _Targets(everything=True, unparsed_part=f"{command} {part}".strip())


def _targets(command: str, line: LvmArguments) -> _Targets:
    """Return the targets of a parsed command line. Raises NotUnderstood."""
    given, arguments = line
    grows = any(given.get(size, "").startswith("+") for size in ("size", "extents"))
    if command == "vgreduce" and given.keys() >= {"removemissing", "force"}:  # another node may still reach that disk
        raise NotUnderstood("--removemissing --force")
    if command == "pvchange" and "uuid" in given:
        scope = arguments if given.keys().isdisjoint({"all", "select"}) else ()
        return _Targets(everything=True, scope=scope, unparsed_part="pvchange -u")
    if command in _HARMLESS or (command == "lvresize" and grows):
        return _Targets()
    match command:
        case "lvchange" if options.REBUILDING.isdisjoint(given):
            return _Targets()
        case "lvchange" if "select" in given:
            raise NotUnderstood("--select")
        case "lvchange" | "lvremove" | "lvpoll":
            return _Targets(_parse_names(arguments), moving="abort" in given)
        case "lvconvert" | "lvcreate" | "lvreduce" | "lvresize":
            return _Targets(_names_before_disks(command, line))
        case "vgremove":
            return _Targets(everything=True)
    return _targets_of_disk_command(command, line)


def _targets_of_disk_command(command: str, line: LvmArguments) -> _Targets:
    """Return the targets of a command that works on disks or whole groups. Raises NotUnderstood."""
    given, arguments = line
    match command, list(arguments):
        case "pvmove", [_, *_] if given.get("name") and "abort" not in given:
            return _Targets(_parse_names([given["name"]]), scope=[_without_extents(word) for word in arguments])
        case "pvmove", [source, *_] if "abort" not in given:
            return _Targets(disks=(_without_extents(source),))
        case "pvmove", _:
            return _Targets(moving=True)
        case "vgsplit", [_, _] if given.get("name"):
            return _Targets(_parse_names([given["name"]]))
        case "vgsplit", [_, _, *disks] if disks and "name" not in given:
            return _Targets(disks=disks)
        case "vgimportclone", [_, *_]:
            return _Targets(disks=arguments)
        case "vgmerge", [_, source]:
            return _Targets(_parse_names([source]))
        case "vgcfgrestore", _ if given.get("file"):
            return _Targets(backup=given["file"])
    raise NotUnderstood


def _without_extents(disk: str) -> str:
    return re.sub(r"(:[\d+-]*)+$", "", disk)


def _names_before_disks(command: str, line: LvmArguments) -> tuple[str, ...]:
    """Return the names in a line that starts with a volume or group, and may go on with disks."""
    given, arguments = line
    count = 1 if _MERGES.isdisjoint(given) else len(arguments)
    first = _parse_names(arguments[:count])
    if command == "lvcreate" and _ON_VOLUMES.isdisjoint(given) and _ON_DISKS.fullmatch(given.get("type", "linear")):
        first = tuple(name for name in first if "/" in name)  # a single word is the group, also if a volume is so named
    # Not /dev/sda.
    others = (_parse_name(word) for word in arguments[count:] if "/" in _parse_name(word) or "/" not in word)
    return (*first, *filter(None, others), *_parse_names([given[each] for each in _VOLUME_OPTIONS if given.get(each)]))


def _parse_names(words: Sequence[str]) -> tuple[str, ...]:
    """Parse names. Raises NotUnderstood for a tag, or any other word that is no name."""
    for word in words:
        if not _parse_name(word):
            raise NotUnderstood(word)
    return tuple(map(_parse_name, words))


def _parse_name(word: str) -> str:
    """Return GROUP/VOLUME, or "" if the word is no name.

    A single word is a group, or with LVM_VG_NAME a volume.
    """
    word = re.sub("/+", "/", word).rstrip("/")
    if word.startswith("/dev/mapper/"):
        word = word.removeprefix("/dev/mapper/")
        word = "/".join((names.lvm_names(word) or (word.replace("--", "-"),))[:2])
    word = word.removeprefix("/dev/")
    return word if _NAME.fullmatch(word) else ""


def _is_same_in_backup(volume: Volume, group: VolumeGroupMetadata, backup: VolumeGroupMetadata) -> bool:
    """Return True for a plain volume that the backup has on the same sectors.

    Other kinds have a state on the disks too.
    """
    before = backup.by_uuid.get(volume.uuid)
    if before is None or backup.uuid != group.uuid or before.name in backup.in_snapshots:
        return False
    return volume.kind == "striped" and replace(before, name=volume.name) == volume
