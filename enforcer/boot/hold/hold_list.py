# SPDX-License-Identifier: GPL-2.0-or-later
"""The list of the hold. It is a file of shell variables, which ``tools/shipped/hold/hold`` reads at each event."""

from __future__ import annotations

import fnmatch
import re
import shlex
from dataclasses import asdict, dataclass
from enum import StrEnum
from functools import cached_property
from typing import NamedTuple

LIST = "etc/udev/enforcer-hold.conf"  # not in /etc/enforcer, which may be mounted late, or be copied between nodes
SCRIPT = "usr/lib/enforcer/hold"
COMMAND = "enforcer setup --hold"
_HEAD = "# The hold of mount-enforcer. enforcerd rewrites this file.\n"
_VARIABLE = re.compile(r"^(\w+)=((?:'[^']*'|\"'\"|[^\s'\"\\])*)$", re.MULTILINE)


class HoldVerdict(StrEnum):
    HOLD = "hold"  # nothing starts on it, and systemd sees it only once the gate is in force
    HIDE = "hide"  # a disk of a group with exempt volumes: only those start
    FREE = "free"


class DeviceKeys(NamedTuple):
    """The keys of a device: ``ID/PARTITION/TRANSPORT`` of its disk, and the UUID that blkid finds on it."""

    disk: str = ""
    uuid: str = ""


@dataclass(frozen=True)
class HoldList:
    """The variables of the file. The UUIDs of LVM have their dashes."""

    rules: tuple[str, ...] = ()  # ``VERDICT:PATTERN``, for a disk's key, ``uuid/UUID`` or ``lvm/UUID``
    system: tuple[str, ...] = ()  # volumes that always start
    exempt: tuple[str, ...] = ()  # volumes that no rule enforces, which start if LVM's settings say so
    groups: tuple[str, ...] = ()  # the groups of both
    known: tuple[str, ...] = ()  # the devices of system lines that this list accounts for
    whole: tuple[str, ...] = ()  # patterns for the groups whose plain volumes stay down
    early: tuple[str, ...] = ()  # if set, plain volumes start before the gate
    unseen: tuple[str, ...] = ()  # if set, a disk that no rule fits is held, because the daemon has not judged it
    private: tuple[str, ...] = ()  # the UUIDs on local disks, which start also on such a disk, as after a replacement

    def text(self) -> str:
        separators = {name: "\n" if name == "rules" else " " for name in asdict(self)}
        return _HEAD + "".join(
            f"{name}={shlex.quote(by.join(getattr(self, name)))}\n" for name, by in separators.items()
        )

    def verdict(self, place: DeviceKeys) -> HoldVerdict:
        """Return the verdict that the script would give.

        The script also holds an unknown stack on a disk without a key, which this does not.
        """
        is_unseen = self.unseen and place.disk and place.uuid not in self.private
        return self.by_rule(place) or (HoldVerdict.HOLD if is_unseen else HoldVerdict.FREE)

    def by_rule(self, place: DeviceKeys) -> HoldVerdict | None:
        """Return the verdict of the first rule that fits. The content comes before the disk."""
        for key in filter(None, (place.uuid and f"uuid/{place.uuid}", place.disk)):
            if (found := self._patterns.match(key)) and found.lastindex:
                return HoldVerdict(self.rules[found.lastindex - 1].partition(":")[0])
        return None

    @cached_property
    def _patterns(self) -> re.Pattern[str]:
        return re.compile("|".join(f"({fnmatch.translate(rule.partition(':')[2])})" for rule in self.rules))


def parse(text: str) -> HoldList:
    """Read a list of any version. All that is not understood is left out, and so holds nothing."""
    found = {name: tuple("".join(shlex.split(value)).split()) for name, value in _VARIABLE.findall(text)}
    verdicts = tuple(f"{verdict}:" for verdict in HoldVerdict)
    found["rules"] = tuple(rule for rule in found.get("rules", ()) if rule.startswith(verdicts))
    return HoldList(**{name: found.get(name, ()) for name in asdict(HoldList())})


def pattern(text: str) -> str:
    """Make a pattern that fits this text, and is one word to a shell."""
    return re.sub(r"[^0-9A-Za-z._:+-]", "?", text)


def dashed(uuid: str) -> str:
    """Write a UUID of LVM as its commands and blkid do."""
    return "-".join((uuid[:6], *(uuid[at : at + 4] for at in range(6, 26, 4)), uuid[26:]))
