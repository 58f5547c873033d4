# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the homes of the held stacks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from enforcer.boot.fstab import layers
from enforcer.boot.hold import line_stacks
from enforcer.daemon.boot_hold.looks import Look
from enforcer.daemon.fencing.blockers import InTheWay
from enforcer.daemon.homes.holders import Holders
from enforcer.daemon.homes.managers import Managers
from enforcer.daemon.homes.stacks import Stacks
from enforcer.daemon.homes.tracker import Tracker
from enforcer.daemon.homes.users import Users
from enforcer.daemon.homes.verdicts import Verdicts
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.lvm.groups import Groups
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import Managed


@dataclass(frozen=True, kw_only=True)
class Homes(Feature):
    entries: Callable[[], frozenset[str]]  # to publish


def wire(
    base: Base,
    core: Core,
    look_again: Callable[[], Awaitable[None]],
    after_look: Callable[[Callable[[Look], Awaitable[None]]], None],
    resources: Callable[[], Sequence[Managed] | None],
    groups: Groups,
    in_the_way: InTheWay,
    peers: PeerUses,
) -> Homes:
    """``look_again`` and ``after_look`` are those of the hold."""
    root = base.start.root
    managers = Managers(core.view, resources, root)
    tracker = Tracker(root, base.me, core.devices, core.leases, lambda: peers.records, managers, Users(root))
    verdicts = Verdicts(tracker, core.client, base.store_state, peers, managers, look_again)
    holders = Holders(core.client, core.devices.catalogue, base.policy, groups, base.volume_maps, in_the_way, peers)

    # At once, because the first round would take them out of the store.
    of_lines = line_stacks.entries(line_stacks.read(layers.stored(root)))

    async def hear(look: Look) -> None:
        nonlocal of_lines
        of_lines = line_stacks.entries(look.stacks)
        await tracker.hear_look(await asyncio.to_thread(_stacks_of, look))

    # A gate that only records would let every start pass, and its looks show no held stack.
    starts = {} if base.start.audit_only else {"home-stack": verdicts.answer}
    if starts:
        after_look(hear)
    return Homes(
        entries=lambda: tracker.entries() | of_lines,
        acting={**starts, "volume-holder": holders.answer},
        on_look=(tracker.hear_round,),
        on_leases=(tracker.hear_leases,),
        on_stop=(tracker.write,),
        loops=(tracker.keep_written, tracker.watch_users),
    )


def _stacks_of(look: Look) -> Stacks:
    started = (look.lines.get(line.disk, ()) for line in look.boot.lines if look.boot.starter(line))
    return Stacks(look.survey, look.listing, look.exposure, (layer for layers in started for layer in layers))
