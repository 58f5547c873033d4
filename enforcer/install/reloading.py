# SPDX-License-Identifier: GPL-2.0-or-later
"""``ExecReload`` of the units: reloads daemon or keeper, and fails if it rejects its files.

The output goes to the journal, so it quotes no private file.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from enforcer import settings
from enforcer.client import Client, ClientError
from enforcer.node.keeper_state import read_state
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, Exit
from enforcer.util.escape import for_terminal

_ANSWER_TIMEOUT_S = 50.0  # systemd waits 60 s
_SILENT_S = 5.0  # for a keeper that has written no state: it is about to, or cannot
_POLL_S = 0.05


def _run_dir(config: str | None, pid: int) -> Path:
    """Read the run directory from the settings.

    Raises SettingsErrors. The program gets its signal then, so that it logs the error as after any SIGHUP.
    """
    try:
        return Path(settings.load(config, fencing=False).paths.run_dir)
    except EnforcerError:
        os.kill(pid, signal.SIGHUP)
        raise


def _daemon(run_dir: Path, pid: int) -> None:
    try:
        Client(str(run_dir / "control.sock")).ask("policy-reload", timeout=_ANSWER_TIMEOUT_S)
    except ClientError as error:
        if isinstance(error.__cause__, TimeoutError):
            raise EnforcerError(
                f"enforcerd has not answered within {_ANSWER_TIMEOUT_S:g} s, and may still reload"
            ) from None
        if error.code != Exit.NOT_RUNNING:  # its sentence may quote a private file
            raise EnforcerError(
                "enforcerd has not accepted the files; to see why, run enforcer policy reload"
            ) from None
        os.kill(pid, signal.SIGHUP)  # run_dir may have changed in the file
        raise EnforcerError(f"enforcerd received SIGHUP, but has not confirmed the reload: {error}") from None


def _keeper(run_dir: Path, pid: int) -> None:
    asked_ns = boot_ns()
    os.kill(pid, signal.SIGHUP)
    while (state := read_state(run_dir)).pid != pid or state.reloaded_ns < asked_ns:
        waited_s = (boot_ns() - asked_ns) / 1e9
        if state.pid != pid and waited_s > _SILENT_S:
            print("the settings have no mistake, and the keeper received SIGHUP, but does not confirm reloads")
            return
        if waited_s > _ANSWER_TIMEOUT_S:
            raise EnforcerError(f"enforcer-keeper has not confirmed the reload within {_ANSWER_TIMEOUT_S:g} s")
        time.sleep(_POLL_S)
    if state.reload_error:
        raise EnforcerError(f"enforcer-keeper has not accepted the settings: {state.reload_error}")


def main(arguments: Sequence[str] | None = None) -> int:
    """Reload one program, and return the exit code."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--config")
    parser.add_argument("program", choices=("daemon", "keeper"))
    parser.add_argument("pid", type=int)
    options = parser.parse_args(arguments)
    reload = _daemon if options.program == "daemon" else _keeper
    try:
        reload(_run_dir(options.config, options.pid), options.pid)
    except (EnforcerError, OSError) as error:
        message = error.for_journal() if isinstance(error, EnforcerError) else str(error)
        for line in message.splitlines():
            print(f"the reload has failed: {for_terminal(line, 2048)}", file=sys.stderr)
        return Exit.FAILURE
    return Exit.OK


if __name__ == "__main__":
    sys.exit(main())
