# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the lines and units that use a disk at boot before the lease store answers."""

from __future__ import annotations

import contextlib
import glob
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from enforcer.boot.fstab import essential, note, tables
from enforcer.boot.fstab.boot import NextBoot, is_set
from enforcer.boot.fstab.links import LinkResolver
from enforcer.boot.fstab.note import LEASED, LOCAL, MANAGED, BootNote
from enforcer.boot.fstab.tables import BootLine, Dependency
from enforcer.model.disks.resource import Device
from enforcer.model.findings import Finding, finding
from enforcer.policy.checks import spellings
from enforcer.policy.engine import DeviceGuard
from enforcer.policy.rules import Policy
from enforcer.settings import Settings, StoreKind, ViewKind
from enforcer.storage import nodes

Counts = Callable[[Device, BootLine], bool]
_AFTER_PACEMAKER = frozenset(f"x-systemd.{order}=pacemaker.service" for order in ("after", "requires", "wants"))


@dataclass(frozen=True, slots=True)
class EarlyUse:
    """A use at boot that does not wait."""

    line: BootLine
    place: str  # file and line, or the file of a unit
    device: Device
    is_needed: bool  # a target requires it
    fails_with: str  # the place of a line that requires it, and without which the boot stops; else ""
    manual_remedy: str  # the remedy if the option would not help; else ""
    fault: str

    @property
    def target(self) -> str:
        return _target(self.line)

    @property
    def remedy(self) -> str:
        return self.manual_remedy or f"run enforcer setup --fstab, or add the option {tables.OPTION} to {self.place}"

    def finding(self) -> Finding:
        message = (
            f"{self.fault}: the next boot may {'end in emergency mode' if self.fails_with else 'go on without it'}"
        )
        return finding("boot-fails" if self.fails_with else "boot-unmounted", self.target, message, self.remedy)


def needs_lease(policy: Policy, guarding: DeviceGuard, line: BootLine) -> bool:
    """Return True if a line is refused without a lease.

    The default "unknown" is a transient state of a device.
    """
    rule = policy.rule(guarding.rule)
    if rule is not None and rule.read_beside_writer and is_set(line, "ro", "rw") and not line.checked:
        return False
    return guarding.guarded and not guarding.audit and guarding.default != "unknown"


@dataclass(frozen=True, slots=True)
class SiteSettings:
    """The facts of a node's settings that decide whether an early use is refused."""

    local_store: bool = False
    pacemaker: bool = False

    @classmethod
    def from_settings(cls, settings: Settings) -> SiteSettings:
        return cls(settings.store.kind is StoreKind.SQLITE, settings.cluster.view is ViewKind.PACEMAKER)


def early_uses(
    root: Path,
    site: SiteSettings,
    devices: Sequence[Device],
    counts: Counts,
    resolve: Callable[[str], str] | None = None,
    *,
    starts_daemon: bool = False,
) -> list[EarlyUse]:
    """List the early uses that count. Raises OSError.

    Without ``resolve``, no mounted filesystem is touched. ``starts_daemon``: there will be a note before the next boot.
    """
    if site.local_store and not site.pacemaker:
        return []  # the daemon grants these leases by itself, as soon as it runs
    finder, boot = DeviceFinder(root, devices), read_boot(root, None, resolve)
    leased = {x.disk for x in boot.lines if x.disk and (device := finder.find(x.disk)) and counts(device, x)}
    if not leased:
        return []
    if note.has_generator(root) and ((before := note.read(root)) or starts_daemon):
        boot = read_boot(root, next_note(root, boot, site, leased, before), resolve)
    disks = {line: device for line in boot.lines if line.disk and (device := finder.find(line.disk))}
    return _early_leased_uses(
        boot, site, disks, {line: device for line, device in disks.items() if counts(device, line)}
    )


def next_note(
    root: Path, boot: NextBoot, site: SiteSettings, leased: Collection[str], before: BootNote | None
) -> BootNote:
    """Predict the note that the daemon writes before a policy takes effect under which these disks need a lease."""
    before = before or BootNote({line.disk: LOCAL for line in boot.lines if line.disk})
    disks = {**before.disks, **{disk: LEASED for disk in leased if before.disks.get(disk) != MANAGED}}
    needed = {**before.needed, **needed_by_files(root, boot)}
    return before._replace(disks=disks, needed=needed, refuses=True, pacemaker=site.pacemaker)


def needed_by_files(root: Path, boot: NextBoot) -> dict[str, str]:
    """Return the paths that must not wait according to the node's files, each with its user."""
    data = essential.data_paths(kubelet=essential.has_kubelet(root))
    within = {
        line.target: owner for line in boot.lines for path, owner in data.items() if tables.is_below(line.target, path)
    }
    return {**data, **within, **{line.target: boot.place(user) for line, (user, _) in boot.needed_early.items()}}


