# SPDX-License-Identifier: GPL-2.0-or-later
"""Run the daemon with its signal handlers: SIGTERM and SIGINT stop it, SIGHUP reloads."""

from __future__ import annotations

import asyncio
import functools
import logging
import os
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

from enforcer.daemon.base.notify import notify
from enforcer.daemon.judging.gate import open_gate
from enforcer.daemon.service import Service
from enforcer.daemon.wiring.core import StartOptions
from enforcer.linux.activity import ActivityMonitor
from enforcer.linux.processes import hangup
from enforcer.linux.processes.mlock import lock_memory
from enforcer.settings import Settings

log = logging.getLogger(__name__)
HUNG_S = 30.0  # a slow loop gets twice as long, which is within the 90 s that systemd gives a mount


async def serve(
    settings: Settings,
    *,
    pinned: bool,
    audit_only: bool,
    ready: Callable[[], None] = lambda: None,
    policy_given: bool = False,
) -> None:
    """Serve until a signal stops the daemon. Raises EnforcerError if it cannot start."""

    def on_ready() -> None:
        ready()
        feed_watchdog(max(HUNG_S, 2 * settings.keeper.progress_timeout_s))
        loop.run_in_executor(None, functools.partial(lock_memory, log, as_used=True))  # it may wait for the disk

    gate = open_gate(
        Path(settings.paths.bpffs) if pinned else None, Path(settings.paths.run_dir), protect=settings.daemon.protect
    )
    service = Service(
        StartOptions(settings, pinned=pinned, audit_only=audit_only, policy_given=policy_given), gate, on_ready
    )
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, service.stop)
    loop.add_signal_handler(signal.SIGHUP, service.reload)
    if hangup.was_received():
        service.reload()
    await service.run()


def feed_watchdog(limit_s: float) -> None:
    """Have systemd end this daemon if its loop stands still. Early in a boot there is no keeper yet to do that.

    A thread feeds the watchdog for a loop that is only slow, for one more ``limit_s`` at most.
    """
    if "NOTIFY_SOCKET" not in os.environ:
        return
    loop = asyncio.get_running_loop()
    interval_s = limit_s / 6
    fed_s = time.monotonic()

    def feed() -> None:
        nonlocal fed_s
        fed_s = time.monotonic()
        notify("WATCHDOG=1")
        loop.call_later(interval_s, feed)

    def feed_from_thread() -> None:
        activity = ActivityMonitor(os.getpid())
        while not loop.is_closed():
            time.sleep(interval_s)
            if not 2 * interval_s < time.monotonic() - fed_s < limit_s + interval_s:
                activity = ActivityMonitor(os.getpid())  # what the loop did before it was late does not count
            elif activity.has_progressed():
                notify("WATCHDOG=1")

    notify(f"WATCHDOG_USEC={int(limit_s * 1e6)}")
    feed()
    threading.Thread(target=feed_from_thread, name="watchdog", daemon=True).start()
