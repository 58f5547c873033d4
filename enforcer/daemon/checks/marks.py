# SPDX-License-Identifier: GPL-2.0-or-later
"""Before a LUN is used that was out of our hands, what stands on the disk itself may object.

The store knows only nodes that ask it. One without mount-enforcer, one with ``enforcer=off``, one that mounted before
its daemon ran: none of them holds a lease, and all of them leave marks. So the marks are read after the lease was
granted, not instead of it: nothing here permits anything.

The mark of another node is excused if its lease on the same storage went away: the store deletes one only for a clean
release, or upon proof that its holder is silent. That is remembered here as long as the daemon runs. The store is asked
for more only when something objects (``mark_owners.py``), and ``mark_exemptions.py`` decides.

Some marks must stand still for two of their owner's intervals: that of an owner who is only known by name, and that on
a LUN which a rule calls a copy. That may be longer than a caller can wait. So the daemon remembers when it first saw
the mark. No owner writes the same pulse twice, so the time between two tries counts.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import math
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import product, starmap
from shlex import quote
from typing import Any

from enforcer.daemon.checks.clean_releases import CleanReleases
from enforcer.daemon.checks.mark_exemptions import ANYBODY, Asker, Excuses, Sighting, sighting
from enforcer.daemon.checks.mark_owners import EVICTED, OwnerFacts, Told, latest
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.gone_luns import GoneLuns
from enforcer.daemon.devices.peers.copies import or_a_copy
from enforcer.daemon.usage.counts import Uses
from enforcer.daemon.usage.scans import Scans
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId
from enforcer.model.disks.volumes import is_change, is_on_volumes, is_volume
from enforcer.model.lease import HOST, Denied, HeldLease, Liveness, Standing
from enforcer.model.request_clock import during, left_s, own_limits
from enforcer.storage.commands.access import require_access
from enforcer.storage.commands.not_now import passes, until_ready
from enforcer.storage.disk_access import DiskAccess, Patience, Question
from enforcer.storage.marks import local, lvm, marks, medium, ocfs2, recovery, reservation
from enforcer.storage.marks.local import Local
from enforcer.storage.marks.look import look
from enforcer.storage.marks.marks import Mark, MarkOwners, Objection, Silence
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import EnforcerError

MARKS = Patience(4.0, step="the marks of {}")  # each time that a disk is looked at
WATCH_S = 2.0  # between two looks, where there are two
_FRESH_S = 8.0  # marks that have waited longer for other answers are read again
_LAST_LOOK_S = 0.5  # of the caller's time, for the look that ends a watch
_MOST_WATCHED = 4096  # a lock space of sanlock has up to 2,000 marks
_RELEASE_S = 6.0  # a lease may outlive the close of its device for 5 s
_RELEASE_POLL_S = 0.25
_KEPT_FOR_ANSWER_S = 2.0  # of the caller's time, when it waits for that
_CLEARED_S = 600.0  # the owner of a cleared mark may come back
_AFTER_THE_SCAN = "if a program on this node uses the disk, try again when the scan of all processes has ended"
UNREADABLE = "unreadable"  # stands in for the layer

_NOBODY_CAN = frozenset({errno.ENOENT, errno.ENXIO, errno.ENODEV, errno.ENOMEDIUM})  # whoever opens it fails as well

#: What others hold of one LUN.
OnLun = Mapping[ResourceId, HeldLease]
#: Device, so that one mark on two disks stays two -> its marks.
Looked = dict[Device, tuple[Mark, ...]]


class _Refused(Exception):
    def __init__(self, device: Device, objection: Objection) -> None:
        self.device, self.objection = device, objection

    def denied(self) -> Denied:
        said = self.objection
        return Denied(Standing.UNKNOWN, f"{self.device.name}: {said.sentence}", remedy=said.remedy, veto=said.layer)


@dataclass(frozen=True, slots=True)
class Look:
    """One look at the disks of a use, and the questions that take it."""

    media: list[list[Device]]  # each by all its paths
    here: Callable[[], Local]
    questions: list[Question]
    read_s: dict[DevNum, float] = field(default_factory=dict)  # monotonic clock, when each medium was read
    starts: dict[DevNum, bytes] = field(default_factory=dict)  # the first bytes of the paths that were read


class Vetoes:
    """Looks at disks before they are used; remembers who has let go of what."""

    def __init__(self, store: LeaseStore, devices: Devices, uses: Uses, node: str, disks: DiskAccess) -> None:
        self._devices, self._uses, self._node, self._disks = devices, uses, node, disks
        self._owner_facts = OwnerFacts(store, node)
        self._scans = Scans(devices.uses.older, uses, devices.uses.use_of)
        self._let_go: dict[str, dict[ResourceId, dict[str, Silence]]] = {}  # by LUN
        self._gone_luns = GoneLuns(devices)
        self._first_seen_s: dict[Sighting, float] = {}  # of the marks that must stand still
        self._cleared_until_s: dict[Sighting, float] = {}
        self.grants = 0  # counts them
        self.cleans = CleanReleases(store, devices, disks)

    def forget_gone(self) -> None:
        """Forget who has let go of the LUNs that no node has any more."""
        for lun in self._gone_luns.among(self._let_go):
            del self._let_go[lun]

    def heard(self, lun: str, before: OnLun, now: OnLun) -> None:
        """What others hold of a LUN has changed: whose lease is gone, has let go or is proven silent."""
        for resource, held in before.items():
            after = now.get(resource)
            if after is None or after.lease.holder.node != held.lease.holder.node:
                self._note(resource, held)
        for resource, held in now.items():
            if before.get(resource) == held and is_volume(resource):
                continue  # a group may have hundreds
            for known, silent in self._let_go.get(lun, {}).items():
                if known.meets(resource):
                    for name in _names(held):
                        silent.pop(name, None)

    def granted(self, resources: Collection[ResourceId], others: Callable[[str], OnLun]) -> None:
        """We were granted these: what others held of them, when the store was last read, they hold no more."""
        self.grants += 1
        for lun in {r.lun for r in resources}:
            for resource, held in others(lun).items():
                if any(resource.meets(mine) for mine in resources):
                    self._note(resource, held)

    def _note(self, resource: ResourceId, held: HeldLease) -> None:
        if held.lease.mode is Mode.PR:
            return  # a reader leaves no mark, and its lease goes without any proof of silence
        how = "it released its lease" if held.liveness is Liveness.LIVE else "its lease was taken over"
        let_go = self._let_go.setdefault(resource.lun, {})
        let_go.setdefault(resource, {}).update(dict.fromkeys(_names(held), Silence(time.time(), how)))

    def look(self, wanted: Collection[ResourceId], is_unreserved: Callable[[], bool] = lambda: False) -> Look:
        """How to look at the disks of ``wanted``. ``is_unreserved()``: their reservations need not be read now."""
        here = functools.cache(lambda: local.learn(self._node, root=self._disks.root))
        media = self._media(wanted)
        read_s, starts = dict[DevNum, float](), dict[DevNum, bytes]()
        # A reservation is of the whole LUN, so the disk below a volume tells it.
        below = {r.lun for paths in media if not is_on_volumes(paths[0]) for r in paths[0].resources}

        def read(paths: list[Device]) -> tuple[Device, tuple[Mark, ...]]:
            is_told = is_on_volumes(paths[0]) and all(r.lun in below for r in paths[0].resources)
            found = self._read(paths, here, starts, with_reservation=not (is_told or is_unreserved()))
            if found is None:
                read_s.pop(paths[0].dev, None)
                return paths[0], ()
            read_s[paths[0].dev] = time.monotonic()
            return found

        questions = [Question(MARKS, paths[0].dev, functools.partial(read, paths)) for paths in media]
        return Look(media, here, questions, read_s, starts)

    async def against(
        self,
        wanted: Collection[ResourceId],
        look: Look,
        answers: Sequence[Any],
        *,
        shared: bool = False,
        joined: bool = False,
        asker: Asker = ANYBODY,
        beside_own: bool = False,
    ) -> Denied | None:
        """Why ``wanted``, whose leases are ours, cannot be used. Raises nothing.

        ``answers``: what the disks have answered to the questions of ``look``, since the leases are ours.

        Takes one look; a second one, WATCH_S later, only if there is a mark that moves when its owner lives and that
        would be no objection otherwise. A mark that must stand still needs more looks.
        ``shared``: for a cluster filesystem, whose slot map is its stack's affair.
        ``joined``: the storage has just taken this node as a writer, whether it names its initiators or not.
        ``beside_own``: this node's own mark may move, if a use here is seen to write there.
        """
        theirs = frozenset({ocfs2.LAYER}) if shared else frozenset[str]()
        theirs |= {reservation.LAYER} if joined else set()
        try:
            if not answers or look.media != self._media(wanted):  # another partition table was on the disk
                look = self.look(wanted)
                answers = await self._disks.ask_in_turn(look.questions, in_order=0)
            before = _seen(look, await self._renewed(look, await self._when_ready(look, answers)), theirs)
            if denied := self._gone(wanted, look):
                return denied
            if not any(before.values()):
                return None
            for device, mark in _each(before):
                self._still_at_s(device, mark)  # the time for the store's answers counts too
            facts = await self._after_releases(before, await self._facts(wanted, look, before, asker))
            self._judge(before, facts)
            if any(mark.pulse for found in before.values() for mark in found):
                await self._watch(look, before, facts, theirs, facts.owners.own if beside_own else ())
        except _Refused as refused:
            return refused.denied()
        return self._gone(wanted, look)

    def _gone(self, wanted: Collection[ResourceId], look: Look) -> Denied | None:
        """Refuse a LUN of which the last look could read nothing. It must not return unchecked under a usable lease."""
        tried = {r.lun for paths in look.media for r in paths[0].resources}
        read = {r.lun for paths in look.media if paths[0].dev in look.read_s for r in paths[0].resources}
        for lun in sorted({r.lun for r in wanted} - read):
            if lun in tried or not self._devices.catalogue.on_lun(lun):
                return Denied(
                    Standing.UNKNOWN, f"the disk of {lun} has gone before its marks were read", remedy="try again"
                )
        return None

    async def _watch(
        self, look: Look, before: Looked, facts: Excuses, theirs: Collection[str], own: Collection[str]
    ) -> None:
        """Look again until no mark can have a living owner, but a use on this node. Raises _Refused."""
        pause_s = WATCH_S
        while pause_s > 0:
            await asyncio.sleep(pause_s)
            asked_s = time.monotonic()
            answers = await self._disks.ask_in_turn(look.questions, in_order=0)
            after = _seen(look, await self._when_ready(look, answers), theirs)
            self._judge(after, facts)
            read_s = time.monotonic()
            for device, found in after.items():
                for objection in marks.moved(before.get(device, ()), found):
                    if objection.owner not in own:
                        raise _Refused(device, objection)
                    await self._must_write_here(device, objection)
            pause_s = min(WATCH_S, self._unwatched_s(after, facts, asked_s, within_s=left_s() - _LAST_LOOK_S))
            if time.monotonic() - read_s > _FRESH_S:
                pause_s = max(pause_s, _LAST_LOOK_S)  # the other marks have grown old during a scan

    async def _must_write_here(self, device: Device, objection: Objection) -> None:
        """Raise _Refused unless a use on this node explains a mark with its name. A clone may have that name too."""
        met = {dev for resource in device.resources for dev in self._devices.catalogue.meeting(resource)}
        finds = self._scans.finds_writer(self._disks, met, left_s() - _KEPT_FOR_ANSWER_S)
        if await during(("a scan of all processes for the use of {}", device.dev), finds):
            return
        if self._devices.uses.unseen and self._devices.uses.used_uncounted(met):
            objection = replace(objection, remedy=_AFTER_THE_SCAN)
        raise _Refused(device, objection)

    def _unwatched_s(self, looked: Looked, facts: Excuses, asked_s: float, *, within_s: float) -> float:
        """Note the marks that no fact about their owner excuses, and tell how much longer they must stand still.

        ``asked_s``: when the look began. Raises _Refused if they need more than ``within_s``.
        """
        most_s = 0.0
        for device, mark in _each(looked):
            if mark.still_s and not facts.at_once(device, mark):
                missing_s = self._still_at_s(device, mark) - asked_s
                if missing_s > max(0.0, within_s):
                    raise _Refused(device, _too_early(mark, missing_s))
                most_s = max(most_s, missing_s)
        return most_s

    def _still_at_s(self, device: Device, mark: Mark) -> float:
        """Note the mark, and tell when it will have stood still for long enough."""
        first_s = self._first_seen_s.setdefault(sighting(device, mark), time.monotonic())
        if len(self._first_seen_s) > _MOST_WATCHED:
            del self._first_seen_s[next(iter(self._first_seen_s))]
        return first_s + mark.still_s

    async def _when_ready(self, look: Look, answers: Sequence[Any]) -> Sequence[Any]:
        """Look at all disks again while one says "not now", until the caller's deadline."""

        async def again() -> None:
            nonlocal answers
            answers = await self._disks.ask_in_turn(look.questions, in_order=0)
            for error in filter(passes, answers):
                raise error

        if any(map(passes, answers)):
            with contextlib.suppress(OSError):
                await until_ready(again)
        return answers

    async def _renewed(self, look: Look, answers: Sequence[Any]) -> Sequence[Any]:
        """Ask those disks again whose answers have grown old beside a slow one."""
        if any(isinstance(answer, Exception) for answer in answers):
            return answers
        now_s = time.monotonic()
        old = [each for each in look.questions if now_s - look.read_s.get(each.about, now_s) > _FRESH_S]
        new = dict(zip(old, await self._disks.ask_in_turn(old, in_order=0), strict=True))
        return [new.get(each, answer) for each, answer in zip(look.questions, answers, strict=True)]

    async def foresee(
        self, wanted: Collection[ResourceId], holders: Iterable[HeldLease], *, shared: bool, asker: Asker = ANYBODY
    ) -> Denied | None:
        """Find a mark that would refuse the use even after these holders were evicted. Raises nothing.

        A disk that does not answer shows nothing: a write of a holder may be in the way.
        """
        look = self.look(wanted)
        theirs = {reservation.LAYER, ocfs2.LAYER} if shared else {reservation.LAYER}
        asked_s = time.monotonic()
        try:
            with own_limits():  # the eviction goes on without an answer
                seen = _seen(look, await self._disks.ask_in_turn(look.questions, in_order=0), theirs)
            if any(seen.values()):
                evicted = [(name, Silence(time.time(), EVICTED)) for held in holders for name in _names(held)]
                facts = await self._facts(wanted, look, seen, asker, evicted)
                self._judge(seen, facts)
                # A guest of a holder writes its mark until the eviction, so only the marks of copies are watched now.
                copied = {x: tuple(m for m in found if not facts.when_still(x, m)) for x, found in seen.items()}
                self._unwatched_s(copied, facts, asked_s, within_s=0.0)  # the eviction needs the caller's time
        except _Refused as refused:
            return None if refused.objection.layer == UNREADABLE else refused.denied()
        return None

    async def clear(self, resources: Collection[ResourceId]) -> tuple[list[Mark], float]:
        """Excuse the marks of other machines for a while, because the administrator says that they are off.

        Returns the marks, and how much longer they must stand still first. Unless that is 0, nothing is excused.
        Raises EnforcerError if a disk cannot be read.
        """
        look, asked_s = self.look(resources), time.monotonic()
        try:
            answers = await self._disks.ask_in_turn(look.questions, in_order=0)
            seen = _seen(look, answers, {reservation.LAYER, recovery.LAYER})
        except _Refused as refused:
            raise EnforcerError(refused.denied().reason, hint=refused.objection.remedy) from None
        own = MarkOwners((await asyncio.to_thread(look.here)).names)
        found = [(device, mark) for device, mark in _each(seen) if not own.excuse(mark)]
        missing_s = max([0.0, *(self._still_at_s(device, mark) - asked_s for device, mark in found if mark.still_s)])
        if not missing_s:
            self._cleared_until_s |= {sighting(device, mark): asked_s + _CLEARED_S for device, mark in found}
        return [mark for _, mark in found], missing_s

    async def _facts(
        self, wanted: Collection[ResourceId], look: Look, seen: Looked, asker: Asker, evicting: Told | None = None
    ) -> Excuses:
        """The store is asked only if something objects without it, or would need the long watch."""
        now_s = time.monotonic()
        self._cleared_until_s = {each: end_s for each, end_s in self._cleared_until_s.items() if now_s < end_s}
        own, let_go, evicting = (await asyncio.to_thread(look.here)).names, self._released(wanted), evicting or []
        facts = Excuses(MarkOwners(own, latest([*let_go, *evicting])), asker, look.media, set(self._cleared_until_s))
        if all(facts.at_once(device, mark) for device, mark in _each(seen)):
            return facts
        peers = await self._owner_facts.peers()
        disks = {resource for device, _ in _each(seen) for resource in device.resources}
        silent = await self._owner_facts.silent(wanted, disks, peers, let_go, evicting)
        return await self._with_leases(seen, replace(facts, owners=MarkOwners(own, silent), peers=peers, marked=seen))

    async def _with_leases(self, seen: Looked, facts: Excuses) -> Excuses:
        """Read the leases on the disks that have a system ID."""
        luns = {r.lun for device, mark in _each(seen) if mark.layer == lvm.LAYER for r in device.resources}
        return replace(facts, leases=await self._owner_facts.leases(luns))

    async def _after_releases(self, seen: Looked, facts: Excuses) -> Excuses:
        """Wait a moment for the owner of a system ID. It may have stopped the group just now."""
        end_s = time.monotonic() + _RELEASE_S
        while time.monotonic() < end_s and left_s() > _KEPT_FOR_ANSWER_S:
            if not any(facts.lacks_only_a_release(device, mark) for device, mark in _each(seen)):
                break
            await during(("the release of the volume group by its owner", None), asyncio.sleep(_RELEASE_POLL_S))
            if any(peer.unleased for peer in facts.peers):
                facts = replace(facts, peers=await self._owner_facts.peers())
            facts = await self._with_leases(seen, facts)
        return facts

    def _judge(self, looked: Looked, facts: Excuses) -> None:
        for device, mark in _each(looked):
            if facts.at_once(device, mark) or facts.when_still(device, mark):
                continue
            (objection,) = marks.objections((mark,), facts.owners)
            if not mark.excusable:  # a reservation belongs to the LUN itself, and is not copied
                raise _Refused(device, objection)
            if not self.are_copies(device.resources):
                doubt = facts.doubt(device, mark)
                sentence = f"{mark.says}, and {doubt}" if doubt else objection.sentence
                raise _Refused(device, replace(objection, sentence=sentence, remedy=or_a_copy(_remedy(device, mark))))

    def are_copies(self, resources: Collection[ResourceId]) -> bool:
        """Tell whether a rule calls the LUNs of all these resources copies."""
        return self._devices.copies.cover(resources)

    def _released(self, wanted: Collection[ResourceId]) -> list[tuple[str, Silence]]:
        near = [each for lun in {r.lun for r in wanted} for each in self._let_go.get(lun, {}).items()]
        known = [silent for r, silent in near if any(r.meets(mine) for mine in wanted)]
        return [each for silent in known for each in silent.items()]

    def _media(self, wanted: Collection[ResourceId]) -> list[list[Device]]:
        """What to look at: each entry is one medium, by all its paths; what is in use here leaves marks of our own."""
        media: dict[object, list[Device]] = {}
        met = {dev: self._devices.known[dev].device for r in wanted for dev in self._devices.catalogue.meeting(r)}
        for device in sorted(met.values(), key=lambda d: (len(d.below), d.dev), reverse=True):
            # An error table shows no marks. It must not refuse the refresh of LVM that replaces it.
            if not device.error_table and any(starmap(ResourceId.meets, product(device.resources, wanted))):
                known = self._devices.known
                on_same = any(b in known and known[b].device.resources == device.resources for b in device.below)
                media.setdefault(device.dev if on_same and not device.carrier else device.resources, []).append(device)
        return [paths for paths in media.values() if not any(self._in_use(each, wanted) for each in paths)]

    def _in_use(self, device: Device, wanted: Collection[ResourceId]) -> bool:
        """True for another part of the LUN that we use. A caller that waits for its verdict has left no mark."""
        if device.start is not None and all(is_volume(r) or is_change(r) for r in wanted):
            return False  # a disk of their group, which only LVM has open
        return self._uses.seems_used(device.dev) and not all(r in wanted for r in device.resources)

    def _read(
        self, paths: list[Device], here: Callable[[], Local], starts: dict[DevNum, bytes], *, with_reservation: bool
    ) -> tuple[Device, tuple[Mark, ...]] | None:
        """By the first path that can be read. None if nobody can open any. Raises OSError."""

        def since_release(device: Device, start: bytes) -> tuple[Mark, ...]:
            starts[device.dev] = start
            return self.cleans.marks(device, start)

        troubles: list[OSError] = []
        # A path that was found while its port was unavailable has no size, and would show no mark.
        for device in [each for each in paths if each.size_bytes] or paths:
            try:
                if len(paths) > 1 and not device.name.startswith("dm-"):
                    require_access(self._disks, device.dev)
                with medium.opened(self._disks, device.dev) as disk:
                    hear, lun = functools.partial(since_release, device), quote(device.resources[0].lun)
                    return device, look(disk, here, hear, device.path, lun, with_reservation=with_reservation)
            except OSError as error:
                if error.errno not in _NOBODY_CAN:
                    troubles.append(error)
        if troubles:
            raise max(reversed(troubles), key=passes)
        return None


