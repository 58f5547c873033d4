# SPDX-License-Identifier: GPL-2.0-or-later
"""Clears the way for an umount(2) that a rule is about, while its caller waits in the kernel.

An umount is never refused. If the way is not clear in time, the call goes on, the kernel says "busy" by itself, and the
caller reads who is in the way. The work is done by a program of its own, ``enforcer.umount.for_caller``.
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
from enforcer.daemon.prepare.commands import Command, Commands
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.request import Request
from enforcer.kernel.tables import start_ticks
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Source, Verdict
from enforcer.policy.engine import decide
from enforcer.policy.prepare import clearing
from enforcer.policy.rules import Rule
from enforcer.storage import mounts
from enforcer.storage.mounts import Mount
from enforcer.util.clock import boot_ns
from enforcer.util.escape import from_bytes

log = logging.getLogger(__name__)
_ANSWER_S = 1.0  # for the answer, before the caller's time is over
_UMOUNT_S = 3.0  # within which the kernel has unmounted it, or has not
_TELL_S = 0.25  # how long the caller is kept so that it can be told
_POLL_S = 0.1
_SHOWN = 3  # of those who are in the way
_AT_SHUTDOWN = ("enforcer-drain.service", "blk-availability.service")  # the second one is LVM's
_OF_AN_AGENT = "OCF_RESOURCE_INSTANCE"  # in the environment of each resource agent (OCF Resource Agent API 1.1)
_SELF = Path("/proc/self/mountinfo")

Tell = Callable[[int, int, str], Future[bool] | None]


class Clearing:
    """``tell(tid, began, text)`` writes to the terminal of a caller that began so many ticks after boot."""

    def __init__(self, policy: CurrentPolicy, devices: Catalogue, commands: Commands, tell: Tell) -> None:
        self._policy, self._devices, self._commands, self._tell = policy, devices, commands, tell
        self._now = set[int]()  # ids of the mounts that are being cleared
        self._late = dict[int, asyncio.Task[None]]()  # by mount: a stop has outlasted its call, and will be taken back
        self._tasks = set[asyncio.Task[None]]()

    async def clear(self, request: Request) -> Verdict:
        """Always a permit, whatever goes wrong. It is recorded if a rule is about this umount."""
        request.decision = decide(self._policy.now, request.intent)
        permit = request.permit(Source.POLICY, request.decision.reason)
        mount = _mount(request)
        rule = self._rule(request, mount) if mount is not None else None
        if mount is None or rule is None or mount.id in self._now or self._may_not_wait(request):
            return replace(permit, final=False)  # the kernel tells of it by itself
        self._now.add(mount.id)
        try:
            said = await self._cleared(request, mount, rule)
        except Exception:
            log.exception("cannot stop the users of a filesystem for an umount")
            said = "cannot stop its users: an internal error, see the journal"
        finally:
            self._now.discard(mount.id)
        return replace(permit, rule=rule.id, reason=f"{permit.reason}; {said}" if said else permit.reason)

    def _rule(self, request: Request, mount: Mount) -> Rule | None:
        known = self._devices.known.get(request.entry.dev or DevNum(0, 0))
        if known is None or known.device.system:
            return None
        request.found = replace(
            request.found, device=known.device, fstype=mount.fstype, source=from_bytes(mount.source)
        )
        return clearing(self._policy.now, replace(request.intent, target=mount.shown_target))

    def _may_not_wait(self, request: Request) -> bool:
        """Who works for a plan would wait for itself. systemd and Pacemaker stop what needs a mount by themselves.

        A rule that had Pacemaker's own umount cleared would ban the resource from this node at each restart of it.
        """
        unit, tid = request.caller.unit, request.entry.tid
        by_systemd = unit.endswith(".mount") or request.caller.pid == 1 or unit in _AT_SHUTDOWN
        return by_systemd or bool(callers.variable(tid, _OF_AN_AGENT)) or callers.works_for_a_step(unit, tid)

    async def _cleared(self, request: Request, mount: Mount, rule: Rule) -> str:
        """Have it cleared; what came of it, for the record."""
        assert rule.on_umount is not None
        if late := self._late.get(mount.id):  # it would start again what this call stops
            await asyncio.wait({late}, timeout=_left_s(request))
            if not late.done():
                said = "a stop for an earlier umount is still under way"
                await self.tell_caller(request.entry.tid, f"enforcer: {mount.shown_target}: {said}")
                return said
        left_s = _left_s(request)
        program: Command = (sys.executable, "-s", "-m", "enforcer.umount.for_caller")
        words = (str(mount.id), str(request.entry.tid), str(rule.on_umount), f"{left_s:.3f}")
        child = await self._commands.talk((*program, *words), PYTHONPATH=str(Path(__file__).parents[3]))
        assert child.stdout is not None
        line = b""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(left_s):
                line = await child.stdout.readline()
        task = asyncio.create_task(self._settle(child, mount))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if not line:
            self._late[mount.id] = task
            task.add_done_callback(lambda _: self._late.pop(mount.id, None))
        said = _sentence(json.loads(line) if line.strip() else None)
        if said:
            await self.tell_caller(request.entry.tid, f"enforcer: {mount.shown_target}: {said}")
        return said

    async def tell_caller(self, tid: int, text: str) -> None:
        """Write a line to its terminal, if it is still there and has one."""
        with contextlib.suppress(OSError, ValueError):
            told = self._tell(tid, start_ticks(tid), text)
            if told is not None:
                await asyncio.wait({asyncio.wrap_future(told)}, timeout=_TELL_S)

    async def _settle(self, child: asyncio.subprocess.Process, mount: Mount) -> None:
        """Tell the program what came of the umount."""
        end_s = asyncio.get_running_loop().time() + _UMOUNT_S
        while (there := _is_there(mount)) and asyncio.get_running_loop().time() < end_s:  # noqa: ASYNC110, none tells
            await asyncio.sleep(_POLL_S)
        assert child.stdin is not None
        with contextlib.suppress(ConnectionError):
            child.stdin.write(b"busy\n" if there else b"unmounted\n")
            await child.stdin.drain()
        child.stdin.close()
        await child.wait()


def _left_s(request: Request) -> float:
    return max(0.0, (request.deadline_ns - boot_ns()) / 1e9 - _ANSWER_S)


def _mount(request: Request) -> Mount | None:
    """The mount, if the caller is in our own mount namespace: elsewhere its users have other names."""
    here = {mount.id: mount for mount in mounts.read(_SELF)}
    return here.get(request.entry.arg)


def _is_there(mount: Mount) -> bool:
    return any(each.id == mount.id for each in mounts.read(_SELF))


def _sentence(answer: dict[str, list[str]] | None) -> str:
    """What came of it, for the caller and for the record."""
    if answer is None:
        return "cannot find or stop all its users in time"
    if users := answer["in_the_way"]:
        more = f" and {len(users) - _SHOWN} more" if len(users) > _SHOWN else ""
        return f"in the way: {'; '.join(users[:_SHOWN])}{more}"
    if answer["why"]:
        return f"cannot stop its users: {answer['why']}"
    return f"stopped for it; to start again: {'; '.join(answer['left'])}" if answer["left"] else ""
