# SPDX-License-Identifier: GPL-2.0-or-later
"""Which volumes a command line of LVM removes or rebuilds (lvm(8) and the pages of its commands). No I/O.

Volumes that are chosen by tag, by --select or in LVM's shell are not found.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from enforcer.storage import names
from enforcer.storage.lvm.metadata import Group, Volume

_COMMAND = re.compile(
    r"lvm|[lp]v(ck|move|resize)|vg(cfgrestore|ck|export|import\w*|merge|split)"
    r"|(lv|vg|pv)(change|convert|create|extend|reduce|remove|rename)"
)
_NAMING = frozenset({"lvremove", "vgremove", "lvreduce", "lvresize", "lvconvert", "lvcreate", "pvmove", "vgsplit"})
_OF_ALL = frozenset({"lvremove", "vgremove", "vgmerge"})  # given a group, they mean all of its volumes
_VOLUME_OPTIONS = ("--thinpool", "--cachepool", "--cachevol", "--poolmetadata", "--vdopool")
_NO_ARGUMENTS = ("--devices", "--config", "--select", "-S", "--addtag", "--name", "-n")  # what follows is their value


def is_command(name: str) -> bool:
    """True for the name of a command of LVM that may change a group."""
    return _COMMAND.fullmatch(name) is not None


@dataclass(frozen=True, slots=True)
class Command:
    """One command line."""

    name: str
    words: Sequence[str]  # after the name

    @classmethod
    def of(cls, line: Sequence[str]) -> Command:
        """``line``: with the program, which may be ``lvm`` itself."""
        name, *words = line or ["lvm"]
        name = name.rpartition("/")[2]
        if name.startswith("lvm") and words:
            name, *words = words
        return cls(name if is_command(name) else "lvm", words)

    def emptied(self) -> list[str]:
        """The paths of the disks from which it takes all volumes."""
        if self.name not in ("pvmove", "vgsplit") or self._values("-n", "--name"):
            return []
        paths = [word for word in self._arguments() if word.startswith("/")]
        return paths[:1] if self.name == "pvmove" else paths

    def volumes(self, group: Group) -> list[Volume]:
        """The volumes of this group that it names, if it needs them unused on other nodes."""
        grows = any(size.startswith("+") for size in self._values("-L", "--size", "-l", "--extents"))
        if self.name not in _NAMING | _OF_ALL or (self.name == "lvresize" and grows):
            return []
        named = [_group_and_volume(word) for word in self._arguments()]
        whole = named[1:] if self.name == "vgmerge" else named
        if self.name in _OF_ALL and (group.name, "") in whole and not self._values("-S", "--select"):
            return list(group.volumes.values())
        short = self._values(*_VOLUME_OPTIONS, *(("-n", "--name") if self.name in ("pvmove", "vgsplit") else ()))
        named += [_group_and_volume(word) if "/" in word else (group.name, word) for word in short]
        return [group.volumes[name] for of, name in named if of == group.name and name in group.volumes]

    def _arguments(self) -> Iterator[str]:
        for before, word in zip(("", *self.words), self.words, strict=False):
            has_value = before in _NO_ARGUMENTS and not (before == "-n" and self.name in ("lvreduce", "lvresize"))
            if not word.startswith("-") and not has_value:
                yield word

    def _values(self, *options: str) -> list[str]:
        found = [word for before, word in zip(self.words, self.words[1:], strict=False) if before in options]
        joined = [f"{option}=" if option.startswith("--") else option for option in options]
        return found + [word[len(j) :] for word in self.words for j in joined if word.startswith(j) and word != j]


def _group_and_volume(word: str) -> tuple[str, str]:
    word = re.sub("/+", "/", word).rstrip("/")
    if word.startswith("/dev/mapper/"):
        return (names.lvm_names(word.removeprefix("/dev/mapper/")) or ("", ""))[:2]
    group, _, volume = word.removeprefix("/dev/").partition("/")
    return group, volume
