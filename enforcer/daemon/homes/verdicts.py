# SPDX-License-Identifier: GPL-2.0-or-later
"""The verb ``home-stack`` tells ``enforcer-stack@`` what to start. It takes no lease: the gate is still asked.

A boot starts no takeover for a stack. A node that holds it has used it last, also if that node is gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from enforcer.boot.fstab.homes import HomeNote
from enforcer.boot.fstab.layers import MD, HeldLayer
from enforcer.daemon.control.server import Answer
from enforcer.daemon.homes.managers import ManagerUndecided, StackManagers
from enforcer.daemon.homes.ranks import PeerRanks
from enforcer.daemon.homes.stacks import HeldStack
from enforcer.daemon.homes.tracker import HomeTracker
from enforcer.daemon.homes.use_index import UseIndex
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.model.disks.resource import Mode
from enforcer.model.lease import HeldLease, Liveness
from enforcer.stores.exclusion import may_take_over
from enforcer.stores.interface import StoreReader, read_snapshot
from enforcer.stores.refusals import make_refusal
from enforcer.util.errors import StoreUnavailable

STORE, DISKS, MANAGER, PEER, NOTHING = "store", "disks", "manager", "peer", "nothing"  # for which the boot waits
_DISKS_S = 90.0  # systemd's default limit for a device
_DAY_S = 86_400.0
_UNPUBLISHED_S = 60.0
_ANSWER_S = 10.0
_HOLDER_S = 15.0  # a probe or a command of LVM has released the disk by then


class StartVerdict(NamedTuple):
    """The answer for one stack at boot.

    Start the ``layers``, or ask again while there is a ``wait``. Otherwise the stack stays down for ``why``.
    """

    why: str = ""
    wait: str = ""
    layers: tuple[HeldLayer, ...] = ()


class HomeStackVerb:
    """Handler of the verb ``home-stack``. ``refresh_hold`` requests a new snapshot of the hold."""

    def __init__(
        self,
        tracker: HomeTracker,
        client: LeaseClient,
        state: StoreHealth,
        peer_uses: PeerUses,
        managers: StackManagers,
        refresh_hold: Callable[[], Awaitable[None]],
    ) -> None:
        self._tracker, self._client, self._state = tracker, client, state
        self._peer_uses, self._managers, self._refresh_hold = peer_uses, managers, refresh_hold
        self._names: dict[str, dict[str, str]] = {}  # by unit and key; a round may forget a stack before its unit asks
        for key, home in tracker.homes.items():
            self._names.setdefault(home.unit, {})[key] = home.name
        self._since_s: dict[tuple[str, str], float] = {}

    async def answer(self, request: Mapping[str, object]) -> Answer:
        """Judge each stack of a unit that the note had at the daemon's start."""
        names = self._names.get(str(request.get("unit")), {})
        absent = (key for key in names if key in self._tracker.homes and key not in self._tracker.stacks)
        if self._state.adopted and any(self._waited_s(key, DISKS) < _DISKS_S for key in absent):
            await self._refresh_hold()
        store_read = _LazyStoreRead(self._client)
        verdicts = await asyncio.gather(*(self._judge(key, store_read) for key in names))
        await self._tracker.write()
        return {"stacks": [{"name": x, **each._asdict()} for x, each in zip(names.values(), verdicts, strict=True)]}

    def _waited_s(self, key: str, cause: str) -> float:
        now_s = asyncio.get_running_loop().time()
        return now_s - self._since_s.setdefault((key, cause), now_s)

    async def _judge(self, key: str, store_read: _LazyStoreRead) -> StartVerdict:
        tracker = self._tracker
        if (home := tracker.homes.get(key)) is None:
            return StartVerdict(tracker.given_up.get(key, "this node is not its home"))
        if home.boot_id == self._client.me.boot_id or key in tracker.running() or not home.starts:
            return StartVerdict()
        if home.manager:
            return StartVerdict(f"{home.manager} manages it")
        if problem := self._state.error or ("" if self._state.adopted else "it has not answered yet"):
            return StartVerdict(f"the lease store: {problem}", STORE)
        if (stack := tracker.stacks.get(key)) is None:
            return self._judge_missing_disks(key, home)
        if denied := self._client.check_store_scope({each.lun for each in stack.disks}):
            return StartVerdict(denied.reason)
        try:
            if manager := await self._managers.manager_of(stack, home.device):
                tracker.change(key, home._replace(manager=manager))
                return StartVerdict(f"{manager} manages it")
            return await self._judge_by_store(stack, home, await store_read.read())
        except ManagerUndecided as error:
            return StartVerdict(str(error), MANAGER)
        except StoreUnavailable as error:
            return StartVerdict(f"the lease store: {error}", STORE)

    def _judge_missing_disks(self, key: str, home: HomeNote) -> StartVerdict:
        """Judge a stack whose disks are missing.

        udev would start it whenever they come. But a LUN that was taken away must not delay each boot.
        """
        waited_s = self._waited_s(key, DISKS)
        if waited_s >= _DAY_S:
            return self._give_up(key, "its disks have been missing for a day")
        if waited_s >= _DISKS_S:
            self._tracker.change(key, home._replace(missed=True))
        return StartVerdict("its disks", NOTHING if home.missed else DISKS)

    async def _judge_by_store(self, stack: HeldStack, home: HomeNote, now: _StoreContents) -> StartVerdict:
        key, peers, leases = stack.key, now.peers, now.leases.of_stack(stack)
        if node := peers.later_user(stack, home, leases, now.grants):
            return self._give_up(key, f"{node} has used it last")
        held = [x for x in leases if not self._client.is_mine(x)]
        others = tuple(x for x in held if peers.is_other(x.lease.holder) and not _is_gone_reader(x))
        if others:
            return self._judge_held(stack, others, peers)
        if own := tuple(x for x in held if not may_take_over(x)):  # of an earlier boot, whose end is not proven
            stranded = make_refusal(own)
            return StartVerdict(f"its lease: {stranded.reason}; {stranded.remedy}", NOTHING)
        if denied := await self._peer_uses.check(stack.resources, Mode.EX, _ANSWER_S, granted=False):
            if not denied.users:
                return StartVerdict(f"its lease: {denied.reason}", NOTHING)
            return StartVerdict(denied.reason, PEER if self._waited_s(key, PEER) < _HOLDER_S else "")
        if peers.unpublished_nodes() and self._waited_s(key, "unheard") < _UNPUBLISHED_S:
            return StartVerdict(f"the report of {', '.join(peers.unpublished_nodes())}", PEER)
        named = (each._replace(name=home.device or each.name) if each.kind == MD else each for each in stack.layers)
        return StartVerdict(layers=tuple(named))

    def _judge_held(self, stack: HeldStack, held: tuple[HeldLease, ...], peers: PeerRanks) -> StartVerdict:
        holder = held[0].lease.holder.node
        if all(each.liveness is Liveness.LIVE for each in held) and self._waited_s(stack.key, PEER) < _HOLDER_S:
            return StartVerdict(f"the lease that {holder} holds", PEER)
        # The ranks say more than the lease of a reader, or of a node that only runs the stack since before the gate.
        if holder in peers.ranks(stack) or all(each.lease.mode is Mode.PR for each in held):
            return StartVerdict(f"{holder} holds it")
        return self._give_up(stack.key, f"{holder} holds it")

    def _give_up(self, key: str, why: str) -> StartVerdict:
        self._tracker.give_up(key, why)
        return StartVerdict(why)


class _StoreContents(NamedTuple):
    peers: PeerRanks
    leases: UseIndex[HeldLease]
    grants: Mapping[str, tuple[str, int]]


class _LazyStoreRead:
    """One read of the whole store for all stacks of a request, made only if one needs it."""

    def __init__(self, client: LeaseClient) -> None:
        self._client = client
        self._lock = asyncio.Lock()
        self._found: _StoreContents | None = None

    async def read(self) -> _StoreContents:
        """Read the store once, and return the result. Raises StoreUnavailable."""
        async with self._lock:
            if self._found is None:
                reader: StoreReader = await read_snapshot(self._client.store)
                # First: a rank comes after its lease.
                leases, grants = await reader.leases(), await reader.last_grants()
                index = UseIndex((each.lease.resource, each) for each in leases)
                self._found = _StoreContents(PeerRanks(await reader.nodes(), self._client.me), index, grants)
            return self._found


def _is_gone_reader(held: HeldLease) -> bool:
    return held.lease.mode is Mode.PR and held.liveness is not Liveness.LIVE
