# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the list of the hold and its findings up to date, and answers the verbs ``hold`` and ``hold-layers``."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from pathlib import Path

from enforcer._hold import stages, switch, udev
from enforcer._hold.exposure import CODE, HOLD_OFF
from enforcer._hold.listing import COMMAND, LIST, Listing
from enforcer._hold.survey import Seen, Survey
from enforcer._next_boot import layers
from enforcer.cluster.view import ClusterView, Use
from enforcer.daemon._hold.labels import Labels
from enforcer.daemon._hold.looks import Look, Node
from enforcer.daemon.control import Answer
from enforcer.daemon.reporting._look_results import LookResults
from enforcer.linux.distribution import text_of
from enforcer.model.errors import EnforcerError
from enforcer.model.findings import Finding, finding, some
from enforcer.model.resource import UseKind
from enforcer.workflow.current_policy import CurrentPolicy
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.ticks import tick

log = logging.getLogger(__name__)
_EVERY_S, _WITHOUT_HOLD_S = 9.0, 63.0  # for a look at what may have changed; multiples of the other loops' periods
_AGAIN_S = 630.0  # for a look although nothing has changed here
_WAIT_S = 1.5  # a disk may hang
_STOP_S = 5.0
_MOST_DISKS = 1000  # in one record of the audit log
_FILES = ("boot", "etc/fstab", "etc/crypttab", "etc/mdadm/mdadm.conf", "etc/mdadm.conf", "etc/lvm/lvm.conf", LIST)
Notice = Callable[[str, str, Mapping[str, object]], None]


