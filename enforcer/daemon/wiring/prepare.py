# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the steps that run before a mount or an umount."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from enforcer.audit.failures import FailureLog
from enforcer.daemon.prepare.before_umount import UmountClearer
from enforcer.daemon.prepare.commands import CommandRunner
from enforcer.daemon.prepare.outlook import OutlookVerb
from enforcer.daemon.prepare.preparation import MountPreparation
from enforcer.daemon.prepare.prepare_verbs import PrepareVerbs
from enforcer.daemon.prepare.runs import PreparationRuns
from enforcer.daemon.requests.stages.resolver import DeviceResolver
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature


@dataclass(frozen=True, kw_only=True)
class PreparingFeature(Feature):
    preparation: MountPreparation


@asynccontextmanager
async def wired(base: Base, core: Core, resolver: DeviceResolver) -> AsyncIterator[PreparingFeature]:
    """Resume the runs of an earlier daemon, yield the feature, and stop all runs at exit."""
    commands = CommandRunner(failures=FailureLog(base.run_dir))
    runs = PreparationRuns(base.run_dir, base.recorder.notice, core.leases.uses.is_mounted_or_open, commands)
    runs.restore()
    try:
        clearer = UmountClearer(base.policy, core.devices.catalogue, commands, base.recorder.notify_caller)
        preparation = MountPreparation(base.policy, runs, resolver.resolve, clearer)
        outlook = OutlookVerb(base.policy, preparation, base.store_health, core.view, lambda: core.devices.known)
        verbs = {**PrepareVerbs(preparation).verbs(), "prepare-outlook": outlook.answer}
        yield PreparingFeature(preparation=preparation, acting=verbs, on_kernel_event=(preparation.on_event,))
    finally:
        await runs.close()
