# SPDX-License-Identifier: GPL-2.0-or-later
"""What will be done, in order, and a digest by which a script confirms it."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from enforcer.model.disks.resource import ResourceId
from enforcer.storage.stack_commands import typed
from enforcer.util.escape import for_terminal, to_json

_SHOWN = 8192  # characters of a command
_DIGITS = 16
_SERVICES = ("systemd:", "service:", "lsb:")  # classes of resources that may be units of systemd
_SUFFIXES = (".service", ".socket", ".timer", ".path", ".mount")

Command = tuple[str, ...]


def shown(command: Command) -> str:
    """A command as one would type it."""
    return for_terminal(typed(command), _SHOWN)


@dataclass(frozen=True, slots=True)
class Until:
    """For a step whose command only asks for something: it is done when this command prints these words."""

    command: Command
    says: str


@dataclass(frozen=True, slots=True)
class Step:
    """One command. Bytes that are not UTF-8 are in it as ``os.fsdecode`` has them."""

    command: Command
    within_s: float
    affects: tuple[str, ...] = ()  # sentences, escaped
    undo: tuple[Command, ...] = ()
    mount: int = 0  # id of the mount that it ends; 0 if it ends none
    waits: bool = False  # only for what the steps before have begun
    until: Until | None = None


@dataclass(frozen=True, slots=True)
class Release:
    """What follows the umount, so that another node can have the disks. All texts are escaped."""

    steps: tuple[Step, ...] = ()
    layers: tuple[str, ...] = ()  # that the steps stop: "the md array /dev/md0"
    keeps: tuple[str, ...] = ()  # a sentence for each reason that a lease will stay
    stopped: frozenset[str] = frozenset()  # the layers, and the names of all devices that go with them
    resources: frozenset[ResourceId] = frozenset()  # whose leases are to go


@dataclass(frozen=True, slots=True)
class Plan:
    """It can be carried out if nobody is left in the way. All texts are escaped."""

    target: str
    steps: tuple[Step, ...]
    in_the_way: tuple[str, ...] = ()  # what no step can end
    notes: tuple[str, ...] = ()
    mounts: tuple[int, ...] = ()  # ids of all that must be gone in the end
    release: Release | None = None

    @property
    def all_steps(self) -> tuple[Step, ...]:
        """Those of the umount, and then those of the release."""
        return (*self.steps, *(self.release.steps if self.release else ()))

    @property
    def digest(self) -> str:
        """Another one if anything that will be done has changed. What is only worth knowing does not count."""
        steps = [[*map(ascii, (s.command, s.undo, s.within_s, s.mount)), *s.affects] for s in self.all_steps]
        text = to_json([self.target, steps, self.in_the_way, self.mounts])
        return hashlib.sha256(text.encode()).hexdigest()[:_DIGITS]


@dataclass(frozen=True, slots=True)
class Resource:
    """Of a cluster: one that runs somewhere, or could."""

    id: str
    agent: str  # "ocf:heartbeat:Filesystem"
    nodes: frozenset[str]  # where it is active

    @property
    def mounts(self) -> bool:
        """True if its work is to have a filesystem mounted."""
        return self.agent.endswith(":Filesystem")

    @property
    def unit(self) -> str:
        """The unit that it is, or "" (systemd_unit_name in lib/services/systemd.c of Pacemaker)."""
        kind = next((each for each in _SERVICES if self.agent.startswith(each)), None)
        if kind is None:
            return ""
        name = self.agent.removeprefix(kind)
        return name if name.endswith(_SUFFIXES) else f"{name}.service"


@dataclass(frozen=True, slots=True)
class Stop:
    """How resources leave this node, and all that leave it then."""

    steps: tuple[Step, ...] = ()
    left: frozenset[Resource] = frozenset()
