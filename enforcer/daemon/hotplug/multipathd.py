# SPDX-License-Identifier: GPL-2.0-or-later
"""Has multipathd try again after the gate has refused it a table.

multipathd tries a table a few times, and then gives up its map: new paths stay orphans, and nobody reinstates the old
ones (ev_add_path and ev_remove_path in multipathd/main.c). ``multipathd reconfigure`` mends all of that.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.leases.store_state import StoreState
from enforcer.linux.processes import run_async
from enforcer.linux.processes.trusted_programs import untrusted
from enforcer.model.intent import Effect, Intent, Verdict

log = logging.getLogger(__name__)
PROGRAMS = ("/usr/sbin/multipathd", "/sbin/multipathd")
DUE = "multipathd-refused"  # in the run directory: the next daemon does what this one has not done
EVERY_S = 1.0
FIRST_PAUSE_S, LONGEST_PAUSE_S = 2.0, 300.0  # between two tries, while multipathd is refused again and again
ANSWER_S = 60.0
_KEPT_BYTES = 4096


class Multipathd:
    """``notice(kind, sentence)`` writes to the audit log."""

    def __init__(
        self,
        run_dir: Path,
        store: StoreState,
        notice: Callable[[str, str], None],
        programs: Sequence[str] = PROGRAMS,
        *,
        reconfigure: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        """``reconfigure`` stands for the run of a program, and tells whether that is done."""
        self._reconfigure = reconfigure or self._run_program
        self._file, self._store, self._notice, self._programs = run_dir / DUE, store, notice, programs
        self._due = self._file.exists()
        self._pause_s, self._next_s = 0.0, 0.0
        self._refused = asyncio.Event()

    def hear(self, intent: Intent, verdict: Verdict) -> None:
        """Hear of a verdict. The kernel tells of those that it gave while no daemon ran."""
        if verdict.effect is Effect.REFUSE and intent.caller.comm == "multipathd":
            self.may_be_refused()

    def may_be_refused(self) -> None:
        """Have it try again soon."""
        self._due = True
        self._refused.set()
        with contextlib.suppress(OSError):
            self._file.touch()

    def at_once(self) -> None:
        """Have it try again without a pause, because the reason for its refusals is gone."""
        self._pause_s, self._next_s = 0.0, 0.0
        self.may_be_refused()

    async def run(self) -> None:
        """For ever."""
        while True:
            await self.once()
            if not (self._due or self._pause_s):
                self._refused.clear()
                await self._refused.wait()
            await tick(EVERY_S)

    async def once(self) -> None:
        """Tell multipathd, if it is time. A map in use needs the store, so only the first try does without it."""
        now_s = time.monotonic()
        if self._store.trouble and self._pause_s:
            self._pause_s, self._next_s = FIRST_PAUSE_S, 0.0
        elif self._due and now_s >= self._next_s:
            self._due = False
            if not await self._reconfigure() and self._pause_s < LONGEST_PAUSE_S:  # one that starts later needs none
                self._due = True
            self._pause_s = min(LONGEST_PAUSE_S, 2 * self._pause_s or FIRST_PAUSE_S)
            self._next_s = time.monotonic() + self._pause_s
            with contextlib.suppress(OSError):
                if not self._due:
                    self._file.unlink()
        elif not self._due and now_s >= self._next_s + ANSWER_S:
            self._pause_s = 0.0

    async def _run_program(self) -> bool:
        """Returns False if it is worth another try."""
        program = next((each for each in self._programs if not untrusted(each)), None)
        if program is None:
            return True
        try:
            code, said = await run_async.run((program, "reconfigure"), ANSWER_S, keep=_KEPT_BYTES, with_errors=True)
        except OSError as error:  # also TimeoutError, which says nothing
            log.warning("multipathd reconfigure: %s", str(error) or "no answer")
            return False
        if code:
            log.warning("multipathd reconfigure has failed: %r", said.decode(errors="replace").strip()[:200])
            return False
        self._notice("multipathd", "multipathd may have been refused a table, and was told to reconfigure")
        return True
