# SPDX-License-Identifier: GPL-2.0-or-later
"""Leaves sanlock's lock space at the removal of the package, and at shutdown (``enforcer-lock-space.service``).

sanlock ignores SIGTERM while it is in a lock space (main_loop in src/main.c). wdmd does not end either, and keeps the
watchdog armed for it (test_loop in wdmd/main.c).

Other nodes take a host that has left for gone, and may evict it at once. So a node stays while it holds anything.
"""

from __future__ import annotations

import asyncio
import errno
import shlex
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import TypeVar

from enforcer import settings
from enforcer.keeper.watchdog_control import UseProbe
from enforcer.linux.processes.run import systemctl
from enforcer.model.disks.volumes import WISHES
from enforcer.node.identity import boot_id
from enforcer.node.named_lease_file import read_named
from enforcer.node.run_files import read_promises
from enforcer.storage.timed_calls import TimedCalls
from enforcer.stores.sanlock import records
from enforcer.stores.sanlock.area import RecordArea
from enforcer.stores.sanlock.client import SOCKET, LockSpace, SanlockDaemon, describe_result
from enforcer.util.errors import EnforcerError

T = TypeVar("T")
_WAIT_S = 60.0  # after the drain, systemd may still end a service and unmount its filesystem
_POLL_S = 0.5
_ASK_TIMEOUT_S = 5.0
_READ_TIMEOUT_S = 15.0
_LEAVE_TIMEOUT_S = 30.0


class GuardedUses:
    """The guarded uses of this node, as the kernel and the files below /run show them. It needs no daemon."""

    def __init__(self, paths: settings.PathSettings) -> None:
        self._run_dir = Path(paths.run_dir)
        self._probe = UseProbe(Path(paths.bpffs), self._run_dir)

    def exist(self) -> bool:
        """Return True if a guarded disk is in use, or a named lease or promise exists.

        Raises EnforcerError, OSError, ValueError.
        """
        return self._probe.in_use() or bool(read_named(self._run_dir) or read_promises(self._run_dir))


class LockSpaces:
    """Our lock spaces in the sanlock daemon behind ``socket``. Methods raise EnforcerError, OSError, ValueError."""

    def __init__(self, in_use: Callable[[], bool], socket: str = SOCKET) -> None:
        self._in_use = in_use
        self._daemon = SanlockDaemon(socket)
        self._in_time = TimedCalls(_READ_TIMEOUT_S)
        self._read_error: EnforcerError | None = None

    def leave(self) -> None:
        """Leave them, unless something is held. enforcerd must have stopped, or it would join again."""
        spaces = self._joined()
        self._check_free(spaces)
        for space in spaces:
            result = asyncio.run(self._daemon.leave(space, budget_s=_LEAVE_TIMEOUT_S))
            if result not in (0, -errno.ENOENT, -errno.EINPROGRESS):
                what = f"sanlock does not leave the lock space {space.name}: {describe_result(result)}"
                raise EnforcerError(what, hint=_leave_command(space))
        if self._read_error is not None:
            raise self._read_error

    def leave_at_shutdown(self, wait_s: float = _WAIT_S) -> None:
        """Wait for the last lease, stop enforcerd, and leave. Do nothing unless the system shuts down."""
        if systemctl("is-system-running") != "stopping" or not (spaces := self._joined()):
            return
        end_s = time.monotonic() + wait_s
        while (
            self._holds_anything(spaces)
            and time.monotonic() < end_s
            and systemctl("is-active", "enforcerd") == "active"
        ):
            time.sleep(_POLL_S)
        self._check_free(spaces)
        # enforcerd starts before sanlock, so its own stop job waits for this unit. This mode lets that job run now.
        systemctl("stop", "--job-mode=ignore-dependencies", "enforcerd")
        if systemctl("is-active", "enforcerd") not in ("inactive", "failed"):
            raise EnforcerError("this node stays in sanlock's lock space, because enforcerd has not stopped")
        self.leave()

    def _joined(self) -> list[LockSpace]:
        """List our joined lock spaces, from sanlock and the disks.

        The settings may have changed since enforcerd joined.
        """
        if not self._daemon.may_run():
            return []
        return [space for space in asyncio.run(self._daemon.spaces(budget_s=_ASK_TIMEOUT_S)) if self._is_ours(space)]

    def _holds_anything(self, spaces: list[LockSpace]) -> bool:
        return self._in_use() or any(map(self._has_lease, spaces))

    def _check_free(self, spaces: list[LockSpace]) -> None:
        if spaces and self._holds_anything(spaces):
            what = f"this node still holds leases, so it stays in sanlock's lock space {spaces[0].name}"
            raise EnforcerError(what, hint=f"once the shared disks are unused here, run {_leave_command(spaces[0])}")

    def _is_ours(self, space: LockSpace) -> bool:
        """True if the disk has sanlock's lease on our records. Those of lvmlockd or libvirt have none."""
        try:
            return self._from_disk(space, RecordArea.leader) is not None
        except EnforcerError as error:  # one silent disk must not keep this node in another lock space
            self._read_error = error
            return False

    def _has_lease(self, space: LockSpace) -> bool:
        """True if this boot has a lease other than a wish. Damaged records give no other node a disk either."""
        leases = self._from_disk(space, lambda area: records.load(area.read().body).leases)
        return boot_id() in {lease.holder.boot_id for lease in leases or () if lease.resource.lun != WISHES}

    def _from_disk(self, space: LockSpace, read: Callable[[RecordArea], T]) -> T | None:
        """Read from a lock space's disk, or return None if it holds something else.

        A disk that cannot be read proves nothing, and raises EnforcerError.
        """
        try:
            return self._in_time.call(
                space.device, partial(read, RecordArea(space.device, space.name, timed_access=nullcontext))
            )
        except (EnforcerError, TimeoutError) as error:
            if not isinstance(error, TimeoutError) and not isinstance(error.__context__, OSError):
                return None
        what = f"{space.device} cannot be read, so this node stays in sanlock's lock space {space.name}"
        raise EnforcerError(
            what, hint=f"if that is ours, and the shared disks are unused here, run {_leave_command(space)}"
        )


def _leave_command(space: LockSpace) -> str:
    device = space.device.replace(":", r"\:")
    return shlex.join(["sanlock", "client", "rem_lockspace", "-s", f"{space.name}:{space.host_id}:{device}:0"])


def _main() -> int:
    try:
        LockSpaces(GuardedUses(settings.load_for_repair().paths).exist).leave_at_shutdown()
    except (EnforcerError, OSError, ValueError) as error:
        print(error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(_main())
