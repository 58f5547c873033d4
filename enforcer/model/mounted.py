# SPDX-License-Identifier: GPL-2.0-or-later
"""A mounted filesystem on a guarded device, as its node tells of it: to subscribers, to other nodes, and to a later run
of the daemon. Every string is escaped, whoever wrote it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from enforcer.util.escape import PATH_LIMIT, for_terminal

MOST = 16  # mount points or resources that are told of one filesystem
NOBODY = -1  # in the place of a user id


@dataclass(frozen=True, slots=True)
class MountedBy:
    """Who mounted it. All of it is unknown for what was mounted before enforcement began."""

    unit: str = ""  # of systemd
    program: str = ""
    uid: int = NOBODY


@dataclass(frozen=True, slots=True)
class GuardedMount:
    """One filesystem, however many mount points it has."""

    id: str  # the same as long as it is mounted, and no other one's in this boot of the node
    dev: str  # "8:16"
    device: str  # "sdb"
    resources: tuple[str, ...]
    fstype: str
    read_only: bool
    targets: tuple[str, ...]  # none: in a mount namespace that nobody sees, or not attached yet
    since: str  # RFC 3339, UTC; "" if that is not known
    by: MountedBy = MountedBy()
    rule: str = ""  # that guards the device, or the name of the default that does

    def facts(self) -> dict[str, object]:
        """For JSON."""
        return {
            "id": self.id,
            "device": {"dev": self.dev, "name": self.device, "resources": list(self.resources[:MOST])},
            "fstype": self.fstype,
            "read_only": self.read_only,
            "targets": list(self.targets[:MOST]),
            "since": self.since,
            "by": {
                "unit": self.by.unit,
                "program": self.by.program,
                "uid": self.by.uid if self.by.uid != NOBODY else None,
            },
            "rule": self.rule,
        }


def read(facts: Mapping[str, object]) -> GuardedMount:
    """What :meth:`GuardedMount.facts` has written, in this version or another. What cannot be read is empty."""
    device, by = _object(facts.get("device")), _object(facts.get("by"))
    uid = by.get("uid")
    return GuardedMount(
        _text(facts.get("id")),
        _text(device.get("dev")),
        _text(device.get("name")),
        _texts(device.get("resources")),
        _text(facts.get("fstype")),
        facts.get("read_only") is True,
        _texts(facts.get("targets")),
        _text(facts.get("since")),
        MountedBy(
            _text(by.get("unit")),
            _text(by.get("program")),
            uid if isinstance(uid, int) and not isinstance(uid, bool) else NOBODY,
        ),
        _text(facts.get("rule")),
    )


def _object(value: object) -> Mapping[str, object]:
    return value if isinstance(value, dict) else {}


def _text(value: object) -> str:
    return for_terminal(value, PATH_LIMIT) if isinstance(value, str) else ""


def _texts(value: object) -> tuple[str, ...]:
    return tuple(_text(each) for each in value[:MOST]) if isinstance(value, list) else ()