def _seen(look: Look, answers: Sequence[Any], but: Collection[str]) -> Looked:
    """Raises _Refused if what may stand on a disk cannot be known."""
    found: Looked = {}
    for paths, answer in zip(look.media, answers, strict=True):
        if isinstance(answer, TimeoutError):
            raise _Refused(paths[0], _unread("no answer in time"))
        if isinstance(answer, OSError):
            raise _Refused(paths[0], _unread(answer.strerror or os.strerror(answer.errno or 0)))
        if isinstance(answer, Exception):
            raise answer
        device, marks_there = answer
        found[device] = tuple(mark for mark in marks_there if mark.layer not in but)
    return found


def _names(held: HeldLease) -> set[str]:
    """The names that a holder may have in a mark. ext4 writes the host name."""
    return {held.lease.holder.node, held.lease.facts.get(HOST, held.lease.holder.node)}


def _each(looked: Looked) -> Iterator[tuple[Device, Mark]]:
    return ((device, mark) for device, found in looked.items() for mark in found)


def _remedy(device: Device, mark: Mark) -> str:
    """Add the way out that needs nothing of the owner."""
    if mark.layer == recovery.LAYER:
        return mark.remedy  # it names that already
    return f"{mark.remedy}; if that machine is off for certain: enforcer veto clear {device.path}"


def _too_early(mark: Mark, missing_s: float) -> Objection:
    why = f"it must stay unchanged for {mark.still_s:g} s, and this caller cannot wait so long"
    remedy = f"try again in {math.ceil(missing_s)} s; if this refusal comes again, the mark is still being written"
    return Objection(mark.layer, f"{mark.says}; {why}", mark.owner or "", remedy)


def _unread(why: str) -> Objection:
    return Objection(
        UNREADABLE,
        f"its contents cannot be read ({why}), so a mark of another node cannot be ruled out",
        remedy="see the kernel's log for the disk",
    )
