# SPDX-License-Identifier: GPL-2.0-or-later
"""One rule as data: its conditions and its verdict.

``rules.py`` makes a policy of many, and exports these names too.

Masks are shell globs as in fnmatch(3) without FNM_PATHNAME: ``*`` crosses a slash, case counts.
"""

from __future__ import annotations

import errno
from dataclasses import dataclass
from enum import StrEnum
from fnmatch import fnmatchcase

from enforcer.model.disks.resource import UseKind
from enforcer.policy.steps import PrepareStep
from enforcer.policy.words import PolicyWord

# What ``on`` may hold. An umount is never refused: it releases what others wait for.
RULE_USES = tuple(kind for kind in UseKind if kind is not UseKind.UMOUNT)


class RuleMode(StrEnum):
    """The mode in which a rule decides."""

    ENFORCE = "enforce"
    AUDIT = "audit"  # asks the store and reports what enforce would have done; refuses nothing
    OFF = "off"  # lets through, and no later rule is asked


class RuleVerdict(PolicyWord):
    """The verdict that a rule gives."""

    LEASE = "lease"  # permitted for whoever gets the lease
    REFUSE = "deny"  # whoever asks


class OnUmount(StrEnum):
    """The action against the blockers of an umount. The umount itself is never refused."""

    REPORT = "report"  # say who it is
    STOP = "stop"  # have them stopped by who manages them
    MIGRATE = "migrate"  # the same, and the cluster runs its resources on another node


@dataclass(frozen=True, slots=True)
class Mask:
    """A glob, or with ``negate`` everything but it (``!backup.service``)."""

    glob: str
    negate: bool = False

    def matches(self, value: str) -> bool:
        """Return True if ``value`` matches."""
        return fnmatchcase(value, self.glob) is not self.negate

    def __str__(self) -> str:
        return ("!" if self.negate else "") + self.glob


@dataclass(frozen=True, slots=True)
class UidMask:
    """A user id, or with ``negate`` every other."""

    uid: int
    negate: bool = False

    def matches(self, value: int) -> bool:
        """Return True if ``value`` matches."""
        return (value == self.uid) is not self.negate

    def __str__(self) -> str:
        return ("!" if self.negate else "") + str(self.uid)


@dataclass(frozen=True, slots=True)
class RuleSubject:
    """A rule's conditions on the caller. Every one given must hold; None is no condition."""

    unit: Mask | None = None
    uid: UidMask | None = None
    exe: Mask | None = None
    comm: Mask | None = None

    @property
    def is_empty(self) -> bool:
        """True if it means everybody."""
        return self == ANYBODY


ANYBODY = RuleSubject()


@dataclass(frozen=True, slots=True)
class Match:
    """A rule's conditions. One mask of each list must match; an empty list is no condition."""

    device: tuple[str, ...] = ()  # against a device's aliases and the names of the LUNs it lies on
    fstype: tuple[str, ...] = ()  # narrows mounts; says nothing about other uses
    target: tuple[str, ...] = ()  # narrows mounts; says nothing about other uses
    source: tuple[str, ...] = ()  # for types without a device only: ``server:/export``
    subject: RuleSubject = ANYBODY
    transport: tuple[str, ...] = ()  # words of TRANSPORTS, no masks: how the disks below a device are attached

    @property
    def needs_device(self) -> bool:
        """True if a filesystem without a device cannot be meant."""
        return bool(self.device or self.transport)


@dataclass(frozen=True, slots=True)
class Rule:
    """One [[rule]]; the first that matches decides."""

    id: str
    on: frozenset[UseKind]
    mode: RuleMode = RuleMode.ENFORCE
    match: Match = Match()
    verdict: RuleVerdict = RuleVerdict.LEASE
    errno: int = errno.EBUSY  # positive
    wait_s: float = 0.0  # how long a caller waits for any holder; at 0, only for one that is releasing
    message: str = ""  # template (enforcer.policy.message); "" lets the verdict's reason speak
    multi_attached: bool | None = None  # what the administrator states: other nodes see these LUNs (not)
    file: str = ""
    line: int = 0
    prepare: tuple[PrepareStep, ...] = ()  # what is done before a mount, in this order
    undo_after_use: bool | None = None  # whether that is taken back when the filesystem is gone
    on_mounted: tuple[str, ...] = ()  # program for a filesystem that it decided about, with arguments
    on_gone: tuple[str, ...] = ()
    on_umount: OnUmount | None = None  # what is done about the blockers of an umount
    read_beside_writer: bool = False  # a reader takes no lease, so it may see the disk change
    pool_lease: bool = True  # md, ZFS and their like need the lease of the whole array or pool
    copy: bool = False  # its LUNs are copies that the storage has made, with the marks and UUIDs of their origins
    never_waits: bool = False  # it says wait = "0s". That is not in the digest, which older versions must share

    @property
    def uses(self) -> frozenset[UseKind]:
        """The uses that the rule decides: ``on``, and loop devices whose open it lets pass."""
        passes = self.mode is RuleMode.AUDIT or (self.mode, self.verdict) == (RuleMode.ENFORCE, RuleVerdict.LEASE)
        covers_loops = passes and UseKind.WRITE_OPEN in self.on
        return self.on | {UseKind.LOOP} if covers_loops else self.on

    @property
    def is_narrow(self) -> bool:
        """True if it leaves some callers, types or mount points of its devices to later rules."""
        return bool(self.match.fstype or self.match.target) or not self.match.subject.is_empty

    @property
    def decides_all(self) -> bool:
        """True if it leaves no use of its devices to later rules and defaults."""
        return not self.is_narrow and self.uses.issuperset(RULE_USES)
