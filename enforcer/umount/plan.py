# SPDX-License-Identifier: GPL-2.0-or-later
"""The ordered steps of an umount, and a digest by which a script confirms them."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from enforcer.model.disks.resource import ResourceId
from enforcer.storage.stack_commands import format_command
from enforcer.util.escape import for_terminal, to_json

_MAX_COMMAND_CHARACTERS = 8192  # characters of a command
_DIGITS = 16
_SERVICES = ("systemd:", "service:", "lsb:")  # classes of resources that may be units of systemd
_SUFFIXES = (".service", ".socket", ".timer", ".path", ".mount")

Command = tuple[str, ...]


def shown(command: Command) -> str:
    """Format a command as one would type it."""
    return for_terminal(format_command(command), _MAX_COMMAND_CHARACTERS)


@dataclass(frozen=True, slots=True)
class DoneCondition:
    """The end condition of a step whose command only requests something.

    The step is done when ``command`` prints ``output``.
    """

    command: Command
    output: str


@dataclass(frozen=True, slots=True)
class UmountStep:
    """One command. Bytes that are not UTF-8 are in it as ``os.fsdecode`` has them."""

    command: Command
    within_s: float
    affects: tuple[str, ...] = ()  # sentences, escaped
    undo: tuple[Command, ...] = ()
    mount: int = 0  # id of the mount that it ends; 0 if it ends none
    waits: bool = False  # only for what the steps before have begun
    until: DoneCondition | None = None


@dataclass(frozen=True, slots=True)
class ReleasePlan:
    """The steps after the umount that let another node have the disks.

    All texts are escaped.
    """

    steps: tuple[UmountStep, ...] = ()
    layers: tuple[str, ...] = ()  # that the steps stop: "the md array /dev/md0"
    keeps: tuple[str, ...] = ()  # a sentence for each reason that a lease will stay
    stopped: frozenset[str] = frozenset()  # the layers, and the names of all devices that go with them
    resources: frozenset[ResourceId] = frozenset()  # whose leases are to go


@dataclass(frozen=True, slots=True)
class UmountPlan:
    """The plan of one umount.

    It can be executed if it has no blockers. All texts are escaped.
    """

    target: str
    steps: tuple[UmountStep, ...]
    blockers: tuple[str, ...] = ()  # what no step can end
    notes: tuple[str, ...] = ()
    mounts: tuple[int, ...] = ()  # ids of all that must be gone in the end
    release: ReleasePlan | None = None

    @property
    def all_steps(self) -> tuple[UmountStep, ...]:
        """The steps of the umount, and then those of the release."""
        return (*self.steps, *(self.release.steps if self.release else ()))

    @property
    def digest(self) -> str:
        """A digest that changes with anything that will be done.

        The notes do not count.
        """
        steps = [[*map(ascii, (s.command, s.undo, s.within_s, s.mount)), *s.affects] for s in self.all_steps]
        text = to_json([self.target, steps, self.blockers, self.mounts])
        return hashlib.sha256(text.encode()).hexdigest()[:_DIGITS]


@dataclass(frozen=True, slots=True)
class ClusterResource:
    """A resource of the cluster, which runs somewhere, or could."""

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
class ResourceStop:
    """The steps that take resources off this node, and all resources that leave it then."""

    steps: tuple[UmountStep, ...] = ()
    left: frozenset[ClusterResource] = frozenset()
