# SPDX-License-Identifier: GPL-2.0-or-later
"""Queries and requests that a waiting unit sends to systemd."""

from __future__ import annotations

import subprocess

from enforcer.linux.processes.run import systemctl

FSCK = "/usr/lib/systemd/systemd-fsck"


class BootSystemd:
    """The running systemd. All methods raise OSError."""

    def is_daemon_expected(self) -> bool:
        """True unless enforcerd has failed for good or was stopped."""
        if self._show("enforcerd.service", "Job"):  # in a restart it is inactive while the start waits for its turn
            return True
        return self._show("enforcerd.service", "ActiveState") not in ("failed", "inactive", "")

    def is_manager_expected(self) -> bool:
        """True if Pacemaker runs, or its start is due."""
        return bool(self._show("pacemaker.service", "Job")) or systemctl("is-active", "pacemaker") == "active"

    def is_booting(self) -> bool:
        """True while jobs of the boot are left."""
        return systemctl("is-system-running") in ("initializing", "starting")

    def let_boot_go_on(self, *, holds_target: bool) -> bool:
        """End the wait of logins, and of remote-fs.target if the mount holds that up. Returns whether it did.

        The job of the mount stays, and so do the jobs of the units that require it.
        """
        target, logins = (self._show(unit, "Job") for unit in ("remote-fs.target", "systemd-user-sessions.service"))
        if target and holds_target:
            systemctl("cancel", target)
        if logins and self._show("home.mount", "Job"):  # logins wait for this one by name
            systemctl("start", "--no-block", "--job-mode=ignore-dependencies", "systemd-user-sessions.service")
        return bool(target) and holds_target

    def state_in_job(self, unit: str) -> str:
        """Return the state of a unit whose start or stop is due or under way; "" for any other."""
        lines = systemctl("show", "--property", "Job,ActiveState", unit).splitlines()
        properties = dict(line.partition("=")[::2] for line in lines)
        return properties.get("ActiveState", "") if properties.get("Job") else ""

    def notify_ready(self) -> None:
        """Let the units start that follow the one of this command."""
        subprocess.run(["systemd-notify", "--ready"])

    def extend_timeout(self, seconds: int) -> None:
        """Ask for so much more time for the command that runs."""
        subprocess.run(["systemd-notify", f"EXTEND_TIMEOUT_USEC={seconds * 1_000_000}"])

    def start_fsck(self, device: str) -> subprocess.Popen[bytes]:
        """Start the check as ``systemd-fsck@.service`` does."""
        return subprocess.Popen([FSCK, device])

    def _show(self, unit: str, name: str) -> str:
        return systemctl("show", "--value", "--property", name, unit)
