# SPDX-License-Identifier: GPL-2.0-or-later
"""Gathers the facts for the note of the lines from files and systemd, writes it, and has systemd heed it."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from enforcer.boot.fstab import note
from enforcer.boot.fstab.boot import Boot
from enforcer.boot.fstab.note import LOCAL, MANAGED, Note
from enforcer.boot.fstab.tables import Bond, Line, dependents
from enforcer.daemon.boot_hold import services
from enforcer.daemon.boot_hold.notes import Policies
from enforcer.daemon.boot_hold.services import Services
from enforcer.linux.distribution import text_of
from enforcer.linux.files import atomic_file
from enforcer.linux.systemd import Systemd
from enforcer.policy import parse
from enforcer.policy.rules import Policy
from enforcer.umount.users.mount_users import owners_by_target
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_SYSTEMD_S = 90.0
_SCAN_EVERY_S = 30.0  # a scan reads the open files of all processes


class NoteFile:
    """``places``: those of the policy. ``connect(limit_s)`` reaches systemd. Not for the loop; raises OSError."""

    def __init__(
        self, root: Path, places: Sequence[str], connect: Callable[[float], Systemd], *, pacemaker: bool
    ) -> None:
        self._root, self._places, self._connect = root, places, connect
        self._pacemaker = pacemaker
        self._next: tuple[dict[str, str], tuple[Policy, ...]] = ({}, ())
        self._scanned: tuple[float, Sequence[Line], Services] | None = None
        self._reload_is_due = False

    def read(self) -> Note:
        return note.read(self._root) or Note(refuses=False)

    def policies(self, in_force: Policy) -> Policies:
        """Add the policy that the next start would read, because an edit may be followed by a reboot and no reload."""
        if (digests := note.digests(self._places)) != self._next[0]:
            self._next = digests, ()
            with contextlib.suppress(EnforcerError):  # the next daemon would start with the one in force
                self._next = digests, (parse.load(self._places),)
        return Policies((in_force, *(each for each in self._next[1] if each.digest != in_force.digest)), digests)

    def services(self, boot: Boot, *, anew: bool) -> Services:
        """Look at the running services, unless that was done a moment ago. Without systemd, the last result stays."""
        last = self._scanned
        if last and not anew and last[1] == boot.lines and time.monotonic() < last[0] + _SCAN_EVERY_S:
            return last[2]
        if not self._has_systemd():
            return self.last_services(boot)
        try:
            lines = dependents((x for x in boot.lines if x.disk and not boot.troubles.get(x)), boot.lines, Bond.FOLLOWS)
            owners = owners_by_target({line.target for line in lines}, self._root / "proc") if lines else {}
            with contextlib.closing(self._connect(_SYSTEMD_S)) as systemd:
                found = services.find(
                    self._root, [*lines], owners, systemd, self.read()._replace(pacemaker=self._pacemaker)
                )
        except OSError as error:
            log.warning("cannot find out which services use the lines of fstab: %s", error)
            return self.last_services(boot)
        self._scanned = time.monotonic(), boot.lines, found
        return found

    def last_services(self, boot: Boot) -> Services:
        before, targets = self.read(), {line.target for line in boot.lines}
        early = {target: unit for target, unit in before.used_early.items() if target in targets}
        needed = {path: who for path, who in before.needed.items() if path in targets and who != early.get(path)}
        return Services(needed, {target: units for target, units in before.users.items() if target in targets}, early)

    def write(self, made: Note) -> None:
        """Replace the note if it differs. A node without the generator gets none, so no command relies on it."""
        if not note.has_generator(self._root):
            self.remove()
        elif made.text() != text_of(self._root / note.FILE):
            before = self.read()
            atomic_file.write(self._root / note.FILE, made.text(), mode=0o644, durable=True)
            self._reload_is_due |= made.refuses and _is_stricter(made, before)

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


def _is_stricter(made: Note, before: Note) -> bool:
    """A line that the old note does not know has waited already, but not as one of Pacemaker."""
    leased = {disk: need for disk, need in made.disks.items() if need != LOCAL}
    if not before.refuses:
        return bool(leased)
    is_new = (
        before.disks.get(disk) == LOCAL or need == MANAGED != before.disks.get(disk) for disk, need in leased.items()
    )
    return any(is_new) or bool(made.units.keys() - before.units.keys())
