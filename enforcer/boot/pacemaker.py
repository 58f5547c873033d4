# SPDX-License-Identifier: GPL-2.0-or-later
"""Puts Pacemaker's start after the lease store, and the drain at shutdown after Pacemaker's stop.

The drain cannot be ordered before pacemaker.service: it follows remote-fs.target, whose mounts may follow Pacemaker.
"""

from __future__ import annotations

import time

from enforcer.boot.systemd import BootSystemd
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import NotRunning
from enforcer.util.json_fields import text

_UNIT = "pacemaker.service"
_POLL_S = 1.0
_STORE_TIMEOUT_S = 180.0  # sanlock's join after a crash takes up to 160 s with its defaults
_STOP_BEGIN_TIMEOUT_S = 30.0  # for Pacemaker's stop to begin. It may wait for a mount that waits for the drain
_ANY_DISK = {"device": "/dev/pacemaker"}  # for a path that is no device, the daemon goes by the rules alone


def before_start(client: ControlClient, systemd: BootSystemd, output: Output) -> None:
    """Wait while Pacemaker's start is due, and an enforcing rule lacks the store. Raises EnforcerError, OSError."""
    if not systemd.state_in_job(_UNIT):
        return
    end_s, reported = time.monotonic() + _STORE_TIMEOUT_S, ""
    while why := _waits_for(client, systemd):
        if time.monotonic() >= end_s:
            output.line("Pacemaker starts without the lease store; when that is back: crm_resource --cleanup")
            return
        if why != reported:
            output.line(f"Pacemaker waits for {why}")
            reported = why
        time.sleep(_POLL_S)


def _waits_for(client: ControlClient, systemd: BootSystemd) -> str:
    try:
        return text(client.ask("prepare-outlook", _ANY_DISK), "waits_for", 1024)
    except NotRunning as error:
        if not systemd.is_daemon_expected():
            raise
        return f"the daemon: {error}"


def after_stop(systemd: BootSystemd) -> None:
    """Wait while Pacemaker stops its resources. Its own unit limits that time. Raises OSError."""
    end_s = time.monotonic() + _STOP_BEGIN_TIMEOUT_S
    while state := systemd.state_in_job(_UNIT):
        if state != "deactivating" and time.monotonic() >= end_s:
            return
        systemd.extend_timeout(60)
        time.sleep(_POLL_S)
