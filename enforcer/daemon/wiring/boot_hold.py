# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the hold."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from enforcer.boot.fstab.check import Site
from enforcer.daemon.boot_hold.ended_claims import EndedClaims
from enforcer.daemon.boot_hold.labels import Labels
from enforcer.daemon.boot_hold.looks import Look, Node
from enforcer.daemon.boot_hold.new_luns import NewLuns
from enforcer.daemon.boot_hold.note_file import NoteFile
from enforcer.daemon.boot_hold.upkeep import Upkeep
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.linux.systemd import Systemd

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import Managed


@dataclass(frozen=True, kw_only=True)
class Hold(Feature):
    """``look`` brings the files and the findings up to date, and ``note_lines`` only the note."""

    look: Callable[[], Awaitable[None]]
    note_lines: Callable[[], Awaitable[None]]
    after_look: Callable[
        [Callable[[Look], Awaitable[None]]], None
    ]  # adds a listener; Feature has on_look for the store


def wire(base: Base, core: Core, resources: Callable[[], Sequence[Managed] | None]) -> Hold:
    settings, start, places = base.settings, base.start, tuple(map(str, base.settings.paths.policy_dirs))
    whole = base.volume_maps.whole_groups
    node = Node(start.root, base.run_dir, Site.of(settings), whole, settings.store.device, places)
    new_luns = NewLuns(core.devices)
    upkeep = Upkeep(
        node,
        core.devices,
        base.policy,
        Labels(base.disks),
        NoteFile(start.root, places, partial(Systemd, root=start.root), pacemaker=node.site.pacemaker),
        new_luns,
        core.view,
        resources,
        base.store.nodes,
        base.recorder.notice,
        audit_only=start.audit_only,
    )
    return Hold(
        look=upkeep.look,
        note_lines=upkeep.note_lines,
        after_look=upkeep.after_look,
        findings=(lambda: upkeep.found,),
        acting={"hold": upkeep.answer, "hold-layers": upkeep.layers, "note-lines": upkeep.lines},
        on_look=(new_luns.round_begins, upkeep.hear_round),
        on_leases=(new_luns.round_has_ended, EndedClaims(core.devices, upkeep.look).round_has_ended),
        on_start=(upkeep.start,),
        on_stop=(upkeep.stop,),
        loops=(upkeep.run, upkeep.watch),
    )
