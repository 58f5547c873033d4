# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes multipathd try again after the gate has refused it a table.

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
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.linux.processes import run_async
from enforcer.linux.processes.trusted_programs import untrusted_reason
from enforcer.model.intent import Effect, Intent, Verdict

log = logging.getLogger(__name__)
PROGRAMS = ("/usr/sbin/multipathd", "/sbin/multipathd")
DUE_FILE = "multipathd-refused"  # in the run directory: the next daemon does what this one has not done
EVERY_S = 1.0
FIRST_PAUSE_S, MAX_PAUSE_S = 2.0, 300.0  # between two tries, while multipathd is refused again and again
ANSWER_S = 60.0
_KEPT_BYTES = 4096


class MultipathdRetry:
    """Runs ``multipathd reconfigure`` after a refusal, with growing pauses.

    ``notice(kind, sentence)`` writes to the audit log.
    """

    def __init__(
        self,
        run_dir: Path,
        store: StoreHealth,
        notice: Callable[[str, str], None],
        programs: Sequence[str] = PROGRAMS,
        *,
        reconfigure: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        """Set up the retries. ``reconfigure`` replaces running the program, and returns True when done."""
        self._reconfigure = reconfigure or self._run_program
        self._file, self._store, self._notice, self._programs = run_dir / DUE_FILE, store, notice, programs
        self._due = self._file.exists()
        self._pause_s, self._next_s = 0.0, 0.0
        self._refused = asyncio.Event()

    def on_verdict(self, intent: Intent, verdict: Verdict) -> None:
        """Schedule a retry if multipathd was refused.

        The kernel also reports the verdicts that it gave while no daemon ran.
        """
        if verdict.effect is Effect.REFUSE and intent.caller.comm == "multipathd":
            self.schedule()

    def schedule(self) -> None:
        """Schedule a retry, because multipathd may have been refused."""
        self._due = True
        self._refused.set()
        with contextlib.suppress(OSError):
            self._file.touch()

    def schedule_now(self) -> None:
        """Schedule a retry without a pause, because the reason for the refusals is gone."""
        self._pause_s, self._next_s = 0.0, 0.0
        self.schedule()

    async def run(self) -> None:
        """Run the scheduled retries, in an endless loop."""
        while True:
            await self.run_once()
            if not (self._due or self._pause_s):
                self._refused.clear()
                await self._refused.wait()
            await tick(EVERY_S)

    async def run_once(self) -> None:
        """Reconfigure multipathd if that is due.

        A map in use needs the store, so only the first try does without it.
        """
        now_s = time.monotonic()
        if self._store.error and self._pause_s:
            self._pause_s, self._next_s = FIRST_PAUSE_S, 0.0
        elif self._due and now_s >= self._next_s:
            self._due = False
            if not await self._reconfigure() and self._pause_s < MAX_PAUSE_S:  # one that starts later needs none
                self._due = True
            self._pause_s = min(MAX_PAUSE_S, 2 * self._pause_s or FIRST_PAUSE_S)
            self._next_s = time.monotonic() + self._pause_s
            with contextlib.suppress(OSError):
                if not self._due:
                    self._file.unlink()
        elif not self._due and now_s >= self._next_s + ANSWER_S:
            self._pause_s = 0.0

    async def _run_program(self) -> bool:
        """Run ``multipathd reconfigure``. Returns False if it is worth another try."""
        program = next((each for each in self._programs if not untrusted_reason(each)), None)
        if program is None:
            return True
        try:
            code, output = await run_async.run((program, "reconfigure"), ANSWER_S, keep=_KEPT_BYTES, with_errors=True)
        except OSError as error:  # also TimeoutError, which says nothing
            log.warning("multipathd reconfigure: %s", str(error) or "no answer")
            return False
        if code:
            log.warning("multipathd reconfigure has failed: %r", output.decode(errors="replace").strip()[:200])
            return False
        self._notice("multipathd", "multipathd may have been refused a table, and was told to reconfigure")
        return True
