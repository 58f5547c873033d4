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

from enforcer.audit.failures import FailureLog
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.prepare.commands import Argv, CommandRunner, StepFailed, safe_command_name
from enforcer.linux.processes.trusted_programs import untrusted_reason
from enforcer.model.events import GONE, MOUNTED
from enforcer.model.mounted import GuardedMount
from enforcer.policy.steps import fill_arguments
from enforcer.util.escape import to_json

log = logging.getLogger(__name__)
QUEUE_COUNT = 4
MAX_WAITING = 1000
TIMEOUT_S = 30.0
Job = tuple[str, GuardedMount, Argv]


class RuleCommands:
    """Queues and runs the commands of rules for mounts and umounts.

    ``node``: this node's name. ``notice(kind, sentence, facts)`` writes to the audit log.
    """

    def __init__(
        self,
        node: str,
        policy: CurrentPolicy,
        notice: Callable[[str, str, dict[str, object]], None],
        failures: FailureLog,
    ) -> None:
        self._node, self._policy, self._notice = node, policy, notice
        self._commands = CommandRunner(steps=False, failures=failures)
        self._queues = [deque[Job]() for _ in range(QUEUE_COUNT)]
        self._working: dict[int, asyncio.Task[None]] = {}  # by the place of the queue
        self._targets: dict[str, tuple[str, ...]] = {}  # of what is mounted, for after a lazy umount
        self._dropped = 0

    def on_mount_event(self, event: str, mount: GuardedMount) -> None:
        """Queue the rule's command for a filesystem that was mounted, or is gone."""
        rule = self._policy.now.rule(mount.rule)
        command = () if rule is None else rule.on_mounted if event == MOUNTED else rule.on_gone
        if event == GONE:
            known = self._targets.pop(mount.id, ())
            mount = replace(mount, targets=mount.targets or known)
        elif rule is not None and rule.on_gone:
            self._targets[mount.id] = mount.targets
        if not command:
            return
        if sum(map(len, self._queues)) >= MAX_WAITING:
            self._dropped += 1
            return
        index = crc32(mount.dev.encode()) % QUEUE_COUNT
        self._queues[index].append((event, mount, command))
        if index not in self._working:
            self._working[index] = asyncio.create_task(self._work(index))

    async def _work(self, index: int) -> None:
        """Run the commands of one queue until it is empty."""
        queue = self._queues[index]
        while queue:
            event, mount, command = queue.popleft()
            try:
                await self._call(event, mount, command)
            except (StepFailed, ValueError) as error:
                self._report_failure(f"rule {mount.rule}, {mount.device} is {event}: {error}", mount)
            except Exception:
                log.exception("a command of rule %s could not be run", mount.rule)
            if self._dropped:
                dropped, self._dropped = self._dropped, 0
                self._report_failure(
                    f"{dropped} commands of rules were not run, because {MAX_WAITING} others waited", mount
                )
        del self._working[index]

    async def _call(self, event: str, mount: GuardedMount, command: Argv) -> None:
        """Run one command. Raises StepFailed, ValueError."""
        if problem := await asyncio.to_thread(untrusted_reason, command[0]):
            raise StepFailed(f"{safe_command_name(command)} {problem}")
        names = {
            "event": event,
            "source": f"/dev/{mount.device}",
            "target": next(iter(mount.targets), ""),
            "fstype": mount.fstype,
            "node": self._node,
            "rule": mount.rule,
        }
        payload = {"schema": 1, "event": event, "node": self._node, **mount.as_json()}
        words = fill_arguments(command, names, lambda name: not name.startswith("-"))
        await self._commands.run_checked(words, TIMEOUT_S, stdin=to_json(payload).encode() + b"\n")

    def _report_failure(self, message: str, mount: GuardedMount) -> None:
        log.warning("%s", message)
        self._notice("command-failed", message, {"rule": mount.rule, "device": mount.device})
