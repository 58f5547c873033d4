# SPDX-License-Identifier: GPL-2.0-or-later
"""Host processes that cannot outlive the lab.

``setpriv --pdeathsig KILL`` ends a process with its parent, however the parent ended. The kernel means by
"parent" the *thread* that forked (prctl(2)), so a node started from a short-lived thread would die with it:
everything is started by one thread that never ends.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from pathlib import Path
from queue import SimpleQueue

from tools.lab import pace

NICE = -10
_Job = tuple[list[str], Path, Path | None, "Future[subprocess.Popen[bytes]]"]
_jobs: SimpleQueue[_Job] = SimpleQueue()
_starter_lock = threading.Lock()
_starter: threading.Thread | None = None


def prefer(pid: int) -> None:
    """An emulated machine has times to keep, as a real one has: it gets a CPU before what else runs here.

    Where the kernel groups processes by session, only the group's own value counts against others (sched(7), "The
    autogroup feature"). An ordinary user may ask for neither.
    """
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, pid, NICE)
        Path(f"/proc/{pid}/autogroup").write_text(str(NICE))


def _serve() -> None:
    while True:
        command, log, place, future = _jobs.get()
        try:
            with log.open("ab") as output:
                process = subprocess.Popen(
                    ["setpriv", "--pdeathsig", "KILL", "--", *command],
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,  # Ctrl-C is for us: we end our children in order
                    cwd=place,
                )
                prefer(process.pid)
                future.set_result(process)
        except BaseException as error:
            future.set_exception(error)


def start(
    command: Sequence[str], log: Path, place: Path | None = None, *, watched: bool = True
) -> subprocess.Popen[bytes]:
    """Start a process, in the directory ``place``, whose output goes to ``log`` and that dies with this process.

    ``watched``: the limits of ``pace`` grow while it waits for a CPU.
    """
    global _starter
    with _starter_lock:
        if _starter is None:
            prefer(os.getpid())  # whoever drives the machines measures them, too
            _starter = threading.Thread(target=_serve, name="lab-starter", daemon=True)
            _starter.start()
    future: Future[subprocess.Popen[bytes]] = Future()
    _jobs.put((list(command), log, place, future))
    started = future.result()
    if watched:
        pace.watch(started)
    return started


def stop(process: subprocess.Popen[bytes], *, patience_s: float = 2.0) -> None:
    """End a process of ours: SIGTERM, then SIGKILL."""
    if process.poll() is None:
        process.terminate()
        try:
            process.wait(patience_s)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def tail(path: Path, lines: int = 25) -> str:
    """The last lines of a log, for an error message."""
    try:
        text = path.read_text(errors="replace")
    except FileNotFoundError:
        return ""
    return "\n".join(text.splitlines()[-lines:])
