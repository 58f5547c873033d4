# SPDX-License-Identifier: GPL-2.0-or-later
"""Waits until a line of fstab can be mounted: its steps are done, and the lease store answers if it is needed."""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections.abc import Callable, Mapping, Sequence

from enforcer.boot.fstab.tables import BootLine, with_dependents
from enforcer.boot.systemd import BootSystemd
from enforcer.cli.commands.mount import prepare
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, NotRunning
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import text

POLL_S = 2.0
BOOT_TIMEOUT_S = 300.0
RETRY_S = 20.0
RETRY_TIMEOUT_S = 900.0


class BootWait:
    """Reports what a line or pool waits for, and limits how long the boot waits with it."""

    def __init__(self, name: str, outcome: str, systemd: BootSystemd, output: Output, *, holds_target: bool) -> None:
        """Set up the wait.

        ``outcome`` is a word such as "mounted". ``holds_target`` means that remote-fs.target waits for it.
        """
        self._name = name
        self._outcome = outcome
        self._systemd = systemd
        self._output = output
        self._holds_target = holds_target
        self._reported = ""
        self._waits_since: float | None = None

    def pause(self, why: str) -> None:
        """Report once what is missing, and sleep.

        Let the boot go on if it has waited long enough.
        """
        self._report(why)
        if self._waits_since is None:
            self._waits_since = time.monotonic()
        if time.monotonic() - self._waits_since >= BOOT_TIMEOUT_S:
            self._let_boot_go_on()
        time.sleep(POLL_S)

    def with_retries(self, attempt: Callable[[], object], undo: Callable[[], None] = lambda: None) -> None:
        """Make an attempt, and repeat it during a boot.

        After a power cut, the SAN may come late. Raises EnforcerError.
        """
        end = math.inf
        while True:
            try:
                attempt()
                return
            except EnforcerError as error:
                end = min(end, time.monotonic() + RETRY_TIMEOUT_S)
                if isinstance(error, NotRunning) or time.monotonic() >= end or not self._systemd.is_booting():
                    raise
                undo()
                self._report(f"another try: {error}")
            self._let_boot_go_on()  # at once, because the attempt may never succeed
            time.sleep(RETRY_S)

    def _report(self, why: str) -> None:
        if why != self._reported:
            self._output.line(f"{self._name} waits for {why}")
            self._reported = why

    def _let_boot_go_on(self) -> None:
        if self._waits_since != math.inf:
            self._waits_since = math.inf
            if self._systemd.let_boot_go_on(holds_target=self._holds_target):
                later = f"which is {self._outcome} as soon as it can be"
                self._output.line(f"the boot goes on without {self._name}, {later}")


class LineWaiter:
    """Polls the daemon until one line can be mounted.

    After ``BOOT_TIMEOUT_S`` without daemon or store, the boot goes on without the line.
    """

    def __init__(
        self,
        line: BootLine,
        lines: Sequence[BootLine],
        client: ControlClient,
        systemd: BootSystemd,
        output: Output,
        *,
        for_manager: bool = False,
        may_be_local: bool = False,
    ) -> None:
        """Set up the wait for one line.

        ``lines`` are all of fstab. With ``for_manager``, it waits for Pacemaker too. ``may_be_local`` means that the
        line waits only because no daemon has judged it, so it goes on if no daemon comes.
        """
        self._for_manager, self._may_be_local = for_manager, may_be_local
        self.came_before_manager: bool | None = None  # by the daemon's first answer
        self.has_daemon = True
        holds_target = any("nofail" not in each.options for each in with_dependents(line, lines))
        self._client, self._systemd, self._output = client, systemd, output
        outcome = "unlocked" if line.unlocks else "mounted"
        self._wait = BootWait(for_terminal(line.target), outcome, systemd, output, holds_target=holds_target)
        self._client_id = {"client": line.client}
        fstype = "" if line.fstype == "auto" or "," in line.fstype or line.unlocks else line.fstype
        self._request = {
            **self._client_id,
            "source": line.source,
            "target": line.target,
            "fstype": fstype,
            "only": True,
        }
        self._device = line.disk
        self._has_steps = not line.unlocks  # the daemon takes back steps that no mount follows

    def until_ready(self) -> Mapping[str, object]:
        """Wait until the line is ready, and return the daemon's last outlook.

        Raises EnforcerError if a step fails, or the daemon stays down.
        """
        end_s = time.monotonic() + BOOT_TIMEOUT_S
        while True:
            try:
                if not (why := text(self.outlook(), "waits_for", 1024)):
                    self.run_steps()
                    outlook = self.outlook()  # the steps may have taken minutes
                    if not (why := text(outlook, "waits_for", 1024)):
                        return outlook
            except NotRunning as error:
                self.has_daemon = self._systemd.is_daemon_expected()
                if not self.has_daemon and self._may_be_local:
                    return {}
                if not self.has_daemon:
                    raise
                why = f"the daemon: {error}"
            # Pacemaker's start may be ordered after this line, although no daemon has seen that.
            if self._for_manager and time.monotonic() >= end_s:
                self._for_manager = self._systemd.state_in_job("pacemaker.service") != "inactive"
            self.pause(why)

    def until_ready_with_retries(self, after_failure: Callable[[], None] = lambda: None) -> None:
        """Wait as ``until_ready`` does, but repeat failed steps during a boot.

        After a power cut, the SAN may come late.
        """

        def undo() -> None:
            self.undo_steps()
            after_failure()

        self._wait.with_retries(self.until_ready, undo)

    def run_steps(self) -> None:
        """Wait for the steps of the line's rule. Raises EnforcerError."""
        # Steps that are ready would be printed again.
        if self._has_steps and text(self._client.ask("prepare", self._request), "state") != "ready":
            prepare(self._client, self._request, self._output)

    def outlook(self) -> Mapping[str, object]:
        """Ask what the mount has to wait for. Raises EnforcerError."""
        more = {"device": self._device, "pid": os.getpid(), "manager": self._for_manager}
        answer = self._client.ask("prepare-outlook", {**self._request, **more})
        if self.came_before_manager is None:
            self.came_before_manager = answer.get("before_manager") is True
        return answer

    def keep_alive(self) -> None:
        """Repeat the request, because the daemon undoes the steps of a client that falls silent."""
        with contextlib.suppress(EnforcerError):
            self._client.ask("prepare", self._request)

    def undo_steps(self) -> None:
        """Let the daemon undo the steps."""
        with contextlib.suppress(EnforcerError):
            self._client.ask("prepare-stop", self._client_id)

    def pause(self, why: str) -> None:
        """Report once what is missing, and sleep.

        Let the boot go on if it has waited long enough.
        """
        self._wait.pause(why)
