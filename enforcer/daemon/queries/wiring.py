# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the verbs that show devices and leases."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial

from enforcer.daemon.core import Base, Core
from enforcer.daemon.feature import Feature
from enforcer.daemon.queries.keys_verb import KeysVerb
from enforcer.daemon.queries.layers_verb import LayersVerb
from enforcer.daemon.queries.own_devices import OwnDevices, _Places
from enforcer.daemon.queries.verbs import Unasked, Who
from enforcer.daemon.reporting import status
from enforcer.workflow.inspection.readers import Looking
from enforcer.workflow.leasing.conflicts import Conflicts


@contextmanager
def wired(
    base: Base, core: Core, conflicts: Conflicts, unasked: Unasked | None = None, places: _Places | None = None
) -> Iterator[Feature]:
    """Keep the threads that read disks until the end."""
    own = OwnDevices(core.devices, core.leases, core.tables, core.session, base.me.node)
    who = Who(base.me, own, base.store, core.view, conflicts, unasked, state=base.store_state, places=places)
    with closing(Looking(base.me.node, base.disks)) as looking:
        yield Feature(
            reading={
                "who": who.answer,
                "layers": LayersVerb(own, base.store, core.view, conflicts, looking, places).answer,
                "reservations": KeysVerb(core.devices, core.reservations, base.store, looking).answer,
            },
            status=(partial(status.of_daemon, base.me, base.policy, core.devices, audit_only=base.start.audit_only),),
        )
