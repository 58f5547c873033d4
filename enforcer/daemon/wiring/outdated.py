# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the watch over outdated stacks."""

from __future__ import annotations

from dataclasses import dataclass

from enforcer.daemon.checks.outdated_remedies import describe
from enforcer.daemon.checks.outdated_watch import OutdatedWatch
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.outdated_stacks import OutdatedStacks
from enforcer.daemon.wiring.core import Base
from enforcer.daemon.wiring.feature import Feature
from enforcer.kernel.tables import Tables


@dataclass(frozen=True, kw_only=True)
class OutdatedFeature(Feature):
    watch: OutdatedWatch


def load_state(base: Base) -> OutdatedStacks:
    """Load the outdated stacks that the previous daemon found. The guard's first entries need them."""
    return OutdatedStacks(base.run_dir / "outdated.json", base.me.boot_id)


def wire(base: Base, tables: Tables, devices: Devices, stacks: OutdatedStacks) -> OutdatedFeature:
    watch = OutdatedWatch(stacks, devices, tables, base.disks, base.me, base.recorder.notice)
    watch.forget_stopped()

    def status() -> dict[str, object]:
        found = describe(watch.forget_stopped(), devices.catalogue)
        return {"outdated": found} if found else {}

    return OutdatedFeature(watch=watch, status=(status,), on_store_read=(watch.on_snapshot,))
