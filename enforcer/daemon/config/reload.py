# SPDX-License-Identifier: GPL-2.0-or-later
"""A reload: the policy is read again, and how the store is reached. Both, or neither if there is a mistake in one."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.config import last_policy
from enforcer.daemon.config.backends import make_access
from enforcer.daemon.config.files import Taken, policy_stamp
from enforcer.daemon.config.policies import first_policy, tell_fstypes
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.reporting.recorder import Recorder
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.kernel.tables import Tables
from enforcer.linux.files.late_writes import LateWrites
from enforcer.node import guarantee_offer
from enforcer.policy import parse
from enforcer.policy.checks import never
from enforcer.policy.document import Problem
from enforcer.policy.parse import PolicyErrors
from enforcer.policy.rules import Implicit, Policy, only_recording
from enforcer.settings import Settings, keep_copy, last_copy, membership
from enforcer.settings import load as load_settings
from enforcer.settings.changes import DAEMON, after_reload, values
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

log = logging.getLogger(__name__)


class Configuration:
    """What the files say. ``access`` is the way to etcd or Kubernetes; None for every other store."""

    def __init__(self, settings: Settings, *, audit_only: bool, policy_given: bool) -> None:
        """``audit_only``: no rule refuses anything. ``policy_given``: by the command line. Raises BadConfiguration."""
        self._settings, self._audit_only, self._policy_given = settings, audit_only, policy_given
        self._late = LateWrites()
        stamp = policy_stamp(settings)
        policy, read = first_policy(settings, given=policy_given)
        self.first_policy = only_recording(policy) if audit_only else policy
        self.access = make_access(settings)
        if isinstance(read, PolicyErrors):
            log.error("the policy that loaded last holds, because of: %s", for_terminal(read.for_journal(), 2048))
            stamp = None  # so that each look at the files reports the mistakes
        else:
            self._keep_policy(read)
        self._keep_settings(settings)
        self.taken = Taken(settings, values(settings, DAEMON), self.first_policy, stamp)
        self._warned = set[Problem]()
        self._warn(settings, self.first_policy)

    async def read_again(self, generation: int) -> Policy:
        """The policy as it is now; ``access`` goes by the new settings.

        Raises EnforcerError; nothing has changed then.
        """
        taken, contents = await asyncio.to_thread(self._read, generation)
        fresh = taken.settings.store
        # not in the thread: its connections belong to the loop
        if self.access is not None and membership.is_same(fresh, self._settings.store) and self.access.change(fresh):
            log.info("%s is reached by %s now", fresh.kind, " ".join(fresh.endpoints))
        guarantee_offer.note(Path(self._settings.paths.run_dir), taken.settings)
        self.taken = taken
        await asyncio.to_thread(self._keep_policy, contents)
        await asyncio.to_thread(self._keep_settings, taken.settings)
        return taken.policy

    def _read(self, generation: int) -> tuple[Taken, Mapping[str, bytes]]:
        fresh = load_settings(self._settings.file or None)
        stamp = policy_stamp(self._settings)
        contents, problems = parse.read(self._settings.paths.policy_dirs)
        policy = parse.of_contents(contents, problems, generation=generation)
        policy = only_recording(policy) if self._audit_only else policy
        self._warn(fresh, policy)
        return Taken(fresh, after_reload(self.taken.in_force, values(fresh, DAEMON)), policy, stamp), contents

    def _keep_policy(self, contents: Mapping[str, bytes]) -> None:
        if self._policy_given:  # a trial by hand must not become the service's policy
            return
        try:
            self._late.attempt(
                last_policy.file_for(self._settings), partial(last_policy.keep, self._settings, contents)
            )
        except OSError as error:
            log.warning("cannot keep a copy of the policy, for a start after a mistake in it: %s", error)

    def _keep_settings(self, settings: Settings) -> None:
        try:
            if settings.file:
                self._late.attempt(last_copy(settings.file), partial(keep_copy, settings.file))
        except OSError as error:
            log.warning("cannot keep a copy of the settings, for a start after a mistake in them: %s", error)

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
        pending: Callable[[], list[dict[str, object]]],
        prepare: Callable[[], Awaitable[None]],
        read_new_disks: Callable[[], Awaitable[None]],
    ) -> None:
        """``pending()``: the changed settings that no reload applies. ``prepare()`` precedes a new policy."""
        self._pending, self._prepare, self._read_new_disks = pending, prepare, read_new_disks
        self._configuration, self._policy, self._tables = configuration, policy, tables
        self._devices, self._uncounted, self._recorder = devices, uncounted, recorder
        self._turn = asyncio.Lock()
        self._soon = set[asyncio.Task[None]]()

    async def now(self) -> Policy:
        """The policy that is in force everywhere when this returns. Reloads wait for each other.

        Raises EnforcerError; what was in force then stays.
        """
        async with self._turn:
            generation = self._policy.now.generation
            try:
                policy = await self._configuration.read_again(generation + 1)
            except EnforcerError as error:
                why = error.for_journal()
                log.error("the policy was not reloaded, generation %d stays in force: %s", generation, why)
                raise
            await self._prepare()
            self._policy.now = policy
            disks_wait = self._devices.classifier.keep_uncompared_closed()
            tell_fstypes(policy, self._tables)
            self._tables.configure(unknown_allow=int(policy.defaults.unknown is Implicit.PERMIT))
            await self._devices.classifier.judge_again()
            if disks_wait:
                await self._read_new_disks()
            self._uncounted.look_again()
            self._recorder.log.reopen()
            said = f"policy generation {policy.generation} is in force"
            self._recorder.notice("reload", said, {"policy": policy.digest})
            if names := ", ".join(str(each["setting"]) for each in self._pending()):
                log.warning("a reload does not apply %s; for what does, run enforcer status", for_terminal(names, 2048))
            return policy

    def soon(self) -> None:
        """As :meth:`try_now`, beside other work."""
        task = asyncio.create_task(self.try_now())
        self._soon.add(task)
        task.add_done_callback(self._soon.discard)

    async def try_now(self) -> None:
        """As :meth:`now`. A mistake is only logged."""
        with contextlib.suppress(EnforcerError):
            await self.now()

    async def answer(self, _request: Mapping[str, object]) -> dict[str, object]:
        """The verb ``policy-reload``."""
        policy = await self.now()
        told = {"generation": policy.generation, "digest": policy.digest, "rules": len(policy.rules)}
        return {**told, "pending": self._pending()}
