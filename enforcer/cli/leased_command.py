# SPDX-License-Identifier: GPL-2.0-or-later
"""Run a command as long as this node holds a lease, and not a moment longer.

The command enters its control group before it does anything. If the group is gone by then, so is the lease. enforcerd
kills the group and releases the lease as soon as this process has ended, in whatever way. enforcer-revoker kills the
group if the node loses its session.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from enforcer.frontend.advice import read_hint
from enforcer.frontend.control_client import ControlClient
from enforcer.node import cgroups
from enforcer.util.errors import EnforcerError, Exit, LeaseLost, LeaseTaken, NotRunning, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import number, text

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
EXTRA_TIMEOUT_S = 60.0  # beyond the time that the holder is waited for; a command has a while to end
RETRY_DELAY_S = 1.0
RELEASE_TIMEOUT_S = 20.0
GRACE_S = 10.0  # between SIGTERM and SIGKILL
_ROOT_HINT = "run it as root; in a unit with User= or DynamicUser=, write ExecStart=+ before the command"


def acquire_lease(socket: Path, request: Mapping[str, object], wait_s: float) -> Mapping[str, object]:
    """Send ``lease-acquire`` and return the answer, retrying within the wait if the daemon restarts.

    Raises EnforcerError. For a lost race that is LeaseTaken, if the request has ``tell_taken``.
    """
    end_s = time.monotonic() + wait_s
    while True:
        left_s = max(0.0, end_s - time.monotonic())
        try:
            answer = ControlClient(socket, timeout=left_s + EXTRA_TIMEOUT_S).ask(
                "lease-acquire", {**request, "wait": left_s}
            )
        except NotRunning:
            if time.monotonic() + RETRY_DELAY_S > end_s:
                raise
        except EnforcerError as error:
            if error.exit_code is Exit.NO_PERMISSION:
                error.hint = _ROOT_HINT
            raise
        else:
            if taken := text(answer, "taken", 1024):
                raise LeaseTaken(taken, hint=read_hint(answer))
            return answer
        time.sleep(RETRY_DELAY_S)


class LeasedCommand:
    """One run of a command under a named lease."""

    def __init__(self, socket: Path, name: str, command: Sequence[str]) -> None:
        self._socket, self._name, self._command = socket, name, command
        self._token, self._group = 0, Path()
        # what is ignored stays so, as under nohup(1); while it is blocked, the kernel would keep it for us
        self._stop_signals = {number for number in STOP_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN}

    def run(self, wait_s: float, extra_fields: Mapping[str, object] | None = None) -> int:
        """Run the command, and return its exit status, or 128 + N after signal N.

        ``extra_fields`` go into the request for the lease. Raises EnforcerError.
        """
        program = self._command[0]  # it is published to all nodes, and an argument may be a password
        cgroups.check_writable()  # now, and not at a takeover after days of waiting
        granted = acquire_lease(
            self._socket, {"name": self._name, "command": program or "?", **(extra_fields or {})}, wait_s
        )
        self._token, self._group = number(granted, "token"), cgroups.as_seen_here(Path(text(granted, "group")))
        if not self._group.parent.is_dir():  # enforcerd releases the lease when this process has ended
            hint = "in a unit, look at InaccessiblePaths=, TemporaryFileSystem= and RootDirectory="
            raise EnforcerError("the control groups are hidden here, so the command cannot enter its own", hint=hint)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # whoever started us may ignore it, and then none comes
        before = signal.pthread_sigmask(signal.SIG_BLOCK, self._stop_signals | {signal.SIGCHLD})
        try:
            status = self._wait_for_exit(self._start(before))
        finally:
            lost = cgroups.is_lost(self._group)
            self._kill_remaining()
            if not lost:  # or the store is out of reach, and the news must not wait for it
                self._release()
        if lost:
            raise LeaseLost(
                f"the lease {for_terminal(self._name)} was lost, so the command was killed",
                hint="journalctl -u enforcer-keeper -u enforcerd says why",
            )
        return status

    def _start(self, signals: set[int | signal.Signals]) -> subprocess.Popen[bytes]:
        def enter() -> None:
            cgroups.enter(self._group)
            signal.pthread_sigmask(signal.SIG_SETMASK, signals)

        environment = {**os.environ, "ENFORCER_LEASE": self._name, "ENFORCER_TOKEN": str(self._token)}
        try:
            return subprocess.Popen(self._command, env=environment, preexec_fn=enter)
        except OSError as error:
            message = f"{for_terminal(self._command[0])} cannot be started: {error.strerror}"
            raise UsageError(message, hint="enforcer lease run NAME -- COMMAND ARGUMENTS") from None
        except subprocess.SubprocessError:
            hint = "try again; does this program run in a container?"
            raise LeaseLost("the command could not enter its control group", hint=hint) from None

    def _wait_for_exit(self, child: subprocess.Popen[bytes]) -> int:
        """Wait until the command exits, or this process gets a stop signal.

        After such a signal the command has to end, too.
        """
        while (status := child.poll()) is None:
            number = signal.sigwait(self._stop_signals | {signal.SIGCHLD})
            if number != signal.SIGCHLD:
                return 128 + number
        return status if status >= 0 else 128 - status

    def _kill_remaining(self) -> None:
        """Stop all processes that are left in the control group.

        They get SIGTERM, and SIGKILL after a while or on another stop signal.
        """
        cgroups.terminate(self._group)
        until_s = time.monotonic() + GRACE_S
        while not cgroups.is_empty(self._group):
            if time.monotonic() > until_s or signal.sigpending() & self._stop_signals:
                cgroups.kill(self._group)
            time.sleep(cgroups.POLL_S)

    def _release(self) -> None:
        """Release the lease. If that fails, enforcerd does it after this process has ended."""
        try:
            ControlClient(self._socket, timeout=RELEASE_TIMEOUT_S).ask(
                "lease-release", {"name": self._name, "token": self._token}
            )
        except EnforcerError as error:
            if not cgroups.is_lost(self._group):
                sys.stderr.write(f"enforcer: enforcerd releases the lease later: {for_terminal(str(error), 2048)}\n")
