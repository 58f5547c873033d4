# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the units and cluster resources whose configuration needs a filesystem.

They need not have a file open now.

Their managers are asked only if they run, and not for long.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from subprocess import TimeoutExpired
from typing import TYPE_CHECKING

from enforcer.linux.processes.run import run
from enforcer.linux.systemd import SystemdBus
from enforcer.model.disks.resource import DevNum
from enforcer.storage.identity.names import lvm_names
from enforcer.storage.sysfs import Unreadable, device_dir, read_text
from enforcer.umount.users.lookup import read
from enforcer.umount.users.subject import ExpandedSubject, NamespaceMounts, devices_of
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal, from_bytes

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource

TIMEOUT_S = 2.0
_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
#: Without mounts: the list fails for one whose path is not UTF-8, and any user may make that by FUSE.
UNIT_TYPES = ("*.service", "*.socket", "*.timer", "*.path", "*.target", "*.scope", "*.slice")
#: As ``comm`` has them. On a remote node, the second one passes questions on to the cluster.
CIB_SERVERS = frozenset({b"pacemaker-based", b"pacemaker-remot", b"pacemaker_remot"})

Ask = Callable[[tuple[str, ...]], bytes]


class ManagerKind(StrEnum):
    """The manager that knows of a need.

    The values appear in ``--json``.
    """

    SYSTEMD = "systemd"
    PACEMAKER = "pacemaker"


@dataclass(frozen=True, slots=True)
class ConfiguredNeed:
    """A unit that is active, or a configured resource. The name is escaped."""

    manager: ManagerKind
    name: str

    def __str__(self) -> str:
        if self.manager is ManagerKind.SYSTEMD:
            return f"{self.name} needs it mounted (RequiresMountsFor)"
        return f"cluster resource {self.name} manages it (Pacemaker)"


def output(words: tuple[str, ...], within_s: float = TIMEOUT_S, **variables: str) -> bytes:
    """Run a program with these variables in its environment, and return its output.

    Raises EnforcerError if it fails or takes too long.
    """
    environment = {"PATH": _PATH, "LC_ALL": "C", **variables}
    try:
        done = run(words, within_s, env=environment)
    except TimeoutExpired:
        raise EnforcerError(f"{words[0]} does not answer within {within_s:g} s") from None
    except OSError as error:
        raise EnforcerError(f"{words[0]}: {error.strerror}") from None
    if done.returncode:
        raise EnforcerError(f"{words[0]} fails with exit code {done.returncode}")
    return done.stdout


def programs(proc: Path, pids: Iterable[int]) -> frozenset[bytes]:
    """The names of all programs that run."""
    found = set()
    for pid in pids:
        with contextlib.suppress(OSError):
            found.add(read(f"{proc}/{pid}/comm").removesuffix(b"\n"))
    return frozenset(found)


def has_systemd(root: Path) -> bool:
    """Return True if systemd runs, as sd_booted(3) does."""
    return (root / "run/systemd/system").is_dir()


@contextlib.contextmanager
def systemd(root: Path, within_s: float) -> Iterator[SystemdBus]:
    """Connect to systemd. Raises EnforcerError, also for a question that fails."""
    try:
        with contextlib.closing(SystemdBus(within_s, root)) as connected:
            yield connected
    except TimeoutError:
        raise EnforcerError(f"systemd does not answer within {within_s:g} s") from None
    except OSError as error:
        raise EnforcerError(f"systemd cannot be asked: {for_terminal(error.strerror or str(error))}") from None


def active_units(
    spread: ExpandedSubject, mounts: NamespaceMounts, root: Path, within_s: float = TIMEOUT_S
) -> Iterator[ConfiguredNeed]:
    """Yield the active units whose RequiresMountsFor leads to the filesystem. Raises EnforcerError."""
    if not has_systemd(root):
        return
    with systemd(root, within_s) as asked:
        required = {name: asked.get(name, "RequiresMountsFor") or () for name in asked.active_units(UNIT_TYPES)}
    yield from _needing(spread, mounts, required)


def _needing(
    spread: ExpandedSubject, mounts: NamespaceMounts, required: Mapping[str, Iterable[str]]
) -> Iterator[ConfiguredNeed]:
    for name, paths in required.items():
        if any(path.startswith("/") and mounts.locate(os.fsencode(path))[0] in spread.filesystems for path in paths):
            yield ConfiguredNeed(ManagerKind.SYSTEMD, for_terminal(name))


def configured(ask: Ask) -> tuple[ManagedResource, ...]:
    """Read the resources of the Pacemaker that runs here. Raises EnforcerError."""
    from enforcer.cluster.pacemaker.pacemaker import CONFIGURATION
    from enforcer.cluster.pacemaker.pacemaker_configuration import read_configuration
    from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput

    try:
        return read_configuration(ask(CONFIGURATION)).managed
    except UnreadableOutput as error:
        raise EnforcerError(str(error)) from None


def resources(
    spread: ExpandedSubject, mounts: NamespaceMounts, programs: Iterable[bytes], root: Path, ask: Ask = output
) -> Iterator[ConfiguredNeed]:
    """Resources whose devices hold the filesystem. ``programs``: names of those that run. Raises EnforcerError."""
    if CIB_SERVERS.isdisjoint(programs):
        return
    managed = configured(ask)
    devices = _backing_devices(spread, mounts, root)
    volumes = {volume for dev in devices if (volume := _volume(root, dev))}
    for resource in managed:
        named = any(mounts.locate(path.encode("utf-8", "surrogateescape"))[1] in devices for path in resource.devices)
        if resource.volumes:
            named |= any(f"{group}/{volume}" in resource.volumes for group, volume in volumes)
        else:
            named |= any(group in resource.volume_groups for group, _ in volumes)
        if named:
            yield ConfiguredNeed(ManagerKind.PACEMAKER, from_bytes(resource.id.encode("utf-8", "surrogateescape")))


def _backing_devices(spread: ExpandedSubject, mounts: NamespaceMounts, root: Path) -> frozenset[DevNum]:
    """The devices of the subject, and those that its filesystems lie on."""
    found = set(spread.devices)
    for mount in mounts.all:
        if mount.dev in spread.filesystems:
            found.update(devices_of(root, mount))
    return frozenset(found)


def _volume(root: Path, dev: DevNum) -> tuple[str, str] | None:
    """Group and name of a logical volume, None for any other device."""
    try:
        directory = device_dir(root, dev)
        names = lvm_names(read_text(directory / "dm/name") or "") if directory else None
    except Unreadable:
        return None
    return names[:2] if names else None