class Upkeep:
    """``audit_only``: the policy in force is not the site's, so the list stays as it is."""

    def __init__(
        self,
        node: Node,
        devices: Devices,
        policy: CurrentPolicy,
        labels: Labels,
        view: ClusterView,
        notice: Notice,
        *,
        audit_only: bool,
    ) -> None:
        self._node, self._root, self._devices, self._policy = node, node.root, devices, policy
        self._labels, self._view, self._notice, self._audit_only = labels, view, notice, audit_only
        self._is_lone = node.site.local_store and not node.site.pacemaker
        self._turn = asyncio.Lock()
        self._wanted = asyncio.Event()
        self._done = asyncio.Event()  # of the next look that begins
        self._is_used = False  # udev runs on this node
        self._is_on = False
        self._rest_until_s = 0.0
        self._told: set[str] = set()
        self._results = LookResults(CODE, "which stacks the next boot starts")

    @property
    def found(self) -> list[Finding]:
        return self._results.found

    async def start(self) -> None:
        """End the wait for the gate. That is done also without a list, so that a later one takes no disk away."""
        if udev.runs(self._root) or switch.is_on(self._root):
            try:
                await asyncio.to_thread(udev.release, self._root)
            except OSError as error:
                log.error("cannot give the held disks to systemd: %s", error)
            self._is_used = True

    async def run(self) -> None:
        """Look when somebody wants it. While nothing has changed here, that takes a tenth of the time at most."""
        clock, before = asyncio.get_running_loop().time, None
        while self._is_used:
            await self._wanted.wait()
            self._wanted.clear()
            done, self._done = self._done, asyncio.Event()
            if (now := await self._inputs()) != before or clock() >= self._rest_until_s:
                before, began_s = now, clock()
                await self._update()
                self._rest_until_s = began_s + 10 * (clock() - began_s)
            done.set()

    async def watch(self) -> None:
        """Ask for a look when something has changed. In a boot, that is so all the time, and udev needs the CPU."""
        clock, before, again_s = asyncio.get_running_loop().time, None, 0.0
        while self._is_used:
            now = await self._inputs()
            if (now != before or clock() >= again_s) and clock() >= self._rest_until_s:
                before, again_s = now, clock() + _AGAIN_S
                await self._next_look()
            await tick(_EVERY_S if self._is_on else _WITHOUT_HOLD_S)

    async def _inputs(self) -> tuple[object, ...]:
        devices = self._devices
        files = await asyncio.to_thread(_versions, self._root)
        return files, self._policy.now.generation, devices.changes, devices.catalogue.judgements, devices.seen_unknown()

    async def look(self) -> None:
        """Bring the files and ``found`` up to date, unless that takes long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_S):
                await self._next_look()

    async def stop(self) -> None:
        """Write the list once more, because fstab may have been edited just before a reboot."""
        if self._is_on and not self._is_lone:
            with contextlib.suppress(TimeoutError, OSError):
                async with asyncio.timeout(_STOP_S):
                    await self._write()

    async def _next_look(self) -> None:
        if self._is_used:
            self._wanted.set()
            await self._done.wait()

    async def _update(self) -> None:
        try:
            found = await self._findings()
        except OSError as error:
            said = f"cannot check or update the hold: {error.filename}: {error.strerror}"
            found = [finding(CODE, "", said, f"fix that, then: {COMMAND}")]
        except Exception as error:  # no file may end the daemon
            self._results.fail(error)
            return
        self._results.replace(found)

    async def _findings(self) -> list[Finding]:
        self._is_on = await asyncio.to_thread(switch.is_on, self._root)
        if self._is_lone:
            if self._is_on:
                await asyncio.to_thread(switch.write, self._root, Listing(), {})
            return []
        kinds = await asyncio.to_thread(stages.kinds_of, self._root)
        if not (self._is_on or kinds):
            return []
        if (look := await self._write()) is None:
            return []
        return await asyncio.to_thread(lambda: look.exposure.findings() + (look.unplaced() if self._is_on else []))

    async def _write(self, *, turn_on: bool = False) -> Look | None:
        """Until the store has answered once, every LUN counts as shared, and would be held."""
        if self._devices.seen_unknown():
            return None
        async with self._turn:
            look = await self._look(anew=turn_on)
            if turn_on or (self._is_on and not self._audit_only):
                await asyncio.to_thread(switch.write, self._root, look.listing, look.memory, turn_on=turn_on)
                self._is_on = True
            if self._is_on:
                await self._record(look)
        return look

    async def _look(self, *, anew: bool, with_audit: bool = False) -> Look:
        devices = {dev: Seen(known.device, known.facts) for dev, known in self._devices.known.items()}
        survey, boot = await asyncio.to_thread(self._node.survey, self._policy.now, devices, with_audit=with_audit)
        wanted = await asyncio.to_thread(survey.to_read)
        read = await self._labels.of(wanted, anew=anew)
        survey.unread = {device.dev for device in wanted} - read.keys()
        survey.members = {dev: member for dev, member in read.items() if member}
        survey.members |= await asyncio.to_thread(survey.members_on_volumes)
        managed = await self._managed(survey) if self._node.site.pacemaker and (self._is_on or anew) else {}
        return await asyncio.to_thread(Look, self._node, survey, boot, dict(self._devices.seen()), managed)

    async def _managed(self, survey: Survey) -> dict[str, bool]:
        """Ask Pacemaker which groups it moves. Those of which it cannot tell now are left out."""
        groups = sorted({member.name for member in survey.members.values() if member.metadata})
        uses = (Use(None, (), (f"vg:{name}",), UseKind.DM_LOAD) for name in groups)
        opinions = await asyncio.gather(*map(self._view.opinion, uses))
        return {name: bool(x.resource) for name, x in zip(groups, opinions, strict=True) if x.resource or not x.objects}

    async def _record(self, look: Look) -> None:
        """Name the held disks in the audit log: at each start, and when there are more."""
        held, switches = await asyncio.to_thread(lambda: (look.held_disks(), text_of(self._root / "proc/cmdline")))
        new, self._told = sorted(held - self._told), held
        if new and HOLD_OFF not in switches.split():
            said = f"no stack starts by itself on {some(new)}"
            self._notice("hold", said, {"disks": new[:_MOST_DISKS], "count": len(new)})

    async def answer(self, request: Mapping[str, object]) -> Answer:
        """Say what the hold would change, and with ``turn_on`` switch it on if no line is in the way."""
        self._check_can_hold()
        try:
            async with self._turn:
                look = await self._look(anew=True, with_audit=request.get("with_audit") is True)
            stopped, obstacles = await asyncio.to_thread(lambda: (look.stopped(), look.obstacles()))
            if request.get("turn_on") is True and not obstacles:
                await asyncio.to_thread(udev.release, self._root)
                await self._write(turn_on=True)
            exposed = await asyncio.to_thread(look.exposure.findings)
            unplaced = await asyncio.to_thread(look.unplaced)
        except OSError as error:
            raise EnforcerError(f"{error.filename}: {error.strerror}", hint=f"fix that, then: {COMMAND}") from None
        self._wanted.set()
        return {
            "stacks": stopped,
            "disks": sorted(await asyncio.to_thread(look.held_disks)),
            "obstacles": obstacles,
            "findings": [each.as_json() for each in (*exposed, *unplaced)],
        }

    def _check_can_hold(self) -> None:
        if self._is_lone:
            said = "this node has no other node to keep a stack from, because its lease store is sqlite"
            raise EnforcerError(said, hint="if other nodes see its disks, choose a shared store with kind in [store]")
        if not self._is_used:
            raise EnforcerError("udev did not run when enforcerd started", hint="start udev, and restart enforcerd")
        if self._audit_only:
            raise EnforcerError("enforcerd only records, so it cannot tell the enforced disks", hint="enforcer status")
        if self._devices.seen_unknown():
            raise EnforcerError("the lease store has never answered on this node", hint="enforcer doctor")

    async def layers(self, request: Mapping[str, object]) -> Answer:
        """Tell what to start below the device of a line. ``layers`` is null while that is unknown."""
        device = str(request.get("device"))
        if device not in await asyncio.to_thread(layers.read, self._root):
            await self.look()
        found = await asyncio.to_thread(layers.read, self._root)
        return {"layers": found.get(device) if await asyncio.to_thread(switch.is_on, self._root) else ()}


def _versions(root: Path) -> list[int]:
    found = []
    for name in _FILES:
        with contextlib.suppress(OSError):
            found.append((root / name).stat().st_ctime_ns)
    return found
