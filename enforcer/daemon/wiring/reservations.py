# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the verbs about reservations."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from enforcer.daemon.reservations.evict_verbs import EvictVerbs
from enforcer.daemon.reservations.unmatched_entries import UnmatchedEntries
from enforcer.daemon.status.leftover_keys_verb import LeftoverKeysVerb
from enforcer.daemon.status.trial_verb import TrialVerb
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature


@asynccontextmanager
async def wired(base: Base, core: Core) -> AsyncIterator[Feature]:
    """Yield the feature, and let a trial remove its keys at exit."""
    trials = TrialVerb(
        core.devices.catalogue, core.leases.idle_luns, core.reservations, base.store, base.recorder.notice
    )
    evictions = EvictVerbs(core.reservations, base.store, base.reserved)
    left = LeftoverKeysVerb(core.reservations, core.leases, base.reserved.keys)
    try:
        yield Feature(
            acting={
                "reservation-test": trials.answer,
                "reservations-give-up": left.give_up,
                "evict": evictions.evict,
                "evict-status": evictions.status,
            },
            status=(left.status,),
            findings=(UnmatchedEntries(base.reserved.masks, core.devices, base.policy, base.start.root).findings,),
        )
    finally:
        await trials.close()