def read_boot(root: Path, noted: BootNote | None, resolve: Callable[[str], str] | None = None) -> NextBoot:
    """Read the lines and units. Without ``resolve``, no mounted filesystem is touched. Raises OSError."""
    return NextBoot(root, resolve or LinkResolver(root).resolve, noted)


def _early_leased_uses(
    boot: NextBoot, site: SiteSettings, disks: dict[BootLine, Device], counted: dict[BootLine, Device]
) -> list[EarlyUse]:
    absent = dict.fromkeys(line for line in boot.lines if line.disk and line not in disks)
    # A line with the option waits for the store only if its own disk may need a lease.
    first = [line for line in boot.gated if line in counted or line in absent]
    if site.pacemaker:  # and it waits for Pacemaker only on a node with a note
        after = (x for x in boot.lines if _AFTER_PACEMAKER.intersection(x.options) and x not in boot.vital)
        first = [*after, *(first if boot.note else ())]
    waiting = boot.with_followers(first)
    known = tables.dependents((line for line in boot.lines if line.unlocks), boot.lines, Dependency.REQUIRES)
    unplaced = next((x for x in absent if x in boot.vital and x not in known and x.target != "/"), None)
    return [
        _too_late(boot, line, device) if line in waiting else _too_early(boot, line, device, site, unplaced)
        for line, device in counted.items()
        if (line not in waiting or line in boot.needed_early) and boot.starter(line)
    ]


def unreadable_finding(error: OSError) -> Finding:
    """Make the finding for a file that cannot be read, so that it does not pass for a good boot."""
    message = f"cannot check the next boot: {error.filename}: {error.strerror}"
    return finding(
        "boot-unmounted", str(error.filename), message, "make that file readable, or run the command as root"
    )


def _too_late(boot: NextBoot, line: BootLine, device: Device) -> EarlyUse:
    user, change = boot.needed_early[line]
    place = boot.place(user)
    fault = f"{place} uses {line.target} without waiting for {boot.place(line)}"
    return EarlyUse(line, place, device, user in boot.needed, place * (user in boot.vital), f"{place}: {change}", fault)


def _too_early(
    boot: NextBoot, line: BootLine, device: Device, site: SiteSettings, unplaced: BootLine | None
) -> EarlyUse:
    """Describe a line that does not wait.

    ``unplaced`` is a line whose disk is absent, and may lie on an encrypted one.
    """
    place = boot.place(line)
    fails_with = boot.place(boot.vital[line]) if line in boot.vital else ""
    fault = f"{place} uses {_target(line)} without waiting for {'Pacemaker' if site.pacemaker else 'the lease store'}"
    fault += f", and {fails_with} requires it" if fails_with not in ("", place) else ""
    remedy = manual_remedy(boot, line, site)
    if line.unlocks and unplaced and not remedy:
        remedy = f"add the option {tables.OPTION} to {place}, and to {boot.place(unplaced)} if that disk lies on it"
    return EarlyUse(line, place, device, line in boot.needed, fails_with, remedy, fault)


def _target(line: BootLine) -> str:
    return line.source if line.fstype == "swap" else line.target


def manual_remedy(boot: NextBoot, line: BootLine, site: SiteSettings) -> str:
    """Give the remedy for a line that does not wait, or "" if the option would do."""
    place, starter = boot.place(line), boot.starter(line) or line
    leave_out = ("disable {}" if boot.is_unit(starter) else "give {} the option noauto").format(boot.place(starter))
    if boot.is_unit(line) and line.fstype == "swap":
        return f"swap cannot wait, so {leave_out}"
    if why := boot.problems.get(line):
        return f"{place} cannot wait, because {why}, so change that or {leave_out}"
    if site.pacemaker:
        return f"{leave_out}, and let a resource of Pacemaker start it"
    if boot.is_unit(line):
        return f"replace {place} by a line of /etc/fstab"
    if line in boot.needed_early:
        user, change = boot.needed_early[line]
        return f"{boot.place(user)} needs {place} before the network, so {change}"
    if why := boot.obstacles.get(line):
        return f"{place} must not wait, because {why}, so give its disk a rule in mode off, or move that data"
    return ""


class DeviceFinder:
    """Finds devices by their paths, in constant time for each."""

    def __init__(self, root: Path, devices: Sequence[Device]) -> None:
        self._root = root
        self._by_number = {device.dev: device for device in devices}

    def find(self, path: str) -> Device | None:
        with contextlib.suppress(OSError, ValueError):
            if number := nodes.number_of((self._root / path.lstrip("/")).stat()):
                return self._by_number.get(number)
        names = spellings.interpret_mask(glob.escape(path)).surely  # udev may not have made the link yet
        return next(filter(None, map(self._by_name.get, names)), None)

    @cached_property
    def _by_name(self) -> dict[str, Device]:
        """The devices by their aliases.

        A partition or volume also has the names of its LUN, so the LUN takes precedence.
        """
        ordered = sorted(self._by_number.values(), key=lambda x: -max((len(r.path) for r in x.resources), default=0))
        return {alias: device for device in ordered for alias in device.aliases}
