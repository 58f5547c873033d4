# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the owner of a process by its cgroup: the thing that an administrator would stop.

The names are those of systemd (docs/CGROUP_DELEGATION.md in its tree), libvirt (src/util/virsystemd.c), Podman
(libpod/oci_conmon_linux.go), runc, the kubelet (pkg/kubelet/cm), LXC and Proxmox VE.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum

from enforcer.util.escape import for_terminal, from_bytes


class OwnerKind(StrEnum):
    """The kind of an owner.

    The values appear in ``--json``.
    """

    UNIT = "unit"
    USER_UNIT = "user-unit"
    SESSION = "session"
    VIRTUAL_MACHINE = "virtual-machine"
    CONTAINER = "container"
    POD = "pod"
    PROGRAM = "program"


@dataclass(frozen=True, slots=True, order=True)
class Owner:
    """One owner. The name is escaped."""

    kind: OwnerKind
    name: str
    user: int = -1  # uid, of a session, or of a user's unit or container

    def __str__(self) -> str:
        match self.kind:
            case OwnerKind.UNIT:
                return self.name
            case OwnerKind.USER_UNIT:
                return f"{self.name} of user {self.user}"
            case OwnerKind.SESSION:
                return f"login session {self.name} of user {self.user}"
            case OwnerKind.VIRTUAL_MACHINE:
                return f"virtual machine {self.name}"
        return f"{self.kind} {self.name}"


_ESCAPE = re.compile(r"\\x([0-9a-f]{2})")
_MACHINE = re.compile(r"machine-(?:(?P<qemu>qemu|lxc)-[0-9]+-)?(?P<name>.+)\.scope")
_DOMAIN = re.compile(r"qemu-[0-9]+-(.+)\.libvirt-qemu")  # without systemd-machined
_CONTAINER = re.compile(
    r"(?:libpod|docker|cri-containerd|crio|containerd|nerdctl)-(?:payload-|conmon-)?([0-9a-f]{12,64})(?:\.scope)?"
)
_ID = re.compile(r"[0-9a-f]{64}")  # below /docker, /libpod_parent or a pod, where systemd does not manage cgroups
_POD = re.compile(r"(?:kubepods[a-z-]*-)?pod([0-9a-f]{8}[0-9a-f_-]{24,28})(?:\.slice)?")
_USER = re.compile(r"user@([0-9]+)\.service")
_USER_SLICE = re.compile(r"user-([0-9]+)\.slice")
_SESSION = re.compile(r"session-(.+)\.scope")


def owner(cgroup: bytes, program: bytes) -> Owner:
    """Find the owner from /proc/PID/cgroup.

    A process that nothing manages stands for its program (``comm``).
    """
    parts = [part for part in _path(cgroup).split("/") if part]
    user = -1
    for at, part in enumerate(parts):
        if match := _USER_SLICE.fullmatch(part):
            user = int(match[1])
        elif match := _USER.fullmatch(part):
            user = int(match[1])
            if unit := next((each for each in parts[at + 1 :] if each.endswith((".service", ".scope"))), ""):
                return _container(unit, user) or Owner(OwnerKind.USER_UNIT, for_terminal(unit), user)
            return Owner(OwnerKind.UNIT, part)
        elif found := _outermost(part, parts[at + 1 :], user):
            return found
    return Owner(OwnerKind.PROGRAM, from_bytes(program) or "?")


def _outermost(part: str, below: list[str], user: int) -> Owner | None:
    """The owner that one part of a cgroup's path names, None if it only groups others."""
    if match := _POD.fullmatch(part):
        return Owner(OwnerKind.POD, match[1].replace("_", "-"))
    if found := _container(part, user):
        return found
    if match := _MACHINE.fullmatch(_unescape(part)):
        kind = OwnerKind.VIRTUAL_MACHINE if match["qemu"] == "qemu" else OwnerKind.CONTAINER
        return Owner(kind, for_terminal(match["name"]))
    if match := _DOMAIN.fullmatch(part):
        return Owner(OwnerKind.VIRTUAL_MACHINE, for_terminal(match[1]))
    if match := _SESSION.fullmatch(part):
        return Owner(OwnerKind.SESSION, for_terminal(match[1]), user)
    if part == "qemu.slice" and below:  # Proxmox VE
        return Owner(OwnerKind.VIRTUAL_MACHINE, for_terminal(below[0].removesuffix(".scope")))
    if part.startswith("lxc.payload."):
        return Owner(OwnerKind.CONTAINER, for_terminal(part.removeprefix("lxc.payload.")))
    if part == "lxc" and below:
        return Owner(OwnerKind.CONTAINER, for_terminal(below[0]))
    if part.endswith((".service", ".scope", ".socket", ".mount", ".swap")):
        return Owner(OwnerKind.UNIT, for_terminal(part.removeprefix("_")))  # cg_escape in src/basic/cgroup-util.c
    return None


def _container(part: str, user: int) -> Owner | None:
    match = _CONTAINER.fullmatch(part)
    name = match[1] if match else part if _ID.fullmatch(part) else ""
    return Owner(OwnerKind.CONTAINER, name[:12], user) if name else None  # as ``podman ps`` and ``docker ps`` show it


def _path(cgroup: bytes) -> str:
    """Return the most informative path: of version 2, of systemd's own hierarchy, or of any other."""
    paths: list[tuple[int, str]] = []
    for line in cgroup.decode("utf-8", "surrogateescape").split("\n"):
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if path not in ("", "/"):
            paths.append(({"": 0, "name=systemd": 1}.get(controllers, 2), path))
    return min(paths, default=(0, ""), key=lambda each: each[0])[1]


def _unescape(unit: str) -> str:
    """A unit's name without systemd's escapes (systemd.unit(5))."""
    return _ESCAPE.sub(lambda match: chr(int(match[1], 16)), unit)
