# SPDX-License-Identifier: GPL-2.0-or-later
"""Identifies libvirt's virtual machines and Podman's containers, and the commands that stop them.

A cgroup only says whom to ask. What is stopped is what the manager itself knows by the same id. The words are those of
virsh(1) and podman-container-inspect(1).
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from dataclasses import dataclass, replace
from pathlib import Path

from enforcer.umount.plan import Command, DoneCondition, UmountStep
from enforcer.umount.users import managers, owners
from enforcer.umount.users.lookup import read
from enforcer.umount.users.managers import Ask
from enforcer.umount.users.owners import Owner, OwnerKind
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

_VIRSH = ("virsh", "--connect=qemu:///system")
_UUID = re.compile(rb"\0-uuid\0([0-9a-f-]{36})\0")
_PODMAN = re.compile(rb"/libpod-(?:conmon-|payload-)?([0-9a-f]{64})")
_PACEMAKER = ("pacemaker.service", "pacemaker_remote.service")
_TIMEOUT_S = 30.0  # for each question
_NO_RESTART = "it could not be started again"


@dataclass(frozen=True, slots=True)
class Guest:
    """A virtual machine or a container, as its manager knows it."""

    kind: OwnerKind
    name: str  # not escaped
    stop: Command
    start: Command
    until: DoneCondition | None = None
    problem: str = ""  # why its manager cannot stop it and start it again
    unit: str = ""  # the service that its conmon is in: it has started the container, and may or may not run it
    conmon: int = 0  # process id
    label: str = ""  # the service that it names as its own; an image can hand that down
    volumes: tuple[bytes, ...] = ()  # paths of this node that are mounted in it

    def __str__(self) -> str:
        return str(Owner(self.kind, for_terminal(self.name)))

    def step(self, within_s: float) -> UmountStep:
        """The step that stops it."""
        return UmountStep(self.stop, within_s, (f"{self} uses it",), (self.start,), until=self.until)


def _ask(words: Command) -> bytes:
    return managers.output(words, _TIMEOUT_S)


def find(owner: Owner, process: Path, ask: Ask = _ask) -> Guest | None:
    """The guest of a process (its directory in /proc). None if neither libvirt nor root's Podman runs it.

    Raises EnforcerError if its manager does not answer.
    """
    if owner.user >= 0:  # users can give their cgroups any name, also that of a container of root
        return None
    try:
        if owner.kind is OwnerKind.VIRTUAL_MACHINE and (found := _UUID.search(read(f"{process}/cmdline"))):
            return _domain(found[1].decode(), ask)
        if owner.kind is OwnerKind.CONTAINER and (found := _PODMAN.search(read(f"{process}/cgroup"))):
            number = found[1].decode()
            return _container(number, process.parent, ask) if number.startswith(owner.name) else None
        if owner.kind is OwnerKind.UNIT and (found := _PODMAN.search(read(f"{process}/cgroup"))):  # Quadlet
            with contextlib.suppress(EnforcerError):  # the service may run the Podman of another user
                guest = _container(found[1].decode(), process.parent, ask)
                return replace(guest, label=guest.unit) if guest.unit == owner.name else None
    except OSError:  # it has ended
        pass
    return None


def is_run_by_unit(guest: Guest, main_pid: str, proc: Path) -> bool:
    """Return True if ``guest.unit``, whose main process is ``main_pid``, exists to run this guest.

    cron only starts containers.
    """
    if guest.label == guest.unit or main_pid == str(guest.conmon):
        return True
    try:
        program, *words = read(f"{proc}/{main_pid}/cmdline").split(b"\0")
    except OSError:
        return False
    return program.rpartition(b"/")[2] == b"podman" and (b"run" in words or b"start" in words)


def _unit_of(process: Path) -> str:
    try:
        found_owner = owners.owner(read(f"{process}/cgroup"), b"")
    except OSError:
        return ""
    return found_owner.name if found_owner.kind is OwnerKind.UNIT else ""


def _domain(uuid: str, ask: Ask) -> Guest:
    """Describe a domain of libvirt.

    Commands name it by its UUID: virsh would take the name ``7`` for the number of another domain.
    """
    lines = (line.partition(":") for line in os.fsdecode(ask((*_VIRSH, "dominfo", uuid))).split("\n"))
    facts = {key: value.strip() for key, _, value in lines}
    problem = ""
    if facts.get("Persistent") != "yes":
        problem = f"{_NO_RESTART} (it is transient)"
    elif facts.get("State") != "running":
        problem = f"it is {for_terminal(facts.get('State', 'not running'))}"
    off = DoneCondition((*_VIRSH, "domstate", uuid), "shut off")
    stop, start = ((*_VIRSH, verb, uuid) for verb in ("shutdown", "start"))
    return Guest(OwnerKind.VIRTUAL_MACHINE, facts.get("Name", uuid), stop, start, off, problem)


def _container(number: str, proc: Path, ask: Ask) -> Guest:
    try:
        (facts,) = json.loads(ask(("podman", "container", "inspect", number)))
        name, state = str(facts["Name"]), str(facts["State"]["Status"])
        conmon = int(facts["State"].get("ConmonPid", 0))
        label = str((facts["Config"]["Labels"] or {}).get("PODMAN_SYSTEMD_UNIT", ""))
        volumes = tuple(os.fsencode(each["Source"]) for each in facts["Mounts"] or ())
        removed = facts["HostConfig"]["AutoRemove"]
    except (ValueError, KeyError, TypeError, AttributeError):
        raise EnforcerError("cannot read podman's description of it") from None
    problem, unit = "", _unit_of(proc / str(conmon))
    if unit in _PACEMAKER:
        problem = "Pacemaker has started it, and its resource is not known"
    elif removed:
        problem = f"{_NO_RESTART} (--rm)"
    elif facts.get("IsInfra"):
        problem = "its whole pod would stop"
    elif state != "running":
        problem = f"it is {for_terminal(state)}"
    stop, start = (("podman", verb, number) for verb in ("stop", "start"))
    return Guest(OwnerKind.CONTAINER, name, stop, start, None, problem, unit, conmon, label, volumes)
