# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the hold."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from enforcer.boot.fstab.check import SiteSettings
from enforcer.daemon.boot_hold.ended_claims import EndedClaimWatch
from enforcer.daemon.boot_hold.labels import LabelCache
from enforcer.daemon.boot_hold.new_luns import NewLuns
from enforcer.daemon.boot_hold.note_file import BootNoteFile
from enforcer.daemon.boot_hold.snapshot import HoldSettings, HoldSnapshot
from enforcer.daemon.boot_hold.updater import HoldUpdater
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.linux.systemd import SystemdBus

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource


@dataclass(frozen=True, kw_only=True)
class HoldFeature(Feature):
    """The boot hold. ``refresh`` updates the files and the findings, ``write_note`` only the note."""

    refresh: Callable[[], Awaitable[None]]
    write_note: Callable[[], Awaitable[None]]
    add_listener: Callable[
        [Callable[[HoldSnapshot], Awaitable[None]]], None
    ]  # adds a listener; Feature has on_store_read for the store


def wire(base: Base, core: Core, resources: Callable[[], Sequence[ManagedResource] | None]) -> HoldFeature:
    settings, start, places = base.settings, base.start, tuple(map(str, base.settings.paths.policy_dirs))
    whole = base.volume_maps.whole_groups
    node = HoldSettings(
        start.root, base.run_dir, SiteSettings.from_settings(settings), whole, settings.store.device, places
    )
    new_luns = NewLuns(core.devices.catalogue)
    updater = HoldUpdater(
        node,
        core.devices,
        base.policy,
        LabelCache(base.disks),
        BootNoteFile(start.root, places, partial(SystemdBus, root=start.root), pacemaker=node.site.pacemaker),
        new_luns,
        core.view,
        resources,
        base.store.nodes,
        base.recorder.notice,
        audit_only=start.audit_only,
    )
    return HoldFeature(
        refresh=updater.refresh,
        write_note=updater.write_note,
        add_listener=updater.add_listener,
        findings=(lambda: updater.found,),
        acting={
            "hold": updater.answer_hold,
            "hold-layers": updater.answer_layers,
            "note-lines": updater.answer_note_lines,
        },
        on_store_read=(new_luns.on_round_start, updater.on_round),
        on_leases=(new_luns.on_round_end, EndedClaimWatch(core.devices, updater.refresh).on_round_end),
        on_start=(updater.start,),
        on_stop=(updater.stop,),
        loops=(updater.run, updater.watch),
    )
