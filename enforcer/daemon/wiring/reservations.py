# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the verbs about reservations."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from enforcer.daemon.reservations.entries import Entries
from enforcer.daemon.reservations.evict_verbs import EvictVerbs
from enforcer.daemon.status.left_verb import LeftVerb
from enforcer.daemon.status.trial_verb import TrialVerb
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature


@asynccontextmanager
async def wired(base: Base, core: Core) -> AsyncIterator[Feature]:
    """Let a trial remove its keys at the end."""
    trials = TrialVerb(core.devices.catalogue, core.leases.idle, core.reservations, base.store, base.recorder.notice)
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
