# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the verbs about reservations."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from enforcer.daemon.core import Base, Core
from enforcer.daemon.feature import Feature
from enforcer.daemon.reserving.entries import Entries
from enforcer.daemon.reserving.evict_verbs import EvictVerbs
from enforcer.daemon.reserving.left_verb import LeftVerb
from enforcer.daemon.reserving.trial_verb import TrialVerb


@asynccontextmanager
async def wired(base: Base, core: Core) -> AsyncIterator[Feature]:
    """Let a trial remove its keys at the end."""
    trials = TrialVerb(core.devices, core.leases.idle, core.reservations, base.store, base.recorder.notice)
    evictions = EvictVerbs(core.reservations, base.store, base.reserved)
    left = LeftVerb(core.reservations, core.leases, base.reserved.keys)
    try:
        yield Feature(
            acting={
                "reservation-test": trials.answer,
                "reservations-give-up": left.give_up,
                "evict": evictions.evict,
                "evict-status": evictions.status,
            },
            status=(left.status,),
            findings=(Entries(base.reserved.masks, core.devices, base.policy, base.start.root).findings,),
        )
    finally:
        await trials.close()
