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
from enforcer.umount.carry_out import Run, leave_directory, mounted
from enforcer.umount.planner import Scene, Wish
from enforcer.umount.users.answer import pids_of
from enforcer.umount.users.namespaces import read_all
from enforcer.umount.users.subject import Mounts
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import to_json

_UMOUNT_S = 3.0  # within which the kernel has unmounted it, or has not
_STEP_S = 300.0  # a stop may outlast the caller; it is waited for, so that all can be started again
_POLL_S = 0.1


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("mount", type=int, help="its id in mountinfo")
    parser.add_argument("caller", type=int, help="the task that waits in umount(2)")
    parser.add_argument("what", choices=("report", "stop", "migrate"))
    parser.add_argument("within_s", type=float, help="for all steps together")
    options = parser.parse_args(arguments)
    leave_directory()
    scene = _scene(options.caller)
    mount = next((each for each in scene.mounts.own if each.id == options.mount), None)
    if mount is None:
        return 0  # it is gone
    if options.what == "report":
        _say(in_the_way=planner.who((mount,), scene))
        return 0
    _clear(mount, scene, Wish(options.within_s, options.what == "migrate"))
    return 0


def _scene(caller: int) -> Scene:
    proc = Path("/proc")
    pids = pids_of(proc)
    return Scene(Mounts(read_all(proc, pids)), pids, caller=str(caller))


def _clear(mount: Mount, scene: Scene, wish: Wish) -> None:
    end_s = time.monotonic() + wish.within_s
    try:
        plan = planner.make((mount,), scene, wish)
    except EnforcerError as error:
        _say(why=str(error))
        return
    if plan.in_the_way:
        _say(in_the_way=plan.in_the_way)
        return
    run = Run(
        lambda _: None,
        lambda: time.monotonic() > end_s,
        lambda: planner.who((mount,), _scene(int(scene.caller))),
        _STEP_S,
    )
    outcome = run.clear_way(plan, mount.id)
    _say(in_the_way=outcome.users, why=outcome.why, left=outcome.left)
    if not outcome.why and not _is_unmounted(sys.stdin.readline().strip(), mount.id):
        outcome = run.take_back()
        _say(left=outcome.left)
    elif not outcome.why:
        outcome.left.clear()
    run.let_go()
    for command in outcome.left:  # the caller may be gone; this goes to the daemon's journal
        print(f"{mount.shown_target} is not unmounted, and this is still to be done: {command}", file=sys.stderr)


def _is_unmounted(said: str, mount: int) -> bool:
    """If the daemon is gone, the caller goes on at once. Then only the mount itself can tell what came of it."""
    end_s = time.monotonic() + _UMOUNT_S
    while not said and mounted(mount) is not None:
        if time.monotonic() > end_s:
            return False
        time.sleep(_POLL_S)
    return said in ("", "unmounted")


def _say(*, in_the_way: Sequence[str] = (), why: str = "", left: Sequence[str] = ()) -> None:
    """``left``: commands that start again what is stopped."""
    with contextlib.suppress(BrokenPipeError):  # the daemon is gone, and what was stopped must still be started again
        print(to_json({"in_the_way": list(in_the_way), "why": why, "left": list(left)}), flush=True)


if __name__ == "__main__":
    sys.exit(main())
