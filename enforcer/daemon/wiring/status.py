# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the verbs that show devices and leases."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial

from enforcer.cluster.view import ClusterView
from enforcer.daemon.control.server import Answer, Verb
from enforcer.daemon.leases.conflicts import ConflictTracker
from enforcer.daemon.status import sections
from enforcer.daemon.status.keys_verb import KeysVerb
from enforcer.daemon.status.layers_verb import LayersVerb
from enforcer.daemon.status.own_devices import OwnDevices, _AddMountPoints
from enforcer.daemon.status.readers import LayerReader
from enforcer.daemon.status.verbs import StatusVerb, UnguardedWriters, WhoVerb
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature

_Refresh = Callable[[], Awaitable[object]]


def make_status_verb(
    view: ClusterView,
    all_sections: Callable[[], Answer],
    refresh_hold: _Refresh,
    refresh_files: _Refresh,
    refresh_warnings: _Refresh,
    refresh_cib: Callable[[float], Awaitable[object]],
) -> Verb:
    """Return the verb ``status``, which refreshes what it reports."""

    async def status(request: Mapping[str, object]) -> Answer:
        await refresh_hold()  # the check of the next boot reads what this writes
        await asyncio.gather(refresh_files(), refresh_warnings())
        asked_s = asyncio.get_running_loop().time()
        answer = await StatusVerb(view, all_sections).answer(request)  # which reads the cluster manager
        await refresh_cib(asked_s)
        return answer

    return status


@contextmanager
def wired(
    base: Base, core: Core, conflicts: ConflictTracker, unguarded_writers: UnguardedWriters, places: _AddMountPoints
) -> Iterator[Feature]:
    """Yield the feature, and keep the threads that read disks until exit."""
    own = OwnDevices(core.devices, core.leases, core.tables, core.session, base.me.node)
    who = WhoVerb(
        base.me, own, base.store, core.view, conflicts, unguarded_writers, state=base.store_health, places=places
    )
    with closing(LayerReader(base.me.node, base.disks)) as inspector:
        yield Feature(
            reading={
                "who": who.answer,
                "layers": LayersVerb(own, base.store, core.view, conflicts, inspector, places).answer,
                "reservations": KeysVerb(core.devices.catalogue, core.reservations, base.store, inspector).answer,
            },
            status=(
                partial(sections.daemon_section, base.me, base.policy, core.devices, audit_only=base.start.audit_only),
            ),
        )
