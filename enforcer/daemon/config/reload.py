# SPDX-License-Identifier: GPL-2.0-or-later
"""Reload the policy and the access to the store: both, or neither if one has an error."""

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
from enforcer.daemon.config.files import LoadedConfig, policy_stamp
from enforcer.daemon.config.policies import configure_fstypes, load_first_policy
from enforcer.daemon.devices.classifier import Classifier
from enforcer.daemon.reporting.recorder import AuditRecorder
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.kernel.tables import Tables
from enforcer.linux.files.late_writes import LateWrites
from enforcer.node import guarantee_offer
from enforcer.policy import parse
from enforcer.policy.checks import mask_warnings
from enforcer.policy.document import Problem
from enforcer.policy.parse import PolicyErrors
from enforcer.policy.rules import Implicit, Policy, as_audit_only
from enforcer.settings import Settings, last_copy_path, membership, save_copy
from enforcer.settings import load as load_settings
from enforcer.settings.changes import DAEMON, after_reload, values
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

log = logging.getLogger(__name__)


class DaemonConfiguration:
    """The settings and policy as loaded from the files.

    ``access`` is the client for etcd or Kubernetes, and None for every other store.
    """

    def __init__(self, settings: Settings, *, audit_only: bool, policy_given: bool) -> None:
        """Load the first policy. Raises BadConfiguration.

        With ``audit_only``, no rule refuses anything. With ``policy_given``, the command line names the policy.
        """
        self._settings, self._audit_only, self._policy_given = settings, audit_only, policy_given
        self._late = LateWrites()
        stamp = policy_stamp(settings)
        policy, read = load_first_policy(settings, given=policy_given)
        self.first_policy = as_audit_only(policy) if audit_only else policy
        self.access = make_access(settings)
        if isinstance(read, PolicyErrors):
            log.error("the policy that loaded last holds, because of: %s", for_terminal(read.for_journal(), 2048))
            stamp = None  # so that each check of the files reports the errors
        else:
            self._save_policy_copy(read)
        self._save_settings_copy(settings)
        self.loaded = LoadedConfig(settings, values(settings, DAEMON), self.first_policy, stamp)
        self._warned = set[Problem]()
        self._warn(settings, self.first_policy)

    def accepted_findings(self) -> tuple[str, ...]:
        """Return the findings that the loaded settings accept."""
        return self.loaded.settings.findings.accept

    async def reload(self, generation: int) -> Policy:
        """Read the files again, update ``access``, and return the new policy.

        Raises EnforcerError; nothing has changed then.
        """
        loaded, contents = await asyncio.to_thread(self._read, generation)
        fresh = loaded.settings.store
        # not in the thread: its connections belong to the loop
        if (
            self.access is not None
            and membership.is_same_store(fresh, self._settings.store)
            and self.access.reconfigure(fresh)
        ):
            log.info("%s is reached by %s now", fresh.kind, " ".join(fresh.endpoints))
        guarantee_offer.record_allowed(Path(self._settings.paths.run_dir), loaded.settings)
        self.loaded = loaded
        await asyncio.to_thread(self._save_policy_copy, contents)
        await asyncio.to_thread(self._save_settings_copy, loaded.settings)
        return loaded.policy

    def _read(self, generation: int) -> tuple[LoadedConfig, Mapping[str, bytes]]:
        fresh = load_settings(self._settings.file or None)
        stamp = policy_stamp(self._settings)
        contents, problems = parse.read(self._settings.paths.policy_dirs)
        policy = parse.from_contents(contents, problems, generation=generation)
        policy = as_audit_only(policy) if self._audit_only else policy
        self._warn(fresh, policy)
        return LoadedConfig(fresh, after_reload(self.loaded.in_force, values(fresh, DAEMON)), policy, stamp), contents

    def _save_policy_copy(self, contents: Mapping[str, bytes]) -> None:
        if self._policy_given:  # a trial by hand must not become the service's policy
            return
        try:
            self._late.attempt(
                last_policy.file_for(self._settings), partial(last_policy.save, self._settings, contents)
            )
        except OSError as error:
            log.warning("cannot keep a copy of the policy, for a start after a mistake in it: %s", error)

    def _save_settings_copy(self, settings: Settings) -> None:
        try:
            if settings.file:
                self._late.attempt(last_copy_path(settings.file), partial(save_copy, settings.file))
        except OSError as error:
            log.warning("cannot keep a copy of the settings, for a start after a mistake in them: %s", error)

    def _warn(self, settings: Settings, policy: Policy) -> None:
        """Log the keys without effect and the masks that match nothing. A reload logs only new ones."""
        found = dict.fromkeys((*settings.warnings, *mask_warnings.warnings(policy)))
        for problem in found:
            if problem not in self._warned:
                log.warning("%s", for_terminal(problem.for_journal(), 2048))
        self._warned = set(found)


class Reloader:
    """Brings a new policy into force everywhere."""

    def __init__(
        self,
        configuration: DaemonConfiguration,
        policy: CurrentPolicy,
        tables: Tables,
        classifier: Classifier,
        uncounted: UncountedUses,
        recorder: AuditRecorder,
        pending: Callable[[], list[dict[str, object]]],
        prepare: Callable[[], Awaitable[None]],
        read_new_disks: Callable[[], Awaitable[None]],
    ) -> None:
        """Store the collaborators.

        ``pending()`` lists the changed settings that no reload applies. ``prepare()`` is called before a new policy.
        """
        self._pending, self._prepare, self._read_new_disks = pending, prepare, read_new_disks
        self._configuration, self._policy, self._tables = configuration, policy, tables
        self._classifier, self._uncounted, self._recorder = classifier, uncounted, recorder
        self._lock = asyncio.Lock()
        self._background = set[asyncio.Task[None]]()

    async def reload(self) -> Policy:
        """Reload, and return the policy, which is then in force everywhere.

        Reloads wait for each other. Raises EnforcerError; what was in force then stays.
        """
        async with self._lock:
            generation = self._policy.now.generation
            try:
                policy = await self._configuration.reload(generation + 1)
            except EnforcerError as error:
                reason = error.for_journal()
                log.error("the policy was not reloaded, generation %d stays in force: %s", generation, reason)
                raise
            await self._prepare()
            self._policy.now = policy
            disks_wait = self._classifier.block_uncompared()
            configure_fstypes(policy, self._tables)
            self._tables.configure(unknown_allow=int(policy.defaults.unknown is Implicit.PERMIT))
            await self._classifier.reclassify()
            if disks_wait:
                await self._read_new_disks()
            self._uncounted.request_scan()
            self._recorder.log.reopen()
            message = f"policy generation {policy.generation} is in force"
            self._recorder.notice("reload", message, {"policy": policy.digest})
            if names := ", ".join(str(each["setting"]) for each in self._pending()):
                log.warning("a reload does not apply %s; for what does, run enforcer status", for_terminal(names, 2048))
            return policy

    def reload_in_background(self) -> None:
        """Run :meth:`try_reload` as a background task."""
        task = asyncio.create_task(self.try_reload())
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    async def try_reload(self) -> None:
        """Run :meth:`reload`, and only log an error."""
        with contextlib.suppress(EnforcerError):
            await self.reload()

    async def answer(self, _request: Mapping[str, object]) -> dict[str, object]:
        """Answer the verb ``policy-reload``."""
        policy = await self.reload()
        summary = {"generation": policy.generation, "digest": policy.digest, "rules": len(policy.rules)}
        return {**summary, "pending": self._pending()}
