# SPDX-License-Identifier: GPL-2.0-or-later
"""The ClusterView of a Pacemaker cluster on corosync.

A new use is judged by a snapshot that began after its request: votes from corosync, then ``crm_mon`` and ``cibadmin``
as children with a time limit of their own. Uses that come while a snapshot is being taken share the next one. What has
been pushed about quorum is a hint for people; it can only make an answer stricter.

One start of a resource makes several requests. They share the snapshot of the first, while corosync's votes stay the
same: Pacemaker starts the resource nowhere else before it has stopped it here, or fenced this node.

On the store sqlite, a start is also checked against the disks that other nodes have published as in use.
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
from enforcer.cluster.pacemaker.node_uses import NodeAttribute
from enforcer.cluster.pacemaker.pacemaker_caller import STARTS, STOPS, UNKNOWN_CALLER, PacemakerCaller, identify_caller
from enforcer.cluster.pacemaker.pacemaker_configuration import CibConfiguration, ManagedResource, read_configuration
from enforcer.cluster.pacemaker.pacemaker_fencing import FenceDevices, read_fence_devices
from enforcer.cluster.pacemaker.pacemaker_resources import ClusterContext
from enforcer.cluster.pacemaker.pacemaker_state import ClusterState, read_state
from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput
from enforcer.cluster.pacemaker.published_uses import PublishedUses, TransientObjection
from enforcer.cluster.view import (
    ClusterHealth,
    ClusterView,
    FencingEvent,
    Opinion,
    OpinionKind,
    Quorum,
    ResolvedDevice,
    StorageTool,
    UseQuery,
)
from enforcer.linux import distribution
from enforcer.linux.processes import run_async
from enforcer.model import request_clock
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.resource import DevNum, UseKind
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable
from enforcer.util.plural import counted

log = logging.getLogger(__name__)

TIMEOUT_S = 4.0  # for one program, or longer if somebody can wait longer
_KEPT_S = 15.0  # for so long, one read serves the further requests of the same start
_RECENT_S = 4.0  # from its beginning: for so long, the read for an opinion can also prove a fencing
_POLL_S = 0.2
MAX_BYTES = 16 << 20
SEARCH_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
STATE = ("crm_mon", "--one-shot", "--inactive", "--fence-history=2", "--output-as=xml")
CONFIGURATION = ("cibadmin", "--query", "--scope", "configuration")

#: The result of one read.
PacemakerSnapshot = tuple[Votes, ClusterState, CibConfiguration, FenceDevices]


class PacemakerView:
    """A read-only view of Pacemaker. It belongs to one event loop."""

    name = "pacemaker"

    def __init__(
        self,
        locate: Callable[[str], ResolvedDevice | None],
        *,
        lease_store: bool,
        changed: Callable[[bool], None],
        group_of: Callable[[DevNum], Awaitable[str]],
        power_agents: Iterable[str],
        active_groups: Callable[[], frozenset[str]],
        configured: Callable[[tuple[ManagedResource, ...]], None],
        named: Callable[[str, str], None],
    ) -> None:
        """Create the view with its callbacks.

        ``locate`` resolves a device path on this node, and is called in a thread. ``changed`` gets the quorum as it is
        pushed. ``group_of`` returns the LVM volume group of a disk, or "", and raises OSError. ``power_agents`` are
        fence agents that switch a node off, beside the known ones. ``active_groups`` returns the groups with a volume
        in the kernel. After each snapshot, ``configured`` gets the resources with devices, and ``named`` the names of
        this node and its cluster.
        """
        self._active_groups, self._configured = active_groups, configured
        self._named = named
        self._last: PacemakerSnapshot | None = None
        self._last_began_s = 0.0  # boot clock
        # By agent, with the time of the read.
        self._start_snapshots: dict[tuple[int, PacemakerCaller], tuple[float, PacemakerSnapshot]] = {}
        self._published = PublishedUses(NodeAttribute(SEARCH_PATH))
        self._leftovers = leftover_notes.LeftoverWait(NodeAttribute(SEARCH_PATH, name=leftover_notes.NAME))
        self._locate, self._lease_store, self._group_of = locate, lease_store, group_of
        self._corosync, self._power_agents = Corosync(changed), tuple(power_agents)
        self._devices_before: FenceDevices | None = None  # when fencings were last reported
        self._running: asyncio.Task[PacemakerSnapshot] | None = None
        self._next: asyncio.Task[PacemakerSnapshot] | None = None
        self._until_s = 0.0  # clock of the loop: so long somebody can wait for the next read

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

    async def opinion(self, use: UseQuery) -> Opinion:
        requester = await asyncio.to_thread(identify_caller, use.tid) if use.tid else UNKNOWN_CALLER
        clock = asyncio.get_running_loop().time
        end_s, opinion = clock() + use.budget_s, await self._opinion(use, requester)
        # A start comes at once after the stop, so even a caller that waits for nothing else waits for this news.
        while isinstance(opinion, TransientObjection) and clock() < end_s - ROUND_S:
            await asyncio.sleep(_POLL_S)
            opinion = await self._opinion(replace(use, budget_s=end_s - clock()), requester)
        return replace(opinion, is_for_agent=opinion.is_for_agent or requester.action in STARTS | STOPS)

    async def _opinion(self, use: UseQuery, requester: PacemakerCaller) -> Opinion:
        if_unknown = OpinionKind.NO_OBJECTION if use.leased else OpinionKind.OBJECTS
        try:
            return await (
                self._judge_under_lease(use, requester) if use.leased else self._judge_new_use(use, requester)
            )
        except StoreUnavailable as error:
            known = self._last[2].managed if self._last else ()
            by_volume = any(
                f"vg:{x}" in use.aliases for each in known if each.moves_by_volume for x in each.volume_groups
            )
            return Opinion(
                if_unknown, f"the cluster's state is unknown: {error}", error.hint, by_volume=by_volume, may_pass=True
            )
        except Exception:
            log.exception("Pacemaker's answer could not be judged")
            return Opinion(if_unknown, "the cluster's state is unknown: its answer could not be judged")

    async def _judge_new_use(self, use: UseQuery, requester: PacemakerCaller) -> Opinion:
        now_s = boot_ns() / 1e9
        self._start_snapshots = {key: kept for key, kept in self._start_snapshots.items() if now_s - kept[0] < _KEPT_S}
        if (kept := self._start_snapshots.get((requester.pid, requester))) and kept[1][
            0
        ] == await self._corosync.votes():
            opinion = await self._judge(kept[1], use, requester)
            if not opinion.objects or isinstance(opinion, TransientObjection):
                return opinion
        snapshot = await self._take_snapshot(use.budget_s)
        if requester.action in STARTS:
            self._start_snapshots[requester.pid, requester] = now_s, snapshot
        return await self._judge(snapshot, use, requester)

    async def _judge_under_lease(self, use: UseQuery, requester: PacemakerCaller) -> Opinion:
        """Judge an open under this node's lease.

        A database may open its disk all the time, so the last snapshot is enough to permit a service.
        """
        opinion = Opinion(OpinionKind.NO_OBJECTION, "")
        if requester.action in STOPS or use.tool is StorageTool.LVM:
            return opinion
        if requester.action in STARTS:  # its read shows which other nodes are online
            return await self._judge_new_use(replace(use, budget_s=min(use.budget_s, TIMEOUT_S)), requester)
        if self._last is not None:
            opinion = await self._judge(self._last, use, requester)
        if (
            self._last is None
            or opinion.kind is not OpinionKind.NO_OBJECTION
            or requester.by_hand
            or (use.tool and not requester.resource)
        ):
            with contextlib.suppress(StoreUnavailable):
                opinion = await self._judge(await self._take_snapshot(), use, requester)
        return opinion

    async def _judge(self, snapshot: PacemakerSnapshot, use: UseQuery, requester: PacemakerCaller) -> Opinion:
        """Judge a use by this snapshot. Raises StoreUnavailable."""
        votes, state, configuration, _ = snapshot
        paths = {path for managed in configuration.managed for path in managed.devices}
        sites = await asyncio.to_thread(lambda: {path: self._locate(path) for path in paths})
        use = await self._with_group(use, configuration)
        of_group = not use.leased and any(alias.startswith("vg:") for alias in use.aliases)
        active = await asyncio.to_thread(self._active_groups) if of_group else frozenset[str]()
        context = ClusterContext(votes, state, configuration, sites.get, self._lease_store, requester, active)
        members = tuple(member.name for member in state.members)
        opinion = rules.decide(context, use)
        if not self._lease_store:
            opinion = await self._published.amend(opinion, context, use)
            opinion = await self._leftovers.amend(opinion, context, use)
        return replace(opinion, members=members)

    async def _with_group(self, use: UseQuery, configuration: CibConfiguration) -> UseQuery:
        """Add the alias of the disk's volume group to an open for writing.

        LVM writes to the disks of a group before and after its volumes are active. Raises StoreUnavailable.
        """
        groups = any(managed.volume_groups for managed in configuration.managed)
        if use.kind is not UseKind.WRITE_OPEN or use.dev is None or not groups:
            return use
        try:
            group = await self._group_of(use.dev)
        except OSError as error:
            why = error.strerror or "it does not answer"
            message = f"cannot check whether {use.dev} belongs to a volume group of Pacemaker: {why}"
            raise StoreUnavailable(message, hint="pvs -o pv_name,vg_name") from None
        return replace(use, aliases=(*use.aliases, f"vg:{group}")) if group else use

    async def filesystems(self) -> leftovers.ManagedFilesystems | None:
        """Read the status of the resources with a filesystem. None if Pacemaker does not answer."""
        try:
            await self._take_snapshot()
        except StoreUnavailable:
            return None
        return await self.last_filesystems()

    async def last_filesystems(self) -> leftovers.ManagedFilesystems | None:
        """Return the status of the filesystems by the last successful snapshot."""
        if self._last is None:
            return None
        context = ClusterContext(*self._last[:3], self._locate, self._lease_store)
        return await asyncio.to_thread(leftovers.filesystems, context)

    async def fencings(self) -> tuple[FencingEvent, ...]:
        _, state, _, devices = await self._take_snapshot(request_clock.remaining_s())
        before, self._devices_before = self._devices_before or devices, devices
        return tuple(_with_uncertainty(fencing, before, devices) for fencing in state.fencings)

    def recent_fencings(self) -> tuple[FencingEvent, ...]:
        if self._last is None or boot_ns() / 1e9 - self._last_began_s > _RECENT_S:
            return ()
        _, state, _, devices = self._last
        return tuple(_with_uncertainty(fencing, self._devices_before or devices, devices) for fencing in state.fencings)

    async def health(self) -> ClusterHealth:
        try:
            votes, state, configuration, _ = await self._take_snapshot()
        except StoreUnavailable as error:
            return ClusterHealth(Quorum.UNKNOWN, f"pacemaker: UNKNOWN, guarded devices are refused: {error}")
        context = ClusterContext(votes, state, configuration, lambda path: None, self._lease_store)
        me = context.me
        here = rules.membership_objection(context, me) if me is not None else rules.decide(context, UseQuery(None, ()))
        problem = here or rules.lost_node_objection(context)
        online = sum(m.online for m in state.members)
        is_waived = rules.is_quorum_waived(context)
        quorum = "quorate" if votes.quorate else "no quorum needed" if is_waived else "NO QUORUM"
        parts = [
            f"{quorum} ({votes.total} of {votes.expected} votes)",
            f"{online} of {counted(len(state.members), 'node')} online",
            f"{counted(len(configuration.managed), 'resource')} with devices",
            *(["stonith is off"] if not state.stonith else []),
            *(["in maintenance"] if state.maintenance else []),
            *([f"guarded devices are refused: {problem.reason}"] if problem is not None else []),
        ]
        return ClusterHealth(
            Quorum.HELD if votes.quorate or is_waived else Quorum.LOST, "pacemaker: " + ", ".join(parts)
        )

    async def _take_snapshot(self, budget_s: float = 0.0) -> PacemakerSnapshot:
        """Wait for a snapshot that begins now or later. Raises StoreUnavailable."""
        self._until_s = max(self._until_s, asyncio.get_running_loop().time() + budget_s)
        if self._next is None:
            self._next = asyncio.create_task(self._read_after(self._running))
            self._next.add_done_callback(lambda task: task.cancelled() or task.exception())  # perhaps nobody waits
        return await asyncio.shield(self._next)

    async def _read_after(self, before: asyncio.Task[PacemakerSnapshot] | None) -> PacemakerSnapshot:
        if before is not None and not before.done():
            await asyncio.wait({before})
        self._running, self._next = self._next, None  # later callers share the read after this one
        until_s, self._until_s = self._until_s, 0.0
        clock, began_s = asyncio.get_running_loop().time, boot_ns() / 1e9
        with request_clock.running(until_s - clock()):  # that of the caller who can wait longest
            fresh_until_s = clock() + TIMEOUT_S
            votes = await self._corosync.votes()
            limit_s = request_clock.wait_s(TIMEOUT_S)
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
        except UnreadableOutput as error:
            raise StoreUnavailable(str(error), hint="crm_mon -1") from None


async def peers_for_agent(view: ClusterView, tid: int) -> frozenset[str]:
    """Name the other nodes, if an agent asks for a start or stop and all nodes are present.

    Corosync and the last snapshot must both show that. It names none for a start that has a snapshot already, because
    that costs nothing and can vouch.
    """
    if not isinstance(view, PacemakerView) or (last := view._last) is None:
        return frozenset()
    requester = await asyncio.to_thread(identify_caller, tid)
    if requester.action not in STARTS | STOPS or (requester.pid, requester) in view._start_snapshots:
        return frozenset()
    with contextlib.suppress(StoreUnavailable):
        if await view._corosync.votes() == last[0]:
            return rules.present_peers(ClusterContext(*last[:3], lambda path: None, view._lease_store))
    return frozenset()


def _with_uncertainty(fencing: FencingEvent, before: FenceDevices, now: FenceDevices) -> FencingEvent:
    """Add to a completed fencing the reason why its node may still run.

    Both the earlier and the present fence devices count: it may have been done by a new one, or by one that is gone
    since.
    """
    if not fencing.done or fencing.by_hand:
        return fencing
    return replace(fencing, uncertain_reason=before.why_may_run(fencing.node) or now.why_may_run(fencing.node))


async def _output(limit_s: float, program: str, *arguments: str) -> bytes:
    """Run a program, and return its standard output.

    It is killed after ``limit_s``. Raises StoreUnavailable. crm_mon says in its output why it cannot answer, so the
    exit code is reported only if there is no output.
    """
    env = {"PATH": SEARCH_PATH, "LC_ALL": "C", "TZ": "UTC0"}
    try:
        code, output = await run_async.run(
            (program, *arguments), limit_s, keep=MAX_BYTES, most=MAX_BYTES, env=env, end_s=None
        )
    except run_async.TooMuchOutput:
        raise StoreUnavailable(f"{program} printed too much output") from None
    except TimeoutError:
        raise StoreUnavailable(f"{program} does not answer within {limit_s:.2g} s", hint="crm_mon -1") from None
    except OSError as error:
        hint = distribution.install_command("pacemaker-cli-utils")
        raise StoreUnavailable(f"{program}: {error.strerror}", hint=hint) from None
    if not output:
        raise StoreUnavailable(f"{program} says nothing (exit code {code})", hint="crm_mon -1")
    return output
