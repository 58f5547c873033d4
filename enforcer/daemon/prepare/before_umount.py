# SPDX-License-Identifier: GPL-2.0-or-later
"""Stops the users of a mount before an umount(2) that a rule covers, while its caller waits.

An umount is never refused. If the users are not stopped in time, the call goes on, the kernel answers "busy" by itself,
and the caller is shown the blockers. The work is done by a separate program, ``enforcer.umount.for_caller``.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import sys
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.prepare.commands import Argv, CommandRunner
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.request import Request
from enforcer.kernel.tables import start_ticks
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Source, Verdict
from enforcer.policy.engine import decide
from enforcer.policy.prepare import find_umount_rule
from enforcer.policy.rules import Rule
from enforcer.storage import mounts
from enforcer.storage.mounts import Mount
from enforcer.util.clock import boot_ns
from enforcer.util.escape import from_bytes

log = logging.getLogger(__name__)
_ANSWER_S = 1.0  # for the answer, before the caller's time is over
_UMOUNT_S = 3.0  # within which the kernel has unmounted it, or has not
_NOTIFY_S = 0.25  # how long the caller is kept so that it can be notified
_POLL_S = 0.1
_MAX_SHOWN = 3  # of those who are in the way
_AT_SHUTDOWN = ("enforcer-drain.service", "blk-availability.service")  # the second one is LVM's
_AGENT_VARIABLE = "OCF_RESOURCE_INSTANCE"  # in the environment of each resource agent (OCF Resource Agent API 1.1)
_OWN_MOUNTINFO = Path("/proc/self/mountinfo")

NotifyCaller = Callable[[int, int, str], Future[bool] | None]


class UmountClearer:
    """Stops the users of a mount before its umount.

    ``notify(tid, start_ticks, text)`` writes to the terminal of a caller that began so many ticks after boot.
    """

    def __init__(
        self, policy: CurrentPolicy, devices: Catalogue, commands: CommandRunner, notify: NotifyCaller
    ) -> None:
        self._policy, self._devices, self._commands, self._notify = policy, devices, commands, notify
        self._in_progress = set[int]()  # ids of the mounts that are being cleared
        self._late = dict[int, asyncio.Task[None]]()  # by mount: a stop has outlasted its call, and will be taken back
        self._tasks = set[asyncio.Task[None]]()

    async def clear(self, request: Request) -> Verdict:
        """Stop the users of the mount, and return a permit, whatever goes wrong.

        The permit is recorded if a rule covers this umount.
        """
        request.decision = decide(self._policy.now, request.intent)
        permit = request.permit(Source.POLICY, request.decision.reason)
        mount = _find_mount(request)
        rule = self._rule(request, mount) if mount is not None else None
        if mount is None or rule is None or mount.id in self._in_progress or self._must_not_wait(request):
            return replace(permit, final=False)  # the kernel reports it by itself
        self._in_progress.add(mount.id)
        try:
            message = await self._stop_users(request, mount, rule)
        except Exception:
            log.exception("cannot stop the users of a filesystem for an umount")
            message = "cannot stop its users: an internal error, see the journal"
        finally:
            self._in_progress.discard(mount.id)
        return replace(permit, rule=rule.id, reason=f"{permit.reason}; {message}" if message else permit.reason)

    def _rule(self, request: Request, mount: Mount) -> Rule | None:
        known = self._devices.known.get(request.entry.dev or DevNum(0, 0))
        if known is None or known.device.system:
            return None
        request.resolved = replace(
            request.resolved, device=known.device, fstype=mount.fstype, source=from_bytes(mount.source)
        )
        return find_umount_rule(self._policy.now, replace(request.intent, target=mount.shown_target))

    def _must_not_wait(self, request: Request) -> bool:
        """Return True for a caller whose umount must go on at once.

        A program that works for a plan would wait for itself. systemd and Pacemaker stop the users of a mount by
        themselves. A rule that cleared Pacemaker's own umount would ban the resource from this node at each of its
        restarts.
        """
        unit, tid = request.caller.unit, request.entry.tid
        by_systemd = unit.endswith(".mount") or request.caller.pid == 1 or unit in _AT_SHUTDOWN
        return by_systemd or bool(callers.read_env(tid, _AGENT_VARIABLE)) or callers.is_preparation_process(unit, tid)

    async def _stop_users(self, request: Request, mount: Mount, rule: Rule) -> str:
        """Run the program that stops the users, and return its result for the record."""
        assert rule.on_umount is not None
        if late := self._late.get(mount.id):  # it would start again what this call stops
            await asyncio.wait({late}, timeout=_left_s(request))
            if not late.done():
                message = "a stop for an earlier umount is still under way"
                await self.notify_caller(request.entry.tid, f"enforcer: {mount.shown_target}: {message}")
                return message
        left_s = _left_s(request)
        program: Argv = (sys.executable, "-s", "-m", "enforcer.umount.for_caller")
        args = (str(mount.id), str(request.entry.tid), str(rule.on_umount), f"{left_s:.3f}")
        child = await self._commands.start_interactive((*program, *args), PYTHONPATH=str(Path(__file__).parents[3]))
        assert child.stdout is not None
        line = b""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(left_s):
                line = await child.stdout.readline()
        task = asyncio.create_task(self._send_umount_result(child, mount))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if not line:
            self._late[mount.id] = task
            task.add_done_callback(lambda _: self._late.pop(mount.id, None))
        message = _describe_result(json.loads(line) if line.strip() else None)
        if message:
            await self.notify_caller(request.entry.tid, f"enforcer: {mount.shown_target}: {message}")
        return message

    async def notify_caller(self, tid: int, text: str) -> None:
        """Write a line to the caller's terminal, if the caller still exists and has one."""
        with contextlib.suppress(OSError, ValueError):
            sent = self._notify(tid, start_ticks(tid), text)
            if sent is not None:
                await asyncio.wait({asyncio.wrap_future(sent)}, timeout=_NOTIFY_S)

    async def _send_umount_result(self, child: asyncio.subprocess.Process, mount: Mount) -> None:
        """Send the outcome of the umount to the program."""
        end_s = asyncio.get_running_loop().time() + _UMOUNT_S
        while (mounted := _is_mounted(mount)) and asyncio.get_running_loop().time() < end_s:  # noqa: ASYNC110, no event reports it
            await asyncio.sleep(_POLL_S)
        assert child.stdin is not None
        with contextlib.suppress(ConnectionError):
            child.stdin.write(b"busy\n" if mounted else b"unmounted\n")
            await child.stdin.drain()
        child.stdin.close()
        await child.wait()


def _left_s(request: Request) -> float:
    return max(0.0, (request.deadline_ns - boot_ns()) / 1e9 - _ANSWER_S)


def _find_mount(request: Request) -> Mount | None:
    """Return the mount, if the caller is in our own mount namespace.

    Elsewhere its users have other names.
    """
    here = {mount.id: mount for mount in mounts.read(_OWN_MOUNTINFO)}
    return here.get(request.entry.arg)


def _is_mounted(mount: Mount) -> bool:
    return any(each.id == mount.id for each in mounts.read(_OWN_MOUNTINFO))


def _describe_result(answer: dict[str, list[str]] | None) -> str:
    """Describe the program's result, for the caller and for the record."""
    if answer is None:
        return "cannot find or stop all its users in time"
    if users := answer["in_the_way"]:
        more = f" and {len(users) - _MAX_SHOWN} more" if len(users) > _MAX_SHOWN else ""
        return f"in the way: {'; '.join(users[:_MAX_SHOWN])}{more}"
    if answer["why"]:
        return f"cannot stop its users: {answer['why']}"
    return f"stopped for it; to start again: {'; '.join(answer['left'])}" if answer["left"] else ""
