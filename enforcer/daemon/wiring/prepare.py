# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the steps that run before a mount or an umount."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from enforcer.audit.failures import Failures
from enforcer.daemon.prepare.before_umount import Clearing
from enforcer.daemon.prepare.commands import Commands
from enforcer.daemon.prepare.outlook import Outlook
from enforcer.daemon.prepare.preparation import Preparation
from enforcer.daemon.prepare.prepare_verbs import PrepareVerbs
from enforcer.daemon.prepare.runs import Runs
from enforcer.daemon.requests.stages.resolver import Resolver
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature


@dataclass(frozen=True, kw_only=True)
class Preparing(Feature):
    preparation: Preparation


@asynccontextmanager
async def wired(base: Base, core: Core, resolver: Resolver) -> AsyncIterator[Preparing]:
    """Take up the runs of an earlier daemon, and end all runs at the end."""
    commands = Commands(failures=Failures(base.run_dir))
    runs = Runs(base.run_dir, base.recorder.notice, core.leases.uses.mounted_or_open, commands)
    runs.take_up()
    try:
        clearing = Clearing(base.policy, core.devices.catalogue, commands, base.recorder.tell)
        preparation = Preparation(base.policy, runs, resolver.find, clearing)
        outlook = Outlook(base.policy, preparation, base.store_state, core.view, lambda: core.devices.known)
        verbs = {**PrepareVerbs(preparation).verbs(), "prepare-outlook": outlook.answer}
        yield Preparing(preparation=preparation, acting=verbs, on_kernel_event=(preparation.heard,))
    finally:
        await runs.close()
