# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the note of the lines, the list of the hold and its findings up to date, and answers their verbs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.boot.fstab import layers, note
from enforcer.boot.fstab.boot import Boot
from enforcer.boot.hold import listing, switch, udev
from enforcer.boot.hold.exposure import CODE, HOLD_OFF
from enforcer.boot.hold.listing import COMMAND, LIST, SCRIPT, Listing
from enforcer.boot.hold.survey import Seen, Survey
from enforcer.cluster.pacemaker.pacemaker_configuration import read_stored
from enforcer.cluster.view import ClusterView, Use
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.boot_hold import notes
from enforcer.daemon.boot_hold.labels import Labels
from enforcer.daemon.boot_hold.looks import Cluster, Look, Node
from enforcer.daemon.boot_hold.new_luns import NewLuns
from enforcer.daemon.boot_hold.note_file import NoteFile
from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.reporting.look_results import LookResults
from enforcer.linux.distribution import text_of
from enforcer.linux.files import reserve
from enforcer.model.disks.disk_facts import HOME
from enforcer.model.disks.resource import UseKind
from enforcer.model.findings import Finding, finding, some
from enforcer.model.lease import NodeRecord
from enforcer.policy.rules import Policy, can_refuse
from enforcer.stores.interface import Telling
from enforcer.util.errors import EnforcerError

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import Managed

log = logging.getLogger(__name__)
_EVERY_S = 9.0  # for a look at what may have changed; a multiple of the other loops' periods
_AGAIN_S = 630.0  # for a look although nothing has changed here
_WAIT_S = 1.5  # a disk may hang
_ANEW_S = 30.0  # for the look before a start or a stop by hand, which fails with an older one
_NOTE_S = 5.0  # for a note at a reload or the stop
_STOP_S = 5.0
_MOST_DISKS = 1000  # in one record of the audit log
_FILES = ("boot", "etc/fstab", "etc/crypttab", "etc/mdadm/mdadm.conf", "etc/mdadm.conf", "etc/lvm/lvm.conf")
_OWN_FILES = (LIST, note.FILE, switch.DECLINED, udev.RUN)
Notice = Callable[[str, str, Mapping[str, object]], None]


