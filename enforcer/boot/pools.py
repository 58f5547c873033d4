# SPDX-License-Identifier: GPL-2.0-or-later
"""Imports a shared ZFS pool when the lease store answers, and exports it again.

Nothing here takes a lease or forces anything. The gate judges the import like one by hand.
"""

from __future__ import annotations

import re
import subprocess
import time

from enforcer.boot.systemd import BootSystemd
from enforcer.boot.waiting import BootWait
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, NotRunning, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import text

_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_.: -]*")  # zpool-create(8)
_BUSY_TIMEOUT_S = 60.0
_POLL_S = 1.0


def pool_name(instance: str) -> str:
    """Read the pool's name from the unit's ``%I``. Raises UsageError."""
    name = instance.replace("/", "-")  # systemd has made a slash of each dash, and no pool's name has a slash
    if not _NAME.fullmatch(name):
        hint = "systemd-escape --template=enforcer-zfs-import@.service 'POOL' prints the name of the unit"
        raise UsageError(f'"{for_terminal(name)}" is not the name of a pool', hint=hint)
    return name


class BootPool:
    """One pool, as zpool(8) sees it. All methods raise OSError."""

    def __init__(self, name: str, output: Output) -> None:
        self.name = name
        self._output = output

    def is_imported(self) -> bool:
        """True if this node has the pool."""
        return not self._zpool("list", "-H", "-o", "name")

    def import_pool(self) -> None:
        """Import it, and mount its datasets. Raises EnforcerError."""
        # A pool in the cache file would be imported before the network at the next boot.
        if error := self._zpool("import", "-o", "cachefile=none"):
            if not self.is_imported():
                raise EnforcerError(f"pool {self.name} is not imported: {error}", hint="enforcer explain last")
            # A failure would export the whole pool because one dataset cannot be mounted.
            self._output.line(f"pool {self.name} is imported, but zpool says: {error}")

    def export(self) -> None:
        """Export it, if it is imported. Its users may still be stopping, so try again. Raises EnforcerError."""
        end = time.monotonic() + _BUSY_TIMEOUT_S
        while self.is_imported() and (error := self._zpool("export")):
            if time.monotonic() >= end:
                hint = f"end what uses it, and run zpool export '{self.name}'"
                raise EnforcerError(f"pool {self.name} is not exported: {error}", hint=hint)
            time.sleep(_POLL_S)

    def _zpool(self, *arguments: str) -> str:
        """Run zpool on the pool, and return why it failed, or "" if it did not."""
        command = ["zpool", *arguments, self.name]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, errors="backslashreplace")
        if not done.returncode:
            return ""
        return for_terminal(" ".join(done.stderr.split()), 1024) or f"exit status {done.returncode}"


class PoolImporter:
    """Imports one pool at boot, and waits as long as for a line of fstab."""

    def __init__(self, pool: BootPool, client: ControlClient, systemd: BootSystemd, output: Output) -> None:
        self._pool = pool
        self._client = client
        self._systemd = systemd
        self._wait = BootWait(f"pool {pool.name}", "imported", systemd, output, holds_target=True)

    def run(self) -> None:
        """Import the pool, waiting for the store if needed.

        Raises EnforcerError, OSError.
        """
        self._wait.with_retries(self._attempt)

    def _attempt(self) -> None:
        while not self._pool.is_imported():
            if why := self._waits_for():
                self._wait.pause(why)
                continue
            try:
                self._pool.import_pool()
                return
            except EnforcerError:
                if not self._waits_for():  # the daemon may learn only from a refusal that the store has gone
                    raise

    def _waits_for(self) -> str:
        """Return what is missing, or "".

        Raises EnforcerError if the daemon stays down.
        """
        # The pool's disks are not known yet. For a path that is no device, the daemon goes by the rules alone.
        absent = f"/dev/zfs/{self._pool.name}"
        try:
            return text(self._client.ask("prepare-outlook", {"device": absent}), "waits_for", 1024)
        except NotRunning as error:
            if not self._systemd.is_daemon_expected():
                raise
            return f"the daemon: {error}"
