# SPDX-License-Identifier: GPL-2.0-or-later
"""The ClusterView of a Pacemaker cluster on corosync.

A new use is judged by answers that were asked for after the use was: votes from corosync, then ``crm_mon`` and
``cibadmin`` as children with a limit of their own. Uses that come while a look is under way share the next one. What
has been pushed about quorum is a hint for people; it can only make an answer stricter.

One start of a resource makes several requests. They share the look of the first, while corosync's votes stay the same:
Pacemaker starts the resource nowhere else before it has stopped it here, or fenced this node.

On the store sqlite, a start is also held against the disks that other nodes have published as in use.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace

from enforcer.cluster.pacemaker import leftover_notes, leftovers
from enforcer.cluster.pacemaker import pacemaker_rules as rules
from enforcer.cluster.pacemaker.corosync import Corosync, Votes
from enforcer.cluster.pacemaker.node_uses import Attribute
from enforcer.cluster.pacemaker.pacemaker_caller import NOBODY, STARTS, STOPS, Caller, caller
from enforcer.cluster.pacemaker.pacemaker_configuration import Configuration, Managed, read_configuration
from enforcer.cluster.pacemaker.pacemaker_fencing import FenceDevices, read_fence_devices
from enforcer.cluster.pacemaker.pacemaker_resources import Picture
from enforcer.cluster.pacemaker.pacemaker_state import ClusterState, read_state
from enforcer.cluster.pacemaker.pacemaker_xml import Unreadable
from enforcer.cluster.pacemaker.published_uses import MayBeOver, PublishedUses
from enforcer.cluster.view import ClusterView, Fencing, Health, Opinion, Quorum, Site, Stance, Tool, Use
from enforcer.linux import distribution
from enforcer.linux.processes import run_async
from enforcer.model import request_clock
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.resource import DevNum, UseKind
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable
from enforcer.util.plural import counted

log = logging.getLogger(__name__)

ANSWER_S = 4.0  # for one program, or longer if somebody can wait longer
_KEPT_S = 15.0  # for so long, one look serves the further requests of the same start
_RECENT_S = 4.0  # from its beginning: for so long, the look for an opinion can also prove a fencing
_POLL_S = 0.2
MOST_BYTES = 16 << 20
PLACES = "/usr/sbin:/usr/bin:/sbin:/bin"
STATE = ("crm_mon", "--one-shot", "--inactive", "--fence-history=2", "--output-as=xml")
CONFIGURATION = ("cibadmin", "--query", "--scope", "configuration")

#: What one look brings.
Look = tuple[Votes, ClusterState, Configuration, FenceDevices]


class PacemakerView:
    """Reads; changes nothing. Used on one loop."""

    name = "pacemaker"

    def __init__(
        self,
        locate: Callable[[str], Site | None],
        *,
        lease_store: bool,
        changed: Callable[[bool], None],
        group_of: Callable[[DevNum], Awaitable[str]],
        power_agents: Iterable[str],
        active_groups: Callable[[], frozenset[str]],
        configured: Callable[[tuple[Managed, ...]], None],
        named: Callable[[str, str], None],
    ) -> None:
        """``locate``: what a device path means here now, called in a thread; ``changed``: quorate, as it is pushed;
        ``group_of``: the LVM volume group that a disk belongs to, or "", raises OSError; ``power_agents``: fence agents
        that switch a node off, beside those that are known; ``active_groups``: those with a volume in the kernel;
        ``configured``: the resources with devices, after each look; ``named``: this node and its cluster, too."""
        self._active_groups, self._configured = active_groups, configured
        self._named = named
        self._last: Look | None = None
        self._last_began_s = 0.0  # boot clock
        self._of_starts: dict[tuple[int, Caller], tuple[float, Look]] = {}  # by agent, with the time of the look
        self._published = PublishedUses(Attribute(PLACES))
        self._leftovers = leftover_notes.LeftoverWait(Attribute(PLACES, name=leftover_notes.NAME))
        self._locate, self._lease_store, self._group_of = locate, lease_store, group_of
        self._corosync, self._power_agents = Corosync(changed), tuple(power_agents)
        self._devices_before: FenceDevices | None = None  # when fencings were told the last time
        self._running: asyncio.Task[Look] | None = None
        self._next: asyncio.Task[Look] | None = None
        self._until_s = 0.0  # clock of the loop: so long somebody can wait for the next look

    async def close(self) -> None:
        for task in (self._running, self._next):
            if task is not None:
                task.cancel()
        await self._corosync.close()

    async def quorum(self) -> Quorum:
        try:
            if (await self._corosync.votes()).quorate:
                return Quorum.HELD
        except StoreUnavailable:
            return Quorum.UNKNOWN
        return Quorum.HELD if (await self.health()).quorum is Quorum.HELD else Quorum.LOST  # it may be waived

    async def opinion(self, use: Use) -> Opinion:
        who = await asyncio.to_thread(caller, use.tid) if use.tid else NOBODY
        clock = asyncio.get_running_loop().time
        end_s, opinion = clock() + use.budget_s, await self._opinion(use, who)
        # A start comes at once after the stop, so even a caller that waits for nothing else waits for this news.
        while isinstance(opinion, MayBeOver) and clock() < end_s - ROUND_S:
            await asyncio.sleep(_POLL_S)
            opinion = await self._opinion(replace(use, budget_s=end_s - clock()), who)
        return replace(opinion, is_for_agent=opinion.is_for_agent or who.action in STARTS | STOPS)

    async def _opinion(self, use: Use, who: Caller) -> Opinion:
        in_doubt = Stance.NO_OBJECTION if use.leased else Stance.OBJECTS
        try:
            return await (self._under_lease(use, who) if use.leased else self._of_new_use(use, who))
        except StoreUnavailable as error:
            known = self._last[2].managed if self._last else ()
            by_volume = any(
                f"vg:{x}" in use.aliases for each in known if each.moves_by_volume for x in each.volume_groups
            )
            return Opinion(
                in_doubt, f"the cluster's state is unknown: {error}", error.hint, by_volume=by_volume, may_pass=True
            )
        except Exception:
            log.exception("Pacemaker's answer could not be judged")
            return Opinion(in_doubt, "the cluster's state is unknown: its answer could not be judged")

    async def _of_new_use(self, use: Use, who: Caller) -> Opinion:
        now_s = boot_ns() / 1e9
        self._of_starts = {key: kept for key, kept in self._of_starts.items() if now_s - kept[0] < _KEPT_S}
        if (kept := self._of_starts.get((who.pid, who))) and kept[1][0] == await self._corosync.votes():
            opinion = await self._judge(kept[1], use, who)
            if not opinion.objects or isinstance(opinion, MayBeOver):
                return opinion
        look = await self._look(use.budget_s)
        if who.action in STARTS:
            self._of_starts[who.pid, who] = now_s, look
        return await self._judge(look, use, who)

    async def _under_lease(self, use: Use, who: Caller) -> Opinion:
        """A database may open its disk all the time, so the last look will do to permit a service."""
        opinion = Opinion(Stance.NO_OBJECTION, "")
        if who.action in STOPS or use.tool is Tool.LVM:
            return opinion
        if who.action in STARTS:  # its look tells which other nodes are online
            return await self._of_new_use(replace(use, budget_s=min(use.budget_s, ANSWER_S)), who)
        if self._last is not None:
            opinion = await self._judge(self._last, use, who)
        if (
            self._last is None
            or opinion.stance is not Stance.NO_OBJECTION
            or who.by_hand
            or (use.tool and not who.resource)
        ):
            with contextlib.suppress(StoreUnavailable):
                opinion = await self._judge(await self._look(), use, who)
        return opinion

    async def _judge(self, look: Look, use: Use, who: Caller) -> Opinion:
        """Raises StoreUnavailable."""
        votes, state, configuration, _ = look
        paths = {path for managed in configuration.managed for path in managed.devices}
        sites = await asyncio.to_thread(lambda: {path: self._locate(path) for path in paths})
        use = await self._with_group(use, configuration)
        of_group = not use.leased and any(alias.startswith("vg:") for alias in use.aliases)
        active = await asyncio.to_thread(self._active_groups) if of_group else frozenset[str]()
        picture = Picture(votes, state, configuration, sites.get, self._lease_store, who, active)
        members = tuple(member.name for member in state.members)
        opinion = rules.decide(picture, use)
        if not self._lease_store:
            opinion = await self._published.added_to(opinion, picture, use)
            opinion = await self._leftovers.added_to(opinion, picture, use)
        return replace(opinion, members=members)

    async def _with_group(self, use: Use, configuration: Configuration) -> Use:
        """LVM writes to the disks of a group before and after its volumes are active. Raises StoreUnavailable."""
        groups = any(managed.volume_groups for managed in configuration.managed)
        if use.kind is not UseKind.WRITE_OPEN or use.dev is None or not groups:
            return use
        try:
            group = await self._group_of(use.dev)
        except OSError as error:
            why = error.strerror or "it does not answer"
            said = f"cannot check whether {use.dev} belongs to a volume group of Pacemaker: {why}"
            raise StoreUnavailable(said, hint="pvs -o pv_name,vg_name") from None
        return replace(use, aliases=(*use.aliases, f"vg:{group}")) if group else use

    async def filesystems(self) -> leftovers.Filesystems | None:
        """Look at the resources with a filesystem. None if Pacemaker does not answer."""
        try:
            await self._look()
        except StoreUnavailable:
            return None
        return await self.last_filesystems()

    async def last_filesystems(self) -> leftovers.Filesystems | None:
        """Tell the same by the last look that got an answer."""
        if self._last is None:
            return None
        picture = Picture(*self._last[:3], self._locate, self._lease_store)
        return await asyncio.to_thread(leftovers.filesystems, picture)

    async def fencings(self) -> tuple[Fencing, ...]:
        _, state, _, devices = await self._look(request_clock.left_s())
        before, self._devices_before = self._devices_before or devices, devices
        return tuple(_judged(fencing, before, devices) for fencing in state.fencings)

    def recent_fencings(self) -> tuple[Fencing, ...]:
        if self._last is None or boot_ns() / 1e9 - self._last_began_s > _RECENT_S:
            return ()
        _, state, _, devices = self._last
        return tuple(_judged(fencing, self._devices_before or devices, devices) for fencing in state.fencings)

    async def health(self) -> Health:
        try:
            votes, state, configuration, _ = await self._look()
        except StoreUnavailable as error:
            return Health(Quorum.UNKNOWN, f"pacemaker: UNKNOWN, guarded devices are refused: {error}")
        picture = Picture(votes, state, configuration, lambda path: None, self._lease_store)
        me = picture.me
        here = rules.membership(picture, me) if me is not None else rules.decide(picture, Use(None, ()))
        trouble = here or rules.unproven(picture)
        online = sum(m.online for m in state.members)
        is_waived = rules.is_quorum_waived(picture)
        quorum = "quorate" if votes.quorate else "no quorum needed" if is_waived else "NO QUORUM"
        parts = [
            f"{quorum} ({votes.total} of {votes.expected} votes)",
            f"{online} of {counted(len(state.members), 'node')} online",
            f"{counted(len(configuration.managed), 'resource')} with devices",
            *(["stonith is off"] if not state.stonith else []),
            *(["in maintenance"] if state.maintenance else []),
            *([f"guarded devices are refused: {trouble.reason}"] if trouble is not None else []),
        ]
        return Health(Quorum.HELD if votes.quorate or is_waived else Quorum.LOST, "pacemaker: " + ", ".join(parts))

    async def _look(self, budget_s: float = 0.0) -> Look:
        """A look that begins now or later. Raises StoreUnavailable."""
        self._until_s = max(self._until_s, asyncio.get_running_loop().time() + budget_s)
        if self._next is None:
            self._next = asyncio.create_task(self._after(self._running))
            self._next.add_done_callback(lambda task: task.cancelled() or task.exception())  # perhaps nobody waits
        return await asyncio.shield(self._next)

    async def _after(self, before: asyncio.Task[Look] | None) -> Look:
        if before is not None and not before.done():
            await asyncio.wait({before})
        self._running, self._next = self._next, None  # who comes from here on shares the look after this one
        until_s, self._until_s = self._until_s, 0.0
        clock, began_s = asyncio.get_running_loop().time, boot_ns() / 1e9
        with request_clock.running(until_s - clock()):  # that of the caller who can wait longest
            fresh_until_s = clock() + ANSWER_S
            votes = await self._corosync.votes()
            limit_s = request_clock.wait_s(ANSWER_S)
            state, configuration = await asyncio.gather(_output(limit_s, *STATE), _output(limit_s, *CONFIGURATION))
            if clock() > fresh_until_s:  # the quorum may have gone meanwhile
                votes = await self._corosync.votes()
        try:
            devices = read_fence_devices(configuration, self._power_agents)
            self._last = votes, read_state(state), read_configuration(configuration), devices
            self._last_began_s = began_s
            self._configured(self._last[2].managed)
            if me := self._last[1].member(votes.node_id):
                self._named(me.name, self._last[2].cluster)
            return self._last
        except Unreadable as error:
            raise StoreUnavailable(str(error), hint="crm_mon -1") from None


async def peers_for_agent(view: ClusterView, tid: int) -> frozenset[str]:
    """Name the other nodes, if an agent asks for a start or stop, and corosync and the last look show all as present.

    It names none for a start that has a look already, because that costs nothing and can vouch.
    """
    if not isinstance(view, PacemakerView) or (last := view._last) is None:
        return frozenset()
    who = await asyncio.to_thread(caller, tid)
    if who.action not in STARTS | STOPS or (who.pid, who) in view._of_starts:
        return frozenset()
    with contextlib.suppress(StoreUnavailable):
        if await view._corosync.votes() == last[0]:
            return rules.present_peers(Picture(*last[:3], lambda path: None, view._lease_store))
    return frozenset()


def _judged(fencing: Fencing, before: FenceDevices, now: FenceDevices) -> Fencing:
    """It was done by a device that was configured before it or is now: by a new one, or by one that is gone since."""
    if not fencing.done or fencing.by_hand:
        return fencing
    return replace(fencing, doubt=before.doubt(fencing.node) or now.doubt(fencing.node))


async def _output(limit_s: float, program: str, *arguments: str) -> bytes:
    """Its standard output, all of it within ``limit_s`` or the program is killed. Raises StoreUnavailable.

    crm_mon says in its output why it cannot answer, so its exit code is no more than a word in doubt.
    """
    env = {"PATH": PLACES, "LC_ALL": "C", "TZ": "UTC0"}
    try:
        code, said = await run_async.run(
            (program, *arguments), limit_s, keep=MOST_BYTES, most=MOST_BYTES, env=env, end_s=None
        )
    except run_async.TooMuchOutput:
        raise StoreUnavailable(f"{program} printed too much output") from None
    except TimeoutError:
        raise StoreUnavailable(f"{program} does not answer within {limit_s:.2g} s", hint="crm_mon -1") from None
    except OSError as error:
        hint = distribution.install("pacemaker-cli-utils")
        raise StoreUnavailable(f"{program}: {error.strerror}", hint=hint) from None
    if not said:
        raise StoreUnavailable(f"{program} says nothing (exit code {code})", hint="crm_mon -1")
    return said
