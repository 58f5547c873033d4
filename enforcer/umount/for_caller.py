# SPDX-License-Identifier: GPL-2.0-or-later
"""Clears the way for somebody who has called umount(2) and waits in the kernel: a program that the daemon runs.

It prints one JSON object when the way is clear, or cannot be cleared. Then it waits for a line. Unless that says
``unmounted``, it takes everything back. If the daemon is gone, it looks for itself.
"""

from __future__ import annotations

import contextlib
import sys
import time
from argparse import ArgumentParser
from collections.abc import Sequence
from pathlib import Path

from enforcer.storage.mounts import Mount
from enforcer.umount import planner
from enforcer.umount.executor import PlanExecutor, find_mount, leave_directory
from enforcer.umount.planner import MountSnapshot, UmountOptions
from enforcer.umount.users.namespaces import read_all
from enforcer.umount.users.subject import NamespaceMounts
from enforcer.umount.users.use_report import pids_of
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import to_json

_UMOUNT_S = 3.0  # within which the kernel has unmounted it, or has not
_STEP_S = 300.0  # a stop may outlast the caller; it is waited for, so that all can be started again
_POLL_S = 0.1


def main(arguments: Sequence[str] | None = None) -> int:
    """Report or stop the blockers of one mount, and return the exit code."""
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("mount", type=int, help="its id in mountinfo")
    parser.add_argument("caller", type=int, help="the task that waits in umount(2)")
    parser.add_argument("what", choices=("report", "stop", "migrate"))
    parser.add_argument("within_s", type=float, help="for all steps together")
    options = parser.parse_args(arguments)
    leave_directory()
    mount_snapshot = _scene(options.caller)
    mount = next((each for each in mount_snapshot.mounts.own if each.id == options.mount), None)
    if mount is None:
        return 0  # it is gone
    if options.what == "report":
        _send_result(blockers=planner.find_blockers((mount,), mount_snapshot))
        return 0
    _stop_blockers(mount, mount_snapshot, UmountOptions(options.within_s, options.what == "migrate"))
    return 0


def _scene(caller: int) -> MountSnapshot:
    proc = Path("/proc")
    pids = pids_of(proc)
    return MountSnapshot(NamespaceMounts(read_all(proc, pids)), pids, caller=str(caller))


def _stop_blockers(mount: Mount, mount_snapshot: MountSnapshot, options: UmountOptions) -> None:
    end_s = time.monotonic() + options.within_s
    try:
        plan = planner.make((mount,), mount_snapshot, options)
    except EnforcerError as error:
        _send_result(why=str(error))
        return
    if plan.blockers:
        _send_result(blockers=plan.blockers)
        return
    run = PlanExecutor(
        lambda _: None,
        lambda: time.monotonic() > end_s,
        lambda: planner.find_blockers((mount,), _scene(int(mount_snapshot.caller))),
        _STEP_S,
    )
    outcome = run.stop_blockers(plan, mount.id)
    _send_result(blockers=outcome.users, why=outcome.why, left=outcome.left)
    if not outcome.why and not _is_unmounted(sys.stdin.readline().strip(), mount.id):
        outcome = run.undo()
        _send_result(left=outcome.left)
    elif not outcome.why:
        outcome.left.clear()
    run.release()
    for command in outcome.left:  # the caller may be gone; this goes to the daemon's journal
        print(f"{mount.shown_target} is not unmounted, and this is still to be done: {command}", file=sys.stderr)


def _is_unmounted(answer: str, mount: int) -> bool:
    """Return True if the caller's umount has succeeded.

    If the daemon is gone, the caller goes on at once. Then only the mount table shows the result.
    """
    end_s = time.monotonic() + _UMOUNT_S
    while not answer and find_mount(mount) is not None:
        if time.monotonic() > end_s:
            return False
        time.sleep(_POLL_S)
    return answer in ("", "unmounted")


def _send_result(*, blockers: Sequence[str] = (), why: str = "", left: Sequence[str] = ()) -> None:
    """Print the result for the daemon.

    ``left`` are the commands that restart what is stopped.
    """
    with contextlib.suppress(BrokenPipeError):  # the daemon is gone, and what was stopped must still be started again
        print(to_json({"in_the_way": list(blockers), "why": why, "left": list(left)}), flush=True)


if __name__ == "__main__":
    sys.exit(main())
