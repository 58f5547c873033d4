# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the verbs that show devices and leases."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial

from enforcer.daemon.leases.conflicts import Conflicts
from enforcer.daemon.status import sections
from enforcer.daemon.status.keys_verb import KeysVerb
from enforcer.daemon.status.layers_verb import LayersVerb
from enforcer.daemon.status.own_devices import OwnDevices, _Places
from enforcer.daemon.status.readers import Looking
from enforcer.daemon.status.verbs import Unasked, Who
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature


@contextmanager
def wired(base: Base, core: Core, conflicts: Conflicts, unasked: Unasked, places: _Places) -> Iterator[Feature]:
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
            status=(partial(sections.of_daemon, base.me, base.policy, core.devices, audit_only=base.start.audit_only),),
        )
