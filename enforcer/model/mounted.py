# SPDX-License-Identifier: GPL-2.0-or-later
"""A mounted filesystem on a guarded device, as its node publishes it.

Subscribers, other nodes and a later run of the daemon read it. Every string is escaped, whoever wrote it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from enforcer.util.escape import PATH_LIMIT, for_terminal

MAX_LISTED = 16  # mount points or resources that are published for one filesystem
UNKNOWN_UID = -1  # in the place of a user id


@dataclass(frozen=True, slots=True)
class MountedBy:
    """The caller that mounted a filesystem; all unknown if that was before enforcement began."""

    unit: str = ""  # of systemd
    program: str = ""
    uid: int = UNKNOWN_UID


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

    def as_json(self) -> dict[str, object]:
        """Return the mount as a JSON object."""
        return {
            "id": self.id,
            "device": {"dev": self.dev, "name": self.device, "resources": list(self.resources[:MAX_LISTED])},
            "fstype": self.fstype,
            "read_only": self.read_only,
            "targets": list(self.targets[:MAX_LISTED]),
            "since": self.since,
            "by": {
                "unit": self.by.unit,
                "program": self.by.program,
                "uid": self.by.uid if self.by.uid != UNKNOWN_UID else None,
            },
            "rule": self.rule,
        }


def read(facts: Mapping[str, object]) -> GuardedMount:
    """Parse :meth:`GuardedMount.as_json` of any version. What cannot be read is empty."""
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
            uid if isinstance(uid, int) and not isinstance(uid, bool) else UNKNOWN_UID,
        ),
        _text(facts.get("rule")),
    )


def _object(value: object) -> Mapping[str, object]:
    return value if isinstance(value, dict) else {}


def _text(value: object) -> str:
    return for_terminal(value, PATH_LIMIT) if isinstance(value, str) else ""


def _texts(value: object) -> tuple[str, ...]:
    return tuple(_text(each) for each in value[:MAX_LISTED]) if isinstance(value, list) else ()
