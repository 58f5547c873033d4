# SPDX-License-Identifier: GPL-2.0-or-later
"""Gather the facts for the boot note from files and systemd, write it, and reload systemd."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from enforcer.boot.fstab import note
from enforcer.boot.fstab.boot import NextBoot
from enforcer.boot.fstab.note import LOCAL, MANAGED, BootNote
from enforcer.boot.fstab.tables import BootLine, Dependency, dependents
from enforcer.daemon.boot_hold import services
from enforcer.daemon.boot_hold.notes import BootPolicies
from enforcer.daemon.boot_hold.services import ServiceUsage
from enforcer.linux.distribution import read_text_or_empty
from enforcer.linux.files import atomic_file
from enforcer.linux.systemd import SystemdBus
from enforcer.policy import parse
from enforcer.policy.rules import Policy
from enforcer.umount.users.mount_users import owners_by_target
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_SYSTEMD_S = 90.0
_SCAN_EVERY_S = 30.0  # a scan reads the open files of all processes


class BootNoteFile:
    """The file that notes which fstab lines need a lease.

    ``places`` are the policy's paths. ``connect(limit_s)`` connects to systemd. The methods block, so do not call them
    on the event loop. They raise OSError.
    """

    def __init__(
        self, root: Path, places: Sequence[str], connect: Callable[[float], SystemdBus], *, pacemaker: bool
    ) -> None:
        self._root, self._places, self._connect = root, places, connect
        self._pacemaker = pacemaker
        self._next: tuple[dict[str, str], tuple[Policy, ...]] = ({}, ())
        self._scanned: tuple[float, Sequence[BootLine], ServiceUsage] | None = None
        self._reload_is_due = False

    def read(self) -> BootNote:
        return note.read(self._root) or BootNote(refuses=False)

    def policies(self, in_force: Policy) -> BootPolicies:
        """Return the policy in force, and the one that the next start would read.

        An edit may be followed by a reboot without a reload.
        """
        if (digests := note.digests(self._places)) != self._next[0]:
            self._next = digests, ()
            with contextlib.suppress(EnforcerError):  # the next daemon would start with the one in force
                self._next = digests, (parse.load(self._places),)
        return BootPolicies((in_force, *(each for each in self._next[1] if each.digest != in_force.digest)), digests)

    def services(self, boot: NextBoot, *, force: bool) -> ServiceUsage:
        """Scan the running services, unless that was just done.

        Without systemd, the last result stays.
        """
        last = self._scanned
        if last and not force and last[1] == boot.lines and time.monotonic() < last[0] + _SCAN_EVERY_S:
            return last[2]
        if not self._has_systemd():
            return self.last_services(boot)
        try:
            lines = dependents(
                (x for x in boot.lines if x.disk and not boot.problems.get(x)), boot.lines, Dependency.FOLLOWS
            )
            owners = owners_by_target({line.target for line in lines}, self._root / "proc") if lines else {}
            with contextlib.closing(self._connect(_SYSTEMD_S)) as systemd:
                found = services.find_service_usage(
                    self._root, [*lines], owners, systemd, self.read()._replace(pacemaker=self._pacemaker)
                )
        except OSError as error:
            log.warning("cannot find out which services use the lines of fstab: %s", error)
            return self.last_services(boot)
        self._scanned = time.monotonic(), boot.lines, found
        return found

    def last_services(self, boot: NextBoot) -> ServiceUsage:
        before, targets = self.read(), {line.target for line in boot.lines}
        early = {target: unit for target, unit in before.used_early.items() if target in targets}
        needed = {
            path: unit_name
            for path, unit_name in before.needed.items()
            if path in targets and unit_name != early.get(path)
        }
        return ServiceUsage(
            needed, {target: units for target, units in before.users.items() if target in targets}, early
        )

    def write(self, new_note: BootNote) -> None:
        """Replace the note if it differs. A node without the generator gets none, so no command relies on it."""
        if not note.has_generator(self._root):
            self.remove()
        elif new_note.text() != read_text_or_empty(self._root / note.FILE):
            before = self.read()
            atomic_file.write(self._root / note.FILE, new_note.text(), mode=0o644, durable=True)
            self._reload_is_due |= new_note.refuses and _is_stricter(new_note, before)

    def remove(self) -> None:
        if (self._root / note.FILE).exists():
            (self._root / note.FILE).unlink()

    def reload_systemd(self) -> None:
        """Run the generator again if more lines wait. A failover may start them before the next boot."""
        if self._reload_is_due and self._has_systemd():
            try:
                with contextlib.closing(self._connect(_SYSTEMD_S)) as systemd:
                    systemd.reload()
            except OSError as error:
                log.warning("systemd has not read the lines of fstab again; run systemctl daemon-reload: %s", error)
        self._reload_is_due = False

    def _has_systemd(self) -> bool:
        return (self._root / "run/systemd/private").exists()


def _is_stricter(new_note: BootNote, before: BootNote) -> bool:
    """Return True if the new note makes more lines wait than the old one.

    A line that the old note does not know has waited already, but not as one of Pacemaker.
    """
    leased = {disk: need for disk, need in new_note.disks.items() if need != LOCAL}
    if not before.refuses:
        return bool(leased)
    is_new = (
        before.disks.get(disk) == LOCAL or need == MANAGED != before.disks.get(disk) for disk, need in leased.items()
    )
    return any(is_new) or bool(new_note.units.keys() - before.units.keys())
