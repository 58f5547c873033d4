# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs the commands that rules name for mounts and their ends. No verdict waits for one.

Only policy files name commands, and only root can write those. A caller chooses nothing but the names in the arguments.

There are a few queues. All events of one device go to the same one, so its commands run in the order of the events.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from zlib import crc32

from enforcer.audit.failures import Failures
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.prepare.commands import Command, Commands, StepFailed, named
from enforcer.linux.processes.trusted_programs import untrusted
from enforcer.model.events import GONE, MOUNTED
from enforcer.model.mounted import GuardedMount
from enforcer.policy.steps import filled
from enforcer.util.escape import to_json

log = logging.getLogger(__name__)
AT_ONCE = 4
MOST_WAITING = 1000
WITHIN_S = 30.0
Job = tuple[str, GuardedMount, Command]


class RuleCommands:
    """``node``: this node's name. ``notice(kind, sentence, facts)`` writes to the audit log."""

    def __init__(
        self,
        node: str,
        policy: CurrentPolicy,
        notice: Callable[[str, str, dict[str, object]], None],
        failures: Failures | None,
    ) -> None:
        self._node, self._policy, self._notice = node, policy, notice
        self._commands = Commands(steps=False, failures=failures)
        self._queues = [deque[Job]() for _ in range(AT_ONCE)]
        self._working: dict[int, asyncio.Task[None]] = {}  # by the place of the queue
        self._targets: dict[str, tuple[str, ...]] = {}  # of what is mounted, for after a lazy umount
        self._dropped = 0

    def hear(self, event: str, mount: GuardedMount) -> None:
        """A filesystem was mounted, or is gone."""
        rule = self._policy.now.rule(mount.rule)
        command = () if rule is None else rule.on_mounted if event == MOUNTED else rule.on_gone
        if event == GONE:
            known = self._targets.pop(mount.id, ())
            mount = replace(mount, targets=mount.targets or known)
        elif rule is not None and rule.on_gone:
            self._targets[mount.id] = mount.targets
        if not command:
            return
        if sum(map(len, self._queues)) >= MOST_WAITING:
            self._dropped += 1
            return
        place = crc32(mount.dev.encode()) % AT_ONCE
        self._queues[place].append((event, mount, command))
        if place not in self._working:
            self._working[place] = asyncio.create_task(self._work(place))

    async def _work(self, place: int) -> None:
        """Until the queue is empty."""
        queue = self._queues[place]
        while queue:
            event, mount, command = queue.popleft()
            try:
                await self._call(event, mount, command)
            except (StepFailed, ValueError) as error:
                self._failed(f"rule {mount.rule}, {mount.device} is {event}: {error}", mount)
            except Exception:
                log.exception("a command of rule %s could not be run", mount.rule)
            if self._dropped:
                dropped, self._dropped = self._dropped, 0
                self._failed(f"{dropped} commands of rules were not run, because {MOST_WAITING} others waited", mount)
        del self._working[place]

    async def _call(self, event: str, mount: GuardedMount, command: Command) -> None:
        """Raises StepFailed, ValueError."""
        if what := await asyncio.to_thread(untrusted, command[0]):
            raise StepFailed(f"{named(command)} {what}")
        names = {
            "event": event,
            "source": f"/dev/{mount.device}",
            "target": next(iter(mount.targets), ""),
            "fstype": mount.fstype,
            "node": self._node,
            "rule": mount.rule,
        }
        told = {"schema": 1, "event": event, "node": self._node, **mount.facts()}
        words = filled(command, names, lambda name: not name.startswith("-"))
        await self._commands.call(words, WITHIN_S, reads=to_json(told).encode() + b"\n")

    def _failed(self, sentence: str, mount: GuardedMount) -> None:
        log.warning("%s", sentence)
        self._notice("command-failed", sentence, {"rule": mount.rule, "device": mount.device})
