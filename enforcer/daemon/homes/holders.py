# SPDX-License-Identifier: GPL-2.0-or-later
"""The verb ``volume-holder``: report if another node holds a part of a volume.

It is asked before LVM activates the volume. LVM takes a refused part of a pool for damage, and demands a repair. The
answer must never refuse what the gate would permit. So an uncertain case counts as "nobody", and a holder that is gone
is dealt with as in a request.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable, Mapping

from enforcer.boot.fstab.layers import VOLUME, HeldLayer
from enforcer.boot.hold.hold_list import dashed
from enforcer.boot.hold.survey import as_device
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.fencing.blockers import BlockerHandler
from enforcer.daemon.homes.managers import ManagerUndecided, ha_guest_volumes
from enforcer.daemon.homes.stacks import POOLS, resources_of
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.release.release_notices import is_being_released
from enforcer.daemon.lvm.groups import GroupReader
from enforcer.model.disks.resource import Mode, ResourceId, UseKind
from enforcer.model.disks.volumes import is_change
from enforcer.model.intent import Caller, Intent
from enforcer.model.lease import Denied, HeldLease, Liveness
from enforcer.policy.engine import decide
from enforcer.policy.rules import RuleMode
from enforcer.storage.lvm.maps import VolumeMaps
from enforcer.storage.lvm.metadata import Volume, VolumeGroupMetadata
from enforcer.stores.refusals import make_refusal
from enforcer.util.errors import EnforcerError
from enforcer.util.json_fields import text, texts

_LVM = Caller(0, 0, 0, "lvm")
_ANSWER_S = 8.0  # the client gives up after ten


class VolumeHolderVerb:
    def __init__(
        self,
        client: LeaseClient,
        devices: Catalogue,
        policy: CurrentPolicy,
        groups: GroupReader,
        maps: VolumeMaps,
        blocker_handler: BlockerHandler,
        peer_uses: PeerUses,
    ) -> None:
        self._client, self._devices, self._policy = client, devices, policy
        self._groups, self._maps, self._blocker_handler, self._peer_uses = groups, maps, blocker_handler, peer_uses

    async def answer(self, request: Mapping[str, object]) -> Answer:
        """Judge the volume with this ``uuid``, or else with this ``name``, in the group of the ``disks``.

        ``held`` says who holds it, and ``wait_s`` how long the gate would let LVM wait for that node. ``siblings`` are
        the volumes that no other node can run beside it.
        """
        try:
            async with asyncio.timeout(_ANSWER_S):
                return await self._answer(texts(request, "disks"), text(request, "name"), text(request, "uuid"))
        except (OSError, EnforcerError):
            return {}

    async def _answer(self, paths: Collection[str], name: str, uuid: str) -> Answer:
        known = self._devices.known
        asked = [dev for dev, each in known.items() if each.device.path in paths and each.device.start is not None]
        seen = await self._groups.read_group(asked[:1]) if asked else None
        if seen is None or not seen.states:
            return {}  # below a group on md or LUKS, this node has the lease already
        group = seen.states[0]
        volume = group.by_uuid.get(uuid.replace("-", "")) if uuid else group.volumes.get(name.partition("/")[2])
        if volume is None:
            return {}
        disks = {label: known[dev] for dev, label in seen.disks.items() if dev in known}
        places = {label: frozenset(each.device.resources) for label, each in disks.items()}
        is_whole = self._maps.is_leased_whole(group.name, frozenset[ResourceId]().union(*places.values()))
        parts = group.tied_to([volume])
        if not is_whole and parts == [volume]:
            return {}  # a plain volume needs no lease until it is used
        enforced, wait_s = self._enforced_disks(group, [volume, *parts], disks)
        places = {label: place for label, place in places.items() if label in enforced}
        wanted = resources_of(parts, places)
        if is_whole:
            wanted = frozenset(disk for part in parts for label in part.disks() for disk in places.get(label, ()))
        if (denied := await self._find_denial(wanted)) is None:
            return {"siblings": await self._siblings(group, volume, is_whole=is_whole)}
        is_command = {is_change(each.lease.resource) for each in denied.blocking} == {True}
        if is_command or await is_being_released(self._client, denied):
            wait_s = max(wait_s, self._policy.now.defaults.deadline_s)
        return {"held": denied.reason, "remedy": denied.remedy, "wait_s": math.ceil(wait_s)}

    def _enforced_disks(
        self, group: VolumeGroupMetadata, parts: Iterable[Volume], disks: Mapping[str, KnownDevice]
    ) -> tuple[set[str], float]:
        """Select the disks on which the gate can refuse one of these volumes, and return its longest wait."""
        labels, wait_s = set(), 0.0
        for part in parts:
            for label, disk in disks.items():
                device = as_device(disk.device, group.name, part)
                decision = decide(self._policy.now, Intent(0, UseKind.DM_LOAD, _LVM, device=device), disk.facts)
                if decision.mode is RuleMode.ENFORCE:
                    labels.add(label)
                    wait_s = max(wait_s, decision.wait_s)
        return labels, wait_s

    async def _find_denial(self, wanted: Collection[ResourceId]) -> Denied | None:
        denied = await self._denial_in_store(wanted)
        if denied and await self._blocker_handler.check_fenced(denied.blocking + denied.users):
            denied = await self._denial_in_store(wanted)
        return denied and self._blocker_handler.explain(denied)

    async def _denial_in_store(self, wanted: Collection[ResourceId]) -> Denied | None:
        found = [held for lun in sorted({x.lun for x in wanted}) for held in await self._client.store.leases(lun)]
        if blocking := [
            held for held in found if self._is_blocking(held) and any(map(held.lease.resource.overlaps, wanted))
        ]:
            return make_refusal(tuple(blocking))
        unleased = await self._peer_uses.check(wanted, Mode.EX, _ANSWER_S, granted=False)
        return unleased if unleased and unleased.users else None

    def _is_blocking(self, held: HeldLease) -> bool:
        """Return True if a request would neither take a lease over nor evict its holder."""
        if self._client.is_mine(held):
            return False
        if self._client.store.name == "external":  # that program decides about takeovers itself
            return held.liveness is Liveness.LIVE
        return held.liveness in (Liveness.LIVE, Liveness.STRANDED)

    async def _siblings(self, group: VolumeGroupMetadata, volume: Volume, *, is_whole: bool) -> list[HeldLayer]:
        pools = {each.name for each in group.parts(volume) if each.kind in POOLS}
        tied = (x for x in group.volumes.values() if is_whole or x.name in pools or not pools.isdisjoint(x.made_of))
        named = {f"{group.name}/{each.name}": each for each in tied if each.visible and each is not volume}
        try:
            managed = await asyncio.to_thread(ha_guest_volumes, self._maps.disks.root, named)
        except ManagerUndecided:
            return []
        return [HeldLayer(VOLUME, name, dashed(each.uuid)) for name, each in named.items() if name not in managed]
