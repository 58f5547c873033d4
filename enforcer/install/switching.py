# SPDX-License-Identifier: GPL-2.0-or-later
"""Switches the gate off until the next boot, and on again. Neither needs the store or a daemon."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from enforcer.boot.generator.ungated import _is_alone
from enforcer.boot.hold import udev
from enforcer.daemon.base import lock
from enforcer.daemon.offline import detaching, promised
from enforcer.frontend import command_log
from enforcer.install import seal
from enforcer.install.pair.services import Runner
from enforcer.linux.files import reserve, tmpfs
from enforcer.linux.switch import OFF
from enforcer.model.default_paths import DETACHED
from enforcer.model.findings import format_names
from enforcer.node.no_gate import DISARMED
from enforcer.node.removals import read_removals
from enforcer.node.run_files import read_heartbeat, withdraw_promises
from enforcer.settings import Settings
from enforcer.storage.disk_access import DiskAccess
from enforcer.util.errors import EnforcerError

BOOT_WITHOUT_GATE = "boot with enforcer=off on the kernel command line"
_COMMAND = "enforcer off"
_BARS = "run/systemd/generator.early/*.d/60-enforcer-barred.conf"
_LAST_BAR = "enforcer-zfs-import@.service"
_SETTLE_S = 30.0  # only an fsck or an import that has its lease takes longer
_FREE_BYTES, _FREE_INODES = 32 << 20, 8192  # systemd refuses a reload below 16 MiB, and its generators need more


class GateSwitch:
    """Switches the gate off and on.

    ``runner`` is None without systemd. Methods raise EnforcerError, OSError.
    """

    def __init__(self, chosen: Settings, disks: DiskAccess, runner: Runner | None) -> None:
        self._chosen, self._disks, self._runner = chosen, disks, runner
        self._run_dir, self._mark = Path(chosen.paths.run_dir), disks.root / OFF

    def cut_disks(self) -> list[str]:
        beat = read_heartbeat(self._run_dir)
        return sorted({*(beat.cut if beat else ()), *(each.name for each in read_removals(self._run_dir))})

    def check_unused(self) -> Sequence[str]:
        """Return the disks whose leases promise self-fencing. Raises if one is in use, because peers rely on that."""
        try:
            found = promised.scan(self._chosen, self._disks)
        except ValueError as error:
            raise EnforcerError(f"cannot read what the leases promise: {error}", hint=BOOT_WITHOUT_GATE) from None
        if found.uses:
            cut = self.cut_disks()
            first = (
                f"this node has cut off {format_names(cut)} already, so" if cut else "end that use, and try again; or"
            )
            message = f"the gate stays on, because a lease in use promises self-fencing: {format_names(found.uses)}"
            raise EnforcerError(message, hint=f"{first} {BOOT_WITHOUT_GATE}")
        return found.disks

    def off(self) -> Iterator[str]:
        """Switch the gate off, and yield messages for the administrator.

        If it fails before the gate is unloaded, all is as before.
        """
        yield from self._make_space()
        with contextlib.ExitStack() as undo:
            if not self._mark.exists():
                was_running = self._systemctl("is-active", "enforcerd", check=False) in ("active", "activating")
                undo.callback(self._undo_off, start=was_running)
            self._mark.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
            reserve.touch(self._mark)
            self._stop_units()
            with lock.held(self._run_dir):
                armed = self.check_unused()  # a use may begin until the daemon has ended
                reserve.touch(self._run_dir / DISARMED)  # first, or the keeper would miss the gate and stop feeding
                withdraw_promises(self._run_dir)
                undo.pop_all()
                was_loaded = detaching.unload(self._chosen, _COMMAND)
                if was_loaded:
                    unrecorded = detaching.record_detach(self._chosen, _COMMAND)
                else:
                    unrecorded = command_log.record(self._chosen, "off", "the gate stays off until enforcer on")
                yield from seal.clear_all(self._disks.root)
                if udev.is_running(self._disks.root):
                    udev.release(self._disks.root)
                yield from filter(None, [unrecorded])
                if armed:
                    yield (
                        "disarmed, so other nodes can take them once this node has no session: "
                        f"{format_names(armed, 50)}"
                    )
                yield from detaching.clean_up(self._chosen)

    def on(self) -> Iterator[str]:
        """Switch the gate on, and yield messages for the administrator."""
        yield from self._make_space()
        if self._mark.exists() or (self._run_dir / DETACHED).exists():
            yield from filter(None, [command_log.record(self._chosen, "on", "enforcer on starts the daemon")])
            yield "keep other nodes from what you have mounted meanwhile, until enforcer who shows it as held here"
        self._mark.unlink(missing_ok=True)
        (self._run_dir / DETACHED).unlink(missing_ok=True)
        try:
            self._systemctl("daemon-reload")
            self._systemctl("reset-failed", "enforcerd", check=False)
            self._systemctl("start", "enforcerd")
        finally:
            if not Path(self._chosen.paths.bpffs).exists() and self._run_dir.exists():
                reserve.touch(self._run_dir / DETACHED)  # a keeper that starts later must know it too

    def _make_space(self) -> Iterator[str]:
        """Enlarge a full /run.

        It stays so, because the daemon's next start needs the space too.
        """
        for top in dict.fromkeys((self._disks.root / "run", self._run_dir.parent, self._run_dir)):
            try:
                if options := tmpfs.ensure_free_space(top, _FREE_BYTES, _FREE_INODES):
                    yield f"{top} had too little room, so it has {options} until the next boot"
            except OSError as error:
                yield f"{top} cannot be enlarged: {error.strerror}"

    def _stop_units(self) -> None:
        if self._runner is None:
            return
        failed, output = self._runner(("systemctl", "daemon-reload"))  # the generator bars the lines
        barred = {each.parent.stem for each in self._disks.root.glob(_BARS)}
        if (failed or _LAST_BAR not in barred) and not _is_alone(self._disks.root / "etc"):
            message = f"the gate stays on, because systemd has barred no line: {output or 'its generator has failed'}"
            hint = "to unload it without barring or disarming anything: systemctl stop enforcerd && enforcerd --detach"
            raise EnforcerError(message, hint=hint)
        if waiting := self._start_jobs(barred, "waiting"):
            self._systemctl("cancel", *waiting, check=False)  # the end of one job may end the next
        # An ordinary stop would spread to each mount that requires the daemon.
        self._systemctl("stop", "--job-mode=ignore-dependencies", "enforcerd")
        end_s = time.monotonic() + _SETTLE_S
        while self._start_jobs(barred, "running") and time.monotonic() < end_s:  # these must still meet the gate
            time.sleep(0.5)

    def _start_jobs(self, units: set[str], state: str) -> list[str]:
        jobs = self._systemctl("list-jobs", "--no-legend", "--full")
        found = re.findall(rf"^ *(\d+) +(\S+) +start +{state}", jobs, re.MULTILINE)
        return [job for job, unit in found if unit in units or re.sub(r"@.*\.", "@.", unit) in units]

    def _undo_off(self, *, start: bool) -> None:
        self._mark.unlink(missing_ok=True)
        (self._run_dir / DISARMED).unlink(missing_ok=True)
        self._systemctl("daemon-reload", check=False)
        if start:
            self._systemctl("start", "--no-block", "enforcerd", check=False)

    def _systemctl(self, *words: str, check: bool = True) -> str:
        code, output = self._runner(("systemctl", *words)) if self._runner else (0, "")
        if code and check:
            raise EnforcerError(f"systemctl {' '.join(words)} has failed: {output}", hint="journalctl -b -n 30")
        return output