class Upkeep:
    """``audit_only``: the policy in force is not the site's, so the note and the list stay as they are.

    ``resources()`` returns Pacemaker's, or None if it has not told them yet. ``read_nodes()`` asks the store.
    """

    def __init__(
        self,
        node: Node,
        devices: Devices,
        policy: CurrentPolicy,
        labels: Labels,
        note_file: NoteFile,
        new_luns: NewLuns,
        view: ClusterView,
        resources: Callable[[], Sequence[Managed] | None],
        read_nodes: Callable[[], Awaitable[Sequence[NodeRecord]]],
        notice: Notice,
        *,
        audit_only: bool,
    ) -> None:
        self._node, self._root, self._devices, self._policy = node, node.root, devices, policy
        self._labels, self._view, self._notice, self._audit_only = labels, view, notice, audit_only
        self._note_file, self._new_luns, self._resources = note_file, new_luns, resources
        self._read_nodes = read_nodes
        self._records: Sequence[NodeRecord] = ()
        self._members: Mapping[str, Sequence[str]] = {}
        self._demands = 0  # for a look although nothing has changed here
        self._listeners: list[Callable[[Look], Awaitable[None]]] = []
        self._is_lone = node.site.local_store and not node.site.pacemaker
        self._turn = asyncio.Lock()
        self._wanted = asyncio.Event()
        self._done = asyncio.Event()  # of the next look that begins
        self._noting = asyncio.Lock()  # not the lock of a look, which may wait for a disk
        self._has_udev = False
        self._is_used = False  # udev runs on this node, or it has the generator
        self._is_on = False
        self._rest_until_s = 0.0
        self._told: set[str] = set()
        self._lacks_room = False  # for the files of the last look, so the next one is due
        self._results = LookResults(CODE, "which stacks the next boot starts")

    @property
    def found(self) -> list[Finding]:
        return self._results.found

    def after_look(self, listener: Callable[[Look], Awaitable[None]]) -> None:
        """Call this after each look while the hold is on."""
        self._listeners.append(listener)

    async def hear_round(self, now: Telling) -> None:
        """Keep what the nodes have published, for the next look."""
        self._records = await now.nodes()

    async def start(self) -> None:
        """End the wait for the gate. That is done also without a list, so that a later one takes no disk away."""
        if udev.runs(self._root) or switch.is_on(self._root):
            try:
                await asyncio.to_thread(udev.release, self._root)
            except OSError as error:
                log.error("cannot give the held disks to systemd: %s", error)
            self._has_udev = True
        self._is_used = self._has_udev or note.has_generator(self._root)

    async def run(self) -> None:
        """Look when somebody wants it. While nothing has changed here, that takes a tenth of the time at most."""
        clock, before = asyncio.get_running_loop().time, None
        while self._is_used:
            await self._wanted.wait()
            self._wanted.clear()
            done, self._done = self._done, asyncio.Event()
            if (now := await self._inputs()) != before or clock() >= self._rest_until_s:
                before, began_s = now, clock()
                await self._update()
                self._rest_until_s = began_s + 10 * (clock() - began_s)
            done.set()

    async def watch(self) -> None:
        """Ask for a look when something has changed. In a boot, that is so all the time, and udev needs the CPU."""
        clock, before, again_s = asyncio.get_running_loop().time, None, 0.0
        while self._is_used:
            now = await self._inputs()
            if (now != before or clock() >= again_s or self._lacks_room) and clock() >= self._rest_until_s:
                before, again_s = now, clock() + _AGAIN_S
                await self._next_look()
            if self._is_lone:
                return
            await tick(_EVERY_S)

    async def _inputs(self) -> tuple[object, ...]:
        devices = self._devices
        files = await asyncio.to_thread(_versions, self._root, self._node.policy_places)
        of_cluster = devices.other_nodes.seen_unknown(), self._new_luns.settled, self._resources(), self._demands
        return files, self._policy.now.generation, devices.catalogue.changes, devices.catalogue.judgements, of_cluster

    async def look(self, within_s: float = _WAIT_S) -> None:
        """Bring the files and ``found`` up to date, unless that takes long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self._next_look()

    async def stop(self) -> None:
        """Write the files once more, because fstab may have been edited just before a reboot."""
        await self.note_lines()
        if self._is_on and not self._is_lone:
            with contextlib.suppress(TimeoutError, OSError):
                async with asyncio.timeout(_STOP_S):
                    await self._write(is_last=True)

    async def note_lines(self) -> None:
        """Write the note for the policy's files as they are now. This reads no disk, and asks no other program."""
        if not self._is_used or self._is_lone or self._audit_only:
            return

        def write(survey: Survey, boot: Boot) -> None:
            file = self._note_file
            facts = notes.Facts(
                file.policies(policy), file.last_services(boot), self._node.site.pacemaker, self._or_stored(resources)
            )
            file.write(notes.make(survey, boot, layers.read(self._root), facts, file.read()))

        try:
            async with asyncio.timeout(_NOTE_S), self._noting:
                policy, resources = self._policy.now, self._resources()
                await asyncio.to_thread(write, *await self._survey())
        except OSError as error:  # the generator then sees that the note is of another policy
            log.error("cannot note which lines of fstab need a lease: %s", str(error) or "timed out")

    async def _next_look(self) -> None:
        if self._is_used:
            self._wanted.set()
            await self._done.wait()

    async def _update(self) -> None:
        self._lacks_room = False
        try:
            found = await self._findings()
        except OSError as error:
            self._lacks_room = error.errno in reserve.FULL
            said = f"cannot check or update the hold: {error.filename}: {error.strerror}"
            found = [finding(CODE, "", said, f"fix that, then: {COMMAND}")]
        except Exception as error:  # no file may end the daemon
            self._results.fail(error)
            return
        self._results.replace(found)

    async def _findings(self) -> list[Finding]:
        if self._is_lone:
            await asyncio.to_thread(self._note_file.remove)
            if await asyncio.to_thread(switch.is_on, self._root):
                await asyncio.to_thread(switch.write, self._root, Listing(), {})
            return []
        look = await self._write()
        if self._devices.other_nodes.seen_unknown() or not self._has_udev:
            return []
        return await asyncio.to_thread(lambda: look.exposure.findings() + (look.findings() if self._is_on else []))

    async def _write(self, *, turn_on: bool = False, anew: bool = False, is_last: bool = False) -> Look:
        """Write the note, and then the list. Until the store has answered once, every LUN would be held."""
        async with self._turn:
            self._is_on = await asyncio.to_thread(switch.is_on, self._root)
            writes_list = not (self._devices.other_nodes.seen_unknown() or self._audit_only)
            turn_on = writes_list and (turn_on or await asyncio.to_thread(self._wants_hold, self._policy.now))
            look = await self._look(holds=self._is_on or turn_on, anew=anew, is_last=is_last)
            if writes_list and (self._is_on or turn_on):
                self._is_on = await asyncio.to_thread(
                    switch.write, self._root, look.listing, look.memory, turn_on=turn_on
                )
            self._members = look.members()
            if not is_last:
                await asyncio.to_thread(self._note_file.reload_systemd)
            if writes_list and not is_last:
                await asyncio.to_thread(udev.start_new, self._root, look.plan.is_free)
            if self._is_on and not self._devices.other_nodes.seen_unknown():
                await self._record(look)
                for hear in self._listeners:
                    await hear(look)
        return look

    def _wants_hold(self, policy: Policy) -> bool:
        root = self._root
        can_hold = self._has_udev and (root / SCRIPT).exists() and note.has_generator(root)
        return can_hold and can_refuse(policy) and not switch.is_declined(root)

    def _or_stored(self, resources: Sequence[Managed] | None) -> Sequence[Managed] | None:
        """A node is often upgraded and rebooted while its Pacemaker is stopped. Not for the loop."""
        if not self._node.site.pacemaker:
            return None
        return read_stored(self._root) if resources is None else resources

    async def _survey(self) -> tuple[Survey, Boot]:
        devices = {dev: Seen(known.device, known.facts) for dev, known in self._devices.known.items()}
        return await asyncio.to_thread(self._node.survey, self._policy.now, devices)

    async def _look(self, *, holds: bool, anew: bool, is_last: bool) -> Look:
        """Take a look, and write its note."""
        node, file, new = self._node, self._note_file, self._new_luns.now()
        survey, boot = await self._survey()
        if self._has_udev:
            wanted = await asyncio.to_thread(survey.to_read)
            read = await self._labels.of(wanted, anew=anew)
            survey.unread = {device.dev for device in wanted} - read.keys()
            survey.members = {dev: member for dev, member in read.items() if member}
            survey.members |= await asyncio.to_thread(survey.members_on_volumes)
        managed = await self._managed(survey) if node.site.pacemaker and holds else {}
        if is_last:
            services = await asyncio.to_thread(file.last_services, boot)
        else:
            services = await asyncio.to_thread(file.services, boot, anew=anew)

        private = claims.private if (claims := self._devices.other_nodes.claims) else None

        def look(seen_by: Mapping[str, frozenset[str]], resources: Sequence[Managed] | None) -> Look:
            # The first list has only what udev has started before, so it takes no disk away while the store is down.
            is_first = not listing.parse(text_of(self._root / LIST)).unseen
            entries = [entry for record in self._records for entry in record.luns if entry.startswith(HOME)]
            cluster = Cluster(seen_by, frozenset() if is_first else new, managed, private, entries)
            facts = notes.Facts(file.policies(survey.policy), services, node.site.pacemaker, self._or_stored(resources))
            made = Look(node, survey, boot, cluster, facts, file.read(), holds=holds)
            if not self._audit_only:
                file.write(made.note)
            return made

        async with self._noting:
            return await asyncio.to_thread(look, dict(self._devices.other_nodes.seen()), self._resources())

    async def _managed(self, survey: Survey) -> dict[str, bool]:
        """Ask Pacemaker which groups it moves. Those of which it cannot tell now are left out."""
        groups = sorted({member.name for member in survey.members.values() if member.metadata})
        uses = (Use(None, (), (f"vg:{name}",), UseKind.DM_LOAD) for name in groups)
        opinions = await asyncio.gather(*map(self._view.opinion, uses))
        return {name: bool(x.resource) for name, x in zip(groups, opinions, strict=True) if x.resource or not x.objects}

    async def _record(self, look: Look) -> None:
        """Name the held disks in the audit log: at each start, and when there are more."""
        held, switches = await asyncio.to_thread(lambda: (look.held_disks(), text_of(self._root / "proc/cmdline")))
        new, self._told = sorted(held - self._told), held
        if new and HOLD_OFF not in switches.split():
            said = f"no stack starts by itself on {some(new)}"
            self._notice("hold", said, {"disks": new[:_MOST_DISKS], "count": len(new)})

    async def answer(self, request: Mapping[str, object]) -> Answer:
        """Bring the files up to date, and tell what is held. ``turn_on`` switches the hold on whatever the policy."""
        self._check_can_hold()
        turn_on = request.get("turn_on") is True
        try:
            if turn_on:
                await asyncio.to_thread(switch.accept, self._root)
            look = await self._write(turn_on=turn_on, anew=True)
            found = await asyncio.to_thread(lambda: look.exposure.findings() + (look.findings() if self._is_on else []))
            stopped, disks = await asyncio.to_thread(lambda: (look.stopped(), look.held_disks()))
        except OSError as error:
            raise EnforcerError(f"{error.filename}: {error.strerror}", hint=f"fix that, then: {COMMAND}") from None
        self._results.replace(found)
        return {
            "on": self._is_on,
            "stacks": stopped,
            "disks": sorted(disks),
            "findings": [x.as_json() for x in found],
            "needs_rebuild": any(x.fixed_by_rebuild for x in found),
        }

    async def lines(self, _request: Mapping[str, object]) -> Answer:
        """Bring the note up to date."""
        await self.note_lines()
        return {}

    def _check_can_hold(self) -> None:
        if self._is_lone:
            said = "this node has no other node to keep a stack from, because its lease store is sqlite"
            raise EnforcerError(said, hint="if other nodes see its disks, choose a shared store with kind in [store]")
        if not self._has_udev:
            raise EnforcerError("udev did not run when enforcerd started", hint="start udev, and restart enforcerd")
        if self._audit_only:
            raise EnforcerError("enforcerd only records, so it cannot tell the enforced disks", hint="enforcer status")
        if self._devices.other_nodes.seen_unknown():
            raise EnforcerError("the lease store has never answered on this node", hint="enforcer doctor")

    async def layers(self, request: Mapping[str, object]) -> Answer:
        """Tell what to start below the device of a line. ``layers`` is null while that is unknown.

        ``unlocking`` has the layers from an encrypted one upwards, and ``members`` the disks of each by their labels.
        With ``anew``, the labels and the word of the other nodes are read first.
        """
        device = str(request.get("device"))

        def read() -> tuple[tuple[layers.Layer, ...] | None, tuple[layers.Layer, ...]]:
            return layers.read(self._root).get(device), layers.read(self._root, "starts").get(device, ())

        if request.get("anew") is True:
            with contextlib.suppress(EnforcerError, TimeoutError):  # the last round's records will do
                async with asyncio.timeout(_WAIT_S):
                    self._records = await self._read_nodes()
            self._demands += 1
            await self.look(_ANEW_S)
        elif await asyncio.to_thread(read) == (None, ()):
            await self.look()
        if not await asyncio.to_thread(switch.is_on, self._root):
            return {"layers": ()}
        own, starts = await asyncio.to_thread(read)
        members = {x.uuid: self._members[x.uuid] for x in starts or own or () if x.uuid in self._members}
        if any(each.kind == layers.CRYPT for each in starts):
            return {"layers": own, "unlocking": starts, "members": members}
        return {"layers": starts or own, "members": members}


def _versions(root: Path, places: Sequence[str]) -> list[int]:
    found = []
    for name in (*_FILES, *_OWN_FILES, *places):
        with contextlib.suppress(OSError):
            found.append((root / name).stat().st_ctime_ns)
    return found
