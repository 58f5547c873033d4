# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the homes of the held stacks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from enforcer.boot.fstab import layers
from enforcer.boot.hold import line_stacks
from enforcer.daemon.boot_hold.snapshot import HoldSnapshot
from enforcer.daemon.fencing.blockers import BlockerHandler
from enforcer.daemon.homes.holders import VolumeHolderVerb
from enforcer.daemon.homes.managers import StackManagers
from enforcer.daemon.homes.stacks import HeldStacks
from enforcer.daemon.homes.tracker import HomeTracker
from enforcer.daemon.homes.users import StackUsers
from enforcer.daemon.homes.verdicts import HomeStackVerb
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.lvm.groups import GroupReader
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource


@dataclass(frozen=True, kw_only=True)
class HomesFeature(Feature):
    entries: Callable[[], frozenset[str]]  # to publish


def wire(
    base: Base,
    core: Core,
    refresh_hold: Callable[[], Awaitable[None]],
    add_hold_listener: Callable[[Callable[[HoldSnapshot], Awaitable[None]]], None],
    resources: Callable[[], Sequence[ManagedResource] | None],
    groups: GroupReader,
    blocker_handler: BlockerHandler,
    peers: PeerUses,
) -> HomesFeature:
    """Wire the homes. ``refresh_hold`` and ``add_hold_listener`` come from the hold."""
    root = base.start.root
    managers = StackManagers(core.view, resources, root)
    tracker = HomeTracker(root, base.me, core.devices, core.leases, lambda: peers.records, managers, StackUsers(root))
    verdicts = HomeStackVerb(tracker, core.client, base.store_health, peers, managers, refresh_hold)
    holders = VolumeHolderVerb(
        core.client, core.devices.catalogue, base.policy, groups, base.volume_maps, blocker_handler, peers
    )

    # At once, because the first round would take them out of the store.
    of_lines = line_stacks.entries(line_stacks.read(layers.read_file(root)))

    async def on_snapshot(snapshot: HoldSnapshot) -> None:
        nonlocal of_lines
        of_lines = line_stacks.entries(snapshot.stacks)
        await tracker.on_snapshot(await asyncio.to_thread(_stacks_of, snapshot))

    # A gate that only records would let every start pass, and its scans show no held stack.
    starts = {} if base.start.audit_only else {"home-stack": verdicts.answer}
    if starts:
        add_hold_listener(on_snapshot)
    return HomesFeature(
        entries=lambda: tracker.entries() | of_lines,
        acting={**starts, "volume-holder": holders.answer},
        on_store_read=(tracker.on_round,),
        on_leases=(tracker.on_leases,),
        on_stop=(tracker.write,),
        loops=(tracker.keep_written, tracker.watch_users),
    )


def _stacks_of(snapshot: HoldSnapshot) -> HeldStacks:
    started = (snapshot.lines.get(line.disk, ()) for line in snapshot.boot.lines if snapshot.boot.starter(line))
    return HeldStacks(
        snapshot.survey, snapshot.listing, snapshot.exposure, (layer for layers in started for layer in layers)
    )
