# SPDX-License-Identifier: GPL-2.0-or-later
"""A reload: the policy is read again, and how the store is reached. Both, or neither if there is a mistake in one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping

from enforcer.daemon.backends import make_access
from enforcer.daemon.policies import load_policy, tell_fstypes
from enforcer.daemon.reporting.recorder import Recorder
from enforcer.kernel.tables import Tables
from enforcer.model.errors import EnforcerError
from enforcer.model.escape import for_terminal
from enforcer.policy import never
from enforcer.policy.document import Problem
from enforcer.policy.rules import Implicit, Policy
from enforcer.settings import Settings, membership
from enforcer.settings import load as load_settings
from enforcer.workflow.current_policy import CurrentPolicy
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.leasing.uncounted_uses import UncountedUses

log = logging.getLogger(__name__)


class Configuration:
    """What the files say. ``access`` is the way to etcd or Kubernetes; None for every other store."""

    def __init__(self, settings: Settings, *, audit_only: bool) -> None:
        """``audit_only``: no rule refuses anything. Raises BadConfiguration."""
        self._settings, self._audit_only = settings, audit_only
        self.last_read = settings
        self.first_policy = load_policy(settings, 1, audit_only=audit_only)
        self.access = make_access(settings)
        self.accepted = settings.findings.accept
        self._warned = set[Problem]()
        self._warn(settings, self.first_policy)

    async def read_again(self, generation: int) -> Policy:
        """The policy as it is now; ``access`` goes by the new settings.

        Raises EnforcerError; nothing has changed then.
        """
        settings, policy = await asyncio.to_thread(self._read, generation)
        self.accepted = settings.findings.accept
        fresh = settings.store
        # not in the thread: its connections belong to the loop
        if self.access is not None and membership.is_same(fresh, self._settings.store) and self.access.change(fresh):
            log.info("%s is reached by %s now", fresh.kind, " ".join(fresh.endpoints))
        self.last_read = settings
        return policy

    def _read(self, generation: int) -> tuple[Settings, Policy]:
        fresh = load_settings(self._settings.file or None)
        policy = load_policy(self._settings, generation, audit_only=self._audit_only)
        self._warn(fresh, policy)
        return fresh, policy

    def _warn(self, settings: Settings, policy: Policy) -> None:
        """Log the keys without effect and the masks that match nothing. A reload logs only new ones."""
        found = dict.fromkeys((*settings.warnings, *never.warnings(policy)))
        for problem in found:
            if problem not in self._warned:
                log.warning("%s", for_terminal(problem.for_journal(), 2048))
        self._warned = set(found)


class Reload:
    """Brings a new policy into force everywhere."""

    def __init__(
        self,
        configuration: Configuration,
        policy: CurrentPolicy,
        tables: Tables,
        devices: Devices,
        uncounted: UncountedUses,
        recorder: Recorder,
    ) -> None:
        self._configuration, self._policy, self._tables = configuration, policy, tables
        self._devices, self._uncounted, self._recorder = devices, uncounted, recorder
        self._turn = asyncio.Lock()
        self._soon = set[asyncio.Task[None]]()

    async def now(self) -> Policy:
        """The policy that is in force everywhere when this returns. Reloads wait for each other.

        Raises EnforcerError; what was in force then stays.
        """
        async with self._turn:
            policy = await self._configuration.read_again(self._policy.now.generation + 1)
            self._policy.now = policy
            tell_fstypes(policy, self._tables)
            self._tables.configure(unknown_allow=int(policy.defaults.unknown is Implicit.ALLOW))
            await self._devices.judge_again()
            self._uncounted.look_again()
            self._recorder.log.reopen()
            said = f"policy generation {policy.generation} is in force"
            self._recorder.notice("reload", said, {"policy": policy.digest})
            return policy

    def soon(self) -> None:
        """As :meth:`try_now`, beside other work."""
        task = asyncio.create_task(self.try_now())
        self._soon.add(task)
        task.add_done_callback(self._soon.discard)

    async def try_now(self) -> None:
        """As :meth:`now`. A mistake is only logged."""
        try:
            await self.now()
        except EnforcerError as error:
            generation = self._policy.now.generation
            log.error("the policy was not reloaded, generation %d stays in force: %s", generation, error.for_journal())

    async def answer(self, _request: Mapping[str, object]) -> dict[str, object]:
        """The verb ``policy-reload``."""
        policy = await self.now()
        return {"generation": policy.generation, "digest": policy.digest, "rules": len(policy.rules)}
